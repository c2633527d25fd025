//! Consumer groups over the wire, and `sq group`.

use std::process::Command;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, DeleteTopicsRequest,
    DescribeGroupsRequest, FindCoordinatorRequest, GroupId, HeartbeatRequest, JoinGroupRequest,
    JoinGroupResponse, LeaveGroupRequest, ListGroupsRequest, OffsetCommitRequest,
    OffsetFetchRequest, SyncGroupRequest,
};

use crate::support::child::RunToExit;
use crate::support::{
    Batch, Client, FETCH, METADATA, TestBroker, block_on, code, fetch, metadata, name, values,
};

fn group() -> GroupId {
    GroupId("g".into())
}

fn join() -> JoinGroupRequest {
    JoinGroupRequest::default()
        .with_group_id(group())
        .with_session_timeout_ms(600_000)
        .with_protocol_type("connect".into())
        .with_protocols(vec![
            JoinGroupRequestProtocol::default().with_name("p".into()),
        ])
}

fn sync(joined: &JoinGroupResponse) -> SyncGroupRequest {
    SyncGroupRequest::default()
        .with_group_id(group())
        .with_member_id(joined.member_id.clone())
        .with_generation_id(joined.generation_id)
}

fn heartbeat(joined: &JoinGroupResponse) -> HeartbeatRequest {
    HeartbeatRequest::default()
        .with_group_id(group())
        .with_member_id(joined.member_id.clone())
        .with_generation_id(joined.generation_id)
}

fn commit(offset: i64) -> OffsetCommitRequest {
    let partition = OffsetCommitRequestPartition::default()
        .with_committed_offset(offset)
        .with_committed_leader_epoch(3);
    let topic = OffsetCommitRequestTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![partition]);
    OffsetCommitRequest::default()
        .with_group_id(group())
        .with_topics(vec![topic])
}

/// The offsets of partitions 0 and 1 of `t`.
async fn committed(client: &mut Client, version: i16) -> Vec<i64> {
    let topic = OffsetFetchRequestTopic::default()
        .with_name(name("t"))
        .with_partition_indexes(vec![0, 1]);
    let request = OffsetFetchRequest::default()
        .with_group_id(group())
        .with_topics(Some(vec![topic]));
    let response = client.call(version, &request).await;
    response.topics[0]
        .partitions
        .iter()
        .map(|p| p.committed_offset)
        .collect()
}

/// Waits until every shard has loaded.
async fn loaded(broker: &TestBroker) -> Client {
    let mut client = broker.client().await;
    client.call(0, &FindCoordinatorRequest::default()).await;
    while client
        .call(0, &ListGroupsRequest::default())
        .await
        .error_code
        != 0
    {}
    client
}

#[test]
fn every_version_forms_a_group_with_a_static_member() {
    block_on(async {
        let broker = TestBroker::start().await;
        let (mut leader, mut other) = (loaded(&broker).await, broker.client().await);
        let fixed = join().with_group_instance_id(Some("i".into()));
        other.call(5, &fixed).await;
        for version in 0..=9 {
            let leave = LeaveGroupRequest::default().with_group_id(group());
            let instance = MemberIdentity::default().with_group_instance_id(Some("i".into()));
            let left = other
                .call(
                    version.clamp(3, 5),
                    &leave.clone().with_members(vec![instance]),
                )
                .await;
            assert_eq!(left.members[0].error_code, 0);

            let mut joined = leader.call(version, &join()).await;
            let rejoin = join().with_member_id(joined.member_id.clone());
            if version >= 4 {
                assert_eq!(joined.error_code, code(ResponseError::MemberIdRequired));
                joined = leader.call(version, &rejoin).await;
            }
            other.send(5, &fixed).await;
            while leader
                .call(version.min(4), &heartbeat(&joined))
                .await
                .error_code
                == 0
            {}
            let joined = leader.call(version, &rejoin).await;
            assert_eq!(joined.members.len(), 2);
            assert_eq!(
                other.receive::<JoinGroupRequest>(5).await.1.leader,
                joined.member_id
            );
            assert_eq!(
                leader.call(version.min(5), &sync(&joined)).await.error_code,
                0
            );

            let describe =
                DescribeGroupsRequest::default().with_groups(vec![group(), GroupId("x".into())]);
            let groups = leader.call(version.min(6), &describe).await.groups;
            assert_eq!(
                [&*groups[0].group_state, &*groups[1].group_state],
                ["Stable", "Dead"]
            );
            assert_eq!(groups[1].error_code != 0, version >= 6);
            assert_eq!(
                leader
                    .call(version.min(5), &ListGroupsRequest::default())
                    .await
                    .groups
                    .len(),
                1
            );
            assert_eq!(
                leader
                    .call(version.min(2), &leave.with_member_id(joined.member_id))
                    .await
                    .error_code,
                0
            );
        }
        broker.stop().await;
    });
}

