//! The old primary's part in a switch. sq-protocol's `admin/switch.rs` decides the order of the steps.
//!
//! Rules:
//! - A fenced topic is given back, copied to or renamed only after this broker has asked the other cluster what it has committed.
//!   Checked by `a_cancelled_switch_gives_back_only_what_is_not_promoted`.

pub(crate) mod settle;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use sq_config::{CLEANUP_POLICY, ConfigEdit, EditKind};
use sq_meta::{
    Feature, Mirror, MirrorChange, MirrorConfig, MirrorPhase, MirroredTopic, SwitchChange, TopicId,
};
use sq_protocol::admin::mirror::{MirrorOptions, Named, mirror_command};
use sq_protocol::admin::switch::{
    DivergedTopic, FencePlan, PromotionKind, Stage, SwitchState, SwitchTopic,
};
use sq_storage::TopicName;

use crate::context::Context;
use crate::filter::Filter;
use crate::setup::{begin, check_brokers, check_source, options, with_options};
use crate::source::Source;
use crate::{access, peers};

/// Leaves room for the suffix of a diverged topic's name.
const MAX_STEM_BYTES: usize = 230;

pub(crate) async fn describe(cx: &Context) -> Result<Option<SwitchState>> {
    cx.env.host.await_committed().await?;
    let Ok(mirror) = cx.mirror() else {
        return Ok(None);
    };
    let topics = mirror.topics.iter();
    let topics =
        topics.map(|(name, topic)| (name.to_string(), describe_topic(&mirror, name, topic)));
    Ok(Some(SwitchState {
        source_cluster_id: mirror.config.source_cluster_id.clone(),
        options: options(&mirror),
        reverses: mirror.reverses.clone(),
        is_paused: mirror.is_paused,
        is_promoted: mirror.is_promoted,
        promotion: mirror.promotion.as_ref().map(|promotion| {
            let kind = match &promotion.request {
                request if request.force => PromotionKind::Forced,
                request if request.is_fenced => PromotionKind::Fenced,
                _ => PromotionKind::Ordinary,
            };
            (promotion.id, kind)
        }),
        topics: topics.collect(),
        followed_access: mirror
            .followed_access
            .as_deref()
            .cloned()
            .unwrap_or_default(),
    }))
}

fn describe_topic(mirror: &Mirror, name: &TopicName, topic: &MirroredTopic) -> SwitchTopic {
    let mut forks = topic.forks.clone();
    let evidence = mirror
        .evidence
        .as_ref()
        .and_then(|all| all.topics.get(name));
    for (index, partition) in evidence.into_iter().flat_map(|topic| &topic.partitions) {
        // Aborted transactions are a difference too, but one whose offset is known.
        if partition.is_in_doubt || partition.difference.is_some() && !forks.contains_key(index) {
            forks.insert(*index, 0);
        }
    }
    SwitchTopic {
        stage: match topic.phase {
            MirrorPhase::Promoted | MirrorPhase::SourceGrew => Stage::Promoted,
            MirrorPhase::Fencing => Stage::Fencing,
            MirrorPhase::Fenced => Stage::Fenced,
            _ if mirror.promotion_of(name).is_some() => Stage::Promoting,
            MirrorPhase::Adopting | MirrorPhase::Copying => Stage::Copying,
        },
        source_id: topic.source_id.to_string(),
        is_source_deleted: topic.is_source_deleted(),
        fault: topic.faults().next().map(|(_, fault)| fault.reason.clone()),
        ends: topic.ends.clone(),
        forks,
    }
}

/// The source's mirror of this cluster.
async fn read_other(
    cx: &Context,
    source: &mut Source,
    config: &MirrorConfig,
    other: &str,
) -> Result<SwitchState> {
    let command = Named(other.to_owned(), mirror_command::DescribeSwitch {});
    let state = source.admin(&cx.env, config, command).await?;
    let state = state.filter(|state| state.source_cluster_id == cx.env.host.cluster_id());
    state.with_context(|| {
        let path = &config.source_config;
        format!("{path} leads to a cluster that has no mirror {other:?} of this one")
    })
}

