//! One measurement of a group: the reads that it needs, what it has missed, and its report.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use sq_protocol::admin::lag::{Basis, Departures, GroupLag, MissedRecords, Obstacle, PartitionLag};
use uuid::Uuid;

use super::facts::{Facts, Fetch, PartitionFacts, TopicFacts};
use super::messages::{Found, Log, Read};
use crate::group::{Commit, Evidence, GroupSummary, Missed, SHARE};

pub struct Survey<'a> {
    pub(super) group: &'a GroupSummary,
    pub(super) rows: Vec<Row<'a>>,
}

pub(super) struct Row<'a> {
    name: &'a str,
    /// `None` for a topic that is gone, or only a view.
    topic: Option<&'a TopicFacts>,
    pub(super) facts: Option<&'a PartitionFacts>,
    pub(super) log: Option<Log>,
    pub(super) commit: Option<&'a Commit>,
    /// Whether the group commits only in other topics. It may then own this one without reading it, as Faust does its changelogs.
    pub(super) is_optional: bool,
    pub(super) missed: Missed,
    pub(super) fetch: Option<&'a Fetch>,
    pub(super) skipped: Vec<Range<u64>>,
    /// Whether the position is another than in the last survey.
    pub(super) has_moved: bool,
    /// The last read, which may have been at an earlier position.
    pub(super) found: Option<Found>,
    pub(super) read_at_ms: Option<u64>,
    pub(super) report: PartitionLag,
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> u64 {
    a.end.min(b.end).saturating_sub(a.start.max(b.start))
}

