//! The replication service of one broker: owns the replica store, the logs and background tasks.

mod balance;
mod controller;
mod garbage;
mod held;
mod lost;
mod reassignments;
mod registry;
mod repair;
mod reports;
pub(crate) mod services;
mod sizes;
mod slow;
mod stop;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use registry::Registry;
use repair::Repair;
use services::Services;
use sq_macros::boxed;
use sq_meta::{BrokerId, PartitionId, Segment, TopicId};
use sq_roll::Node;
use sq_sim::Clock;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{TopicName, WalConfig};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::archive::ArchiveStore;
use crate::context::Context;
use crate::log::ReplicatedLog;
use crate::log::api::{LogConfig, StateMachine};
use crate::membership::Cluster;
use crate::model::entry::{Entry, StateSnapshot};
use crate::model::leadership::{Rates, rebalance};
use crate::model::messages::{Call, Prepare, ReplicaError};
use crate::model::segment::SegmentKey;
use crate::model::slow::Stage;
use crate::replica::Store;
use crate::replica::driver::Driver;
use crate::replica::staging::StagingLimits;

/// Broker-wide replication settings.
#[derive(Clone, Debug)]
pub struct ReplicatorConfig {
    /// Storage settings; `data_dir` is the directory for replicas. Its sync policy does not apply.
    pub wal: WalConfig,
    /// Whether this broker has never held a replica. Otherwise a missing directory is data loss.
    pub first_start: bool,
    /// How long a broker may be down before its replicas are copied elsewhere.
    pub repair_delay: Duration,
    /// The rate at which this broker copies replicas from its peers.
    pub repair_bytes_per_second: u64,
    pub balance_bytes_per_second: u64,
    pub slow_threshold: Duration,
    /// The memory for the entries of replicas that have no files yet. With 0, all get them at once.
    pub staging_bytes: u64,
    /// Above this rate, staged replicas get their files only once the burst is over.
    pub direct_creations_per_second: u32,
    /// The id of the broker's mark, while replicas from before it may lack acknowledged entries.
    pub unverified_mark: Option<u64>,
    /// The scrub rate and the pause between passes; `None` disables the scrub.
    pub scrub: Option<(NonZeroU64, Duration)>,
}

impl ReplicatorConfig {
    /// Repairs after 30 seconds at 64 MiB/s, without a scrub.
    pub fn new(wal: WalConfig, first_start: bool) -> Self {
        Self {
            wal,
            first_start,
            repair_delay: Duration::from_secs(30),
            repair_bytes_per_second: 64 << 20,
            balance_bytes_per_second: 32 << 20,
            slow_threshold: Duration::from_millis(20),
            staging_bytes: 64 << 20,
            direct_creations_per_second: 16,
            unverified_mark: None,
            scrub: None,
        }
    }
}

/// The rates of background work, in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackgroundRates {
    /// Of copies that restore replicas.
    pub repair: u64,
    /// Of copies that balance the disks.
    pub balance: u64,
    /// Of copies that move replicas to their assigned brokers. `repair` limits those too.
    pub reassign: Option<u64>,
    /// With the pause between passes; `None` disables the scrub.
    pub scrub: Option<(NonZeroU64, Duration)>,
}

/// Replicates partitions over a [`Cluster`]. Dropping it stops its tasks.
#[derive(Debug)]
pub struct Replicator {
    context: Arc<Context>,
    store: Arc<Store>,
    logs: Arc<Registry>,
    services: Services,
    rates: watch::Sender<BackgroundRates>,
    config: ReplicatorConfig,
    /// Partition counts at start-up. An earlier process may have led these partitions.
    inherited: BTreeMap<TopicId, usize>,
    stop: CancellationToken,
}

