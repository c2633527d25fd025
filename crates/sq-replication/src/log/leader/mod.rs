//! Leads a partition for one epoch: drives [`Roll`] and carries out its actions.
//!
//! The leader never waits for a single call. Appends are answered through [`Acks`]. Other calls run
//! concurrently in its task, and return as a [`Completion`]. After each event it takes a step: it admits
//! waiting appends and sends new entries. A lone append or its answer does that inline ([`LeaderCell`]).
//! `append.rs` has the append protocol,
//! `roll.rs` the roll protocol, `caching.rs` write caching, and `planned.rs` the changes that can wait their turn.
//!
//! The leader stops when it is fenced, the epoch changes, its session ends, it cannot commit or it
//! hands over. Appends that it has not acknowledged fail with `NotLeader`, but those already sent
//! may still be kept by the failover.

mod acks;
mod admission;
mod append;
mod caching;
mod inline;
mod planned;
mod roll;
mod snapshots;

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use sq_meta::{BrokerId, Operation, Partition, ReplicaSet};
use sq_roll::internal::handover_end;
use sq_roll::{Event, RetryPolicy, Roll, SegmentId, Slack, Start, Ticket, Trigger};
use sq_sim::task::timeout;
use tokio::sync::mpsc::UnboundedReceiver;

use self::acks::Acks;
pub(super) use self::inline::LeaderCell;
use self::planned::{Change, Plan};
pub(super) use self::planned::{Departure, Drained};
use super::api::{AppendError, LogConfig, Role};
use super::shared::{Acknowledger, Command, Proposal, Shared};
use crate::context::{BACKLOG_TIMEOUT, Context};
use crate::model::handover::Placed;
use crate::model::health::Condition;
use crate::model::messages::ReplicaError;
use crate::model::meter::Meter;
use crate::model::segment::Location;
use crate::pools::Slot;
use crate::progress::RECENT_PROGRESS;

/// The timer period of a partition that has work in flight. An idle one has no such timer.
const TICK: Duration = Duration::from_millis(100);
/// With many such partitions the period grows, or their timers would leave no time for the work.
const TICK_SPACING: Duration = Duration::from_micros(200);
/// A leader that gets no closer to a commit for this long resigns, which frees its queue.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a transfer waits for appends in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Appends that arrive closer together go through the task, which joins them in one message.
const CLOSE_APPENDS: Duration = Duration::from_micros(100);

/// An unsealed segment and how far each replica has synced it.
struct Stream {
    location: Location,
    acks: Arc<Acks>,
    /// A replica failed: nothing more is sent, and the successor takes the uncommitted entries.
    broken: bool,
    /// Whether its files were created before its first append.
    prepared: bool,
    /// Set if its replicas may acknowledge entries before they sync them.
    cache: Option<caching::Cache>,
}

impl Stream {
    fn new(location: Location, acks: Acks, prepared: bool, cache: Option<caching::Cache>) -> Self {
        Self {
            location,
            acks: Arc::new(acks),
            broken: false,
            prepared,
            cache,
        }
    }

    /// Whether a replica that has synced up to `end` may still be queued for creation.
    fn is_creating(&self, end: u64) -> bool {
        !self.prepared && end == self.location.offsets.start
    }

    fn id(&self) -> SegmentId {
        SegmentId(self.location.key.id)
    }
}

/// The result of a background call.
enum Completion {
    /// The metadata request for a successor, made at this time, has returned.
    Placed(Ticket, Trigger, Duration),
    Failed(SegmentId),
    /// The request to end this epoch has returned.
    EpochRequested,
    /// The next leader has prepared this segment, or has failed to.
    Offered(Option<Placed>),
    Event(Event),
}

/// What has ended a wait of the task.
enum Wake {
    Changed,
    Notified,
    Completed(Option<Completion>),
    Timer,
    Commands,
}

