//! Fetches of many partitions from a slow disk.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sq_client::request::{Isolation, fetch};
use sq_config::Settings;
use sq_sim::{Clock, Effect, Fault, FileSystem, InMemoryFileSystem, OpKind, VirtualClock};
use sq_util::budget::MemoryPermit;
use tokio::sync::watch;

use super::{Client, handle};
use crate::handlers::Caller;
use crate::testing::{self, DIR, TestBroker, batch, block_on, in_time, new_topic, pass};
use crate::topics::NewTopic;

const LATENCY: Duration = Duration::from_secs(1);
const PARTITIONS: i32 = 20;

/// A consumer at the start of a topic. All partitions but the last have one batch.
struct Consumer {
    broker: TestBroker,
    clock: VirtualClock,
    fs: InMemoryFileSystem,
    caller: Caller,
    _hurry: watch::Sender<bool>,
}

/// What a fetch has returned, and what that took.
#[derive(Debug, PartialEq)]
struct Fetched {
    partitions: Vec<i32>,
    reads: usize,
    latencies: u64,
}

fn batch_of(partition: i32) -> Bytes {
    batch(
        None,
        1,
        if partition + 1 < PARTITIONS {
            1_000 + partition.unsigned_abs() as usize
        } else {
            1
        },
    )
}

impl Consumer {
    async fn new() -> Self {
        let consumer = Self::of_empty_topic().await;
        for partition in 0..PARTITIONS - 1 {
            consumer.append(partition, batch_of(partition)).await;
        }
        let delay = Fault::new(Effect::Delay(LATENCY..=LATENCY));
        consumer.fs.inject(delay.on(&[OpKind::ReadAt]).always());
        consumer
    }

    async fn of_empty_topic() -> Self {
        let clock = VirtualClock::new();
        let fs = InMemoryFileSystem::with_clock(1, Arc::new(clock.clone()));
        fs.create_dir_all(DIR.as_ref()).await.unwrap();
        let set = |settings: &mut Settings| {
            (settings.journal.enabled, settings.limits.tail_cache_bytes) = (false, 0);
        };
        let broker = testing::broker(&fs, &clock, set).await;
        let topic = NewTopic {
            partitions: PARTITIONS.unsigned_abs(),
            ..new_topic("t")
        };
        broker.topics.create(topic).await.unwrap();
        let hurry = watch::Sender::new(false);
        let caller = Caller {
            hurry: hurry.subscribe(),
            cursor: Arc::default(),
            ahead: Arc::default(),
        };
        Self {
            broker,
            clock,
            fs,
            caller,
            _hurry: hurry,
        }
    }

    async fn append(&self, index: i32, batch: Bytes) {
        let topic = Arc::clone(self.broker.topics.current().by_name("t").unwrap());
        let appended = topic.partition(index).unwrap().append(batch);
        in_time(&self.clock, appended).await.unwrap();
    }

    async fn fetch(&self, max_bytes: i32) -> Fetched {
        let offsets = (0..PARTITIONS).map(|partition| (partition, 0));
        let request = fetch("t", offsets, 1_200, Isolation::ReadUncommitted);
        let request = (12, request.with_max_bytes(max_bytes));
        let (began, _) = (self.clock.now(), self.fs.take_trace());
        let client = (&self.caller, Client::default());
        let fetching = handle(&self.broker, client, request, MemoryPermit::nothing());
        let (response, held) = Box::pin(in_time(&self.clock, fetching)).await;
        let latencies = (self.clock.now() - began).as_secs();
        let mut filled = response.topics[0].partitions.clone();
        filled.retain(|partition| !partition.records.is_empty());
        for partition in &filled {
            assert!(partition.records.concat()[16..] == batch_of(partition.partition_index)[16..]);
        }
        drop(held);
        pass(&self.clock, 3 * LATENCY).await;
        assert_eq!(self.broker.fetch_memory.used_bytes(), 0);
        let trace = self.fs.take_trace();
        Fetched {
            partitions: filled.iter().map(|p| p.partition_index).collect(),
            reads: trace.iter().filter(|op| op.kind == OpKind::ReadAt).count(),
            latencies,
        }
    }
}

