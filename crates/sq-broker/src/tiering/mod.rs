//! Tiered storage and backup.
//!
//! Each **leader** uploads its partitions ([`upload`]), checks their objects ([`verify`]) and applies
//! local retention ([`evict`]), when [`progress`] says so. The **controller** writes [`manifests`] and
//! deletes the objects that nothing lists ([`garbage`]). All of them first check that the bucket has
//! no other [`writer`]. [`restore`] builds a data directory or a topic from a manifest, with the transactions before its
//! [cut](cuts).
//!
//! Rules:
//! - No append or fetch waits for this work, and no lock that they need is held across a request. The bucket may be
//!   slow or down.
//!   Checked by `a_slow_bucket_delays_no_other_partition` and
//!   `while_the_bucket_is_down_appends_go_on_and_nothing_is_deleted`.
//! - Rewrite compacted objects oldest first. Otherwise a restored value outlives its tombstone.
//!   Checked by `the_bucket_follows_compaction_and_a_restore_at_any_time_gives_the_right_table`.

mod cuts;
mod evict;
mod garbage;
mod manifests;
mod plan;
mod progress;
pub(crate) mod restore;
mod take_over;
#[cfg(test)]
mod tests;
mod upload;
mod verify;
mod writer;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use manifests::ManifestState;
use parking_lot::Mutex;
use plan::{Job, Log};
use progress::Progress;
use sq_config::{RemoteSettings, Settings};
use sq_meta::{MetaState, Operation, Outcome, PartitionId, Tier, TopicId};
use sq_partition::Partition;
use sq_partition::metadata::Metadata;
use sq_protocol::admin::backup::{UploadStatus, Uploads};
use sq_protocol::batch::decoding::Decoding;
use sq_remote::{Keys, Remote};
use sq_sim::{Clock, CollectMap, FileSystem};
use sq_storage::Retention;
use sq_storage::scheduler::IoClass;
use sq_util::log_throttle::LogThrottle;
use sq_util::throttle::Throttle;
use tokio::sync::{Notify, RwLock, RwLockReadGuard, Semaphore};
use writer::Writer;

use crate::background::BackgroundTasks;
use crate::coordinator::{GroupCoordinator, TransactionCoordinator};
use crate::dynamic::DynamicSettings;
use crate::topics::{GROUPS_KIND, Topic, TopicMap, Topics};

const MAX_UPLOADS: usize = 16;
/// Objects that are read back at once. Each holds a block in memory.
const MAX_VERIFICATIONS: usize = 4;
/// How often a task looks whether it has become the controller, or the cluster has begun to use the bucket.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const MAX_LIST_INTERVAL: Duration = Duration::from_hours(6);

/// A broker's work on its bucket.
#[derive(Debug)]
pub(crate) struct Tiering {
    pub(crate) remote: Arc<Remote>,
    topics: Weak<Topics>,
    meta: Metadata,
    dynamic: Arc<DynamicSettings>,
    groups: Weak<GroupCoordinator>,
    transactions: Weak<TransactionCoordinator>,
    clock: Arc<dyn Clock>,
    /// The partitions that this broker leads and uploads.
    partitions: Mutex<BTreeMap<PartitionId, Progress>>,
    wake: Notify,
    large_uploads: Semaphore,
    merge_limit_bytes: AtomicU64,
    throttle: Throttle,
    verifications: Semaphore,
    read_back_throttle: Throttle,
    verified_bytes: AtomicU64,
    writer: Writer,
    errors: LogThrottle,
    manifests: ManifestState,
    cuts: cuts::CutState,
    is_collection_failing: AtomicBool,
    /// Held exclusively while manifests are deleted and garbage is looked for.
    deleting: RwLock<()>,
    pub(crate) restores: restore::Restores,
    /// Encodes and decodes manifests.
    decoding: Decoding,
}

