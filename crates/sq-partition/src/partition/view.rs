//! Where a partition's records are at one moment.
//!
//! ```text
//!   start           local start             archive end          high watermark
//!     | tier only        | archive                | live log            |
//!     | tier . . . . . . . . . . . . . . . . . . . . . . . . . |
//! ```
//!
//! A client's view starts after the records that the undo window holds.
//!
//! Records reach their new store in the metadata before they leave the old one. So if a store lacks
//! what a view expects there, either a newer view differs, or the store is damaged.

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::{Arc, LazyLock};

use sq_meta::{Archive, Archived, MetaState, PartitionId, Tier};
use sq_replication::LiveSegment;

use super::StoredBatch;
use super::outdated::is_outdated;

static NO_ARCHIVE: LazyLock<Archive> = LazyLock::new(Archive::default);
static NO_TIER: LazyLock<Tier> = LazyLock::new(Tier::default);

/// The live log's start, and the archive and tier of one metadata state.
#[derive(Clone, Debug)]
pub struct PartitionView {
    live_start: u64,
    hidden_end: u64,
    archive: Option<Arc<Archive>>,
    tier: Option<Arc<Tier>>,
}

/// The store to ask first for an offset. The bucket may have a [copy](PartitionView::copy).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Store<'a> {
    Tier,
    Archive(&'a Archived),
    Live,
    /// None: an operator has accepted the loss of the files.
    Lost,
}

/// The bucket's copy of offsets that the brokers should have.
#[derive(Clone, Debug)]
pub struct BucketCopy {
    /// Within one object and one archive segment.
    pub offsets: Range<u64>,
    /// Otherwise it predates a pass, and may hold values whose tombstones the brokers have removed.
    pub is_exact: bool,
}

/// A segment on the brokers.
#[derive(Clone, Debug)]
pub struct LocalSegment<'a> {
    /// These may include deleted offsets, and in the first live segment archived ones.
    pub offsets: Range<u64>,
    pub bytes: u64,
    pub is_sealed: bool,
    /// `None` in the live log.
    pub archived: Option<&'a Archived>,
}

impl PartitionView {
    /// The view of a log without metadata.
    pub(super) fn live_only(live_start: u64) -> Self {
        Self {
            live_start,
            hidden_end: 0,
            archive: None,
            tier: None,
        }
    }

    /// `live_start` must be read before `state`, because it moves only after the metadata has.
    pub(super) fn new(
        mut live_start: u64,
        state: &MetaState,
        id: PartitionId,
        is_replicated: bool,
    ) -> Self {
        let tier = state.tier(id).cloned();
        // A replicated log's reads follow the metadata at once, and its published start later.
        // Meanwhile the records must come from the tier.
        if is_replicated && tier.is_some() {
            live_start = live_start.max(state.partition(id).map_or(0, |chain| chain.log_start));
        }
        Self {
            live_start,
            hidden_end: state.hidden_end(id),
            archive: state.archive(id).cloned(),
            tier,
        }
    }

    /// The undo window hides the offsets below this.
    pub(super) fn hidden_end(&self) -> u64 {
        self.hidden_end
    }

    /// The view of everything that is stored.
    pub(super) fn with_held(self) -> Self {
        Self {
            hidden_end: 0,
            ..self
        }
    }

    /// Empty if the partition has none.
    pub fn archive(&self) -> &Archive {
        self.archive.as_deref().unwrap_or(&NO_ARCHIVE)
    }

    /// Empty if the partition has none.
    pub fn tier(&self) -> &Tier {
        self.tier.as_deref().unwrap_or(&NO_TIER)
    }

    pub fn has_objects(&self) -> bool {
        !self.tier().objects.is_empty()
    }

    /// The first readable offset.
    pub fn start(&self) -> u64 {
        let on_brokers = self.archive().partition_start(self.live_start);
        self.tier().partition_start(on_brokers).max(self.hidden_end)
    }

    /// The first offset that a read finds on the brokers.
    pub fn local_start(&self) -> u64 {
        let on_brokers = self.archive().partition_start(self.live_start);
        on_brokers.max(self.start())
    }

