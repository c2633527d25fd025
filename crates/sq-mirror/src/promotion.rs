//! The operator's steps of a promotion: its start and its end.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use sq_meta::internal::{Mirror, MirrorChange, PromotionRequest};
use sq_protocol::mirror::PromotionStep;
use sq_util::quote::quote;

use crate::admin::require_topics;
use crate::context::{Context, describe, some_of};
use crate::service::Mirrors;
use crate::source::Source;
use crate::{peers, topics};

/// Returns the promotion's id.
pub(crate) async fn start(
    cx: &Context,
    names: &[String],
    verify: bool,
    force: bool,
) -> Result<u64> {
    ensure!(!(verify && force), "a forced promotion verifies nothing");
    ensure!(
        force || !cx.mirror()?.is_paused,
        "the mirror is paused; run `sq mirror resume` first"
    );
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
    };
    let checked = check_topics(cx, &request).await;
    checked.context("cannot promote (--force is for a source that is gone)")?;
    cx.propose(MirrorChange::Promote(request.clone())).await?;
    let started = cx.mirror()?.promotion.clone();
    let started = started.filter(|promotion| promotion.request == request);
    Ok(started.context("another promotion has replaced it")?.id)
}

/// Makes sure that the mirror has the topics and partitions that the source has now.
async fn check_topics(cx: &Context, request: &PromotionRequest) -> Result<()> {
    if request.force || cx.mirror()?.is_promoted {
        return Ok(());
    }
    let survey = topics::follow(cx, &mut Source::default()).await?;
    require_topics(&survey, |name| {
        request.topics.is_empty() || request.topics.contains(name)
    })
}

/// Makes sure that the source still ends at the final ends. A leader that has lost touch with it withdraws none.
async fn check_ends(cx: &Context) -> Result<()> {
    let (mirror, mut source) = (Mirror::clone(&*cx.mirror()?), Source::default());
    let names: Vec<_> = mirror.promoting().map(|(name, _)| name.as_str()).collect();
    let topics = source.topics(&cx.env, &mirror.config, Some(&names)).await?;
    let (source_ends, outcome) = source.ends(&topics).await;
    outcome?;
    for (name, topic) in mirror.promoting() {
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
    Ok(())
}

/// Allows writes if every leader and every coordinator is ready.
pub(crate) async fn finish(mirrors: &Mirrors, cx: &Context, id: u64) -> Result<PromotionStep> {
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
        let failures = topic.failures.iter();
        failures.map(move |(partition, failure)| format!("{name}/{partition}: {}", failure.reason))
    });
    let failures = some_of(failures);
    if !promotion.request.force && !failures.is_empty() {
        let reason = format!("the copy has failed:\n  {}", failures.join("\n  "));
        return Ok(PromotionStep::Failed(reason));
    }
    if !promotion.request.force && mirror.is_paused {
        return Ok(PromotionStep::Failed("the mirror was paused".to_owned()));
    }
    let has_all_ends = mirror.has_all_ends(&cx.env.state());
    let promoting: BTreeSet<_> = mirror.promoting().map(|(n, _)| n.to_string()).collect();
    drop(mirror);
    if has_all_ends && promotion.shards.len() >= shards as usize {
        let checking = async {
            check_topics(cx, &promotion.request).await?;
            check_ends(cx).await
        };
        if !promotion.request.force
            && let Err(error) = checking.await
        {
            return Ok(PromotionStep::Waiting(vec![describe(&error)]));
        }
        // It is refused if the source has grown meanwhile.
        cx.propose_all(vec![MirrorChange::Finish(id, shards)])
            .await?;
        if cx.mirror()?.finished_promotion == id {
            tracing::info!(
                mirror = cx.name,
                topics = promoting.len(),
                force = promotion.request.force,
                "promoted mirrored topics"
            );
            peers::catch_up(&cx.env).await;
            return Ok(PromotionStep::Done);
        }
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
