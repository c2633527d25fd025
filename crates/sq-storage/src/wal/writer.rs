//! The writer of a partition's log.

pub(super) mod batch;
mod caching;
pub(super) mod extension;
mod file;
pub(super) mod framed;
mod interval;
mod layout;
mod open;
pub(super) mod prepared;
pub(super) mod previous;
mod reclaim;
mod recovery_points;
mod retention;
mod roll;
mod switch;
mod truncate;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sq_sim::{Clock, FileHandle, FileSystem};
use tokio::time::Instant;

use interval::Unsynced;

use self::batch::{ActiveSegment, Batch, ClosedSegment};
use self::framed::{FrameContent, Framed};
use self::prepared::Prepared;
use self::previous::Previous;
use self::reclaim::Reclaimer;
use self::truncate::Uncommitted;
use super::cache::write_buffer::WriteBuffer;
use super::config::{Rotation, WalConfig};
use super::format::snapshot::SnapshotSource;
use super::maintenance::removal::DeleteQueue;
use super::maintenance::{Backlog, Maintenance, MaintenanceJob};
use super::reader::LogReader;
use super::recovery::{LogLocation, RecoveryReport};
use super::segment::Extent;
use super::state::{LogState, Segment};
use crate::error::{Error, Result};
use crate::frame::FRAME_HEADER_LEN;
use crate::record::{Header, Record, encode_record};
use crate::reserve::Reserve;
use crate::topic::TopicName;

/// The delay before a failed roll by age is retried.
const ROLL_PAUSE: Duration = Duration::from_secs(1);

/// The single writer of a partition's log.
///
/// An append returns its offset once the record is durable, or once it is written under
/// [`SyncPolicy::Every`](super::SyncPolicy::Every). After a failed append, the next one gets the same
/// offset. After a failed sync or a cancelled write, it goes to a new file.
///
/// Two writers would corrupt the log, so lock the data directory. A cancelled operation may still be
/// running on a thread pool; let it finish before reopening the partition.
pub struct WalWriter<F: FileSystem> {
    fs: Arc<F>,
    background_fs: Arc<F>,
    config: WalConfig,
    topic: TopicName,
    partition: u32,
    clock: Arc<dyn Clock>,
    place: LogLocation,
    active_segment: Option<Box<dyn FileHandle>>,
    segment_base_offset: u64,
    /// Where the next frame starts, in bytes.
    segment_position: u64,
    next_offset: u64,
    segment_opened_at: Instant,
    /// The segment's age when it was reopened after a restart.
    segment_age_when_opened: Duration,
    /// What the readers see of the active segment.
    segment: Option<Arc<Segment>>,
    /// The highest `committed_before` in the active segment's frames.
    recorded_commit: u64,
    /// A write is not synced yet.
    has_unsynced_write: bool,
    /// Acknowledged frames that may not be durable yet.
    unsynced: Unsynced,
    cache: Option<Box<caching::Cache>>,
    previous: Option<Box<Previous>>,
    /// The file of a successor that was dropped because its predecessor failed to sync.
    undone_successor: Option<PathBuf>,
    /// Set during a write. If it is still set at the next call, the write was cancelled and its outcome is unknown.
    write_under_way: bool,
    closed: Vec<ClosedSegment>,
    /// The successor that is ready.
    armed: Option<Prepared<F>>,
    opens: Opens,
    /// The base offset of the last attempt to create a file.
    last_attempt: Option<u64>,
    /// When a roll by age last failed.
    outlived_at: Option<Instant>,
    /// The base offsets of leftover files that are not part of the log.
    leftover_bases: BTreeSet<u64>,
    /// Jobs were queued since the last call to `keep_up`.
    has_jobs: bool,
    /// Seal jobs deferred until acknowledged, unsynced records are rewritten to a new segment.
    deferred_jobs: Vec<MaintenanceJob>,
    /// The position and time of the active segment's last recovery point, or of its first frame.
    last_point: (u64, Instant),
    /// No recovery point is due before this position.
    next_point_check: u64,
    next_ordinal: u32,
    poisoned_in_a_row: u32,
    /// When the log was opened, by the monotonic and the wall clock.
    opened_at: Instant,
    opened_ms: u64,
    /// The wall clock time of the last append before the log was opened.
    appended_before_ms: u64,
    backlog: Arc<Backlog>,
    deletes: Arc<DeleteQueue>,
    uncommitted: Uncommitted,
    state: Arc<LogState>,
    /// Supplies state snapshots at seals and recovery points.
    snapshot_source: Option<SnapshotSource>,
    report: RecoveryReport,
    /// Kept alive for the list of logs that share the disk.
    reclaimer: Option<Arc<Reclaimer<F>>>,
}

impl<F: FileSystem> WalWriter<F> {
    /// The topic.
    pub fn topic(&self) -> &TopicName {
        &self.topic
    }

