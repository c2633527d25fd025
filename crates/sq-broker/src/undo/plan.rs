//! Decides when holds end, and which settings an undo must change. Does no I/O.

use std::time::Duration;

use sq_meta::{Cause, Hidden, Hold, PartitionId};
use sq_partition::Piece;
use sq_storage::Retention;

const MIN_SLACK_BYTES: u64 = 64 << 20;
/// An emptied active segment of this size is always rolled. Smaller ones only up to a number.
const WORTH_A_SEGMENT_BYTES: u64 = 8 << 20;
const MAX_SMALL_SEGMENTS: usize = 8;
/// As for repairs, other files count as at most this much of a volume.
const OTHER_FILES_BYTES: u64 = 10 << 30;

/// How often the running time is committed. A hold lasts up to two of these longer than its window.
pub(super) fn tick_ms(window_ms: u64) -> u64 {
    (window_ms / 50).min(600_000)
}

/// Whether a hold of the running time `at_ms` has outlasted its window.
pub(super) fn has_ended(at_ms: Option<u64>, now_ms: u64, window_ms: u64) -> bool {
    window_ms == 0 || at_ms.is_some_and(|at_ms| now_ms.saturating_sub(at_ms) >= window_ms)
}

/// The least time that is left. Up to a tick may have passed since `now_ms`.
pub(crate) fn remaining_ms(at_ms: Option<u64>, now_ms: u64, window_ms: u64) -> u64 {
    let age_ms = |at_ms| now_ms.saturating_sub(at_ms) + tick_ms(window_ms);
    window_ms.saturating_sub(at_ms.map_or(0, age_ms))
}

/// The end of the holds whose window has ended.
pub(super) fn ended_before(hidden: &Hidden, now_ms: u64, window_ms: u64) -> u64 {
    let holds = hidden.holds.iter();
    let ended = holds.take_while(|hold| has_ended(hold.at_ms, now_ms, window_ms));
    ended.last().map_or(hidden.released, |hold| hold.end)
}

/// The largest live size before any of the deletions.
pub(super) fn peak_bytes(hidden: &Hidden) -> u64 {
    hidden
        .holds
        .iter()
        .map(|hold| hold.live_bytes)
        .max()
        .unwrap_or(0)
}

fn slack_bytes(peak_bytes: u64) -> u64 {
    (peak_bytes / 10).max(MIN_SLACK_BYTES)
}

/// Whether a hold has far more than its partition ever had, and so is a sum of routine deletions.
fn is_sum(hold: &Hold) -> bool {
    hold.bytes / 2 >= hold.live_bytes
}

fn took_most(hold: &Hold) -> bool {
    hold.live_bytes / 2 < hold.bytes && !is_sum(hold)
}

/// Whether nobody has asked for a deletion here, and it took little.
pub(super) fn is_routine(hold: &Hold) -> bool {
    match hold.cause {
        Cause::Request => false,
        Cause::Mirror => true,
        Cause::Retention(_) => !took_most(hold),
    }
}

/// Applies the size bound to a partition that stores `pieces`. Returns the offset below which to
/// release, and the bytes that can be appended before the next check.
///
/// A sudden loss or a single trim is exempt, and so is what follows it. Deletions from `repeated_from` on are not sudden.
pub(super) fn size_bound(
    hidden: &Hidden,
    pieces: &[Piece],
    repeated_from: Option<u64>,
) -> (u64, u64) {
    let (cut, room_bytes) = cut_to_bound(hidden, pieces);
    let is_trim = |hold: &Hold| hold.cause == Cause::Request;
    let has_one_trim = hidden.holds.iter().filter(|hold| is_trim(hold)).count() == 1;
    let sudden = hidden.offsets().find(|(offsets, hold)| {
        (took_most(hold) || has_one_trim && is_trim(hold) && !is_sum(hold))
            && repeated_from.is_none_or(|from| offsets.start < from)
    });
    match sudden {
        // Only a later deletion can change this, and that causes a check.
        Some((offsets, _)) if offsets.start <= cut => (offsets.start, u64::MAX),
        _ => (cut, room_bytes),
    }
}

