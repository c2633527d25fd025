//! Brings back a partition that no failover can, because an open segment has no intact replica.
//! An **operator** asks any broker, which becomes the **candidate**. If all replicas of that segment
//! are unverified, the loss is accepted already, and the failover's candidate takes steps 1 and 3 to 5.
//!
//! 1. Fence the **replicas** of the open segments. Refuse if a failover would succeed, or if a
//!    replica that is not decommissioned gives no answer. A dry run then only reads what is left.
//! 2. Commit `BeginFailover`, and repeat step 1 in the new epoch.
//! 3. Rebuild the state up to the last committed offset of the active segment that survives.
//! 4. Copy the readable entries after it to a new segment. *Gap* entries stand for the unreadable
//!    ones, and for the offsets that the lost segment may have used.
//! 5. Store a state snapshot and commit `ElectLeader`, as a failover does.
//!
//! Invariant: no offset gets a second record, so a consumer's position never lies beyond the end.

use std::collections::BTreeSet;
use std::ops::Range;

use futures_util::future::join_all;
use sq_macros::boxed;
use sq_meta::{BrokerId, Feature, Loss, Operation, Partition, SegmentId};
use sq_roll::Start;
use tokio::sync::oneshot;

use super::ReplicatedLog;
use super::failover::{self, Unreadable, read_past_damage};
use super::shared::Shared;
use crate::model::election::Ballot;
use crate::model::entry::{Entry, StateSnapshot};
use crate::model::messages::{Append, Call, Prepare, ReplicaError};
use crate::model::recovery::{Answer, Plan, is_loss_accepted, silent_brokers};
use crate::model::segment::{Location, SegmentKey};
use crate::replica::envelope::stored_bytes;

/// The most offsets in one gap entry.
const MAX_GAP: u32 = i32::MAX.unsigned_abs();

/// The outcome of a recovery, or of a dry run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The offsets that are given up, in order. The last range ends at the next append.
    pub lost: Vec<Range<u64>>,
    /// The new leader epoch.
    pub epoch: u32,
}

/// Why a partition is not recovered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// It has a leader, or will elect one by itself.
    #[error("each of its open segments has an intact replica, so there is nothing to recover")]
    NotNeeded,
    /// These brokers did not answer.
    #[error(
        "a replica may still return on broker {}; start each or repair its disk, or give it up with \
         `sq cluster decommission ID --force`",
        .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    MayReturn(BTreeSet<BrokerId>),
    /// The recovery can be repeated.
    #[error(transparent)]
    Failed(#[from] ReplicaError),
}

/// Asks the log's task to recover instead of running the failover of an epoch.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) epoch: u32,
    reply: oneshot::Sender<Result<Recovery, RecoveryError>>,
}

impl ReplicatedLog {
    /// Checks that only a recovery can bring the partition back.
    ///
    /// # Errors
    /// [`RecoveryError`].
    #[boxed]
    pub async fn check_lost(&self) -> Result<(), RecoveryError> {
        let chain = self.shared.chain().ok_or_else(superseded)?;
        survey(&self.shared, &chain).await.map(drop)
    }

    /// Gives up the lost offsets and makes this broker the leader. Once it has begun, the recovery
    /// goes on even if this future is dropped.
    ///
    /// # Errors
    /// [`RecoveryError`].
    #[boxed]
    pub async fn recover(&self, is_dry_run: bool) -> Result<Recovery, RecoveryError> {
        let (log, cluster) = (&self.shared, &self.shared.context.cluster);
        cluster
            .catch_up()
            .await
            .map_err(ReplicaError::unavailable)?;
        let chain = log.chain().ok_or_else(superseded)?;
        let (answers, epoch) = (survey(log, &chain).await?, chain.epoch.saturating_add(1));
        failover::place(log)?;
        if is_dry_run {
            let plan = plan(log, &chain, answers).await;
            let lost = salvage(log, &plan, epoch, |_| async { Ok(()) }).await?;
            return Ok(Recovery { lost, epoch });
        }
        let (reply, outcome) = oneshot::channel();
        *log.recovery.lock() = Some(Request { epoch, reply });
        let begin = Operation::BeginFailover {
            partition: log.id,
            expected_epoch: chain.epoch,
            candidate: cluster.id(),
        };
        if let Err(error) = cluster.propose(begin).await
            && log.recovery.lock().take().is_some()
        {
            return Err(ReplicaError::unavailable(error).into());
        }
        outcome.await.map_err(|_| superseded())?
    }
}

fn superseded() -> ReplicaError {
    ReplicaError::unavailable("the partition changed meanwhile; try again")
}

