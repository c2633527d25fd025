//! What each of sq's own commands changes. As for the APIs, no match has a default arm.

use std::collections::BTreeMap;

use sq_protocol::admin::cluster::{AdminCommand as A, ClusterAdminResponse};
use sq_protocol::admin::damage::{DamageCommand, DamageReport};
use sq_protocol::admin::mirror::{MirrorAction, MirrorCommand, PromotionStep};
use sq_protocol::admin::restore::RestoreCommand;
use sq_protocol::admin::undo::UndoCommand;

use super::Change;
use super::values::{Aspect, shorten};

pub(super) struct Command {
    /// Its JSON. Commands name the files that have secrets, and hold none.
    pub(super) options: String,
    /// Whether the client will ask again for the same work.
    pub(super) is_pending: fn(&ClusterAdminResponse) -> bool,
}

fn is_skipping(response: &ClusterAdminResponse) -> bool {
    response
        .result::<DamageReport>()
        .is_ok_and(|report| !report.is_done)
}

fn is_promoting(response: &ClusterAdminResponse) -> bool {
    matches!(response.result(), Ok(PromotionStep::Waiting(_)))
}

fn mirror_change(action: &MirrorAction) -> Option<&'static str> {
    Some(match action {
        MirrorAction::Create(_) => "create a mirror",
        MirrorAction::Alter(_) => "alter a mirror",
        MirrorAction::Pause => "pause a mirror",
        MirrorAction::Resume => "resume a mirror",
        MirrorAction::Delete { .. } => "delete a mirror",
        MirrorAction::Promote { .. } | MirrorAction::PromoteFenced => "begin a promotion",
        MirrorAction::Cancel(_) => "cancel a promotion",
        MirrorAction::Finish(_) | MirrorAction::Accept(_) => "finish a promotion",
        MirrorAction::Fence { dry_run: false, .. } => "fence topics for a switch",
        MirrorAction::Settle => "end the transactions and commits of fenced topics",
        MirrorAction::Rejoin => "make fenced topics follow the new primary",
        MirrorAction::Release => "cancel a switch",
        MirrorAction::Status
        | MirrorAction::Rewinds { .. }
        | MirrorAction::DescribeSwitch
        | MirrorAction::Fence { dry_run: true, .. } => return None,
    })
}

pub(super) fn change(command: &A) -> Option<Change> {
    let mut is_pending: fn(&ClusterAdminResponse) -> bool = |_| false;
    let (action, kind, name) = match command {
        A::Drain {
            broker,
            cancel: false,
        } => ("drain a broker", "broker", broker.to_string()),
        A::Drain {
            broker,
            cancel: true,
        } => ("cancel a drain", "broker", broker.to_string()),
        A::Decommission { broker, .. } => ("decommission a broker", "broker", broker.to_string()),
        A::PauseBalancing { .. } => ("pause or resume balancing", "cluster", String::new()),
        A::FinalizeUpgrade => ("finalize the upgrade", "cluster", String::new()),
        A::WriteManifest { take_over: true } | A::TakeOver(_) => {
            ("take over the bucket", "cluster", String::new())
        }
        A::WriteManifest { take_over: false } => ("make a backup", "cluster", String::new()),
        A::Unpin { topic, .. } => ("unpin partitions", "topic", topic.clone()),
        A::Recover {
            topic,
            dry_run: false,
            ..
        } => ("recover a partition", "topic", topic.clone()),
        A::Restore(RestoreCommand::Start(restore)) => {
            ("restore a topic", "topic", restore.name.clone())
        }
        A::Damage(DamageCommand::Trim { topic, .. }) => ("delete records", "topic", topic.clone()),
        A::Damage(DamageCommand::Skip(skip)) if !skip.dry_run => {
            is_pending = is_skipping;
            ("skip damage", "topic", skip.topic.clone())
        }
        A::Undo(UndoCommand::Restore(undo)) if !undo.dry_run => {
            ("undo a deletion", "topic", undo.topic.clone())
        }
        A::Undo(UndoCommand::Purge {
            topic,
            dry_run: false,
            ..
        }) => ("purge deleted records", "topic", topic.clone()),
        A::Undo(UndoCommand::Group {
            group,
            dry_run: false,
            ..
        }) => ("undo a group's change", "group", group.clone()),
        A::Rewind { group } => ("rewind a group to missed records", "group", group.clone()),
        A::Mirror(MirrorCommand::Named(name, action)) => {
            if matches!(action, MirrorAction::Finish(_) | MirrorAction::Accept(_)) {
                is_pending = is_promoting;
            }
            (mirror_change(action)?, "mirror", name.clone())
        }
        // Reads, dry runs, and work that the brokers also do by themselves.
        A::Status
        | A::PeerAddress
        | A::Readiness
        | A::SafeToStop { .. }
        | A::Segments { .. }
        | A::TopicViolations
        | A::OfflinePartitions
        | A::Recover { dry_run: true, .. }
        | A::Upload { .. }
        | A::Verify { .. }
        | A::Lag { .. }
        | A::CheckBucket
        | A::CheckTakeOver
        | A::Restore(RestoreCommand::List(_) | RestoreCommand::Poll { .. })
        | A::Damage(DamageCommand::Skip(_))
        | A::Mirror(MirrorCommand::List | MirrorCommand::ExportAccess)
        | A::Undo(
            UndoCommand::List { .. }
            | UndoCommand::Measure { .. }
            | UndoCommand::Restore(_)
            | UndoCommand::Purge { dry_run: true, .. }
            | UndoCommand::Group { dry_run: true, .. }
            | UndoCommand::GroupChanges { .. }
            | UndoCommand::Protection { .. }
            | UndoCommand::DeletedGroups { .. }
            | UndoCommand::Erase { .. },
        ) => return None,
    };
    let options = shorten(serde_json::to_string(command).unwrap_or_default());
    Some(Change {
        action,
        resources: vec![name],
        partitions: BTreeMap::new(),
        aspect: Aspect::Other(kind),
        command: Some(Command {
            options,
            is_pending,
        }),
    })
}
