//! The partitions that count toward a group's lag.
//!
//! Consumers that subscribe share all partitions of their topics. Their group therefore counts
//! every partition of a topic in which it has an assignment or a commit, also during a rebalance
//! and after a stuck member has left. A group that only stores offsets counts only those.

use std::collections::BTreeSet;

use super::GroupSummary;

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
}

fn find<T: Copy>(sorted: &[(u32, T)], partition: u32) -> Option<T> {
    let index = sorted.binary_search_by_key(&partition, |(p, _)| *p).ok()?;
    sorted.get(index).map(|(_, value)| *value)
}
