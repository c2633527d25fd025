//! Topic administration on a cluster of three processes.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use kafka_protocol::messages::{DescribeLogDirsRequest, ElectLeadersRequest};
use sq_broker::protocol::ResponseError;
use sq_sim::{Clock, SystemClock};

use crate::commands;
use crate::process::{Process, serve};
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
        let start = |name: &str, flag: &str| {
            Process::run(
                serve(&dir.path().join(name))
                    .arg(flag)
                    .stderr(Stdio::null()),
            )
        };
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
        assert!(error.contains("InvalidReplicationFactor"), "{error}");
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
