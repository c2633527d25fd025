//! Copies the committed offsets of the groups that this broker coordinates.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_fetch_response::OffsetFetchResponseTopic;
use kafka_protocol::messages::{ListGroupsRequest, OffsetFetchRequest};
use sq_client::request::text;
use sq_client::{TopicError, is_transient};
use sq_coordinator::group::CopiedOffsets;
use sq_meta::internal::{Mirror, MirrorChange, MirrorConfig, MirrorPhase};
use sq_protocol::mirror::GroupsStatus;
use sq_util::quote::quote;

use crate::context::{Context, Env, TICK, Task};
use crate::filter::Filter;
use crate::host::Shards;
use crate::source::{Link, Source};

/// The first version of `OffsetFetch` that knows of offsets in open transactions.
const STABLE_SINCE: i16 = 7;
/// How long a check waits for a coordinator of the source to load its groups.
const LOADING_LIMIT_MS: u64 = 30_000;

/// A group of the source.
struct Group {
    id: String,
    coordinator: i32,
    has_members: bool,
}

pub(crate) async fn run(cx: &Context) -> Result<()> {
    let (env, mut source, mut due_ms) = (&cx.env, Source::default(), 0);
    let mut tried = (None, 0);
    loop {
        let (mirror, now_ms) = (cx.mirror()?, env.now_ms());
        let promotion = mirror.promotion.clone();
        let is_forced = promotion.as_ref().is_some_and(|p| p.request.force);
        let last = promotion.filter(|_| mirror.has_all_ends(&env.state()));
        let mut phases = mirror.topics.values().map(|topic| topic.phase);
        let is_copying = !mirror.is_paused && phases.any(|phase| phase == MirrorPhase::Copying);
        drop(mirror);
        let round = last.as_ref().map(|promotion| promotion.round);
        // A promotion's pass is repeated every second until it succeeds.
        if let Some(promotion) = last.filter(|_| tried.0 != round || now_ms >= tried.1) {
            tried = (round, now_ms + 1_000);
            let shards = env.host.shards().await;
            if !shards
                .as_ref()
                .is_ok_and(|s| s.led.is_subset(&promotion.shards))
            {
                let outcome = last_pass(cx, &mut source, shards, promotion.round, is_forced);
                cx.note(Task::Groups, outcome.await);
            }
        } else if !is_copying || is_forced {
            (source, due_ms) = (Source::default(), 0);
            if round.is_none() {
                cx.note(Task::Groups, Ok(()));
            }
        } else if now_ms >= due_ms {
            let outcome = async { copy(cx, &mut source, &env.host.shards().await?).await };
            cx.note(Task::Groups, outcome.await.map(drop));
            due_ms = env.now_ms() + env.settings.offsets_interval_ms;
        }
        env.clock.sleep(TICK).await;
    }
}

/// The pass that a promotion waits for.
async fn last_pass(
    cx: &Context,
    source: &mut Source,
    shards: Result<Shards>,
    round: u64,
    is_forced: bool,
) -> Result<()> {
    let shards = shards?;
    if is_forced {
        let ends: BTreeMap<_, _> = (cx.mirror()?.promoting())
            .flat_map(|(_, topic)| {
                let ends = topic.ends.iter();
                ends.map(|(p, end)| ((topic.id.uuid(), p.cast_signed()), end.cast_signed()))
            })
            .collect();
        let ends = Arc::new(ends);
        for shard in &shards.led {
            cx.env.host.lower_offsets(*shard, Arc::clone(&ends)).await?;
        }
    } else if let Some(group) = copy(cx, source, &shards).await? {
        bail!("group {group:?} has offsets in an open transaction at the source");
    }
    // If an end has changed meanwhile, there is a new round.
    let copied = MirrorChange::OffsetsCopied(round, shards.led);
    cx.propose_all(vec![copied]).await
}

/// Returns a group that has offsets in an open transaction, in a topic that is being promoted.
async fn copy(cx: &Context, source: &mut Source, shards: &Shards) -> Result<Option<String>> {
    let (host, mut status) = (&cx.env.host, GroupsStatus::default());
    let mut outcome = Ok(None);
    if !shards.led.is_empty() {
        let config = cx.mirror()?.config.clone();
        let groups = list(&cx.env, source, &config).await;
        for group in groups.inspect_err(|_| source.disconnect())? {
            let shard = host.shard_of(&group.id, shards.count);
            let Some(shard) = shard.filter(|shard| shards.led.contains(shard)) else {
                continue;
            };
            let link = source.link(group.coordinator)?;
            match copy_group(cx, link, (shard, &group), &mut status).await {
                Ok(true) => {}
                Ok(false) => outcome = outcome.map(|_| Some(quote(&group.id))),
                // The broker's other groups would each wait for the same timeout.
                Err(error) if !link.is_connected() => return Err(error),
                Err(error) => outcome = Err(error),
            }
        }
    }
    cx.progress.lock().groups = status;
    outcome
}