fn cut_to_bound(hidden: &Hidden, pieces: &[Piece]) -> (u64, u64) {
    let from = |start| {
        pieces
            .iter()
            .filter_map(move |p| p.within(&(start..u64::MAX)))
    };
    let space = |start| from(start).map(|piece| piece.space()).sum::<u64>();
    let peak = peak_bytes(hidden).max(space(hidden.end()));
    let (slack, total) = (slack_bytes(peak), space(hidden.released));
    if let Some(room) = peak.saturating_add(slack).checked_sub(total) {
        return (hidden.released, room);
    }
    // Somewhat more than is needed, so that not every append causes a commit.
    let mut excess = total - (peak + slack - slack / 16);
    for piece in from(hidden.released) {
        let (start, end) = (piece.offsets.start, piece.offsets.end);
        if end > hidden.end() {
            let count =
                u128::from(end - start) * u128::from(excess) / u128::from(piece.bytes.max(1));
            let cut = start.saturating_add(count.try_into().unwrap_or(u64::MAX));
            return (cut.min(hidden.end()), slack / 16);
        }
        // Only a whole segment frees any space.
        if piece.space() >= excess {
            return (end, slack / 16);
        }
        excess -= piece.space();
    }
    (hidden.end(), slack / 16)
}

/// Whether to roll the active segment of a partition whose records are all hidden. Otherwise later
/// records would keep it from being deleted.
pub(super) fn is_worth_a_roll(pieces: &[Piece]) -> bool {
    let is_small = |piece: &&Piece| piece.bytes < WORTH_A_SEGMENT_BYTES;
    pieces.last().is_some_and(|last| {
        !is_small(&last) || pieces.iter().filter(is_small).count() <= MAX_SMALL_SEGMENTS
    })
}

/// Whether an expiry of `bytes` took most of a topic, and is not like the one before.
pub(super) fn is_sudden(bytes: u64, last_bytes: u64, left_bytes: u64) -> bool {
    bytes > left_bytes && bytes / 4 >= last_bytes
}

/// The bytes that a volume lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Need {
    /// For the room that repairs and balancing like to have. Only routine expiry gives them.
    pub(super) wanted_bytes: u64,
    /// To stay clear of the disk alert, or for a repair. Every hold gives them.
    pub(super) urgent_bytes: u64,
}

impl Need {
    pub(super) const EVERYTHING: Self = Self {
        wanted_bytes: u64::MAX,
        urgent_bytes: u64::MAX,
    };

    /// Holds leave a quarter and an eighth free, and more while `ahead_bytes` are about to be written.
    pub(super) fn of(
        (total_bytes, free_bytes): (u64, u64),
        stored_bytes: u64,
        ahead_bytes: u64,
    ) -> Self {
        let size = total_bytes.min(stored_bytes + free_bytes + OTHER_FILES_BYTES);
        let lacking = |share: u64| (share + ahead_bytes.min(share)).saturating_sub(free_bytes);
        Self {
            wanted_bytes: lacking(size / 4),
            urgent_bytes: lacking(size / 8),
        }
    }

    pub(super) fn at_least(self, bytes: u64) -> Self {
        Self {
            wanted_bytes: self.wanted_bytes.max(bytes),
            urgent_bytes: self.urgent_bytes.max(bytes),
        }
    }

    pub(super) fn less(self, bytes: u64) -> Self {
        Self {
            wanted_bytes: self.wanted_bytes.saturating_sub(bytes),
            urgent_bytes: self.urgent_bytes.saturating_sub(bytes),
        }
    }

    fn of_rank(self, rank: Rank) -> u64 {
        match rank {
            Rank::RoutineExpiry => self.wanted_bytes,
            Rank::Records | Rank::Topic => self.urgent_bytes,
        }
    }
}

