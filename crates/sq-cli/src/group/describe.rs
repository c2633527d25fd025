//! `sq group describe`.

use std::time::Duration;

use anyhow::{Context, Result};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribeGroupsRequest,
    DescribeGroupsResponse,
};
use kafka_protocol::protocol::StrBytes;
use serde_json::json;
use sq_client::request::LATEST;
use sq_coordinator::group::GroupSummary;
use sq_protocol::admin::cluster::admin;
use sq_protocol::admin::lag::{GroupLag, LagTotals, Obstacle};
use sq_sim::{Clock, SystemClock};

use super::{UnknownGroup, check_group, committed_offsets, lag, share, survey};
use crate::cluster_client::{ClusterClient, Route, text};
use crate::output::{Cell, Format, Table, note};
use crate::suggestion::with_flags_on_all;

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A group of either type.
struct Description {
    /// Type, state and assignor.
    summary: [StrBytes; 3],
    /// Member id, instance id, client id and host.
    members: Vec<[StrBytes; 4]>,
    assignment: GroupSummary,
}

pub(super) async fn run(
    client: &mut ClusterClient,
    flags: &str,
    group: &str,
    format: Format,
) -> Result<String> {
    let Description {
        summary,
        members,
        assignment,
    } = match describe_classic(client, group).await? {
        Some(description) => description,
        None => match share::find(client, group).await? {
            Some(found) => return share::describe(client, &found, format).await,
            None => describe_consumer(client, group).await?,
        },
    };
    let report = measure(client, group, assignment).await?;
    // An offline partition should not hide the others.
    let totals = LagTotals::of(
        report
            .rows()
            .map(|(_, row)| row)
            .filter(|row| row.lag.is_some()),
    );
    let rows = members
        .iter()
        .map(|row| row.each_ref().map(|name| present(name).into()));
    let member_table = Table::new(["member", "instance", "client", "host"]).with_rows(rows);
    let [kind, state, assignor] = summary.each_ref().map(present);
    let [cause, missed] =
        lag::explain(&report).map(|text| text.map(|text| with_flags_on_all(&text, flags)));
    let (partitions, summary) = (partition_table(&report), lag::Summary::of(&report));
    if format == Format::Json {
        let mut object = json!({
            "group": group, "type": kind, "state": state, "assignor": assignor, "lag": totals.lag,
            "uncommitted": totals.uncommitted, "explanation": cause, "missed_explanation": missed,
            "partitions": partitions.json(), "members": member_table.json(), "departures": report.departures,
        });
        if let Some(fields) = object.as_object_mut() {
            fields.extend(summary.json().map(|(name, value)| (name.to_owned(), value)));
        }
        return Ok(format!("{object}\n"));
    }
    let header = [
        "group",
        "type",
        "state",
        "assignor",
        "members",
        "lag",
        "behind_ms",
        "last_commit_ms",
    ];
    let head = Table::new(header).with_rows([[
        group.into(),
        kind.into(),
        state.into(),
        assignor.into(),
        members.len().into(),
        totals.lag.into(),
        Cell::millis(summary.behind_ms),
        Cell::time_ms(summary.last_commit_ms),
    ]]);
    let mut parts = if format == Format::Plain {
        vec![
            head.first::<6>().render(format),
            partitions.first::<6>().render(format),
        ]
    } else {
        vec![head.render(format), partitions.render(format)]
    };
    parts.extend((!members.is_empty()).then(|| member_table.render(format)));
    if format == Format::Terminal {
        parts.extend(
            (!report.departures.is_empty()).then(|| departure_table(&report).render(format)),
        );
        parts.extend(
            [cause, missed]
                .into_iter()
                .flatten()
                .map(|text| text + "\n"),
        );
    } else {
        cause
            .filter(|_| summary.cause.is_some())
            .into_iter()
            .chain(missed)
            .for_each(note);
    }
    Ok(parts.join("\n"))
}

