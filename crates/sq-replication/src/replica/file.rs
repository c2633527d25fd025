//! This broker's copy of one segment: ordered appends with group commit, and lazy recovery.

mod bypass;
mod caching;
pub(super) mod request;
pub(super) mod write;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_sim::Instant;
use sq_storage::frame::FRAME_HEADER_LEN;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::scheduler::IoClass;
use sq_storage::{Batch, LogReader, ReadError, WalWriter};
use tokio::sync::Notify;

use self::bypass::Open;
use self::caching::{Cached, Rewrites};
use self::request::Request;
use super::disk::{Disk, append_all};
use super::fence::Fence;
use super::size::{Size, Totals};
use super::staging::Staged;
use super::turns::Turn;
use super::unstage::{Draft, batches_from};
use super::{Store, envelope};
use crate::model::messages::{Append, Extent, ReplicaError};
use crate::model::segment::SegmentKey;

/// The idle check that writes the sync marker. The first one may come right after an append.
const IDLE_CHECKS_BEFORE_MARKER: u8 = 2;

#[derive(Debug)]
pub(super) struct Replica {
    key: SegmentKey,
    /// Found on disk rather than written by this process. Such a replica takes no appends.
    pub(super) recovered: bool,
    fence: Fence,
    pub(super) turn: Turn,
    queue: Mutex<Queue>,
    /// Notified when a shut bypass has no append in flight.
    settled: Notify,
    writer: tokio::sync::Mutex<Writer>,
    /// Held while a staged replica's files are created. Locked after `writer`.
    unstaging: tokio::sync::Mutex<Unstaging>,
    /// Its files were written in one piece, so the first reader opens them.
    is_written_whole: AtomicBool,
    reader: OnceLock<LogReader<JournaledFileSystem>>,
    /// Set from the start of write caching until appends have ended and everything is durable.
    cached: Mutex<Option<Cached>>,
    /// Set by a failed read or scrub.
    damaged: AtomicBool,
    pub(super) size: Size,
}

#[derive(Debug, Default)]
struct Queue {
    /// Includes entries that are not synced yet.
    accepted: Extent,
    batches: Vec<Batch>,
    is_archive: bool,
    may_stage: bool,
    /// Set once the leader has allowed write caching.
    sync_interval_ms: Option<u32>,
    /// Whether any of `batches` must not be cached.
    needs_sync: bool,
    bypass: Option<Box<Open>>,
    /// When this process last wrote to it.
    appended_at: Option<Instant>,
}

#[derive(Debug)]
struct Writer {
    wal: Option<Box<WalWriter<JournaledFileSystem>>>,
    state: WriterState,
    /// The records that this process has confirmed from the staging log.
    staged_records: u64,
    /// Calls of `mark_if_idle` since the last append, until one has written the marker.
    idle_checks: Option<u8>,
    /// Set while its cached entries cannot be written.
    rewrites: Option<Box<Rewrites>>,
}

impl Writer {
    fn end_appends(&mut self) {
        if self.state != WriterState::Abandoned {
            self.state = WriterState::Closed;
        }
    }
}

#[derive(Debug)]
enum Unstaging {
    NotBegun,
    Drafted(Draft),
    /// The replica has its files, or will get none.
    Over,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriterState {
    /// Takes appends.
    Open,
    /// A write has begun. If it fails or is cancelled, the state stays and appends are refused.
    Writing,
    /// Sealed, or found on disk.
    Closed,
    /// Being removed, or its broker stops. It gets no files either.
    Abandoned,
}

impl Replica {
    pub(super) fn new(
        key: SegmentKey,
        recovered: bool,
        fence: Fence,
        totals: &Arc<Totals>,
    ) -> Self {
        Self {
            key,
            recovered,
            fence,
            turn: Turn::default(),
            queue: Mutex::default(),
            settled: Notify::new(),
            writer: Writer {
                wal: None,
                state: if recovered {
                    WriterState::Closed
                } else {
                    WriterState::Open
                },
                staged_records: 0,
                idle_checks: None,
                rewrites: None,
            }
            .into(),
            unstaging: Unstaging::NotBegun.into(),
            is_written_whole: AtomicBool::new(false),
            reader: OnceLock::new(),
            cached: Mutex::default(),
            damaged: AtomicBool::new(false),
            size: Size::new(totals),
        }
    }

