//! Decides what to fetch for one partition, and what to do with the answer. It does no I/O and reads no clock.
//!
//! A fetch below the local end is a check: its batches are compared with the local ones. A cursor starts with the last
//! batch, goes back there whenever the source may have changed, and goes back to the start to verify everything.
//!
//! Rules:
//! - Never truncate a copy or skip a batch, since the copy may be the only one. If the source differs or is unreadable,
//!   the partition fails.
//!   Checked by `a_source_that_has_changed_fails_the_copy_and_deletes_nothing` and
//!   `an_unreadable_batch_fails_at_its_offset_after_those_before_it`.
//! - Compare the last batch again after any break of the connection, and after a change of either leader. The source
//!   may have been truncated meanwhile.
//!   Checked by `the_copy_ends_up_with_exactly_the_sources_batches`.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;

use super::batch::{self, Copied};
use super::failure::Failure;
use super::outcomes::{self, Lookahead};

/// A new leader of the source may report a lower end for a moment. After this long, it has lost records.
const SHORTER_LIMIT_MS: u64 = 30_000;
/// However short `delete.retention.ms` is, a copy may pause and lag for this long.
const MIN_PAUSE_MS: u64 = 5_000;
const MIN_LAG_MS: u64 = 3_600_000;
/// A copy that was complete this recently has no lag. It is longer than a fetch waits.
const FRESH_MS: u64 = 2_000;
/// After this long without an answer, the source may have any number of new records.
const STALE_MS: u64 = 3_000;
/// The rate is measured over one to two of these.
const RATE_WINDOW_MS: u64 = 5_000;

/// The source's answer for a partition.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    /// From the log start offset to the high watermark.
    pub(crate) offsets: Range<u64>,
    /// The last stable offset.
    pub(crate) stable: u64,
    /// Whether the source may lack the markers of records that it has.
    pub(crate) may_drop_markers: bool,
    pub(crate) records: Bytes,
    /// For a `read_committed` fetch, the producer id and first offset of each aborted transaction.
    pub(crate) aborted: Option<Vec<(i64, u64)>>,
}

/// The local log when the fetch was sent.
#[derive(Clone, Debug)]
pub(crate) struct Local {
    pub(crate) offsets: Range<u64>,
    /// `None` unless the topic is compacted.
    pub(crate) delete_retention_ms: Option<u64>,
    /// The producers with an open transaction.
    pub(crate) open: BTreeSet<i64>,
}

/// What to do with an answer, in this order.
#[derive(Debug)]
pub(crate) struct Plan {
    /// The local offsets to compare, and the source's batches there.
    pub(crate) compared: Range<u64>,
    pub(crate) known: Vec<Copied>,
    /// Contiguous from the local end.
    pub(crate) new: Vec<Copied>,
    pub(crate) delete_before: Option<u64>,
    /// The offsets that the source deleted before they were copied.
    pub(crate) missed: Range<u64>,
    /// Whether the new batches pass a gap that may have held a tombstone or a marker for a record of the copy.
    pub(crate) is_in_doubt: bool,
    /// Where the answer ends.
    pub(crate) next: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    /// The copy is known to match below this offset.
    checked: u64,
    source_start: u64,
    source_end: Option<u64>,
    /// Whether that has ever changed.
    has_grown: bool,
    /// From the source's last stable offset to its end.
    unstable: Range<u64>,
    /// Since when the source has ended where the copy does, without an open transaction.
    quiet_since_ms: Option<u64>,
    shorter_since_ms: Option<u64>,
    /// The copy has everything that the source had at this time.
    complete_at_ms: u64,
    /// Whether that was seen. Until then it is only the time at which this cursor began.
    is_timed: bool,
    /// The end that the source had at a later time.
    goal: Option<(u64, u64)>,
    answered_ms: u64,
    /// For how long nothing was copied before this cursor existed.
    paused_ms: u64,
    /// Whether the source may have had time to remove a tombstone for a value that the copy has.
    is_exposed: bool,
    /// Two earlier times, and the local end at each.
    samples: [(u64, u64); 2],
}

impl Cursor {
    /// `paused_ms` is the age of the last local batch.
    pub(crate) fn new(local_end: u64, paused_ms: u64, now_ms: u64) -> Self {
        Self {
            checked: local_end.saturating_sub(1),
            source_start: 0,
            source_end: None,
            has_grown: false,
            unstable: 0..0,
            quiet_since_ms: None,
            shorter_since_ms: None,
            complete_at_ms: now_ms,
            is_timed: false,
            goal: None,
            answered_ms: now_ms,
            paused_ms,
            is_exposed: false,
            samples: [(now_ms, local_end); 2],
        }
    }

    pub(crate) fn fetch_offset(&self, local: &Range<u64>) -> u64 {
        let first = local.start.max(self.source_start);
        self.checked.min(local.end).max(first)
    }

