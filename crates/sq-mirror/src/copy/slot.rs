//! One partition that this broker copies, and the work that an answer of the source causes in its log.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use sq_meta::PartitionId;
use sq_meta::internal::{CopyFailure, CopyReport, Mirror, MirrorChange, MirrorPhase};
use sq_partition::NewBatch;
use sq_protocol::mirror::PartitionStatus;
use sq_storage::TopicName;
use uuid::Uuid;

use super::absent::AbsentValues;
use super::batch::{self, Comparison, Copied};
use super::cursor::{Answer, Cursor, Local};
use super::failure::Failure;
use super::outcomes::Lookahead;
use crate::context::{Context, Observation, TICK, describe};
use crate::host::{Log, Position};

/// A copy whose last batch stays unreadable counts as paused for too long.
const MAX_READ_TRIES: u32 = 25;
/// One answer may report a transaction as ended just before its marker is readable. After this long, there is none.
const MARKER_WAIT_MS: u64 = 5_000;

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
    /// With the id of a promotion and whether that verifies, and the final end if one is recorded.
    Copy(Option<(u64, bool)>, Option<u64>),
    /// Stop for this forced promotion.
    Force(u64),
}

pub(super) struct Slot {
    pub(super) id: PartitionId,
    pub(super) topic: TopicName,
    pub(super) source_id: Uuid,
    pub(super) log: Arc<dyn Log>,
    /// As of the start of the current step.
    pub(super) position: Position,
    epoch: u32,
    /// `None` after an error, until the source's metadata is read again.
    pub(super) route: Option<Route>,
    /// The highest leader epoch that the source has reported.
    pub(super) source_epoch: i32,
    /// Since when the source's metadata has lacked the partition.
    pub(super) missing_since_ms: Option<u64>,
    /// When the source last sent records. Partitions that have waited longest are asked for first.
    pub(super) served_ms: u64,
    pub(super) cursor: Cursor,
    lookahead: Lookahead,
    absent: AbsentValues,
    /// The first offset that was compared while a transaction was open there, on either side.
    undecided_from: Option<u64>,
    /// The promotion for which the cursor has gone back.
    promotion: Option<u64>,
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
            served_ms: 0,
            cursor: Cursor::new(position.offsets.end, 0, cx.env.now_ms()),
            position,
            lookahead: Lookahead::default(),
            absent: AbsentValues::default(),
            undecided_from: None,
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

    /// Whether the next fetch from a source that may drop markers is `read_committed`. A compacted topic waits at an open
    /// transaction, whose marker might not last until it is copied.
    pub(super) fn needs_outcomes(&self, cx: &Context) -> bool {
        self.lookahead.position().is_none()
            && (!self.cursor.unstable().contains(&self.fetch_offset())
                || cx.env.host.delete_retention_ms(self.id.topic).is_some())
    }

    /// Gives up the search for a marker, so that the copy gets as far as it can. Returns whether there was one.
    pub(super) fn end_search(&mut self) -> bool {
        let was_searching = self.lookahead.position().is_some();
        self.lookahead.give_up(self.cursor.unstable().start);
        was_searching
    }

    pub(super) fn observation(&self, cx: &Context) -> Observation {
        let (cursor, Range { start, end }) = (self.cursor.clone(), self.position.offsets.clone());
        let obstacle = obstacle(&cursor, &self.position, cx.env.settings.quiet_ms);
        let status = PartitionStatus {
            partition: self.id.partition,
            start_offset: Some(start),
            end_offset: Some(end),
            source_end_offset: cursor.source_end(),
            lag_records: cursor.source_end().map(|far| far.saturating_sub(end)),
            missed_records: self.missed_records,
            waiting_for: self.error.as_deref().or(obstacle).map(str::to_owned),
            error: self.error.clone(),
            ..PartitionStatus::default()
        };
        Box::new(move |now_ms| PartitionStatus {
            lag_ms: Some(cursor.lag_ms(now_ms)),
            records_per_second: cursor.records_per_second(end, now_ms),
            ..status.clone()
        })
    }

    fn order(&self, mirror: &Mirror) -> Order {
        let topic = mirror.topics.get(&self.topic);
        let topic = topic.filter(|t| t.id == self.id.topic && t.phase == MirrorPhase::Copying);
        let Some(topic) = topic else {
            return Order::Leave;
        };
        let end = topic.ends.get(&self.id.partition).copied();
        match mirror.promotion_of(&self.topic) {
            Some(promotion) if promotion.request.force => match end {
                None => Order::Force(promotion.id),
                Some(_) => Order::Wait,
            },
            _ if mirror.is_paused || topic.failures.contains_key(&self.id.partition) => Order::Wait,
            promotion => Order::Copy(promotion.map(|p| (p.id, p.request.verify)), end),
        }
    }

