//! Adds partitions to a topic and changes its settings.
//!
//! Another broker may change the topic between this one's read and its commit. The state machine
//! then rejects the operation, and it is planned again from the new metadata.

use std::io;
use std::sync::Arc;

use sq_config::{ConfigEdit, REPLICATION_FACTOR, TopicConfigError, TopicOverrides, Violation};
use sq_meta::{Note, Operation, ProposeError, Rejection, UndoChange};
use sq_partition::metadata::{FeatureUnavailable, MetaError, TopicId};
use sq_util::words::counted;

use super::change::{MAX_ATTEMPTS, check_parts};
use super::factor::with_max_factor;
use super::policy::{Guards, with_owner};
use super::{Assignment, Changes, MAX_PARTITIONS_PER_TOPIC, NoRoom, Requester, Topic, Topics};

#[derive(Debug)]
pub(crate) enum Alteration {
    PartitionCount(i32, Vec<Assignment>),
    ReplaceConfigs(TopicOverrides),
    EditConfigs(Vec<ConfigEdit>),
    /// One that the topic's mirror makes.
    OfMirror(Box<Self>),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum AlterError {
    #[error(
        "the topic has {}; the new count must be higher and at most {MAX_PARTITIONS_PER_TOPIC}, not {requested}",
        counted(current, "partition")
    )]
    Partitions { current: u32, requested: i32 },
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    #[error(transparent)]
    Policy(#[from] Violation),
    #[error(transparent)]
    Config(#[from] TopicConfigError),
    #[error("the topic is a copy until `sq mirror promote {mirror}` has finished, and {reason}")]
    Mirrored { mirror: String, reason: String },
    #[error("expected {0} assignments, one per new partition")]
    Assignments(u32),
    #[error(
        "the replication factor cannot change during a reassignment; wait for it, cancel it, or end it with `sq topic unpin TOPIC`"
    )]
    Reassigning,
    #[error(transparent)]
    Feature(#[from] FeatureUnavailable),
    #[error("other changes to the topic keep committing first; try again")]
    Contended,
    #[error(transparent)]
    Meta(#[from] MetaError),
    #[error("cannot quarantine stray partition directories: {0}")]
    Quarantine(#[from] io::Error),
    #[error("the broker is stopping")]
    Stopping,
}

/// A copy has its source's partitions and settings.
fn check_mirror(topic: &Topic, alteration: &Alteration) -> Result<(), AlterError> {
    let Some(mirror) = topic.mirror.clone() else {
        return Ok(());
    };
    let checked = match alteration {
        Alteration::OfMirror(_) => Ok(()),
        Alteration::PartitionCount(..) => {
            Err("its partitions follow the source, so add them there".to_owned())
        }
        Alteration::ReplaceConfigs(new) => sq_mirror::check_edit(&topic.overrides, new),
        Alteration::EditConfigs(edits) => {
            sq_mirror::check_edit(&topic.overrides, &topic.overrides.edited(edits)?)
        }
    };
    checked.map_err(|reason| AlterError::Mirrored { mirror, reason })
}

impl Topics {
    /// Alters a topic. On return the change is durable and in effect.
    pub(crate) async fn alter(
        self: &Arc<Self>,
        id: TopicId,
        alteration: Alteration,
        validate_only: bool,
    ) -> Result<(), AlterError> {
        self.alter_as(id, alteration, Requester::Operator, validate_only)
            .await
    }

    /// Like [`alter`](Self::alter). `by` decides only how much room there is for partitions.
    pub(crate) async fn alter_as(
        self: &Arc<Self>,
        id: TopicId,
        alteration: Alteration,
        by: Requester,
        validate_only: bool,
    ) -> Result<(), AlterError> {
        let topics = Arc::clone(self);
        sq_sim::task::spawn(
            async move { topics.alter_now(id, alteration, by, validate_only).await },
        )
        .await
        .unwrap_or(Err(AlterError::Stopping))
    }

    async fn alter_now(
        self: &Arc<Self>,
        id: TopicId,
        alteration: Alteration,
        by: Requester,
        validate_only: bool,
    ) -> Result<(), AlterError> {
        let mut changes = self.begin_change().await.ok_or(AlterError::Stopping)?;
        if *changes == Changes::InDoubt {
            // An edit computed from stale settings would undo that change.
            return Err(MetaError::Unavailable("an earlier change is unresolved".into()).into());
        }
        for _ in 0..MAX_ATTEMPTS {
            let topic = self.current().by_id(id).cloned();
            let topic = topic.ok_or(MetaError::UnknownTopic(id))?;
            check_mirror(&topic, &alteration)?;
            let operation = self.plan(&topic, &alteration, Some(&by))?;
            if validate_only {
                return Ok(());
            }
            if !self.is_clustered() && matches!(operation, Operation::AddPartitions { .. }) {
                self.quarantine_extra_partitions(id).await?;
            }
            let result = self.meta.propose(operation).await;
            let result = result.and_then(|outcome| check_parts(outcome, 0..1));
            if let Err(ProposeError::Rejected(
                Rejection::Conflict | Rejection::PartitionCount { .. },
            )) = result
            {
                self.reconcile_locked(&mut changes).await;
                continue;
            }
            self.end_change(&mut changes, result.map_err(MetaError::from))
                .await?;
            tracing::info!(name = %topic.record.name, %id, "topic altered");
            return Ok(());
        }
        Err(AlterError::Contended)
    }

    /// `by` is `None` for a mirror, whose copy must be like its source whatever the policy.
    fn plan(
        &self,
        topic: &Topic,
        alteration: &Alteration,
        by: Option<&Requester>,
    ) -> Result<Operation, AlterError> {
        match alteration {
            Alteration::PartitionCount(count, assigned) => {
                self.add_partitions(topic, *count, assigned, by)
            }
            Alteration::ReplaceConfigs(overrides) => {
                let sets_factor = overrides.option(REPLICATION_FACTOR).is_some();
                self.set_configs(topic, overrides.clone(), sets_factor, by)
            }
            Alteration::EditConfigs(edits) => {
                let sets_factor = edits.iter().any(|edit| edit.name == REPLICATION_FACTOR);
                self.set_configs(topic, topic.overrides.edited(edits)?, sets_factor, by)
            }
            Alteration::OfMirror(alteration) => self.plan(topic, alteration, None),
        }
    }

    fn add_partitions(
        &self,
        topic: &Topic,
        requested: i32,
        assigned: &[Assignment],
        by: Option<&Requester>,
    ) -> Result<Operation, AlterError> {
        let (current, count) = (
            topic.record.partitions,
            u32::try_from(requested).unwrap_or(0),
        );
        if count <= current || count > MAX_PARTITIONS_PER_TOPIC {
            return Err(AlterError::Partitions { current, requested });
        }
        if !assigned.is_empty() && assigned.len() != (count - current) as usize {
            return Err(AlterError::Assignments(count - current));
        }
        let mut owned = Guards::default();
        if by.is_some() {
            self.check_change(topic, |facts| facts.partitions = count)?;
            owned = self.admit_owned(topic.owner(), count - current)?;
        }
        let by = by.unwrap_or(&Requester::Operator);
        let room = self.admit_room(count - current, topic.replicas.wanted, by)?;
        let add = Operation::AddPartitions {
            topic: topic.record.id,
            first_index: current,
            partitions: self.place(count - current, topic.replicas, assigned)?,
        };
        Ok(owned.and(room).around(self.pin(add, assigned)))
    }

    fn set_configs(
        &self,
        topic: &Topic,
        new: TopicOverrides,
        sets_factor: bool,
        by: Option<&Requester>,
    ) -> Result<Operation, AlterError> {
        let new = self.with_inherited_policy(topic, new);
        // Omitting the factor must not drop replicas.
        let (new, max_factor) = if sets_factor {
            (new.or_factor(topic.replicas.wanted), None)
        } else {
            (
                new.or_factor(topic.overrides.replicas().wanted),
                topic.max_factor,
            )
        };
        let is_moving = || {
            self.meta
                .applied()
                .reassignments_of(topic.record.id)
                .count()
                > 0
        };
        if sets_factor && new.replicas().wanted != topic.replicas.wanted && is_moving() {
            return Err(AlterError::Reassigning);
        }
        self.check_replication(&new, topic.replicas.wanted)?;
        self.check_features(&new)?;
        let configs = with_owner(with_max_factor(new.to_map(), max_factor), topic.owner());
        if by.is_some() {
            let replicas = self
                .replica_defaults()
                .count(&self.meta.applied(), &configs, &new);
            self.check_change(topic, |facts| {
                *facts = self.facts(facts.partitions, replicas.wanted, &new);
            })?;
        }
        let mut operation = Operation::SetTopicConfigs {
            topic: topic.record.id,
            configs,
        };
        // Compaction cannot be undone, so it waits in place of a hold.
        let is_first = topic.compaction.is_none() && new.compaction().is_some();
        if is_first && topic.undo_window_ms > 0 && self.has_notes() {
            let delay = Note::DelayCompaction(self.expiry_clock().latest_ms());
            let delay = UndoChange::Note(topic.record.id, delay);
            operation = Operation::Batch(vec![operation, delay.into()]);
        }
        // Standalone, the change lock excludes other writers.
        if !self.is_clustered() {
            return Ok(operation);
        }
        Ok(topic.guard().around(operation))
    }
}
