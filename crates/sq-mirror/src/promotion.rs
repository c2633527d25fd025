//! The operator's steps of a promotion: its start and its end.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use kafka_protocol::ResponseError;
use sq_client::request::LATEST;
use sq_meta::{Feature, Finding, Mirror, MirrorChange, Promotion, PromotionRequest};
use sq_protocol::admin::failure::{Failure, Kind};
use sq_protocol::admin::mirror::PromotionStep;
use sq_util::quote::quote;

use crate::context::{Context, describe, some_of};
use crate::service::Mirrors;
use crate::setup::require_topics;
use crate::source::Source;
use crate::topics::{self, Survey};
use crate::{access, groups, peers, reconcile};

/// The most groups that a preview names.
const MAX_REWINDS: usize = 200;

/// Returns the promotion's id.
pub(crate) async fn start(
    cx: &Context,
    names: &[String],
    verify: bool,
    force: bool,
) -> Result<u64> {
    ensure!(!(verify && force), "a forced promotion verifies nothing");
    let (mirror, mut topics) = (cx.mirror()?, BTreeSet::new());
    for name in names {
        let listed = mirror.topics.get_key_value(name.as_str());
        let unknown = || format!("the mirror has no topic {:?}", quote(name));
        topics.insert(listed.with_context(unknown)?.0.clone());
    }
    drop(mirror);
    let request = PromotionRequest {
        topics,
        verify,
        force,
        is_fenced: false,
    };
    start_as(cx, request).await
}

/// Like [`start`], for a switch. It names its topics, so that it promotes none that joins later, and is not fenced.
pub(crate) async fn start_fenced(cx: &Context) -> Result<u64> {
    cx.env.host.require("a switch", Feature::MirrorSwitches)?;
    let request = PromotionRequest {
        topics: cx.mirror()?.topics.keys().cloned().collect(),
        is_fenced: true,
        ..PromotionRequest::default()
    };
    start_as(cx, request).await
}

async fn start_as(cx: &Context, request: PromotionRequest) -> Result<u64> {
    if !request.force {
        ensure!(
            !cx.mirror()?.is_paused,
            Failure::other("the mirror is paused")
                .suggest("first run", format!("sq mirror resume {}", cx.name))
        );
        let source = &mut Source::default();
        let checked = check_topics(cx, source, &request).await;
        checked.context("cannot promote (--force is for a source that is gone)")?;
        // They say where a share group starts. The last step reports an error.
        if !cx.mirror()?.is_promoted {
            groups::settings::follow(cx, source).await.ok();
        }
    }
    cx.propose(MirrorChange::Promote(request.clone())).await?;
    let started = cx.mirror()?.promotion.clone();
    let started = started.filter(|promotion| promotion.request == request);
    Ok(started.context("another promotion has replaced it")?.id)
}

/// Describes the groups that a forced promotion would move back. No `names` means the whole mirror.
pub(crate) async fn rewinds(
    mirrors: &Mirrors,
    cx: &Context,
    names: &[String],
) -> Result<Vec<String>> {
    let (status, mut logs) = (mirrors.status(&cx.name).await?, Vec::new());
    for topic in &status.topics {
        let listed = cx.mirror()?.topics.get(&*topic.topic).cloned();
        let is_selected = names.is_empty() || names.contains(&topic.topic);
        if let Some(listed) = listed.filter(|t| is_selected && !t.phase.is_promoted()) {
            logs.extend(topic.partitions.iter().map(|p| {
                let start = p.start_offset.map_or(0, u64::cast_signed);
                let end = p.end_offset.map_or(i64::MAX, u64::cast_signed);
                (
                    listed.id.uuid().as_u128(),
                    p.partition.cast_signed(),
                    start..end,
                )
            }));
        }
    }
    let query = peers::Query::Rewinds(cx.name.clone(), logs.clone());
    let own = async { groups::rewinds(cx, &logs).await.ok() };
    let (mut lines, mut rewinds) = (Vec::new(), BTreeSet::new());
    for (broker, answer) in peers::ask_all(&cx.env, &query, own).await {
        match answer.flatten() {
            Some(found) => rewinds.extend(found),
            None => lines.push(format!(
                "broker {broker} does not say how far its groups go back"
            )),
        }
    }
    let mut rewinds = rewinds.into_iter();
    lines.extend(rewinds.by_ref().take(MAX_REWINDS));
    if let more @ 1.. = rewinds.count() {
        lines.push(format!("{more} more groups go back"));
    }
    Ok(lines)
}

