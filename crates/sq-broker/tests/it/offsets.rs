//! The `ListOffsets` API.

use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::{BrokerId, ListOffsetsRequest, OffsetForLeaderEpochRequest};
use sq_protocol::ResponseError;
use sq_protocol::table::ApiId;

use crate::support::{Batch, LIST_OFFSETS, TestBroker, block_on, code, fetch, forged, name};
use crate::wire::encodable;

#[test]
fn a_timestamp_lookup_returns_the_records_offset_and_timestamp() {
    // An answer with time -1 makes the Java client throw, and users rely on -1 for "none".
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        let current = client.describe("t").await.partitions[0].leader_epoch;
        for version in encodable(ApiId::ListOffsets) {
            let none = client.list_offsets(version, "t", 3).await;
            assert_eq!(
                (none.error_code, none.offset, none.timestamp),
                (0, -1, -1),
                "empty"
            );
        }
        client
            .append("t", Batch::of(0).at(&[2, 4, 6, 8]).bytes())
            .await;
        for version in encodable(ApiId::ListOffsets) {
            for (time, offset, found) in [
                (0, 0, 2),
                (2, 0, 2),
                (3, 1, 4),
                (4, 1, 4),
                (7, 3, 8),
                (8, 3, 8),
                (9, -1, -1),
                (i64::MAX, -1, -1),
            ] {
                let answer = client.list_offsets(version, "t", time).await;
                assert_eq!(
                    (answer.error_code, answer.offset, answer.timestamp),
                    (0, offset, found),
                    "{time}"
                );
                let epoch = if version >= 4 && offset >= 0 {
                    current
                } else {
                    -1
                };
                assert_eq!(answer.leader_epoch, epoch);
            }
        }
        broker.stop().await;
    });
}

#[test]
fn timestamp_lookups_span_batches_and_segments() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        assert_eq!(client.create("t", 1, &[("segment.bytes", "1024")]).await, 0);
        for n in 0..30_i64 {
            let times = [n * 10, n * 10 + 5];
            client
                .append("t", Batch::of(0).at(&times).sized(100).bytes())
                .await;
        }
        for (time, offset, found) in [
            (0, 0, 0),
            (1, 1, 5),
            (144, 29, 145),
            (290, 58, 290),
            (296, -1, -1),
        ] {
            let answer = client.list_offsets(LIST_OFFSETS, "t", time).await;
            assert_eq!((answer.offset, answer.timestamp), (offset, found), "{time}");
        }
        // The greatest time need not be the last record's.
        client
            .append("t", Batch::of(0).at(&[500, 999, 7]).bytes())
            .await;
        client.append("t", Batch::of(0).at(&[8]).bytes()).await;
        let broker = broker.restart().await;
        let mut client = broker.client().await;
        let greatest = client.list_offsets(LIST_OFFSETS, "t", -3).await;
        assert_eq!((greatest.offset, greatest.timestamp), (61, 999));
        broker.stop().await;
    });
}

#[test]
fn special_timestamps_require_their_minimum_version() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        client.append("t", Batch::of(0).at(&[5, 7]).bytes()).await;
        for version in encodable(ApiId::ListOffsets) {
            for (time, since, expected) in [
                (-1, 1, (2, -1)),
                (-2, 1, (0, -1)),
                (-3, 7, (1, 7)),
                (-4, 8, (0, -1)),
                (-5, 9, (-1, -1)),
                (-6, 11, (-1, -1)),
                (-7, i16::MAX, (-1, -1)),
                (i64::MIN, i16::MAX, (-1, -1)),
            ] {
                let answer = client.list_offsets(version, "t", time).await;
                if version >= since {
                    let found = (answer.offset, answer.timestamp);
                    assert_eq!(
                        (answer.error_code, found),
                        (0, expected),
                        "{version} {time}"
                    );
                } else {
                    let unsupported = code(ResponseError::UnsupportedVersion);
                    assert_eq!((answer.error_code, answer.offset), (unsupported, -1));
                }
            }
        }
        let missing = client.list_offsets(LIST_OFFSETS, "missing", -1).await;
        assert_eq!(
            missing.error_code,
            code(ResponseError::UnknownTopicOrPartition)
        );
        broker.stop().await;
    });
}