impl Row<'_> {
    pub(super) fn topic_id(&self) -> Uuid {
        self.topic.map_or(Uuid::nil(), |topic| topic.id)
    }

    fn found_at(&self, offset: u64) -> Option<Found> {
        self.found.filter(|found| found.read.offset == offset)
    }

    /// Whether the undo window holds the position, and it is unknown whether a record follows it.
    fn needs_held_read(&self) -> bool {
        let mut holds = self.facts.iter().flat_map(|facts| &facts.holds);
        let position = self.report.position;
        self.counts_missed()
            && self.found_at(position).is_none()
            && holds.any(|(offsets, _)| offsets.contains(&position))
    }

    /// A copied offset follows its source's late, so it says nothing of what the consumer has read.
    fn counts_missed(&self) -> bool {
        self.commit.is_some_and(|commit| !commit.is_copied)
            && self.log.is_some_and(|log| log.stable.is_some())
    }

    fn read(&self, offset: u64) -> Read {
        let (topic, partition) = (self.topic_id().into(), self.report.partition);
        Read {
            topic,
            partition,
            offset,
        }
    }

    /// The read that the report needs. Without `is_shown`, only one that may keep markers from counting as missed.
    fn wanted_read(&self, is_shown: bool) -> Option<Read> {
        let log = self.log.filter(|log| log.stable.is_some())?;
        let offset = self.report.position.max(log.start);
        let is_known = match self.found_at(offset) {
            Some(found) => {
                !is_shown || !found.is_unreadable && (found.has_more || found.end >= log.end)
            }
            None => !is_shown && self.has_moved,
        };
        (offset < log.end && !is_known).then(|| self.read(offset))
    }

    fn evidence(&self) -> Option<Evidence> {
        let log = self
            .log
            .filter(|_| self.counts_missed() && !self.needs_held_read())?;
        let found = self.found_at(self.report.position);
        Some(Evidence {
            log_start: log.start,
            fetched: self.fetch.map_or(0, |fetch| fetch.at.next),
            first_record: found.map_or(0, |found| found.first_record),
            skipped: self.skipped.clone(),
        })
    }

    fn missed_records(&self, wall_ms: u64) -> Option<MissedRecords> {
        let holds = self.facts.map_or(&[][..], |facts| &facts.holds);
        let start = self.log.map_or(u64::MAX, |log| log.start);
        let stored = holds
            .first()
            .map_or(start, |(held, _)| held.start.min(start))..u64::MAX;
        let runs = self.missed.runs.iter().map(|run| run.start..run.end);
        let first = runs.clone().find(|run| run.end > stored.start);
        let first = first.map(|run| run.start.max(stored.start));
        let hold = holds
            .iter()
            .find(|(held, _)| first.is_some_and(|at| held.contains(&at)));
        Some(MissedRecords {
            records: Some(self.missed.records()).filter(|records| *records > 0)?,
            age_ms: wall_ms.saturating_sub(self.missed.time_ms),
            recoverable: runs.map(|run| overlap(&run, &stored)).sum(),
            first_recoverable: first,
            held_ms: hold.map(|(_, left_ms)| *left_ms),
        })
    }

    fn obstacle(&self, log: Log, first_record: u64) -> Option<Obstacle> {
        // Any connection may stand for a consumer without membership, so its quota proves nothing.
        let fetch = self.fetch.filter(|_| !self.report.is_self_assigned);
        let stable = log.stable.filter(|stable| *stable == first_record);
        if self
            .found_at(self.report.position)
            .is_some_and(|found| found.is_unreadable)
        {
            Some(Obstacle::Unreadable)
        } else if let Some(offset) = stable.filter(|_| fetch.is_none_or(|f| f.reads_committed)) {
            let open_ms = log.open_ms;
            Some(Obstacle::Transaction { offset, open_ms })
        } else {
            let is_held_back = |fetch: &Fetch| fetch.is_throttled && fetch.at.next < log.end;
            fetch.is_some_and(is_held_back).then_some(Obstacle::Quota)
        }
    }

    fn add_lag(&mut self, log: Log, wall_ms: u64) {
        let position = self.report.position.max(log.start);
        self.report.position = position;
        let found = self.found_at(position);
        let unread = found.map_or(position, |found| found.end)..log.end;
        let lost = self.facts.iter().flat_map(|facts| &facts.lost);
        let lost: u64 = lost.map(|lost| overlap(lost, &unread)).sum();
        let offsets = unread.end.saturating_sub(unread.start).saturating_sub(lost);
        let lag = found.map_or(0, |found| found.records) + offsets;
        self.report.lag = Some(lag);
        if lag == 0 {
            self.report.age_ms = None;
            self.report.retention_percent = Some(0);
            return;
        }
        self.report.obstacle =
            self.obstacle(log, found.map_or(position, |found| found.first_record));
        // A read at an earlier position overstates the age, so the samples come first.
        let earlier = self.found.filter(|f| {
            self.report.age_ms.is_none() && (log.start..position).contains(&f.read.offset)
        });
        let age = |time_ms: Option<u64>| Some(wall_ms.saturating_sub(time_ms?));
        let dated = found.or(earlier).unwrap_or_default();
        self.report.age_ms = age(dated.append_time_ms).or(self.report.age_ms);
        self.report.timestamp_age_ms = age(dated.timestamp_ms);
        let bytes = self
            .found
            .map(|found| found.bytes_per_record.saturating_mul(lag));
        let percent =
            |used: Option<u64>, limit: Option<u64>| used?.saturating_mul(100).checked_div(limit?);
        self.report.retention_percent = self.topic.and_then(|topic| {
            let age_ms = self.report.timestamp_age_ms.or(self.report.age_ms);
            percent(age_ms, topic.retention_ms).max(percent(bytes, topic.retention_bytes))
        });
    }

    fn into_report(mut self, wall_ms: u64) -> PartitionLag {
        self.report.position = self.report.position.max(self.missed.counted_to);
        self.report.missed = self.missed_records(wall_ms);
        self.report.commit_age_ms = self
            .commit
            .map(|commit| wall_ms.saturating_sub(commit.time_ms));
        match self.log {
            Some(log) => self.add_lag(log, wall_ms),
            None => self.report.obstacle = self.topic.map(|_| Obstacle::Unavailable),
        }
        self.report
    }
}

