//! What a mirror has followed, missed and last seen. A promotion's reconciliation rests on it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use sq_storage::TopicName;

use super::overrides::Values;

/// It exists from the first [`EvidenceChange`], so that a cluster below its level stores none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Evidence {
    /// The Unix time at which the source had nothing that the copy lacks; 0 if there has been none.
    pub complete_at_ms: u64,
    /// A topic whose copy was deleted stays listed.
    pub topics: BTreeMap<TopicName, Arc<TopicEvidence>>,
    /// The groups that have had offsets in the mirror's topics, until the source says that they have none.
    pub groups: Arc<BTreeSet<String>>,
    /// The source's settings of each group, as they were last copied.
    pub group_settings: Arc<BTreeMap<String, Values>>,
    /// The round of a promotion that `findings` belong to.
    pub round: u64,
    /// What the reconciliation has found so far.
    pub findings: BTreeSet<Finding>,
    /// The findings of the last promotion that was finished.
    pub accepted: BTreeSet<Finding>,
}

/// What is known of one topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicEvidence {
    /// Whether it is unknown where the source's logs started when the copy began.
    pub has_unknown_start: bool,
    /// Whether it was promoted without asking the source.
    pub is_forced: bool,
    /// The partitions of which there is something to say.
    pub partitions: BTreeMap<u32, PartitionEvidence>,
}

/// What is known of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionEvidence {
    /// The offsets below this were copied, are counted in `missed`, or were gone before the mirror began.
    pub counted: u64,
    /// The number of offsets that the source deleted before they were copied.
    pub missed: u64,
    /// Whether the source may have compacted a tombstone or a marker away before it was copied.
    pub is_in_doubt: bool,
    /// What the last verification found.
    pub difference: Option<String>,
}

impl PartitionEvidence {
    /// Counts these offsets as missed, but none twice.
    pub fn miss(&mut self, offsets: &Range<u64>) {
        if let new @ 1.. = offsets.end.saturating_sub(offsets.start.max(self.counted)) {
            (self.missed, self.counted) = (self.missed.saturating_add(new), offsets.end);
        }
    }
}

/// One line of a reconciliation. Differences sort before notes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Finding {
    /// The promotion needs the operator's consent.
    Difference(String),
    /// The operator should know it.
    Note(String),
}

/// An idempotent change to a mirror's [`Evidence`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EvidenceChange {
    /// Records where the source starts in topics that the mirror is about to take.
    Begin(BTreeMap<TopicName, Arc<TopicEvidence>>),
    /// A report of a partition's leader in an epoch.
    Partition(crate::ids::PartitionId, u32, PartitionEvidence),
    /// Adds the first groups to those that are followed, and removes the second.
    Groups(BTreeSet<String>, BTreeSet<String>),
    /// Records the settings that were copied for a group.
    GroupSettings(String, Values),
    /// Records [`Evidence::complete_at_ms`].
    Complete(u64),
    /// Adds findings to this round of the promotion.
    Found(u64, BTreeSet<Finding>),
}

impl Evidence {
    /// What is known of a partition, which may be nothing.
    pub fn partition(&self, topic: &TopicName, partition: u32) -> PartitionEvidence {
        let stored = self.topics.get(topic);
        let stored = stored.and_then(|topic| topic.partitions.get(&partition));
        stored.cloned().unwrap_or_default()
    }

    /// The findings of a round.
    pub fn findings_of(&self, round: u64) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(move |_| self.round == round)
    }

    pub(super) fn topic_mut(&mut self, name: &TopicName) -> &mut TopicEvidence {
        Arc::make_mut(self.topics.entry(name.clone()).or_default())
    }

    /// `topic` is the name of a reported partition's topic.
    pub(super) fn apply(&mut self, change: &EvidenceChange, topic: Option<&TopicName>) {
        match change {
            EvidenceChange::Begin(topics) => self.topics.extend(topics.clone()),
            EvidenceChange::Partition(id, _, new) => {
                // A report whose outcome was in doubt may arrive after a later one.
                let is_new = |name: &_| self.partition(name, id.partition).counted <= new.counted;
                if let Some(name) = topic.filter(|name| is_new(name)) {
                    let partitions = &mut self.topic_mut(name).partitions;
                    partitions.insert(id.partition, new.clone());
                }
            }
            EvidenceChange::Groups(added, removed) => {
                let groups = Arc::make_mut(&mut self.groups);
                groups.extend(added.iter().cloned());
                groups.retain(|id| !removed.contains(id));
            }
            EvidenceChange::GroupSettings(id, values) => {
                let all = Arc::make_mut(&mut self.group_settings);
                all.remove(id);
                all.extend((!values.is_empty()).then(|| (id.clone(), values.clone())));
            }
            EvidenceChange::Complete(at_ms) => self.complete_at_ms = *at_ms,
            EvidenceChange::Found(round, findings) => {
                if std::mem::replace(&mut self.round, *round) != *round {
                    self.findings.clear();
                }
                self.findings.extend(findings.iter().cloned());
            }
        }
    }
}