#[test]
fn a_cold_fetch_reads_its_next_partitions_meanwhile() {
    let _direct = testing::without_forced_journal();
    block_on(async {
        let expected = Fetched {
            partitions: (0..19).collect(),
            reads: 19,
            latencies: 3,
        };
        assert_eq!(Consumer::new().await.fetch(50 << 20).await, expected);
    });
}

/// Regression: each fetch read a batch of every partition that did not fit.
#[test]
fn a_full_response_reads_no_further_backlog() {
    let _direct = testing::without_forced_journal();
    block_on(async {
        let consumer = Consumer::new().await;
        let first = consumer.fetch(5_900).await;
        assert_eq!((first.partitions, first.reads), (vec![0, 1, 2, 3, 4], 6));
        // A partition without a backlog still gets what is left.
        consumer.append(19, batch_of(19)).await;
        let second = consumer.fetch(5_900).await;
        assert_eq!(
            (second.partitions, second.reads),
            (vec![5, 6, 7, 8, 9, 19], 7)
        );
    });
}

/// A consumer catches up on six partitions, one batch of each at a time, and works for `pause` after each response.
/// Returns the reads that each fetch made itself, and those during the pause.
async fn catch_up(fitting: i32, pause: Duration) -> Vec<(usize, usize)> {
    const BYTES: i32 = 150_000;
    let (consumer, mut offsets) = (Consumer::of_empty_topic().await, [0; 6]);
    let Consumer {
        broker, clock, fs, ..
    } = &consumer;
    let batch = |partition: i32, offset: i64| {
        let extra = usize::try_from(i64::from(partition) * 10 + offset).unwrap();
        batch(None, 1, 140_000 + extra)
    };
    for (partition, offset) in (0..6).flat_map(|p| (0..7).map(move |offset| (p, offset))) {
        consumer.append(partition, batch(partition, offset)).await;
    }
    // A read also looks at the header that follows.
    let reads = || {
        let trace = fs.take_trace().into_iter();
        (trace.filter(|op| op.kind == OpKind::ReadAt && op.len > 100_000)).count()
    };
    let (mut counts, _) = (Vec::new(), reads());
    for _ in 0..5 {
        let request = fetch("t", (0..).zip(offsets), BYTES, Isolation::ReadUncommitted);
        let request = (12, request.with_max_bytes(fitting * BYTES));
        let client = (&consumer.caller, Client::default());
        let (response, _) =
            Box::pin(handle(broker, client, request, MemoryPermit::nothing())).await;
        for (partition, offset) in response.topics[0].partitions.iter().zip(&mut offsets) {
            if !partition.records.is_empty() {
                let expected = batch(partition.partition_index, *offset);
                assert_eq!(partition.records.concat().len(), expected.len());
                *offset += 1;
            }
        }
        let own = reads();
        pass(clock, pause).await;
        counts.push((own, reads()));
    }
    assert_eq!(offsets.iter().sum::<i64>(), 5 * i64::from(fitting));
    pass(clock, Duration::from_secs(2)).await;
    assert_eq!(broker.fetch_memory.used_bytes(), 0);
    counts
}

#[test]
fn the_next_fetch_is_read_ahead_as_far_as_its_consumer_keeps_up() {
    let _direct = testing::without_forced_journal();
    block_on(async {
        let (quick, slow) = (Duration::from_millis(100), Duration::from_secs(2));
        let growing = [(6, 1), (5, 2), (4, 4), (2, 6), (0, 6)];
        assert_eq!(catch_up(6, quick).await, growing);
        // The partitions that did not fit come first. Each fetch reads one batch that shows it to be full.
        let rotating = [(5, 1), (4, 2), (3, 4), (1, 4), (1, 4)];
        assert_eq!(catch_up(4, quick).await, rotating);
        assert_eq!(catch_up(6, slow).await, [(6, 1); 5]);
    });
}