    /// The partition.
    pub fn partition(&self) -> u32 {
        self.partition
    }

    /// The directory that holds the partition's files.
    pub fn dir(&self) -> &Path {
        &self.place.dir
    }

    /// The offset that the next record will get.
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// Whether the active segment is written through a journal.
    pub(crate) fn is_journaled(&self) -> bool {
        let file = self.active_segment.as_ref();
        file.is_some_and(|file| file.is_journaled())
    }

    /// The log configuration.
    pub fn config(&self) -> &WalConfig {
        &self.config
    }

    /// The active segment, if there is one.
    pub fn active_segment(&self) -> Option<ActiveSegment> {
        // A cancelled write ends the segment.
        let segment = self.segment.as_ref().filter(|_| !self.write_under_way)?;
        Some(ActiveSegment {
            id: segment.id,
            base_offset: self.segment_base_offset,
            bytes: self.segment_position,
            age: self.segment_age(),
        })
    }

    fn segment_age(&self) -> Duration {
        let now = self.clock.now();
        let open_for = now.saturating_duration_since(self.segment_opened_at);
        open_for.saturating_add(self.segment_age_when_opened)
    }

    /// The log's clock.
    pub fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.clock)
    }

    /// The findings and actions of recovery.
    pub fn recovery_report(&self) -> &RecoveryReport {
        &self.report
    }

    /// Sets the file system for the readers, maintenance, removal and preparation handles created from
    /// now on. Use it when the writer's own file system blocks the calling thread.
    pub fn set_background_fs(&mut self, fs: Arc<F>) {
        self.background_fs = fs;
        self.offer_space();
    }

    /// Returns a reader that follows this log.
    pub fn reader(&self) -> LogReader<F> {
        LogReader::new(Arc::clone(&self.background_fs), Arc::clone(&self.state))
    }

    /// Returns the handle that runs this writer's background jobs.
    pub fn maintenance(&self) -> Maintenance<F> {
        Maintenance::new(
            Arc::clone(&self.background_fs),
            Arc::clone(&self.backlog),
            self.clock(),
        )
    }

    /// Stores a [`StateSnapshot`](super::StateSnapshot) at every later seal and recovery point.
    ///
    /// `source` receives an offset before any later record is acknowledged, and returns the state for
    /// all lower offsets. `None` skips the snapshot and defers a recovery point to the next append.
    /// Appends wait for `source` but not for the write. Snapshots over 256 MiB are discarded.
    pub fn set_snapshot_source(
        &mut self,
        source: impl FnMut(u64) -> Option<Bytes> + Send + Sync + 'static,
    ) {
        self.snapshot_source = Some(Box::new(source));
    }

    /// Returns the segments closed since the last call. They accumulate until taken.
    pub fn take_closed(&mut self) -> Vec<ClosedSegment> {
        if self.previous.is_some() {
            // The last switch may still be undone.
            return Vec::new();
        }
        std::mem::take(&mut self.closed)
    }

    /// Clears the read-only state caused by repeated file failures.
    pub fn allow_writes(&mut self) {
        self.poisoned_in_a_row = 0;
    }

    /// Appends one record and returns its offset once [`WalConfig::sync`] is satisfied. `timestamp_ms`
    /// counts from the Unix epoch.
    ///
    /// # Errors
    /// Nothing was appended; [`Error::action`] says what to do.
    pub async fn append(
        &mut self,
        key: Option<&[u8]>,
        value: &[u8],
        headers: &[Header],
        timestamp_ms: u64,
    ) -> Result<u64> {
        let body = encode_record(key, Some(value), headers)?;
        self.append_encoded(body, timestamp_ms).await
    }

    /// Like [`append`](Self::append), for a record whose value may be null.
    ///
    /// # Errors
    /// As for [`append`](Self::append).
    pub async fn append_record(&mut self, record: &Record, timestamp_ms: u64) -> Result<u64> {
        self.append_encoded(record.encode()?, timestamp_ms).await
    }

    async fn append_encoded(&mut self, body: Bytes, timestamp_ms: u64) -> Result<u64> {
        let max_timestamp_ms =
            i64::try_from(timestamp_ms).map_err(|_| Error::Timestamp(timestamp_ms))?;
        let offset = self.next_offset;
        let record = FrameContent::record(body, max_timestamp_ms, None);
        self.append_frames(&[record]).await?;
        Ok(offset)
    }

    /// Appends the prefix of `batches` that fits one segment and one write, starting at
    /// [`next_offset`](Self::next_offset). Returns its length: at least one, unless `batches` is empty.
    ///
    /// # Errors
    /// Nothing was appended; [`Error::action`] says what to do.
    pub async fn append_batches(&mut self, batches: &[Batch]) -> Result<usize> {
        self.append_frames(batches).await
    }

    /// Like [`append_batches`](Self::append_batches), for any kind of frame.
    pub(crate) async fn append_frames<B: Framed + Sync>(&mut self, frames: &[B]) -> Result<usize> {
        let reclaimed = self.reclaimed_bytes();
        if self
            .config
            .reserve
            .as_ref()
            .is_some_and(Reserve::is_given_back)
        {
            Box::pin(self.restore_reserve()).await?;
        }
        let mut appended = self.append_now(frames).await;
        if matches!(&appended, Err(error) if error.is_out_of_space())
            && Box::pin(self.reclaim_for_write(reclaimed)).await
            && self.active_segment.is_some()
        {
            appended = Box::pin(self.append_now(frames)).await;
        }
        if matches!(&appended, Err(error) if error.is_out_of_space()) {
            Box::pin(self.make_room()).await;
        }
        appended
    }

    /// Reacquires a released reserve, if need be with the unused space of other logs.
    async fn restore_reserve(&self) -> Result<()> {
        let Some(reserve) = &self.config.reserve else {
            return Ok(());
        };
        let restored = reserve.restore().await;
        if restored.is_err() && self.reclaim_for_write(0).await {
            return Ok(());
        }
        restored
    }

    /// Handles a full disk by releasing the spares and the reserve.
    async fn make_room(&self) {
        self.deletes.give_up_spares();
        if let Some(reserve) = &self.config.reserve {
            reserve.give_back().await;
        }
    }

    // Rare steps are boxed, because every append allocates and fills a future as large as its largest step.
    async fn append_now<B: Framed + Sync>(&mut self, frames: &[B]) -> Result<usize> {
        let Some(first) = frames.first() else {
            return Ok(0);
        };
        self.check(first, self.next_offset)?;
        self.catch_up();
        self.retire_if_abandoned();
        if self.uncommitted == Uncommitted::End {
            Box::pin(self.commit()).await?;
        }
        self.check_writable()?;
        self.settle_unsynced(self.is_full_for(first)).await?;
        // The segment may have reached its age limit just now, but it must be synced before a roll.
        let may_go_on = self.is_synced();
        if self.active_segment.is_none() || may_go_on && self.is_full_for(first) {
            Box::pin(self.roll_for(first)).await?;
        }
        self.reach_point();
        if std::mem::take(&mut self.has_jobs) {
            Box::pin(self.keep_up()).await;
        }
        let began = self.clock.now();
        self.zero_a_piece().await;
        let (mut group, cached, sync) = loop {
            let group = self.group(frames, self.next_offset)?;
            let cached = self.cache_for(&group);
            let sync = match self.caching_interval() {
                Some(_) => cached.is_none(),
                None => self.syncs_now(group.bytes),
            };
            if let Some(synced) = self.sync_for_room(&group).filter(|_| !sync) {
                let has_failed = synced.await.is_err();
                self.catch_up();
                self.settle_unsynced(has_failed).await?;
                continue;
            }
            if sync && self.previous.is_some() {
                Box::pin(self.wait_for_previous()).await;
                self.settle_unsynced(false).await?;
                continue;
            }
            let end = self.segment_position + group.bytes;
            if self.backlog.make_way(end).await {
                break (group, cached, sync);
            }
            self.settle_unsynced(true).await?;
            self.finish_active();
            Box::pin(self.roll()).await?;
        };
        let Some(segment) = self.segment.clone() else {
            return Ok(0);
        };
        let durable = segment.extent();
        if let Err(error) = self.write(&mut group.buffers, group.bytes, sync).await {
            self.rescue_unsynced().await;
            return Err(error);
        }
        let now = self.clock.now();
        let is_journaled = self.is_journaled();
        let is_cached = cached.is_some();
        let needs_no_zeros = is_journaled || self.caching_interval().is_some();
        self.backlog.ahead().note_write(now - began, needs_no_zeros);
        segment.note(&group.headers);
        let bytes = self.segment_position;
        let extent = Extent {
            end_offset: group.end_offset,
            bytes,
        };
        let written = frames.iter().take(group.count);
        match cached {
            Some(file) => self.unsynced.lend(file, durable..extent, now),
            None if sync => self.unsynced.clear(),
            None => self.unsynced.add(written, durable, now),
        }
        self.recorded_commit = group.committed_before;
        self.next_offset = group.end_offset;
        self.poisoned_in_a_row = 0;
        segment.append(extent, now);
        self.backlog.space().record_append(group.bytes, bytes, now);
        let tail = self.state.tail();
        // After a failed sync, unsynced records may be readable only from the cache.
        let may_skip = is_journaled && sync || is_cached;
        if (!may_skip || tail.admit_if_read()) && tail.is_on() {
            tail.push(WriteBuffer::new(group.buffers, group.headers, group.bytes));
        }
        self.state.publish(self.next_offset);
        self.reach_point();
        Ok(group.count)
    }

    fn check_writable(&self) -> Result<()> {
        let poisoned_in_a_row = self.poisoned_in_a_row;
        if poisoned_in_a_row < self.config.max_poisoned_in_a_row {
            return Ok(());
        }
        Err(Error::ReadOnly {
            path: self.place.dir.clone(),
            poisoned_in_a_row,
        })
    }

    /// Whether a frame can be appended at `offset` at all.
    fn check<B: Framed>(&self, frame: &B, offset: u64) -> Result<()> {
        let (bytes, limit) = (frame.frame_len(), self.config.max_frame_bytes);
        if bytes > limit {
            return Err(Error::TooLarge { bytes, limit });
        }
        let records = frame.summary().record_count;
        if records == 0 {
            return Err(Error::EmptyBatch);
        }
        match offset.checked_add(u64::from(records)) {
            Some(_) => Ok(()),
            None => Err(Error::OffsetsExhausted(offset)),
        }
    }

    /// Whether the active segment has to be closed before `frame`.
    fn is_full_for<B: Framed>(&self, frame: &B) -> bool {
        if self.config.rotation == Rotation::External || self.segment_is_empty() {
            return false;
        }
        self.is_too_old() || !self.has_room(self.segment_position, frame.frame_len())
    }

    /// Whether the active segment has reached its age limit. False for [`ROLL_PAUSE`] after a failed roll.
    fn is_too_old(&self) -> bool {
        let since = |then| self.clock.now().saturating_duration_since(then);
        let is_due = self.outlived_at.is_none_or(|at| since(at) >= ROLL_PAUSE);
        is_due && self.segment_age() >= self.config.max_segment_age
    }

    fn segment_is_empty(&self) -> bool {
        self.segment_base_offset == self.next_offset
    }

    /// Whether a frame at `position`, plus a sync marker, fits the segment.
    fn has_room(&self, position: u64, frame_len: usize) -> bool {
        let len = (frame_len + FRAME_HEADER_LEN) as u64;
        position.saturating_add(len) <= self.config.max_segment_bytes
    }

    /// Closes the log and durably records its end, so that any later loss is reported as damage.
    /// Reopening continues in the same segment.
    ///
    /// # Errors
    /// [`Error::Sync`], [`Error::Write`] or [`Error::Io`]. The next open recovers as after a crash.
    pub async fn close(mut self) -> Result<()> {
        let finished = self.finish().await;
        // Wait for background work. Otherwise it could zero the next writer's appends or delete files that its recovery
        // found.
        self.backlog.end_and_settle().await;
        self.deletes.end_and_settle().await;
        finished?;
        self.remove_own_mark().await?;
        self.commit().await
    }

    /// Syncs the log and runs the remaining jobs before a close. The caller commits the manifest.
    async fn finish(&mut self) -> Result<()> {
        self.write_mark(true).await?;
        self.sync_file().await?;
        self.reach_last_point();
        if let Some(segment) = &self.segment {
            self.backlog
                .push(MaintenanceJob::ListClosed(Arc::clone(segment)));
        }
        // Dropping an armed successor queues a job that deletes it.
        self.armed = None;
        while let Some(spare) = self.deletes.take_spare() {
            self.backlog
                .push(MaintenanceJob::Discard(spare.path().to_owned()));
            spare.used();
        }
        // Optional jobs may fail, but the log end must be recorded.
        loop {
            let done = self.run_all_jobs().await;
            if done.is_ok() || !self.backlog.may_go_on() {
                return done;
            }
        }
    }

    /// Drops a log that is about to be deleted. Syncs nothing, and waits for running [`Maintenance`].
    pub async fn abandon(mut self) {
        self.let_go().await;
    }

    /// Like [`abandon`](Self::abandon), by reference. The writer may only be dropped afterwards.
    pub async fn let_go(&mut self) {
        self.backlog.end_and_settle().await;
        self.deletes.end_and_settle().await;
    }
}

impl<F: FileSystem> Drop for WalWriter<F> {
    fn drop(&mut self) {
        // Pending work must not interfere with the next writer of this partition.
        self.backlog.abandon();
        self.deletes.end();
        self.state.leave();
    }
}

impl<F: FileSystem> std::fmt::Debug for WalWriter<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WalWriter")
            .field("topic", &self.topic)
            .field("partition", &self.partition)
            .field("segment_base_offset", &self.segment_base_offset)
            .field("segment_position", &self.segment_position)
            .field("next_offset", &self.next_offset)
            .finish_non_exhaustive()
    }
}

/// Who creates segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Opens {
    /// The writer, if no successor is armed.
    Itself,
    /// The writer's owner.
    Caller,
    /// The writer's owner, unless the segment is for the records of a failed sync.
    CallerOrRewrite,
}
