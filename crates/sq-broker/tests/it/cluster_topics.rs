//! Topic administration on a cluster of three processes.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialDeletion;
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, DescribeLogDirsRequest, ElectLeadersRequest,
};
use sq_protocol::ResponseError;
use sq_sim::{Clock, SystemClock};

use crate::admin::{SET, edit, grow, overrides, reassignment};
use crate::commands;
use crate::process::{Process, serve};
use crate::support::child::RunToExit;
use crate::support::{Client, METADATA, block_on, metadata};

async fn wait_for_brokers(client: &mut Client, count: usize) {
    while client.call(METADATA, &metadata(None)).await.brokers.len() != count {
        SystemClock.sleep(Duration::from_millis(50)).await;
    }
}

/// kafkajs, at version 6, caches a missing leader for five minutes unless it comes with the error.
async fn assert_leaderless_partitions_have_an_error(client: &mut Client, topic: &str) {
    for version in [0, 6, METADATA] {
        let response = client.call(version, &metadata(Some(&[topic]))).await;
        let partitions = response.topics[0].partitions.iter();
        let codes: BTreeSet<_> = partitions
            .map(|p| (p.leader_id == -1, p.error_code))
            .collect();
        let expected = [(false, 0), (true, ResponseError::LeaderNotAvailable.code())];
        assert_eq!(codes, expected.into(), "version {version}");
    }
}

#[test]
fn topics_are_managed_through_any_broker() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let start = |name: &str, flag: &str| Process::run(serve(&dir.path().join(name)).arg(flag));
        let first = start("1", "--bootstrap-cluster");
        let [second, third] =
            ["2", "3"].map(|name| start(name, &format!("--join={}", first.address)));
        let sq = |broker: &Process, line: &str, input: &str| {
            commands::sq(broker.address, &format!("{line} --timeout-ms 60000"), input)
        };
        let (mut one, mut two) = (
            Client::connect(first.address).await,
            Client::connect(second.address).await,
        );
        wait_for_brokers(&mut one, 3).await;
        wait_for_brokers(&mut two, 3).await;

        let mut codes: [i16; 2] =
            tokio::join!(one.create("t", 3, &[]), two.create("t", 3, &[])).into();
        codes.sort_unstable();
        assert_eq!(codes, [0, ResponseError::TopicAlreadyExists.code()]);
        let error = sq(&third, "topic create u --replication-factor 4", "").unwrap_err();
        assert!(
            error.contains("the replication factor is invalid"),
            "{error}"
        );
        sq(
            &third,
            "topic alter t --partitions 4 --delete-config replication.factor",
            "",
        )
        .unwrap();
        let described = sq(&third, "topic describe t", "").unwrap();
        for expected in ["replication.factor=3", "min.insync.replicas=2"] {
            assert!(described.contains(expected), "{described}");
        }
        for partition in 0..4 {
            sq(&third, &format!("produce t -p {partition}"), "x\n").unwrap();
        }
        let dirs = two
            .call(4, &DescribeLogDirsRequest::default().with_topics(None))
            .await;
        assert!(
            dirs.results[0].topics[0]
                .partitions
                .iter()
                .any(|p| p.partition_size > 0)
        );
        let elected = two
            .call(
                2,
                &ElectLeadersRequest::default().with_topic_partitions(None),
            )
            .await;
        assert_eq!(elected.error_code, 0);

        let create = "topic create lone --partitions 6 --replication-factor 1";
        sq(&second, create, "").unwrap();
        drop(third);
        wait_for_brokers(&mut two, 2).await;
        assert_leaderless_partitions_have_an_error(&mut two, "lone").await;
        assert_eq!(sq(&second, "consume t", "").unwrap(), "x\n".repeat(4));
        for partition in two.describe("t").await.partitions {
            assert_eq!(
                (partition.replica_nodes.len(), partition.isr_nodes.len()),
                (3, 2)
            );
            assert_eq!(partition.offline_replicas, [3]);
        }
        sq(&first, "topic delete t", "").unwrap();
        sq(&second, "topic create t", "").unwrap();
        sq(&second, "produce t", "new\n").unwrap();
        assert_eq!(sq(&first, "consume t", "").unwrap(), "new\n");
    });
}