impl Replicator {
    /// Opens the replica store. Nothing is served before [`start`](Self::start).
    ///
    /// # Errors
    /// The replica directory or its catalog cannot be read.
    #[boxed]
    pub async fn open(
        fs: Arc<JournaledFileSystem>,
        clock: Arc<dyn Clock>,
        cluster: Cluster,
        node: Node,
        config: ReplicatorConfig,
    ) -> Result<Self, ReplicaError> {
        let state = cluster.applied().keep();
        let returning = (!config.first_start).then(|| cluster.id());
        let opening = Store::open(
            fs,
            Arc::clone(&clock),
            config.wal.clone(),
            &state,
            returning,
        );
        let mut store = Box::pin(opening).await?;
        store.staging_limits = StagingLimits {
            bytes: config.staging_bytes,
            burst_per_second: config.direct_creations_per_second,
        };
        if let Some(mark) = config.unverified_mark {
            store.apply_mark(mark, &state);
        }
        let store = Arc::new(store);
        let (driver, task) = Driver::new(store.clone(), cluster.writes());
        let context = Arc::new(Context::new(
            cluster,
            clock,
            node,
            &config.wal,
            (Arc::new(driver), Arc::clone(store.work())),
            config.repair_delay,
            config.staging_bytes > 0,
        ));
        context
            .unverified_replicas
            .store(store.unverified_count(), Ordering::Relaxed);
        let reporter = Arc::downgrade(&context);
        let report = move || reporter.upgrade().map(|context| context.own_report());
        let writing = task.run(Arc::clone(&context.clock), report);
        // Not restarted, because it holds writes in flight. The panic of one write fails only that.
        let writing = sq_sim::task::once(&*context.clock, "replica_writes", writing);
        tokio::spawn(sq_sim::task::start(&*context.clock, writing));
        Ok(Self {
            logs: Arc::default(),
            services: Services::new(&context),
            rates: watch::Sender::new(BackgroundRates {
                repair: config.repair_bytes_per_second,
                balance: config.balance_bytes_per_second,
                reassign: None,
                scrub: config.scrub,
            }),
            inherited: state
                .topics()
                .map(|topic| (topic.id, topic.partitions.len()))
                .collect(),
            stop: CancellationToken::new(),
            context,
            store,
            config,
        })
    }

    /// Before [`start`](Self::start), writes a segment's replica from committed entries stored
    /// elsewhere. `source` returns the entries that start at an offset.
    ///
    /// # Errors
    /// The source's or the disk's error. The call can be repeated.
    pub async fn import<S>(
        &self,
        partition: PartitionId,
        segment: &Segment,
        offsets: Range<u64>,
        source: impl Fn(u64) -> S,
    ) -> Result<(), ReplicaError>
    where
        S: Future<Output = Result<Vec<Entry>, ReplicaError>>,
    {
        Box::pin(
            self.store
                .install(SegmentKey::of(partition, segment), offsets, source),
        )
        .await
    }

    /// Stores the [`StateMachine::snapshot`] of an imported log that ends at `offset`.
    ///
    /// # Errors
    /// The disk's error.
    #[boxed]
    pub async fn import_state(
        &self,
        partition: PartitionId,
        offset: u64,
        state: Bytes,
    ) -> Result<(), ReplicaError> {
        let epoch = self
            .context
            .cluster
            .applied()
            .partition(partition)
            .map_or(0, |chain| chain.epoch);
        let call = Call::Prepare(Prepare {
            snapshot: StateSnapshot { offset, state },
            ..Prepare::default()
        });
        let key = SegmentKey::new(partition, epoch, sq_meta::SegmentId(0));
        self.context
            .store
            .call(self.context.cluster.id(), key, call)
            .await
            .map(drop)
    }

    /// Starts serving peers, and the controller, repair and scrub tasks.
    pub fn start(&self) {
        let context = &self.context;
        let repair = Arc::new(Repair::new(
            Arc::clone(context),
            Arc::clone(&self.store),
            Arc::clone(&self.logs),
            self.rates.subscribe(),
            self.stop.clone(),
        ));
        *context.cluster.endpoint().batch_handler.lock() = Some(context.store.clone());
        context.cluster.set_handler(self.logs.handler(
            context,
            self.services.handlers.clone(),
            balance::serve(&repair, self.stop.clone()),
        ));
        let (logs, threshold) = (Arc::clone(&self.logs), self.config.slow_threshold);
        self.spawn("log_wakeups", context, move |context| {
            Arc::clone(&logs).follow(context)
        });
        self.spawn("peer_reports", context, reports::poll_peers);
        self.spawn("disk_reserve", context, reports::restore_reserve);
        self.spawn("lost_segments", context, lost::log_lost_segments);
        self.spawn("failover", context, controller::replace_dead_leaders);
        self.spawn("leader_balance", context, controller::balance_leaders);
        self.spawn("reassignments", context, reassignments::drive);
        self.spawn("slow_brokers", context, move |context| {
            slow::find_slow_brokers(context, threshold)
        });
        self.spawn("disk_balance", context, balance::balance_disks);
        self.spawn("disk_usage", &repair, |repair| {
            reports::measure_usage(Arc::clone(&repair.context), repair)
        });
        self.spawn("replica_scan", &repair, Repair::schedule_full_scans);
        self.spawn("repair", &repair, Repair::copy_replicas);
        let mut has_run = false;
        self.spawn("replica_deletion", &repair, move |repair| {
            repair.collect_garbage(std::mem::replace(&mut has_run, true))
        });
        self.spawn("replica_sealing", &repair, Repair::seal_replicas);
        self.spawn("replica_unstaging", &self.store, Store::run_unstaging);
        self.spawn("replica_markers", &repair, Repair::mark_idle_replicas);
        self.spawn("replica_scrub", &repair, Repair::scrub);
        self.spawn("replica_verification", &repair, Repair::verify_replicas);
    }

