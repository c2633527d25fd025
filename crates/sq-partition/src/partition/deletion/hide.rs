//! Deletions that go through the undo window. They only commit a hold, which raises the start
//! offset that clients see. The broker deletes the records once the hold is released.
//!
//! Rules:
//! - A deletion for a user calls `hide_records` or `expire_records`, so that it can be undone. Files go only after the
//!   release is committed.
//!   Checked by `trimmed_records_are_hidden_from_every_read_and_return`.
//! - Background work that decides what is stored, such as compaction and uploads, takes a `StoredReader`. Otherwise it
//!   would drop records that can return.
//!   Checked by `a_restricted_call_is_found_only_outside_its_modules`.

use std::ops::Range;

use sq_config::Tiering;
use sq_macros::boxed;
use sq_meta::{
    Cause, Contents, Feature, Guard, Hold, Operation, ProposeError, Rejection, UndoChange,
};
use sq_storage::Retention;

use crate::partition::archive::PartitionArchive;
use crate::partition::live::LiveLog;
use crate::partition::local::LocalPartition;
use crate::partition::{DeleteError, DeleteTo, Partition, PartitionReader, ReadError, StoredBatch};

/// About what a segment's directory entries and index take. It bounds the number of small held segments.
const SEGMENT_OVERHEAD_BYTES: u64 = 32 << 10;

/// The part of a segment or object that a reader sees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    pub offsets: Range<u64>,
    /// Estimated by the share of offsets, unless it is the whole segment.
    pub bytes: u64,
}

impl Piece {
    /// `None` if it has none of `offsets`.
    pub fn within(&self, offsets: &Range<u64>) -> Option<Self> {
        let (own, count) = (&self.offsets, |r: &Range<u64>| u128::from(r.end - r.start));
        let part = own.start.max(offsets.start)..own.end.min(offsets.end);
        let offsets = Some(part).filter(|part| !part.is_empty())?;
        let bytes = (u128::from(self.bytes) * count(&offsets) / count(own))
            .try_into()
            .ok()?;
        Some(Self { offsets, bytes })
    }

    /// The disk space that it takes.
    pub fn space(&self) -> u64 {
        self.bytes.saturating_add(SEGMENT_OVERHEAD_BYTES)
    }
}

impl PartitionReader {
    /// Every readable offset once, in order: the objects that only the bucket has, and then the segments.
    #[boxed]
    pub async fn pieces(&self) -> Result<Vec<Piece>, ReadError> {
        let (live, view) = (self.live_segments().await?, self.view());
        let piece = |offsets, bytes| Piece { offsets, bytes };
        let (tiered, mut next) = (view.start()..view.local_start(), view.local_start());
        let objects = view.tier().from(tiered.start).iter();
        let objects = objects.map_while(|o| piece(o.base..o.end, o.bytes).within(&tiered));
        let segments = view.segments(live).into_iter().filter_map(|segment| {
            let part = piece(segment.offsets, segment.bytes).within(&(next..u64::MAX))?;
            next = part.offsets.end;
            Some(part)
        });
        Ok(objects.chain(segments).collect())
    }

    /// The size and age of the readable records.
    #[boxed]
    pub async fn contents(&self) -> Result<Contents, ReadError> {
        Ok(Contents {
            offsets: self.high_watermark().saturating_sub(self.start_offset()),
            bytes: self.pieces().await?.iter().map(|piece| piece.bytes).sum(),
            oldest_ms: self.oldest_ms().await,
        })
    }

    /// The time from which retention counts the age of the first record, or 0. Downloads nothing.
    async fn oldest_ms(&self) -> u64 {
        let view = self.view();
        if view.start() < view.local_start() {
            let first = view.tier().from(view.start()).first();
            return first.map_or(0, |object| object.oldest_ms.min(object.newest_ms));
        }
        let batches = Box::pin(self.read_segment(view.start(), 1)).await;
        batches.map_or(0, |all| {
            all.first().map_or(u64::MAX, StoredBatch::retention_time_ms)
        })
    }
}

impl Partition {
    /// `None` if the partition has no undo window, or its disk is full.
    async fn holding(&self) -> Option<&PartitionArchive> {
        let archive = self.archive().filter(|_| self.holds())?;
        (!archive.disk.is_full().await).then_some(archive)
    }

    /// Like [`delete_records`](Self::delete_records), through the undo window.
    #[boxed]
    pub async fn hide_records(&self, to: DeleteTo, cause: Cause) -> Result<u64, DeleteError> {
        let Some(archive) = self.holding().await else {
            let stored = self.delete_records(to).await?;
            let archive = self.archive();
            return Ok(stored.max(archive.map_or(0, |archive| archive.view.visible_start(0))));
        };
        let _guard = archive.deleting.lock().await;
        let reader = self.wait_readable().await?;
        let end = to.within(reader.high_watermark())?;
        if let Err(error) = Box::pin(self.hide(archive, end, cause, None)).await {
            self.try_readable()?;
            return Err(DeleteError::Storage(error.to_string().into()));
        }
        Ok(reader.start_offset())
    }