/// Like [`read_other`], once this mirror exists.
async fn reread_other(cx: &Context) -> Result<SwitchState> {
    let mirror = Mirror::clone(&*cx.mirror()?);
    let other = mirror
        .reverses
        .context("no switch has created the mirror")?;
    read_other(cx, &mut Source::default(), &mirror.config, &other).await
}

fn topics_in(cx: &Context, wanted: fn(MirrorPhase) -> bool) -> Result<Vec<(TopicName, TopicId)>> {
    let mirror = cx.mirror()?;
    let topics = mirror.topics.iter().filter(|(_, t)| wanted(t.phase));
    Ok(topics.map(|(name, t)| (name.clone(), t.id)).collect())
}

pub(crate) async fn fence(
    cx: &Context,
    source_config: String,
    other: String,
    dry_run: bool,
) -> Result<FencePlan> {
    cx.env.host.require("a switch", Feature::MirrorSwitches)?;
    let path = MirrorOptions {
        source_config: Some(source_config),
        ..MirrorOptions::default()
    };
    let mut config = with_options(MirrorConfig::default(), path)?;
    config.source_cluster_id = check_brokers(cx, &config.source_config).await?;
    let source = &mut Source::default();
    let theirs = read_other(cx, source, &config, &other).await?;
    let inherited = MirrorOptions {
        source_config: None,
        ..theirs.options.clone()
    };
    let mut mirror = cx.mirror().map_or_default(|mirror| Mirror::clone(&mirror));
    if mirror.id == 0 {
        mirror.config = with_options(config, inherited)?;
    }
    let left_out = list_shared_topics(cx, source, &mut mirror, &theirs).await?;
    // The way back must work before anything is fenced.
    let (_, mut unlisted) = check_source(cx, source, &mirror).await?;
    let follows_access = theirs.options.follows_access == Some(true);
    if follows_access {
        access::read(cx, source, &mirror.config).await?;
    }
    let fenced = mirror.topics.iter().filter(|(_, t)| t.phase.is_fenced());
    let fenced: Vec<_> = fenced.map(|(name, t)| (name.clone(), t.id)).collect();
    let mut plan = FencePlan {
        topics: fenced.iter().map(|(name, _)| name.to_string()).collect(),
        diverged: Vec::new(),
        left_out,
    };
    if dry_run {
        let compared = compare(cx, &theirs, fenced, false).await?.into_iter();
        plan.diverged = compared.filter_map(|(_, diverged)| diverged).collect();
        return Ok(plan);
    }
    unlisted.retain(|name| !mirror.topics.contains_key(name));
    let ids = mirror.topics.values().filter(|t| t.phase.is_fenced());
    let ids = ids.map(|topic| (topic.id, topic.source_id)).collect();
    let mut changes = vec![
        SwitchChange::Fence(mirror.config.clone(), other, ids).into(),
        begin(cx, source, &mirror.config, &unlisted).await?,
    ];
    if follows_access {
        // What the new primary has revoked since it stopped following is then revoked here.
        let followed = SwitchChange::Followed(theirs.followed_access, BTreeSet::new());
        changes.extend([SwitchChange::FollowAccess(true).into(), followed.into()]);
    }
    cx.propose_all(changes).await?;
    let stored = cx.mirror()?;
    let is_stored = mirror.topics.keys().all(|n| stored.topics.contains_key(n));
    ensure!(is_stored, "the topics have just changed; try again");
    Ok(plan)
}

