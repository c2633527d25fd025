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
    Feature, MetaState, Mirror, MirrorChange, MirrorConfig, MirrorPhase, MirroredTopic,
    SwitchChange, TopicId,
};
use sq_protocol::admin::mirror::{MirrorOptions, Named, mirror_command};
use sq_protocol::admin::switch::{
    DivergedTopic, FencePlan, PromotionKind, Stage, SwitchState, SwitchTopic,
};
use sq_storage::TopicName;
use uuid::Uuid;

use crate::context::{Context, some_of};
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
        id: topic.id.uuid().to_string(),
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
    let source = &mut Source::default();
    let (mut mirror, theirs) = reverse_mirror(cx, source, source_config, &other).await?;
    let uncopied = add_fenced_topics(cx, &mut mirror, &theirs)?;
    // One that is created later is fenced once the other mirror has it.
    ensure!(
        uncopied.is_empty() || !dry_run,
        "the standby lacks {}; wait until its mirror has them, give that mirror's user the Describe permission on them, or \
         exclude them",
        some_of(uncopied).join(", ")
    );
    let unlisted = check_way_back(cx, source, &mirror, &theirs).await?;
    let fenced = mirror.topics.iter().filter(|(_, t)| t.phase.is_fenced());
    let fenced: Vec<_> = fenced.map(|(name, t)| (name.clone(), t.id)).collect();
    let topics = fenced.iter().map(|(name, _)| name.to_string()).collect();
    if dry_run {
        let compared = compare(cx, &theirs, fenced, false).await?.into_iter();
        let diverged = compared.filter_map(|(.., diverged)| diverged).collect();
        return Ok(FencePlan { topics, diverged });
    }
    let ids = fenced.iter().map(|(_, id)| *id).collect();
    let mut changes = vec![
        SwitchChange::Fence(mirror.config.clone(), other, ids).into(),
        begin(cx, source, &mirror.config, &unlisted).await?,
    ];
    if theirs.options.follows_access == Some(true) {
        // What the new primary has revoked since it stopped following is then revoked here.
        let followed = SwitchChange::Followed(theirs.followed_access, BTreeSet::new());
        changes.extend([SwitchChange::FollowAccess(true).into(), followed.into()]);
    }
    cx.propose_all(changes).await?;
    let stored = cx.mirror()?;
    let is_stored = mirror.topics.keys().all(|n| stored.topics.contains_key(n));
    ensure!(is_stored, "the topics have just changed; try again");
    let diverged = Vec::new();
    Ok(FencePlan { topics, diverged })
}

/// This mirror as it is, or as it would be created, and the source's mirror of this cluster.
async fn reverse_mirror(
    cx: &Context,
    source: &mut Source,
    source_config: String,
    other: &str,
) -> Result<(Mirror, SwitchState)> {
    let path = MirrorOptions {
        source_config: Some(source_config),
        ..MirrorOptions::default()
    };
    let mut config = with_options(MirrorConfig::default(), path)?;
    config.source_cluster_id = check_brokers(cx, &config.source_config).await?;
    let theirs = read_other(cx, source, &config, other).await?;
    let inherited = MirrorOptions {
        source_config: None,
        ..theirs.options.clone()
    };
    let mut mirror = cx.mirror().map_or_default(|mirror| Mirror::clone(&mirror));
    if mirror.id == 0 {
        mirror.config = with_options(config, inherited)?;
    }
    Ok((mirror, theirs))
}

/// Adds the topics that the other mirror has or selects. Returns those that it may still copy, which are left out.
fn add_fenced_topics(
    cx: &Context,
    mirror: &mut Mirror,
    theirs: &SwitchState,
) -> Result<Vec<String>> {
    let (filter, state) = (Filter::of_topics(&mirror.config)?, cx.env.state());
    let mut uncopied = Vec::new();
    for stored in state.topics().filter(|t| cx.env.host.is_visible(t.id)) {
        let (name, is_copied) = (
            &stored.name,
            theirs.topics.contains_key(stored.name.as_str()),
        );
        let is_kept = mirror.diverged.contains_key(&stored.id);
        if !is_copied && !filter.selects(name.as_str())
            || is_kept
            || mirror.topics.contains_key(name)
        {
            continue;
        }
        if let Some(other) = state.mirror_of(stored) {
            bail!("{name} is a copy in mirror {other}; promote it first");
        } else if is_copied || theirs.is_promoted {
            let topic = MirroredTopic::new(stored.id, Uuid::nil(), MirrorPhase::Fencing);
            mirror.topics.insert(name.clone(), Arc::new(topic));
        } else {
            uncopied.push(name.to_string());
        }
    }
    Ok(uncopied)
}

