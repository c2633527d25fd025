//! A partition's tier: the objects in a bucket that hold a copy of its log.
//!
//! The **leader** changes it, one object at a time:
//!
//! 1. It uploads an object under the tier's current sequence number.
//! 2. `Commit` lists the object in place of those that it covers, and raises the number.
//!
//! Invariants:
//! - The listed objects are complete and contiguous, and none changes under its id.
//! - An unlisted object with a lower sequence number can never be listed, so it may be deleted.
//! - While the tier has objects, its start is the partition's.

use std::sync::Arc;

use super::MetaState;
use crate::ids::PartitionId;
use crate::state::outcome::Rejection;

/// The tier of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tier {
    /// The offsets below this are deleted.
    pub start: u64,
    /// The number of commits.
    pub sequence: u64,
    /// The objects, first to last.
    pub objects: Vec<TierObject>,
    /// For a coordinator's log: a copy of the state that it leads to, instead of its records.
    pub state: Option<TierObject>,
}

/// An object of a tier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TierObject {
    /// Random, and new for each attempt.
    pub id: u64,
    /// The tier's sequence number during the upload.
    pub sequence: u64,
    /// Its first offset.
    pub base: u64,
    /// The offset after its last one.
    pub end: u64,
    /// Its size.
    pub bytes: u64,
    /// The number of rows in its index.
    pub blocks: u32,
    /// The largest record timestamp, or -1.
    pub max_timestamp_ms: i64,
    /// When its first batch was appended.
    pub oldest_ms: u64,
    /// The time from which retention counts its age.
    pub newest_ms: u64,
    /// The version of what was copied: a digest of the archive segments, or the end of a coordinator's log.
    pub source: u64,
}

/// A change to a tier. Each is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TierChange {
    /// Raises the start offset and drops the objects below it. Creates the tier if there is none.
    Trim(u64),
    /// Lists an object in place of those within its offsets, and then trims.
    Commit {
        /// The complete object.
        object: TierObject,
        /// The partition's start offset.
        start: u64,
    },
    /// Replaces the copy of a coordinator's state.
    CommitState(TierObject),
    /// Drops all objects, so that the partition starts where the brokers' copy does.
    Clear,
}

/// The cluster's use of its bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backups {
    /// The highest number given to a manifest; 0 before the bucket is used.
    pub manifest: u64,
    /// Whether the bucket has a later manifest, which another copy of this cluster must have written.
    pub is_superseded: bool,
}

impl TierObject {
    /// An object without content.
    pub fn empty(id: u64, sequence: u64, base: u64) -> Self {
        Self {
            id,
            sequence,
            base,
            end: base,
            bytes: 0,
            blocks: 0,
            max_timestamp_ms: -1,
            oldest_ms: 0,
            newest_ms: 0,
            source: 0,
        }
    }

    fn is_valid(&self) -> bool {
        self.base < self.end && self.end <= i64::MAX.unsigned_abs()
    }
}

impl Tier {
    /// The offset after the last object; the start offset if there is none.
    pub fn end(&self) -> u64 {
        self.objects.last().map_or(self.start, |object| object.end)
    }

    /// The start offset of a partition whose brokers have it from `local_start`.
    pub fn partition_start(&self, local_start: u64) -> u64 {
        if self.objects.is_empty() {
            self.start.max(local_start)
        } else {
            self.start
        }
    }

    /// The objects that end after `offset`.
    pub fn from(&self, offset: u64) -> &[TierObject] {
        let first = self.objects.partition_point(|object| object.end <= offset);
        self.objects.get(first..).unwrap_or_default()
    }

    /// Raises the start offset and drops the objects below it.
    pub fn trim(&mut self, start: u64) {
        self.start = self.start.max(start);
        let kept = self.from(self.start).len();
        self.objects.drain(..self.objects.len() - kept);
    }

    /// Whether `new` covers whole objects or follows the last, in a partition that starts at `start`.
    fn fits(&self, new: &TierObject, start: u64) -> bool {
        let is_boundary = |offset| match self.from(offset).first() {
            Some(next) => next.base == offset,
            None => offset == self.end(),
        };
        let start = self.start.max(start);
        new.is_valid()
            && (new.base <= start || is_boundary(new.base))
            && (new.end <= start || new.end > self.end() || is_boundary(new.end))
    }

