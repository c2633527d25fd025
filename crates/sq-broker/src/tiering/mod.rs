//! Tiered storage and backup.
//!
//! Each **leader** uploads its partitions ([`upload`]), when [`plan`] says so. The **controller**
//! writes manifests and deletes the objects that nothing lists ([`manifests`]). [`restore`] builds a
//! data directory from a manifest.

mod manifests;
mod plan;
pub(crate) mod restore;
#[cfg(test)]
mod tests;
mod upload;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use sq_meta::{Operation, Outcome, PartitionId};
use sq_protocol::backup::{UploadStatus, Uploads};
use sq_protocol::batch::decoding::Decoding;
use sq_remote::Remote;
use sq_sim::{Clock, FileSystem};
use sq_util::log_throttle::LogThrottle;
use sq_util::throttle::Throttle;
use tokio::sync::{Notify, RwLock, RwLockReadGuard, Semaphore};

use crate::background::BackgroundTasks;
use crate::cluster::metadata::Metadata;
use crate::coordinator::{GROUPS_KIND, GroupCoordinator};
use crate::partition::Partition;
use crate::topics::{Topic, TopicMap, Topics};
use manifests::ManifestState;
use plan::{Job, Log, Progress};

const MAX_UPLOADS: usize = 16;
/// Uploads past their first mebibyte. Each holds a few parts in memory.
const MAX_LARGE_UPLOADS: usize = 3;

/// A broker's work on its bucket.
#[derive(Debug)]
pub(crate) struct Tiering<F: FileSystem> {
    pub(crate) remote: Arc<Remote>,
    topics: Weak<Topics<F>>,
    meta: Metadata<F>,
    groups: Weak<GroupCoordinator>,
    clock: Arc<dyn Clock>,
    /// The partitions that this broker leads and uploads.
    partitions: Mutex<BTreeMap<PartitionId, Progress>>,
    wake: Notify,
    large_uploads: Semaphore,
    throttle: Throttle,
    errors: LogThrottle,
    manifests: ManifestState,
    /// Held exclusively during a round of deletions.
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
    pub(crate) failing_partitions: usize,
    pub(crate) stored_bytes: u64,
    pub(crate) is_manifest_failing: bool,
}

/// Commits operations together. Fails if one is rejected.
async fn propose_all<F: FileSystem>(
    meta: &Metadata<F>,
    operations: &[Operation],
) -> anyhow::Result<()> {
    if let Outcome::Batch(outcomes) = meta.propose(Operation::Batch(operations.to_vec())).await? {
        outcomes
            .into_iter()
            .try_for_each(|outcome| outcome.map(drop))?;
    }
    Ok(())
}

fn is_offsets<F: FileSystem>(topic: &Topic<F>) -> bool {
    topic.internal_kind() == Some(GROUPS_KIND)
}

/// The topics whose records or offsets are uploaded.
fn uploaded<F: FileSystem>(topics: &TopicMap<F>) -> impl Iterator<Item = &Arc<Topic<F>>> {
    topics
        .all()
        .filter(|topic| topic.tiering.uploads() || is_offsets(topic))
}

impl<F: FileSystem> Tiering<F> {
    /// `None` without a bucket.
    pub(crate) fn start(
        topics: &Arc<Topics<F>>,
        groups: &Arc<GroupCoordinator>,
        clock: &Arc<dyn Clock>,
        decoding: &Decoding,
        background: &mut BackgroundTasks,
    ) -> Option<Arc<Self>> {
        let Some(remote) = topics.metadata().remote() else {
            if topics.metadata().state().backups().manifest > 0 {
                tracing::warn!(
                    "the cluster has used a bucket, but remote.url is not set; set it, or turn tiering off for each topic"
                );
            }
            return None;
        };
        let tiering = Arc::new(Self {
            remote: Arc::clone(remote),
            topics: Arc::downgrade(topics),
            meta: topics.metadata().clone(),
            groups: Arc::downgrade(groups),
            clock: Arc::clone(clock),
            partitions: Mutex::default(),
            wake: Notify::new(),
            large_uploads: Semaphore::new(MAX_LARGE_UPLOADS),
            throttle: Throttle::new(clock, 0),
            errors: LogThrottle::default(),
            manifests: ManifestState::default(),
            deleting: RwLock::default(),
            restores: restore::Restores::default(),
            decoding: decoding.with_own_limit(1),
        });
        background.spawn(Arc::clone(&tiering).upload_all());
        background.spawn(Arc::clone(&tiering).maintain());
        Some(tiering)
    }