/// Two brokers, and a client of each.
async fn pair(dir: &std::path::Path) -> ([Process; 2], [Client; 2]) {
    let start = |name: &str, flag: &str| Process::run(serve(&dir.join(name)).arg(flag));
    let first = start("1", "--bootstrap-cluster");
    let second = start("2", &format!("--join={}", first.address));
    let mut clients = [
        Client::connect(first.address).await,
        Client::connect(second.address).await,
    ];
    for client in &mut clients {
        wait_for_brokers(client, 2).await;
    }
    ([first, second], clients)
}

#[test]
fn concurrent_changes_through_two_brokers_all_hold() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let (brokers, [mut one, mut two]) = pair(dir.path()).await;
        let create = "topic create t --replication-factor 2 --timeout-ms 60000";
        commands::sq(brokers[0].address, create, "").unwrap();
        for (round, value) in (1..).zip(["1000001", "1000002", "1000003", "1000004"]) {
            let edits = ["max.message.bytes", "retention.ms"].map(|key| [(SET, key, value)]);
            let codes = tokio::join!(edit(&mut one, &edits[0]), edit(&mut two, &edits[1]));
            assert_eq!(codes, (0, 0));
            // An empty edit brings the broker up to date.
            assert_eq!(edit(&mut one, &[]).await, 0);
            let expected = edits.map(|[(_, key, value)]| format!("{key}={value}"));
            assert_eq!(overrides(&mut one, 2, "t").await, expected);

            let (fewer, more) = (grow("t", 2 * round, &[]), grow("t", 2 * round + 1, &[]));
            let (fewer, more) = tokio::join!(one.call(3, &fewer), two.call(3, &more));
            assert_eq!(more.results[0].error_code, 0);
            assert!(
                [0, ResponseError::InvalidPartitions.code()].contains(&fewer.results[0].error_code)
            );
        }
        let dirs = two
            .call(4, &DescribeLogDirsRequest::default().with_topics(None))
            .await;
        assert_eq!(dirs.results[0].topics[0].partitions.len(), 9);
    });
}

#[test]
fn a_broker_without_a_quorum_does_not_judge_access_changes() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let ([first, _second], [_, mut two]) = pair(dir.path()).await;
        drop(first);
        let deletion = ScramCredentialDeletion::default()
            .with_name("alice".into())
            .with_mechanism(1);
        let request = AlterUserScramCredentialsRequest::default().with_deletions(vec![deletion]);
        let code = two.call(0, &request).await.results[0].error_code;
        assert_eq!(code, ResponseError::RequestTimedOut.code());
    });
}

#[test]
fn a_blocked_reassignment_names_a_command_that_works() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let ([first, second], [mut one, _]) = pair(dir.path()).await;
        let sq = |line: &str| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
            command.env("SQ_BOOTSTRAP", first.address.to_string());
            let output = command.args(line.split(' ').skip(1)).run_to_exit();
            assert!(output.status.success(), "{line}: {output:?}");
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap())
        };
        drop(second);
        wait_for_brokers(&mut one, 1).await;
        for topic in ["t", "-t"] {
            sq(&format!(
                "sq topic create --replication-factor 1 -- {topic}"
            ));
            for (is_allowed, code) in [
                (false, ResponseError::InvalidReplicationFactor.code()),
                (true, 0),
            ] {
                let request = reassignment(topic, 0, Some(&[1, 2]))
                    .with_allow_replication_factor_change(is_allowed);
                let response = one.call(1, &request).await;
                assert_eq!(response.responses[0].partitions[0].error_code, code);
            }
            let [_, warning] = sq("sq cluster status");
            assert!(warning.contains("because broker 2 is down"), "{warning}");
            let advice = warning.split('`').nth(1).unwrap();
            assert_eq!(sq(advice)[0], format!("unpinned partition 0 of {topic}\n"));
            assert_eq!(sq(advice)[0], format!("nothing to unpin in {topic}\n"));
            assert_eq!(sq("sq cluster status")[1], "");
        }
    });
}
