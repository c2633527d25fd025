//! Transactions through crashes, on a broker that syncs by interval, and at its memory limits.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    DescribeTransactionsRequest, InitProducerIdRequest, ProduceRequest, TxnOffsetCommitRequest,
};
use sq_config::Settings;
use sq_protocol::batch::BatchBuilder;
use sq_sim::{InMemoryFileSystem, VirtualClock};
use sq_util::budget::MemoryPermit;

use super::init_producer_id;
use super::*;
use crate::handlers::{produce, text};
use crate::testing::{
    DIR, TestBroker, block_on, cut_short_anywhere, disk, in_time, new_topic, pass, try_start_on,
};

const TOPICS: [&str; 2] = ["t", "u"];

async fn start(fs: &InMemoryFileSystem, clock: &VirtualClock, seed: u64) -> TestBroker {
    let text = "reserve_bytes = 0\nsync_interval_ms = 600000\ngroup.log_partitions = 1\ntransaction.log_partitions = 1";
    let mut settings = Settings::from_toml(text).unwrap();
    settings.data_dir = DIR.into();
    try_start_on(fs, seed, Arc::new(clock.clone()), settings)
        .await
        .unwrap()
}

/// Writes a record to each topic and an offset, and commits. `None` if any step fails.
async fn transact(broker: &TestBroker, producer: Producer) -> Option<Producer> {
    let mut batch = BatchBuilder::new();
    batch.set_producer(producer.id, producer.epoch(), 0);
    batch.set_transactional();
    batch.push(0, None, None, &[]);
    let data = PartitionProduceData::default().with_records(Some(batch.finish()));
    let topic = |name| {
        TopicProduceData::default()
            .with_name(text(name).into())
            .with_partition_data(vec![data.clone()])
    };
    let request = ProduceRequest::default()
        .with_acks(-1)
        .with_transactional_id(Some(text("p").into()))
        .with_topic_data(TOPICS.map(topic).into());
    let (_running, mut stop) = tokio::sync::watch::channel(false);
    let pending = produce::begin(broker, 12, request, MemoryPermit::nothing(), &mut stop).await;
    let responses = pending
        .finish(&crate::wakeups::SharedTimer::default())
        .await
        .response
        .responses;
    responses
        .iter()
        .all(|topic| topic.partition_responses[0].error_code == 0)
        .then_some(())?;

    let offset = TxnOffsetCommitRequestPartition::default()
        .with_committed_offset(i64::from(producer.epoch()) + 1);
    let topic = TxnOffsetCommitRequestTopic::default()
        .with_name(text("t").into())
        .with_partitions(vec![offset]);
    let request = TxnOffsetCommitRequest::default()
        .with_transactional_id(text("p").into())
        .with_producer_id(producer.id.into())
        .with_producer_epoch(producer.epoch())
        .with_group_id(text("g").into())
        .with_topics(vec![topic]);
    (offsets::commit(broker, &Principal::anonymous(), 5, &request.into())
        .await
        .0
        .topics[0]
        .partitions[0]
        .error_code
        == 0)
        .then_some(())?;

    let request = EndTxnRequest::default()
        .with_transactional_id(text("p").into())
        .with_producer_id(producer.id.into())
        .with_producer_epoch(producer.epoch())
        .with_committed(true);
    let response = end(broker, &Principal::anonymous(), 5, &request).await;
    (response.error_code == 0)
        .then(|| Producer::new(response.producer_id.0, response.producer_epoch))
}

/// The number of committed transactions that each topic and the group show.
async fn committed(broker: &TestBroker) -> Vec<i64> {
    let mut counts = Vec::new();
    for name in TOPICS {
        let reader = broker.topics.current().by_name(name).unwrap().partitions()[0]
            .try_readable()
            .unwrap();
        let end = reader.high_watermark();
        assert_eq!(reader.stable_offset(0, end), end, "a transaction hangs");
        let batches = reader.read(0, 1 << 20).await.unwrap();
        let records = batches
            .iter()
            .filter(|batch| !batch.is_empty() && !batch.header().unwrap().attributes.is_control());
        counts.push(
            (records.count() - reader.aborted_in(0, &batches).unwrap().len())
                .try_into()
                .unwrap(),
        );
    }
    let request = OffsetFetchRequestGroup::default()
        .with_group_id(text("g").into())
        .with_topics(None);
    let fetched = broker.coordinator.submit("g", move |groups, cx| {
        groups.fetch_stable_offsets(cx, &request)
    });
    let topics = fetched.await.response().await.unwrap().unwrap();
    counts.push(
        topics
            .first()
            .map_or(0, |topic| topic.partitions[0].committed_offset),
    );
    counts
}

#[test]
fn a_transaction_is_whole_or_absent_after_a_crash_at_any_step() {
    block_on(cut_short_anywhere(async |stop, at| {
        Box::pin(crash_at(stop, at)).await
    }));
}