#[test]
fn the_coordinator_has_the_advertised_address() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        let own = client
            .call(METADATA, &metadata(None))
            .await
            .brokers
            .remove(0);
        for version in 0..=6 {
            let request = FindCoordinatorRequest::default();
            let found = if version < 4 {
                let found = client.call(version, &request.with_key("g".into())).await;
                (found.node_id, found.host, found.port)
            } else {
                let request = request.with_coordinator_keys(vec!["g".into(), "h".into()]);
                let found = client.call(version, &request).await.coordinators.remove(1);
                (found.node_id, found.host, found.port)
            };
            assert_eq!(found, (own.node_id, own.host.clone(), own.port));
        }
        broker.stop().await;
    });
}

#[test]
fn pipelined_commits_and_large_groups_survive_a_restart() {
    block_on(async {
        let broker = TestBroker::start().await;
        broker.client_with("t").await;
        let mut client = loaded(&broker).await;
        for version in 2..=9 {
            client.send(version, &commit(version.into())).await;
        }
        for version in 2..=9 {
            let (_, response) = client.receive::<OffsetCommitRequest>(version).await;
            assert_eq!(response.topics[0].partitions[0].error_code, 0);
        }
        // Larger than a segment of the state log.
        let mut large = join();
        large.protocols[0].metadata = vec![7; 3 << 20].into();
        let joined = client.call(3, &large).await;
        assert_eq!(client.call(3, &sync(&joined)).await.error_code, 0);

        let broker = broker.restart().await;
        let mut client = loaded(&broker).await;
        assert_eq!(client.call(3, &heartbeat(&joined)).await.error_code, 0);
        for version in 1..=7 {
            assert_eq!(committed(&mut client, version).await, [9, -1]);
        }
        client
            .call(
                4,
                &DeleteTopicsRequest::default().with_topic_names(vec![name("t")]),
            )
            .await;
        assert_eq!(
            committed(&mut broker.client_with("t").await, 7).await,
            [-1, -1]
        );
        broker.stop().await;
    });
}

#[test]
fn consumer_offsets_shows_commits_and_is_read_only() {
    const VIEW: &str = "__consumer_offsets";
    block_on(async {
        let broker = TestBroker::start().await;
        let mut monitor = broker.client_with("t").await;
        let view = monitor.describe(VIEW).await;
        assert_eq!((view.is_internal, view.partitions.len()), (true, 8));
        assert_eq!(
            monitor.call(METADATA, &metadata(None)).await.topics.len(),
            1
        );
        let refused = monitor.produce(VIEW, Batch::of(1).bytes()).await;
        assert_eq!(
            refused.error_code,
            code(ResponseError::InvalidTopicException)
        );
        let delete = DeleteTopicsRequest::default().with_topic_names(vec![name(VIEW)]);
        assert_ne!(monitor.call(4, &delete).await.responses[0].error_code, 0);

        let in_partition_0 = |id: &String| crc32c::crc32c(id.as_bytes()).is_multiple_of(8);
        let id = (0..99)
            .map(|n| format!("g{n}"))
            .find(in_partition_0)
            .unwrap();
        let large_commit = |offset| {
            let mut request = commit(offset).with_group_id(GroupId(id.clone().into()));
            request.topics[0].partitions[0].committed_metadata = Some("m".repeat(4_000).into());
            request
        };
        let offset_in = |value: &[u8]| i64::from_be_bytes(value[2..10].try_into().unwrap());
        let mut client = loaded(&broker).await;
        client.call(8, &large_commit(0)).await;
        let mut waiting = fetch(VIEW, 0, monitor.end(VIEW).await);
        (waiting.min_bytes, waiting.max_wait_ms) = (1, 300_000);
        let request = large_commit(1);
        let (woken, _) = tokio::join!(monitor.call(FETCH, &waiting), client.call(8, &request));
        let woken = values(woken.responses[0].partitions[0].records.clone());
        assert_eq!((woken.len(), offset_in(&woken[0].1)), (1, 1));

        // Until a snapshot has trimmed the log.
        let mut last = 1;
        while monitor.fetch_at(VIEW, 0, false, 1).await.log_start_offset == 0 {
            last += 1;
            client.call(8, &large_commit(last)).await;
        }
        for max_bytes in [1, 1 << 20] {
            let records = monitor.consume(VIEW, 0, true, max_bytes).await.unwrap();
            // If no commit has followed the snapshot, the last record is a tombstone for its end.
            let newest = records.iter().rev().find_map(|r| r.value.as_ref());
            assert_eq!(offset_in(newest.unwrap()), last);
            assert_eq!(records.last().unwrap().offset + 1, monitor.end(VIEW).await);
        }
        let beyond = monitor.fetch_at(VIEW, i64::MAX, false, 1).await;
        assert_eq!(beyond.error_code, code(ResponseError::OffsetOutOfRange));
        broker.stop().await;
    });
}

