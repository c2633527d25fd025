//! Decides what a partition needs, from the sizes of its segments.

use std::ops::Range;

use sq_config::CompactionPolicy;
use sq_meta::Tier;
use sq_partition::view::PartitionView;
use sq_replication::LiveSegment;

/// The largest size that an output aims for, and the most that is read for one.
pub(super) const MAX_JOB_BYTES: u64 = 1 << 30;

/// A segment, or the part of a live one that is not archived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Input {
    pub(super) offsets: Range<u64>,
    pub(super) bytes: u64,
    pub(super) deadline_ms: Option<u64>,
    /// An output replaces an archive segment whole.
    pub(super) is_archived: bool,
    pub(super) is_sealed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Work {
    /// Compacts the offsets below `end`.
    Clean { end: u64 },
    /// Rewrites the archive segment with these offsets, which has a deadline that has passed.
    Expire(Range<u64>),
    /// Archives the offsets below `end` unchanged, so that their aborted ranges can be pruned.
    Offload { end: u64 },
    /// Rewrites these offsets without the deleted records of their segment, for a purge.
    Erase(Range<u64>),
    /// Archives these offsets, which only the bucket has and which end where the brokers' copy starts.
    Download(Range<u64>),
    /// Rewrites the damaged archive segment with these offsets.
    Repair(Range<u64>),
}

/// A partition's segments, in order and without gaps.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) inputs: Vec<Input>,
    pub(super) start: u64,
    /// The first dirty offset.
    pub(super) cleaned: u64,
    pub(super) stable_offset: u64,
}

impl Input {
    /// The estimated bytes of the offsets in `part`.
    fn bytes_in(&self, part: &Range<u64>) -> u64 {
        let count = self
            .offsets
            .end
            .min(part.end)
            .saturating_sub(self.offsets.start.max(part.start));
        let all = u128::from(self.offsets.end - self.offsets.start).max(1);
        u64::try_from((u128::from(self.bytes) * u128::from(count)).div_ceil(all))
            .unwrap_or(u64::MAX)
    }
}

impl Layout {
    pub(super) fn new(view: &PartitionView, live: Vec<LiveSegment>, stable_offset: u64) -> Self {
        let (archive, start) = (view.archive(), view.local_start());
        let (mut inputs, mut next) = (Vec::new(), archive.end().max(start));
        for segment in view.segments(live) {
            let mut input = Input {
                offsets: segment.offsets,
                bytes: segment.bytes,
                deadline_ms: segment.archived.and_then(|archived| archived.deadline_ms),
                is_archived: segment.archived.is_some(),
                is_sealed: segment.is_sealed,
            };
            if !input.is_archived {
                if input.offsets.end <= next {
                    continue;
                }
                let offsets = std::mem::replace(&mut next, input.offsets.end)..next;
                (input.bytes, input.offsets) = (input.bytes_in(&offsets), offsets);
            }
            inputs.push(input);
        }
        Self {
            inputs,
            start,
            cleaned: archive.cleaned.max(start),
            stable_offset,
        }
    }

    /// The offsets at which a pass may end, in order.
    pub(super) fn boundaries(&self) -> Vec<u64> {
        let sealed = self.inputs.iter().filter(|input| input.is_sealed);
        let mut ends: Vec<_> = sealed
            .map(|input| input.offsets.end.min(self.stable_offset))
            .collect();
        ends.retain(|end| *end > self.cleaned);
        ends.dedup();
        ends
    }

    pub(super) fn bytes_in(&self, offsets: &Range<u64>) -> u64 {
        self.inputs
            .iter()
            .map(|input| input.bytes_in(offsets))
            .fold(0, u64::saturating_add)
    }

