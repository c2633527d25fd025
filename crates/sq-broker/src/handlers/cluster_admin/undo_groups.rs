//! `sq group undo`. The group's coordinator keeps the earlier offsets.

use anyhow::{Result, bail};
use kafka_protocol::ResponseError;
use sq_protocol::admin_failure::{Failure, Kind};
use sq_protocol::undo::UndoneOffset;

use crate::coordinator::GroupCoordinator;

pub(super) async fn restore(
    coordinator: &GroupCoordinator,
    group: String,
    since_ms: Option<u64>,
    dry_run: bool,
) -> Result<Vec<UndoneOffset>> {
    let id = group.clone();
    let queued = coordinator.submit(&group, move |groups, cx| {
        groups.undo(cx, &id, since_ms, dry_run)
    });
    match queued.await.response().await {
        Ok(Ok(undone)) => Ok(undone),
        Ok(Err(_)) => {
            bail!("a group of another type has the id now; stop its members and delete it first")
        }
        Err(error) => Err(unavailable(error)),
    }
}

pub(super) async fn deleted_since(
    coordinator: &GroupCoordinator,
    since_ms: u64,
) -> Result<Vec<String>> {
    let listing = coordinator.list_with(move |groups| groups.deleted_since(since_ms));
    listing.await.map_err(unavailable)
}

/// The command tries again.
fn unavailable(error: ResponseError) -> anyhow::Error {
    let message = format!("the group coordinator is not available: {error}");
    Failure::new(Kind::NotCoordinator, message).into()
}
