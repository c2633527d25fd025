//! The loaded groups of one state log partition, and the event loop that drives them.
//!
//! A request changes memory at once, and its response waits until the log has caught up. If an
//! append fails, the shard is dropped with all waiting responses, so no client sees lost state.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use kafka_protocol::messages::{
    JoinGroupRequest, JoinGroupResponse, OffsetCommitRequest, OffsetCommitResponse,
    SyncGroupRequest, SyncGroupResponse,
};
use rand::rngs::StdRng;
use sq_config::GroupConfig;
use sq_coordinator::group::{
    Catalog, Client, Context, Effects, Groups, MatchJob, Matches, Record, Ticket,
};
use sq_coordinator::pattern::PatternError;
use sq_security::acl::Policy;
use sq_sim::{Clock, Instant};
use sq_util::log_throttle::LogThrottle;
use sq_util::quote::quote;
use tokio::sync::{mpsc, oneshot};

use super::host::Host;
use super::host::RestrictedCatalog;
use super::matcher::Matcher;
use super::state_log::{BATCH_BYTES, InlineFlush, LogPartition, StateLog};

/// A snapshot starts when the log has grown by this much, or by the size of the state if larger.
const SNAPSHOT_AFTER_BYTES: usize = 512 << 10;

/// Requests wait while more than this is queued for the log.
const MAX_QUEUED_BYTES: usize = 16 << 20;

pub(super) type Job = Box<dyn FnOnce(&mut Shard) + Send>;

/// Shared by all shards of a broker.
pub(super) struct Env {
    pub(super) broker_id: i32,
    pub(super) config: GroupConfig,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) expiry_clock: sq_roll::internal::ExpiryClock,
    pub(super) host: Arc<dyn Host>,
    pub(super) matcher: Arc<Matcher>,
    pub(super) used_bytes: AtomicUsize,
    pub(super) memory_warnings: LogThrottle,
}

/// A snapshot rewrites one group at a time, between ordinary records.
enum Snapshot {
    Idle,
    Writing {
        start: u64,
        last_group: Option<String>,
    },
    Committing {
        start: u64,
        end: u64,
    },
}

pub(crate) struct Shard {
    env: Arc<Env>,
    groups: Groups,
    log: StateLog,
    /// An earlier append may still commit after the load. A barrier before the first record
    /// detects that without storing anything that was derived from stale state.
    needs_barrier: bool,
    snapshot: Snapshot,
    rng: StdRng,
    loaded_at: Instant,
    topics: Option<Weak<dyn Catalog>>,
    policy: Option<Policy>,
    topics_version: u64,
    last_ticket: Ticket,
    joins: BTreeMap<Ticket, oneshot::Sender<JoinGroupResponse>>,
    syncs: BTreeMap<Ticket, oneshot::Sender<SyncGroupResponse>>,
    matching: FuturesUnordered<BoxFuture<'static, (MatchJob, Result<Matches, PatternError>)>>,
    /// Responses, each with the offset up to which the log must be committed first.
    responses: VecDeque<(u64, Box<dyn FnOnce() + Send>)>,
}

impl Shard {
    pub(super) async fn load(
        env: Arc<Env>,
        partition: Arc<dyn LogPartition>,
        rng: StdRng,
    ) -> Result<Self> {
        let mut groups = Groups::default();
        let mut replay = |value: &[u8]| {
            groups.replay(Record::from_value(value)?);
            Ok(())
        };
        let (clock, skip_damaged) = (Arc::clone(&env.clock), env.config.skip_damaged_records);
        let log = StateLog::load(partition, clock, skip_damaged, &mut replay).await?;
        env.used_bytes.fetch_add(groups.bytes(), Relaxed);
        let mut shard = Self {
            loaded_at: env.clock.now(),
            env,
            groups,
            log,
            needs_barrier: true,
            snapshot: Snapshot::Idle,
            rng,
            topics: None,
            policy: None,
            topics_version: 0,
            last_ticket: 0,
            joins: BTreeMap::new(),
            syncs: BTreeMap::new(),
            matching: FuturesUnordered::new(),
            responses: VecDeque::new(),
        };
        if shard.log.has_gaps() {
            shard
                .groups
                .clear_members(shard.env.expiry_clock.latest_ms());
            // The barrier's commit starts the snapshot that deletes the damaged records.
            shard.log.push(Vec::new());
        }
        shard.transition(Groups::resume);
        Ok(shard)
    }