    /// About how much `work` reads.
    pub(super) fn input_bytes(&self, work: &Work, tier: &Tier) -> u64 {
        match work {
            Work::Clean { end } => self.bytes_in(&(self.start..*end)),
            Work::Expire(offsets) | Work::Erase(offsets) => self.bytes_in(offsets),
            // It may have to map the keys of the later objects.
            Work::Repair(offsets) => self.bytes_in(&(offsets.start..offsets.end.max(self.cleaned))),
            Work::Offload { end } => {
                let live = self.inputs.iter().find(|input| !input.is_archived);
                self.bytes_in(&(live.map_or(*end, |first| first.offsets.start)..*end))
            }
            Work::Download(offsets) => {
                let objects = tier.objects.iter();
                let read = objects.filter(|o| o.base < offsets.end && offsets.start < o.end);
                read.map(|object| object.bytes).fold(0, u64::saturating_add)
            }
        }
    }

    /// The work on a compacted partition whose records below `end` are old enough to clean.
    #[expect(clippy::cast_precision_loss, reason = "a ratio needs no exact sizes")]
    pub(super) fn work(
        &self,
        policy: &CompactionPolicy,
        end: u64,
        is_overdue: bool,
        now_ms: u64,
    ) -> Option<Work> {
        let (dirty, all) = (
            self.bytes_in(&(self.cleaned..end)),
            self.bytes_in(&(self.start..end)),
        );
        if end > self.cleaned && (is_overdue || dirty as f64 >= all as f64 * policy.min_dirty_ratio)
        {
            return Some(Work::Clean { end });
        }
        let is_expired = |input: &&Input| input.deadline_ms.is_some_and(|ms| ms <= now_ms);
        Some(Work::Expire(
            self.inputs.iter().find(is_expired)?.offsets.clone(),
        ))
    }

    /// The next part of the live log to archive unchanged. The limit gives other partitions a turn.
    pub(super) fn offload(&self) -> Option<Work> {
        let mut bytes = 0;
        let live = self.inputs.iter().filter(|input| !input.is_archived);
        let last = live.take_while(|input| {
            let fits = bytes < MAX_JOB_BYTES && input.offsets.start < self.stable_offset;
            bytes = input.bytes.saturating_add(bytes);
            fits
        });
        let end = last.last()?.offsets.end.min(self.stable_offset);
        Some(Work::Offload { end })
    }

    /// The rewrite of the segment that ends at `end`, if it is next in turn and has no open transaction.
    pub(super) fn erase(&self, end: u64, stable_offset: u64) -> Option<Work> {
        let input = self.inputs.iter().find(|input| input.offsets.end == end)?;
        let is_next =
            input.is_archived || self.inputs.iter().find(|i| !i.is_archived) == Some(input);
        (is_next && end <= stable_offset).then(|| Work::Erase(input.offsets.clone()))
    }

    /// The inputs that hold `offsets`. A live one is cut at their end, which is a batch's.
    pub(super) fn inputs_in(&self, offsets: &Range<u64>) -> Vec<Input> {
        let overlaps =
            |input: &&Input| input.offsets.start < offsets.end && offsets.start < input.offsets.end;
        let cut = |input: &Input| {
            let mut input = input.clone();
            if !input.is_archived {
                input.offsets.end = input.offsets.end.min(offsets.end);
            }
            input
        };
        self.inputs.iter().filter(overlaps).map(cut).collect()
    }
}

/// The last objects below `local_start`, up to about one segment. A pass must see every old value of a key.
pub(super) fn download(tier: &Tier, local_start: u64, segment_bytes: u64) -> Option<Work> {
    let mut bytes = 0;
    let below = tier
        .objects
        .iter()
        .rev()
        .filter(|object| object.base < local_start);
    let first = below.take_while(|object| {
        let has_room = bytes < segment_bytes.min(MAX_JOB_BYTES);
        bytes = object.bytes.saturating_add(bytes);
        has_room
    });
    let offsets = first.last()?.base.max(tier.start)..local_start;
    (!offsets.is_empty()).then_some(Work::Download(offsets))
}

/// Whether an output is complete, rather than taking `next` too. It ends up between half a segment
/// and one and a half, unless it is the last.
pub(super) fn is_complete(output_bytes: u64, next: &Input, segment_bytes: u64) -> bool {
    output_bytes >= segment_bytes / 2 && output_bytes.saturating_add(next.bytes) > segment_bytes
}
