//! State shared by the writer and its driver.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::FileSystem;
use sq_storage::wal::SegmentSync;
use sq_storage::{Prepared, SegmentIds};
use tokio::sync::Notify;

use super::history::RollHistory;
use super::settings::{Mode, RollSettings};
use crate::forecast::Forecast;
use crate::record::Mark;
use crate::{
    Action, Event, Limits, Node, Refusal, Request, Roll, Seal, SegmentId, Slack, State, Switch,
    Ticket,
};

/// A task for the driver.
#[derive(Debug)]
pub(super) enum Work {
    Prepare(Request),
    /// Sync the old segment, which ends at this offset.
    Sync(Ticket, u64, SegmentSync),
    Seal(Seal),
    Abandon(Ticket),
    Discard(SegmentId),
    /// Record when this offset becomes readable.
    Watch(Ticket, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DriverState {
    NotStarted,
    Running,
    Gone,
}

/// State shared by a log's writer and driver.
pub(super) struct Shared<F: FileSystem> {
    pub(super) core: Mutex<Core<F>>,
    /// Wakes the driver.
    news: Notify,
    /// Wakes stalled appends.
    pub(super) relief: Notify,
    /// Notified when the successor becomes urgent.
    pub(super) hurry: Notify,
    pub(super) node: Node,
    pub(super) key: u64,
    pub(super) settings: RollSettings,
    ids: SegmentIds,
}

/// The locked state. The lock is never held across an await.
pub(super) struct Core<F: FileSystem> {
    pub(super) roll: Roll,
    pub(super) slack: Slack,
    forecast: Forecast,
    pub(super) history: RollHistory,
    actions: Vec<Action>,
    /// The driver's queue.
    work: VecDeque<Work>,
    /// Driver work deferred until the [`Crossing`] ends.
    held: VecDeque<Work>,
    is_crossing: bool,
    /// The bytes and records that have offsets but are not written yet.
    pub(super) placed: Option<(u64, u64)>,
    /// An append was cancelled in mid-write, and the writer has not handled that yet.
    pub(super) was_dropped: bool,
    /// Events deferred while `placed` is set.
    pub(super) inbox: Vec<Event>,
    /// The successor's file, for the writer.
    pub(super) prepared: Option<Prepared<F>>,
    /// A successor that is ready without a file. The first append to it creates one.
    pub(super) unmade: Option<SegmentId>,
    /// While the log ends here, it counts as emptied.
    pub(super) idle_end: Option<u64>,
    /// A switch that the writer has yet to perform.
    pub(super) switch: Option<Switch>,
    /// When appends began to stall or fail.
    pub(super) stalled_since: Option<Duration>,
    /// How long the current file preparation has paused in favor of appends.
    pub(super) paused: Duration,
    pub(super) driver: DriverState,
    /// The driver's next timer wake-up.
    driver_wakes_at: Option<Duration>,
    pub(super) is_closed: bool,
}

impl<F: FileSystem> Shared<F> {
    pub(super) fn new(
        roll: Roll,
        slack: Slack,
        history: RollHistory,
        node: Node,
        settings: RollSettings,
        ids: SegmentIds,
    ) -> Self {
        let core = Core {
            roll,
            slack,
            forecast: Forecast::new(&node),
            history,
            actions: Vec::new(),
            work: VecDeque::new(),
            held: VecDeque::new(),
            is_crossing: false,
            placed: None,
            was_dropped: false,
            inbox: Vec::new(),
            prepared: None,
            unmade: None,
            idle_end: None,
            switch: None,
            stalled_since: None,
            paused: Duration::ZERO,
            driver: DriverState::NotStarted,
            driver_wakes_at: None,
            is_closed: false,
        };
        let key = node.key();
        Self {
            core: Mutex::new(core),
            news: Notify::new(),
            relief: Notify::new(),
            hurry: Notify::new(),
            node,
            key,
            settings,
            ids,
        }
    }

    /// The active segment's current limits.
    pub(super) fn limits(&self, core: &mut Core<F>) -> Limits {
        let limits = core.forecast.limits(&core.roll, &core.slack);
        match self.settings.mode {
            Mode::Anticipatory => limits,
            Mode::Reactive => limits.reactive(),
        }
    }

    /// When the successor is needed: now, or when the active segment reaches its cap.
    pub(super) fn due(&self, core: &Core<F>) -> Duration {
        let now = self.node.now();
        if core.needs_successor() {
            return now;
        }
        let (bytes, age) = (core.roll.active_bytes(), core.roll.active_age(now));
        core.slack.due(now, core.roll.limits(), bytes, age)
    }

    /// Applies an event to the state machine and dispatches its actions. Fails if an append is refused.
    pub(super) fn tell(&self, core: &mut Core<F>, event: Event) -> Result<(), Refusal> {
        let now = self.node.now();
        let before = core.roll.active_bytes();
        let was_needed = core.needs_successor();
        let mut actions = std::mem::take(&mut core.actions);
        let mut draw = || SegmentId(self.ids.draw());
        core.roll.handle(now, event, &mut draw, &mut actions);
        let switches = actions.iter().any(|a| matches!(a, Action::Switch(_)));
        let after = core.roll.active_bytes();
        let bytes = if switches { before } else { after };
        let mark = Mark { at: now, bytes };
        if core.roll.trigger().is_some() && !switches {
            core.history.is_past_soft_mark(mark);
        }
        if matches!(event, Event::Ready { .. }) {
            core.history.ready(mark);
            core.forecast.ready();
        }
        let mut answer = Ok(());
        for action in actions.drain(..) {
            if let Action::Refuse(refusal) = action {
                answer = Err(refusal);
            } else {
                self.see_to(core, mark, action);
            }
        }
        core.actions = actions;
        if core.needs_successor() && !was_needed {
            self.hurry.notify_waiters();
            self.node.hurry(self.key, now);
        }
        if matches!(event, Event::Fenced { .. } | Event::Deleted) {
            self.relief.notify_waiters();
        }
        self.wake_driver_in_time(core);
        answer
    }

    /// [`tell`](Self::tell) for callers other than the writer. Defers the event while a write is in flight: it could
    /// cause a switch after offsets that may never be written to the old segment.
    pub(super) fn tell_between(&self, core: &mut Core<F>, event: Event) {
        if core.placed.is_some() {
            core.inbox.push(event);
        } else {
            let _ = self.tell(core, event);
        }
    }

    /// Applies the events deferred during a write.
    pub(super) fn take_in(&self, core: &mut Core<F>) {
        if core.inbox.is_empty() {
            return;
        }
        for event in std::mem::take(&mut core.inbox) {
            let _ = self.tell(core, event);
        }
        self.relief.notify_waiters();
    }

    fn see_to(&self, core: &mut Core<F>, mark: Mark, action: Action) {
        match action {
            Action::Request {
                successor,
                predecessor,
                trigger,
            } => {
                core.history.requested(mark);
                core.ask(Work::Prepare(Request {
                    successor,
                    predecessor,
                    trigger,
                }));
            }
            Action::Switch(switch) => {
                core.history.switched(&switch, mark);
                core.slack.switched(switch.to);
                core.is_crossing = core.placed.is_some();
                let ticket = Ticket {
                    segment: switch.to,
                    epoch: core.roll.epoch(),
                };
                core.ask(Work::Watch(ticket, switch.end));
                core.switch = Some(switch);
                self.relief.notify_waiters();
            }
            // The writer has not performed the switch, or has undone it.
            Action::Reopen { .. } => {
                core.switch = None;
                core.history.reopened();
            }
            Action::Seal {
                segment,
                end,
                successor,
            } => core.ask(Work::Seal(Seal {
                segment,
                end,
                successor,
            })),
            Action::Abandon { successor } => {
                core.history.abandoned();
                core.ask(Work::Abandon(successor));
            }
            Action::Discard { segment } => {
                core.prepared.take_if(|p| p.id() == segment.0);
                core.ask(Work::Discard(segment));
            }
            Action::Finish { .. } => core.history.sealed(mark),
            Action::Resume => self.relief.notify_waiters(),
            Action::Write { .. } | Action::Commit { .. } | Action::Refuse(_) => {}
        }
    }

    /// Accounts for segment bytes other than appends: the header and sync markers.
    pub(super) fn account(&self, core: &mut Core<F>, bytes: u64) {
        let more = bytes.saturating_sub(core.roll.active_bytes());
        if more > 0 {
            let _ = self.tell(core, Event::Accounted { bytes: more });
        }
    }

    /// Withdraws offsets that were assigned but not written.
    pub(super) fn withdraw(&self, core: &mut Core<F>) {
        if let Some((bytes, records)) = core.placed.take() {
            let _ = self.tell(core, Event::Withdrawn { bytes, records });
            self.take_in(core);
        }
    }

    /// Records an acknowledged append.
    pub(super) fn acknowledged(&self, core: &mut Core<F>, bytes: u64) {
        let now = self.node.now();
        core.slack.appended(now, bytes);
        core.stalled_since = None;
        core.history.acknowledged(now);
    }

    /// Called once all acknowledged records are durable. Resets the stall timer unless a successor is still needed.
    pub(super) fn synced(&self) {
        let mut core = self.core.lock();
        if !core.needs_successor() {
            core.stalled_since = None;
        }
    }

    /// The driver's next deadline if no event comes first.
    fn deadline(&self, core: &Core<F>) -> Option<Duration> {
        let longest = self.settings.longest_wait;
        let stall = core
            .stalled_since
            .map(|since| since.saturating_add(longest));
        // After the stall timeout, appends fail at once and need no wake-up.
        let stall = stall.filter(|at| *at > self.node.now());
        [stall, core.roll.deadline()].into_iter().flatten().min()
    }

    /// Wakes the driver for new work or an earlier deadline. Deferred until a crossing ends.
    pub(super) fn wake_driver_in_time(&self, core: &Core<F>) {
        if core.is_crossing {
            return;
        }
        let sooner = |at| core.driver_wakes_at.is_none_or(|wakes| at < wakes);
        if !core.work.is_empty() || self.deadline(core).is_some_and(sooner) {
            self.news.notify_one();
        }
    }

    /// Handles expired deadlines and takes the queued work. Returns how long the driver may sleep, or `None` if the log
    /// is closed.
    pub(super) fn take_work(&self, work: &mut VecDeque<Work>) -> Option<Duration> {
        let now = self.node.now();
        let mut core = self.core.lock();
        if core.is_closed {
            return None;
        }
        if core.roll.deadline().is_some_and(|at| at <= now) {
            let _ = self.tell(&mut core, Event::Tick);
        }
        let longest = self.settings.longest_wait;
        if core
            .stalled_since
            .is_some_and(|since| since.saturating_add(longest) <= now)
        {
            self.relief.notify_waiters();
        }
        std::mem::swap(&mut core.work, work);
        core.driver_wakes_at = self.deadline(&core);
        let pause = core.driver_wakes_at.map(|at| at.saturating_sub(now));
        Some(pause.unwrap_or(Duration::MAX))
    }

    pub(super) async fn news(&self) {
        self.news.notified().await;
    }

    pub(super) fn close(&self) {
        self.core.lock().is_closed = true;
        self.news.notify_one();
        self.relief.notify_waiters();
    }
}

impl<F: FileSystem> fmt::Debug for Shared<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

impl<F: FileSystem> Core<F> {
    /// Whether the successor is needed now: the active segment is past its cap or ending.
    fn needs_successor(&self) -> bool {
        let state = self.roll.state();
        self.roll.is_ending() || matches!(state, State::Overrun | State::Backpressure)
    }

    /// Queues work for the driver.
    pub(super) fn ask(&mut self, work: Work) {
        if self.is_crossing {
            self.held.push_back(work);
        } else {
            self.work.push_back(work);
        }
    }
}

/// A guard held from an append's switch until that append completes or fails.
///
/// It defers the driver's work: a metadata commit also syncs, and would compete with the crossing record for the disk.
pub(super) struct Crossing<F: FileSystem>(pub(super) Arc<Shared<F>>);

impl<F: FileSystem> Drop for Crossing<F> {
    fn drop(&mut self) {
        let mut core = self.0.core.lock();
        core.is_crossing = false;
        let held = std::mem::take(&mut core.held);
        core.work.extend(held);
        self.0.wake_driver_in_time(&core);
    }
}

/// A guard held from offset assignment until the write ends. Dropping it early withdraws the offsets, since the log may
/// then stay idle and deferred events must still be applied.
pub(super) struct Placed<F: FileSystem>(Option<Arc<Shared<F>>>);

impl<F: FileSystem> Placed<F> {
    pub(super) fn new(shared: &Arc<Shared<F>>) -> Self {
        Self(Some(Arc::clone(shared)))
    }

    /// Disarms the guard; the writer handles the outcome.
    pub(super) fn end(mut self) {
        self.0 = None;
    }
}

impl<F: FileSystem> Drop for Placed<F> {
    fn drop(&mut self) {
        if let Some(shared) = &self.0 {
            let mut core = shared.core.lock();
            core.was_dropped = true;
            shared.withdraw(&mut core);
        }
    }
}