    /// Fails if a newer leader has fenced the replica. Ask again after a write: that fence was answered without its entries.
    fn check_fence(&self) -> Result<(), ReplicaError> {
        self.fence.raise(self.key.epoch)
    }

    pub(super) fn appended_at(&self) -> Option<Instant> {
        self.queue.lock().appended_at
    }

    /// Takes entries that continue the replica. They need a [`flush`](Self::flush), unless the bypass has taken the `request`.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        append: Append,
        must_copy: bool,
        request: &mut Option<Request>,
    ) -> Result<(), ReplicaError> {
        let queue = &mut *self.queue.lock();
        queue.is_archive = append.is_archive;
        queue.may_stage = !append.is_archive && !append.is_only_copy;
        queue.accepted.high_watermark = queue.accepted.high_watermark.max(append.high_watermark);
        for (left, mut entry) in (0..append.entries.len()).rev().zip(append.entries) {
            let accepted = &mut queue.accepted;
            let base = *accepted.base.get_or_insert(append.base);
            if self.recovered || base != append.base || entry.offset != accepted.end.max(base) {
                return Err(ReplicaError::Closed(()));
            }
            accepted.end = entry.end();
            let batch = || envelope::encode(entry.clone(), append.high_watermark);
            if self.try_bypass(queue, (batch, append.sync_interval_ms), request, left == 0) {
                continue;
            }
            if must_copy {
                entry.payload = Bytes::copy_from_slice(&entry.payload);
            }
            let batch = envelope::encode(entry, append.high_watermark);
            queue.batches.push(batch);
            queue.sync_interval_ms = append.sync_interval_ms.or(queue.sync_interval_ms);
            queue.needs_sync |= append.sync_interval_ms.is_none();
        }
        Ok(())
    }

