//! The replica store: every segment copy on this broker, and the fences that guard them.
//!
//! A partition's **leader** sends `Prepare` and `Append`, and a **candidate** sends `Fence`. The
//! store makes no calls of its own. It handles an append in four steps:
//!
//! 1. Check the fence, which refuses a leader of an older epoch.
//! 2. Queue the entries in call order. They must continue the replica without a gap.
//! 3. Write and sync everything queued, as one group commit. Small appends of a busy replica go straight to the journal instead.
//!    A replica that was not prepared uses
//!    the [staging log](staging), and gets its files later. If the leader allows it, the sync is left
//!    to the write-back, or to a `Sync` call.
//! 4. Check the fence again, then respond.
//!
//! `Fence` raises the fence first, then syncs and reports the offsets and the newest state snapshot.
//! A replica takes no more appends after a failed write or a restart.
//!
//! Invariant: the answer to a `Fence` covers every append of an older epoch that the replica
//! confirms, whether before or after it. A replica that was lost answers with an error, not as empty,
//! and one that may be short answers as [unverified]. One that cannot sync its cached entries answers with that error.
//!
//! Rules:
//! - Never skip step 4. A new leader may have fenced the replica during the sync.
//!   Checked by `a_fence_refuses_queued_and_later_appends`.
//! - A missing or damaged replica is not an empty one. Counting it in a failover would shorten the log.
//!   Checked by `a_shortened_replica_does_not_answer_a_fence_as_intact` and the planted bug `WipedReplicaVotes`.

mod burst;
mod catalog;
mod creation_limit;
mod disk;
pub(crate) mod driver;
pub(crate) mod envelope;
mod fence;
mod file;
mod install;
mod maintenance;
mod pace;
mod query;
mod shared_log;
mod size;
pub(crate) mod staging;
#[cfg(test)]
mod tests;
mod turns;
pub(crate) mod unlisted;
mod unstage;
mod unverified;
pub(crate) mod work;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use catalog::{Catalog, Record};
use futures_util::future::{BoxFuture, OptionFuture};
use parking_lot::{Mutex, RwLock};
use sq_meta::{BrokerId, MetaState, PartitionId};
use sq_sim::{Clock, FileSystem, create_dir_durably};
use sq_storage::WalConfig;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::scheduler::IoClass;
use tokio::sync::{Notify, Semaphore};

use crate::model::leadership::partitions;
use crate::model::messages::{Call, Extent, Prepare, Read, ReplicaError, Response};
use crate::model::segment::SegmentKey;
use disk::Disk;
use fence::Fence;
use file::write::{Write, panicked};
use file::{Replica, missing};
use staging::{Staging, StagingLimits};
use unverified::Doubt;

/// Replicas recovered at once during failovers.
const CONCURRENT_RECOVERIES: usize = 16;
/// State snapshots that nothing waits for are written together at this interval.
const LAZY_SNAPSHOT_INTERVAL_MS: u64 = 500;

pub(crate) type Reply = BoxFuture<'static, Result<Response, ReplicaError>>;

/// What the peers and the leaders ask of the store.
pub(crate) trait Replicas: std::fmt::Debug + Send + Sync {
    /// Starts a call. Appends take effect in the order of these calls.
    fn call(self: Arc<Self>, from: BrokerId, key: SegmentKey, call: Call) -> Reply;
}

#[derive(Debug)]
pub(crate) struct Store {
    disk: Disk,
    catalog: Catalog,
    staging: Staging,
    pub(crate) staging_limits: StagingLimits,
    newly_staged: Notify,
    large: unstage::Large,
    replicas: RwLock<BTreeMap<SegmentKey, Arc<Replica>>>,
    fences: Mutex<BTreeMap<PartitionId, Fence>>,
    unverified: Mutex<unverified::Unverified>,
    recoveries: Semaphore,
    installs: install::Installs,
    pub(crate) totals: Arc<size::Totals>,
}