/// What the metrics show.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    /// The age of the oldest record that only the brokers have.
    pub(crate) lag: Duration,
    /// How far behind the newest restore point may be, as far as this broker knows.
    pub(crate) restore_point_age: Duration,
    pub(crate) failing_partitions: usize,
    pub(crate) stored_bytes: u64,
    pub(crate) is_manifest_failing: bool,
    pub(crate) is_contested: bool,
    pub(crate) damaged_objects: usize,
    /// Those that have a backup, and later records that are not being uploaded.
    pub(crate) paused_partitions: usize,
}

impl Summary {
    /// A broker that has lost its `remote.url` makes no backups, which only a setting can excuse.
    pub(crate) fn without_bucket(state: &MetaState, settings: &Settings) -> Self {
        Self {
            is_manifest_failing: state.backups().manifest > 0 && settings.remote.is_default,
            ..Self::default()
        }
    }
}

/// The bucket's settings, with the fields that no `remote.*` key sets.
pub(crate) async fn complete_settings(settings: &Settings, fs: &dyn FileSystem) -> RemoteSettings {
    // The dot follows a symbolic link.
    let found = fs.path_info(&settings.data_dir.join(".")).await;
    let id = found.ok().and_then(|info| info.id);
    let folded = id.and_then(|id| u64::try_from(((id >> 64) ^ id) & u128::from(u64::MAX)).ok());
    let mut remote = settings.remote.clone();
    remote.directory_id = remote.directory_id.or(folded);
    remote.retention_check_interval = settings.retention_check_interval;
    remote
}

/// Commits operations together. Fails if one is rejected.
async fn propose_all(meta: &Metadata, operations: &[Operation]) -> anyhow::Result<()> {
    if let Outcome::Batch(outcomes) = meta.propose(Operation::Batch(operations.to_vec())).await? {
        outcomes
            .into_iter()
            .try_for_each(|outcome| outcome.map(drop))?;
    }
    Ok(())
}

fn is_offsets(topic: &Topic) -> bool {
    topic.internal_kind() == Some(GROUPS_KIND)
}

/// A topic of the clients, even if it is held, or the group state log.
fn stored(topics: &TopicMap, id: TopicId) -> Option<&Arc<Topic>> {
    let offsets = topics.internal(GROUPS_KIND);
    offsets
        .filter(|log| log.record.id == id)
        .or(topics.stored(id))
}

/// The topics whose records or offsets are uploaded, or were.
fn uploaded(topics: &TopicMap) -> impl Iterator<Item = &Arc<Topic>> {
    let has_objects = |partition: &Partition| {
        let tier = partition.archive().and_then(|archive| archive.view.tier());
        tier.is_some_and(|tier| !tier.objects.is_empty())
    };
    topics.all().filter(move |topic| {
        topic.tiering.uploads() || is_offsets(topic) || topic.partitions().iter().any(has_objects)
    })
}