#[test]
fn consumer_offsets_follows_a_topics_deletion_and_its_return() {
    const VIEW: &str = "__consumer_offsets";
    block_on(async {
        let broker = TestBroker::start().await;
        let mut monitor = broker.client_with("t").await;
        let in_partition_0 = |id: &String| crc32c::crc32c(id.as_bytes()).is_multiple_of(8);
        let id = (0..99).map(|n| format!("g{n}")).find(in_partition_0);
        let request = commit(7).with_group_id(GroupId(id.unwrap().into()));
        loaded(&broker).await.call(8, &request).await;
        let (address, mut keys) = (broker.address, Vec::new());
        for (line, expected) in [("topic delete t", None), ("topic undo t --yes", Some(7))] {
            let end = monitor.end(VIEW).await;
            let run = tokio::task::spawn_blocking(move || crate::commands::sq(address, line, ""));
            run.await.unwrap().unwrap();
            crate::support::eventually(line, async || monitor.end(VIEW).await > end).await;
            let mut records = monitor.consume(VIEW, end, true, 1 << 20).await.unwrap();
            // The record that marks the end has no group.
            records.retain(|r| r.key.as_ref().is_some_and(|key| key[2..4] != [0, 0]));
            let offset_in = |value: &[u8]| i64::from_be_bytes(value[2..10].try_into().unwrap());
            let found: Vec<_> = records
                .iter()
                .map(|r| r.value.as_deref().map(offset_in))
                .collect();
            assert_eq!(found, [expected]);
            keys.push(records[0].key.clone());
        }
        assert_eq!(keys[0], keys[1]);
        broker.stop().await;
    });
}

#[test]
fn the_state_log_is_hidden_and_spares_user_topics() {
    block_on(async {
        let broker = TestBroker::start().await;
        let topics = ["__consumer_offsets", "__sq_groups", "t"];
        for topic in topics {
            broker
                .client_with(topic)
                .await
                .append(topic, Batch::of(2).bytes())
                .await;
        }
        let mut client = loaded(&broker).await;
        client.call(8, &commit(1)).await;
        assert!(broker.data_dir().join("__sq_groups_").is_dir());
        let unknown = code(ResponseError::UnknownTopicOrPartition);
        assert_eq!(
            client
                .produce("__sq_groups_", Batch::of(1).bytes())
                .await
                .error_code,
            unknown
        );
        let delete = DeleteTopicsRequest::default().with_topic_names(vec![name("__sq_groups_")]);
        assert_eq!(
            client.call(4, &delete).await.responses[0].error_code,
            unknown
        );
        assert_eq!(client.call(METADATA, &metadata(None)).await.topics.len(), 3);
        for topic in topics {
            assert_eq!(client.end(topic).await, 2);
        }
        broker.stop().await;
    });
}

#[test]
fn a_pattern_follows_new_topics_across_a_restart() {
    block_on(async {
        let mut broker = TestBroker::start().await;
        broker.client_with("orders.eu-1").await;
        let mut member = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group())
            .with_member_id("m".into())
            .with_rebalance_timeout_ms(60_000)
            .with_subscribed_topic_regex(Some(r"\Qorders.\E[\w-.]+".into()))
            .with_topic_partitions(Some(vec![]));
        let joined = loaded(&broker).await.call(1, &member).await;
        assert_eq!(joined.assignment.unwrap().topic_partitions.len(), 1);
        (member.member_epoch, member.subscribed_topic_regex) = (1, None);
        for (count, topic) in [(2, "orders.us"), (3, "orders.asia")] {
            broker.client_with(&format!("old-{topic}")).await;
            broker.client_with(topic).await;
            let mut client = loaded(&broker).await;
            let assignment = loop {
                let response = client.call(1, &member).await;
                assert_eq!(response.error_code, 0);
                member.member_epoch = response.member_epoch;
                // The member reports no partitions, so its last assignment is repeated.
                let assignment = response.assignment.unwrap();
                if assignment.topic_partitions.len() >= count {
                    break assignment;
                }
            };
            assert_eq!(assignment.topic_partitions.len(), count);
            broker = broker.restart().await;
        }
        broker.stop().await;
    });
}