    /// Like [`retain_with`](Self::retain_with), through the undo window. Hides nothing unless the
    /// topic still has the `settings` that gave `retention`, since an undo changes them. Returns the new hold.
    #[boxed]
    pub async fn expire_records(
        &self,
        (retention, settings): (Retention, Guard),
        tiering: Tiering,
        may_roll: bool,
    ) -> Option<Hold> {
        let Some(archive) = self.holding().await else {
            self.retain_with(retention, tiering, may_roll).await;
            return None;
        };
        self.retain_with(Retention::default(), tiering, may_roll)
            .await;
        let _guard = archive.deleting.lock().await;
        let reader = self.try_readable().ok()?;
        let start = reader.start_offset();
        if retention == Retention::default() || start >= reader.high_watermark() {
            return None;
        }
        let hiding = async {
            let (end, scanned) = self.expired(archive, &reader, retention, tiering).await?;
            // An undo may lower the start at any time, and the scan has not judged those records.
            if end <= start || reader.start_offset() < start {
                return Ok((None, scanned));
            }
            let hold = self.hide(archive, end, Cause::Retention(retention), Some(settings));
            anyhow::Ok((hold.await?, scanned))
        };
        let (hold, error) = match Box::pin(hiding).await {
            Ok((hold, scanned)) => (hold, scanned.err().map(anyhow::Error::from)),
            Err(error) => (None, Some(error)),
        };
        if let Some(error) = error.filter(|_| self.try_readable().is_ok()) {
            tracing::warn!(id = %self.id(), %error, "retention failed; the next check retries");
        }
        hold
    }

    /// The start offset after `retention`, and whether the scan for a later one failed.
    async fn expired(
        &self,
        archive: &PartitionArchive,
        reader: &PartitionReader,
        retention: Retention,
        tiering: Tiering,
    ) -> anyhow::Result<(u64, Result<(), ReadError>)> {
        let view = reader.view();
        if tiering.uploads() || view.has_objects() {
            return Ok(archive.expire_tiered(reader, retention).await?);
        }
        let mut start = view.start();
        if start < view.archive().end() {
            let live = match retention.max_bytes {
                Some(_) => reader.live_segments().await?,
                None => Vec::new(),
            };
            let (expired, scanned) = archive.expire(&view, live, reader, retention).await;
            if expired < view.archive().end() {
                return Ok((expired, scanned));
            }
            start = expired;
        }
        let expired = match &reader.live {
            LiveLog::Local(_) => self.local()?.expired_from(retention, start).await?,
            LiveLog::Replicated(log) => log.expired_from(retention, start).await?,
        };
        Ok((expired.max(start), Ok(())))
    }

    async fn hide(
        &self,
        archive: &PartitionArchive,
        end: u64,
        cause: Cause,
        guard: Option<Guard>,
    ) -> anyhow::Result<Option<Hold>> {
        let reader = self.try_readable()?;
        let offsets = reader.start_offset()..end;
        if offsets.is_empty() {
            return Ok(None);
        }
        // A trim is the way past segments that no broker serves, so it goes on without their sizes.
        let pieces = reader.pieces().await.ok();
        let hidden = pieces
            .iter()
            .flatten()
            .filter_map(|piece| piece.within(&offsets));
        let hold = Hold {
            end,
            cause,
            time_ms: archive.clock.latest_ms(),
            at_ms: None,
            span_ms: 0,
            bytes: hidden.map(|piece| piece.bytes).sum(),
            oldest_ms: reader.oldest_ms().await,
            live_bytes: pieces
                .as_ref()
                .map_or(u64::MAX, |all| all.iter().map(Piece::space).sum()),
        };
        // After a power loss the log must still reach its start.
        self.sync().await?;
        let stored = reader.with_held().start_offset();
        let change = if archive.metadata.has(Feature::DeletionTimes) {
            UndoChange::HideTimed
        } else {
            UndoChange::Hide
        };
        let mut operation = Operation::from(change(archive.view.id, stored, hold));
        if let Some(guard) = guard {
            operation = guard.around(operation);
        }
        match archive.metadata.propose(operation).await {
            Err(ProposeError::Rejected(Rejection::Conflict)) => return Ok(None),
            outcome => outcome?,
        };
        self.wake_readers();
        let mut streak = archive.streak.lock();
        streak.record(offsets.clone(), hold.bytes, hold.time_ms);
        tracing::info!(id = %self.id(), before = offsets.start, start = end, %cause,
            "log start offset advanced; `sq topic undo` can bring the records back");
        Ok(Some(hold))
    }

    /// The offset from which this leader has seen only deletions that were alike.
    pub fn repeated_from(&self) -> Option<u64> {
        self.archive()?.streak.lock().repeated_from()
    }

    /// Rolls the active segment, so that it can be deleted without the later records.
    #[boxed]
    pub async fn end_segment(&self) {
        if let Some(partition) = self.as_replicated() {
            partition.log.end_segment();
        } else if let Ok(open) = self.local().and_then(LocalPartition::log_now) {
            open.seal_idle().await;
        }
    }

    /// Deletes the segments that have no stored record left, the active one too.
    #[boxed]
    pub async fn drop_emptied(&self) {
        self.retain_live(Retention::default(), true).await;
        self.wait_for_roll().await;
        self.retain_live(Retention::default(), false).await;
    }
}
