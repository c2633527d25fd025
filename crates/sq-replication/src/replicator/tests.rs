//! A wide topic on two brokers whose disks create files slowly, in virtual time.

mod backlogs;
mod bursts;
mod clocks;
mod cluster;
mod failovers;
mod full_disks;
mod handovers;
mod inline;
mod lost;
mod one_way;
mod peer_services;
mod quorum;
mod recovery;
mod slow;
mod triggers;
mod work;

use std::error::Error;

use futures_util::future::join_all;
use sq_meta::placement::ReplicaCount;
use sq_meta::{NewPartition, NewSegment, NewTopic, Operation, ReplicaSet, SegmentId};
use sq_roll::{Limits, RollSettings};
use sq_sim::task::PLANNED_PANIC;
use sq_sim::{Fault, InMemoryFileSystem, OpKind, SystemClock};
use sq_storage::SegmentIds;
use sq_storage::journal::unjournaled;

use super::*;
use crate::log::api::Status;
use crate::membership::tests::World;
use crate::model::health::Condition;
use crate::model::leadership::partitions;

const CREATION_TIME: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct Stateless;

impl StateMachine for Stateless {
    fn restore(&self, _: &Bytes) -> bool {
        true
    }
    fn apply(&self, _: &Entry) {}
    fn snapshot(&self, _: u64) -> Bytes {
        Bytes::new()
    }
    fn admit(&self, entry: &Entry) -> Result<Option<u64>, Box<dyn Error + Send + Sync>> {
        assert!(entry.payload != PLANNED_PANIC, "{PLANNED_PANIC}");
        Ok(None)
    }
    fn refused(&self, _: &Entry) {}
    fn elected(&self, _: u32, _: u64) {}
    fn changed(&self, _: &Status) {}
}

struct TestBroker {
    fs: Arc<InMemoryFileSystem>,
    replicator: Replicator,
    logs: Vec<ReplicatedLog>,
}

fn slow_creation(delay: Duration) -> Fault {
    Fault::delay(delay)
        .on(&[OpKind::CreateNew])
        .path_ends_with(".wal")
}

/// Broker `n % 2` leads partition `n`, whose first segment has the id `n + 1`.
async fn start(partitions: u32, least: usize) -> Vec<TestBroker> {
    let world = World::of(2).await;
    let (topic, name) = (TopicId::from_random(1), TopicName::new("t").unwrap());
    let partition = |n: u32| {
        let (id, replicas) = (
            SegmentId(u64::from(n) + 1),
            ReplicaSet::new([0, 1].map(BrokerId).to_vec()).unwrap(),
        );
        NewPartition::empty(BrokerId(n % 2), NewSegment { id, replicas })
    };
    let mut brokers = Vec::new();
    for host in 0..2 {
        let clock = Arc::new(SystemClock);
        let fs = Arc::new(InMemoryFileSystem::with_clock(1, clock.clone()));
        let mut config = ReplicatorConfig::new(WalConfig::new("/data"), true);
        config.wal.segment_ids = SegmentIds::seeded(host as u64);
        config.staging_bytes = 0;
        let node = Node::new(clock.clone(), 1);
        let replicator = Replicator::open(
            unjournaled(fs.clone()),
            clock,
            world.node(host).clone(),
            node,
            config,
        )
        .await
        .unwrap();
        replicator.start();
        fs.inject(slow_creation(CREATION_TIME));
        brokers.push(TestBroker {
            fs,
            replicator,
            logs: Vec::new(),
        });
    }
    let create = Operation::CreateTopic(NewTopic {
        id: topic,
        name: name.clone(),
        configs: BTreeMap::new(),
        partitions: (0..partitions).map(partition).collect(),
    });
    world.node(0).propose(create).await.unwrap();
    SystemClock.sleep(Duration::from_secs(1)).await;
    let config = LogConfig::new(
        ReplicaCount { wanted: 2, least },
        RollSettings::new(Limits::bytes(4096)),
    );
    for broker in &mut brokers {
        let log = |partition| {
            broker.replicator.log(
                name.clone(),
                PartitionId { topic, partition },
                config,
                Arc::new(Stateless),
            )
        };
        broker.logs = (0..partitions).map(log).collect();
    }
    brokers
}

fn leaders(brokers: &[TestBroker]) -> impl Iterator<Item = &ReplicatedLog> {
    (0..brokers[0].logs.len()).map(|n| &brokers[n % 2].logs[n])
}

async fn append_to_each(brokers: &[TestBroker]) {
    join_all(leaders(brokers).map(async |log| {
        let entry = Entry::new("record".into(), 1, 0);
        log.append(entry, None, ()).await.committed().await.unwrap();
    }))
    .await;
}

fn healthy(broker: &TestBroker) -> usize {
    broker
        .replicator
        .context
        .health()
        .with(Condition::Healthy)
        .count()
}

/// Requests a roll of each partition while it is busy, so that its successor gets files.
async fn roll_each(brokers: &[TestBroker]) {
    append_to_each(brokers).await;
    (1..)
        .zip(leaders(brokers))
        .for_each(|(segment, log)| log.roll(segment));
}

#[tokio::test(start_paused = true)]
async fn a_long_burst_fails_no_broker() {
    // Both replicas are required: a follower this slow could otherwise be evicted for its silence.
    let brokers = start(112, 2).await;
    for broker in &brokers {
        broker
            .fs
            .inject(Fault::delay(Duration::from_millis(150)).on(&[OpKind::SyncData]));
    }
    let began = SystemClock.now();
    tokio::join!(append_to_each(&brokers), async {
        SystemClock.sleep(Duration::from_millis(100)).await;
        append_to_each(&brokers).await;
    });
    assert!(SystemClock.now() - began > Duration::from_secs(20));
    roll_each(&brokers).await;
    SystemClock.sleep(Duration::from_secs(35)).await;
    assert!(brokers.iter().all(|broker| healthy(broker) == 2));
    let state = brokers[0].replicator.cluster().state();
    assert!(partitions(&state).all(|(_, chain)| chain.sealed.len() == 1));
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_creates_slowly_is_not_evicted() {
    let brokers = start(208, 1).await;
    for broker in &brokers {
        broker.fs.clear_faults();
    }
    brokers[1]
        .fs
        .inject(slow_creation(Duration::from_millis(900)));
    append_to_each(&brokers).await;
    assert_eq!(healthy(&brokers[0]), 2);
}

#[tokio::test(start_paused = true)]
async fn a_hung_preparation_still_fails_its_broker() {
    let brokers = start(1, 1).await;
    append_to_each(&brokers).await;
    brokers[1].fs.clear_faults();
    brokers[1].fs.inject(slow_creation(Duration::from_hours(1)));
    roll_each(&brokers).await;
    SystemClock.sleep(Duration::from_secs(11)).await;
    assert_eq!(healthy(&brokers[0]), 1);
}