async fn crash_at(stop: sq_sim::Stop, at: u64) -> bool {
    let (fs, clock) = (disk(at).await, VirtualClock::new());
    let broker = start(&fs, &clock, 1).await;
    for name in TOPICS {
        broker.topics.create(new_topic(name)).await.unwrap();
    }
    let request = InitProducerIdRequest::default()
        .with_transactional_id(Some(text("p").into()))
        .with_transaction_timeout_ms(5_000);
    let first = init_producer_id::handle(&broker, &Principal::anonymous(), 5, &request).await;
    let (mut producer, mut acknowledged) = (Producer::new(first.producer_id.0, 0), 0);
    fs.crash_after(at);
    while acknowledged < 8
        && let Some(next) = in_time(&clock, transact(&broker, producer)).await
    {
        (producer, acknowledged) = (next, acknowledged + 1);
    }
    let has_crashed = fs.is_crashed();
    assert!(has_crashed || acknowledged == 8);
    drop(broker);
    stop.strike(&fs);
    let broker = start(&fs, &clock, 2).await;
    pass(&clock, Duration::from_secs(10)).await;
    let counts = committed(&broker).await;
    let is_whole = counts == [acknowledged; 3] || counts == [acknowledged + 1; 3];
    assert!(
        is_whole,
        "{stop:?} at {at}: {counts:?} after {acknowledged} commits"
    );
    has_crashed
}

async fn init(broker: &TestBroker, id: &str) -> Result<Producer, ResponseError> {
    let request = InitProducerIdRequest::default()
        .with_transactional_id(Some(text(id).into()))
        .with_transaction_timeout_ms(900_000);
    let response = init_producer_id::handle(broker, &Principal::anonymous(), 5, &request).await;
    let producer = Producer::new(response.producer_id.0, response.producer_epoch);
    ResponseError::try_from_code(response.error_code).map_or(Ok(producer), Err)
}

async fn ids(broker: &TestBroker) -> Vec<String> {
    let listed = broker.transactions.list(|record| Some(record.id.clone()));
    let mut ids = listed.await.unwrap();
    ids.sort();
    ids
}

#[test]
fn an_empty_id_is_invalid_and_an_abort_of_nothing_has_a_start_time() {
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let broker = start(&fs, &clock, 1).await;
        clock.advance(Duration::from_secs(1));
        let producer = init(&broker, "p").await.unwrap();
        let invalid = ResponseError::InvalidRequest;
        let added = add(&broker, 3, "", producer, vec![Participant::group("g")]).await;
        assert_eq!(added, Err(invalid));
        let abort = EndTxnRequest::default().with_producer_id(producer.id.into());
        let abort = abort.with_producer_epoch(producer.epoch());
        for (id, code) in [("", invalid.code()), ("p", 0)] {
            let abort = abort.clone().with_transactional_id(text(id).into());
            assert_eq!(
                end(&broker, &Principal::anonymous(), 5, &abort)
                    .await
                    .error_code,
                code
            );
            let request = DescribeTransactionsRequest::default()
                .with_transactional_ids(vec![text(id).into()]);
            let state = &admin::describe(&broker, request).await.transaction_states[0];
            assert_eq!(state.error_code, code);
            assert_eq!(state.transaction_start_time_ms > 0, code == 0);
        }
    });
}

#[test]
fn the_oldest_idle_ids_of_all_shards_make_room() {
    const LIMIT: usize = 4_096;
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let start = async |seed| {
            let mut settings = Settings::from_toml("reserve_bytes = 0").unwrap();
            (settings.data_dir, settings.transaction.memory_bytes) = (DIR.into(), LIMIT);
            let started = try_start_on(&fs, seed, Arc::new(clock.clone()), settings);
            Box::pin(started).await.unwrap()
        };
        let begin = async |broker: &TestBroker, id: &str| {
            let producer = init(broker, id).await?;
            add(broker, 3, id, producer, vec![Participant::group("g")]).await
        };
        let broker = start(1).await;
        begin(&broker, "open").await.unwrap();
        for number in 10..50 {
            for id in [&format!("sink-{number}"), "busy"] {
                clock.advance(Duration::from_millis(1));
                init(&broker, id).await.unwrap();
                assert!(broker.transactions.used_bytes() <= LIMIT);
            }
        }
        let kept = ids(&broker).await;
        let newest = (52 - kept.len()..50).map(|number| format!("sink-{number}"));
        assert_eq!(kept[..2], ["busy", "open"]);
        assert!(
            kept.len() > 7 && newest.eq(kept[2..].iter().cloned()),
            "{kept:?}"
        );
        assert_eq!(broker.transactions.evictions().0, 42 - kept.len() as u64);

        drop(broker);
        fs.process_crash();
        let broker = start(2).await;
        assert_eq!(in_time(&clock, ids(&broker)).await, kept);
        // Only open transactions can fill the memory.
        let mut outcomes = Vec::new();
        for number in 0..8 {
            outcomes.push(begin(&broker, &format!("app-{number}")).await);
        }
        assert_eq!(outcomes[..6], [Ok(()); 6]);
        assert_eq!(outcomes[7], Err(ResponseError::PolicyViolation));
        assert!(broker.transactions.used_bytes() <= LIMIT);
    });
}

#[test]
fn a_crowded_partition_makes_only_new_producers_wait() {
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let broker = start(&fs, &clock, 1).await;
        let mut partitions = Vec::new();
        for name in TOPICS {
            let topic = broker.topics.create(new_topic(name)).await.unwrap();
            partitions.push(topic.partitions()[0].clone());
        }
        let producer = init(&broker, "p").await.unwrap();
        partitions[0].set_crowded(true);
        assert_eq!(transact(&broker, producer).await, None);
        partitions[0].set_crowded(false);
        let producer = transact(&broker, producer).await.unwrap();
        partitions[0].set_crowded(true);
        transact(&broker, producer).await.unwrap();
        pass(&clock, Duration::from_secs(2)).await;
        assert_eq!(committed(&broker).await, [2; 3]);
        // The broker's own check has found room.
        assert!(partitions[0].has_room_for(-1));
    });
}
