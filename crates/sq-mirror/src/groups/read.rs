//! Reads the source's groups and their offsets.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, ensure};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use kafka_protocol::messages::{
    DescribeShareGroupOffsetsRequest, ListGroupsRequest, OffsetFetchRequest,
};
use sq_client::request::text;
use sq_client::{TopicError, is_transient};
use sq_coordinator::group::SHARE;
use sq_meta::MirrorConfig;
use sq_util::quote::quote;

use crate::context::{Env, TICK};
use crate::filter::Filter;
use crate::source::{Link, Source};

/// The first version of `OffsetFetch` that knows of offsets in open transactions.
const STABLE_SINCE: i16 = 7;
/// How long a check waits for a coordinator of the source to load its groups.
const LOADING_LIMIT_MS: u64 = 30_000;

/// A group that the source lists.
#[derive(Clone, Copy)]
pub(super) struct Listed {
    coordinator: i32,
    pub(super) has_members: bool,
    pub(super) is_share: bool,
}

/// A group's committed offset, or a share group's start offset.
pub(super) struct Position {
    pub(super) topic: String,
    pub(super) partition: i32,
    /// Negative if there is none.
    pub(super) offset: i64,
    pub(super) metadata: String,
    /// The records that a share group has yet to finish, if it is positive.
    pub(super) lag: i64,
    /// Whether an open transaction will change it.
    pub(super) is_pending: bool,
}

/// A refusal that no retry changes.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refused {
    #[error(
        "the source's user needs the Describe permission on group {0:?}; grant it, or exclude the group"
    )]
    Denied(String),
    #[error("the source is too old to report the offsets of share group {0:?}; exclude the group")]
    TooOld(String),
}

/// It fails unless every broker of the source answers.
pub(super) async fn list(
    env: &Env,
    source: &mut Source,
    config: &MirrorConfig,
) -> Result<BTreeMap<String, Listed>> {
    let mut groups = BTreeMap::new();
    source.topics(env, config, Some(&[])).await?;
    for coordinator in source.broker_ids() {
        let request = ListGroupsRequest::default();
        let response = source.link(coordinator)?.call(&request).await?;
        sq_client::check("the source's groups", response.error_code, None)?;
        groups.extend(response.groups.iter().map(|group| {
            let listed = Listed {
                coordinator,
                has_members: !matches!(group.group_state.as_str(), "" | "Empty" | "Dead"),
                is_share: group.protocol_type.as_str() == SHARE,
            };
            (group.group_id.to_string(), listed)
        }));
    }
    Ok(groups)
}

fn error_of(error: &anyhow::Error) -> Option<ResponseError> {
    match error.downcast_ref()? {
        TopicError::Refused { error, .. } => Some(*error),
        _ => None,
    }
}

/// Checks that the offsets of each selected consumer group can be read. Returns the number of selected groups, and the
/// warnings about the filters. Waits for a coordinator that is loading.
pub(crate) async fn check(
    env: &Env,
    source: &mut Source,
    config: &MirrorConfig,
) -> Result<(usize, Vec<String>)> {
    let (deadline_ms, filter) = (env.now_ms() + LOADING_LIMIT_MS, Filter::of_groups(config)?);
    let is_temporary = |error: &_| error_of(error).is_some_and(|error| is_transient(error.code()));
    loop {
        let checking = async {
            let mut groups = list(env, source, config).await?;
            let warnings = filter.warnings(&groups.keys().map(String::as_str).collect::<Vec<_>>());
            groups.retain(|id, _| filter.selects(id));
            for (id, group) in groups.iter().filter(|(_, group)| !group.is_share) {
                committed(source.link(group.coordinator)?, id).await?;
            }
            Ok((groups.len(), warnings))
        };
        match checking.await {
            Err(error) if is_temporary(&error) && env.now_ms() < deadline_ms => {
                env.clock.sleep(TICK).await;
            }
            outcome => return outcome,
        }
    }
}

/// A group's offsets. One that is not listed may be hidden rather than gone, so each broker is asked for it. The outer error is
/// that of a connection, for which other groups would wait too.
pub(super) async fn offsets(
    source: &mut Source,
    id: &str,
    listed: Option<Listed>,
    is_share: bool,
) -> Result<Result<Vec<Position>>> {
    let brokers = listed.map_or_else(|| source.broker_ids(), |l| vec![l.coordinator]);
    for broker in brokers {
        let link = source.link(broker)?;
        let outcome = if is_share {
            start_offsets(link, id).await
        } else {
            committed(link, id).await
        };
        match outcome {
            Err(error) if !link.is_connected() => return Err(error),
            Err(error) if error_of(&error) == Some(ResponseError::NotCoordinator) => {}
            outcome => return Ok(outcome),
        }
    }
    Ok(Err(anyhow!(
        "the source has no coordinator for group {:?}",
        quote(id)
    )))
}

fn check_group(id: &str, code: i16) -> Result<()> {
    match ResponseError::try_from_code(code) {
        Some(ResponseError::GroupAuthorizationFailed) => Err(Refused::Denied(quote(id)).into()),
        Some(ResponseError::GroupIdNotFound) => Ok(()),
        _ => sq_client::check(&format!("group {:?}", quote(id)), code, None),
    }
}

async fn committed(link: &mut Link, id: &str) -> Result<Vec<Position>> {
    let version = link.connect().await?.highest::<OffsetFetchRequest>();
    let request = OffsetFetchRequest::default()
        .with_group_id(text(id).into())
        .with_topics(None)
        .with_require_stable(version >= Some(STABLE_SINCE));
    let response = link.call(&request).await?;
    check_group(id, response.error_code)?;
    let all = response.topics.iter().flat_map(|topic| {
        let partitions = topic.partitions.iter();
        let partitions = partitions.filter(|p| p.committed_offset >= 0 || p.error_code != 0);
        partitions.map(|partition| Position {
            topic: topic.name.to_string(),
            partition: partition.partition_index,
            offset: partition.committed_offset,
            metadata: partition.metadata.as_deref().unwrap_or_default().to_owned(),
            lag: 0,
            is_pending: partition.error_code != 0,
        })
    });
    Ok(all.collect())
}

async fn start_offsets(link: &mut Link, id: &str) -> Result<Vec<Position>> {
    let connection = link.connect().await?;
    let is_known = connection.lists::<DescribeShareGroupOffsetsRequest>();
    ensure!(is_known, Refused::TooOld(quote(id)));
    let group = DescribeShareGroupOffsetsRequestGroup::default()
        .with_group_id(text(id).into())
        .with_topics(None);
    let request = DescribeShareGroupOffsetsRequest::default().with_groups(vec![group]);
    let group = sq_client::first(id, link.call(&request).await?.groups)?;
    check_group(id, group.error_code)?;
    let mut all = Vec::new();
    for topic in &group.topics {
        for partition in &topic.partitions {
            check_group(id, partition.error_code)?;
            all.push(Position {
                topic: topic.topic_name.to_string(),
                partition: partition.partition_index,
                offset: partition.start_offset,
                metadata: String::new(),
                lag: partition.lag,
                is_pending: false,
            });
        }
    }
    Ok(all)
}
