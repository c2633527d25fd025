//! One partition on brokers that can be killed and restarted, each with its own disk and wall clock.

use std::sync::atomic::{AtomicI64, Ordering};

use async_trait::async_trait;
use sq_sim::Instant;
use sq_storage::journal::unjournaled;
use sq_storage::{Reserve, Retention};

use super::*;
use crate::log::api::{AppendError, Role};

const RESERVE_BYTES: u64 = 1 << 20;

#[derive(Debug)]
struct SkewedClock {
    zero: Instant,
    skew_ms: AtomicI64,
}

fn true_ms(zero: Instant) -> i64 {
    1_800_000_000_000 + i64::try_from((SystemClock.now() - zero).as_millis()).unwrap()
}

#[async_trait]
impl Clock for SkewedClock {
    fn now(&self) -> Instant {
        SystemClock.now()
    }

    fn wall_ms(&self) -> u64 {
        (true_ms(self.zero) + self.skew_ms.load(Ordering::Relaxed)).cast_unsigned()
    }

    async fn sleep(&self, duration: Duration) {
        SystemClock.sleep(duration).await;
    }
}

pub(super) async fn pass(seconds: u64) {
    SystemClock.sleep(Duration::from_secs(seconds)).await;
}

pub(super) fn id() -> PartitionId {
    PartitionId {
        topic: TopicId::from_random(1),
        partition: 0,
    }
}

/// Hosts have the ids of their brokers.
pub(super) struct TestCluster {
    pub(super) world: World,
    pub(super) config: LogConfig,
    zero: Instant,
    clocks: Vec<Arc<SkewedClock>>,
    running: BTreeMap<usize, (Replicator, Option<ReplicatedLog>)>,
    starts: u64,
}

impl TestCluster {
    /// Starts a broker for each skew. The partition begins on `replicas`, led by the first.
    pub(super) async fn start(skews_ms: &[i64], replicas: &[u32], segment_bytes: u64) -> Self {
        let zero = SystemClock.now();
        let clock = |skew: &i64| {
            Arc::new(SkewedClock {
                zero,
                skew_ms: AtomicI64::new(*skew),
            })
        };
        let count = ReplicaCount {
            wanted: replicas.len(),
            least: replicas.len() / 2 + replicas.len() % 2,
        };
        let mut cluster = Self {
            world: World::default(),
            config: LogConfig::new(count, RollSettings::new(Limits::bytes(segment_bytes))),
            zero,
            clocks: skews_ms.iter().map(clock).collect(),
            running: BTreeMap::new(),
            starts: 0,
        };
        for host in 0..skews_ms.len() {
            cluster.boot(host).await;
        }
        pass(2).await;
        let replicas: Vec<_> = replicas.iter().copied().map(BrokerId).collect();
        let segment = NewSegment {
            id: SegmentId(1),
            replicas: ReplicaSet::new(replicas.clone()).unwrap(),
        };
        let create = Operation::CreateTopic(NewTopic {
            id: id().topic,
            name: TopicName::new("t").unwrap(),
            configs: BTreeMap::new(),
            partitions: vec![NewPartition::empty(replicas[0], segment)],
        });
        cluster.world.node(0).propose(create).await.unwrap();
        pass(1).await;
        (0..skews_ms.len()).for_each(|host| cluster.open_log(host));
        cluster
    }

    pub(super) async fn boot(&mut self, host: usize) {
        let fs = Arc::new(self.world.disk(host).await);
        let clock = Arc::clone(&self.clocks[host]);
        let reserve = Reserve::take(fs.clone(), clock.clone(), "/data/@reserve", RESERVE_BYTES);
        let reserve = Some(reserve.await.unwrap());
        self.world
            .start_with(host, |config| config.log.store.reserve.clone_from(&reserve))
            .await
            .unwrap();
        self.starts += 1;
        let cluster = self.world.node(host).clone();
        let is_first = cluster.state().partition(id()).is_none();
        let mut config = ReplicatorConfig::new(WalConfig::new("/data/@segments"), is_first);
        config.wal.segment_ids = SegmentIds::seeded(self.starts);
        config.wal.reserve = reserve;
        let node = Node::new(clock.clone(), 1);
        let replicator = Replicator::open(unjournaled(fs), clock, cluster, node, config);
        let replicator = replicator.await.unwrap();
        replicator.start();
        self.running.insert(host, (replicator, None));
        if !is_first {
            self.open_log(host);
        }
    }

    fn open_log(&mut self, host: usize) {
        let (replicator, log) = self.running.get_mut(&host).unwrap();
        let name = TopicName::new("t").unwrap();
        *log = Some(replicator.log(name, id(), self.config, Arc::new(Stateless)));
    }

    pub(super) async fn kill(&mut self, host: usize) {
        self.running.remove(&host);
        self.world.kill(host).await;
    }

    pub(super) fn replicator(&self, host: usize) -> &Replicator {
        &self.running[&host].0
    }

    pub(super) fn logs(&self) -> Vec<ReplicatedLog> {
        let running = self.running.values();
        running.filter_map(|(_, log)| log.clone()).collect()
    }

    pub(super) fn set_skew_ms(&self, host: usize, skew_ms: i64) {
        self.clocks[host].skew_ms.store(skew_ms, Ordering::Relaxed);
    }

    pub(super) fn true_ms(&self) -> i64 {
        true_ms(self.zero)
    }

    /// Waits for a leader.
    pub(super) async fn leader(&self) -> (usize, &ReplicatedLog) {
        for _ in 0..300 {
            for (host, (_, log)) in &self.running {
                if let Some(log) = log.as_ref().filter(|log| log.status().role == Role::Leader) {
                    return (*host, log);
                }
            }
            SystemClock.sleep(Duration::from_millis(100)).await;
        }
        unreachable!("the partition has no leader");
    }

    pub(super) async fn transfer(&self, to: u32) {
        let (replicator, _) = &self.running[&self.leader().await.0];
        let timeout = Duration::from_secs(5);
        assert!(replicator.transfer(id(), BrokerId(to), timeout).await);
    }

    /// Appends one record of `bytes`.
    pub(super) async fn append(&self, bytes: usize, timestamp_ms: i64) -> Result<u64, AppendError> {
        let entry = Entry::new(vec![7; bytes].into(), 1, timestamp_ms);
        let (_, log) = self.leader().await;
        log.append(entry, None, ()).await.committed().await
    }

    /// Applies retention by age and returns the log start.
    pub(super) async fn retain(&self, max_age_seconds: u64) -> u64 {
        let retention = Retention {
            max_bytes: None,
            max_age: Some(Duration::from_secs(max_age_seconds)),
        };
        let (_, log) = self.leader().await;
        log.retain(retention).await.unwrap();
        log.status().log_start
    }
}
