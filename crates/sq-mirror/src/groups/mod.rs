//! Copies the source's consumer groups and share groups.
//!
//! 1. Each **coordinator** copies the offsets of its groups (`pass`), and notes which of them would be safe without the source
//!    (`checkpoints`).
//! 2. The **controller** copies the groups' settings (`settings`).
//! 3. Once a promotion has all final ends, each **coordinator** copies once more, records what differs (`compare`), and moves back
//!    the offsets from which a group would skip records.

mod checkpoints;
mod compare;
mod pass;
mod read;
pub(crate) mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use checkpoints::Checkpoints;
use pass::Pass;
use sq_coordinator::group::{LocalGroup, PromotedLogs};
use sq_meta::{EvidenceChange, Finding, MirrorChange, MirrorPhase, MirroredTopic, Promotion};
use sq_protocol::admin::mirror::GroupsStatus;
use sq_sim::CollectMap;
use sq_util::quote::quote;
use uuid::Uuid;

use crate::context::{Context, TICK, Task};
use crate::host::Shards;
use crate::peers;
use crate::source::Source;
pub(crate) use read::check;

/// How often a promotion's pass is tried, and checkpoints are looked at.
const RETRY_MS: u64 = 1_000;
/// How long a promotion waits for a group that the source cannot serve, before it counts as a difference.
const PATIENCE_MS: u64 = 15_000;
/// How often the time of the last checkpoint is stored while newer ones keep coming.
const COMPLETE_INTERVAL_MS: u64 = 60_000;

struct Follower<'a> {
    cx: &'a Context,
    source: Source,
    checkpoints: Checkpoints,
}

pub(crate) async fn run(cx: &Context) -> Result<()> {
    let mut follower = Follower {
        cx,
        source: Source::default(),
        checkpoints: Checkpoints::default(),
    };
    let (env, mut copy_at_ms, mut confirm_at_ms) = (&cx.env, 0, 0);
    // The round of a promotion, since when it has been tried, and when it is tried next.
    let mut tried = (None, 0, 0);
    loop {
        let (mirror, now_ms) = (cx.mirror()?, env.now_ms());
        let promotion = mirror.promotion.clone();
        let is_forced = promotion.as_ref().is_some_and(|p| p.request.force);
        let last = promotion.filter(|_| mirror.has_all_ends(&env.state()));
        let mut phases = mirror.topics.values().map(|topic| topic.phase);
        let is_copying = !mirror.is_paused && phases.any(|phase| phase == MirrorPhase::Copying);
        drop(mirror);
        let round = last.as_ref().map(|promotion| promotion.round);
        if tried.0 != round {
            tried = (round, now_ms, 0);
        }
        if let Some(promotion) = last.filter(|_| now_ms >= tried.2) {
            tried.2 = now_ms + RETRY_MS;
            let shards = env.host.shards().await;
            if !shards
                .as_ref()
                .is_ok_and(|s| s.led.is_subset(&promotion.shards))
            {
                let is_patient = now_ms < tried.1 + PATIENCE_MS;
                let outcome = async { follower.last_pass(shards?, &promotion, is_patient).await };
                cx.note(Task::Groups, outcome.await);
            }
        } else if !is_copying || is_forced {
            (follower.source, copy_at_ms) = (Source::default(), 0);
            if round.is_none() {
                cx.note(Task::Groups, Ok(()));
            }
        } else if now_ms >= copy_at_ms {
            let outcome = async { follower.copy(&env.host.shards().await?, None).await };
            let outcome = outcome
                .await
                .and_then(|pass| pass.error.map_or(Ok(()), Err));
            cx.note(Task::Groups, outcome);
            (copy_at_ms, confirm_at_ms) = (env.now_ms() + env.settings.offsets_interval_ms, 0);
        }
        if now_ms >= confirm_at_ms {
            cx.note(Task::Checkpoints, follower.confirm().await);
            confirm_at_ms = env.now_ms() + RETRY_MS.min(env.settings.offsets_interval_ms);
        }
        env.clock.sleep(TICK).await;
    }
}

