//! `sq group`: lists, describes, resets and deletes consumer groups and share groups.

mod delete_offsets;
mod describe;
pub(crate) mod lag;
mod list;
mod missed;
mod reset;
pub(crate) mod share;
pub(crate) mod survey;
pub(crate) mod undo;

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Subcommand;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    DeleteGroupsRequest, DeleteGroupsResponse, ListGroupsRequest, OffsetFetchRequest,
};

use delete_offsets::DeleteOffsetsArgs;
use reset::ResetArgs;

use super::cluster_client::{Broker, ClusterClient, Route, check, text};
use super::output::{Format, FormatFlag};
use super::{confirm, several};

/// Values by topic name and partition.
type ByPartition<T> = BTreeMap<(String, i32), T>;

/// The `sq group` subcommands.
#[derive(Clone, Debug, Subcommand)]
pub enum GroupCommand {
    /// List groups with their type and state and, on a terminal or as JSON, members, lag and its cause.
    List(Broker),
    /// Show how far behind a group is and why, its members, and each partition's committed offset, lag and owner. For a share group,
    /// show its backlog and the records that ran out of deliveries.
    Describe {
        /// The group id.
        group: String,
        #[command(flatten)]
        broker: Broker,
    },
    /// Set the committed offsets, or a share group's start offsets, while the group has no members.
    Reset(ResetArgs),
    /// Delete groups that have no members, and their offsets.
    Delete {
        /// The group ids.
        #[arg(value_name = "GROUP", required = true)]
        groups: Vec<String>,
        /// Succeed if a group does not exist.
        #[arg(long)]
        if_exists: bool,
        /// Go ahead if the deletion cannot be undone.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        broker: Broker,
    },
    /// Delete a group's offsets for topics that it no longer reads, and print them.
    #[command(alias = "offset-delete")]
    DeleteOffsets(DeleteOffsetsArgs),
    /// Bring back a group's offsets from before a deletion or a reset, or the records that it has missed.
    Undo(undo::UndoGroupArgs),
}

impl GroupCommand {
    pub async fn run(self, format: FormatFlag) -> ExitCode {
        match self {
            Self::List(broker) => {
                let context = broker.context();
                connected(&broker, async |client| {
                    list::run(client, &context, format.get()).await
                })
                .await
            }
            Self::Describe { group, broker } => {
                connected(&broker, async |client| {
                    describe::run(client, &broker.flags(), &group, format.get()).await
                })
                .await
            }
            Self::Reset(args) => {
                connected(&args.broker, async |client| {
                    args.run(client, format.get()).await
                })
                .await
            }
            Self::Undo(args) => args.run(format.get()).await,
            Self::DeleteOffsets(args) => args.run(format.get()).await,
            Self::Delete {
                groups,
                if_exists,
                yes,
                broker,
            } => {
                several::run(&broker, &groups, None, async |client, group| {
                    if !yes {
                        confirm::check_undoable(client, None, format!("group {group:?}")).await?;
                    }
                    match delete(client, group, format.get()).await {
                        Err(error) if if_exists && error.is::<UnknownGroup>() => {
                            Ok(format.get().missing("group", group))
                        }
                        result => with_suggestion(client, result).await,
                    }
                })
                .await
            }
        }
    }
}

async fn connected(
    broker: &Broker,
    run: impl AsyncFnOnce(&mut ClusterClient) -> Result<String>,
) -> ExitCode {
    let output = async {
        let client = &mut ClusterClient::connect(broker).await?;
        let result = run(client).await;
        with_suggestion(client, result).await
    };
    broker.context().finish_with(output.await).await
}

async fn with_suggestion(client: &mut ClusterClient, result: Result<String>) -> Result<String> {
    if let Err(error) = &result
        && let Some(UnknownGroup(group)) = error.downcast_ref()
        && let Some(suggestion) = suggest_if_unknown(client, group).await
    {
        bail!("{error}{suggestion}");
    }
    result
}

#[derive(Debug, thiserror::Error)]
#[error("group {0:?} does not exist")]
struct UnknownGroup(String);

/// `None` if the group exists. Otherwise a message suffix with the nearest name, or an empty one.
async fn suggest_if_unknown(client: &mut ClusterClient, group: &str) -> Option<String> {
    // The listing is only a help, so the command does not fail with it.
    let groups = all_groups(client).await.unwrap_or_default();
    let names = groups.iter().map(|[name, ..]| name);
    if names.clone().any(|name| name == group) {
        return None;
    }
    let lower = group.to_lowercase();
    let likeness =
        |name: &str| strsim::normalized_damerau_levenshtein(&lower, &name.to_lowercase());
    let nearest = names
        // Comparing takes memory for each pair of characters.
        .filter(|name| name.len().max(group.len()) <= 255)
        .map(|name| (likeness(name), name))
        .filter(|(likeness, _)| *likeness >= 0.6)
        .max_by(|(a, _), (b, _)| a.total_cmp(b));
    Some(nearest.map_or_else(String::new, |(_, name)| format!("; did you mean {name:?}?")))
}

/// The id, type and state of each group, in order.
async fn all_groups(client: &mut ClusterClient) -> Result<Vec<[String; 3]>> {
    let mut rows = Vec::new();
    for (id, route) in client.every_broker().await? {
        let response = client
            .call(route, 5, &ListGroupsRequest::default(), |r| r.error_code)
            .await?;
        check(&format!("broker {id}"), response.error_code, None)?;
        let groups = response.groups.into_iter();
        rows.extend(
            groups
                .map(|g| [g.group_id.0, g.group_type, g.group_state].map(|cell| cell.to_string())),
        );
    }
    rows.sort();
    Ok(rows)
}

async fn delete(client: &mut ClusterClient, group: &str, format: Format) -> Result<String> {
    let dropped = share::pending_dead_letters(client, group, None).await;
    let request = DeleteGroupsRequest::default().with_groups_names(vec![text(group).into()]);
    let code = |r: &DeleteGroupsResponse| r.results.first().map_or(-1, |result| result.error_code);
    let response = client
        .call(Route::Coordinator(group), 2, &request, code)
        .await?;
    check_group(group, code(&response))?;
    share::warn_of_dropped(dropped, "were");
    Ok(match format {
        Format::Json => format.done("deleted", group),
        _ => format!("deleted group {group:?}\n"),
    })
}

async fn committed_offsets(client: &mut ClusterClient, group: &str) -> Result<ByPartition<i64>> {
    let request = OffsetFetchRequest::default()
        .with_group_id(text(group).into())
        .with_topics(None);
    let response = client
        .call(Route::Coordinator(group), 7, &request, |r| r.error_code)
        .await?;
    check_group(group, response.error_code)?;
    let mut offsets = ByPartition::new();
    for topic in &response.topics {
        let partitions = topic.partitions.iter().filter(|p| p.committed_offset >= 0);
        offsets.extend(partitions.map(|p| {
            (
                (topic.name.to_string(), p.partition_index),
                p.committed_offset,
            )
        }));
    }
    Ok(offsets)
}

fn check_group(group: &str, code: i16) -> Result<()> {
    match ResponseError::try_from_code(code) {
        Some(ResponseError::GroupIdNotFound) => Err(UnknownGroup(group.to_owned()).into()),
        Some(ResponseError::NonEmptyGroup | ResponseError::UnknownMemberId) => {
            bail!("group {group:?} has members; stop its consumers first")
        }
        _ => check(&format!("group {group:?}"), code, None),
    }
}