    /// Serves jobs until an append fails.
    pub(super) async fn run(mut self, mut jobs: mpsc::Receiver<Job>) -> anyhow::Error {
        let (clock, loaded_at) = (Arc::clone(&self.env.clock), self.loaded_at);
        // Reads the clock when first polled, because an inline sync may block the task before that.
        let sleep_until = async |at_ms| {
            let left = Duration::from_millis(at_ms).saturating_sub(clock.now() - loaded_at);
            clock.sleep(left).await;
        };
        let (mut timer_ms, mut timer) = (None, Box::pin(sleep_until(0)));
        loop {
            let deadline_ms = self.groups.deadline_ms();
            if timer_ms.replace(deadline_ms) != Some(deadline_ms) {
                timer.set(sleep_until(deadline_ms));
            }
            // Sessions must not expire while heartbeats are held back.
            let has_room = self.log.queued_bytes() < MAX_QUEUED_BYTES;
            tokio::select! {
                biased;
                result = self.log.progress() => match result {
                    Ok(()) => self.on_log_progress(),
                    Err(error) => return error,
                },
                () = &mut timer, if has_room => {
                    timer_ms = None;
                    self.run_queued(&mut jobs);
                    self.transition(Groups::expire);
                }
                Some(job) = jobs.recv(), if has_room => {
                    job(&mut self);
                    self.run_queued(&mut jobs);
                }
                Some((job, result)) = self.matching.next() => self.finish_match_job(&job, result),
            }
        }
    }

    fn run_queued(&mut self, jobs: &mut mpsc::Receiver<Job>) {
        for job in (0..jobs.len()).map_while(|_| jobs.try_recv().ok()) {
            job(self);
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from((self.env.clock.now() - self.loaded_at).as_millis()).unwrap_or(u64::MAX)
    }

    /// Runs a transition and carries out its effects. `None` if the broker is gone.
    pub(crate) fn transition<T>(
        &mut self,
        step: impl FnOnce(&mut Groups, &mut Context<'_>) -> T,
    ) -> Option<T> {
        let topics = self.catalog()?;
        let mut cx = Context {
            config: &self.env.config,
            now_ms: self.now_ms(),
            wall_ms: self.env.expiry_clock.latest_ms(),
            expiry_ms: self.env.expiry_clock.earliest_ms(),
            topics: &*topics,
            topics_version: self.topics_version,
            free_bytes: self.free_bytes(),
            require_feature: &|feature| self.env.host.require_feature(feature),
            rng: &mut self.rng,
            effects: Effects::default(),
        };
        let before = self.groups.bytes();
        let output = step(&mut self.groups, &mut cx);
        self.env
            .used_bytes
            .fetch_add(self.groups.bytes().wrapping_sub(before), Relaxed);
        let effects = cx.effects;
        self.apply(effects);
        Some(output)
    }

    fn catalog(&mut self) -> Option<Arc<dyn Catalog>> {
        let topics = self.env.host.catalog()?;
        let current = Arc::downgrade(&topics);
        if !self
            .topics
            .as_ref()
            .is_some_and(|seen| seen.ptr_eq(&current))
        {
            self.topics = Some(current);
            self.topics_version += 1;
        }
        let Some(policy) = self.env.host.policy() else {
            return Some(topics);
        };
        // ACLs decide which topics a regular expression selects.
        if self
            .policy
            .replace(policy.clone())
            .is_none_or(|seen| !seen.is_same(&policy))
        {
            self.topics_version += 1;
        }
        Some(Arc::new(RestrictedCatalog(topics, policy)))
    }

    fn free_bytes(&self) -> usize {
        let (used, limit) = (
            self.env.used_bytes.load(Relaxed),
            self.env.config.memory_bytes,
        );
        if used > limit - limit / 10
            && self
                .env
                .memory_warnings
                .should_log(self.env.clock.now())
                .is_some()
        {
            tracing::warn!(
                used,
                limit,
                "group memory is nearly full; delete unused groups or raise group.memory_bytes"
            );
        }
        limit.saturating_sub(used)
    }

    fn apply(&mut self, effects: Effects) {
        self.write(&effects.records);
        for job in effects.matches {
            let result = Arc::clone(&self.env.matcher).resume(Arc::clone(&job.pattern), job.from);
            self.matching.push(Box::pin(async { (job, result.await) }));
        }
        for (ticket, response) in effects.joins {
            if let Some(reply) = self.joins.remove(&ticket) {
                self.respond(reply, response);
            }
        }
        for (ticket, response) in effects.syncs {
            if let Some(reply) = self.syncs.remove(&ticket) {
                self.respond(reply, response);
            }
        }
    }

    fn finish_match_job(&mut self, job: &MatchJob, result: Result<Matches, PatternError>) {
        let matches = result.unwrap_or_else(|error| {
            if error != PatternError::Stopped {
                let (group, pattern) = (quote(&job.group_id), quote(&job.pattern));
                tracing::warn!(?group, ?pattern, %error, "a stored regular expression is invalid; it keeps its topics and selects no new ones");
            }
            Matches::none_from(u64::MAX)
        });
        self.transition(|groups, cx| groups.finish_match_job(cx, job, &matches));
    }

    fn write(&mut self, records: &[Record]) {
        for record in records {
            if std::mem::take(&mut self.needs_barrier) {
                self.log.push(Vec::new());
            }
            self.log.push(record.to_value());
        }
    }

    /// Sends a response once everything that it may depend on is committed.
    pub(super) fn respond<T: Send + 'static>(&mut self, reply: oneshot::Sender<T>, response: T) {
        let send = move || drop(reply.send(response));
        if self.log.committed_offset() == self.log.next_offset() {
            send();
        } else {
            self.responses
                .push_back((self.log.next_offset(), Box::new(send)));
        }
    }

    pub(crate) fn join(
        &mut self,
        client: &Client,
        request: &JoinGroupRequest,
        reply: oneshot::Sender<JoinGroupResponse>,
    ) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.joins.insert(ticket, reply);
        self.transition(|groups, cx| groups.join(cx, ticket, client, request));
    }

