//! Read access to the committed batches of a partition, from whichever store has them.
//!
//! 1. Take a [`PartitionView`], and ask the store that it names.
//! 2. If the brokers' copy is unreadable or lost, ask the bucket.
//! 3. If the records have moved meanwhile, start again.
//!
//! Invariant: a read reports damage only if every store that should have the offset does.

mod aborted;
mod damage;
mod lookup;

use std::ops::Range;
use std::sync::Arc;

use sq_replication::LiveSegment;

use super::archive::{PartitionArchive, entry};
use super::live::LiveLog;
use super::state::SharedState;
use super::view::{PartitionView, Store};
use super::{ReadError, StoredBatch};

/// Reads between the log start offset and the high watermark. Cheap to clone.
///
/// Take a new reader for each request: once leadership is lost, reads fail and offsets stop moving.
#[derive(Clone, Debug)]
pub struct PartitionReader {
    pub(super) live: LiveLog,
    pub(super) state: SharedState,
    pub(super) archive: Option<Arc<PartitionArchive>>,
    /// Set on a broker that does not lead. It stands in for `state`, which only the leader keeps.
    pub(super) followed: Option<super::followed::Bounds>,
    pub(super) sees_held: bool,
}

/// A reader that also sees what the undo window holds. Work that decides what is stored requires one.
#[derive(Debug)]
pub struct StoredReader(PartitionReader);

impl StoredReader {
    /// What clients see.
    pub fn without_held(self) -> PartitionReader {
        PartitionReader {
            sees_held: false,
            ..self.0
        }
    }
}

impl std::ops::Deref for StoredReader {
    type Target = PartitionReader;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// Whether a success needs the stores to have stayed in place.
#[derive(Clone, Copy, PartialEq)]
enum Access {
    Read,
    /// A search passes over records that have moved, without an error.
    Search,
}

impl PartitionReader {
    pub fn view(&self) -> PartitionView {
        let (live_start, is_replicated) = (
            self.live.start_offset(),
            matches!(self.live, LiveLog::Replicated(_)),
        );
        match &self.archive {
            Some(archive) if self.sees_held => {
                archive.view.stores(live_start, is_replicated).with_held()
            }
            Some(archive) => archive.view.stores(live_start, is_replicated),
            None => PartitionView::live_only(live_start),
        }
    }

    /// A reader that also sees what the undo window holds. It must serve no client.
    pub fn with_held(self) -> StoredReader {
        StoredReader(Self {
            sees_held: true,
            ..self
        })
    }

    /// The first readable offset. It may lie inside a batch.
    pub fn start_offset(&self) -> u64 {
        let known_to_leader = self.followed.map_or(0, |bounds| bounds.start);
        self.view().start().max(known_to_leader)
    }

    /// The first offset that a read finds on the brokers.
    pub fn local_start_offset(&self) -> u64 {
        self.view().local_start()
    }

    pub fn live_start_offset(&self) -> u64 {
        self.live.start_offset()
    }

    /// The offset after the last committed record.
    pub fn high_watermark(&self) -> u64 {
        self.live.high_watermark()
    }

    /// The offset below which every transaction has ended, within the readable offsets `start..end`.
    pub fn stable_offset(&self, start: u64, end: u64) -> u64 {
        let own = || self.state.lock().stable_offset();
        let stable = self.followed.map_or_else(own, |bounds| bounds.stable);
        stable.max(start).min(end)
    }

    /// The size of the standalone log. Zero in a cluster, where `Replicator::sizes` reports replicas.
    pub fn size_bytes(&self) -> u64 {
        if matches!(self.live, LiveLog::Replicated(_)) {
            return 0;
        }
        let view = self.view();
        let archived = view.archive().from(view.start()).iter();
        let archived = archived.map(|segment| segment.bytes);
        archived.fold(self.live.size_bytes(view.hidden_end()), u64::saturating_add)
    }

    pub async fn live_segments(&self) -> Result<Vec<LiveSegment>, ReadError> {
        self.live.segments().await
    }

    /// Whether a read at `offset` needs another broker.
    pub fn is_remote(&self, offset: u64) -> bool {
        matches!(&self.live, LiveLog::Replicated(log) if log.is_remote(offset))
    }

    /// Whether a read may need the bucket.
    pub fn has_objects(&self) -> bool {
        self.view().has_objects()
    }

    /// Whether a read at `offset` has to wait for the bucket.
    pub fn needs_download(&self, offset: u64) -> bool {
        let view = self.view();
        matches!(view.store(offset), Some((Store::Tier, _)))
            && self
                .stores()
                .is_ok_and(|stores| !stores.is_cached(view.tier(), offset))
    }

    /// The offset after the last record in the bucket, if that has any.
    pub fn tiered_end(&self) -> Option<u64> {
        self.view().tier().objects.last().map(|last| last.end)
    }