/// Adds the topics that both clusters have to `mirror`. Returns the selected ones that only this cluster has.
async fn list_shared_topics(
    cx: &Context,
    source: &mut Source,
    mirror: &mut Mirror,
    theirs: &SwitchState,
) -> Result<BTreeSet<String>> {
    let filter = Filter::of_topics(&mirror.config)?;
    let listed = source.topics(&cx.env, &mirror.config, None).await?;
    let listed = listed.iter().filter(|topic| !topic.is_internal);
    let ids = listed.filter_map(|topic| Some((topic.name.as_ref()?.as_str(), topic.topic_id)));
    let (ids, state): (BTreeMap<_, _>, _) = (ids.collect(), cx.env.state());
    let mut left_out = BTreeSet::new();
    for stored in state.topics().filter(|t| cx.env.host.is_visible(t.id)) {
        let (name, copy) = (&stored.name, theirs.topics.get(stored.name.as_str()));
        let is_wanted = copy.is_some() || filter.selects(name.as_str());
        if !is_wanted || mirror.topics.contains_key(name) {
            continue;
        }
        match (ids.get(name.as_str()), state.mirror_of(stored)) {
            (None, _) if copy.is_some_and(|copy| copy.stage != Stage::Promoted) => {
                bail!("the source's user needs the Describe permission on {name}")
            }
            (None, _) => drop(left_out.insert(name.to_string())),
            (Some(_), Some(other)) => bail!("{name} is a copy in mirror {other}; promote it first"),
            (Some(source_id), None) => {
                let topic = MirroredTopic::new(stored.id, *source_id, MirrorPhase::Fencing);
                mirror.topics.insert(name.clone(), Arc::new(topic));
            }
        }
    }
    Ok(left_out)
}

/// The offset from which each partition of a topic differs from its promoted copy, if it does.
fn forks(id: TopicId, ends: &BTreeMap<u32, u64>, copy: Option<&SwitchTopic>) -> BTreeMap<u32, u64> {
    let copy = copy.filter(|copy| copy.source_id == id.uuid().to_string());
    let differing = ends.iter().filter_map(|(index, end)| {
        let copied = copy.and_then(|copy| Some((*copy.ends.get(index)?, copy.forks.get(index))));
        let fork = copied.map(|(end, fork)| fork.map_or(end, |fork| end.min(*fork)));
        let is_level = copied.is_some_and(|(copied, _)| copied == *end) && fork == Some(*end);
        (!is_level).then_some((*index, fork.unwrap_or(0).min(*end)))
    });
    differing.collect()
}

/// Finds the topics that have diverged, among those that the other cluster does not copy any more.
async fn compare(
    cx: &Context,
    theirs: &SwitchState,
    mut topics: Vec<(TopicName, TopicId)>,
    is_fenced: bool,
) -> Result<Vec<(TopicId, Option<DivergedTopic>)>> {
    let copy = |name: &TopicName| theirs.topics.get(name.as_str());
    topics
        .retain(|(name, _)| copy(name).map_or(theirs.is_promoted, |c| c.stage == Stage::Promoted));
    let ids: Vec<_> = topics.iter().map(|(_, id)| *id).collect();
    let all_ends = peers::end_offsets(&cx.env, &ids, is_fenced).await;
    let compared = topics.iter().zip(all_ends).map(|((name, id), ends)| {
        ensure!(ends.are_all, "a leader of {name} does not answer");
        let from_offsets = forks(*id, &ends.known, copy(name));
        if from_offsets.is_empty() {
            return Ok((*id, None));
        }
        let diverged = DivergedTopic {
            topic: name.to_string(),
            kept_as: new_name(cx, name)?,
            from_offsets,
        };
        Ok((*id, Some(diverged)))
    });
    compared.collect()
}

fn new_name(cx: &Context, name: &TopicName) -> Result<String> {
    let stem = name.as_str().get(..MAX_STEM_BYTES).unwrap_or(name.as_str());
    let numbered = (2..100).map(|number| format!("{stem}-diverged-{number}"));
    let plain = [format!("{stem}.diverged"), format!("{stem}-diverged")];
    let mut names = plain.into_iter().chain(numbered);
    let is_usable = |new: TopicName| cx.env.host.may_rename(name, &new);
    let found = names.find(|new| TopicName::new(new).is_ok_and(is_usable));
    found.with_context(|| {
        format!("{name} has diverged, and {stem}.diverged exists or is open to more users; delete it, or remove their ACL")
    })
}

