//! `sq group list`.

use std::collections::BTreeMap;

use anyhow::Result;
use sq_coordinator::group::GroupSummary;

use super::{all_groups, survey};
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
    let lags = lags(client).await.unwrap_or_else(|error| {
        context.note(format_args!("members and lag are missing: {error}"));
        BTreeMap::new()
    });
    let rows = rows.map(|[id, kind, state]| {
        let (members, lag) = lags.get(&id).copied().unzip();
        let (members, lag) = (members.into(), lag.flatten().into());
        [id.into(), kind.into(), state.into(), members, lag]
    });
    let table = Table::new(["group", "type", "state", "members", "lag"]).with_rows(rows);
    Ok(table.render(format))
}

/// The number of members and the lag of each group.
async fn lags(client: &mut ClusterClient) -> Result<BTreeMap<String, (usize, Option<u64>)>> {
    let mut groups = Vec::new();
    for (_, route) in client.every_broker().await? {
        groups.extend(survey::groups(client, route).await?);
    }
    let topics = groups.iter().flat_map(GroupSummary::topics).collect();
    let ranges = survey::log_ranges(client, topics).await?;
    let lags = groups.iter().map(|group| {
        let lag = group.lag(&ranges).map(|lag| lag.records);
        (group.id.clone(), (group.members.len(), lag))
    });
    Ok(lags.collect())
}
