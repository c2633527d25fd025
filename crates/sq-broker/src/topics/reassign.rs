//! Turns the targets that a client names for a topic's partitions into one metadata operation.

use std::collections::{BTreeMap, BTreeSet};

use sq_config::{MIN_INSYNC_REPLICAS, REPLICATION_FACTOR};
use sq_meta::{AssignmentChange, MetaState, Operation, ReassignmentPlan};

use super::factor::active_members;
use super::policy::with_owner;
use super::{Assignment, Topic};

/// The target of each partition, or none to cancel its reassignment.
pub(crate) type Targets = BTreeMap<u32, Option<Assignment>>;

/// Why a topic cannot get the replication factor that its targets imply.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FactorError {
    #[error(
        "all partitions of a topic have the same replication factor; to change it, give all {0} \
         partitions valid replica lists of the same length in one request"
    )]
    Partial(u32),
    #[error(
        "the reassignment changes the topic's replication factor; cancel it for all {0} partitions \
         in one request, or end it with `sq topic unpin TOPIC`"
    )]
    PartialCancel(usize),
    #[error(
        "replication factor {factor} is below the topic's {MIN_INSYNC_REPLICAS} of {min_insync}; \
         lower that first"
    )]
    BelowMinInsync { factor: usize, min_insync: usize },
    #[error(
        "too few brokers are active to restore replication factor {0}; add a broker, or end the \
         reassignment with `sq topic unpin TOPIC`"
    )]
    TooFewBrokers(usize),
}

impl Topic {
    /// The operation is a conflict if the topic or its reassignments have changed since.
    pub(crate) fn plan_reassignment(
        &self,
        state: &MetaState,
        targets: Targets,
    ) -> Result<Operation, FactorError> {
        let (old_factor, factor) = (self.replicas.wanted, self.factor_after(state, &targets)?);
        let min_insync = self.overrides.option(MIN_INSYNC_REPLICAS);
        let min_insync = min_insync.and_then(|text| text.parse().ok()).unwrap_or(1);
        if factor < old_factor.min(min_insync) {
            return Err(FactorError::BelowMinInsync { factor, min_insync });
        }
        if factor > old_factor.max(active_members(state).len()) {
            return Err(FactorError::TooFewBrokers(factor));
        }
        // Not the stored configs: a factor that went on following the cluster would outgrow the target.
        let mut configs = with_owner(self.record.configs.clone(), self.owner());
        configs.insert(REPLICATION_FACTOR.to_owned(), factor.to_string());
        let change = AssignmentChange::Alter(ReassignmentPlan {
            targets,
            old_factor,
            new_factor: factor,
            configs,
        });
        let operation = Operation::Reassign(self.record.id, Box::new(change));
        Ok(self.guard().around(operation))
    }

    fn factor_after(&self, state: &MetaState, targets: &Targets) -> Result<usize, FactorError> {
        let (id, partitions) = (self.record.id, self.record.partitions);
        let begun = || targets.values().flatten();
        let cancelled = targets.len() - begun().count();
        if let Some(former) = state.former_factor(id).filter(|_| cancelled > 0) {
            let pending = state.reassignments_of(id).count();
            let is_whole = cancelled == pending && cancelled == targets.len();
            return (is_whole.then_some(former)).ok_or(FactorError::PartialCancel(pending));
        }
        let mut lengths: BTreeSet<_> = begun().map(|target| target.replicas.len()).collect();
        if begun().count() < partitions as usize {
            lengths.insert(self.replicas.wanted);
        }
        let only = lengths.pop_first().filter(|_| lengths.is_empty());
        only.ok_or(FactorError::Partial(partitions))
    }
}
