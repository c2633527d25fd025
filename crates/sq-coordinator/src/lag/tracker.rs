//! Follows the positions of the groups of one broker over time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use sq_protocol::admin::lag::{Basis, GroupLag, Trend};
use uuid::Uuid;

use super::facts::{Facts, Fetch, PartitionFacts, TopicFacts};
use super::fetches;
use super::messages::{Answer, Found, Log};
use super::survey::{Row, Survey};
use crate::group::GroupSummary;

/// The least time between two samples.
pub const SAMPLE_INTERVAL_MS: u64 = 5_000;
const MAX_SAMPLES: usize = 16;
/// A shorter time may hold no commit of a healthy consumer.
const MIN_TREND_MS: u64 = 9_000;
/// The longest stall that may pass for a commit interval.
const MAX_USUAL_STALL_MS: u64 = 600_000;
/// A consumer without membership counts as running for this long after a commit, or for two of its intervals.
const SELF_ASSIGNED_MS: u64 = 70_000;

#[derive(Debug, Default)]
pub struct Tracker(BTreeMap<String, BTreeMap<(Uuid, u32), History>>);

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    at_ms: u64,
    position: u64,
    fetched: u64,
    end: u64,
}

/// One group in one partition.
#[derive(Debug, Default)]
struct History {
    /// Oldest first.
    samples: VecDeque<Sample>,
    position: u64,
    /// The samples from this time on are those of the present owner.
    owner: (Option<String>, u64),
    advanced_at_ms: Option<u64>,
    stalled_since_ms: Option<u64>,
    usual_stall_ms: u64,
    /// The last read at the position, and when one was last wanted and made.
    found: Option<Found>,
    read_at_ms: Option<u64>,
}

impl History {
    fn is_self_assigned(&self, now_ms: u64) -> bool {
        let limit_ms = SELF_ASSIGNED_MS.max(2 * self.usual_stall_ms);
        self.advanced_at_ms
            .is_some_and(|at| now_ms <= at + limit_ms)
    }

    fn record(&mut self, now: Sample, owner: Option<&str>) {
        if now.position < self.position {
            self.samples.clear();
        }
        if self.samples.is_empty() || self.owner.0.as_deref() != owner {
            self.owner = (owner.map(str::to_owned), now.at_ms);
            (self.advanced_at_ms, self.stalled_since_ms) = (None, None);
        } else if now.position > self.position {
            let since_ms = self.stalled_since_ms.take();
            let earlier = self.samples.iter().rev().nth(1);
            if earlier.is_some_and(|earlier| now.position >= earlier.end) {
                let stall_ms = since_ms.map_or(0, |since| now.at_ms.saturating_sub(since));
                let usual_ms = stall_ms.max(self.usual_stall_ms * 3 / 4);
                self.usual_stall_ms = usual_ms.min(MAX_USUAL_STALL_MS);
            }
            self.advanced_at_ms = Some(now.at_ms);
        }
        self.position = now.position;
        // The samples must span several commits.
        let interval_ms = (SAMPLE_INTERVAL_MS - 500).max(self.usual_stall_ms / 4);
        if self
            .samples
            .back()
            .is_none_or(|last| now.at_ms >= last.at_ms + interval_ms)
        {
            if self.samples.len() >= MAX_SAMPLES {
                self.samples.pop_front();
            }
            self.samples.push_back(now);
        }
    }

    /// Markers at the end of a log do not wait for a commit.
    fn note_stall(&mut self, now: Sample) {
        let found = self.found.filter(|found| found.read.offset == now.position);
        if found.map_or(now.position, |found| found.first_record) < now.end {
            self.stalled_since_ms.get_or_insert(now.at_ms);
        } else {
            self.stalled_since_ms = None;
        }
    }

    fn trend(&self, now: Sample, fetch: Option<&Fetch>) -> Option<Trend> {
        let own = self.samples.iter().filter(|s| s.at_ms >= self.owner.1);
        let first = own.clone().next()?;
        let span_ms = now.at_ms.checked_sub(first.at_ms)?;
        let per_hour =
            |from: u64, to: u64| to.saturating_sub(from).saturating_mul(3_600_000) / span_ms;
        let pairs = own.clone().zip(own.clone().skip(1));
        let earlier = own.rev().nth(1)?;
        (span_ms >= MIN_TREND_MS).then(|| Trend {
            appended_per_hour: per_hour(first.end, now.end),
            consumed_per_hour: per_hour(first.position, now.position),
            advances: pairs.filter(|(a, b)| b.position > a.position).count(),
            stalled_ms: self
                .stalled_since_ms
                .map_or(0, |at| now.at_ms.saturating_sub(at)),
            usual_stall_ms: self.usual_stall_ms,
            is_fetching: fetch.is_some_and(Fetch::is_active)
                && (now.fetched >= earlier.end || now.fetched > earlier.fetched),
        })
    }

    /// The time since the log passed `offset`, if that happened between two samples.
    fn age_ms(&self, offset: u64, now: Sample) -> Option<u64> {
        let after = self.samples.partition_point(|sample| sample.end <= offset);
        let before = self.samples.get(after.checked_sub(1)?)?;
        let after = self.samples.get(after).unwrap_or(&now);
        let share = (offset - before.end).saturating_mul(after.at_ms.saturating_sub(before.at_ms));
        let at_ms = before.at_ms + share.checked_div(after.end.saturating_sub(before.end))?;
        Some(now.at_ms.saturating_sub(at_ms))
    }