/// Makes sure that the mirror has the topics and partitions that the source has now.
async fn check_topics(
    cx: &Context,
    source: &mut Source,
    request: &PromotionRequest,
) -> Result<Survey> {
    if cx.mirror()?.is_promoted {
        return Ok(Survey::default());
    }
    let survey = topics::follow(cx, source).await?;
    require_topics(&survey, |name| {
        request.is_whole() || request.topics.contains(name)
    })?;
    Ok(survey)
}

/// Compares the mirror with the source for the last time. Fails if the promotion has to wait.
async fn check_source(cx: &Context, request: &PromotionRequest) -> Result<BTreeSet<Finding>> {
    let source = &mut Source::default();
    let survey = check_topics(cx, source, request).await?;
    let mirror = Mirror::clone(&*cx.mirror()?);
    let names: Vec<_> = mirror.promoting().map(|(name, _)| name.as_str()).collect();
    let mut topics = source.topics(&cx.env, &mirror.config, Some(&names)).await?;
    let is_deleted = |name: &str| {
        mirror
            .topics
            .get(name)
            .is_some_and(|t| t.is_source_deleted())
    };
    for topic in topics.extract_if(.., |t| t.name.as_ref().is_some_and(|n| is_deleted(n))) {
        let is_gone = topic.error_code == ResponseError::UnknownTopicOrPartition.code();
        if !is_gone {
            cx.propose(MirrorChange::Resume).await?;
            bail!("a deleted topic has returned at the source");
        }
    }
    let mut findings = reconcile::with_source(cx, source, (&mirror, survey), &topics).await?;
    if let Err(error) = access::follow(cx, source).await {
        let text = format!("users, ACLs and quotas may differ: {}", describe(&error));
        findings.insert(Finding::Difference(text));
    }
    // A leader that has lost touch with the source withdraws no final end.
    let source_ends = source.all_offsets(&topics, LATEST).await?;
    for (name, topic) in mirror.promoting().filter(|(_, t)| !t.is_source_deleted()) {
        for (partition, end) in &topic.ends {
            let found = source_ends.get(&(name.to_string(), partition.cast_signed()));
            let found = found
                .with_context(|| format!("{name}/{partition}: the source reports no end offset"))?;
            ensure!(
                found == end,
                "{name}/{partition}: the source has received writes"
            );
        }
    }
    Ok(findings)
}

/// Ends a promotion for which every leader and every coordinator is ready. `None` if it has to start a new round.
async fn conclude(
    cx: &Context,
    promotion: &Promotion,
    shards: u32,
    accepts: bool,
) -> Result<Option<PromotionStep>> {
    let (is_forced, mut findings) = (promotion.request.force, BTreeSet::new());
    if !is_forced {
        match check_source(cx, &promotion.request).await {
            Ok(found) => findings = found,
            Err(error) => return Ok(Some(PromotionStep::Waiting(vec![describe(&error)]))),
        }
    }
    let (mirror, evidence) = (cx.mirror()?, cx.evidence());
    if mirror.promotion.as_ref() != Some(promotion) || !mirror.has_all_ends(&cx.env.state()) {
        return Ok(None);
    }
    findings.extend(reconcile::stored(&mirror, &evidence));
    let count = mirror.promoting().count();
    drop(mirror);
    let all = findings.iter().chain(evidence.findings_of(promotion.round));
    let differences = all.filter_map(|finding| match finding {
        Finding::Difference(text) => Some(text.as_str()),
        Finding::Note(_) => None,
    });
    let differences: Vec<_> = differences.collect::<BTreeSet<_>>().into_iter().collect();
    if !differences.is_empty() && !accepts && !is_forced {
        let list = differences.join("\n  ");
        let message = format!("the copy differs from the source:\n  {list}");
        bail!(Failure::new(Kind::CopyDiffers, message));
    }
    let accepted = differences.len();
    cx.record_findings(promotion.round, findings).await?;
    // It is refused if the source has grown meanwhile.
    cx.propose_all(vec![MirrorChange::Finish(promotion.id, shards)])
        .await?;
    if cx.mirror()?.finished_promotion != promotion.id {
        return Ok(None);
    }
    tracing::info!(
        mirror = cx.name,
        topics = count,
        force = is_forced,
        accepted,
        "promoted mirrored topics"
    );
    peers::catch_up(&cx.env).await;
    Ok(Some(PromotionStep::Done))
}