#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(super) struct Leader {
    log: Arc<Shared>,
    cell: Arc<LeaderCell>,
    context: Arc<Context>,
    config: LogConfig,
    roll: Roll,
    slack: Slack,
    rolls: roll::Requests,
    active: Stream,
    /// The previous segment, until its seal is committed.
    old: Option<Stream>,
    /// The committed placement of the next segment.
    successor: Option<(Ticket, ReplicaSet)>,
    successor_has_files: bool,
    /// Appends that have no offset yet, and since when they have waited for a roll.
    waiting: VecDeque<Proposal>,
    blocked_since: Option<Duration>,
    first_append: Slot,
    plan: Plan,
    /// When the log last waited for a permit or had nothing to commit. Its time limit starts then.
    started_at: Duration,
    uncommitted: VecDeque<Proposal>,
    committed_at: Duration,
    /// Retries that wait for the commit of the original at this offset.
    duplicates: Vec<(u64, Acknowledger)>,
    /// Entries below `sent` and the high watermark `announced` have gone to the replicas.
    sent: u64,
    announced: u64,
    snapshots: snapshots::Schedule,
    /// Health has changed since the last append.
    needs_review: bool,
    /// The next leader, and when to stop waiting for appends in flight.
    transfer: Option<(BrokerId, Duration)>,
    resigned: bool,
    /// A request to end this epoch is in flight.
    is_ending_epoch: bool,
    /// When the last append arrived, and whether that was close behind another.
    appended_at: Duration,
    has_concurrent_appends: bool,
    /// When the task's timer expires, and when the next tick is due.
    timer_at: Option<Duration>,
    ticking: Option<(Duration, Arc<()>)>,
    /// Those that the task has yet to start.
    calls: Vec<BoxFuture<'static, Option<Completion>>>,
}

impl Leader {
    pub(super) fn new(
        log: Arc<Shared>,
        cell: Arc<LeaderCell>,
        chain: &Partition,
        start: Start,
    ) -> Self {
        let (context, config) = (Arc::clone(&log.context), *log.config.lock());
        let retry = RetryPolicy {
            pause: Duration::from_millis(10),
            longest_pause: Duration::from_secs(1),
            ..config.roll.patience
        };
        let location = Location::new(log.id, &chain.active.segment, start.base..u64::MAX);
        log.history.lock().abandoned();
        *log.written.lock() = Meter::new(context.node.now());
        log.machine.elected(chain.epoch, start.next);
        log.publish(|view| {
            view.open = vec![location.clone()];
            view.status.role = Role::Leader;
            view.status.leader = Some(chain.leader);
            view.status.epoch = chain.epoch;
            view.status.log_start = chain.log_start;
            view.status.high_watermark = start.next;
        });
        let roll = Roll::new(start, config.roll.limits, retry, context.node.now());
        #[cfg(feature = "mutants")]
        let roll = roll.without(
            crate::mutants::Mutant::SealAtSwitch
                .is_planted()
                .then_some(sq_roll::mutants::Guard::SealWhenWhole),
        );
        let acks = Acks::new(&context, &cell, &location.replicas, start.next);
        let interval = config.sync_interval_ms(location.replicas.len());
        let cache = interval.map(|_| caching::Cache::default());
        Self {
            roll,
            slack: Slack::new(
                config.roll.slack,
                config.roll.limits,
                config.roll.seed,
                start.active,
            ),
            rolls: roll::Requests::new(&context.node),
            active: Stream::new(location, acks, false, cache),
            old: None,
            successor: None,
            successor_has_files: false,
            waiting: VecDeque::new(),
            blocked_since: None,
            first_append: Slot::None,
            plan: Plan::default(),
            started_at: Duration::ZERO,
            uncommitted: VecDeque::new(),
            committed_at: Duration::ZERO,
            duplicates: Vec::new(),
            sent: start.next,
            announced: start.base,
            snapshots: snapshots::Schedule::new(chain.active.segment.id.0),
            needs_review: true,
            transfer: None,
            resigned: false,
            is_ending_epoch: false,
            appended_at: Duration::ZERO,
            has_concurrent_appends: false,
            timer_at: Some(Duration::ZERO),
            ticking: None,
            calls: Vec::new(),
            log,
            cell,
            context,
            config,
        }
    }

