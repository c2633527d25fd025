//! Turns `--partition`, `--from`, `--until` and a group's offsets into the offsets to print.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Result, ensure};
use sq_client::request::LATEST;

use super::group::Group;
use super::position::{Position, is_future};
use super::{ConsumeArgs, Partition, last_records};
use crate::cluster_client::{ClusterClient, Isolation, TopicError, quoted};
use crate::log_offsets::{self, LogOffsets};
use crate::output::note;

pub(super) struct Planner<'c, 'a> {
    pub(super) client: &'c mut ClusterClient,
    pub(super) args: &'a ConsumeArgs,
    pub(super) group: Option<&'c mut Group<'a>>,
    pub(super) from: Position,
    pub(super) is_following: bool,
    pub(super) findings: Findings,
}

/// How the flags applied to the partitions.
#[derive(Default)]
pub(super) struct Findings {
    partitions: usize,
    /// A message for each topic that lacks `--partition`.
    missing: Vec<String>,
    /// The partitions without a record at or after `--from`.
    before_start_time: usize,
    /// The partitions that end below the offset in `--until`.
    before_stop: Vec<String>,
    /// Whether `--until` leaves out any offset.
    pub(super) is_cut_short: bool,
}

impl<'a> Planner<'_, 'a> {
    /// Adds the partitions that `unread` lacks.
    pub(super) async fn add_to(
        mut self,
        unread: &mut BTreeMap<Partition<'a>, Range<i64>>,
    ) -> Result<Findings> {
        let mut added = self.partitions().await?;
        added.retain(|partition| !unread.contains_key(partition));
        self.findings.partitions = added.len();
        let mut resumed = Vec::new();
        if let Some(group) = &mut self.group
            && !added.is_empty()
        {
            group.load(self.client, &added).await?;
            resumed.extend(added.extract_if(.., |partition| group.offsets.contains_key(partition)));
        }
        for (partitions, from) in [(resumed, None), (added, Some(self.from))] {
            let time_ms = match from {
                Some(Position::Timestamp(ms)) => Some(ms),
                _ => None,
            };
            let logs = log_offsets::list(self.client, &partitions, time_ms).await?;
            let ends: Vec<_> = match self.args.isolation {
                Isolation::ReadUncommitted => logs.iter().map(|log| log.end).collect(),
                level @ Isolation::ReadCommitted => {
                    (self.client.list_offsets(level.into(), &partitions, LATEST)).await?
                }
            };
            let readable = (logs.iter().zip(ends)).map(|(log, end)| log.start..end.max(log.start));
            let readable = Vec::from_iter(partitions.into_iter().zip(readable));
            let starts = self.before_end(from, &readable).await?;
            let stops = self.before_end(self.args.until, &readable).await?;
            let counted = starts.into_iter().zip(stops);
            for (((partition, offsets), log), counted) in
                readable.into_iter().zip(logs).zip(counted)
            {
                unread.insert(partition, self.range(partition, log, offsets.end, counted)?);
            }
        }
        Ok(self.findings)
    }

    /// The selected partitions, in order.
    async fn partitions(&mut self) -> Result<Vec<Partition<'a>>> {
        let mut all = Vec::new();
        for (topic, count) in partition_counts(self.client, &self.args.topics).await? {
            match self.args.partition {
                None => all.extend((0..count).map(|index| (topic, index))),
                Some(index) if index < count => all.push((topic, index)),
                Some(index) => self.findings.missing.push(format!(
                    "{topic}/{index}: the partition does not exist (partition count: {count})"
                )),
            }
        }
        Ok(all)
    }

    /// The offsets of a partition to print. It is readable up to `end`.
    /// The counted offsets apply to a `--from` or an `--until` that counts back from there.
    fn range(
        &mut self,
        partition @ (topic, index): Partition<'a>,
        log: LogOffsets,
        end: i64,
        (counted_start, counted_stop): (i64, i64),
    ) -> Result<Range<i64>> {
        let (earliest, latest) = (log.start, log.end);
        let start = match self.committed(partition, earliest..latest)? {
            Some(offset) => offset,
            None => self.start(partition, log, counted_start)?,
        };
        let stop = match self.args.until {
            None | Some(Position::Timestamp(_)) => i64::MAX,
            Some(Position::Earliest) => earliest,
            Some(Position::BeforeEnd(_)) => counted_stop,
            Some(Position::Offset(offset)) => {
                if offset > end {
                    let name = format!("{topic}/{index} (offset {end})");
                    self.findings.before_stop.push(name);
                }
                offset
            }
        };
        if !self.is_following && start < latest && end < latest.min(stop) {
            note(format_args!(
                "warning: {topic}/{index} is read up to offset {end}, where an open transaction begins"
            ));
        }
        self.findings.is_cut_short |= stop < end;
        Ok(start..if self.is_following {
            stop
        } else {
            stop.min(end)
        })
    }

    /// Where the group resumes, if it has an offset.
    fn committed(&self, partition: Partition<'a>, stored: Range<i64>) -> Result<Option<i64>> {
        let Some(group) = &self.group else {
            return Ok(None);
        };
        let Some(&offset) = group.offsets.get(&partition) else {
            return Ok(None);
        };
        let ((topic, index), earliest, latest) = (partition, stored.start, stored.end);
        let subject = format!(
            "{topic}/{index}: group {:?} is at offset {offset}",
            group.id
        );
        let reset = format!(
            "sq group reset {} --topic {topic} --partition {index}",
            quoted(group.id)
        );
        ensure!(
            offset <= latest,
            "{subject}, past the end ({latest}); move it with `{reset} --to-earliest`, or with --to-latest"
        );
        if offset < earliest {
            note(format_args!(
                "{subject}, but the records below {earliest} were deleted"
            ));
        } else if !matches!(self.from, Position::Earliest | Position::BeforeEnd(0)) {
            self.args.broker.context().note(format_args!(
                "{subject}, so --from is ignored; move it with `{reset} --to-offset OFFSET`"
            ));
        }
        Ok(Some(offset.max(earliest)))
    }

    fn start(
        &mut self,
        (topic, index): Partition<'a>,
        log: LogOffsets,
        counted_start: i64,
    ) -> Result<i64> {
        let (earliest, latest) = (log.start, log.end);
        Ok(match self.from {
            Position::Earliest => earliest,
            Position::BeforeEnd(_) => counted_start,
            Position::Timestamp(_) => {
                self.findings.before_start_time += usize::from(log.at_time.is_none());
                log.at_time.unwrap_or(latest)
            }
            Position::Offset(offset) => {
                ensure!(
                    (earliest..=latest).contains(&offset),
                    "{topic}/{index}: offset {offset} is out of range ({earliest} to {latest})"
                );
                offset
            }
        })
    }

    /// Where a position that counts from the end lies in each partition. Any other gives their ends, without a request.
    async fn before_end(
        &mut self,
        position: Option<Position>,
        readable: &[(Partition<'a>, Range<i64>)],
    ) -> Result<Vec<i64>> {
        let records = match position {
            Some(Position::BeforeEnd(records)) => records,
            _ => 0,
        };
        last_records::starts(self.client, self.args.isolation, records, readable).await
    }
}

/// Fails with every topic that cannot be read.
pub(super) async fn partition_counts<'a>(
    client: &mut ClusterClient,
    topics: &'a [String],
) -> Result<Vec<(&'a str, i32)>> {
    let (mut counts, mut errors) = (Vec::new(), Vec::new());
    for topic in topics.iter().collect::<BTreeSet<_>>() {
        match client.topic(topic, false).await {
            Err(error @ TopicError::Refused { .. }) => errors.push(error.to_string()),
            found => counts.push((topic.as_str(), found?.partitions.len().try_into()?)),
        }
    }
    ensure!(errors.is_empty(), errors.join("; "));
    Ok(counts)
}