    /// Replaces the rates of the configuration. A new one for the scrub starts its pass again.
    pub fn set_rates(&self, rates: BackgroundRates) {
        self.rates.send_replace(rates);
    }

    fn spawn<S: Send + Sync + 'static, T: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        state: &Arc<S>,
        mut start: impl FnMut(Arc<S>) -> T + Send + 'static,
    ) {
        let (state, work, mut has_run) = (Arc::clone(state), Arc::clone(&self.context.work), false);
        let task = sq_sim::task::restarting(&self.context.clock, name, move || {
            // The run that panicked may have taken partitions that were due.
            if std::mem::replace(&mut has_run, true) {
                work.add_all();
            }
            start(Arc::clone(&state))
        });
        sq_sim::task::spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    /// Starts the log of a partition in the metadata, or returns the one that runs. Every broker
    /// must do so for every partition. The log stops when its topic is deleted.
    pub fn log(
        &self,
        topic: TopicName,
        id: PartitionId,
        config: LogConfig,
        machine: Arc<dyn StateMachine>,
    ) -> ReplicatedLog {
        let is_new = self
            .inherited
            .get(&id.topic)
            .is_none_or(|count| id.partition as usize >= *count);
        let log = self.logs.get_or_start(id, || {
            ReplicatedLog::start(
                Arc::clone(&self.context),
                (topic, id),
                config,
                machine,
                is_new,
                self.stop.child_token(),
            )
        });
        // The registry may already have applied the topic's deletion.
        if self.context.cluster.applied().partition(id).is_none() {
            self.logs.remove(id);
        }
        // Repair takes the replication factor from the log.
        self.context.work.repair.add(id);
        log
    }

    /// The log of a partition, if it has been started.
    pub fn find_log(&self, id: PartitionId) -> Option<ReplicatedLog> {
        self.logs.get(id)
    }

    /// The cluster that this broker belongs to.
    pub fn cluster(&self) -> &Cluster {
        &self.context.cluster
    }

    /// Serves and calls the peer services of the layers above replication.
    pub fn services(&self) -> &Services {
        &self.services
    }

    /// Reads and writes archive segments on the cluster's brokers.
    pub fn archive_store(&self) -> ArchiveStore {
        ArchiveStore::clustered(Arc::clone(&self.context))
    }

    /// The number of local replicas that are known to be damaged and not yet repaired.
    pub fn damaged_replicas(&self) -> usize {
        self.store.totals.damaged.load(Ordering::Relaxed)
    }

    /// The numbers of first appends, failure rolls and elections that wait for their turn.
    pub fn queued_partitions(&self) -> [usize; 3] {
        self.context.pools.queued()
    }

    /// The bytes that this broker stores of each partition.
    #[boxed]
    pub async fn sizes(&self) -> BTreeMap<PartitionId, u64> {
        let mut sizes = BTreeMap::new();
        for key in self.store.keys() {
            *sizes.entry(key.partition()).or_default() += self.store.size(key).await;
        }
        sizes
    }

    /// The transfers that would even out the brokers' numbers of leaders now.
    pub fn preferred_leaders(&self) -> Vec<(PartitionId, BrokerId)> {
        let (state, mut health) = (
            self.context.cluster.applied(),
            (*self.context.health()).clone(),
        );
        // An operator need not wait for a broker that has recovered.
        health.slow.retain(|_, stage| *stage >= Stage::Slow);
        health.recently_full.clear();
        rebalance(&state, &health, &Rates::new(), |_| false)
    }

    /// The brokers that new replicas should avoid, because their disks are nearly full.
    pub fn nearly_full(&self) -> BTreeSet<BrokerId> {
        self.context.health().nearly_full.clone()
    }

    /// Moves a partition's leadership. Returns whether `to` leads it within `timeout`.
    #[boxed]
    pub async fn transfer(&self, partition: PartitionId, to: BrokerId, timeout: Duration) -> bool {
        controller::transfer(&self.context, partition, to, timeout).await
    }

    /// The number of partitions that this broker has handed over without a failover.
    pub fn handovers(&self) -> u64 {
        self.context.handovers.load(Ordering::Relaxed)
    }

    /// Whether any partition has just been handed over, and its appends are forwarded.
    pub fn is_forwarding(&self) -> bool {
        Arc::strong_count(&self.context.forwarding) > 1
    }

    /// Stops all logs and closes the replicas, with everything acknowledged synced.
    #[boxed]
    pub async fn close(&self) {
        self.stop.cancel();
        self.store.close().await;
    }
}

impl Drop for Replicator {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