impl Store {
    /// Opens the store. `state` must include everything committed before this process started:
    /// every fence follows a committed epoch change, so the metadata log is their durable copy.
    ///
    /// `returning` names this broker unless it has never held a replica.
    pub(crate) async fn open(
        fs: Arc<JournaledFileSystem>,
        clock: Arc<dyn Clock>,
        config: WalConfig,
        state: &MetaState,
        returning: Option<BrokerId>,
    ) -> Result<Self, ReplicaError> {
        create_dir_durably(&*fs, &config.data_dir).await?;
        let disk = Disk::new(fs, clock, config);
        let set_aside = || Box::pin(unlisted::set_aside(&disk, state, returning));
        with_reserve(&disk.config, set_aside).await?;
        let entries = disk.fs.list_dir(&disk.config.data_dir).await?;
        let keys = entries
            .iter()
            .filter_map(|entry| SegmentKey::parse(entry.name.to_str()?));
        let mut assigned = Vec::new();
        for (id, chain) in partitions(state) {
            let held = chain
                .open_segments()
                .filter(|s| returning.is_some_and(|me| s.replicas.contains(me)));
            assigned.extend(held.map(|segment| SegmentKey::of(id, segment)));
        }
        let is_stale = |key| unlisted::is_given_up(state, key);
        let open = || Box::pin(Catalog::open(&disk, assigned.clone(), is_stale));
        let catalog = with_reserve(&disk.config, open).await?;
        if let Some(me) = returning {
            // Those that were set aside would count as damaged.
            let created = &mut catalog.contents.lock().created;
            created.retain(|key| !unlisted::is_unlisted(state, *key, me));
        }
        let staging = with_reserve(&disk.config, || Box::pin(Staging::open(&disk))).await?;
        let keys = keys.chain(staging.keys());
        let keys = keys.chain(catalog.contents.lock().created.clone());
        let totals = Arc::default();
        let fences = partitions(state).map(|(id, chain)| (id, Fence::at(chain.epoch)));
        #[cfg(feature = "mutants")]
        let fences = fences.filter(|_| !crate::mutants::Mutant::FenceInMemory.is_planted());
        let mut fences: BTreeMap<_, _> = fences.collect();
        let replicas = keys.map(|key| {
            let fence = fences.entry(key.partition()).or_default().clone();
            (key, Arc::new(Replica::new(key, true, fence, &totals)))
        });
        let store = Self {
            catalog,
            staging,
            staging_limits: StagingLimits::default(),
            newly_staged: Notify::new(),
            large: unstage::Large::default(),
            disk,
            replicas: RwLock::new(replicas.collect()),
            fences: Mutex::new(fences),
            unverified: Mutex::default(),
            installs: install::Installs::new(),
            recoveries: Semaphore::new(CONCURRENT_RECOVERIES),
            totals,
        };
        // Before a failover can ask for the replica.
        if let Err(error) = store.finish_install().await {
            tracing::warn!(%error, "cannot finish an interrupted repair; will retry");
        }
        Ok(store)
    }

    fn fence(&self, key: SegmentKey) -> Fence {
        self.fences
            .lock()
            .entry(key.partition())
            .or_default()
            .clone()
    }

    fn get(&self, key: SegmentKey) -> Option<Arc<Replica>> {
        self.replicas.read().get(&key).cloned()
    }

    pub(crate) fn work(&self) -> &Arc<work::Work> {
        &self.disk.work
    }

    /// The lowest number of a write that has advanced since the last call, or `u64::MAX`.
    fn take_earliest_completed(&self) -> u64 {
        if self.disk.fs.take_cache_progress() {
            // Cached bytes were written before the appends that wait for their room.
            self.disk.turns.complete(0);
        }
        self.disk.turns.take_earliest_completed()
    }

    fn was_created(&self, key: SegmentKey) -> bool {
        #[cfg(feature = "mutants")]
        if crate::mutants::Mutant::WipedReplicaVotes.is_planted() {
            return false;
        }
        self.catalog.contents.lock().created.contains(&key)
    }