impl Tiering {
    /// `None` without a bucket.
    pub(crate) fn start(
        topics: &Arc<Topics>,
        groups: &Arc<GroupCoordinator>,
        transactions: &Arc<TransactionCoordinator>,
        clock: &Arc<dyn Clock>,
        decoding: &Decoding,
        background: &mut BackgroundTasks,
    ) -> Option<Arc<Self>> {
        let Some(remote) = topics.metadata().remote() else {
            if topics.metadata().applied().backups().manifest > 0 {
                tracing::warn!(
                    "the cluster has used a bucket, but remote.url is not set, so nothing is backed up; if that is \
                     meant, topic.remote.storage.enable=false ends the alert"
                );
            }
            return None;
        };
        let jobs = |most| Semaphore::new(topics.dynamic.started().concurrent_jobs(most));
        let tiering = Arc::new(Self {
            remote: Arc::clone(remote),
            topics: Arc::downgrade(topics),
            meta: topics.metadata().clone(),
            dynamic: Arc::clone(&topics.dynamic),
            groups: Arc::downgrade(groups),
            transactions: Arc::downgrade(transactions),
            clock: Arc::clone(clock),
            partitions: Mutex::default(),
            wake: Notify::new(),
            large_uploads: jobs(sq_config::MAX_LARGE_UPLOADS),
            merge_limit_bytes: AtomicU64::new(u64::MAX),
            throttle: Throttle::new(clock, 0),
            verifications: jobs(MAX_VERIFICATIONS),
            read_back_throttle: Throttle::new(clock, 0),
            verified_bytes: AtomicU64::new(0),
            writer: Writer::default(),
            errors: LogThrottle::default(),
            manifests: ManifestState::default(),
            cuts: cuts::CutState::default(),
            is_collection_failing: AtomicBool::new(false),
            deleting: RwLock::default(),
            restores: restore::Restores::default(),
            decoding: decoding.with_own_limit(1),
        });
        let [uploading, maintaining, collecting, watching, scrubbing] =
            [&tiering; 5].map(Arc::clone);
        background.spawn("uploads", move || {
            IoClass::Upload.scope(Arc::clone(&uploading).upload_all())
        });
        background.spawn("manifests", move || Arc::clone(&maintaining).maintain());
        background.spawn("bucket_garbage", move || {
            Arc::clone(&collecting).collect_garbage()
        });
        let cutting = Arc::clone(&tiering);
        background.spawn("backup_cuts", move || Arc::clone(&cutting).make_cuts());

        topics
            .metadata()
            .serve(&cuts::SERVICE, &tiering, |this, _, question| {
                Box::pin(async move { this.answer(question).await })
            });
        background.spawn("bucket_check", move || Arc::clone(&watching).watch_bucket());
        background.follow(
            "bucket_scrub",
            &topics.dynamic,
            |settings| settings.remote.scrub_bytes_per_second,
            move |rate| Arc::clone(&scrubbing).scrub(rate),
        );
        Some(tiering)
    }

    fn topics(&self) -> anyhow::Result<Arc<Topics>> {
        self.topics.upgrade().context("the broker is stopping")
    }

    /// How long a restore point is kept. A broker that has lost the setting does not shorten it.
    fn delete_delay(&self) -> Duration {
        let state = self.meta.applied();
        let recorded = state.defaults().get("remote.delete_delay_ms");
        let recorded_ms = recorded.and_then(|ms| ms.parse().ok()).unwrap_or(0);
        Duration::from_millis(recorded_ms).max(self.remote.settings.delete_delay)
    }

    /// How often a leader lists the objects of a partition.
    fn list_interval(&self) -> Duration {
        let interval = self.remote.settings.delete_delay.saturating_mul(6);
        interval.clamp(Duration::from_secs(5), MAX_LIST_INTERVAL)
    }

    /// The ids of the suspect objects of a partition. Forgets those that its tier no longer lists.
    fn suspects(&self, id: PartitionId, tier: &Tier) -> BTreeMap<u64, String> {
        let mut all = self.remote.suspects.lock();
        let mut own: BTreeMap<_, _> = all
            .extract_if((id, 0)..=(id, u64::MAX), |_, _| true)
            .collect_map();
        if own.is_empty() {
            return BTreeMap::new();
        }
        let objects = tier.objects.iter().chain(&tier.state);
        let listed = objects.filter_map(|object| Some((object.id, own.remove(&(id, object.id))?)));
        let listed = listed.collect_map();
        all.extend(
            listed
                .iter()
                .map(|(object, reason)| ((id, *object), reason.clone())),
        );
        listed
    }

