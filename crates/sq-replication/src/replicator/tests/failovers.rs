//! The leader of many busy partitions goes away, and the disks of the others are slow.

use sq_meta::Operation;
use sq_storage::journal::unjournaled;

use super::cluster::pass;
use super::*;
use crate::log::api::Role;

/// Three brokers. Broker 0 is the controller and leads every partition.
struct Wide {
    world: World,
    brokers: Vec<TestBroker>,
}

/// What it took until every partition had committed an append under a new leader.
#[derive(Debug)]
struct Cost {
    time: Duration,
    raft_entries: u64,
    most_epochs: u32,
    /// The most replicas that a survivor has created.
    replicas: usize,
}

impl Wide {
    /// Every replica gets its files at once.
    async fn start(partitions: u32) -> Self {
        Self::with_staging(partitions, 0).await
    }

    async fn with_staging(partitions: u32, staging_bytes: u64) -> Self {
        let mut world = World::of(3).await;
        let (topic, name) = (TopicId::from_random(1), TopicName::new("t").unwrap());
        let mut brokers = Vec::new();
        for host in 0..3 {
            let (fs, clock) = (Arc::new(world.disk(host).await), Arc::new(SystemClock));
            let mut config = ReplicatorConfig::new(WalConfig::new("/data/@segments"), true);
            config.wal.segment_ids = SegmentIds::seeded(host as u64);
            config.staging_bytes = staging_bytes;
            let (cluster, node) = (world.node(host).clone(), Node::new(clock.clone(), 1));
            let replicator =
                Replicator::open(unjournaled(fs.clone()), clock, cluster, node, config);
            let replicator = replicator.await.unwrap();
            replicator.start();
            brokers.push(TestBroker {
                fs,
                replicator,
                logs: Vec::new(),
            });
        }
        pass(2).await;
        let pause = Operation::PauseBalancing(true);
        world.node(0).propose(pause).await.unwrap();
        let partition = |n: u32| {
            let replicas = ReplicaSet::new([0, 1, 2].map(BrokerId).to_vec()).unwrap();
            let id = SegmentId(u64::from(n) + 1);
            NewPartition::empty(BrokerId(0), NewSegment { id, replicas })
        };
        let create = Operation::CreateTopic(NewTopic {
            id: topic,
            name: name.clone(),
            configs: BTreeMap::new(),
            partitions: (0..partitions).map(partition).collect(),
        });
        world.node(0).propose(create).await.unwrap();
        pass(1).await;
        let count = ReplicaCount {
            wanted: 3,
            least: 2,
        };
        let config = LogConfig::new(count, RollSettings::new(Limits::bytes(4096)));
        for broker in &mut brokers {
            let log = |partition| {
                let id = PartitionId { topic, partition };
                let replicator = &broker.replicator;
                replicator.log(name.clone(), id, config, Arc::new(Stateless))
            };
            broker.logs = (0..partitions).map(log).collect();
        }
        Self { world, brokers }
    }

    /// Appends to a partition as a producer does, until that commits.
    async fn produce(brokers: &[TestBroker], partition: usize) {
        for _ in 0..1200 {
            let mut logs = brokers.iter().map(|broker| &broker.logs[partition]);
            if let Some(log) = logs.find(|log| log.status().role == Role::Leader) {
                let entry = Entry::new("record".into(), 1, 0);
                if log.append(entry, None, ()).await.committed().await.is_ok() {
                    return;
                }
            }
            SystemClock.sleep(Duration::from_millis(250)).await;
        }
        unreachable!("partition {partition} takes no append");
    }

    async fn raft_entries(&self) -> u64 {
        self.world.node(1).quorum().await.unwrap().high_watermark
    }

    async fn lose_leader(mut self, is_clean: bool, slowness: &Fault) -> Cost {
        let all = 0..self.brokers[0].logs.len();
        let entries = self.raft_entries().await;
        // The followers do not know yet that these are committed, so a failover copies them.
        join_all(all.clone().map(|n| Self::produce(&self.brokers, n))).await;
        for broker in &self.brokers {
            broker.fs.take_trace();
            broker.fs.inject(slowness.clone());
        }
        let (began, leader) = (SystemClock.now(), self.brokers.remove(0));
        let stop = async {
            if is_clean {
                leader.replicator.hand_over().await;
            }
            drop(leader);
            self.world.kill(0).await;
        };
        let producers = join_all(all.clone().map(|n| Self::produce(&self.brokers, n)));
        tokio::join!(stop, producers);
        let time = SystemClock.now() - began;
        let state = self.world.node(1).state();
        let replicas = self.brokers.iter().map(created_replicas);
        Cost {
            time,
            most_epochs: partitions(&state).map(|(_, p)| p.epoch).max().unwrap(),
            replicas: replicas.max().unwrap(),
            raft_entries: self.raft_entries().await - entries,
        }
    }
}

