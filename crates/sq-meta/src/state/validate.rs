//! State invariants.

use std::collections::BTreeSet;
use std::fmt;

use super::load::Loads;
use super::{MAX_PARTITIONS_PER_TOPIC, MetaState, Partition};
use crate::ids::{MAX_REPLICAS, PartitionId};

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The affected partition, if any.
    pub partition: Option<PartitionId>,
    /// The invariant.
    pub broken: &'static str,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.partition {
            Some(partition) => write!(
                f,
                "partition {partition}: invariant violated: {}",
                self.broken
            ),
            None => write!(f, "invariant violated: {}", self.broken),
        }
    }
}

impl std::error::Error for Violation {}

/// Fails with the text of the first rule that does not hold.
macro_rules! rules {
    ($($holds:expr, $rule:literal;)*) => {
        $(if !$holds { return Err($rule); })*
    };
}

impl MetaState {
    /// Checks the chain invariants and the derived indexes.
    ///
    /// # Errors
    /// The first that does not hold.
    pub fn validate(&self) -> Result<(), Violation> {
        self.check_names()
            .and(self.check_undo())
            .map_err(|broken| Violation {
                partition: None,
                broken,
            })?;
        for topic in self.topics.values() {
            for (partition, number) in topic.partitions.iter().zip(0..) {
                self.check_partition(partition)
                    .map_err(|broken| Violation {
                        partition: Some(PartitionId {
                            topic: topic.id,
                            partition: number,
                        }),
                        broken,
                    })?;
            }
        }
        self.archives
            .keys()
            .chain(self.tiers.keys())
            .chain(self.losses.keys())
            .try_for_each(|id| {
                self.check_archive(*id).map_err(|broken| Violation {
                    partition: Some(*id),
                    broken,
                })
            })
    }

    fn check_archive(&self, id: PartitionId) -> Result<(), &'static str> {
        let mut replicas = self.archived(id).flat_map(|s| s.segment.replicas.iter());
        rules! {
            self.partition(id).is_some(), "an archive, tier or loss belongs to a partition";
            replicas.all(|b| self.brokers.contains_key(&b)), "every replica is a known broker";
        }
        self.tier(id).map_or(Ok(()), |tier| tier.check())?;
        self.archive(id).map_or(Ok(()), |archive| archive.check())
    }

    fn check_names(&self) -> Result<(), &'static str> {
        let deleted: BTreeSet<_> = self.deleted.values().map(|d| &d.name).collect();
        rules! {
            self.next_producer_id >= 0, "producer ids are not negative";
            self.features.first_epoch <= i32::MAX.unsigned_abs(), "epochs fit in 31 bits";
            self.brokers.iter().all(|(id, broker)| *id == broker.id), "a broker is found by its id";
            self.topics.iter().all(|(id, topic)| *id == topic.id), "a topic is found by its id";
            self.names.len() == self.topics.len(), "each topic has a name of its own";
            self.topics.values().all(|t| self.names.get(&t.name) == Some(&t.id)),
                "a topic is found by its name";
            self.topics.values().all(|t| {
                (1..=MAX_PARTITIONS_PER_TOPIC).contains(&t.partitions.len())
            }), "partition counts are in range";
            deleted.len() == self.deleted.len(), "a name is being deleted once";
            !deleted.iter().any(|name| self.names.contains_key(*name)),
                "names pending deletion are not reused";
            !self.deleted.keys().any(|id| self.topics.contains_key(id)),
                "deleted topics are not in the topic table";
            self.deleted.values().all(|d| !d.holders.is_empty()),
                "every pending deletion has a holder";
            self.loads == Loads::of_topics(self.topics.values().map(AsRef::as_ref)),
                "load counters match the chains";
            self.placement.assignments.iter().all(|(id, assignment)| {
                self.partition(*id).is_some() && assignment.replicas.contains(assignment.leader)
            }), "an assignment belongs to a partition and includes its leader";
            self.reassignments().count() == self.placement.origins.len(), "a reassignment has a target";
            self.returning().iter().all(|id| self.placement.assignments.contains_key(id)),
                "a returning partition has an assignment";
            self.placement.former_factors.iter().all(|(topic, factor)| {
                self.reassignments_of(*topic).next().is_some() && (1..=MAX_REPLICAS).contains(factor)
            }), "a former factor is in range and belongs to a reassignment";
        }
        Ok(())
    }

    fn check_partition(&self, partition: &Partition) -> Result<(), &'static str> {
        let replicas = partition
            .chain()
            .flat_map(|link| link.segment.replicas.iter());
        rules! {
            replicas.into_iter().all(|b| self.brokers.contains_key(&b)), "every replica is a known broker";
            self.brokers.contains_key(&partition.leader), "the leader is a known broker";
        }
        partition.check_offsets()?;
        partition.check_order()
    }
}

impl Partition {
    /// The offsets of a chain are contiguous: no gap, no overlap.
    fn check_offsets(&self) -> Result<(), &'static str> {
        let mut at = self.sealed.front().map_or(self.active.base, |s| s.base);
        let start = at;
        for sealed in &self.sealed {
            rules! {
                sealed.base == at, "a segment begins where the one before it ends";
                sealed.base <= sealed.end, "a segment does not end before it begins";
            }
            at = sealed.end;
        }
        rules! {
            self.active.base == at, "the active segment begins where the one before it ends";
            at <= i64::MAX.unsigned_abs(), "offsets fit in 63 bits";
            start <= self.log_start, "the log start is not below the first segment";
            self.log_start <= i64::MAX.unsigned_abs(), "the log start fits in 63 bits";
        }
        Ok(())
    }

    /// Checks that each segment follows its predecessor and that epochs never decrease.
    fn check_order(&self) -> Result<(), &'static str> {
        let ids: BTreeSet<_> = self.chain().map(|link| link.segment.id).collect();
        let written = self.active.segment.writer_epoch;
        let next = self.chain().skip(1);
        for (before, link) in self.chain().zip(next) {
            rules! {
                link.segment.predecessor == Some(before.segment.id), "a segment names the one before it";
                before.segment.writer_epoch <= link.segment.writer_epoch,
                    "a segment is not written in an earlier epoch than the one before it";
            }
        }
        rules! {
            ids.len() == self.chain().count(), "a segment is in the chain once";
            self.epoch <= i32::MAX.unsigned_abs(), "epochs fit in 31 bits";
            written <= self.epoch, "no segment has a future epoch";
            self.elected == (written == self.epoch),
                "the active segment is of this epoch once its leader is elected, and not before";
            !self.elected || self.active.segment.replicas.contains(self.leader),
                "the leader holds the active segment";
            self.prepared.as_ref().is_none_or(|s| s.writer_epoch == written),
                "a successor is of the epoch of the segment before it";
            !self.elected || self.prepared.as_ref().is_none_or(|s| s.replicas.contains(self.leader)),
                "the leader holds the prepared successor";
        }
        Ok(())
    }
}