    /// Reads whole batches up to `max_bytes`, starting with the first that ends after `offset`.
    /// Returns at least one batch unless `offset` is the high watermark.
    ///
    /// # Errors
    /// The offset is out of range or the log cannot be read.
    pub async fn read(&self, offset: u64, max_bytes: usize) -> Result<Vec<StoredBatch>, ReadError> {
        let mut batches = match self.read_segment(offset, max_bytes).await {
            Err(error) if error.awaits_repair() => {
                Box::pin(self.read_after_repair(offset, max_bytes)).await?
            }
            read => read?,
        };
        // kafkajs stalls on a response without a new record, so the read goes on until it has one.
        let is_spent = |batch: &StoredBatch| entry::may_lack_records_from(batch, offset);
        while batches.iter().all(is_spent)
            && let Some(next) = batches.last().map(|last| last.end_offset)
        {
            match Box::pin(self.read_segment(next, 1)).await {
                Ok(more) if !more.is_empty() => batches.extend(more),
                // The next read reports an error.
                _ => break,
            }
        }
        Ok(batches)
    }

    /// Reads from one segment or object.
    pub async fn read_segment(
        &self,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let read = self.with_view(Access::Read, |view| self.read_any(view, offset, max_bytes));
        let read = read.await;
        if self.sees_held
            && let (Err(ReadError::Damaged(_)), Some(archive)) = (&read, &self.archive)
        {
            *archive.blocked_at.lock() = Some(offset);
        }
        read
    }

    /// Repeats `attempt` until its outcome does not stem from a move of the records.
    async fn with_view<T, A: Future<Output = Result<T, ReadError>>>(
        &self,
        access: Access,
        attempt: impl Fn(PartitionView) -> A,
    ) -> Result<T, ReadError> {
        loop {
            let view = self.view();
            let outcome = attempt(view.clone()).await;
            let is_damage = match &outcome {
                Ok(_) if access == Access::Read => return outcome,
                Ok(_) => false,
                Err(error) => error.is_damage() || error.awaits_repair(),
            };
            let is_outdated = || {
                let now = self.view();
                now.has_moved_since(&view) || is_damage && now.has_other_objects_than(&view)
            };
            if is_damage && !view.archive().segments.is_empty() && !is_outdated() {
                // Another broker may have applied the change first, and deleted its replica.
                Box::pin(self.stores()?.catch_up()).await;
            }
            if !is_outdated() {
                return outcome;
            }
        }
    }

    async fn read_any(
        &self,
        view: PartitionView,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let failure = match self.read_store(&view, offset, max_bytes).await {
            Ok(mut batches) => match batches.iter().position(|b| view.is_lost(b, offset)) {
                Some(0) => None,
                intact => {
                    batches.truncate(intact.unwrap_or(usize::MAX));
                    return Ok(batches);
                }
            },
            Err(error) => Some(error),
        };
        let offsets = self.fall_back(&view, offset, failure.as_ref())?;
        let read = Box::pin(self.stores()?.read_tier(view.tier(), offsets, max_bytes)).await;
        read.map_err(|error| error.after(failure.as_ref()))
    }

    /// Reads from the first store of `offset` alone.
    async fn read_store(
        &self,
        view: &PartitionView,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        match view.store(offset).ok_or(ReadError::OutOfRange(offset))? {
            (Store::Live, _) => self.live.read(offset, max_bytes).await,
            (Store::Archive(_), _) => {
                Box::pin(self.stores()?.read(view.archive(), offset, max_bytes)).await
            }
            (Store::Tier, offsets) => {
                Box::pin(self.stores()?.read_tier(view.tier(), offsets, max_bytes)).await
            }
            (Store::Lost, offsets) => Ok(vec![entry::gap(offsets, -1, 0)]),
        }
    }

    /// The offsets from `offset` on that the bucket can serve after the brokers' `failure`, or in
    /// place of their gap.
    fn fall_back(
        &self,
        view: &PartitionView,
        offset: u64,
        failure: Option<&ReadError>,
    ) -> Result<Range<u64>, ReadError> {
        let error = || failure.cloned().unwrap_or(ReadError::OutOfRange(offset));
        let is_move = matches!(
            failure,
            Some(ReadError::OutOfRange(_) | ReadError::NotLeader)
        );
        if is_move || !(view.local_start()..view.tier().end()).contains(&offset) {
            return Err(error());
        }
        let (stores, is_damage) = (self.stores()?, failure.is_some_and(ReadError::is_damage));
        if is_damage && let Some((Store::Archive(segment), _)) = view.store(offset) {
            stores.report_damage(segment);
        }
        match view.copy(offset, stores.uploaded_version().as_deref()) {
            Some(copy) if copy.is_exact => Ok(copy.offsets),
            _ if is_damage => Err(ReadError::AwaitsRepair),
            _ => Err(error()),
        }
    }

    /// Reaches the archive and the tier. A view lists neither for a log without metadata.
    fn stores(&self) -> Result<&PartitionArchive, ReadError> {
        self.archive.as_deref().ok_or(ReadError::NotLeader)
    }
}