/// What is given up first for space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    RoutineExpiry,
    Records,
    Topic,
}

/// Files on this broker that a release would free.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Victim {
    pub(super) rank: Rank,
    pub(super) at_ms: u64,
    /// For a topic, any of its partitions.
    pub(super) id: PartitionId,
    pub(super) end: u64,
    pub(super) bytes: u64,
}

impl Victim {
    /// The segment that ends at `end`. It can go only together with everything before it.
    pub(super) fn segment(id: PartitionId, hidden: &Hidden, end: u64, bytes: u64) -> Self {
        let (mut rank, mut at_ms) = (Rank::RoutineExpiry, 0);
        for (_, hold) in hidden
            .offsets()
            .take_while(|(offsets, _)| offsets.start < end)
        {
            if !matches!(hold.cause, Cause::Retention(_)) || took_most(hold) {
                rank = Rank::Records;
            }
            at_ms = hold.at_ms.unwrap_or(u64::MAX);
        }
        Self {
            rank,
            at_ms,
            id,
            end,
            bytes,
        }
    }
}

/// The first of the `victims` that together meet the need. None if all would make no difference.
pub(super) fn choose(mut victims: Vec<Victim>, need: Need, free_bytes: u64) -> Vec<Victim> {
    victims.retain(|victim| victim.bytes > 0 && need.of_rank(victim.rank) > 0);
    if victims.iter().map(|victim| victim.bytes).sum::<u64>() <= free_bytes / 100 {
        return Vec::new();
    }
    victims.sort_unstable();
    let mut gained_bytes = 0;
    victims.retain(|victim| {
        let is_needed = gained_bytes < need.of_rank(victim.rank);
        gained_bytes += if is_needed { victim.bytes } else { 0 };
        is_needed
    });
    // A small topic stays if a larger one has to go in any case.
    victims.retain(|victim| {
        let is_spared =
            victim.rank == Rank::Topic && gained_bytes - victim.bytes >= need.urgent_bytes;
        gained_bytes -= if is_spared { victim.bytes } else { 0 };
        !is_spared
    });
    victims
}

/// Records that an undo brings back.
#[derive(Clone, Copy, Debug)]
pub(super) struct Returning {
    /// `None` for a deleted topic.
    pub(super) cause: Option<Cause>,
    pub(super) oldest_ms: u64,
    /// The most that their partition may have with them.
    pub(super) partition_bytes: u64,
}

/// The most that a partition has with all that is hidden.
pub(super) fn bound_bytes(hidden: &Hidden) -> u64 {
    if hidden
        .holds
        .iter()
        .any(|hold| took_most(hold) || hold.cause == Cause::Request)
    {
        return u64::MAX;
    }
    let peak = peak_bytes(hidden);
    peak.saturating_add(slack_bytes(peak))
}

/// The `limits` that would soon expire any of the `records` again.
pub(super) fn limits_to_lift(limits: Retention, records: &[Returning], now_ms: u64) -> Retention {
    // Their leader's clock may differ from this one, so limits that have expired them once count in any case.
    let causes = || {
        records.iter().filter_map(|r| match r.cause? {
            Cause::Retention(limits) => Some(limits),
            _ => None,
        })
    };
    let max_age = limits.max_age.filter(|limit| {
        let soon = (*limit / 10).clamp(Duration::from_mins(5), Duration::from_hours(1));
        let age = |r: &Returning| Duration::from_millis(now_ms.saturating_sub(r.oldest_ms));
        records.iter().any(|r| age(r).saturating_add(soon) > *limit)
            || causes().any(|cause| cause == limits && cause.max_bytes.is_none())
    });
    let max_bytes = limits
        .max_bytes
        .filter(|limit| records.iter().any(|r| r.partition_bytes > *limit));
    Retention { max_bytes, max_age }
}