    /// Completes a row whose partition has a leader. `clients` are those that may be the group's.
    fn observe(&mut self, now_ms: u64, row: &mut Row<'_>, owner: Option<&str>, clients: &[usize]) {
        let (Some(facts), Some(log)) = (row.facts, row.log) else {
            return;
        };
        let (commit, committed) = (row.commit, row.report.committed);
        let is_self_assigned = commit.is_some_and(|commit| commit.is_without_membership)
            && owner.is_none()
            && self.is_self_assigned(now_ms);
        let candidates = facts.fetches.iter();
        let candidates = candidates.filter(|f| is_self_assigned || clients.contains(&f.client));
        let fetch = fetches::choose(candidates.clone(), committed);
        let position = match (committed, fetch) {
            (Some(committed), _) => committed.max(row.missed.counted_to),
            (None, _) if row.is_optional && !fetch.is_some_and(Fetch::is_wanted) => log.end,
            (None, Some(fetch)) if row.report.basis == Basis::LastFetch => fetch.at.next,
            (None, _) => {
                row.report.basis = Basis::Start;
                fetch.map_or(0, |fetch| fetch.at.first)
            }
        };
        // A skip below every position that was seen is another consumer's, or was taken back.
        let lowest = self
            .samples
            .front()
            .map_or(position, |first| first.position.min(position));
        let lowest = lowest.min(committed.unwrap_or(0));
        let skipped = candidates.filter_map(|fetch| fetch.at.skipped);
        row.skipped = skipped
            .filter(|run| run.start >= lowest)
            .map(|run| run.start..run.end)
            .collect();
        let now = Sample {
            at_ms: now_ms,
            position,
            fetched: fetch.map_or(0, |fetch| fetch.at.next),
            end: log.end,
        };
        row.has_moved = self.samples.is_empty() || position != self.position;
        self.record(now, owner);
        self.note_stall(now);
        row.report.position = position;
        row.report.is_self_assigned = is_self_assigned;
        row.report.trend = self.trend(now, fetch);
        row.report.age_ms = self.age_ms(position.max(log.start), now);
        (row.fetch, row.found, row.read_at_ms) = (fetch, self.found, self.read_at_ms);
    }
}

impl Tracker {
    /// Takes a sample of a group. `now_ms` is monotonic, and the facts are newer than the summary.
    pub fn survey<'a>(
        &mut self,
        now_ms: u64,
        group: &'a GroupSummary,
        facts: &'a Facts,
    ) -> Survey<'a> {
        let (id, mut before) =
            (self.0.remove_entry(&group.id)).unwrap_or_else(|| (group.id.clone(), BTreeMap::new()));
        let clients: Vec<_> = group.members.iter().map(|m| facts.client_of(m)).collect();
        // During a rebalance, a partition has no owner.
        let any_member: Vec<_> = BTreeSet::from_iter(clients.iter().flatten().copied())
            .into_iter()
            .collect();
        let (mut survey, mut after) = (Survey::new(group, facts), BTreeMap::new());
        for row in survey.rows_to_track() {
            let key = (row.topic_id(), row.report.partition);
            let mut history = before.remove(&key).unwrap_or_default();
            let owner = row.report.owner;
            let own = owner.and_then(|index| clients.get(index));
            let member = owner.and_then(|index| group.members.get(index));
            let own = own.map_or(any_member.as_slice(), Option::as_slice);
            history.observe(now_ms, row, member.map(|[id, ..]| id.as_str()), own);
            after.insert(key, history);
        }
        self.0.insert(id, after);
        survey
    }

    /// Keeps the reads of a survey, so that a position that stands still is read once.
    pub fn keep_reads(&mut self, survey: &Survey<'_>) {
        let Some(histories) = self.0.get_mut(&survey.group.id) else {
            return;
        };
        for row in &survey.rows {
            if let Some(history) = histories.get_mut(&(row.topic_id(), row.report.partition)) {
                (history.found, history.read_at_ms) = (row.found, row.read_at_ms);
            }
        }
    }

    pub fn retain(&mut self, keeps: impl Fn(&str) -> bool) {
        self.0.retain(|id, _| keeps(id));
    }
}

/// The log start offset and high watermark of each partition of each topic, if its leader answered.
pub type LogRanges = BTreeMap<String, Vec<Option<(u64, u64)>>>;

/// The lag of groups on a server that tells only offsets.
pub fn from_offsets(groups: &[GroupSummary], logs: &LogRanges) -> Vec<GroupLag> {
    let topics = logs.iter().map(|(name, ranges)| {
        let partitions = vec![PartitionFacts::default(); ranges.len()];
        let name = name.clone();
        TopicFacts {
            name,
            partitions,
            ..TopicFacts::default()
        }
    });
    let mut facts = Facts::new(topics.collect());
    let known = (0..).zip(logs.values()).flat_map(|(topic, ranges)| {
        (0..).zip(ranges).filter_map(move |(partition, range)| {
            let (start, end) = (*range)?;
            Some(Log {
                topic,
                partition,
                start,
                end,
                ..Log::default()
            })
        })
    });
    let logs = known.collect();
    facts.add(Answer {
        logs,
        ..Answer::default()
    });
    let report = |group| {
        Tracker::default()
            .survey(0, group, &facts)
            .report(None, Vec::new())
    };
    groups.iter().map(report).collect()
}
