//! Truncation detection by consumers after a power loss.

use std::time::Duration;

use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    FetchRequest, MetadataRequest, OffsetForLeaderEpochRequest, ProduceRequest,
    TopicName as WireName,
};
use sq_config::Settings;
use sq_partition::DeleteTo;
use sq_protocol::batch::BatchHeader;
use sq_protocol::table::{AnyRequest, AnyResponse};
use sq_protocol::{FetchedPartition, ResponseError};
use sq_sim::{Effect, Errno, Fault, InMemoryFileSystem, Keep, OpKind, PathPattern, VirtualClock};
use tokio::sync::watch;

use super::{Caller, text};
use crate::testing::{TestBroker, batch, block_on, broker, disk, in_time, new_topic, pass};

fn name() -> WireName {
    WireName(text("t"))
}

async fn ask(broker: &TestBroker, version: i16, body: AnyRequest) -> AnyResponse {
    let hurry = watch::Sender::new(false);
    let caller = Caller {
        hurry: hurry.subscribe(),
        cursor: std::sync::Arc::default(),
        ahead: std::sync::Arc::default(),
    };
    super::testing::ask(broker, &caller, version, body).await
}

/// Produces one batch and returns its base offset.
async fn produce(broker: &TestBroker, records: i32) -> i64 {
    let data = PartitionProduceData::default().with_records(Some(batch(None, records, 100)));
    let topic = TopicProduceData::default()
        .with_name(name())
        .with_partition_data(vec![data]);
    let request = ProduceRequest::default()
        .with_acks(-1)
        .with_topic_data(vec![topic]);
    match ask(broker, 9, AnyRequest::Produce(request)).await {
        AnyResponse::Produce(response) => response.responses[0].partition_responses[0].base_offset,
        other => panic!("{other:?}"),
    }
}

/// The leader epoch in the `Metadata` response.
async fn leader_epoch(broker: &TestBroker) -> i32 {
    leadership(broker).await.1
}

/// The leader and its epoch.
async fn leadership(broker: &TestBroker) -> (i32, i32) {
    let topic = MetadataRequestTopic::default().with_name(Some(name()));
    let request = MetadataRequest::default().with_topics(Some(vec![topic]));
    match ask(broker, 12, AnyRequest::Metadata(request)).await {
        AnyResponse::Metadata(response) => {
            let partition = &response.topics[0].partitions[0];
            (partition.leader_id.0, partition.leader_epoch)
        }
        other => panic!("{other:?}"),
    }
}

/// Fetches with a current leader epoch but no last fetched epoch. Returns the error code and each
/// batch's offset and epoch.
async fn fetch(broker: &TestBroker, offset: i64, believed: i32) -> (i16, Vec<(i64, i32)>) {
    let partition = fetch_behind(broker, offset, believed, -1).await;
    let mut rest = partition.records.concat();
    let mut batches = Vec::new();
    while !rest.is_empty() {
        let header = BatchHeader::parse(&rest).unwrap();
        batches.push((header.base_offset, header.leader_epoch));
        let length = i32::from_be_bytes(rest[8..12].try_into().unwrap());
        rest.drain(..12 + usize::try_from(length).unwrap());
    }
    (partition.error_code, batches)
}

/// Fetches with `last` as the last fetched epoch.
async fn fetch_behind(
    broker: &TestBroker,
    offset: i64,
    believed: i32,
    last: i32,
) -> FetchedPartition {
    let partition = FetchPartition::default()
        .with_fetch_offset(offset)
        .with_current_leader_epoch(believed)
        .with_last_fetched_epoch(last)
        .with_partition_max_bytes(1 << 20);
    let topic = FetchTopic::default()
        .with_topic(name())
        .with_partitions(vec![partition]);
    let request = FetchRequest::default()
        .with_min_bytes(1)
        .with_max_wait_ms(1_000)
        .with_max_bytes(1 << 20)
        .with_session_epoch(-1)
        .with_topics(vec![topic]);
    match ask(broker, 12, AnyRequest::Fetch(request)).await {
        AnyResponse::Fetch(mut response) => response.topics.remove(0).partitions.remove(0),
        other => panic!("{other:?}"),
    }
}