/// The groups that the filter selects. It fails unless every broker of the source answers.
async fn list(env: &Env, source: &mut Source, config: &MirrorConfig) -> Result<Vec<Group>> {
    let (filter, mut groups) = (Filter::of_groups(config)?, Vec::new());
    source.topics(env, config, Some(&[])).await?;
    for coordinator in source.broker_ids() {
        let request = ListGroupsRequest::default();
        let response = source.link(coordinator)?.call(&request).await?;
        sq_client::check("the source's groups", response.error_code, None)?;
        let selected = response.groups.iter().filter(|group| {
            // Share groups have no offsets.
            group.protocol_type.as_str() != "share" && filter.selects(&group.group_id)
        });
        groups.extend(selected.map(|group| Group {
            id: group.group_id.to_string(),
            coordinator,
            has_members: !matches!(group.group_state.as_str(), "" | "Empty" | "Dead"),
        }));
    }
    Ok(groups)
}

/// Checks that the offsets of each group can be read, and counts the groups. Waits for a coordinator that is loading.
pub(crate) async fn check(env: &Env, source: &mut Source, config: &MirrorConfig) -> Result<usize> {
    let deadline_ms = env.now_ms() + LOADING_LIMIT_MS;
    let is_temporary = |error: &anyhow::Error| matches!(error.downcast_ref(), Some(TopicError::Refused { error, .. }) if is_transient(error.code()));
    loop {
        let checking = async {
            let groups = list(env, source, config).await?;
            for group in &groups {
                fetch(source.link(group.coordinator)?, &group.id).await?;
            }
            Ok(groups.len())
        };
        match checking.await {
            Err(error) if is_temporary(&error) && env.now_ms() < deadline_ms => {
                env.clock.sleep(TICK).await;
            }
            outcome => return outcome,
        }
    }
}

async fn fetch(link: &mut Link, group: &str) -> Result<Vec<OffsetFetchResponseTopic>> {
    let version = link.connect().await?.highest::<OffsetFetchRequest>();
    let request = OffsetFetchRequest::default()
        .with_group_id(text(group).into())
        .with_topics(None)
        .with_require_stable(version >= Some(STABLE_SINCE));
    let (response, group) = (link.call(&request).await?, quote(group));
    let error = ResponseError::try_from_code(response.error_code);
    ensure!(
        error != Some(ResponseError::GroupAuthorizationFailed),
        "the source's user needs the Describe permission on group {group:?}; grant it, or exclude the group"
    );
    if error != Some(ResponseError::GroupIdNotFound) {
        sq_client::check(&format!("group {group:?}"), response.error_code, None)?;
    }
    Ok(response.topics)
}

/// Returns whether the offsets were all stable in the topics that are being promoted.
async fn copy_group(
    cx: &Context,
    link: &mut Link,
    (shard, group): (u32, &Group),
    status: &mut GroupsStatus,
) -> Result<bool> {
    let topics = fetch(link, &group.id).await?;
    let (offsets, is_stable) = select(&*cx.mirror()?, &topics);
    if !offsets.is_empty() {
        let id = quote(&group.id);
        let copied = cx
            .env
            .host
            .copy_offsets(shard, group.id.clone(), offsets)
            .await;
        if group.has_members {
            status.active_at_source.insert(id.clone());
        }
        if copied.with_context(|| format!("cannot store the offsets of group {id:?}"))? {
            status.copied.insert(id);
        } else {
            status.moved.insert(id);
        }
    }
    Ok(is_stable)
}

/// The offsets in the topics that are being copied, and whether none is missing that a promotion needs.
fn select(mirror: &Mirror, topics: &[OffsetFetchResponseTopic]) -> (CopiedOffsets, bool) {
    let (mut offsets, mut is_stable) = (CopiedOffsets::new(), true);
    for topic in topics {
        let Some((name, listed)) = mirror.topics.get_key_value(topic.name.as_str()) else {
            continue;
        };
        let promotion = mirror.promotion_of(name);
        if listed.phase != MirrorPhase::Copying || promotion.is_some_and(|p| p.request.force) {
            continue;
        }
        for partition in &topic.partitions {
            let index = partition.partition_index;
            is_stable &= partition.error_code == 0 || promotion.is_none();
            // After a failure, the source's offsets may refer to other records.
            let has_failed = listed.failures.contains_key(&index.cast_unsigned());
            if partition.error_code == 0 && partition.committed_offset >= 0 && !has_failed {
                let metadata = partition.metadata.as_deref().unwrap_or_default();
                let offset = (partition.committed_offset, metadata.to_owned());
                offsets.insert((listed.id.uuid(), index), offset);
            }
        }
    }
    (offsets, is_stable)
}
