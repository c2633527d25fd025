//! Switches to a prepared successor.
//!
//! Rules:
//! - A segment ends at its real committed end. The successor's base offset is bound at the switch, because appends go
//!   on until then.
//!   Checked by `a_base_bound_when_the_successor_is_prepared_is_noticed`.
//! - With a successor ready, the switch needs no I/O and no append waits for metadata. The seal commit, rename, index
//!   and manifest update start after the crossing record is written.
//!   Checked by `the_first_append_after_a_switch_costs_what_any_append_costs`.
//! - Under sq-roll's `RollingWriter`, a late successor causes a bounded overrun and then backpressure. A bare
//!   `WalWriter` creates the file on the append path instead, at three syncs rather than one.
//!   Checked by `a_late_successor_causes_overrun_then_a_wait_then_a_retriable_error`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use sq_sim::FileSystem;

use super::prepared::{Preparation, Prepared, Preparer};
use super::{Opens, WalWriter};
use crate::error::{Error, Result};
use crate::wal::config::{Rotation, WalConfig};
use crate::wal::segment::SegmentName;
use crate::wal::state::Segment;

impl<F: FileSystem> WalWriter<F> {
    /// Plans a successor with the given id, or a random one. An id must never be reused.
    pub fn preparation(&self, id: Option<u64>) -> Preparation<F> {
        self.preparer().preparation(id)
    }

    /// Returns a handle that prepares successors without borrowing the writer.
    pub fn preparer(&self) -> Preparer<F> {
        Preparer {
            dir: self.place.dir.clone(),
            header: self.place.header,
            zero_ahead_bytes: self.config.zero_ahead_bytes,
            sync: self.config.sync,
            zeroing: self.config.zeroing.clone(),
            segment_ids: self.config.segment_ids.clone(),
            fs: Arc::clone(&self.background_fs),
            append_fs: Arc::clone(&self.fs),
            backlog: Arc::clone(&self.backlog),
            state: Arc::clone(&self.state),
            reserve: self.config.reserve.clone(),
            deletes: Arc::clone(&self.deletes),
            clock: Arc::clone(&self.clock),
        }
    }

    /// Adopts the segment size, segment age and maximum frame size of `config`. Existing
    /// [`Preparer`]s use the new size for their next file.
    pub fn reconfigure(&mut self, config: &WalConfig) {
        self.config.max_segment_bytes = config.max_segment_bytes;
        self.config.max_segment_age = config.max_segment_age;
        self.config.max_frame_bytes = config.max_frame_bytes;
        let shared = &self.deletes.pool.segment_bytes;
        shared.store(config.max_segment_bytes, Ordering::Relaxed);
    }

    /// Stops the writer from rolling or creating segments itself. It then uses only armed successors and
    /// segments from [`begin`](Self::begin). Without either, appends fail with [`Error::NoSuccessor`].
    pub fn disable_auto_roll(&mut self) {
        self.config.rotation = Rotation::External;
        self.opens = Opens::Caller;
    }

    /// Like [`disable_auto_roll`](Self::disable_auto_roll), but the writer still creates the segment to which it rewrites
    /// the records of a failed sync.
    #[doc(hidden)]
    pub fn roll_only_to_rewrite(&mut self) {
        self.disable_auto_roll();
        self.opens = Opens::CallerOrRewrite;
    }

    /// Creates a segment with this id and makes it active. The caller waits for the file, so use it only
    /// when the log has no active segment.
    ///
    /// # Errors
    /// [`Error::Io`]; the previous segment is unchanged and the call can be retried. `AlreadyExists`
    /// means that the id was [removed](Self::has_removed).
    pub async fn begin(&mut self, id: u64) -> Result<()> {
        if self.has_removed(id) {
            let taken = std::io::ErrorKind::AlreadyExists.into();
            return Err(Error::io("create a segment in", self.dir())(taken));
        }
        self.retire_if_abandoned();
        self.settle_unsynced(true).await?;
        let Some(reserve) = self.config.reserve.clone() else {
            return self.open_segment(id).await;
        };
        Box::pin(self.restore_reserve()).await?;
        let reclaimed = self.reclaimed_bytes();
        let mut opened = self.open_segment(id).await;
        if matches!(&opened, Err(error) if error.is_out_of_space())
            && Box::pin(self.reclaim_for_write(reclaimed)).await
        {
            opened = self.open_segment(id).await;
        }
        if matches!(&opened, Err(error) if error.is_out_of_space()) {
            reserve.give_back().await;
        }
        opened
    }

    /// Whether a truncated or purged segment had this id, which therefore cannot be reused.
    pub fn has_removed(&self, id: u64) -> bool {
        self.deletes.has_removed(id)
    }

    /// Sets the successor for the next roll or [`switch`](Self::switch). Does no I/O.
    ///
    /// # Errors
    /// Returns the successor if one is already armed or it belongs to another writer.
    pub fn arm(&mut self, prepared: Prepared<F>) -> Result<(), Prepared<F>> {
        if self.armed.is_some() || !prepared.is_for(&self.backlog) {
            return Err(prepared);
        }
        self.armed = Some(prepared);
        Ok(())
    }

    /// Takes the armed successor back, if there is one.
    pub fn disarm(&mut self) -> Option<Prepared<F>> {
        self.armed.take()
    }

    /// The id of the armed successor.
    pub fn armed(&self) -> Option<u64> {
        self.armed.as_ref().map(Prepared::id)
    }

    /// Makes the armed successor the active segment. Does no I/O;
    /// [`Maintenance`](crate::wal::Maintenance) finishes the roll.
    ///
    /// Returns `false` if no successor is armed, the active segment is empty, or records are unsynced.
    /// In the last case, call [`sync`](Self::sync) first or use
    /// [`switch_unsynced`](Self::switch_unsynced).
    pub fn switch(&mut self) -> bool {
        self.retire_if_abandoned();
        if self.segment.is_some() && self.segment_is_empty() || self.waits_for_sync() {
            return false;
        }
        self.begin_armed(self.next_offset)
    }

    /// Whether acknowledged records are unsynced.
    fn waits_for_sync(&self) -> bool {
        #[cfg(feature = "mutants")]
        if crate::wal::mutants::lacks(crate::wal::mutants::Guard::SwitchSync) {
            return false;
        }
        !self.is_synced()
    }

    /// Makes the armed successor the active segment, from `base_offset` on.
    pub(super) fn begin_armed(&mut self, base_offset: u64) -> bool {
        let Some(prepared) = self.armed.take() else {
            return false;
        };
        let id = prepared.id();
        let Some((file, origin)) = prepared.into_segment() else {
            return false;
        };
        let name = SegmentName {
            base_offset,
            id: self.is_base_taken(base_offset).then_some(id),
        };
        self.begin_segment(id, name, file, Some(origin));
        true
    }

    /// Whether the plain name for this base offset may be taken. A successor's name is chosen here, before the rename,
    /// so that two segments never compete for one.
    pub(super) fn is_base_taken(&self, base_offset: u64) -> bool {
        let plain = SegmentName {
            base_offset,
            id: None,
        };
        self.last_attempt == Some(base_offset)
            || self.deletes.knows(plain)
            || self.leftover_bases.contains(&base_offset)
            || self.last_segment_from(base_offset).is_some()
    }

    /// The last segment, if it begins at this offset.
    pub(super) fn last_segment_from(&self, base_offset: u64) -> Option<Arc<Segment>> {
        let segments = self.state.segments();
        let last = segments
            .last()
            .filter(|s| s.name.base_offset == base_offset);
        last.cloned()
    }
}