/// Where an epoch ends: the error code, the epoch and the offset.
async fn end_of(broker: &TestBroker, epoch: i32, believed: i32) -> (i16, i32, i64) {
    let partition = OffsetForLeaderPartition::default()
        .with_current_leader_epoch(believed)
        .with_leader_epoch(epoch);
    let topic = OffsetForLeaderTopic::default()
        .with_topic(name())
        .with_partitions(vec![partition]);
    let request = OffsetForLeaderEpochRequest::default().with_topics(vec![topic]);
    let body = AnyRequest::OffsetForLeaderEpoch(request);
    match ask(broker, 4, body).await {
        AnyResponse::OffsetForLeaderEpoch(response) => {
            let end = &response.topics[0].partitions[0];
            (end.error_code, end.leader_epoch, end.end_offset)
        }
        other => panic!("{other:?}"),
    }
}

/// Where the log goes on after [`what_a_power_failure_left`].
const RESUMED: i64 = 100 + sq_storage::wal::MAX_UNSYNCED_OFFSETS.cast_signed();

fn set(config: &mut Settings) {
    config.sync_every_ms(1_000);
}

/// A disk after a power loss, its clock and the previous epoch. A consumer read that epoch up to
/// 150, but the log ends at 100.
async fn what_a_power_failure_left() -> (InMemoryFileSystem, VirtualClock, i32) {
    let (fs, clock) = (disk(1).await, VirtualClock::new());
    let first = broker(&fs, &clock, set).await;
    first.topics.create(new_topic("t")).await.unwrap();
    let epoch = leader_epoch(&first).await;
    assert_eq!(produce(&first, 100).await, 0);
    pass(&clock, Duration::from_secs(5)).await;
    assert_eq!(produce(&first, 50).await, 100);
    let read = fetch(&first, 0, epoch).await;
    assert_eq!(read, (0, vec![(0, epoch), (100, epoch)]));
    fs.power_loss(Keep::None);
    (fs, clock, epoch)
}

#[test]
fn a_consumer_detects_truncation_after_a_power_loss() {
    // Regression: the consumer had read up to 150, and the log restarted at 100. Once it reached
    // 160, the consumer resumed at 150 without an error and missed the new records before that.
    block_on(async {
        let (fs, clock, before) = what_a_power_failure_left().await;
        let second = broker(&fs, &clock, set).await;
        let now = leader_epoch(&second).await;
        assert!(now > before, "{now}, before {before}");
        assert_eq!(produce(&second, 60).await, RESUMED);
        // The old epoch is fenced, which forces a metadata refresh.
        let fenced = ResponseError::FencedLeaderEpoch.code();
        assert_eq!(fetch(&second, 150, before).await, (fenced, vec![]));
        assert_eq!(end_of(&second, before, before).await, (fenced, -1, -1));
        // The consumer then asks where its last epoch ends.
        assert_eq!(end_of(&second, before, now).await, (0, before, 100));
        let new = vec![(100, now), (RESUMED, now)];
        assert_eq!(fetch(&second, 100, now).await, (0, new.clone()));
        assert_eq!(end_of(&second, now, now).await, (0, now, RESUMED + 60));
        assert_eq!(end_of(&second, now + 1, now).await, (0, -1, -1));
        // A client without epoch support is served as usual.
        assert_eq!(fetch(&second, 150, -1).await, (0, new));
    });
}

#[test]
fn a_consumer_detects_truncation_after_a_failed_first_open() {
    // Regression: the partition had no leader and then a leader in the same epoch. librdkafka
    // checks for truncation only when the epoch grows, so it resumed at 150.
    block_on(async {
        let (fs, clock, before) = what_a_power_failure_left().await;
        let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::ListDir]);
        fs.inject(fault.path(PathPattern::Under("/data/t/0".into())));
        let second = broker(&fs, &clock, set).await;
        pass(&clock, Duration::from_millis(1)).await;
        let (leader, without) = leadership(&second).await;
        assert!(leader == -1 && without > before, "{leader}, {without}");
        pass(&clock, Duration::from_secs(2)).await;
        let (leader, now) = leadership(&second).await;
        assert!(leader == 1 && now > without, "{leader}, {now}");

        assert_eq!(produce(&second, 60).await, RESUMED);
        let fenced = ResponseError::FencedLeaderEpoch.code();
        assert_eq!(fetch(&second, 150, without).await, (fenced, vec![]));
        for read_in in [before, without] {
            assert_eq!(end_of(&second, read_in, now).await, (0, before, 100));
        }
        let new = vec![(100, now), (RESUMED, now)];
        assert_eq!(fetch(&second, 100, now).await, (0, new));
    });
}

