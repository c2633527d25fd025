//! One partition that this broker copies, and the work that an answer of the source causes in its log.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use sq_meta::{
    CopyFailure, CopyReport, EvidenceChange, FailureKind, Feature, Hidden, Mirror, MirrorChange,
    MirrorPhase, PartitionEvidence, PartitionId, SwitchChange,
};
use sq_partition::NewBatch;
use sq_protocol::admin::mirror::PartitionStatus;
use sq_protocol::batch::Marker;
use sq_storage::TopicName;
use uuid::Uuid;

use super::batch::{self, Comparison, Copied};
use super::cursor::{Answer, Cursor, Local, Plan};
use super::failure::Failure;
use super::outcomes::Lookahead;
use super::verification::{Verdict, Verification};
use crate::context::{Context, Observation, Observed, TICK, describe};
use crate::host::{Log, Position};

/// A copy whose last batch stays unreadable counts as paused for too long.
const MAX_READ_TRIES: u32 = 25;
/// One answer may report a transaction as ended just before its marker is readable. After this long, there is none.
const MARKER_WAIT_MS: u64 = 5_000;
/// The values that a broker's verifications of one mirror note at once, and the least for each partition.
const MAX_NOTED_VALUES: usize = 1_000_000;
const MIN_NOTED_VALUES: usize = 1_000;

/// One connection for fetches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    pub(super) broker: i32,
    /// Whether the copy has to ask for the [`outcomes`](super::outcomes) of transactions.
    pub(super) may_drop_markers: bool,
}

/// Where the source serves a partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) lane: Lane,
    pub(super) epoch: i32,
    /// Nil if the source has no topic ids.
    pub(super) topic_id: Uuid,
}

/// What the metadata asks of a partition's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// It is no longer mirrored, or no longer led here.
    Leave,
    Wait,
    /// It has failed, perhaps because the source's topic was deleted. Look out for its return.
    Probe,
    /// With the id of a promotion and whether that verifies, and the final end if one is recorded.
    Copy(Option<(u64, bool)>, Option<u64>),
    /// Stop for this promotion, without asking the source.
    Force(u64),
}

pub(super) struct Slot {
    pub(super) id: PartitionId,
    pub(super) topic: TopicName,
    pub(super) source_id: Uuid,
    pub(super) log: Log,
    /// As of the start of the current step.
    pub(super) position: Position,
    epoch: u32,
    /// `None` after an error, until the source's metadata is read again.
    pub(super) route: Option<Route>,
    /// The highest leader epoch that the source has reported.
    pub(super) source_epoch: i32,
    /// Since when the source's metadata has lacked the partition.
    pub(super) missing_since_ms: Option<u64>,
    /// Whether the source's topic was seen to be deleted since the copy stopped.
    was_gone: bool,
    /// When the source last sent records. Partitions that have waited longest are asked for first.
    pub(super) served_ms: u64,
    pub(super) cursor: Cursor,
    lookahead: Lookahead,
    /// That of the current promotion.
    verification: Option<Verification>,
    /// The promotion for which the cursor has gone back.
    promotion: Option<u64>,
    /// Since this slot was opened.
    missed_records: u64,
    error: Option<String>,
    /// What the metadata has yet to be told.
    report: Option<CopyReport>,
}

fn obstacle(cursor: &Cursor, position: &Position, quiet_ms: u64) -> Option<&'static str> {
    let lost_marker = "the copy has an open transaction whose marker the source has removed";
    let obstacle = cursor.obstacle(position.offsets.end, quiet_ms);
    obstacle.or(position.has_open_transaction.then_some(lost_marker))
}

/// A source that is fenced need not be watched for writes.
fn quiet_ms(cx: &Context) -> u64 {
    let is_fenced = |m: Arc<Mirror>| m.promotion.as_ref().is_some_and(|p| p.request.is_fenced);
    if cx.mirror().is_ok_and(is_fenced) {
        return 0;
    }
    cx.env.settings.quiet_ms
}