/// Waits for partitions that are recovering or changing their leader, until one stays unavailable.
async fn measure(
    client: &mut ClusterClient,
    id: &str,
    mut group: GroupSummary,
) -> Result<GroupLag> {
    let deadline = client.deadline();
    loop {
        let command = admin::Lag {
            group: Some(id.to_owned()),
            topic: None,
        };
        let mut reports =
            if let Some(reports) = lag::measured(client, Route::Coordinator(id), command).await? {
                reports
            } else {
                group.offsets.clear();
                for ((topic, partition), offset) in committed_offsets(client, id).await? {
                    survey::add_commit(&mut group, &topic, partition, offset);
                }
                lag::unmeasured(client, std::slice::from_ref(&group)).await?
            };
        let report = reports.pop().with_context(|| UnknownGroup(id.to_owned()))?;
        let absent = report
            .rows()
            .find(|(_, row)| row.obstacle == Some(Obstacle::Unavailable));
        let Some((topic, row)) = absent.filter(|_| SystemClock.now() < deadline) else {
            return Ok(report);
        };
        if client
            .list_offset(topic, row.partition.cast_signed(), LATEST)
            .await
            .is_err()
        {
            return Ok(report);
        }
        SystemClock.sleep(RETRY_PAUSE).await;
    }
}

fn departure_table(group: &GroupLag) -> Table<5> {
    let rows = group.departures.iter().map(|all| {
        [
            all.client.as_str().into(),
            all.host.as_str().into(),
            all.count.into(),
            Cell::millis(all.last_age_ms),
            if all.timed_out { "timed out" } else { "left" }.into(),
        ]
    });
    Table::new(["departed_client", "host", "times", "ago_ms", "last_time"]).with_rows(rows)
}

/// Scripts rely on the first six columns.
fn partition_table(group: &GroupLag) -> Table<8> {
    let rows = group.rows().map(|(topic, row)| {
        [
            topic.into(),
            row.partition.into(),
            row.committed.into(),
            row.range.map(|(_, end)| end).into(),
            row.lag.into(),
            group.owner(row).map(|[id, ..]| id.as_str()).into(),
            Cell::millis(row.age_ms),
            row.missed.map(|missed| missed.records).into(),
        ]
    });
    Table::new([
        "topic",
        "partition",
        "committed",
        "end",
        "lag",
        "member",
        "behind_ms",
        "missed",
    ])
    .with_rows(rows)
}

/// The protocol sends an absent name as an empty string.
fn present(name: &StrBytes) -> Option<&str> {
    Some(name.as_str()).filter(|name| !name.is_empty())
}

/// `None` if there is no classic group with this id.
async fn describe_classic(client: &mut ClusterClient, id: &str) -> Result<Option<Description>> {
    let request = DescribeGroupsRequest::default().with_groups(vec![text(id).into()]);
    let code = |r: &DescribeGroupsResponse| r.groups.first().map_or(0, |group| group.error_code);
    let mut response = client
        .call(Route::Coordinator(id), 6, &request, code)
        .await?;
    let group = response
        .groups
        .pop()
        .context("empty DescribeGroups response")?;
    if group.error_code == ResponseError::GroupIdNotFound.code() {
        return Ok(None);
    }
    check_group(id, group.error_code)?;
    let mut assignment = GroupSummary::default();
    assignment.set_classic_members(&group, survey::is_valid_partition);
    let members = group.members.into_iter().map(|m| {
        let instance_id = m.group_instance_id.unwrap_or_default();
        [m.member_id, instance_id, m.client_id, m.client_host]
    });
    Ok(Some(Description {
        summary: [text("classic"), group.group_state, group.protocol_data],
        members: members.collect(),
        assignment,
    }))
}

async fn describe_consumer(client: &mut ClusterClient, id: &str) -> Result<Description> {
    let request = ConsumerGroupDescribeRequest::default().with_group_ids(vec![text(id).into()]);
    let code =
        |r: &ConsumerGroupDescribeResponse| r.groups.first().map_or(0, |group| group.error_code);
    let mut response = client
        .call(Route::Coordinator(id), 1, &request, code)
        .await?;
    let group = response
        .groups
        .pop()
        .context("empty ConsumerGroupDescribe response")?;
    check_group(id, group.error_code)?;
    let mut assignment = GroupSummary::default();
    assignment.set_consumer_members(&group);
    let members = group.members.into_iter().map(|m| {
        let instance_id = m.instance_id.unwrap_or_default();
        [m.member_id, instance_id, m.client_id, m.client_host]
    });
    Ok(Description {
        summary: [text("consumer"), group.group_state, group.assignor_name],
        members: members.collect(),
        assignment,
    })
}