    fn get_or_add(&self, key: SegmentKey) -> Arc<Replica> {
        let new = || {
            self.work().created.lock().push(key);
            Arc::new(Replica::new(key, false, self.fence(key), &self.totals))
        };
        Arc::clone(self.replicas.write().entry(key).or_insert_with(new))
    }

    /// Counts a new replica for which appends wait. Returns whether it should start without files.
    fn admit_to_staging(&self) -> bool {
        let limits = self.staging_limits;
        if limits.bytes > 0 {
            self.disk.burst.record(limits.burst_per_second);
        }
        limits.bytes > 0 && !self.disk.is_full()
    }

    async fn prepare(
        self: Arc<Self>,
        leader: BrokerId,
        key: SegmentKey,
        prepare: Prepare,
    ) -> Result<Response, ReplicaError> {
        let epoch = key.epoch.saturating_sub(prepare.is_for_next_epoch.into());
        self.fence(key).raise(epoch)?;
        if let Some(bytes) = prepare.segment_bytes
            && !(prepare.is_urgent && self.admit_to_staging())
        {
            let permit = OptionFuture::from(
                prepare
                    .background
                    .then(|| self.disk.preparations.acquire(leader)),
            );
            let replica = self.get_or_add(key);
            replica.expect_caching(prepare.sync_interval_ms);
            let created = replica.flush(&self, || permit, 0, bytes).await;
            release_if_full(&self.disk.config, &created).await;
            created?;
        }
        let mut snapshot = prepare.snapshot;
        if snapshot.offset > 0 {
            // A copy, so that the connection's read buffer is not pinned.
            snapshot.state = snapshot.state.to_vec().into();
            if prepare.is_lazy {
                let (clock, interval) = (&self.disk.clock, LAZY_SNAPSHOT_INTERVAL_MS);
                clock
                    .sleep(Duration::from_millis(interval - clock.wall_ms() % interval))
                    .await;
            }
            let record = Record {
                key,
                created: false,
                snapshot: Some(snapshot),
                verified_under: None,
            };
            with_reserve(&self.disk.config, || self.catalog.write(record.clone())).await?;
            // The topic may have been deleted meanwhile.
            self.work().deletion.add_tail(key.partition(), u64::MAX);
        }
        self.fence(key).raise(epoch).map(|()| Response::default())
    }

    async fn report_extent(
        self: Arc<Self>,
        key: SegmentKey,
        epoch: u32,
    ) -> Result<Response, ReplicaError> {
        self.fence(key).raise(epoch)?;
        let _permit = self.recoveries.acquire().await;
        // Read first, because a first append may complete meanwhile.
        let was_created = self.was_created(key);
        let doubt = self.unverified.lock().get(&key).copied();
        let replica = self.get(key);
        let mut extent = match &replica {
            Some(replica) => with_reserve(&self.disk.config, || replica.extent(&self)).await?,
            None => Extent::default(),
        };
        // A lost replica that answered as empty would shorten the log.
        if extent.base.is_none() && was_created && self.size_on_disk(key).await? == 0 {
            return Err(missing(key));
        }
        if let Some(Doubt::LostJournal { active_base }) = doubt {
            extent = extent.into_unverified(active_base);
        } else if let Some(replica) = replica
            && self.may_lack_unsynced(key, &replica).await?
        {
            extent = extent.into_unsynced();
        }
        let snapshot = self
            .catalog
            .contents
            .lock()
            .snapshots
            .get(&key.partition())
            .map(|(_, snapshot)| snapshot.clone());
        Ok(Response {
            extent: Some(extent),
            snapshot,
            ..Response::default()
        })
    }