impl Slot {
    /// `None` unless this broker serves the partition.
    pub(super) fn open(
        cx: &Context,
        id: PartitionId,
        topic: &TopicName,
        source_id: Uuid,
    ) -> Option<Self> {
        let log = cx.env.host.log(id)?;
        let position = log.position()?;
        Some(Self {
            id,
            topic: topic.clone(),
            source_id,
            log,
            epoch: position.epoch,
            route: None,
            source_epoch: -1,
            missing_since_ms: None,
            was_gone: false,
            served_ms: 0,
            cursor: Cursor::new(position.offsets.end, 0, cx.env.now_ms()),
            position,
            lookahead: Lookahead::default(),
            verification: None,
            promotion: None,
            missed_records: 0,
            error: None,
            report: None,
        })
    }

    /// Finds out for how long the partition has not been copied. Only a compacted topic needs to know.
    pub(super) async fn measure_pause(&mut self, cx: &Context) {
        let offsets = &self.position.offsets;
        if offsets.is_empty() || cx.env.host.delete_retention_ms(self.id.topic).is_none() {
            return;
        }
        let mut tries = 1;
        let last = loop {
            match self.log.read(offsets.end - 1).await {
                Ok(last) => break last,
                Err(_) if self.log.position().is_none() => break Vec::new(),
                Err(error) if tries == MAX_READ_TRIES => {
                    tracing::warn!(mirror = cx.name, topic = %self.topic, %error, "cannot read the copy's last batch");
                    break Vec::new();
                }
                Err(_) => tries += 1,
            }
            cx.env.clock.sleep(TICK).await;
        };
        let appended_ms = last.first().map_or(0, |batch| batch.append_time_ms);
        let paused_ms = cx.env.clock.wall_ms().saturating_sub(appended_ms);
        self.cursor = Cursor::new(offsets.end, paused_ms, cx.env.now_ms());
    }

    pub(super) fn index(&self) -> i32 {
        self.id.partition.cast_signed()
    }

    pub(super) fn fetch_offset(&self) -> u64 {
        let ahead = self.lookahead.position();
        ahead.unwrap_or_else(|| self.cursor.fetch_offset(&self.position.offsets))
    }

    /// Whether the next fetch is `read_committed`. From a source that may drop markers, a compacted topic waits at an open
    /// transaction, whose marker might not last until it is copied. Other sources are asked only to verify the outcomes.
    pub(super) fn needs_outcomes(&self, cx: &Context, lane: Lane) -> bool {
        let offset = self.fetch_offset();
        let is_stable = !self.cursor.unstable().contains(&offset);
        if !lane.may_drop_markers {
            return is_stable && self.verification.is_some() && offset < self.position.offsets.end;
        }
        self.lookahead.position().is_none()
            && (is_stable || cx.env.host.delete_retention_ms(self.id.topic).is_some())
    }

    /// Gives up the search for a marker, so that the copy gets as far as it can. Returns whether there was one.
    pub(super) fn end_search(&mut self) -> bool {
        let was_searching = self.lookahead.position().is_some();
        self.lookahead.give_up(self.cursor.unstable().start);
        was_searching
    }

    pub(super) fn observation(&self, cx: &Context) -> Observation {
        let (cursor, Range { start, end }) = (self.cursor.clone(), self.position.offsets.clone());
        let obstacle = obstacle(&cursor, &self.position, quiet_ms(cx));
        let status = PartitionStatus {
            partition: self.id.partition,
            start_offset: Some(start),
            end_offset: Some(end),
            source_end_offset: cursor.source_end(),
            open_from: self.position.open_from(),
            missed_records: self.missed_records,
            waiting_for: self.error.as_deref().or(obstacle).map(str::to_owned),
            error: self.error.clone(),
            ..PartitionStatus::default()
        };
        // A new leader knows only the stored time, which may be too early.
        let stored = cx
            .stored_complete_at_ms()
            .map(|ms| (cx.env.clock.wall_ms().saturating_sub(ms), cx.env.now_ms()));
        Box::new(move |now_ms| {
            let least_lag_ms = cursor.lag_ms(now_ms);
            let stored_ms = stored.map(|(age_ms, at_ms)| age_ms + now_ms.saturating_sub(at_ms));
            let status = PartitionStatus {
                lag_records: cursor
                    .lag_records(end, now_ms)
                    .filter(|_| status.error.is_none()),
                lag_ms: cursor.is_timed().then_some(least_lag_ms).or(stored_ms),
                records_per_second: cursor.records_per_second(end, now_ms),
                ..status.clone()
            };
            Observed {
                status,
                least_lag_ms,
            }
        })
    }

