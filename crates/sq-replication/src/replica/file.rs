//! This broker's copy of one segment: ordered appends with group commit, and lazy recovery.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_sim::{FileSystem, Instant};
use sq_storage::frame::FRAME_HEADER_LEN;
use sq_storage::{Batch, LogReader, MaintenanceMode, ReadError, TailCache, WalWriter};

use super::catalog::{Catalog, Record};
use super::disk::{Disk, append_all};
use super::envelope;
use super::fence::Fence;
use super::size::{Size, Totals};
use super::turns::Turn;
use crate::model::messages::{Append, Extent, ReplicaError};
use crate::model::segment::SegmentKey;

/// The idle check that writes the sync marker. The first one may come right after an append.
const IDLE_CHECKS_BEFORE_MARKER: u8 = 2;

#[derive(Debug)]
pub(super) struct Replica<F: FileSystem> {
    key: SegmentKey,
    /// Found on disk rather than written by this process. Such a replica takes no appends.
    pub(super) recovered: bool,
    pub(super) fence: Fence,
    pub(super) turn: Turn,
    queue: Mutex<Queue>,
    writer: tokio::sync::Mutex<Writer<F>>,
    reader: OnceLock<LogReader<F>>,
    /// When this process last began a write.
    pub(super) appended_at: Mutex<Option<Instant>>,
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
}