    /// The store of `offset`, and the offsets from there that it has too. They also end where the
    /// tier does in the live log. `None` if the offset is deleted.
    pub(crate) fn store(&self, offset: u64) -> Option<(Store<'_>, Range<u64>)> {
        let (local_start, tier_end) = (self.local_start(), self.tier().end());
        let (store, end) = match self.archive().from(offset).first() {
            _ if offset < self.start() => return None,
            _ if offset < local_start.min(tier_end) => (Store::Tier, local_start.min(tier_end)),
            _ if offset < local_start => (Store::Lost, local_start),
            Some(segment) => (Store::Archive(segment), segment.sealed.end),
            None if offset < self.live_start => (Store::Lost, self.live_start),
            None if offset < tier_end => (Store::Live, tier_end),
            None => (Store::Live, u64::MAX),
        };
        Some((store, offset..end))
    }

    /// The bucket's copy of the offsets from `offset` on.
    ///
    /// A pass outdates a whole object with the first of its segments that it replaces. An `earlier`
    /// version of the archive can show that the object still matches the others.
    pub fn copy(&self, offset: u64, earlier: Option<&Archive>) -> Option<BucketCopy> {
        let (tier, archive) = (self.tier(), self.archive());
        let object = tier.from(offset).first()?;
        let segment = |archive: &Archive| Some(archive.from(offset).first()?.sealed.segment.id);
        let matches = |version: &Archive| {
            segment(version) == segment(archive) && !is_outdated(object, tier, version)
        };
        let (store, offsets) = self.store(offset)?;
        Some(BucketCopy {
            offsets: offset..offsets.end.min(object.end),
            is_exact: !matches!(store, Store::Archive(_))
                || offset >= archive.cleaned
                || matches(archive)
                || earlier.is_some_and(matches),
        })
    }

    /// Whether the brokers' `batch`, read at `offset`, stands for lost records that the bucket may
    /// have. The empty batches of the archive are compaction's, and a mirror marks those that it copies.
    pub(crate) fn is_lost(&self, batch: &StoredBatch, offset: u64) -> bool {
        let uploaded = || self.archive().end().max(self.local_start())..self.tier().end();
        batch.is_empty()
            && batch.header().is_some_and(|header| header.is_loss())
            && uploaded().contains(&batch.base_offset.max(offset))
    }

    /// No record in the archive or the tier from `offset` on has a later timestamp.
    pub(crate) fn max_timestamp_ms(&self, offset: u64) -> Option<i64> {
        let (segments, objects) = (self.archive().from(offset), self.tier().from(offset));
        let archived = segments.iter().map(|segment| segment.max_timestamp_ms);
        archived
            .chain(objects.iter().map(|object| object.max_timestamp_ms))
            .max()
    }

    /// The archive's segments, and then those of the `live` log that reach beyond them, without hidden ones.
    pub fn segments(&self, live: Vec<LiveSegment>) -> Vec<LocalSegment<'_>> {
        let archive = self.archive();
        let archived = archive.segments.iter().map(|segment| LocalSegment {
            offsets: segment.sealed.base..segment.sealed.end,
            bytes: segment.bytes,
            is_sealed: true,
            archived: Some(segment),
        });
        let live = live.into_iter().filter(|s| s.offsets.end > archive.end());
        let live = live.map(|segment| LocalSegment {
            offsets: segment.offsets,
            bytes: segment.bytes,
            is_sealed: segment.is_sealed,
            archived: None,
        });
        let is_shown =
            |s: &LocalSegment<'_>| self.hidden_end == 0 || s.offsets.end > self.hidden_end;
        archived.chain(live).filter(is_shown).collect()
    }

    /// Whether records may have left the brokers' files in which `before` expects them, for
    /// another store.
    pub(super) fn has_moved_since(&self, before: &Self) -> bool {
        let is_tiered = self.has_objects() || before.has_objects();
        self.archive.as_ref().map(Arc::as_ptr) != before.archive.as_ref().map(Arc::as_ptr)
            || is_tiered && self.live_start != before.live_start
    }

    /// Whether objects may have been added, replaced or deleted.
    pub(super) fn has_other_objects_than(&self, before: &Self) -> bool {
        self.tier.as_ref().map(Arc::as_ptr) != before.tier.as_ref().map(Arc::as_ptr)
    }
}