    /// Keeps this broker from deleting manifests and from finding more garbage. Only the controller deletes there.
    pub(crate) async fn hold_deletions(&self) -> RwLockReadGuard<'_, ()> {
        self.deleting.read().await
    }

    /// Checks the partitions, and runs their jobs in turn. Ends when the broker does.
    async fn upload_all(self: Arc<Self>) {
        let interval = self.remote.settings.upload_interval / 10;
        let interval = interval.clamp(Duration::from_millis(50), Duration::from_secs(2));
        let (mut queue, mut running) = (VecDeque::new(), FuturesUnordered::new());
        // The queue of a run that panicked is gone.
        for progress in self.partitions.lock().values_mut() {
            progress.is_queued = false;
        }
        while let Some(topics) = self.topics.upgrade().map(|topics| topics.current()) {
            self.check_all(&topics, &mut queue).await;
            let limit = self.dynamic.get(|s| s.remote.upload_bytes_per_second);
            self.throttle.set_rate(limit);
            self.read_back_throttle.set_rate(limit);
            drop(topics);
            let mut pause = self.clock.sleep(interval);
            loop {
                let room = (MAX_UPLOADS - running.len()).min(queue.len());
                running.extend(queue.drain(..room).map(|id| Box::pin(self.work_on(id))));
                tokio::select! {
                    biased;
                    () = &mut pause => break,
                    () = self.wake.notified() => break,
                    Some(again) = running.next() => queue.extend(again),
                }
            }
        }
    }

    /// Queues the partitions that have a job.
    async fn check_all(&self, topics: &TopicMap, queue: &mut VecDeque<PartitionId>) {
        // The first manifest claims the cluster's place in the bucket.
        let (is_ready, mut seen) = (self.meta.applied().backups().manifest > 0, Vec::new());
        for topic in uploaded(topics) {
            for partition in topic.partitions() {
                self.with_progress(topic, partition, |id, progress, log| {
                    seen.push(id);
                    if progress.next_job(log).is_some() && is_ready && !progress.is_queued {
                        progress.is_queued = true;
                        queue.push_back(id);
                    }
                });
                tokio::task::coop::consume_budget().await;
            }
        }
        seen.sort_unstable();
        let mut partitions = self.partitions.lock();
        partitions.retain(|id, progress| progress.is_queued || seen.binary_search(id).is_ok());
        let mut suspects = self.remote.suspects.lock();
        suspects.retain(|(id, _), _| partitions.contains_key(id));
    }

    /// `None` unless this broker serves the partition.
    fn with_progress<T>(
        &self,
        topic: &Topic,
        partition: &Partition,
        action: impl FnOnce(PartitionId, &mut Progress, &Log) -> T,
    ) -> Option<T> {
        let (reader, view) = (partition.try_stored().ok()?, &partition.archive()?.view);
        let (start, high_watermark) = (reader.start_offset(), reader.high_watermark());
        let tier = view.tier().unwrap_or_default();
        let log = Log {
            now: self.clock.now(),
            now_ms: self.clock.wall_ms(),
            interval: self.remote.settings.upload_interval,
            list_interval: self.list_interval(),
            retention_interval: self.remote.settings.retention_check_interval,
            is_offsets: is_offsets(topic),
            is_paused: !topic.tiering.uploads() && !is_offsets(topic),
            local_retention: match topic.tiering {
                sq_config::Tiering::On(retention) if !is_offsets(topic) => retention,
                _ => Retention::default(),
            },
            suspects: self.suspects(view.id, &tier),
            hidden_end: self.meta.applied().hidden_end(view.id),
            object_bytes: plan::object_bytes(&topic.config),
            merge_limit_bytes: self.merge_limit_bytes.load(Relaxed),
            object_ms: topic.config.segment_ms,
            tier,
            archive: view.current(),
            start,
            stable_offset: reader.stable_offset(start, high_watermark),
            high_watermark,
            appended_bytes: partition.appended_bytes(),
        };
        Some(action(
            view.id,
            self.partitions.lock().entry(view.id).or_default(),
            &log,
        ))
    }

    /// Has the partition's first object rewritten, if that has both deleted and readable records.
    pub(crate) fn purge(&self, id: PartitionId) {
        self.partitions.lock().entry(id).or_default().is_purging = true;
        self.wake.notify_one();
    }

    /// Runs a partition's next job. Returns the partition if it needs another turn.
    async fn work_on(&self, id: PartitionId) -> Option<PartitionId> {
        let again = self.run_next_job(id).await.map(|()| id);
        if let Some(progress) = self.partitions.lock().get_mut(&id) {
            progress.is_queued = again.is_some();
        }
        again
    }

    async fn run_next_job(&self, id: PartitionId) -> Option<()> {
        let topics = self.topics.upgrade()?.current();
        let topic = Arc::clone(stored(&topics, id.topic)?);
        drop(topics);
        let partition = topic.partition(id.partition.cast_signed())?;
        let job: Job =
            self.with_progress(&topic, partition, |_, progress, log| progress.next_job(log))??;
        let outcome = self.run(&topic, partition, &job).await?;
        if let Err(failure) = &outcome
            && let Some(suppressed) = self.errors.should_log(self.clock.now())
        {
            tracing::error!(id = %partition.id(), error = failure.reason, suppressed,
                "a request to the bucket failed and will be retried; the brokers keep the records that they have");
        }
        let succeeded = outcome.is_ok();
        self.with_progress(&topic, partition, |_, progress, log| {
            progress.finish(log, &job, outcome);
        });
        succeeded.then_some(())
    }

    /// Uploads what the partitions led here have acknowledged, checks their objects, and says how far
    /// that is. A call with the same `request` waits for the same offsets. If it `verifies`, every
    /// object is read back for as long as the calls go on.
    pub(crate) fn flush(&self, request: u64, verifies: bool) -> Uploads {
        let mut uploads = Uploads {
            verified_bytes: self.verified_bytes.load(Relaxed),
            ..Uploads::default()
        };
        let Some(topics) = self.topics.upgrade().map(|topics| topics.current()) else {
            return uploads;
        };
        let state = self.meta.applied();
        for topic in uploaded(&topics) {
            let (name, uploads) = match state.undo().topics.get(&topic.record.id) {
                Some(held) => (
                    format!("{} (deleted, id {})", held.name, topic.record.id),
                    &mut **uploads.deleted.get_or_insert_default(),
                ),
                None if topic.is_held() => continue,
                None => (topic.record.name.to_string(), &mut uploads),
            };
            for partition in topic.partitions() {
                let status = self.with_progress(topic, partition, |id, progress, log| {
                    let flushed = progress.flush(log, request, verifies);
                    let is_sound = !flushed.is_checking && flushed.lost.is_empty();
                    UploadStatus {
                        topic: name.clone(),
                        partition: id.partition,
                        acknowledged: flushed.offset,
                        stable: log.stable_offset,
                        uploaded: if is_sound { log.uploaded() } else { 0 },
                        error: self.retry_reason(id).or(flushed.error),
                        is_checking: flushed.is_checking,
                        lost: flushed.lost,
                    }
                });
                uploads.led.extend(status);
            }
            uploads.topics.push((name, topic.record.partitions));
        }
        self.flush_transactions(&topics, request, &mut uploads);
        self.wake.notify_one();
        uploads
    }

    /// Why a running upload of the partition is repeating a request, if it is.
    fn retry_reason(&self, id: PartitionId) -> Option<String> {
        self.remote.retry_reason(|keys| keys.partition(id))
    }

    pub(crate) fn summary(&self) -> Summary {
        let (state, now) = (self.meta.applied(), self.clock.now());
        let mut summary = Summary {
            is_manifest_failing: self.manifests.is_failing()
                || self.is_collection_failing.load(Relaxed)
                || self.writer.is_failing()
                || self.remote.retry_reason(Keys::manifests).is_some(),
            is_contested: self.writer.is_contested(),
            damaged_objects: self.remote.suspects.lock().len(),
            ..Summary::default()
        };
        for (id, progress) in self.partitions.lock().iter() {
            let objects = state.tier(*id).into_iter().flat_map(|tier| &tier.objects);
            summary.stored_bytes += objects.map(|object| object.bytes).sum::<u64>();
            summary.lag = summary.lag.max(progress.lag(now));
            summary.failing_partitions +=
                usize::from(progress.is_failing() || self.retry_reason(*id).is_some());
            summary.paused_partitions += usize::from(progress.is_falling_behind);
        }
        summary.restore_point_age = summary.lag.max(self.manifest_age());
        summary
    }
}