#[derive(Debug)]
struct Writer<F: FileSystem> {
    wal: Option<Box<WalWriter<F>>>,
    state: WriterState,
    /// Calls of `mark_if_idle` since the last append, until one has written the marker.
    idle_checks: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriterState {
    /// Takes appends.
    Open,
    /// A write has begun. If it fails or is cancelled, the state stays and appends are refused.
    Writing,
    /// Sealed, being removed, or found on disk.
    Closed,
}

impl<F: FileSystem> Replica<F> {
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
            writer: Writer {
                wal: None,
                state: if recovered {
                    WriterState::Closed
                } else {
                    WriterState::Open
                },
                idle_checks: None,
            }
            .into(),
            reader: OnceLock::new(),
            appended_at: Mutex::default(),
            damaged: AtomicBool::new(false),
            size: Size::new(totals),
        }
    }

    /// Queues entries that continue the replica. Returns the record count to [`flush`](Self::flush).
    pub(super) fn enqueue(&self, append: Append) -> Result<u64, ReplicaError> {
        let Queue {
            accepted,
            batches,
            is_archive,
        } = &mut *self.queue.lock();
        *is_archive = append.is_archive;
        accepted.high_watermark = accepted.high_watermark.max(append.high_watermark);
        for entry in append.entries {
            let base = *accepted.base.get_or_insert(append.base);
            if self.recovered || base != append.base || entry.offset != accepted.end.max(base) {
                return Err(ReplicaError::Closed(()));
            }
            accepted.end = entry.end();
            batches.push(envelope::encode(entry, append.high_watermark));
        }
        Ok(accepted.end.saturating_sub(append.base))
    }

    /// Makes the first `records` records durable. Awaits `permit` only if it must create the files.
    pub(super) async fn flush<P: Future<Output: Send>>(
        &self,
        disk: &Disk<F>,
        catalog: &Catalog<F>,
        permit: impl FnOnce() -> P,
        records: u64,
        segment_bytes: u64,
    ) -> Result<(), ReplicaError> {
        let writer = &mut *self.writer.lock().await;
        // An earlier caller's group commit may have synced these records.
        if !self.recovered
            && self
                .reader
                .get()
                .is_some_and(|reader| reader.end_offset() >= records)
        {
            return Ok(());
        }
        let batches = std::mem::take(&mut self.queue.lock().batches);
        if writer.state != WriterState::Open {
            return Err(ReplicaError::Closed(()));
        }
        writer.state = WriterState::Writing;
        let turn = disk.turns.begin(&self.turn);
        let wal = match &mut writer.wal {
            Some(wal) => wal,
            none => {
                let _permit = Box::pin(permit()).await;
                let wal = Box::pin(self.create(disk, catalog, segment_bytes)).await?;
                // The entries queue behind the writes that began meanwhile.
                disk.turns.begin(&self.turn);
                none.insert(wal)
            }
        };
        *self.appended_at.lock() = Some(disk.clock.now());
        append_all(wal, &batches).await?;
        disk.turns.complete(turn);
        let parts = batches.iter().flat_map(|batch| &batch.payload);
        let bytes = parts.map(Bytes::len).sum::<usize>() + batches.len() * FRAME_HEADER_LEN;
        self.size.appended(bytes as u64);
        writer.state = WriterState::Open;
        if !batches.is_empty() && writer.idle_checks.replace(0).is_none() {
            disk.work.appended.lock().insert(self.key);
        }
        Ok(())
    }

    /// Writes a sync marker once appends have paused, so that later damage to the last entry is
    /// not mistaken for a torn write.
    pub(super) async fn mark_if_idle(&self, disk: &Disk<F>) -> Result<(), ReplicaError> {
        let Ok(mut writer) = self.writer.try_lock() else {
            return Ok(());
        };
        writer.idle_checks = Some(writer.idle_checks.unwrap_or(0) + 1);
        if writer.idle_checks < Some(IDLE_CHECKS_BEFORE_MARKER) {
            return Ok(());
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
        }
        Ok(())
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Relaxed)
    }

    /// Has repair replace the replica. Returns whether the damage is news.
    pub(super) fn set_damaged(&self, disk: &Disk<F>) -> bool {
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

    async fn create(
        &self,
        disk: &Disk<F>,
        catalog: &Catalog<F>,
        segment_bytes: u64,
    ) -> Result<Box<WalWriter<F>>, ReplicaError> {
        let (name, is_archive) = (self.key.to_string(), self.queue.lock().is_archive);
        let wal = disk.open(&name, |config| {
            if is_archive {
                config.tail_cache = TailCache::off();
                config.zero_ahead_bytes = 0;
            }
            config.max_segment_bytes = segment_bytes;
            config.maintenance = MaintenanceMode::Handed;
        });
        let mut wal = Box::new(wal.await?);
        wal.disable_auto_roll();
        // The file's own id stays secret, so that no record can imitate one of its frames.
        wal.begin(disk.config.segment_ids.draw()).await?;
        let (maintenance, clock) = (wal.maintenance(), wal.clock());
        // The manifest proves that the file existed, and the catalog that the directory did.
        maintenance.run().await?;
        catalog.write(Record::created(self.key)).await?;
        sq_sim::task::spawn(async move {
            while maintenance.wait().await {
                if maintenance.run().await.is_err() {
                    clock.sleep(Duration::from_secs(1)).await;
                }
            }
        });
        self.reader.get_or_init(|| wal.reader());
        Ok(wal)
    }

    /// The replica's reader; runs recovery on first use.
    pub(super) async fn reader(&self, disk: &Disk<F>) -> Result<&LogReader<F>, ReplicaError> {
        if self.recovered && self.reader.get().is_none() {
            let mut writer = self.writer.lock().await;
            if self.reader.get().is_none() {
                let wal = Box::pin(disk.open(&self.key.to_string(), |_| {})).await?;
                self.reader.get_or_init(|| wal.reader());
                writer.wal = Some(Box::new(wal));
                disk.work.sealing.add(self.key.partition());
            }
        }
        self.reader.get().ok_or_else(|| missing(self.key))
    }

    /// The synced offsets.
    pub(super) async fn extent(&self, disk: &Disk<F>) -> Result<Extent, ReplicaError> {
        if !self.recovered {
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
        let is_closed = |w: &Writer<F>| w.state == WriterState::Closed && w.wal.is_none();
        !self
            .writer
            .try_lock()
            .is_ok_and(|writer| is_closed(&writer))
    }

    /// Ends appends, writes the index and releases the file.
    pub(super) async fn seal(&self) -> Result<(), ReplicaError> {
        // Held throughout, so that a deletion does not run while files are being written.
        let mut writer = self.writer.lock().await;
        writer.state = WriterState::Closed;
        if let Some(mut wal) = writer.wal.take() {
            wal.close_active_segment().await?;
            wal.close().await?;
            self.size.set(self.bytes().unwrap_or(0));
        }
        Ok(())
    }

    /// Ends appends and releases the file, which is left as a crash would leave it.
    pub(super) async fn abandon(&self) {
        let mut writer = self.writer.lock().await;
        writer.state = WriterState::Closed;
        if let Some(wal) = writer.wal.take() {
            wal.abandon().await;
        }
    }
}

pub(super) fn missing(key: SegmentKey) -> ReplicaError {
    ReplicaError::Damaged(format!("segment {key} is missing or incomplete"))
}