/// Checks that `mirror` can read all that it will follow. Returns the source's topics that are new to it.
async fn check_way_back(
    cx: &Context,
    source: &mut Source,
    mirror: &Mirror,
    theirs: &SwitchState,
) -> Result<Vec<TopicName>> {
    let (_, mut readable) = check_source(cx, source, mirror).await?;
    let names: BTreeSet<_> = readable.iter().map(TopicName::as_str).collect();
    let copies = theirs
        .topics
        .iter()
        .filter(|(_, t)| t.stage != Stage::Promoted);
    let mut shared = copies.filter(|(name, _)| mirror.topics.contains_key(name.as_str()));
    if let Some((name, _)) = shared.find(|(name, _)| !names.contains(name.as_str())) {
        bail!("the source's user needs the Describe permission on {name}");
    }
    if theirs.options.follows_access == Some(true) {
        access::read(cx, source, &mirror.config).await?;
    }
    readable.retain(|name| !mirror.topics.contains_key(name));
    Ok(readable)
}

/// Whether a switch has made this cluster a standby that copies topics of this name. A producer that has not moved must not
/// create one here.
pub fn is_reserved(state: &MetaState, topic: &str) -> bool {
    let mut mirrors = state.mirrors().values();
    mirrors.any(|mirror| {
        let selects =
            || Filter::of_topics(&mirror.config).is_ok_and(|filter| filter.selects(topic));
        mirror.reverses.is_some() && !mirror.is_promoted && selects()
    })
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
) -> Result<Vec<(TopicName, TopicId, Option<DivergedTopic>)>> {
    let copy = |name: &TopicName| theirs.topics.get(name.as_str());
    topics
        .retain(|(name, _)| copy(name).map_or(theirs.is_promoted, |c| c.stage == Stage::Promoted));
    let ids: Vec<_> = topics.iter().map(|(_, id)| *id).collect();
    let all_ends = peers::end_offsets(&cx.env, &ids, is_fenced).await;
    let compared = topics
        .iter()
        .cloned()
        .zip(all_ends)
        .map(|((name, id), ends)| {
            ensure!(ends.are_all, "a leader of {name} does not answer");
            let from_offsets = forks(id, &ends.known, copy(&name));
            if from_offsets.is_empty() {
                return Ok((name, id, None));
            }
            let diverged = DivergedTopic {
                topic: name.to_string(),
                kept_as: new_name(cx, &name)?,
                from_offsets,
            };
            Ok((name, id, Some(diverged)))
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
    for (name, id, diverged) in compare(cx, &theirs, fenced, true).await? {
        if let Some(diverged) = diverged {
            keep(cx, id, diverged).await?;
        } else if let Some(copy) = theirs.topics.get(name.as_str()) {
            level.push(SwitchChange::Rejoin(id, copy.id.parse()?).into());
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
    let id = TopicId::from_uuid(Uuid::from_u128(1));
    let mut copy = SwitchTopic {
        stage: Stage::Promoted,
        id: String::new(),
        source_id: id.uuid().to_string(),
        is_source_deleted: false,
        fault: None,
        ends: [(0, 7), (1, 7), (2, 7), (3, 7), (4, 7)].into(),
        forks: [(3, 5), (4, 0)].into(),
    };
    let ends = [(0, 7), (1, 9), (2, 6), (3, 7), (4, 0), (5, 0)].into();
    let expected = [(1, 7), (2, 6), (3, 5), (4, 0), (5, 0)];
    assert_eq!(forks(id, &ends, Some(&copy)), expected.into());
    copy.source_id = Uuid::nil().to_string();
    for other in [Some(&copy), None] {
        assert_eq!(forks(id, &[(0, 7)].into(), other), [(0, 0)].into());
    }
}
