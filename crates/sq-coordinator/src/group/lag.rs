//! Consumer lag, as the console, the metrics and the command line report it.
//!
//! Consumers that subscribe share all partitions of their topics. Their group therefore counts
//! every partition of a topic in which it has an assignment or a commit, also during a rebalance
//! and after a stuck member has left. A group that only stores offsets counts only those.
//!
//! Without a commit, a consumer may be stuck on the first record or may have started at the end.
//! The broker cannot tell, so it counts the whole partition and reports that part separately.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Sum;

use super::GroupSummary;

/// The log start offset and high watermark of each partition of each topic, if its leader answered.
pub type LogRanges = BTreeMap<String, Vec<Option<(u64, u64)>>>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    pub records: u64,
    /// The part of `records` in partitions without a committed offset.
    pub uncommitted: u64,
}

impl Sum for Lag {
    fn sum<I: Iterator<Item = Self>>(totals: I) -> Self {
        totals.fold(Self::default(), |total, lag| Self {
            records: total.records.saturating_add(lag.records),
            uncommitted: total.uncommitted.saturating_add(lag.uncommitted),
        })
    }
}

/// A group's position in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub partition: u32,
    pub committed: Option<u64>,
    /// The log start offset and the high watermark.
    pub range: Option<(u64, u64)>,
}

impl Position {
    /// Deleted records do not count.
    pub fn lag(&self) -> Option<Lag> {
        let (start, end) = self.range?;
        let records = end.saturating_sub(self.committed.unwrap_or(0).max(start));
        Some(Lag {
            records,
            uncommitted: self.committed.map_or(records, |_| 0),
        })
    }
}

impl GroupSummary {
    /// The topics in which the group has a commit or an assignment.
    pub fn topics(&self) -> BTreeSet<&str> {
        let names = self.offsets.keys().chain(self.owners.keys());
        names.map(String::as_str).collect()
    }

    pub fn retain_topics(&mut self, keeps: impl Fn(&str) -> bool) {
        self.offsets.retain(|topic, _| keeps(topic));
        self.owners.retain(|topic, _| keeps(topic));
        self.shares.retain(|share| keeps(&share.topic));
    }

    /// The index of the member that is assigned a partition.
    pub fn owner(&self, topic: &str, partition: u32) -> Option<usize> {
        find(self.owners.get(topic)?, partition)
    }

    /// The partitions that count in one of the group's [topics](Self::topics), in order, with their committed offsets.
    pub fn partitions(
        &self,
        topic: &str,
        count: usize,
    ) -> impl Iterator<Item = (u32, Option<u64>)> {
        let commits = self.offsets.get(topic).map_or(&[][..], Vec::as_slice);
        let owners = self.owners.get(topic).map_or(&[][..], Vec::as_slice);
        let whole = u32::try_from(if self.subscribes { count } else { 0 }).unwrap_or(0);
        // The reader's metadata may not have the newest partitions yet.
        let named = commits.iter().map(|(partition, _)| *partition);
        let named = named.chain(owners.iter().map(|(partition, _)| *partition));
        let others: BTreeSet<_> = named.filter(|partition| *partition >= whole).collect();
        (0..whole)
            .chain(others)
            .map(|partition| (partition, find(commits, partition)))
    }

    /// The partitions that count in one of the group's [topics](Self::topics), in order.
    pub fn positions(&self, topic: &str, logs: &LogRanges) -> impl Iterator<Item = Position> {
        let commits = self.offsets.get(topic).map_or(&[][..], Vec::as_slice);
        let owners = self.owners.get(topic).map_or(&[][..], Vec::as_slice);
        let ranges = logs.get(topic).map_or(&[][..], Vec::as_slice);
        let whole = u32::try_from(if self.subscribes { ranges.len() } else { 0 }).unwrap_or(0);
        // The reader's metadata may not have the newest partitions yet.
        let named = commits.iter().map(|(partition, _)| *partition);
        let named = named.chain(owners.iter().map(|(partition, _)| *partition));
        let others: BTreeSet<_> = named.filter(|partition| *partition >= whole).collect();
        (0..whole).chain(others).map(move |partition| Position {
            partition,
            committed: find(commits, partition),
            range: ranges.get(partition as usize).copied().flatten(),
        })
    }

    /// `None` if a partition that counts has no reachable leader.
    pub fn topic_lag(&self, topic: &str, logs: &LogRanges) -> Option<Lag> {
        self.positions(topic, logs).map(|p| p.lag()).sum()
    }

    /// `None` if that of a topic is unknown, or the group has no topics.
    pub fn lag(&self, logs: &LogRanges) -> Option<Lag> {
        let topics = Some(self.topics()).filter(|topics| !topics.is_empty())?;
        let totals = topics.iter().map(|topic| self.topic_lag(topic, logs));
        totals.sum()
    }
}

fn find<T: Copy>(sorted: &[(u32, T)], partition: u32) -> Option<T> {
    let index = sorted.binary_search_by_key(&partition, |(p, _)| *p).ok()?;
    sorted.get(index).map(|(_, value)| *value)
}