    /// Starts a step.
    pub(super) fn begin(&mut self, mirror: &Mirror) -> Order {
        match self.log.position() {
            Some(position) if position.epoch == self.epoch => self.position = position,
            _ => return Order::Leave,
        }
        let order = self.order(mirror);
        match order {
            Order::Copy(Some((id, verifies)), end) if self.promotion != Some(id) => {
                self.promotion = Some(id);
                self.check_last_batch();
                if verifies && end.is_none() {
                    self.cursor.check_from(0);
                    (self.undecided_from, self.absent) = Default::default();
                }
            }
            Order::Copy(..) | Order::Leave => {}
            Order::Wait | Order::Force(_) => self.reroute(),
        }
        order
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
            tracing::error!(mirror, topic, partition, reason, "the copy has stopped");
            self.report = Some(CopyReport::Failed(CopyFailure {
                reason: reason.clone(),
                is_final: failure.is_final(),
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
        let is_compacted = local.delete_retention_ms.is_some() || self.position.has_archive;
        let mut comparison = Comparison::new(plan.known.clone(), is_compacted);
        let undecided = answer
            .stable
            .min(self.position.stable)
            .max(plan.compared.start);
        if answer.may_drop_markers && undecided < plan.compared.end {
            self.undecided_from = self.undecided_from.into_iter().chain([undecided]).min();
        }
        self.compare(plan.compared, &mut comparison).await?;
        if promotion.is_some_and(|(_, verifies)| verifies) {
            for batch in plan.known.iter().chain(&plan.new) {
                let found = comparison.absent.binary_search(&batch.offsets.start);
                self.absent.pass(batch, found.is_ok());
            }
        }
        let has_grown = answer.offsets.end != end || !plan.new.is_empty();
        if final_end.is_some_and(|final_end| final_end != end || has_grown) {
            self.report = Some(CopyReport::Reopened);
            return Ok(());
        }
        let new_end = plan.new.last().map_or(end, |last| last.offsets.end);
        self.append(cx, plan.new, response_bytes).await?;
        self.note_missed(cx, &plan.missed);
        if let Some(start) = plan.delete_before {
            self.log.delete_before(start).await?;
            self.cursor.skipped_to(start);
        }
        self.cursor.done(plan.next, new_end);
        self.position = self.log.position().context("the partition has closed")?;
        self.error = None;
        if answer.may_drop_markers
            && self.position.stable < new_end
            && self.cursor.obstacle(new_end, MARKER_WAIT_MS).is_none()
        {
            return Err(Failure::MayLackMarker(self.position.stable).into());
        }
        if let Some((id, verifies)) = promotion.filter(|(id, _)| self.promotion == Some(*id))
            && final_end.is_none()
            && obstacle(&self.cursor, &self.position, env.settings.quiet_ms).is_none()
        {
            match self.undecided_from.take().filter(|_| verifies) {
                Some(offset) => self.cursor.check_from(offset),
                None if verifies
                    && let Some(offset) = self.absent.first(self.position.offsets.start) =>
                {
                    return Err(Failure::OtherOutcome(offset).into());
                }
                None => self.end(id).await?,
            }
        }
        Ok(())
    }

    fn search(&mut self, answer: &Answer, from: u64) {
        let unstable = self.cursor.unstable().start..answer.offsets.end;
        match batch::parse(answer.records.clone(), from) {
            Ok((batches, next)) => self.lookahead.search(&batches, next, &unstable),
            // The copy reports it when it gets there.
            Err(_) => self.lookahead.give_up(unstable.start),
        }
    }

    async fn compare(&self, offsets: Range<u64>, comparison: &mut Comparison) -> Result<()> {
        let (mut next, stable) = (offsets.start, self.position.stable);
        while next < offsets.end {
            let batches = if next < stable && comparison.has_outcomes() {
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
        Ok(comparison.skip_to(u64::MAX)?)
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

    fn note_missed(&mut self, cx: &Context, offsets: &Range<u64>) {
        if !offsets.is_empty() {
            let count = offsets.end - offsets.start;
            self.missed_records = self.missed_records.saturating_add(count);
            let total = &mut cx.progress.lock().missed_records;
            *total = total.saturating_add(count);
            tracing::warn!(mirror = cx.name, topic = %self.topic, partition = self.id.partition, ?offsets,
                "the source deleted records before they were copied");
        }
    }

    /// Ends the copy where it is, without asking the source.
    pub(super) async fn force(&mut self, cx: &Context, promotion: u64) -> Result<()> {
        let now_ms = cx.env.clock.wall_ms();
        let aborted = self.log.abort_transactions(now_ms).await?;
        if aborted > 0 {
            tracing::warn!(mirror = cx.name, topic = %self.topic, partition = self.id.partition, aborted,
                "a forced promotion aborted open transactions");
        }
        self.position = self.log.position().context("the partition has closed")?;
        self.end(promotion).await
    }

    async fn end(&mut self, promotion: u64) -> Result<()> {
        self.log.sync().await?;
        let offset = self.position.offsets.end;
        self.report = Some(CopyReport::Ended { promotion, offset });
        Ok(())
    }
}