/// Runs the recovery for which `chain` nominates this broker, and answers the request.
pub(super) async fn run(log: &Shared, chain: &Partition, request: Request) -> Option<Start> {
    let outcome = async { attempt(log, chain, survey(log, chain).await?).await }.await;
    let start = outcome.as_ref().ok().map(|(start, _)| *start);
    let epoch = chain.epoch;
    match &outcome {
        Ok((_, lost)) => {
            tracing::warn!(partition = %log.id, epoch, ?lost, "recovered a partition; these offsets are lost");
        }
        Err(error) => tracing::warn!(partition = %log.id, %error, "cannot recover a partition"),
    }
    let _ = request
        .reply
        .send(outcome.map(|(_, lost)| Recovery { lost, epoch }));
    start
}

/// Runs the failover that `chain` nominates this broker for, or else a recovery whose loss is accepted.
pub(super) async fn fail_over(log: &Shared, chain: &Partition) -> Result<Start, ReplicaError> {
    let cluster = &log.context.cluster;
    let is_cached = log.config.lock().sync_interval.is_some();
    let error = match failover::run(log, chain).await {
        Err(error) if is_cached || !log.context.unverified_by_broker().is_empty() => error,
        outcome => return outcome,
    };
    let answers = match Box::pin(survey(log, chain)).await {
        Ok(answers) if is_loss_accepted(chain, &answers) => answers,
        _ => return Err(error),
    };
    let allowed = cluster.applied().check_may_lose(log.id.topic);
    allowed.map_err(ReplicaError::Unavailable)?;
    let recovered = Box::pin(attempt(log, chain, answers)).await;
    let (start, skipped) = recovered.map_err(ReplicaError::unavailable)?;
    let topic = cluster
        .applied()
        .topic(log.id.topic)
        .map(|t| t.name.to_string());
    tracing::error!(topic, partition = %log.id, ?skipped, "every replica may have lost acknowledged records, with its journal or its cached writes; the log goes on after the longest, and skips these offsets");
    cluster.count_incident(|counts| counts.possible_losses += 1);
    Ok(start)
}

async fn attempt(
    log: &Shared,
    chain: &Partition,
    answers: Vec<Answer>,
) -> Result<(Start, Vec<Range<u64>>), RecoveryError> {
    let plan = plan(log, chain, answers).await;
    let (base, next) = (plan.start, plan.next);
    let decision = plan.decision();
    failover::replay(log, &*log.machine, chain, &decision, &plan.snapshot).await?;

    let segment = failover::place(log)?;
    let key = SegmentKey::new(log.id, chain.epoch, segment.id);
    let (mut bytes, segment_bytes) = (0, log.config.lock().roll.limits.cap_bytes);
    let copy = |entries: Vec<Entry>| {
        for entry in &entries {
            log.machine.apply(entry);
            bytes += stored_bytes(entry);
        }
        let append = Append {
            base,
            high_watermark: base,
            segment_bytes,
            entries,
            is_archive: false,
            is_only_copy: segment.replicas.len() == 1,
            sync_interval_ms: None,
        };
        log.context.append_all(&segment.replicas, key, append)
    };
    let lost = salvage(log, &plan, chain.epoch, copy).await?;
    // Taken at the end, so that it replaces any snapshot that describes lost records.
    let snapshot = StateSnapshot {
        offset: next,
        state: log.machine.snapshot(next),
    };
    let prepare = Call::Prepare(Prepare {
        snapshot,
        ..Prepare::default()
    });
    log.context
        .write_all(&segment.replicas, key, &prepare)
        .await?;
    record_losses(log, &lost).await?;
    let start = failover::elect(log, chain, decision.ends, segment).await?;
    let start = Start {
        bytes,
        next,
        ..start
    };
    Ok((start, lost))
}

/// Runs before the election, so that no crash leaves a gap that the commands do not name.
async fn record_losses(log: &Shared, lost: &[Range<u64>]) -> Result<(), ReplicaError> {
    let (cluster, time_ms) = (&log.context.cluster, log.context.clock.wall_ms());
    if cluster.applied().feature_level() >= Feature::RecordedLosses.level() {
        for offsets in lost.iter().cloned() {
            let record = Operation::RecordLoss(log.id, Loss { offsets, time_ms });
            let recorded = cluster.propose(record).await;
            recorded.map_err(ReplicaError::unavailable)?;
        }
    }
    Ok(())
}

/// Fences a broker in the partition's current epoch, which stops no current leader.
async fn ask(log: &Shared, chain: &Partition, key: SegmentKey, broker: BrokerId) -> Answer {
    let reply = if log.context.health().is_alive(broker) {
        let fence = Call::Fence(chain.epoch);
        log.context.call(broker, key, &fence).await
    } else {
        Err(ReplicaError::unavailable("the broker is down"))
    };
    Answer {
        segment: key.id,
        broker,
        reply,
    }
}