    pub(super) fn unstable(&self) -> &Range<u64> {
        &self.unstable
    }

    /// Makes the next fetches compare the offsets from `offset` on.
    pub(crate) fn check_from(&mut self, offset: u64) {
        self.checked = self.checked.min(offset);
    }

    /// Takes the source's offsets after it refused a fetch as out of range.
    pub(crate) fn out_of_range(
        &mut self,
        source: &Range<u64>,
        local: &Range<u64>,
        now_ms: u64,
    ) -> Result<(), Failure> {
        self.check_length(local.end, source.end, now_ms)?;
        if source.end >= local.end {
            self.source_start = source.start.min(source.end);
        }
        Ok(())
    }

    fn check_length(&mut self, end: u64, source_end: u64, now_ms: u64) -> Result<(), Failure> {
        let since_ms = self.shorter_since_ms.unwrap_or(now_ms);
        self.shorter_since_ms = (source_end < end).then_some(since_ms);
        if source_end < end && now_ms - since_ms >= SHORTER_LIMIT_MS {
            return Err(Failure::Shorter { end, source_end });
        }
        Ok(())
    }

    /// Takes the answer to a fetch at [`fetch_offset`](Self::fetch_offset). Call [`done`](Self::done) after the plan.
    pub(crate) fn plan(
        &mut self,
        answer: &Answer,
        local: &Local,
        lookahead: &mut Lookahead,
        now_ms: u64,
    ) -> Result<Plan, Failure> {
        let (from, end) = (self.fetch_offset(&local.offsets), local.offsets.end);
        self.observe(answer, local, now_ms)?;
        let (mut known, mut next) = batch::parse(answer.records.clone(), from)?;
        let cut = |batches: &mut Vec<Copied>, len: usize| {
            let first = batches.drain(len..).next();
            first.map(|first| first.offsets.start.max(from))
        };
        // Its transaction has ended since the last answer, and the next fetch asks for the outcome.
        let is_decided = |b: &Copied| b.offsets.end <= answer.stable && b.transaction().is_some();
        if let Some(aborted) = &answer.aborted {
            outcomes::annotate(&mut known, aborted);
        } else if answer.may_drop_markers
            && let Some(len) = known.iter().position(is_decided)
        {
            next = cut(&mut known, len).unwrap_or(next);
        }
        let mut later = known.split_off(known.partition_point(|batch| batch.offsets.start < end));
        if answer.aborted.is_some() && answer.may_drop_markers {
            // Compaction could remove a marker between the search and the copy.
            let len = lookahead.settle(&mut later, next, local.delete_retention_ms.is_none());
            next = cut(&mut later, len).unwrap_or(next);
        }
        later.retain(|batch| !batch.is_unsynced_gap());
        let overlaps = |last: &Copied| last.offsets.end > end && !last.is_unsynced_gap();
        if known.last().is_some_and(overlaps) {
            return Err(Failure::Differs(end));
        }
        // The source has served `from`, so its log starts no later, whatever it reports.
        let start = answer.offsets.start.max(self.source_start).min(from);
        // Without a batch, the start may lie inside one. The copy would then have to begin before it.
        let covered = if next > from || answer.offsets.end == from {
            next
        } else {
            next.min(end)
        };
        let first = later.first().map_or(covered, |first| first.offsets.start);
        let deleted = end..start.min(first).max(end);
        let (mut new, mut at) = (batch::gap(deleted.clone(), false)?, deleted.end);
        for batch in later {
            new.extend(batch::gap(at..batch.offsets.start, true)?);
            at = batch.offsets.end;
            new.push(batch);
        }
        new.extend(batch::gap(at..covered, true)?);
        // A deletion up to the local end leaves no record that a tombstone or a marker could be for.
        if start < end {
            self.check_gaps(&new, answer, local)?;
        }
        let is_late = |limit_ms| !self.is_timed || now_ms - self.complete_at_ms > limit_ms;
        Ok(Plan {
            is_in_doubt: start < end
                && !local.offsets.is_empty()
                && local.delete_retention_ms.is_some_and(is_late)
                && new.iter().any(|batch| batch.is_compacted),
            compared: from..next.min(end).max(from),
            known,
            new,
            delete_before: Some(start.min(covered.max(end)))
                .filter(|start| *start > local.offsets.start && next >= end),
            missed: deleted,
            next,
        })
    }