impl<'a> Survey<'a> {
    pub(super) fn new(group: &'a GroupSummary, facts: &'a Facts) -> Self {
        let mut rows = Vec::new();
        for name in group.topics() {
            let (topic, has_commits) = (facts.topic(name), group.offsets.contains_key(name));
            let all = topic.map_or(&[][..], |topic| &topic.partitions);
            rows.extend(
                group
                    .partitions(name, all.len())
                    .map(|(partition, committed)| {
                        let facts = all.get(partition as usize);
                        let key = topic.map(|topic| (topic.id, partition.cast_signed()));
                        let (commit, log) = (
                            key.and_then(|key| group.commits.get(&key)),
                            facts.and_then(|facts| facts.log),
                        );
                        Row {
                            name,
                            topic,
                            facts,
                            log,
                            commit,
                            is_optional: !has_commits && !group.commits.is_empty(),
                            missed: commit.map_or_default(|commit| commit.missed.clone()),
                            fetch: None,
                            skipped: Vec::new(),
                            has_moved: true,
                            found: None,
                            read_at_ms: None,
                            report: PartitionLag {
                                partition,
                                committed,
                                owner: group.owner(name, partition),
                                range: log.map(|log| (log.start, log.end)),
                                basis: match committed {
                                    Some(_) => Basis::Commit,
                                    None if has_commits => Basis::Start,
                                    None => Basis::LastFetch,
                                },
                                position: committed.unwrap_or(0),
                                ..PartitionLag::default()
                            },
                        }
                    }),
            );
        }
        Self { group, rows }
    }

    pub fn id(&self) -> &'a str {
        &self.group.id
    }

    /// The offsets of a share group only stand for its backlog.
    fn is_tracked(&self) -> bool {
        self.group.protocol != SHARE
    }

    pub(super) fn rows_to_track(&mut self) -> impl Iterator<Item = &mut Row<'a>> {
        let is_tracked = self.is_tracked();
        self.rows.iter_mut().filter(move |_| is_tracked)
    }

    /// The reads that [`count_missed`](Self::count_missed) needs.
    pub fn held_reads(&self) -> impl Iterator<Item = Read> {
        let rows = self.rows.iter().filter(|row| row.needs_held_read());
        rows.map(|row| row.read(row.report.position))
    }

    /// The reads that the report needs, each with the time of its row's last one.
    pub fn reads(&self, is_shown: bool) -> impl Iterator<Item = (Option<u64>, Read)> {
        let rows = self.rows.iter().filter(|_| self.is_tracked());
        rows.filter_map(move |row| Some((row.read_at_ms, row.wanted_read(is_shown)?)))
    }

    pub fn add_found(&mut self, now_ms: u64, all: &BTreeMap<Read, Found>) {
        for row in self.rows_to_track() {
            let position = row.report.position;
            let offsets = [position, row.log.map_or(0, |log| log.start).max(position)];
            if let Some(found) = offsets
                .iter()
                .find_map(|offset| all.get(&row.read(*offset)))
            {
                (row.found, row.read_at_ms) = (Some(*found), Some(now_ms));
            }
        }
    }

    /// Counts what the group has missed. Returns the evidence that its coordinator must store.
    pub fn count_missed(&mut self, wall_ms: u64) -> Vec<((Uuid, i32), Evidence)> {
        let changes = self.rows.iter_mut().filter_map(|row| {
            let evidence = row.evidence()?;
            let after = row
                .missed
                .clone()
                .after(row.report.committed?, &evidence, wall_ms);
            let key = (row.topic_id(), row.report.partition.cast_signed());
            if after == row.missed {
                return None;
            }
            row.report.position = row.report.committed?.max(after.counted_to);
            row.missed = after;
            Some((key, evidence))
        });
        changes.collect()
    }

    pub fn report(self, wall_ms: Option<u64>, departures: Vec<Departures>) -> GroupLag {
        let (group, mut topics) = (self.group, BTreeMap::<String, Vec<_>>::new());
        for row in self.rows {
            let (name, report) = (row.name, row.into_report(wall_ms.unwrap_or(0)));
            match topics.get_mut(name) {
                Some(rows) => rows.push(report),
                None => drop(topics.insert(name.to_owned(), vec![report])),
            }
        }
        let owners: BTreeSet<_> = group
            .owners
            .values()
            .flatten()
            .map(|(_, owner)| owner)
            .collect();
        GroupLag {
            id: group.id.clone(),
            state: group.state.clone(),
            protocol: group.protocol.clone(),
            time_ms: wall_ms,
            members: group.members.clone(),
            idle_members: group.members.len().saturating_sub(owners.len()),
            departures,
            topics,
        }
    }
}