    /// Keeps this broker from deleting in the bucket. Only the controller deletes there.
    pub(crate) async fn hold_deletions(&self) -> RwLockReadGuard<'_, ()> {
        self.deleting.read().await
    }

    /// Checks the partitions, and runs their jobs in turn. Ends when the broker does.
    async fn upload_all(self: Arc<Self>) {
        let interval = self.remote.settings.upload_interval / 10;
        let interval = interval.clamp(Duration::from_millis(50), Duration::from_secs(2));
        let (mut queue, mut running) = (VecDeque::new(), FuturesUnordered::new());
        let mut checked_at = self.clock.now();
        while let Some(topics) = self.topics.upgrade().map(|topics| topics.current()) {
            let (appended, is_urgent) = self.check_all(&topics, &mut queue).await;
            let now = self.clock.now();
            let elapsed = now - std::mem::replace(&mut checked_at, now);
            let limit = self.remote.settings.upload_bytes_per_second;
            self.throttle
                .set_rate(plan::pace((appended, elapsed), is_urgent, limit));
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

    /// Queues the partitions that have a job. Returns the bytes appended since the last check, and
    /// whether an upload is urgent.
    async fn check_all(
        &self,
        topics: &TopicMap<F>,
        queue: &mut VecDeque<PartitionId>,
    ) -> (u64, bool) {
        let (mut appended, mut is_urgent) = (0, false);
        if self.meta.tiering().is_none() {
            return (appended, is_urgent);
        }
        // The first manifest claims the cluster's place in the bucket.
        let (is_ready, mut seen) = (self.meta.state().backups().manifest > 0, Vec::new());
        for topic in uploaded(topics) {
            for partition in topic.partitions() {
                self.with_progress(topic, partition, |id, progress, log| {
                    seen.push(id);
                    if progress.next_job(log).is_some() && is_ready && !progress.is_queued {
                        progress.is_queued = true;
                        queue.push_back(id);
                    }
                    appended += progress.take_appended(log);
                    is_urgent |= progress.is_urgent(log);
                });
                tokio::task::coop::consume_budget().await;
            }
        }
        seen.sort_unstable();
        let mut partitions = self.partitions.lock();
        partitions.retain(|id, progress| progress.is_queued || seen.binary_search(id).is_ok());
        (appended, is_urgent)
    }

    /// `None` unless this broker serves the partition.
    fn with_progress<T>(
        &self,
        topic: &Topic<F>,
        partition: &Partition<F>,
        action: impl FnOnce(PartitionId, &mut Progress, &Log) -> T,
    ) -> Option<T> {
        let (reader, view) = (partition.try_readable().ok()?, &partition.archive()?.view);
        let (start, high_watermark) = (reader.start_offset(), reader.high_watermark());
        let log = Log {
            now: self.clock.now(),
            now_ms: self.clock.wall_ms(),
            interval: self.remote.settings.upload_interval,
            is_offsets: is_offsets(topic),
            object_bytes: plan::object_bytes(&topic.config),
            object_ms: topic.config.segment_ms,
            tier: view.tier().unwrap_or_default(),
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
        let offsets = topics
            .internal(GROUPS_KIND)
            .filter(|topic| topic.record.id == id.topic);
        let tiered = topics
            .by_id(id.topic)
            .filter(|topic| topic.tiering.uploads());
        let topic = Arc::clone(offsets.or(tiered)?);
        drop(topics);
        let partition = topic.partition(id.partition.cast_signed())?;
        let job: Job =
            self.with_progress(&topic, partition, |_, progress, log| progress.next_job(log))??;
        let outcome = self.run(&topic, partition, &job).await?;
        if let Err(failure) = &outcome
            && let Some(suppressed) = self.errors.should_log(self.clock.now())
        {
            tracing::error!(id = %partition.id(), error = failure.reason, suppressed,
                "an upload failed and will be retried; the brokers keep the records");
        }
        let succeeded = outcome.is_ok();
        self.with_progress(&topic, partition, |_, progress, log| {
            progress.finish(log, &job, outcome);
        });
        succeeded.then_some(())
    }

    /// Uploads what the partitions led here have acknowledged, and says how far that is. A call with
    /// the same `request` waits for the same offsets.
    pub(crate) fn flush(&self, request: u64) -> Uploads {
        let mut uploads = Uploads::default();
        let Some(topics) = self.topics.upgrade().map(|topics| topics.current()) else {
            return uploads;
        };
        for topic in uploaded(&topics) {
            let name = topic.record.name.to_string();
            for partition in topic.partitions() {
                let status =
                    self.with_progress(topic, partition, |id, progress, log| UploadStatus {
                        topic: name.clone(),
                        partition: id.partition,
                        acknowledged: progress.flush(log, request),
                        stable: log.stable_offset,
                        uploaded: log.uploaded(),
                        error: progress.upload_error(),
                    });
                uploads.led.extend(status);
            }
            uploads.topics.push((name, topic.record.partitions));
        }
        self.wake.notify_one();
        uploads
    }

    pub(crate) fn summary(&self) -> Summary {
        let (state, now) = (self.meta.state(), self.clock.now());
        let mut summary = Summary {
            is_manifest_failing: self.manifests.is_failing(),
            ..Summary::default()
        };
        for (id, progress) in self.partitions.lock().iter() {
            let objects = state.tier(*id).into_iter().flat_map(|tier| &tier.objects);
            summary.stored_bytes += objects.map(|object| object.bytes).sum::<u64>();
            summary.lag = summary.lag.max(progress.lag(now));
            summary.failing_partitions += usize::from(progress.is_failing());
        }
        summary
    }
}
