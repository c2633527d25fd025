//! Gets the lag of groups from their coordinators, or from another server's offsets.

use anyhow::Result;
use serde_json::{Value, json};
use sq_coordinator::group::GroupSummary;
use sq_coordinator::lag::{catch_up_ms, diagnose, explain_missed, from_offsets};
use sq_protocol::admin::cluster::{ClusterAdminRequest, admin};
use sq_protocol::admin::failure::Kind;
use sq_protocol::admin::lag::GroupLag;

use super::survey;
use crate::admin::call_admin;
use crate::cluster_client::{ClusterClient, Route};

/// `None` from a server that does not measure lag.
pub(super) async fn measured(
    client: &mut ClusterClient,
    route: Route<'_>,
    command: admin::Lag,
) -> Result<Option<Vec<GroupLag>>> {
    if client.lacks_own::<ClusterAdminRequest>().await {
        return Ok(None);
    }
    match call_admin(client, route, &command).await {
        // A broker that does not know a command asks for Alter on the cluster.
        Err(error) if matches!(Kind::of(&error), Kind::UnknownCommand | Kind::NotAuthorized) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

pub(super) async fn unmeasured(
    client: &mut ClusterClient,
    groups: &[GroupSummary],
) -> Result<Vec<GroupLag>> {
    let topics = groups.iter().flat_map(GroupSummary::topics).collect();
    Ok(from_offsets(
        groups,
        &survey::log_ranges(client, topics).await?,
    ))
}

/// The groups that one broker coordinates: all, or those that read `topic`, without their other topics.
pub(crate) async fn of_broker(
    client: &mut ClusterClient,
    route: Route<'_>,
    topic: Option<&str>,
) -> Result<Vec<GroupLag>> {
    let command = admin::Lag {
        group: None,
        topic: topic.map(str::to_owned),
    };
    let mut groups = if let Some(groups) = measured(client, route, command).await? {
        groups
    } else {
        let groups = survey::groups(client, route).await?;
        unmeasured(client, &groups).await?
    };
    if let Some(topic) = topic {
        groups.retain_mut(|group| {
            group.topics.retain(|name, _| name == topic);
            !group.topics.is_empty()
        });
    }
    Ok(groups)
}

/// What the commands show of a group's lag. The default is that of a group of which nothing is known.
#[derive(Default)]
pub(super) struct Summary {
    pub(super) behind_ms: Option<u64>,
    pub(super) last_commit_ms: Option<u64>,
    pub(super) catch_up_ms: Option<u64>,
    pub(super) missed: Option<u64>,
    pub(super) cause: Option<&'static str>,
}

impl Summary {
    pub(super) fn of(group: &GroupLag) -> Self {
        let (totals, Some(diagnosis)) = (group.totals(), diagnose(group)) else {
            return Self::default();
        };
        Self {
            behind_ms: totals.age_ms,
            last_commit_ms: group
                .time_ms
                .zip(totals.commit_age_ms)
                .map(|(now, age)| now.saturating_sub(age)),
            catch_up_ms: catch_up_ms(group),
            missed: Some(totals.missed),
            cause: diagnosis.cause.name(),
        }
    }

    pub(super) fn json(&self) -> [(&'static str, Value); 5] {
        [
            ("behind_ms", json!(self.behind_ms)),
            ("last_commit_ms", json!(self.last_commit_ms)),
            ("catch_up_ms", json!(self.catch_up_ms)),
            ("missed", json!(self.missed)),
            ("cause", json!(self.cause)),
        ]
    }
}

/// The cause and its remedy, and then the missed records.
pub(super) fn explain(group: &GroupLag) -> [Option<String>; 2] {
    [
        diagnose(group).map(|found| found.to_string()),
        explain_missed(group),
    ]
}