    fn order(&self, mirror: &Mirror) -> Order {
        let topic = mirror.topics.get(&self.topic);
        let topic = topic.filter(|t| t.id == self.id.topic && t.phase == MirrorPhase::Copying);
        let Some(topic) = topic else {
            return Order::Leave;
        };
        let end = topic.ends.get(&self.id.partition).copied();
        let failure = topic.failures.get(&self.id.partition).map(|f| f.kind);
        let is_deleted = failure == Some(FailureKind::SourceDeleted);
        match mirror.promotion_of(&self.topic) {
            Some(promotion) if promotion.request.force || is_deleted => match end {
                None => Order::Force(promotion.id),
                Some(_) => Order::Wait,
            },
            _ if mirror.is_paused || failure == Some(FailureKind::Final) => Order::Wait,
            // Without topic ids, a topic that returns looks like a new one.
            _ if failure.is_some() && self.source_id.is_nil() => Order::Wait,
            _ if failure.is_some() => Order::Probe,
            promotion => {
                let is_suspect = || {
                    let stored = mirror
                        .evidence
                        .as_ref()
                        .map(|e| e.partition(&self.topic, self.id.partition));
                    stored.is_some_and(|stored| stored.is_in_doubt || stored.difference.is_some())
                };
                Order::Copy(
                    promotion.map(|p| (p.id, p.request.verify || is_suspect())),
                    end,
                )
            }
        }
    }

    /// Starts a step. The broker has this many `slots` of the mirror.
    pub(super) fn begin(&mut self, mirror: &Mirror, slots: usize) -> Order {
        match self.log.position() {
            Some(position) if position.epoch == self.epoch => self.position = position,
            _ => return Order::Leave,
        }
        let order = self.order(mirror);
        match order {
            Order::Copy(Some((id, verifies)), end) => {
                if self.promotion.replace(id) != Some(id) {
                    self.verification = None;
                    self.check_last_batch();
                }
                if verifies && end.is_none() && self.verification.is_none() {
                    let limit = (MAX_NOTED_VALUES / slots.max(1)).max(MIN_NOTED_VALUES);
                    self.verification = Some(Verification::new(limit));
                    self.cursor.check_from(0);
                }
            }
            Order::Copy(None, _) | Order::Leave => self.verification = None,
            Order::Wait | Order::Probe | Order::Force(_) => self.reroute(),
        }
        self.was_gone &= !matches!(order, Order::Copy(..));
        order
    }

    /// Takes the source's answer for a [probe](Order::Probe). Returns whether the deleted topic is back, or has a successor.
    pub(super) fn has_returned(&mut self, cx: &Context, topic: &MetadataResponseTopic) -> bool {
        let is_found = topic.error_code == 0 && !topic.topic_id.is_nil();
        let listed = cx
            .mirror()
            .ok()
            .and_then(|m| m.topics.get(&self.topic).cloned());
        if is_found && listed.is_some_and(|listed| listed.is_source_deleted()) {
            return true;
        }
        self.was_gone |= is_found && topic.topic_id != self.source_id
            || topic.error_code == ResponseError::UnknownTopicOrPartition.code();
        self.was_gone && is_found && topic.topic_id == self.source_id
    }

    fn check_last_batch(&mut self) {
        let last = self.position.offsets.end.saturating_sub(1);
        self.cursor.check_from(last);
    }

    /// The next fetch may reach another log than the last one did.
    pub(super) fn reroute(&mut self) {
        self.route = None;
        self.lookahead = Lookahead::default();
        self.check_last_batch();
    }