    /// Leads until deposed. Returns the next leader if this one gives up the partition.
    pub(super) async fn run(
        mut self: Box<Self>,
        inbox: &mut UnboundedReceiver<Command>,
    ) -> Option<Departure> {
        let (log, clock) = (Arc::clone(&self.log), Arc::clone(&self.context.clock));
        let cell = Arc::clone(&self.cell);
        let mut timer = clock.sleep(Duration::ZERO);
        let (mut commands, mut calls) = (Vec::new(), FuturesUnordered::new());
        self.refresh();
        while !self.is_done() {
            calls.extend(self.calls.drain(..));
            let (has_timer, takes_commands) = (self.timer_at.is_some(), self.transfer.is_none());
            let mut wait = cell.offer(self, inbox);
            let wake = tokio::select! {
                biased;
                () = log.wake.notified() => Wake::Changed,
                () = cell.wake_task.notified() => Wake::Notified,
                Some(completion) = calls.next(), if !calls.is_empty() => Wake::Completed(completion),
                () = admitted(wait.held.as_deref_mut()) => Wake::Completed(None),
                () = &mut timer, if has_timer => Wake::Timer,
                1.. = inbox.recv_many(&mut commands, 1024), if takes_commands => Wake::Commands,
            };
            self = wait.end()?;
            match wake {
                Wake::Changed => self.refresh(),
                Wake::Notified => self.take_answers(),
                Wake::Completed(completion) => self.complete(completion),
                Wake::Timer => {
                    (self.timer_at, self.ticking) = (None, None);
                    self.tick();
                }
                Wake::Commands => commands.drain(..).for_each(|command| self.execute(command)),
            }
            if let Some(at) = self.step() {
                (timer, self.timer_at) = (clock.sleep(at.saturating_sub(self.now())), Some(at));
            }
        }
        self.announce();
        let departure = self.departure();
        for proposal in self.uncommitted.drain(..).chain(self.waiting.drain(..)) {
            log.refuse(proposal, AppendError::NotLeader);
        }
        // Cancelling a local write would fail the others in its group commit.
        calls.extend(self.calls.drain(..));
        let context = Arc::clone(&self.context);
        sq_sim::task::spawn(
            async move { timeout(&*context.clock, DRAIN_TIMEOUT, calls.count()).await },
        );
        departure
    }

    /// Acts on the last event. Returns when the timer must expire, if that is sooner than it will.
    fn step(&mut self) -> Option<Duration> {
        self.admit_waiting();
        self.advance_plan();
        self.send();
        self.review_admission();
        if self.ticking.is_none() && self.needs_tick() {
            let at = self.now() + self.tick_period();
            self.ticking = Some((at, Arc::clone(&self.context.ticking)));
        }
        let deadlines = [
            self.ticking.as_ref().map(|(at, _)| *at),
            self.transfer.map(|(_, at)| at),
            self.roll.deadline(),
        ];
        let at = deadlines.into_iter().flatten().min();
        at.filter(|at| self.timer_at.is_none_or(|armed| *at < armed))
    }

    /// Whether its task has no need of it until something happens.
    fn may_park(&self) -> bool {
        let mut slots = [&self.first_append, &self.plan.slot].into_iter();
        let is_queued = slots.any(|slot| matches!(slot, Slot::Queued(_)));
        !(self.has_concurrent_appends || self.resigned || self.transfer.is_some() || is_queued)
    }

    fn now(&self) -> Duration {
        self.context.node.now()
    }

    fn is_busy(&self) -> bool {
        !self.uncommitted.is_empty() || !self.waiting.is_empty()
    }