    pub(crate) fn sync(
        &mut self,
        request: &SyncGroupRequest,
        reply: oneshot::Sender<SyncGroupResponse>,
    ) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.syncs.insert(ticket, reply);
        self.transition(|groups, cx| groups.sync(cx, ticket, request));
    }

    pub(crate) fn commit(
        &mut self,
        version: i16,
        request: &OffsetCommitRequest,
        inline: Box<dyn InlineFlush>,
        reply: oneshot::Sender<OffsetCommitResponse>,
    ) {
        if let Some(response) = self.transition(|groups, cx| groups.commit(cx, version, request)) {
            self.log.offer_inline(inline);
            self.respond(reply, response);
        }
    }

    fn on_log_progress(&mut self) {
        let committed = self.log.committed_offset();
        while let Some((_, send)) = self
            .responses
            .pop_front_if(|(offset, _)| *offset <= committed)
        {
            send();
        }
        let is_due = self.log.has_gaps()
            || self.log.growth_bytes() > SNAPSHOT_AFTER_BYTES.max(self.groups.bytes());
        self.snapshot = match std::mem::replace(&mut self.snapshot, Snapshot::Idle) {
            Snapshot::Idle if is_due => self.write_snapshot(committed, None),
            Snapshot::Writing { start, last_group } => self.write_snapshot(start, last_group),
            unchanged => unchanged,
        };
        if let Snapshot::Committing { start, end } = self.snapshot
            && end <= committed
        {
            self.log.trim(start);
            self.snapshot = Snapshot::Idle;
        }
    }

    /// Queues about half a batch of groups, so that a large snapshot does not hold up commits.
    fn write_snapshot(&mut self, start: u64, mut last_group: Option<String>) -> Snapshot {
        let limit = (self.log.queued_bytes() + BATCH_BYTES / 2).min(2 * MAX_QUEUED_BYTES);
        while self.log.queued_bytes() < limit {
            let Some((id, records)) = self.groups.snapshot_next(last_group.as_deref()) else {
                return Snapshot::Committing {
                    start,
                    end: self.log.next_offset(),
                };
            };
            self.write(&records);
            last_group = Some(id);
        }
        Snapshot::Writing { start, last_group }
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        self.env.used_bytes.fetch_sub(self.groups.bytes(), Relaxed);
    }
}