impl Findings {
    /// Warns of the flags that have no effect. Fails if no partition is selected.
    pub(super) fn report(&self, args: &ConsumeArgs, is_following: bool) -> Result<()> {
        ensure!(self.partitions > 0, "{}", self.missing.join("; "));
        for message in &self.missing {
            note(format_args!("warning: {message}"));
        }
        match args.from {
            Position::Timestamp(ms)
                if self.before_start_time == self.partitions
                    && (!is_following || is_future(ms)) =>
            {
                note("warning: no record is at or after --from, so reading starts at the end");
            }
            Position::BeforeEnd(0) if !args.follow && args.group.is_none() => {
                note("warning: reading starts at the end; pass --follow to wait for new records");
            }
            _ => {}
        }
        let beyond = match (args.until, &*self.before_stop) {
            (None, _) => return Ok(()),
            (Some(Position::Timestamp(ms)), _) if is_following || is_future(ms) => {
                Some("in the future".to_owned())
            }
            (_, []) => None,
            (_, [only]) => Some(format!("past the end of {only}")),
            (_, [first, others @ ..]) => {
                Some(format!("past the end of {first} and {} more", others.len()))
            }
        };
        match (beyond, args.follow) {
            (Some(beyond), true) => note(format_args!("--until is {beyond}; waiting for it")),
            (Some(beyond), false) => note(format_args!(
                "warning: --until is {beyond}, so reading stops at the current end; pass --follow \
                 to wait for it"
            )),
            (None, true) => {
                note("warning: --follow has no effect, because --until is already reached");
            }
            (None, false) => {}
        }
        Ok(())
    }
}