    /// The election may seal a segment at any offset that a replica has reported, so this syncs those.
    async fn may_lack_unsynced(
        &self,
        key: SegmentKey,
        replica: &Replica,
    ) -> Result<bool, ReplicaError> {
        #[cfg(feature = "mutants")]
        if crate::mutants::Mutant::TrustCachedReplica.is_planted() {
            return Ok(false);
        }
        if replica.recovered {
            return Ok(self.disk.is_marked_cached(key).await?);
        }
        replica.sync(&self.disk).await.map(|()| false)
    }

    /// A replica from before a restart cannot vouch for its entries.
    async fn sync(self: Arc<Self>, key: SegmentKey) -> Result<Response, ReplicaError> {
        let replica = self.get(key).filter(|replica| !replica.recovered);
        let replica = replica.ok_or(ReplicaError::Closed(()))?;
        replica.sync(&self.disk).await.map(|()| Response::default())
    }

    async fn read(self: Arc<Self>, key: SegmentKey, read: Read) -> Result<Response, ReplicaError> {
        let replica = self.get(key).ok_or_else(|| missing(key))?;
        let was_cached = replica.is_cached();
        let query = || async {
            if let Some(response) = replica.staged(&self, |s| query::run_staged(s, read)) {
                return response;
            }
            let reader = with_reserve(&self.disk.config, || replica.reader(&self.disk)).await?;
            query::run(reader, read).await
        };
        let mut response = query().await;
        if was_cached && response.is_err() {
            // A rewrite hides the cached entries until it has succeeded.
            Box::pin(replica.sync(&self.disk)).await?;
            response = Box::pin(query()).await;
        }
        if let Err(error @ ReplicaError::Damaged(_)) = &response
            && replica.set_damaged(&self.disk)
        {
            tracing::error!(segment = %key, %error, "read failed; the replica will be repaired from a peer, if it has one");
        }
        let mut response = response?;
        if let (Some(summary), Some(at)) = (&mut response.summary, replica.appended_at()) {
            let since = self.disk.clock.now().saturating_duration_since(at);
            summary.since_append_ms = since.as_millis().try_into().ok();
        }
        Ok(response)
    }
}

/// Releases the disk reserve if `result` failed for lack of space, and returns whether it did.
async fn release_if_full<T>(config: &WalConfig, result: &Result<T, ReplicaError>) -> bool {
    let is_full = result.as_ref().is_err_and(ReplicaError::is_disk_full);
    let Some(reserve) = config.reserve.as_ref().filter(|_| is_full) else {
        return false;
    };
    Box::pin(reserve.give_back()).await;
    true
}

/// Runs a step that reads and deletion need, using the reserve if the disk is full.
async fn with_reserve<T, S: Future<Output = Result<T, ReplicaError>>>(
    config: &WalConfig,
    step: impl Fn() -> S,
) -> Result<T, ReplicaError> {
    let result = step().await;
    if release_if_full(config, &result).await {
        return step().await;
    }
    result
}

impl Replicas for Store {
    fn call(self: Arc<Self>, from: BrokerId, key: SegmentKey, call: Call) -> Reply {
        match call {
            Call::Prepare(prepare) if prepare.background => {
                Box::pin(IoClass::Files.scope(self.prepare(from, key, prepare)))
            }
            Call::Prepare(prepare) => Box::pin(self.prepare(from, key, prepare)),
            Call::Append(append) => {
                let write = Write::new(self, from, key, &append).and_then(|write| {
                    let has_entries = !append.entries.is_empty();
                    write.replica.enqueue(append, false, &mut None)?;
                    Ok(has_entries.then(|| write.flush()))
                });
                Box::pin(async {
                    if let Some(write) = write? {
                        write.await.unwrap_or_else(panicked)?;
                    }
                    Ok(Response::default())
                })
            }
            Call::Fence(epoch) => Box::pin(IoClass::Recovery.scope(self.report_extent(key, epoch))),
            Call::Read(read) => {
                Box::pin(IoClass::from_number(read.class).scope(self.read(key, read)))
            }
            Call::Sync(()) => Box::pin(self.sync(key)),
            _ => Box::pin(async { Ok(Response::default()) }),
        }
    }
}
