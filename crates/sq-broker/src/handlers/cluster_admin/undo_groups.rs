//! `sq group undo`. The group's coordinator keeps the earlier offsets.

use anyhow::Result;
use kafka_protocol::ResponseError;
use sq_coordinator::group::{Choice, UndoError};
use sq_protocol::admin::failure::{Failure, Kind};
use sq_protocol::admin::undo::{GroupChange, UndoneOffset};

use crate::coordinator::GroupCoordinator;

pub(super) fn choice(change: Option<u64>, since_ms: Option<u64>, only_deletions: bool) -> Choice {
    match (change, since_ms) {
        (Some(id), _) => Choice::Change(id),
        (_, Some(ms)) if only_deletions => Choice::DeletedSince(ms),
        (_, Some(ms)) => Choice::Since(ms),
        (None, None) => Choice::Last,
    }
}

pub(super) async fn restore(
    coordinator: &GroupCoordinator,
    group: String,
    choice: Choice,
    dry_run: bool,
) -> Result<Vec<UndoneOffset>> {
    let id = group.clone();
    let queued = coordinator.submit(&group, move |groups, cx| {
        groups.undo(cx, &id, choice, dry_run)
    });
    let undone = queued.await.response().await.map_err(unavailable)?;
    undone.map_err(|error| {
        let kind = match error {
            UndoError::OtherType => Kind::Other,
            _ => Kind::NeedsChoice,
        };
        Failure::new(kind, error.to_string()).into()
    })
}

pub(super) async fn changes(
    coordinator: &GroupCoordinator,
    group: String,
) -> Result<Vec<GroupChange>> {
    let id = group.clone();
    let queued = coordinator.submit(&group, move |groups, cx| groups.changes(cx, &id));
    queued.await.response().await.map_err(unavailable)
}

pub(super) async fn deleted_since(
    coordinator: &GroupCoordinator,
    since_ms: u64,
) -> Result<Vec<String>> {
    let listing = coordinator.list_with(move |groups| groups.deleted_since(since_ms));
    listing.await.map_err(unavailable)
}

/// The command tries again.
pub(super) fn unavailable(error: ResponseError) -> anyhow::Error {
    let message = format!("the group coordinator is not available: {error}");
    Failure::new(Kind::NotCoordinator, message).into()
}
