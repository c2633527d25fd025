//! The commands behind `sq topic undo` and `sq topic purge`.

use sq_protocol::admin::cluster::ClusterAdminResponse;
use sq_protocol::admin::command::Command;
use sq_protocol::admin::undo::{UndoCommand, undo_command};

use super::undo_groups;
use crate::broker::Broker;
use crate::undo::{self, protection, purge, restore};

pub(super) async fn execute(
    broker: &Broker,
    command: UndoCommand,
) -> anyhow::Result<ClusterAdminResponse> {
    let (topics, clock) = (&broker.topics, &*broker.clock);
    match command {
        UndoCommand::List { topic, waits } => {
            topics.catch_up().await;
            if waits {
                restore::wait_until_measured(topics, clock, topic.as_deref()).await;
            }
            let all = undo::list_with_risk(topics, topic.as_deref()).await;
            Ok(undo_command::List::reply(all))
        }
        UndoCommand::Measure { topic } => restore::largest_bytes(topics, &topic)
            .await
            .map(undo_command::Measure::reply),
        UndoCommand::Restore(request) => restore::restore(topics, clock, &request)
            .await
            .map(undo_command::Restore::reply),
        UndoCommand::Group {
            group,
            change,
            since_ms,
            only_deletions,
            dry_run,
        } => {
            let choice = undo_groups::choice(change, since_ms, only_deletions);
            let undone = undo_groups::restore(&broker.coordinator, group, choice, dry_run);
            undone.await.map(undo_command::Group::reply)
        }
        UndoCommand::GroupChanges { group } => undo_groups::changes(&broker.coordinator, group)
            .await
            .map(undo_command::GroupChanges::reply),
        UndoCommand::Protection { topic } => {
            let protection = protection::of(topics, topic.as_deref()).await;
            Ok(undo_command::Protection::reply(protection))
        }
        UndoCommand::DeletedGroups { since_ms } => {
            let deleted = undo_groups::deleted_since(&broker.coordinator, since_ms);
            deleted.await.map(undo_command::DeletedGroups::reply)
        }
        UndoCommand::Purge { topic, id, dry_run } => {
            restore::wait_until_measured(topics, clock, Some(&topic)).await;
            if !dry_run {
                // What is held must be known for certain.
                broker.meta.settle().await?;
                topics.reconcile().await;
            }
            purge::release(topics, &topic, id.as_deref(), dry_run)
                .await
                .map(undo_command::Purge::reply)
        }
        UndoCommand::Erase {
            topics,
            all_deleted,
            is_last,
            checks_bucket,
        } => super::erase::erase(broker, &topics, all_deleted, is_last, checks_bucket)
            .await
            .map(undo_command::Erase::reply),
    }
}