fn created_replicas(broker: &TestBroker) -> usize {
    let is_replica = |op: &sq_sim::Op| {
        let path = op.path.to_string_lossy();
        let is_segment = path.ends_with(".wal") && !path.contains("catalog");
        op.kind == OpKind::CreateNew && is_segment && path.contains("@segments")
    };
    broker
        .fs
        .take_trace()
        .into_iter()
        .filter(is_replica)
        .count()
}

#[tokio::test(start_paused = true)]
async fn losing_the_leader_of_many_partitions_takes_proportional_time_and_entries() {
    let partitions = sq_sim::test_scale(24, 1000);
    let syncs = [OpKind::SyncData, OpKind::SyncAll, OpKind::SyncDir];
    let slowness = Fault::delay(Duration::from_millis(10)).on(&syncs);
    for is_clean in [false, true] {
        let wide = Wide::start(partitions).await;
        let cost = wide.lose_leader(is_clean, &slowness).await;
        assert_eq!((cost.most_epochs, cost.replicas), (1, partitions as usize));
        // Only a few handovers run at once, so they share fewer entries and syncs.
        let share = partitions * if is_clean { 3 } else { 1 };
        // At worst each has two entries of its own: the no-op and the election.
        let halves = u64::from(partitions) * if is_clean { 4 } else { 1 };
        assert!(cost.raft_entries <= 20 + halves / 2, "{cost:?}");
        assert!(
            cost.time <= Duration::from_millis(10) * (200 + share),
            "{cost:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_tail_copy_that_waits_in_a_moving_queue_is_not_sent_again() {
    // Each candidate has 20 copies, and a broker creates 8 at a time for it.
    let slowness = slow_creation(Duration::from_secs(4));
    let cost = Wide::start(40).await.lose_leader(false, &slowness).await;
    assert_eq!((cost.most_epochs, cost.replicas), (1, 40), "{cost:?}");
    assert!(cost.time < Duration::from_secs(14), "{cost:?}");
}

#[tokio::test(start_paused = true)]
async fn a_hung_tail_copy_still_fails_its_broker() {
    let mut wide = Wide::start(1).await;
    Wide::produce(&wide.brokers, 0).await;
    wide.brokers[2]
        .fs
        .inject(slow_creation(Duration::from_hours(1)));
    drop(wide.brokers.remove(0));
    wide.world.kill(0).await;
    pass(13).await;
    assert!(wide.brokers.iter().any(|broker| healthy(broker) == 1));
}

#[tokio::test(start_paused = true)]
async fn the_partitions_of_a_failed_broker_share_their_syncs() {
    const SYNCS: [OpKind; 3] = [OpKind::SyncData, OpKind::SyncAll, OpKind::SyncDir];
    let count = sq_sim::test_scale(100, 1000);
    // The leader, and a follower.
    for victim in [0, 2] {
        let mut wide = Wide::with_staging(count, 1 << 20).await;
        let all = 0..count as usize;
        join_all(all.clone().map(|n| Wide::produce(&wide.brokers, n))).await;
        drop(wide.brokers.remove(victim));
        wide.world.kill(victim).await;
        let fs = &wide.brokers[1].fs;
        fs.take_trace();
        fs.inject(Fault::delay(Duration::from_millis(2)).on(&SYNCS));
        join_all(all.clone().map(|n| Wide::produce(&wide.brokers, n))).await;
        let syncs = fs
            .take_trace()
            .into_iter()
            .filter(|op| SYNCS.contains(&op.kind))
            .count();
        assert!(syncs < 2 * all.len(), "{syncs} without broker {victim}");
        for n in all {
            let mut logs = wide.brokers.iter().map(|broker| &broker.logs[n]);
            let log = logs.find(|log| log.status().role == Role::Leader).unwrap();
            for offset in 0..2 {
                assert_eq!(log.read(offset, 1).await.unwrap()[0].payload, "record");
            }
        }
    }
}
