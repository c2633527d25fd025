//! Counts the offsets that were deleted before a group had read them.
//!
//! The count is part of the committed offset, so it outlasts restarts and ends with that offset.
//!
//! Rules:
//! - An offset counts once, however often and by whichever coordinator it is seen. Checked by `an_offset_is_missed_once`.

use std::ops::Range;

use sq_protocol::admin::lag::Rewound;
use sq_protocol::admin::undo::Cause;
use sq_util::quote::quote;

use super::Groups;
use super::context::{Context, TopicPartition};
use super::offsets::{Change, to_records};
use super::record::{Committed, Missed, Run};

/// Of older runs, only the sum is kept.
const MAX_RUNS: usize = 8;
/// A group that is overtaken again and again is logged once in this time.
const LOG_INTERVAL_MS: u64 = 3_600_000;

/// What the leader of a partition has shown.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    pub log_start: u64,
    /// The group's consumer has been sent everything below this, whatever it has committed.
    pub fetched: u64,
    /// No record lies between the group's position and this.
    pub first_record: u64,
    /// From offsets that the consumer asked for in vain, to those at which it went on.
    pub skipped: Vec<Range<u64>>,
}

impl Missed {
    pub fn records(&self) -> u64 {
        let runs = self
            .runs
            .iter()
            .map(|run| run.end.saturating_sub(run.start));
        runs.fold(self.earlier, u64::saturating_add)
    }

    /// The count after `evidence`, for a group that has this committed offset.
    #[must_use]
    pub fn after(mut self, committed: u64, evidence: &Evidence, wall_ms: u64) -> Self {
        let (position, start) = (committed.max(evidence.fetched), evidence.log_start);
        // An undo may have brought records back.
        self.forget_from(position.max(start));
        for skipped in &evidence.skipped {
            if skipped.start < start && skipped.end <= position {
                self.add(skipped.clone(), wall_ms);
            }
        }
        if position < start {
            self.add(position.max(evidence.first_record)..start, wall_ms);
            self.counted_to = self.counted_to.max(start);
        }
        self
    }

    fn add(&mut self, offsets: Range<u64>, wall_ms: u64) {
        let (start, end) = (offsets.start.max(self.counted_to), offsets.end);
        if start >= end {
            return;
        }
        match self.runs.last_mut().filter(|last| last.end == start) {
            Some(last) => last.end = end,
            None => self.runs.push(Run { start, end }),
        }
        if self.runs.len() > MAX_RUNS {
            let oldest = self.runs.remove(0);
            self.earlier = self
                .earlier
                .saturating_add(oldest.end.saturating_sub(oldest.start));
        }
        (self.counted_to, self.time_ms) = (end, wall_ms);
    }

    /// The group is going to read from `offset` on after all.
    fn forget_from(&mut self, offset: u64) {
        self.counted_to = self.counted_to.min(offset);
        self.runs.retain_mut(|run| {
            run.end = run.end.min(offset);
            run.start < run.end
        });
    }
}

impl Committed {
    /// Takes over the count of the offset that it replaces.
    pub(super) fn inherit_missed(&mut self, old: &Self) {
        self.missed.clone_from(&old.missed);
        if let Some(missed) = self.missed.as_mut().filter(|_| self.offset < old.offset) {
            missed.forget_from(self.offset.try_into().unwrap_or(0));
        }
    }
}

impl Groups {
    fn committed(&self, id: &str, key: TopicPartition) -> Option<&Committed> {
        self.by_id.get(id)?.offsets.get(&key)
    }

    /// Stores what the group has missed. Its offsets may be newer than the evidence, but not older.
    pub fn count_missed(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        all: &[(TopicPartition, Evidence)],
    ) {
        let (mut changes, mut records) = (Vec::new(), 0_u64);
        for (key, evidence) in all {
            let Some(old) = self.committed(id, *key) else {
                continue;
            };
            let before = old.missed.as_deref().cloned().unwrap_or_default();
            let offset = old.offset.try_into().unwrap_or(u64::MAX);
            let after = before.clone().after(offset, evidence, cx.wall_ms);
            if cx.wall_ms.saturating_sub(before.time_ms) >= LOG_INTERVAL_MS {
                records += after.records().saturating_sub(before.records());
            }
            if after != before {
                let missed = Some(Box::new(after));
                changes.push((
                    *key,
                    Some(Committed {
                        missed,
                        ..old.clone()
                    }),
                ));
            }
        }
        if records > 0 {
            tracing::warn!(group = ?quote(id), records, "records were deleted before a group had read them; see `sq group describe GROUP`");
        }
        self.store(cx, id, changes);
    }

    /// Moves a group back to offsets that it has missed, and makes its members start from there. Returns those that it has set.
    pub fn rewind(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        mut all: Vec<Rewound>,
    ) -> Vec<Rewound> {
        let mut changes = Vec::new();
        all.retain(|to| {
            let change = cx.topics.named(&to.topic).and_then(|topic| {
                let key = (topic.id, to.partition.cast_signed());
                let mut new = self.committed(id, key)?.clone();
                new.missed.as_mut()?.forget_from(to.offset);
                (new.offset, new.leader_epoch, new.timestamp_ms) =
                    (to.offset.cast_signed(), -1, cx.wall_ms);
                Some((key, Some(new)))
            });
            change.map(|change| changes.push(change)).is_some()
        });
        if !changes.is_empty() {
            self.remove_members(cx, id);
            let offsets = changes
                .iter()
                .zip(&all)
                .map(|((key, _), to)| (*key, Some(to.offset.cast_signed())));
            self.keep_earlier(cx, id, Cause::Reset, offsets);
            let keys: Vec<_> = changes.iter().map(|(key, _)| (*key, u32::MAX)).collect();
            self.store(cx, id, changes);
            self.supersede(cx, id, &keys);
        }
        all
    }

    /// Unlike a commit, it inherits nothing from the offsets that it replaces.
    fn store(&mut self, cx: &mut Context<'_>, id: &str, changes: Vec<Change>) {
        for record in to_records(id, changes.into_iter()) {
            self.replay(record.clone());
            cx.effects.records.push(record);
        }
    }
}