    fn is_done(&self) -> bool {
        let has_end = || handover_end(&self.roll).is_some() && !self.has_unsynced();
        let is_drained = || !self.is_busy() && (!self.plan.is_ready() || has_end());
        self.resigned
            || self
                .transfer
                .is_some_and(|(_, deadline)| is_drained() || self.now() >= deadline)
    }

    fn needs_tick(&self) -> bool {
        self.is_busy() && !self.is_queued()
            || self.announced < self.roll.committed()
            || matches!(self.plan.slot, Slot::Admitted(_))
    }

    fn tick_period(&self) -> Duration {
        let leaders = Arc::strong_count(&self.context.ticking);
        TICK.max(TICK_SPACING * leaders.try_into().unwrap_or(u32::MAX))
    }

    fn execute(&mut self, command: Command) {
        match command {
            Command::Append(proposal) => {
                let last = std::mem::replace(&mut self.appended_at, proposal.arrived);
                self.has_concurrent_appends = proposal.arrived < last + CLOSE_APPENDS;
                self.waiting.push_back(proposal);
            }
            Command::StoreSnapshot(reply) => {
                if let reply @ Some(_) = self.plan.hold_snapshot(reply) {
                    self.store_snapshot(reply);
                }
            }
            Command::Sync(reply) => self.sync_for(reply),
            Command::Roll(segment) if segment == self.active.id().0 => self.roll_now(),
            Command::Transfer(to) if self.can_lead(to) => self.plan(Change::Transfer(to), false),
            Command::Roll(_)
            | Command::Transfer(_)
            | Command::StopForwarding
            | Command::TakeOver(_) => {}
        }
    }

    /// Takes no more appends, and ends once those in flight are committed or `limit` has passed.
    fn drain(&mut self, to: BrokerId, limit: Duration) {
        let deadline = self.now() + limit;
        self.transfer.get_or_insert((to, deadline));
    }

    fn complete(&mut self, completion: Option<Completion>) {
        match completion {
            Some(Completion::Placed(ticket, trigger, requested)) => {
                self.prepare(ticket, trigger, requested);
            }
            Some(Completion::Failed(segment)) => self.fail(segment),
            Some(Completion::EpochRequested) => {
                self.is_ending_epoch = false;
                self.refresh();
            }
            Some(Completion::Offered(placed)) => self.offered(placed),
            Some(Completion::Event(event)) => self.on(event),
            None => {}
        }
    }

    fn stream(&mut self, id: SegmentId) -> Option<&mut Stream> {
        self.old
            .iter_mut()
            .chain([&mut self.active])
            .find(|stream| stream.id() == id)
    }

    /// When an entry was last committed, or the oldest uncommitted one moved up in a replica's queue.
    fn progressed_at(&self) -> Duration {
        let is_uncommitted = |old: &&Stream| self.roll.committed() < old.location.offsets.end;
        let stream = self
            .old
            .as_ref()
            .filter(is_uncommitted)
            .unwrap_or(&self.active);
        self.committed_at
            .max(self.started_at)
            .max(stream.acks.state.lock().queue_moved_at)
    }

    fn has_timed_out(&self) -> bool {
        let waited = self.now().saturating_sub(self.progressed_at());
        waited > BACKLOG_TIMEOUT || waited > COMMIT_TIMEOUT && !self.is_behind_others()
    }

    /// Creating a replica, for a first append or after a failure, may queue behind many others. So may
    /// an append on its way to a follower with a backlog.
    fn is_behind_others(&self) -> bool {
        if self.active.broken {
            let mut replicas = self.successor.iter().flat_map(|(_, set)| set.iter());
            return replicas.any(|broker| self.context.has_backlog(broker));
        }
        let is_progressing = |broker| {
            self.now() < self.context.progress(broker).last() + RECENT_PROGRESS
                || self.context.has_backlog(broker)
        };
        let (me, replicas) = (self.context.cluster.id(), &self.active.location.replicas);
        let is_behind =
            |broker| broker != me && self.context.progress(broker).has_backlog(self.now());
        (self.active.is_creating(self.roll.committed()) || replicas.iter().any(is_behind))
            && replicas.iter().all(is_progressing)
    }