    /// Stops the copy if `error` is a [`Failure`], and otherwise retries after the next look at the source.
    pub(super) fn fail(&mut self, cx: &Context, error: &anyhow::Error) {
        self.reroute();
        let (mirror, topic, partition) = (&cx.name, self.topic.as_str(), self.id.partition);
        let reason = describe(error);
        if let Some(failure) = error.downcast_ref::<Failure>() {
            let kind = match failure.kind() {
                // Without a topic id, a return could not be told from a new topic.
                FailureKind::SourceDeleted
                    if self.source_id.is_nil() || !cx.env.host.has(Feature::MirrorSwitches) =>
                {
                    FailureKind::Retriable
                }
                kind => kind,
            };
            if kind == FailureKind::SourceDeleted {
                tracing::warn!(mirror, topic, partition, "the source has deleted the topic");
            } else {
                tracing::error!(mirror, topic, partition, reason, "the copy has stopped");
            }
            self.was_gone = matches!(failure, Failure::Deleted(..) | Failure::Recreated(_));
            self.report = Some(CopyReport::Failed(CopyFailure {
                reason: reason.clone(),
                kind,
            }));
        }
        self.error = Some(reason);
    }

    pub(super) fn take_report(&mut self) -> Option<MirrorChange> {
        let report = self.report.take()?;
        Some(MirrorChange::Report(self.id, self.epoch, report))
    }

    /// Stores what the source has answered.
    pub(super) async fn store(
        &mut self,
        cx: &Context,
        answer: &Answer,
        response_bytes: usize,
    ) -> Result<()> {
        // The order may have changed while the fetch waited.
        let Order::Copy(promotion, final_end) = self.order(&*cx.mirror()?) else {
            return Ok(());
        };
        if let Some(from) = self.lookahead.position() {
            self.search(answer, from);
            return Ok(());
        }
        let (env, end) = (&cx.env, self.position.offsets.end);
        let local = Local {
            offsets: self.position.offsets.clone(),
            delete_retention_ms: env.host.delete_retention_ms(self.id.topic),
            open: if answer.may_drop_markers && self.position.has_open_transaction {
                self.log.open_transactions()?
            } else {
                BTreeSet::new()
            },
        };
        let plan = self
            .cursor
            .plan(answer, &local, &mut self.lookahead, env.now_ms())?;
        let is_compacted = local.delete_retention_ms.is_some();
        self.compare(cx, answer, &plan, is_compacted).await?;
        let has_grown = answer.offsets.end != end || !plan.new.is_empty();
        if final_end.is_some_and(|final_end| final_end != end || has_grown) {
            self.report = Some(CopyReport::Reopened);
            return Ok(());
        }
        let new_end = plan.new.last().map_or(end, |last| last.offsets.end);
        self.record_gaps(cx, &plan).await?;
        let gaps = plan.new.iter().filter(|batch| batch.is_empty());
        let skipped = gaps.map(|gap| gap.offsets.end - gap.offsets.start).sum();
        self.append(cx, plan.new, response_bytes).await?;
        self.cursor.skipped(skipped);
        if let Some(start) = plan.delete_before {
            self.log.delete_before(start).await?;
        }
        self.follow_undo(cx, answer.offsets.start).await?;
        self.cursor.done(plan.next, new_end);
        self.position = self.log.position().context("the partition has closed")?;
        self.error = None;
        if answer.may_drop_markers
            && self.position.stable < new_end
            && self.cursor.obstacle(new_end, MARKER_WAIT_MS).is_none()
        {
            return Err(Failure::MayLackMarker(self.position.stable).into());
        }
        if let Some((id, _)) = promotion.filter(|(id, _)| self.promotion == Some(*id))
            && final_end.is_none()
            && obstacle(&self.cursor, &self.position, quiet_ms(cx)).is_none()
        {
            self.conclude(cx, id, is_compacted).await?;
        }
        Ok(())
    }

    /// Shows the held records again that have returned at the source, which now starts at `start`.
    async fn follow_undo(&self, cx: &Context, start: u64) -> Result<()> {
        let held = |hidden: &Arc<Hidden>| hidden.released..hidden.end();
        let held = cx.env.state().undo().ranges.get(&self.id).map(held);
        let Some(held) = held.filter(|held| start < held.end) else {
            return Ok(());
        };
        // The copy has gaps in place of the records that the source had deleted before.
        let evidence = cx.evidence();
        let counted = evidence.partition(&self.topic, self.id.partition).counted;
        let start = start.max(held.start).max(counted);
        if start < held.end && self.knows_start(cx) {
            cx.env.host.restore_records(self.id, start).await?;
        }
        Ok(())
    }