pub(crate) async fn rejoin(cx: &Context) -> Result<()> {
    // They are listed first, so that the answer is newer than their fence.
    let fenced = topics_in(cx, |phase| phase == MirrorPhase::Fenced)?;
    let theirs = reread_other(cx).await?;
    ensure!(theirs.is_promoted, "the other cluster is not promoted");
    let mut level = Vec::new();
    for (id, diverged) in compare(cx, &theirs, fenced, true).await? {
        match diverged {
            Some(diverged) => keep(cx, id, diverged).await?,
            None => level.push(SwitchChange::Rejoin(id).into()),
        }
    }
    cx.propose_all(level).await
}

/// Renames a diverged topic. It may have the only copy of its last records, so none of them expires.
async fn keep(cx: &Context, id: TopicId, diverged: DivergedTopic) -> Result<()> {
    let settings = [
        ("retention.ms", "-1"),
        ("retention.bytes", "-1"),
        (CLEANUP_POLICY, "delete"),
    ];
    let edits = settings.map(|(name, value)| ConfigEdit {
        name: name.to_owned(),
        kind: EditKind::Set(value.to_owned()),
    });
    cx.env.host.edit_settings(id, edits.into()).await?;
    let (name, forks) = (TopicName::new(&diverged.kept_as)?, diverged.from_offsets);
    let change = SwitchChange::Diverge(id, name.clone(), forks.clone());
    let operation = cx.operation(change.into());
    cx.env.host.rename(id, name, operation).await?;
    tracing::warn!(
        mirror = cx.name,
        topic = diverged.topic,
        kept_as = diverged.kept_as,
        ?forks,
        "renamed a topic that has records which the new primary lacks"
    );
    Ok(())
}

/// Returns the number of topics that stay fenced. The mirror is deleted with its last topic.
pub(crate) async fn release(cx: &Context) -> Result<usize> {
    let (fenced, theirs) = (
        topics_in(cx, MirrorPhase::is_fenced)?,
        reread_other(cx).await?,
    );
    let is_unpromoted = |name: &TopicName| {
        let copy = theirs.topics.get(name.as_str());
        copy.map_or(!theirs.is_promoted, |copy| copy.stage == Stage::Copying)
    };
    let released = fenced.iter().filter(|(name, _)| is_unpromoted(name));
    let released = released.map(|(_, id)| SwitchChange::Release(*id).into());
    // The deletion is refused if a topic stays.
    let changes = released.chain([MirrorChange::Delete]).collect();
    cx.propose_all(changes).await?;
    peers::catch_up(&cx.env).await;
    Ok(topics_in(cx, MirrorPhase::is_fenced).map_or(0, |left| left.len()))
}

#[test]
fn a_partition_is_level_only_if_it_ends_where_a_true_copy_of_it_does() {
    let id = TopicId::from_uuid(uuid::Uuid::from_u128(1));
    let mut copy = SwitchTopic {
        stage: Stage::Promoted,
        source_id: id.uuid().to_string(),
        is_source_deleted: false,
        fault: None,
        ends: [(0, 7), (1, 7), (2, 7), (3, 7), (4, 7)].into(),
        forks: [(3, 5), (4, 0)].into(),
    };
    let ends = [(0, 7), (1, 9), (2, 6), (3, 7), (4, 0), (5, 0)].into();
    let expected = [(1, 7), (2, 6), (3, 5), (4, 0), (5, 0)];
    assert_eq!(forks(id, &ends, Some(&copy)), expected.into());
    copy.source_id = uuid::Uuid::nil().to_string();
    for other in [Some(&copy), None] {
        assert_eq!(forks(id, &[(0, 7)].into(), other), [(0, 0)].into());
    }
}