    /// Fails if the source may have removed something that decides about records which the copy has.
    fn check_gaps(&self, new: &[Copied], answer: &Answer, local: &Local) -> Result<(), Failure> {
        if let Some(batch) = new.iter().find(|b| self.is_exposed && b.is_compacted) {
            return Err(Failure::MayLackTombstone(batch.offsets.start));
        }
        // If markers stay for this long, `is_exposed` covers them too.
        if !answer.may_drop_markers || local.delete_retention_ms >= Some(MIN_LAG_MS) {
            return Ok(());
        }
        let gap = outcomes::gap_in_transaction(new, local.open.clone(), answer.stable);
        gap.map_or(Ok(()), |offset| Err(Failure::MayLackMarker(offset)))
    }

    fn observe(&mut self, answer: &Answer, local: &Local, now_ms: u64) -> Result<(), Failure> {
        let (end, source_end) = (local.offsets.end, answer.offsets.end);
        self.check_length(end, source_end, now_ms)?;
        self.has_grown |= self.source_end.is_some_and(|before| before != source_end);
        if self.source_end.replace(source_end) != Some(source_end) || answer.stable < source_end {
            self.quiet_since_ms = None;
        }
        self.unstable = answer.stable..source_end;
        let paused_ms = std::mem::take(&mut self.paused_ms)
            .saturating_add(now_ms - std::mem::replace(&mut self.answered_ms, now_ms));
        if local.offsets.is_empty() {
            (self.is_exposed, self.is_timed, self.complete_at_ms) = (false, true, now_ms);
        } else if let Some(limit_ms) = local.delete_retention_ms {
            self.is_exposed |= paused_ms > limit_ms.max(MIN_PAUSE_MS)
                || now_ms - self.complete_at_ms > limit_ms.max(MIN_LAG_MS);
        }
        Ok(())
    }

    /// Records that a plan was carried out, and that the local log now ends at `end`.
    pub(crate) fn done(&mut self, next: u64, end: u64) {
        let (source_end, now_ms) = (self.source_end.unwrap_or(u64::MAX), self.answered_ms);
        self.checked = next;
        if end >= source_end {
            (self.complete_at_ms, self.goal, self.is_exposed) = (now_ms, None, false);
            self.is_timed = true;
        } else {
            if let Some((_, at_ms)) = self.goal.take_if(|(goal, _)| *goal <= end) {
                (self.complete_at_ms, self.is_timed) = (self.complete_at_ms.max(at_ms), true);
            }
            self.goal.get_or_insert((source_end, now_ms));
        }
        let is_level = end == source_end && self.unstable.is_empty();
        self.quiet_since_ms = is_level.then(|| self.quiet_since_ms.unwrap_or(now_ms));
        let [_, newer] = self.samples;
        if now_ms - newer.0 >= RATE_WINDOW_MS {
            self.samples = [newer, (now_ms, end)];
        }
    }

    /// Keeps offsets that were skipped rather than copied out of the rate.
    pub(crate) fn skipped(&mut self, offsets: u64) {
        for (_, end) in &mut self.samples {
            *end = end.saturating_add(offsets);
        }
    }

    /// Why the partition cannot be promoted as of the last answer.
    pub(crate) fn obstacle(&self, end: u64, quiet_ms: u64) -> Option<&'static str> {
        Some(match (self.source_end, self.quiet_since_ms) {
            (None, _) => "the source has not answered yet",
            (Some(source_end), _) if source_end > end => "it is behind the source",
            (Some(source_end), _) if source_end < end => "the source is shorter than the copy",
            _ if !self.unstable.is_empty() => "the source has an open transaction",
            _ if self.checked < end => "its records are being compared",
            (_, Some(since_ms)) if self.answered_ms - since_ms >= quiet_ms => return None,
            _ if self.has_grown => "the source has received writes",
            _ => "the source is being watched for writes",
        })
    }

    pub(crate) fn source_end(&self) -> Option<u64> {
        self.source_end
    }

    /// As of the last answer. A lag of 0 holds only while answers keep coming.
    pub(crate) fn lag_records(&self, end: u64, now_ms: u64) -> Option<u64> {
        let is_fresh = now_ms.saturating_sub(self.answered_ms) <= STALE_MS;
        Some(self.source_end?.saturating_sub(end)).filter(|lag| *lag > 0 || is_fresh)
    }

    pub(crate) fn is_timed(&self) -> bool {
        self.is_timed
    }

    /// How long ago the source last had nothing that the copy lacks. Only a lower bound unless it [is timed](Self::is_timed).
    pub(crate) fn lag_ms(&self, now_ms: u64) -> u64 {
        match now_ms.saturating_sub(self.complete_at_ms) {
            ..FRESH_MS if self.goal.is_none() => 0,
            lag_ms => lag_ms,
        }
    }

    pub(crate) fn records_per_second(&self, end: u64, now_ms: u64) -> u64 {
        let [(since_ms, earlier_end), _] = self.samples;
        let records = end.saturating_sub(earlier_end).saturating_mul(1000);
        records / now_ms.saturating_sub(since_ms).max(1)
    }
}