    /// The writer, for ending appends. A failure of the last ones shows in its state.
    async fn take_writer(&self) -> tokio::sync::MutexGuard<'_, Writer> {
        let mut writer = self.writer.lock().await;
        let _ = self.close_bypass(&mut writer).await;
        writer
    }

    /// Has the next [`flush`](Self::flush) get ready for cached appends.
    pub(super) fn expect_caching(&self, sync_interval_ms: Option<u32>) {
        let queue = &mut *self.queue.lock();
        queue.sync_interval_ms = queue.sync_interval_ms.or(sync_interval_ms);
    }

    /// Writes the first `records` records, and syncs them unless they may be cached. Awaits `permit` only if it must create the files.
    pub(super) async fn flush<P: Future<Output: Send>>(
        &self,
        store: &Store,
        permit: impl FnOnce() -> P,
        records: u64,
        segment_bytes: u64,
    ) -> Result<(), ReplicaError> {
        let (disk, writer) = (&store.disk, &mut *self.writer.lock().await);
        let staged = Some(writer.staged_records).filter(|staged| *staged > 0);
        let synced = || self.reader.get().map(LogReader::end_offset).or(staged);
        let is_done = || !self.recovered && synced() >= Some(records);
        // An earlier caller's group commit may have synced these records, or closing the bypass does.
        if !is_done() {
            self.close_bypass(writer).await?;
        }
        if is_done() {
            return Ok(());
        }
        let (batches, needs_sync, sync_interval_ms) = {
            let queue = &mut *self.queue.lock();
            let needs_sync = std::mem::take(&mut queue.needs_sync);
            let batches = std::mem::take(&mut queue.batches);
            (batches, needs_sync, queue.sync_interval_ms)
        };
        if writer.state != WriterState::Open {
            return Err(ReplicaError::Closed(()));
        }
        writer.state = WriterState::Writing;
        let turn = disk.turns.begin(&self.turn);
        if writer.wal.is_none()
            && !Box::pin(self.stage(store, writer, &batches, segment_bytes)).await?
        {
            let _permit = Box::pin(permit()).await;
            let creating = Box::pin(self.create(store, writer, segment_bytes));
            disk.turns.in_steps(turn, creating).await?;
            // The entries queue behind the writes that began meanwhile.
            disk.turns.begin(&self.turn);
        }
        self.queue.lock().appended_at = Some(disk.clock.now());
        if let Some(wal) = &mut writer.wal {
            let interval = sync_interval_ms.map(|ms| Duration::from_millis(ms.into()));
            if let Some(interval) = interval.filter(|_| interval != wal.caching_interval()) {
                Box::pin(self.start_caching(wal, interval)).await?;
            }
            wal.suspend_caching(needs_sync);
            append_all(wal, &batches).await?;
            if !batches.is_empty() {
                self.await_marker(disk, writer);
            }
        }
        disk.turns.complete(turn);
        let parts = batches.iter().flat_map(|batch| &batch.payload);
        let bytes = parts.map(Bytes::len).sum::<usize>() + batches.len() * FRAME_HEADER_LEN;
        self.size.appended(bytes as u64);
        writer.state = WriterState::Open;
        if !batches.is_empty() {
            let allowed = sync_interval_ms.filter(|_| !needs_sync);
            self.open_bypass(writer, allowed, segment_bytes);
        }
        Ok(())
    }

    /// Makes the batches durable in the staging log, or returns `false` if they need the replica's files.
    async fn stage(
        &self,
        store: &Store,
        writer: &mut Writer,
        batches: &[Batch],
        segment_bytes: u64,
    ) -> Result<bool, ReplicaError> {
        let Queue {
            accepted,
            may_stage,
            ..
        } = *self.queue.lock();
        let Some(base) = accepted.base.filter(|_| may_stage && !batches.is_empty()) else {
            return Ok(false);
        };
        if writer.staged_records == 0 && !store.admit_to_staging() {
            return Ok(false);
        }
        let (mut append, mut end) = (
            Append {
                base,
                segment_bytes,
                ..Append::default()
            },
            base,
        );
        for (entry, high_watermark) in batches.iter().filter_map(envelope::decode_batch) {
            (append.high_watermark, end) = (high_watermark, entry.end());
            append.entries.push(entry);
        }
        let limit_bytes = store.staging_limits.bytes;
        if !store.staging.append(self.key, append, limit_bytes).await? {
            return Ok(false);
        }
        store.catalog.add(self.key).await?;
        if store.staging.with(self.key, Staged::is_large) == Some(true) {
            store.large.add(self.key);
        } else if writer.staged_records == 0 {
            store.newly_staged.notify_one();
        }
        writer.staged_records = end - base;
        Ok(true)
    }

    /// Gives a staged replica its files. Appends wait only for the last steps, and are refused if one of those fails.
    pub(super) async fn unstage(&self, store: &Store) -> Result<(), ReplicaError> {
        let disk = &store.disk;
        // More at once would fill the disk's queue ahead of the metadata log.
        let permit = disk.first_appends.acquire_for_unstaging().await;
        if Box::pin(self.unstage_whole(store)).await? {
            return Ok(());
        }
        Box::pin(IoClass::Files.scope(self.draft(store))).await?;
        drop(permit);
        let writer = &mut *self.writer.lock().await;
        if !matches!(*self.unstaging.lock().await, Unstaging::Drafted(_)) {
            return Ok(());
        }
        let state = writer.state;
        if state == WriterState::Open {
            writer.state = WriterState::Writing;
        }
        let turn = disk.turns.begin(&self.turn);
        let creating = Box::pin(self.create(store, writer, 0));
        disk.turns.in_steps(turn, creating).await?;
        disk.turns.complete(turn);
        writer.state = state;
        if state == WriterState::Closed {
            return Box::pin(IoClass::Files.scope(self.close_files(disk, writer))).await;
        }
        self.await_marker(disk, writer);
        Ok(())
    }

    /// The staged entries, unless some may be missing.
    fn staged_intact(&self, store: &Store) -> Option<Staged> {
        let intact = |staged: &Staged| (!staged.is_damaged).then(|| staged.clone());
        store.staging.with(self.key, intact).flatten()
    }

    async fn draft(&self, store: &Store) -> Result<(), ReplicaError> {
        let unstaging = &mut *self.unstaging.lock().await;
        if matches!(unstaging, Unstaging::NotBegun)
            && let Some(staged) = self.staged_intact(store)
        {
            // An append that needs these files waits for them, and each step is its progress.
            let turn = store.disk.turns.begin(&Turn::default());
            let writing = Box::pin(Draft::write(&store.disk, self.key, &staged));
            *unstaging = Unstaging::Drafted(store.disk.turns.in_steps(turn, writing).await?);
        }
        Ok(())
    }

    /// Writes a closed replica in one piece. Returns `false` if it is open, or has a directory already.
    async fn unstage_whole(&self, store: &Store) -> Result<bool, ReplicaError> {
        // Before the writer, which an install may wait for.
        let install = store.begin_install().await;
        let Ok(writer) = self.writer.try_lock() else {
            return Ok(false);
        };
        if writer.state != WriterState::Closed {
            return Ok(false);
        }
        let unstaging = &mut *self.unstaging.lock().await;
        let is_due = matches!(unstaging, Unstaging::NotBegun);
        let Some(staged) = self.staged_intact(store).filter(|_| is_due) else {
            return Ok(false);
        };
        let putting = install.put(self.key, batches_from(&staged, 0));
        if !IoClass::Files.scope(putting).await? {
            return Ok(false);
        }
        store.catalog.add(self.key).await?;
        *unstaging = Unstaging::Over;
        self.is_written_whole.store(true, Ordering::Release);
        store.staging.release(self.key).await?;
        self.size.set(store.size_on_disk(self.key).await?);
        Ok(true)
    }

    /// Whether its files need a recovery before they can be read.
    fn opens_lazily(&self) -> bool {
        self.recovered || self.is_written_whole.load(Ordering::Acquire)
    }

    fn await_marker(&self, disk: &Disk, writer: &mut Writer) {
        if writer.idle_checks.replace(0).is_none() {
            disk.work.appended.lock().insert(self.key);
        }
    }

    /// Writes a sync marker once appends have paused, so that later damage to the last entry is
    /// not mistaken for a torn write.
    pub(super) async fn mark_if_idle(&self, disk: &Disk) -> Result<(), ReplicaError> {
        let Ok(mut writer) = self.writer.try_lock() else {
            return Ok(());
        };
        // The rewrite logs its error, and the next check repeats it.
        if self.has_failed()
            && Box::pin(self.stop_caching(disk, &mut writer))
                .await
                .is_err()
        {
            return Ok(());
        }
        let earlier = writer.idle_checks.filter(|_| !self.has_used_bypass());
        writer.idle_checks = Some(earlier.unwrap_or(0) + 1);
        if writer.idle_checks < Some(IDLE_CHECKS_BEFORE_MARKER) {
            return Ok(());
        }
        self.close_bypass(&mut writer).await?;
        if let Some(wal) = writer.wal.as_mut().filter(|_| self.is_cached()) {
            wal.catch_up();
            if wal.unsynced_since().is_some() {
                writer.idle_checks = Some(0);
                return Ok(());
            }
        }
        writer.idle_checks = None;
        disk.work.appended.lock().remove(&self.key);
        if let Writer {
            wal: Some(wal),
            state: WriterState::Open,
            ..
        } = &mut *writer
        {
            let turn = disk.turns.begin(&self.turn);
            wal.mark().await?;
            disk.turns.complete(turn);
            disk.work.resting.lock().insert(self.key);
        }
        Ok(())
    }

    /// Queues the recovery point of a burst of appends, once that is due. Returns whether to call again.
    pub(super) fn reach_idle_point(&self) -> bool {
        let Ok(mut writer) = self.writer.try_lock() else {
            return true;
        };
        // After an append, a bypass may have the log.
        let is_resting = writer.state == WriterState::Open && writer.idle_checks.is_none();
        let wal = writer.wal.as_mut().filter(|_| is_resting);
        wal.is_some_and(|wal| wal.reach_idle_point().is_some())
    }

    /// Whether it counts as no copy. That includes the time in which it has entries only in memory.
    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Relaxed) || self.is_only_in_memory()
    }

    /// Has repair replace the replica. Returns whether the damage is news.
    pub(super) fn set_damaged(&self, disk: &Disk) -> bool {
        let is_new = !self.damaged.swap(true, Ordering::Relaxed);
        if is_new {
            self.size.totals.damaged.fetch_add(1, Ordering::Relaxed);
            disk.work.repair.add(self.key.partition());
        }
        is_new
    }

    /// For a replica that has left the store. Returns whether it counted as damaged; it never will again.
    pub(super) fn forget_damage(&self) -> bool {
        self.damaged.swap(true, Ordering::Relaxed)
    }

    /// Creates the files. A staged replica brings its entries and its own segment size.
    async fn create(
        &self,
        store: &Store,
        writer: &mut Writer,
        segment_bytes: u64,
    ) -> Result<(), ReplicaError> {
        let (key, is_archive) = (self.key, self.queue.lock().is_archive);
        let (disk, unstaging) = (&store.disk, &mut *self.unstaging.lock().await);
        let staged = store.staging.with(key, Staged::clone);
        let was_staged = staged.is_some();
        let wal = match (staged, std::mem::replace(unstaging, Unstaging::NotBegun)) {
            (Some(staged), Unstaging::Drafted(draft)) => draft.complete(disk, key, &staged).await?,
            (Some(staged), _) => {
                let draft = Draft::write(disk, key, &staged).await?;
                draft.complete(disk, key, &staged).await?
            }
            (None, _) => disk.create(key, segment_bytes, is_archive).await?,
        };
        store.catalog.add(key).await?;
        *unstaging = Unstaging::Over;
        let (maintenance, clock) = (wal.maintenance(), wal.clock());
        sq_sim::task::spawn(async move {
            while maintenance.wait().await {
                if maintenance.run().await.is_err() {
                    clock.sleep(Duration::from_secs(1)).await;
                }
            }
        });
        self.reader.get_or_init(|| wal.reader());
        writer.wal = Some(wal);
        if was_staged {
            store.staging.release(key).await?;
        }
        Ok(())
    }

    /// `None` unless the replica is only in the staging log.
    pub(super) fn staged<T>(&self, store: &Store, read: impl FnOnce(&Staged) -> T) -> Option<T> {
        if self.reader.get().is_some() {
            return None;
        }
        store.staging.with(self.key, read)
    }

    /// The reader of a replica that is not [staged](Self::staged); runs recovery on first use.
    pub(super) async fn reader(
        &self,
        disk: &Disk,
    ) -> Result<&LogReader<JournaledFileSystem>, ReplicaError> {
        if self.opens_lazily() && self.reader.get().is_none() {
            let mut writer = self.writer.lock().await;
            if self.reader.get().is_none() {
                if disk.is_marked_incomplete(self.key).await? {
                    return Err(missing(self.key));
                }
                // A failover may come to wait for this, whoever began it.
                let name = self.key.to_string();
                let wal = Box::pin(IoClass::Recovery.scope(disk.open(&name, |_| {}))).await?;
                self.reader.get_or_init(|| wal.reader());
                writer.wal = Some(Box::new(wal));
                disk.work.sealing.add(self.key.partition());
            }
        }
        self.reader.get().ok_or_else(|| missing(self.key))
    }

    /// The synced offsets.
    pub(super) async fn extent(&self, store: &Store) -> Result<Extent, ReplicaError> {
        let (disk, announced) = (&store.disk, self.queue.lock().accepted.high_watermark);
        if let Some(extent) = self.staged(store, Staged::extent) {
            return Ok(Extent {
                high_watermark: extent.high_watermark.max(announced),
                is_exact: !self.recovered,
                ..extent
            });
        }
        if !self.opens_lazily() {
            let records = self.reader.get().map_or(0, LogReader::end_offset);
            let accepted = self.queue.lock().accepted;
            let base = accepted.base.filter(|_| records > 0);
            return Ok(Extent {
                base,
                end: base.map_or(0, |base| base + records),
                is_exact: true,
                ..accepted
            });
        }
        let reader = self.reader(disk).await?;
        let Some(last) = reader.end_offset().checked_sub(1) else {
            return Ok(Extent::default());
        };
        let frame = match reader.read(last, 1).await {
            Err(ReadError::Damaged(error)) => {
                tracing::error!(segment = %self.key, %error, "the last entry of a replica is damaged");
                self.set_damaged(disk);
                return Ok(Extent {
                    end: last + 1,
                    damaged: true,
                    ..Extent::default()
                });
            }
            frames => frames?.pop().ok_or_else(|| missing(self.key))?,
        };
        let (entry, high_watermark) =
            envelope::decode_envelope(&frame).ok_or_else(|| missing(self.key))?;
        Ok(Extent {
            base: entry.offset.checked_sub(frame.base_offset),
            end: entry.end(),
            high_watermark,
            ..Extent::default()
        })
    }

    /// The bytes on disk, if the replica has been opened.
    pub(super) fn bytes(&self) -> Option<u64> {
        Some(
            self.reader
                .get()?
                .segments()
                .iter()
                .map(|segment| segment.bytes)
                .sum(),
        )
    }

    /// Whether it takes appends, holds its file or is in use.
    pub(super) fn is_open(&self) -> bool {
        let is_closed = |w: &Writer| {
            matches!(w.state, WriterState::Closed | WriterState::Abandoned) && w.wal.is_none()
        };
        !self
            .writer
            .try_lock()
            .is_ok_and(|writer| is_closed(&writer))
    }

    /// Ends appends, writes the index and releases the file.
    pub(super) async fn seal(&self, disk: &Disk) -> Result<(), ReplicaError> {
        // Held throughout, so that a deletion does not run while files are being written.
        let mut writer = self.take_writer().await;
        writer.end_appends();
        self.close_files(disk, &mut writer).await
    }

    async fn close_files(&self, disk: &Disk, writer: &mut Writer) -> Result<(), ReplicaError> {
        // A failure below drops the writer, and with it the entries in its memory.
        self.sync_before_close(disk, writer).await?;
        if let Some(mut wal) = writer.wal.take() {
            wal.close_active_segment().await?;
            wal.close().await?;
            self.size.set(self.bytes().unwrap_or(0));
        }
        Ok(())
    }

    /// Ends appends and releases the file, which is left as a crash would leave it.
    pub(super) async fn abandon(&self) {
        let mut writer = self.take_writer().await;
        writer.state = WriterState::Abandoned;
        self.set_only_in_memory(false);
        let unstaging = std::mem::replace(&mut *self.unstaging.lock().await, Unstaging::Over);
        if let Unstaging::Drafted(draft) = unstaging {
            draft.abandon().await;
        }
        if let Some(wal) = writer.wal.take() {
            wal.abandon().await;
        }
    }
}

pub(super) fn missing(key: SegmentKey) -> ReplicaError {
    ReplicaError::Damaged(format!("segment {key} is missing or incomplete"))
}
