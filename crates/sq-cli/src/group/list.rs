//! `sq group list`.

use std::collections::BTreeMap;

use anyhow::Result;
use sq_protocol::admin::lag::GroupLag;

use super::all_groups;
use super::lag::{self, Summary};
use crate::cluster_client::ClusterClient;
use crate::context::Context;
use crate::output::{Cell, Format, Table};

pub(super) async fn run(
    client: &mut ClusterClient,
    context: &Context,
    format: Format,
) -> Result<String> {
    let rows = all_groups(client).await?.into_iter();
    if format == Format::Plain {
        let rows = rows.map(|row| row.map(Cell::from));
        let table = Table::new(["group", "type", "state"]).with_rows(rows);
        return Ok(table.render(format));
    }
    let mut lags = BTreeMap::new();
    for (id, route) in client.every_broker().await? {
        match lag::of_broker(client, route, None).await {
            Ok(groups) => lags.extend(groups.into_iter().map(|group| (group.id.clone(), group))),
            Err(error) => context.note(format_args!(
                "members and lag of broker {id}'s groups are missing: {error}"
            )),
        }
    }
    let rows = rows.map(|[id, kind, state]| {
        let group: Option<&GroupLag> = lags.get(&id);
        let summary = group.map_or_default(Summary::of);
        [
            id.into(),
            kind.into(),
            state.into(),
            group.map(|group| group.members.len()).into(),
            group.and_then(|group| group.totals().lag).into(),
            Cell::millis(summary.behind_ms),
            Cell::millis(summary.catch_up_ms),
            Cell::time_ms(summary.last_commit_ms),
            summary.missed.into(),
            summary.cause.into(),
        ]
    });
    let header = [
        "group",
        "type",
        "state",
        "members",
        "lag",
        "behind_ms",
        "catch_up_ms",
        "last_commit_ms",
        "missed",
        "cause",
    ];
    Ok(Table::new(header).with_rows(rows).render(format))
}
