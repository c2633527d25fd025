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
use super::record::Mark;
use super::settings::{Mode, RollSettings};
use crate::{
    Action, Event, Limits, Node, Refusal, Request, Roll, Seal, SegmentId, Slack, State, Switch,
    Ticket,
};

/// Something for the driver to do.
#[derive(Debug)]
pub(super) enum Work {
    Prepare(Request),
    /// Sync the segment that a switch ended at this offset.
    Sync(Ticket, u64, SegmentSync),
    Seal(Seal),
    Abandon(Ticket),
    Discard(SegmentId),
    /// Note when a reader has the record at this offset to read.
    Watch(Ticket, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DriverState {
    NotStarted,
    Running,
    Gone,
}

/// What the writer of a log and its driver share.
pub(super) struct Shared<F: FileSystem> {
    pub(super) core: Mutex<Core<F>>,
    /// There is something for the driver.
    news: Notify,
    /// What appends wait for may have come.
    pub(super) relief: Notify,
    /// The successor is needed from now on.
    pub(super) hurry: Notify,
    pub(super) node: Node,
    pub(super) key: u64,
    pub(super) settings: RollSettings,
    ids: SegmentIds,
}

/// What is behind the lock. Nobody holds that over an await.
pub(super) struct Core<F: FileSystem> {
    pub(super) roll: Roll,
    pub(super) slack: Slack,
    pub(super) history: RollHistory,
    actions: Vec<Action>,
    /// For the driver.
    work: VecDeque<Work>,
    /// For the driver behind the [`Crossing`].
    held: VecDeque<Work>,
    is_crossing: bool,
    /// What the machine gave a place to and is not written yet: bytes, and records.
    pub(super) placed: Option<(u64, u64)>,
    /// An append was dropped before its write was over, and the writer has not looked since.
    pub(super) was_dropped: bool,
    /// What came meanwhile.
    pub(super) inbox: Vec<Event>,
    /// The successor's file, for the writer.
    pub(super) prepared: Option<Prepared<F>>,
    /// A successor that is ready without a file: whoever appends there first makes it.
    pub(super) unmade: Option<SegmentId>,
    /// A switch that was decided on, until the writer has made it.
    pub(super) switch: Option<Switch>,
    /// Since when appends wait, or fail.
    pub(super) stalled_since: Option<Duration>,
    /// How long this try to make a successor's file has left the disk to appends.
    pub(super) paused: Duration,
    pub(super) driver: DriverState,
    /// When the driver will look by itself.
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

    /// Where the marks of the active segment are by now.
    pub(super) fn limits(&self, slack: &Slack) -> Limits {
        let limits = self.node.limits(slack);
        match self.settings.mode {
            Mode::Anticipatory => limits,
            Mode::Reactive => limits.reactive(),
        }
    }

    /// When the successor is needed: now, or when the active segment will be at its cap.
    pub(super) fn due(&self, core: &Core<F>) -> Duration {
        let now = self.node.now();
        if core.needs_successor() {
            return now;
        }
        let (bytes, age) = (core.roll.active_bytes(), core.roll.active_age(now));
        core.slack.due(now, core.roll.limits(), bytes, age)
    }

    /// Tells the machine what happened, and sees to what it wants. The answer is that to an append.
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

    /// [`tell`](Self::tell) for whoever is not the writer. A switch is no answer to it while something
    /// has a place on the old segment that may never be written there: then it is told behind that.
    pub(super) fn tell_between(&self, core: &mut Core<F>, event: Event) {
        if core.placed.is_some() {
            core.inbox.push(event);
        } else {
            let _ = self.tell(core, event);
        }
    }

    /// Tells the machine what came while something was being written.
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
            // The writer has not made the switch, or has undone it.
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

    /// What the segment holds besides what was appended: its header, marks.
    pub(super) fn account(&self, core: &mut Core<F>, bytes: u64) {
        let more = bytes.saturating_sub(core.roll.active_bytes());
        if more > 0 {
            let _ = self.tell(core, Event::Accounted { bytes: more });
        }
    }

    /// Takes back what was given a place and not written.
    pub(super) fn withdraw(&self, core: &mut Core<F>) {
        if let Some((bytes, records)) = core.placed.take() {
            let _ = self.tell(core, Event::Withdrawn { bytes, records });
            self.take_in(core);
        }
    }

    /// An append of so many bytes was acknowledged.
    pub(super) fn acknowledged(&self, core: &mut Core<F>, bytes: u64) {
        let now = self.node.now();
        core.slack.appended(now, bytes);
        core.stalled_since = None;
        core.history.acknowledged(now);
    }

    /// All that was acknowledged is durable. Who waits next does so for the whole time, unless appends still have
    /// nowhere to go.
    pub(super) fn synced(&self) {
        let mut core = self.core.lock();
        if !core.needs_successor() {
            core.stalled_since = None;
        }
    }

    /// When the driver has to look, if nothing is told before.
    fn deadline(&self, core: &Core<F>) -> Option<Duration> {
        let longest = self.settings.longest_wait;
        let stall = core
            .stalled_since
            .map(|since| since.saturating_add(longest));
        // Those who fail at once need nobody to wake them.
        let stall = stall.filter(|at| *at > self.node.now());
        [stall, core.roll.deadline()].into_iter().flatten().min()
    }

    /// Not while a record crosses: that is seen to behind it.
    pub(super) fn wake_driver_in_time(&self, core: &Core<F>) {
        if core.is_crossing {
            return;
        }
        let sooner = |at| core.driver_wakes_at.is_none_or(|wakes| at < wakes);
        if !core.work.is_empty() || self.deadline(core).is_some_and(sooner) {
            self.news.notify_one();
        }
    }

    /// Does what is due by now and takes what there is to do, and how long the driver may sleep then, at
    /// most for ever. `None` if the log is closed.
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
    /// Whether the successor is needed by now: the active segment is past its cap, or takes nothing more.
    fn needs_successor(&self) -> bool {
        let state = self.roll.state();
        self.roll.is_ending() || matches!(state, State::Overrun | State::Backpressure)
    }

    /// Leaves something to the driver.
    pub(super) fn ask(&mut self, work: Work) {
        if self.is_crossing {
            self.held.push_back(work);
        } else {
            self.work.push_back(work);
        }
    }
}

/// The time from a switch that an append brings about until that append is written, or comes to nothing.
///
/// What the switch leaves to the driver waits for its end: a commit of the metadata is a sync as well, and
/// the record that crosses would share the disk with it.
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

/// The time from when an append has a place until its write is over. If it is dropped before, the place is taken
/// back: the log may be idle from then on, and others have something to tell the machine.
pub(super) struct Placed<F: FileSystem>(Option<Arc<Shared<F>>>);

impl<F: FileSystem> Placed<F> {
    pub(super) fn new(shared: &Arc<Shared<F>>) -> Self {
        Self(Some(Arc::clone(shared)))
    }

    /// The writer sees to what is left of it.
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