impl Follower<'_> {
    async fn copy(
        &mut self,
        shards: &Shards,
        local: Option<&BTreeMap<String, LocalGroup>>,
    ) -> Result<Pass> {
        let (cx, source) = (self.cx, &mut self.source);
        if shards.led.is_empty() {
            cx.progress.lock().groups = Some(GroupsStatus::default());
            return Ok(Pass::default());
        }
        let pass = Pass::read(cx, source, shards, local).await;
        let mut pass = pass.inspect_err(|_| source.disconnect())?;
        // Before the offsets are stored, so that those that anyone has seen here have a checkpoint. Without one the last stays
        // in force, and the copy of the partitions reports the cause.
        if let Ok(checkpoint) = pass.checkpoint(cx, source).await {
            self.checkpoints.push(checkpoint);
        }
        pass.store(cx).await?;
        Ok(pass)
    }

    /// Marks the offsets of the newest checkpoint that is reached as safe.
    async fn confirm(&mut self) -> Result<()> {
        let (cx, env) = (self.cx, &self.cx.env);
        if !self.checkpoints.is_empty()
            && let Some(reached) = self.checkpoints.reached(&peers::copies(cx).await.stable)
        {
            let (at_ms, led) = (reached.at_ms, env.host.shards().await?.led);
            for (shard, offsets) in reached
                .offsets
                .iter()
                .filter(|(shard, _)| led.contains(shard))
            {
                env.host
                    .confirm_offsets(*shard, Arc::clone(offsets))
                    .await?;
            }
            self.checkpoints.pop();
            cx.progress.lock().complete_at_ms = Some(at_ms);
        }
        let (known_ms, wall_ms) = (cx.progress.lock().complete_at_ms, env.clock.wall_ms());
        let stored_ms = cx.stored_complete_at_ms().unwrap_or(0);
        let Some(known_ms) = known_ms.filter(|ms| (stored_ms + 1..=wall_ms).contains(ms)) else {
            return Ok(());
        };
        let is_last = wall_ms - known_ms > 2 * env.settings.offsets_interval_ms + RETRY_MS;
        if is_last || known_ms - stored_ms >= COMPLETE_INTERVAL_MS {
            cx.record(EvidenceChange::Complete(known_ms)).await?;
        }
        Ok(())
    }

    /// The pass that a promotion waits for.
    async fn last_pass(
        &mut self,
        shards: Shards,
        promotion: &Promotion,
        is_patient: bool,
    ) -> Result<()> {
        let (cx, host) = (self.cx, &self.cx.env.host);
        let logs = Arc::new(promoted_logs(cx, promotion).await?);
        let mut pass = Pass::default();
        if !promotion.request.force {
            pass = self
                .copy(&shards, Some(&local_groups(cx, &shards, &logs).await?))
                .await?;
        }
        if let Some(group) = &pass.unstable {
            bail!("group {group:?} has offsets in an open transaction at the source");
        }
        if let Some(error) = pass.error.take_if(|_| pass.may_recover && is_patient) {
            return Err(error);
        }
        // The findings come first, because a second try would find nothing to lower.
        let findings = findings(cx, &pass, &local_groups(cx, &shards, &logs).await?, &logs)?;
        cx.record_findings(promotion.round, findings).await?;
        for shard in &shards.led {
            host.lower_offsets(*shard, Arc::clone(&logs)).await?;
        }
        // If an end has changed meanwhile, there is a new round.
        let copied = MirrorChange::OffsetsCopied(promotion.round, shards.led);
        cx.propose_all(vec![copied]).await
    }
}

async fn promoted_logs(cx: &Context, promotion: &Promotion) -> Result<PromotedLogs> {
    let is_forced = promotion.request.force;
    let starts = if is_forced {
        Some(peers::copies(cx).await.starts)
    } else {
        None
    };
    let mut offsets = BTreeMap::new();
    // The source has no offsets for a topic that it has deleted.
    let is_compared = |topic: &MirroredTopic| is_forced || !topic.is_source_deleted();
    let mirror = cx.mirror()?;
    let copies = mirror
        .promoting()
        .filter(|(_, t)| t.phase == MirrorPhase::Copying);
    for (name, topic) in copies.filter(|(_, topic)| is_compared(topic)) {
        for (index, end) in &topic.ends {
            let index = index.cast_signed();
            let start = starts
                .as_ref()
                .map_or(Some(&0), |all| all.get(&(name.to_string(), index)));
            let start =
                start.with_context(|| format!("the leader of {name}/{index} does not answer"))?;
            offsets.insert(
                (topic.id.uuid(), index),
                start.cast_signed()..end.cast_signed(),
            );
        }
    }
    Ok(PromotedLogs { offsets, is_forced })
}

/// Describes the groups of this broker that a forced promotion of these partitions would move back.
pub(crate) async fn rewinds(cx: &Context, logs: &[(u128, i32, Range<i64>)]) -> Result<Vec<String>> {
    let offsets = logs.iter().cloned();
    let offsets = offsets.map(|(id, index, offsets)| ((Uuid::from_u128(id), index), offsets));
    let logs = Arc::new(PromotedLogs {
        offsets: offsets.collect_map(),
        is_forced: true,
    });
    let local = local_groups(cx, &cx.env.host.shards().await?, &logs).await?;
    let all = findings(cx, &Pass::default(), &local, &logs)?.into_iter();
    let texts = all.map(|(Finding::Note(text) | Finding::Difference(text))| text);
    Ok(texts.collect())
}

async fn local_groups(
    cx: &Context,
    shards: &Shards,
    logs: &Arc<PromotedLogs>,
) -> Result<BTreeMap<String, LocalGroup>> {
    let mut all = BTreeMap::new();
    for shard in &shards.led {
        all.extend(cx.env.host.offsets_in(*shard, Arc::clone(logs)).await?);
    }
    Ok(all)
}

fn findings(
    cx: &Context,
    pass: &Pass,
    local: &BTreeMap<String, LocalGroup>,
    logs: &PromotedLogs,
) -> Result<BTreeSet<Finding>> {
    let mirror = cx.mirror()?;
    let topics: BTreeMap<_, _> = mirror
        .topics
        .iter()
        .map(|(name, t)| (t.id.uuid(), name.as_str()))
        .collect();
    let name = |(topic, index)| format!("{}/{index}", topics.get(&topic).unwrap_or(&""));
    let (mut findings, absent) = (BTreeSet::new(), LocalGroup::default());
    for (id, group) in &pass.groups {
        let sides = (&group.theirs, local.get(id).unwrap_or(&absent));
        findings.extend(compare::compare(id, sides, logs, &name));
        let note = |text| Finding::Note(format!("group {:?} in {text}", quote(id)));
        findings.extend(
            group
                .beyond_end
                .as_ref()
                .filter(|_| local.contains_key(id))
                .map(note),
        );
    }
    findings.extend(
        local
            .iter()
            .filter_map(|(id, ours)| compare::lowered(id, ours, logs, &name)),
    );
    Ok(findings)
}