#[test]
fn timestamp_lookups_find_batches_without_a_max_timestamp() {
    // Sarama up to 1.45.0 sends −1 there. Trusting it hid the records from timestamp lookups and
    // from the segment's age.
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        for times in [&[5, 9, 7][..], &[20]] {
            let batch = Batch::of(0).at(times).bytes();
            let batch = forged(&batch, 35, &(-1_i64).to_be_bytes());
            client.append("t", batch).await;
        }
        for (time, expected) in [
            (0, (0, 5)),
            (6, (1, 9)),
            (10, (3, 20)),
            (21, (-1, -1)),
            (-3, (3, 20)),
        ] {
            let found = client.list_offsets(LIST_OFFSETS, "t", time).await;
            assert_eq!((found.offset, found.timestamp), expected, "{time}");
        }
        broker.stop().await;
    });
}

#[test]
fn only_a_duplicate_partition_is_refused() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        assert_eq!(client.create("t", 2, &[]).await, 0);
        let topic = |partitions: &[i32]| {
            let latest = |index: &i32| {
                ListOffsetsPartition::default()
                    .with_partition_index(*index)
                    .with_timestamp(-1)
                    .with_current_leader_epoch(-1)
            };
            ListOffsetsTopic::default()
                .with_name(name("t"))
                .with_partitions(partitions.iter().map(latest).collect())
        };
        let twice = code(ResponseError::InvalidRequest);
        for topics in [vec![topic(&[0, 1, 0])], vec![topic(&[0, 1]), topic(&[0])]] {
            let request = ListOffsetsRequest::default()
                .with_replica_id(BrokerId(-1))
                .with_topics(topics);
            let response = client.call(LIST_OFFSETS, &request).await;
            let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            let codes: Vec<_> = partitions.map(|p| p.error_code).collect();
            assert_eq!(codes, [twice, 0, twice]);
        }
        broker.stop().await;
    });
}

#[test]
fn epoch_end_offsets_survive_restarts_in_every_version() {
    block_on(async {
        let mut broker = TestBroker::start().await;
        let mut epochs = Vec::new();
        for life in 0..3 {
            let mut client = match life {
                0 => broker.client_with("t").await,
                _ => broker.client().await,
            };
            epochs.push(client.describe("t").await.partitions[0].leader_epoch);
            client.append("t", Batch::of(10).bytes()).await;
            for (offset, epoch) in [0, 10, 20].into_iter().zip(&epochs) {
                let found = client.list_offsets(LIST_OFFSETS, "t", 1_000).await;
                assert_eq!((found.offset, found.leader_epoch), (0, epochs[0]));
                let response = client.call(12, &fetch("t", 0, offset)).await;
                let records = response.responses[0].partitions[0].records.as_ref();
                assert_eq!(records.unwrap()[12..16], epoch.to_be_bytes());
            }
            broker = broker.restart().await;
        }
        assert!(epochs.is_sorted_by(|a, b| a < b), "{epochs:?}");

        let mut client = broker.client().await;
        let now = client.describe("t").await.partitions[0].leader_epoch;
        let unknown = code(ResponseError::UnknownLeaderEpoch);
        let fenced = code(ResponseError::FencedLeaderEpoch);
        let missing = code(ResponseError::UnknownTopicOrPartition);
        for version in encodable(ApiId::OffsetForLeaderEpoch) {
            for (partition, believed, asked, answer) in [
                (0, now, epochs[0], (0, epochs[0], 10)),
                (0, -1, epochs[1], (0, epochs[1], 20)),
                (0, now, now, (0, now, 30)),
                (0, now, now + 1, (0, -1, -1)),
                (0, now, -1, (0, -1, -1)),
                (0, now - 1, epochs[0], (fenced, -1, -1)),
                (0, now + 1, epochs[0], (unknown, -1, -1)),
                (7, -1, epochs[0], (missing, -1, -1)),
            ] {
                let partition = OffsetForLeaderPartition::default()
                    .with_partition(partition)
                    .with_current_leader_epoch(believed)
                    .with_leader_epoch(asked);
                let topic = OffsetForLeaderTopic::default()
                    .with_topic(name("t"))
                    .with_partitions(vec![partition]);
                let request = OffsetForLeaderEpochRequest::default().with_topics(vec![topic]);
                let response = client.call(version, &request).await;
                let end = &response.topics[0].partitions[0];
                let told = (end.error_code, end.leader_epoch, end.end_offset);
                assert_eq!(told, answer, "version {version}, {asked}");
            }
        }
        broker.stop().await;
    });
}