/// The answers of the open segments' replicas, if they show that a recovery is the only way.
async fn survey(log: &Shared, chain: &Partition) -> Result<Vec<Answer>, RecoveryError> {
    let is_removed = |broker| log.context.cluster.applied().is_removed(broker);
    if chain.elected && log.context.health().is_alive(chain.leader) {
        return Err(RecoveryError::NotNeeded);
    }
    let mut calls = Vec::new();
    for segment in chain.open_segments() {
        let key = SegmentKey::of(log.id, segment);
        let members = segment.replicas.iter().filter(|b| !is_removed(*b));
        calls.extend(members.map(|broker| ask(log, chain, key, broker)));
    }
    let answers = join_all(calls).await;
    let is_fenced = |answer: &Answer| matches!(answer.reply, Err(ReplicaError::Fenced(_)));
    if answers.iter().any(is_fenced) {
        return Err(superseded().into());
    }
    if can_fail_over(log, chain, &answers).await? {
        return Err(RecoveryError::NotNeeded);
    }
    match silent_brokers(&answers) {
        silent if silent.is_empty() => Ok(answers),
        silent => Err(RecoveryError::MayReturn(silent)),
    }
}

/// Decides as a failover does, without its writes.
async fn can_fail_over(
    log: &Shared,
    chain: &Partition,
    answers: &[Answer],
) -> Result<bool, ReplicaError> {
    let mut unreadable = Unreadable::new();
    loop {
        let mut ballot = Ballot::default();
        for answer in answers {
            if let Ok(response) = &answer.reply
                && !unreadable.contains(&(answer.segment, answer.broker))
            {
                ballot.record(chain, answer.segment, answer.broker, response.clone());
            }
        }
        let Ok(decision) = ballot.decide(chain) else {
            return Ok(false);
        };
        let known = unreadable.len();
        match failover::read_tail(log, chain, &decision, &mut unreadable).await {
            Err(_) if unreadable.len() > known => {}
            outcome => return outcome.map(|_| true),
        }
    }
}

/// Plans with every live broker's state snapshot, since those of the replicas may be lost too.
async fn plan<'a>(log: &Shared, chain: &'a Partition, mut answers: Vec<Answer>) -> Plan<'a> {
    let archive_end = log.context.cluster.applied().archived_end(log.id);
    let health = log.context.health();
    let no_segment = SegmentKey::new(log.id, chain.epoch, SegmentId(0));
    let brokers = health.brokers.keys();
    answers.extend(join_all(brokers.map(|broker| ask(log, chain, no_segment, *broker))).await);
    Plan::new(chain, archive_end, &answers)
}

/// Passes the new segment's entries to `write`, in order. Returns the offsets of the gaps.
async fn salvage<W: Future<Output = Result<(), ReplicaError>>>(
    log: &Shared,
    plan: &Plan<'_>,
    epoch: u32,
    mut write: impl FnMut(Vec<Entry>) -> W,
) -> Result<Vec<Range<u64>>, ReplicaError> {
    let (mut lost, mut next) = (Vec::new(), plan.start);
    for (segment, offsets) in &plan.remains {
        let location = Location::new(log.id, segment, offsets.clone());
        loop {
            let entries = read_past_damage(log, &location, next.max(offsets.start)).await?;
            let Some((first, newest)) = entries.first().zip(entries.last()) else {
                break;
            };
            if first.offset > next {
                // Leader epochs must not fall along the log.
                write(gap(log, plan, next..first.offset, first.leader_epoch)).await?;
                lost.push(next..first.offset);
            }
            next = newest.end();
            write(entries).await?;
        }
    }
    // The new epoch tells a consumer that checks for truncation where the old records end.
    write(gap(log, plan, next..plan.next, epoch)).await?;
    lost.push(next..plan.next);
    Ok(lost)
}

fn gap(log: &Shared, plan: &Plan<'_>, offsets: Range<u64>, leader_epoch: u32) -> Vec<Entry> {
    let entry = |offset| {
        let count = u32::try_from(offsets.end - offset).map_or(MAX_GAP, |n| n.min(MAX_GAP));
        let payload = if plan.is_unsynced(&offsets) {
            log.machine.unsynced_gap(count)
        } else {
            log.machine.gap(count)
        };
        Entry {
            offset,
            leader_epoch,
            append_time_ms: log.context.clock.wall_ms(),
            ..Entry::new(payload, count, -1)
        }
    };
    let starts = offsets.clone().step_by(MAX_GAP as usize);
    starts.map(entry).collect()
}
