//! Measures the metadata state machine at scale, on one thread and without Raft or a disk.
//!
//! `cargo run --release -p sq-meta --example metadata_scale [BROKERS [TOPICS [PARTITIONS_PER_TOPIC]]]`
//!
//! Each argument defaults to 1,000. The replication factor is 3.

use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;

use sq_meta::codec::{operation, snapshot};
use sq_meta::placement::{Placer, ReplicaCount};
use sq_meta::{
    Broker, BrokerId, Ends, MetaState, NewPartition, NewSegment, NewTopic, Operation, PartitionId,
    ReplicaSet, SegmentId, TopicId,
};
use sq_sim::{Clock, SystemClock};
use sq_storage::TopicName;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

struct Workload {
    brokers: u32,
    per_topic: u32,
    state: MetaState,
}

impl Workload {
    /// Includes the codec, which every Raft entry passes through.
    fn apply(&mut self, given: impl Into<Operation>) -> Result {
        self.state
            .execute(&operation::decode(&operation::encode(&given.into()))?)?;
        Ok(())
    }

    fn partition(&self, n: u32) -> PartitionId {
        PartitionId {
            topic: TopicId::from_random((n / self.per_topic).into()),
            partition: n % self.per_topic,
        }
    }

    fn broker(&self, n: u32) -> BrokerId {
        BrokerId(n % self.brokers)
    }

    fn segment(&self, n: u32, id: u64) -> Result<NewSegment> {
        Ok(NewSegment {
            id: SegmentId(id),
            replicas: ReplicaSet::new([n, n + 1, n + 2].map(|n| self.broker(n)))?,
        })
    }

    fn create(&mut self, topic: u32) -> Result {
        let first = topic * self.per_topic;
        let partitions = (first..first + self.per_topic)
            .map(|n| Ok(NewPartition::empty(self.broker(n), self.segment(n, 1)?)));
        self.apply(Operation::CreateTopic(NewTopic {
            id: self.partition(first).topic,
            name: TopicName::new(&format!("topic-{topic}"))?,
            configs: BTreeMap::new(),
            partitions: partitions.collect::<Result<_>>()?,
        }))
    }

    fn roll(&mut self, n: u32, from: u64) -> Result {
        let (partition, epoch, segment) = (self.partition(n), 0, SegmentId(from));
        self.apply(Operation::PrepareSegment {
            partition,
            epoch,
            predecessor: segment,
            attempt: 0,
            successor: self.segment(n, from + 1)?,
        })?;
        self.apply(Operation::SealSegment {
            partition,
            epoch,
            segment,
            end: from * 1000,
            successor: SegmentId(from + 1),
        })
    }

    fn fail_over(&mut self, n: u32) -> Result {
        let (partition, leader) = (self.partition(n), self.broker(n + 1));
        self.apply(Operation::BeginFailover {
            partition,
            expected_epoch: 0,
            candidate: leader,
        })?;
        self.apply(Operation::ElectLeader {
            partition,
            epoch: 1,
            leader,
            ends: Ends {
                active_end: 5000,
                successor: None,
            },
            segment: self.segment(n + 1, 9)?,
        })
    }

    fn report_size(&self) -> Result<bytes::Bytes> {
        #[expect(clippy::disallowed_methods, reason = "procfs files have no length")]
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let mut bytes = bytes::Bytes::new();
        measure("snapshot encode", 1, |_| {
            bytes = snapshot::encode(&self.state);
            Ok(())
        })?;
        println!(
            "  resident {}, snapshot {} bytes",
            resident.unwrap_or("unknown").trim(),
            bytes.len()
        );
        Ok(bytes)
    }
}

fn measure(name: &str, count: u32, step: impl FnMut(u32) -> Result) -> Result {
    let started = SystemClock.now();
    (0..count).try_for_each(step)?;
    let seconds = started.elapsed().as_secs_f64();
    println!(
        "{name}: {count} in {seconds:.3} s, {:.0}/s",
        f64::from(count) / seconds
    );
    Ok(())
}

fn main() -> Result {
    let argument = |n| {
        std::env::args()
            .nth(n)
            .map_or(Ok(1000), |text| text.parse::<u32>())
    };
    let (brokers, topics, per_topic) = (argument(1)?, argument(2)?, argument(3)?);
    let total = topics
        .checked_mul(per_topic)
        .filter(|total| *total > 0 && brokers >= 3);
    let total = total.ok_or("needs at least three brokers and one partition")?;
    let mut load = Workload {
        brokers,
        per_topic,
        state: MetaState::default(),
    };
    measure("broker join (2 commands)", brokers, |n| {
        let (directory, host) = (uuid::Uuid::from_u128(n.into()), format!("broker-{n}"));
        let peer_address = format!("{host}:9093");
        load.apply(Operation::AddMember {
            directory,
            peer_address: peer_address.clone(),
        })?;
        let broker = Broker {
            id: BrokerId(n),
            incarnation: 1,
            host,
            port: 9092,
            rack: Some(format!("rack-{}", n % 3)),
        };
        load.apply(Operation::RegisterMember {
            broker,
            directory,
            peer_address,
        })
    })?;
    measure("topic creation", topics, |n| load.create(n))?;
    load.report_size()?;
    measure("roll (2 commands)", total, |n| load.roll(n, 1))?;
    let bytes = load.report_size()?;
    let mut decoded = None;
    measure("snapshot decode and validation", 1, |_| {
        decoded = Some(snapshot::decode(&bytes)?);
        Ok(())
    })?;
    let mut seen = load.state.revision();
    measure("roll while two readers follow the changes", total, |n| {
        load.roll(n, 2)?;
        let changes = || load.state.changes_since(seen).ok_or("the feed overflowed");
        black_box((changes()?.topics(), changes()?.partitions().count()));
        seen = load.state.revision();
        Ok(())
    })?;
    measure(
        "roll while a reader holds the old state",
        total.min(5000),
        |n| {
            let _held = black_box(load.state.clone());
            load.roll(n, 3)
        },
    )?;
    measure("placement", 1000, |n| {
        let mut placer = Placer::new(&load.state, &BTreeSet::new());
        black_box(placer.place(
            SegmentId(n.into()),
            load.broker(n),
            ReplicaCount {
                wanted: 3,
                least: 3,
            },
        )?);
        Ok(())
    })?;
    measure(
        "failover of one broker's leaders (2 commands)",
        total.div_ceil(brokers),
        |n| load.fail_over(n * brokers),
    )?;
    Ok(load.state.validate()?)
}