/// Allows writes if every leader and every coordinator is ready, and nothing differs or the operator `accepts` it.
pub(crate) async fn finish(
    mirrors: &Mirrors,
    cx: &Context,
    id: u64,
    accepts: bool,
) -> Result<PromotionStep> {
    let shards = cx.env.host.shards().await?.count;
    let Ok(mirror) = cx.mirror() else {
        return Ok(PromotionStep::Failed("the mirror was deleted".to_owned()));
    };
    if mirror.finished_promotion == id {
        drop(mirror);
        // A leader that has not heard of it yet would refuse the first producers.
        peers::catch_up(&cx.env).await;
        return Ok(PromotionStep::Done);
    }
    let Some(promotion) = mirror.promotion.clone().filter(|p| p.id == id) else {
        let reason = "the promotion was cancelled or replaced by another command";
        return Ok(PromotionStep::Failed(reason.to_owned()));
    };
    let failures = mirror.promoting().flat_map(|(name, topic)| {
        let failures = topic.faults();
        failures.map(move |(partition, failure)| format!("{name}/{partition}: {}", failure.reason))
    });
    let failures = some_of(failures);
    if !promotion.request.force && !failures.is_empty() {
        let reason = format!(
            "the copy has failed:\n  {}\nTo promote the other topics, name them with --topic, or first promote \
             each failed one with --topic and --force",
            failures.join("\n  ")
        );
        return Ok(PromotionStep::Failed(reason));
    }
    if !promotion.request.force && mirror.is_paused {
        return Ok(PromotionStep::Failed("the mirror was paused".to_owned()));
    }
    let has_all_ends = mirror.has_all_ends(&cx.env.state());
    let promoting: BTreeSet<_> = mirror.promoting().map(|(n, _)| n.to_string()).collect();
    drop(mirror);
    if has_all_ends
        && promotion.shards.len() >= shards as usize
        && let Some(step) = conclude(cx, &promotion, shards, accepts).await?
    {
        return Ok(step);
    }
    let status = mirrors.status(&cx.name).await?;
    let topics = status
        .topics
        .iter()
        .filter(|t| promoting.contains(&t.topic));
    let waiting = topics.flat_map(|topic| {
        topic.partitions.iter().filter_map(move |partition| {
            let reason = partition.waiting_for.as_ref()?;
            Some(format!("{}/{}: {reason}", topic.topic, partition.partition))
        })
    });
    let mut reasons = some_of(waiting);
    if has_all_ends {
        reasons.push("the groups' offsets are being copied".to_owned());
        reasons.extend(status.errors);
    }
    Ok(PromotionStep::Waiting(reasons))
}

/// Returns whether it is too late, because the promotion is finished.
pub(crate) async fn cancel(cx: &Context, id: u64) -> Result<bool> {
    cx.propose_all(vec![MirrorChange::Cancel(id)]).await?;
    Ok(cx.mirror()?.finished_promotion == id)
}