    fn is_out_of_space(&self) -> bool {
        let me = self.context.cluster.id();
        self.context
            .health()
            .is_out_of_space(me, self.config.replicas)
    }

    /// Starts a failover to this broker, which drops the entries that no disk can take and seals
    /// their segment. Reads go on until the metadata log, which may be full too, accepts that.
    fn end_epoch(&mut self) {
        if self.transfer.is_some() || std::mem::replace(&mut self.is_ending_epoch, true) {
            return;
        }
        let context = Arc::clone(&self.context);
        let operation = Operation::BeginFailover {
            partition: self.log.id,
            expected_epoch: self.roll.epoch().0,
            candidate: context.cluster.id(),
        };
        self.calls.push(Box::pin(async move {
            let _ = context.cluster.propose(operation).await;
            Some(Completion::EpochRequested)
        }));
    }

    fn tick(&mut self) {
        self.on(Event::Tick);
        self.evict_slow_followers();
        if let Slot::Admitted(permit) = &mut self.first_append {
            permit.release_if_hung();
        }
        self.plan.release_if_hung();
        if self.active.broken && self.rolls.is_queued() {
            self.started_at = self.now();
        }
        match self.uncommitted.front() {
            // While appends keep coming, the next one carries the high watermark.
            None if self.now() < self.committed_at + TICK / 2 => {}
            None => self.announce(),
            Some(_) if self.active.broken && self.is_out_of_space() => self.end_epoch(),
            Some(oldest) if self.has_timed_out() => {
                tracing::warn!(partition = %self.log.id, "no append committed for at least {COMMIT_TIMEOUT:?}; resigning leadership");
                self.context
                    .cluster
                    .count_incident(|counts| counts.resignations += 1);
                let me = self.context.cluster.id();
                let synced = self.active.acks.state.lock().synced_by(me);
                if !self.active.broken && synced <= Some(oldest.entry.offset) {
                    self.context.report_failure(
                        me,
                        &ReplicaError::unavailable("the disk is not responding"),
                    );
                    self.refresh();
                }
                self.resigned = true;
            }
            Some(_) => {}
        }
    }

    /// Takes in changed metadata, health and settings.
    fn refresh(&mut self) {
        self.cell.is_outdated.store(false, SeqCst);
        let (me, health) = (self.context.cluster.id(), self.context.health());
        let Some(chain) = self
            .log
            .chain()
            .filter(|chain| chain.epoch == self.roll.epoch().0 && health.in_session)
        else {
            self.resigned = true;
            return;
        };
        if chain.log_start > self.log.status().log_start {
            self.log
                .publish(|view| view.status.log_start = view.status.log_start.max(chain.log_start));
        }
        let config = *self.log.config.lock();
        if config.roll != self.config.roll {
            self.slack = Slack::new(
                config.roll.slack,
                config.roll.limits,
                config.roll.seed,
                self.active.id(),
            );
        }
        if config.sync_interval < self.config.sync_interval {
            self.hasten_sync();
        }
        self.config = config;
        self.update_limits();
        match (self.better_leader(), health.of(me)) {
            (Some(to), Condition::Failing | Condition::Full) => self.drain(to, Duration::ZERO),
            (Some(_), _) => self.plan(Change::Leave, true),
            (None, _) => {}
        }
        self.review_placement();
    }
}

/// Completes when a queued request of the leader gets its permit.
async fn admitted(leader: Option<&mut Leader>) {
    let Some(leader) = leader else {
        return pending().await;
    };
    tokio::select! {
        biased;
        () = leader.first_append.admitted() => {}
        () = leader.plan.slot.admitted() => {}
    }
}