#[test]
fn a_recreated_topic_keeps_up_with_a_partition_that_opened_late() {
    // Both starts have the same seed, so a held topic would keep the id that the new one draws.
    let _no_undo = crate::testing::without_undo_window();
    block_on(async {
        let (fs, clock, _) = what_a_power_failure_left().await;
        let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::ListDir]);
        fs.inject(fault.path(PathPattern::Under("/data/t/0".into())));
        let broker = broker(&fs, &clock, set).await;
        pass(&clock, Duration::from_millis(1)).await;
        pass(&clock, Duration::from_secs(2)).await;
        let before = leader_epoch(&broker).await;
        let id = broker.topics.current().by_name("t").unwrap().record.id;
        in_time(&clock, broker.topics.delete(id)).await.unwrap();
        let created = in_time(&clock, broker.topics.create(new_topic("t"))).await;
        assert!(created.unwrap().partitions()[0].leader_epoch() >= before);
    });
}

#[test]
fn fetch_reports_the_diverging_epoch_after_truncation() {
    // A client may refresh its metadata between validating its positions and fetching, as
    // kafka-python does on another thread. It would resume at 150.
    block_on(async {
        let (fs, clock, before) = what_a_power_failure_left().await;
        let second = broker(&fs, &clock, set).await;
        let now = leader_epoch(&second).await;
        for end in [RESUMED, RESUMED + 10, RESUMED + 60] {
            let asked_at = clock.elapsed();
            let told = fetch_behind(&second, 150, now, before);
            let told = in_time(&clock, told).await;
            assert_eq!(clock.elapsed(), asked_at, "there is nothing to wait for");
            let (code, diverging) = (told.error_code, told.diverging_epoch);
            assert_eq!((code, diverging), (0, Some((before, 100))), "{end}");
            assert_eq!((told.high_watermark, told.records.len()), (end, 0));
            produce(&second, if end == RESUMED { 10 } else { 50 }).await;
        }
        // No divergence if the records exist or were deleted, or if the client's epoch is impossible.
        for (offset, last, code) in [(100, before, 0), (150, now, 0), (150, now + 1, 1)] {
            let told = fetch_behind(&second, offset, now, last).await;
            assert_eq!((told.error_code, told.diverging_epoch), (code, None));
            assert_eq!(told.records.is_empty(), code != 0);
        }
        let current = second.topics.current();
        let partition = current.by_name("t").unwrap().partition(0).unwrap();
        let deleted = partition.delete_records(DeleteTo::Offset(RESUMED.cast_unsigned() + 55));
        in_time(&clock, deleted).await.unwrap();
        let told = fetch_behind(&second, 150, now, before).await;
        assert_eq!((told.error_code, told.diverging_epoch), (1, None));
    });
}

#[test]
fn the_kept_metadata_of_a_large_topic_follows_a_partition_that_opens_late() {
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let (first, mut topic) = (broker(&fs, &clock, set).await, new_topic("t"));
        topic.partitions = 8;
        in_time(&clock, first.topics.create(topic)).await.unwrap();
        produce(&first, 1).await;
        fs.power_loss(Keep::None);
        let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::ListDir]);
        fs.inject(fault.path(PathPattern::Under("/data/t/0".into())));
        let second = broker(&fs, &clock, set).await;
        for (millis, leader) in [(1, -1), (2_000, 1)] {
            pass(&clock, Duration::from_millis(millis)).await;
            let partitions = super::metadata::checked_partitions(&second).await;
            assert_eq!(partitions[0].leader_id.0, leader);
        }
    });
}