    /// Whether every gap at the start of the copy is recorded.
    fn knows_start(&self, cx: &Context) -> bool {
        let evidence = cx.evidence();
        let topic = evidence.topics.get(&self.topic);
        topic.is_none_or(|topic| !topic.has_unknown_start)
    }

    /// Records the final end, unless the verification has more to compare or has yet to begin.
    async fn conclude(&mut self, cx: &Context, promotion: u64, is_compacted: bool) -> Result<()> {
        let Some(verification) = &mut self.verification else {
            let order = self.order(&*cx.mirror()?);
            if matches!(order, Order::Copy(Some((_, false)), _)) {
                self.end(promotion, self.position.offsets.end).await?;
            }
            return Ok(());
        };
        let difference = match verification.conclude(&self.position.offsets, is_compacted) {
            Verdict::Repeat(offset) => {
                self.cursor.check_from(offset);
                return Ok(());
            }
            Verdict::Equal => None,
            Verdict::Differs(found) => Some(found.to_string()),
            Verdict::Fails(found) => return Err(found.into()),
        };
        self.record(cx, |stored| {
            (stored.is_in_doubt, stored.difference) = (false, difference);
        })
        .await?;
        self.end(promotion, self.position.offsets.end).await
    }

    /// Changes what the metadata knows of the partition.
    async fn record(&self, cx: &Context, edit: impl FnOnce(&mut PartitionEvidence)) -> Result<()> {
        let before = cx.evidence().partition(&self.topic, self.id.partition);
        let mut after = before.clone();
        edit(&mut after);
        if after == before {
            return Ok(());
        }
        cx.record(EvidenceChange::Partition(self.id, self.epoch, after))
            .await
    }

    fn search(&mut self, answer: &Answer, from: u64) {
        let unstable = self.cursor.unstable().start..answer.offsets.end;
        match batch::parse(answer.records.clone(), from) {
            Ok((batches, next)) => self.lookahead.search(&batches, next, &unstable),
            // The copy reports it when it gets there.
            Err(_) => self.lookahead.give_up(unstable.start),
        }
    }

    async fn compare(
        &mut self,
        cx: &Context,
        answer: &Answer,
        plan: &Plan,
        is_compacted: bool,
    ) -> Result<()> {
        let (offsets, stable) = (&plan.compared, self.position.stable);
        let mut comparison = Comparison::new(
            plan.known.clone(),
            is_compacted || self.position.has_archive,
        );
        // A transaction that is open on either side is compared again once it has an outcome.
        let decided = answer
            .aborted
            .as_ref()
            .map_or(0, |_| answer.stable.min(stable));
        if let Some(verification) = &mut self.verification
            && decided.max(offsets.start) < offsets.end
        {
            verification.repeat_from(decided.max(offsets.start));
        }
        // After a switch, the source may have a committed batch without its transaction.
        let needs_outcomes = self.verification.is_some() || cx.mirror()?.reverses.is_some();
        let mut next = offsets.start;
        loop {
            let is_last = next >= offsets.end;
            if is_last {
                comparison.skip_to(u64::MAX)?;
            } else {
                let batches = if next < stable && (needs_outcomes || comparison.has_outcomes()) {
                    self.log.read_with_outcomes(next, stable).await
                } else {
                    self.log.read(next).await
                };
                let batches = batches.with_context(|| format!("cannot read the copy at {next}"))?;
                next = batches.last().context("the copy has shrunk")?.end_offset;
                let within = batches.iter().filter(|b| b.base_offset < offsets.end);
                for batch in within.filter(|batch| !batch.is_empty()) {
                    let is_committed = batch.archived.map(|known| known.aborted_from.is_none());
                    let offsets = batch.base_offset..batch.end_offset;
                    comparison.check(&offsets, &batch.to_bytes(), is_committed)?;
                }
            }
            for pair in comparison.pairs.drain(..) {
                self.verification.iter_mut().for_each(|v| v.pass(&pair));
            }
            if is_last {
                return Ok(());
            }
        }
    }

