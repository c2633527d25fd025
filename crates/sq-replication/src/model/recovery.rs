//! Decides what a recovery keeps of a partition's open segments, and where the log continues.

use std::collections::BTreeSet;
use std::ops::Range;

use sq_meta::failover::Decision;
use sq_meta::{BrokerId, Ends, Kept, Partition, Segment};
use sq_storage::wal::MAX_UNSYNCED_OFFSETS;

use super::entry::StateSnapshot;
use super::messages::{Extent, ReplicaError, Response};

/// The offsets left unused after the last known one. That is more than a lost segment held, so no
/// offset gets a second record.
pub(crate) const SKIPPED_OFFSETS: u64 = 2_000_000_000;

/// A broker's answer to a fence.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) segment: u64,
    pub(crate) broker: BrokerId,
    pub(crate) reply: Result<Response, ReplicaError>,
}

/// The brokers that may still have an intact replica.
pub(crate) fn silent_brokers(answers: &[Answer]) -> BTreeSet<BrokerId> {
    let is_silent =
        |answer: &&Answer| !matches!(answer.reply, Ok(_) | Err(ReplicaError::Damaged(_)));
    answers.iter().filter(is_silent).map(|a| a.broker).collect()
}

/// Whether each open segment without an intact replica has only unverified ones. Their brokers or their topic have
/// accepted the loss, so a recovery needs no further consent.
pub(crate) fn is_loss_accepted(chain: &Partition, answers: &[Answer]) -> bool {
    let mut is_any_lost = false;
    for segment in chain.open_segments() {
        let own = answers.iter().filter(|a| a.segment == segment.id.0);
        let extents: Vec<_> = own.map(|a| a.reply.as_ref().ok()?.extent).collect();
        if extents.iter().flatten().any(|extent| !extent.damaged) {
            continue;
        }
        if extents.is_empty() || !extents.iter().all(|e| e.is_some_and(|e| e.is_unverified)) {
            return false;
        }
        is_any_lost = true;
    }
    is_any_lost
}

#[derive(Debug)]
pub(crate) struct Plan<'a> {
    /// The open segments are sealed here, and the new one starts.
    pub(crate) start: u64,
    /// The newest state snapshot that describes no lost record.
    pub(crate) snapshot: StateSnapshot,
    /// The offsets that some replica of each open segment claims to hold, from the segment's base.
    pub(crate) remains: Vec<(&'a Segment, Range<u64>)>,
    /// The offset of the next append.
    pub(crate) next: u64,
    /// Each open segment has a replica that lacks nothing but entries that it had yet to sync.
    is_bounded: bool,
}

impl<'a> Plan<'a> {
    pub(crate) fn new(chain: &'a Partition, archive_end: u64, answers: &[Answer]) -> Self {
        let responses = || answers.iter().flat_map(|answer| &answer.reply);
        let extents = |segment: &Segment| -> Vec<Extent> {
            let own = answers.iter().filter(|a| a.segment == segment.id.0);
            own.filter_map(|a| a.reply.as_ref().ok()?.extent).collect()
        };
        let held = |extents: &[Extent], base: u64| {
            let ends = extents.iter().map(|e| e.end_offset(base));
            base..ends.fold(base, u64::max)
        };
        let active = extents(&chain.active.segment);
        let mut first = held(&active, chain.active.base);
        let second = chain.prepared.as_ref().map(|segment| {
            let extents = extents(segment);
            // A damaged replica does not know its base. After a wrong guess, nothing of it is read.
            let base = extents.iter().find_map(|e| e.base).unwrap_or(first.end);
            let base = base.max(first.start);
            first.end = first.end.min(base);
            (segment, held(&extents, base))
        });
        let committed = active
            .iter()
            .map(|e| e.high_watermark.min(e.end_offset(first.start)));
        let mut start = committed.fold(first.start, u64::max).min(first.end);
        let snapshots = || responses().flat_map(|response| &response.snapshot);
        let is_bounded = chain.open_segments().all(|segment| {
            let is_sound = |e: &Extent| !e.damaged || e.lacks_only_unsynced;
            extents(segment).iter().any(is_sound)
        });
        if is_bounded {
            // A snapshot is stored after the sync of its entries, which may not tell that they were committed.
            let next = second.iter().find(|(_, next)| next.start == first.end);
            let end = next.map_or(first.end, |(_, next)| next.end);
            let offsets = snapshots().map(|snapshot| snapshot.offset);
            start = offsets
                .filter(|offset| *offset <= end)
                .fold(start, u64::max);
        }
        let remains: Vec<_> = [(&chain.active.segment, first)]
            .into_iter()
            .chain(second)
            .collect();

        let known = snapshots()
            .map(|snapshot| snapshot.offset)
            .chain(responses().filter_map(|r| Some(r.extent?.high_watermark)))
            .chain(remains.iter().map(|(_, offsets)| offsets.end))
            .fold(chain.log_start.max(archive_end), u64::max);
        let snapshot = snapshots()
            .filter(|snapshot| snapshot.offset <= start)
            .max_by_key(|snapshot| snapshot.offset);
        Self {
            start,
            snapshot: snapshot.cloned().unwrap_or_default(),
            remains,
            next: known.saturating_add(if is_bounded {
                MAX_UNSYNCED_OFFSETS
            } else {
                SKIPPED_OFFSETS
            }),
            is_bounded,
        }
    }

    /// The plan as a failover that keeps no tail.
    pub(crate) fn decision(&self) -> Decision {
        let (end, successor) = (self.start, self.remains.get(1));
        let base = successor.map(|(_, offsets)| offsets.start);
        let base = base.filter(|base| *base < end);
        Decision {
            ends: Ends {
                active_end: base.unwrap_or(end),
                successor: base.map(|base| Kept { base, end }),
            },
            tail: end..end,
            successor_from: base,
            active_holders: Vec::new(),
            successor_holders: Vec::new(),
            damaged: Vec::new(),
        }
    }

    /// Whether a gap can stand only for entries that were not synced, and not for damage.
    pub(crate) fn is_unsynced(&self, gap: &Range<u64>) -> bool {
        let held = || self.remains.iter().map(|(_, offsets)| offsets);
        self.is_bounded
            && held().any(|held| held.end == gap.start)
            && (gap.end == self.next || held().any(|held| held.start == gap.end))
    }
}