/// Runs `sq group` and returns its output, or its error, with whitespace collapsed.
async fn sq(broker: &TestBroker, args: &str) -> Result<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
    command
        .arg("group")
        .args(args.split(' '))
        .args(["--bootstrap", &broker.address.to_string()]);
    let output = tokio::task::spawn_blocking(move || command.run_to_exit())
        .await
        .unwrap();
    let words = |bytes| {
        String::from_utf8(bytes)
            .unwrap()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    };
    if output.status.success() {
        Ok(words(output.stdout))
    } else {
        Err(words(output.stderr))
    }
}

#[test]
fn the_cli_resets_describes_and_deletes_a_group() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        client.append("t", Batch::of(10).bytes()).await;
        for (args, change) in [
            ("--topic t --to-earliest", "- 0"),
            ("--to-offset 99", "0 10"),
            ("--to-timestamp 0 --dry-run", "10 0"),
            ("--shift-by -3", "10 7"),
        ] {
            let output = sq(&broker, &format!("reset g {args}")).await.unwrap();
            assert_eq!(output, format!("TOPIC PARTITION OLD NEW t 0 {change}"));
        }
        assert!(
            sq(&broker, "describe g")
                .await
                .unwrap()
                .ends_with("t 0 7 10 3 -")
        );
        let member = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group())
            .with_member_id("m\n".into())
            .with_rebalance_timeout_ms(60_000)
            .with_subscribed_topic_names(Some(vec![name("t")]))
            .with_topic_partitions(Some(vec![]));
        assert_eq!(client.call(0, &member).await.member_epoch, 1);
        let describe = ConsumerGroupDescribeRequest::default().with_group_ids(vec![group()]);
        assert_eq!(client.call(0, &describe).await.groups[0].members.len(), 1);
        assert_eq!(
            sq(&broker, "list").await.unwrap(),
            "GROUP TYPE STATE g consumer Stable"
        );
        assert!(
            sq(&broker, "describe g")
                .await
                .unwrap()
                .contains(r"t 0 7 10 3 m\n")
        );
        for args in ["delete g", "reset g --to-latest"] {
            assert!(sq(&broker, args).await.unwrap_err().contains("has members"));
        }
        client.call(1, &member.with_member_epoch(-1)).await;
        sq(&broker, "delete g").await.unwrap();
        assert!(
            sq(&broker, "describe g")
                .await
                .unwrap_err()
                .contains("does not exist")
        );
        broker.stop().await;
    });
}

#[test]
fn the_cli_shows_the_backlog_of_a_partition_without_a_commit() {
    use serde_json::json;

    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = loaded(&broker).await;
        sq_json(&broker, "topic create t --partitions 2");
        for (line, input) in [("produce t -p 0", "a\n"), ("produce t -p 1", "a\nb\nc\n")] {
            crate::commands::sq(broker.address, line, input).unwrap();
        }
        assert_eq!(
            client.call(7, &commit(1)).await.topics[0].partitions[0].error_code,
            0
        );
        assert_eq!(sq_json(&broker, "group describe g")["lag"], 0);

        let join = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group())
            .with_member_id("m".into())
            .with_rebalance_timeout_ms(600_000)
            .with_subscribed_topic_names(Some(vec![name("t")]))
            .with_topic_partitions(Some(Vec::new()));
        assert_eq!(client.call(1, &join).await.error_code, 0);
        let described = sq_json(&broker, "group describe g");
        assert_eq!([&described["lag"], &described["uncommitted"]], [3, 3]);
        assert_eq!(
            ["partition", "committed", "end", "lag", "member"]
                .map(|field| &described["partitions"][1][field]),
            [&json!(1), &json!(null), &json!(3), &json!(3), &json!("m")]
        );
        assert_eq!(sq_json(&broker, "group list")[0]["lag"], 3);
        assert_eq!(sq_json(&broker, "topic describe t")["groups"][0]["lag"], 3);
        let piped = crate::commands::sq(broker.address, "group list", "").unwrap();
        assert!(
            piped
                .lines()
                .all(|line| line.split_whitespace().count() == 3)
        );
    });
}

fn sq_json(broker: &TestBroker, line: &str) -> serde_json::Value {
    let output = crate::commands::sq(broker.address, &format!("{line} --json"), "");
    serde_json::from_str(&output.unwrap()).unwrap()
}