    async fn append(&self, cx: &Context, new: Vec<Copied>, response_bytes: usize) -> Result<()> {
        if new.is_empty() {
            return Ok(());
        }
        let bytes: usize = new.iter().map(|batch| batch.bytes.len()).sum();
        let batches = new.into_iter().map(|mut batch| {
            batch.detach(response_bytes);
            NewBatch::copied(batch.bytes, &batch.offsets, batch.max_timestamp_ms)
        });
        let batches = batches.collect::<Option<_>>().context("invalid batch")?;
        let appended = self.log.append(batches).await;
        appended.context("cannot append to the copy")?;
        cx.progress.lock().copied_bytes += bytes as u64;
        Ok(())
    }

    /// Stores what the new batches pass over, before the log forgets it.
    async fn record_gaps(&mut self, cx: &Context, plan: &Plan) -> Result<()> {
        if plan.missed.is_empty() && !plan.is_in_doubt {
            return Ok(());
        }
        if let Some(verification) = self.verification.as_mut().filter(|_| plan.is_in_doubt) {
            verification.repeat_from(0);
        }
        let knows_start = self.knows_start(cx);
        let (offsets, mut count) = (&plan.missed, 0);
        self.record(cx, |stored| {
            let before = stored.missed;
            if offsets.start > 0 || knows_start {
                stored.miss(offsets);
            }
            count = stored.missed - before;
            stored.is_in_doubt |= plan.is_in_doubt;
        })
        .await?;
        if count > 0 {
            self.missed_records = self.missed_records.saturating_add(count);
            let total = &mut cx.progress.lock().missed_records;
            *total = total.saturating_add(count);
            tracing::warn!(mirror = cx.name, topic = %self.topic, partition = self.id.partition,
                offsets = ?(offsets.end - count..offsets.end), "the source deleted records before they were copied");
        }
        Ok(())
    }

    /// Ends the copy where it is, without asking the source.
    pub(super) async fn force(&mut self, cx: &Context, promotion: u64) -> Result<()> {
        self.record_fork(cx).await?;
        if let Some(from) = self.position.open_from() {
            let text = format!(
                "the transactions that were open from offset {from} on are aborted, although the source may have committed them"
            );
            self.record(cx, |stored| {
                stored.difference.get_or_insert(text);
            })
            .await?;
        }
        let now_ms = cx.env.clock.wall_ms();
        let aborted = self.log.abort_transactions(now_ms).await?;
        if aborted > 0 {
            tracing::warn!(mirror = cx.name, topic = %self.topic, partition = self.id.partition, aborted,
                "a forced promotion aborted open transactions");
        }
        self.position = self.log.position().context("the partition has closed")?;
        // The source has other records at the offsets of these markers. An earlier attempt may have written some.
        let stored = cx.evidence().partition(&self.topic, self.id.partition);
        let Range { start, mut end } = self.position.offsets.clone();
        while (aborted > 0 || stored.difference.is_some()) && start < end {
            let last = self.log.read(end - 1).await?;
            let marker = last
                .first()
                .and_then(|batch| Marker::parse(&batch.to_bytes()));
            if marker.is_none_or(|marker| marker.is_commit) {
                break;
            }
            end -= 1;
        }
        self.end(promotion, end).await
    }

    /// Stores where the copy may begin to differ from the source, if that is before its end. A promotion forgets the failures.
    async fn record_fork(&self, cx: &Context) -> Result<()> {
        let (index, listed) = (
            self.id.partition,
            cx.mirror()?.topics.get(&self.topic).cloned(),
        );
        let listed = listed.context("the topic has just been deleted")?;
        let difference = cx.evidence().partition(&self.topic, index).difference;
        let differs = listed.faults().any(|(failed, _)| *failed == index)
            || difference.is_some() && !listed.forks.contains_key(&index);
        let fork = differs.then_some(0).or(self.position.open_from());
        match fork.filter(|_| cx.env.host.has(Feature::MirrorSwitches)) {
            Some(fork) => (cx.propose(SwitchChange::Fork(self.id, self.epoch, fork).into())).await,
            None => Ok(()),
        }
    }

    async fn end(&mut self, promotion: u64, offset: u64) -> Result<()> {
        self.log.sync().await?;
        self.report = Some(CopyReport::Ended { promotion, offset });
        Ok(())
    }
}