    pub(super) fn check(&self) -> Result<(), &'static str> {
        let holds_start = |first: &TierObject| (first.base..first.end).contains(&self.start);
        let mut all = self.objects.iter().chain(&self.state);
        if !self.objects.first().is_none_or(holds_start) {
            Err("the first object holds the start offset")
        } else if !self.objects.is_sorted_by(|a, b| a.end == b.base) {
            Err("objects are contiguous")
        } else if !all.all(|object| object.is_valid() && object.sequence < self.sequence) {
            Err("objects have offsets and an earlier sequence number")
        } else if self.start > i64::MAX.unsigned_abs() {
            Err("offsets fit in 63 bits")
        } else {
            Ok(())
        }
    }
}

impl MetaState {
    /// A partition's tier, if an upload was ever begun for it.
    pub fn tier(&self, id: PartitionId) -> Option<&Arc<Tier>> {
        self.tiers.get(&id)
    }

    /// The cluster's use of its bucket.
    pub fn backups(&self) -> Backups {
        self.backups
    }

    /// The offset up to which the archive, the bucket or a hold proves that a partition had records.
    pub fn archived_end(&self, id: PartitionId) -> u64 {
        let archived = self.archive(id).map_or(0, |archive| archive.end());
        let archived = archived.max(self.hidden_end(id));
        archived.max(self.tier(id).map_or(0, |tier| tier.end()))
    }

    /// The highest leader epoch that a partition has, or that a deleted one had.
    pub fn highest_epoch(&self) -> u32 {
        let chains = self.topics.values().flat_map(|topic| &topic.partitions);
        chains
            .map(|chain| chain.epoch)
            .fold(self.features.first_epoch, u32::max)
    }

    pub(super) fn change_backups(&mut self, new: Backups) {
        let manifest = self.backups.manifest.max(new.manifest);
        let new = Backups { manifest, ..new };
        self.revision += u64::from(std::mem::replace(&mut self.backups, new) != new);
    }

    pub(super) fn change_tier(
        &mut self,
        id: PartitionId,
        epoch: u32,
        change: &TierChange,
    ) -> Result<(), Rejection> {
        self.led(id, epoch)?;
        let empty = Tier::default();
        let (tier, exists) = self.tier(id).map_or((&empty, false), |tier| (tier, true));
        let (is_done, is_allowed) = match change {
            TierChange::Trim(start) => (
                exists && *start <= tier.start,
                i64::try_from(*start).is_ok(),
            ),
            TierChange::Commit { object, start } => (
                tier.from(object.base).first() == Some(object)
                    || object.sequence < tier.sequence && object.end <= tier.start,
                self.accepts(tier, object)
                    && tier.fits(object, *start)
                    && i64::try_from(*start).is_ok(),
            ),
            TierChange::CommitState(object) => (
                tier.state.as_ref() == Some(object),
                self.accepts(tier, object) && object.is_valid(),
            ),
            TierChange::Clear => (tier.objects.is_empty() && tier.state.is_none(), true),
        };
        if is_done || !is_allowed {
            return is_done.then_some(()).ok_or(Rejection::Conflict);
        }
        // Changed in place, so that a commit does not copy the list.
        let tier = Arc::make_mut(self.tiers.entry(id).or_default());
        match change {
            TierChange::Trim(start) => tier.trim(*start),
            TierChange::Commit { object, start } => {
                tier.trim(*start);
                if object.end > tier.start {
                    let first = tier.objects.partition_point(|old| old.end <= object.base);
                    let last = tier.objects.partition_point(|old| old.end <= object.end);
                    tier.objects.splice(first..last, [object.clone()]);
                }
            }
            TierChange::CommitState(object) => tier.state = Some(object.clone()),
            TierChange::Clear => (tier.objects, tier.state) = (Vec::new(), None),
        }
        tier.sequence += u64::from(!matches!(change, TierChange::Trim(_)));
        self.revise_tail(id, u64::MAX);
        Ok(())
    }

    fn accepts(&self, tier: &Tier, object: &TierObject) -> bool {
        object.sequence == tier.sequence && tier.sequence < u64::MAX && !self.backups.is_superseded
    }
}
