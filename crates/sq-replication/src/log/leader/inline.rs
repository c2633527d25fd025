//! Lets an append or an answer run its leader inline, since waking the log's task costs more than either.
//!
//! 1. The **task** parks its leader here while it waits, unless the leader has more to do than to append.
//! 2. A **caller** that finds it parked takes the same step that the task would. Any other sends a command or a wake-up.
//! 3. The task takes the leader back for a command, a timer, a call, or when a step has left it something to wait for.
//!
//! Rules:
//! - An inline step must not overtake a command or a change of settings.
//!   Checked by `inline_appends_keep_their_order_with_queued_commands`.
//! - A caller never waits for the parked leader. It may hold a lock that the leader needs, or be that leader's own step.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::Leader;
use crate::log::shared::Command;

/// A leader, or the panic of its last step.
type Parked = Result<Box<Leader>, Box<dyn Any + Send>>;

#[derive(Default)]
pub(in crate::log) struct LeaderCell {
    parked: Mutex<Option<Parked>>,
    has_commands: AtomicBool,
    /// The metadata, health or settings have changed since the leader last took them in.
    pub(in crate::log) is_outdated: AtomicBool,
    /// Has the task look at the answers, and take a step.
    pub(super) wake_task: Notify,
}

impl fmt::Debug for LeaderCell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeaderCell")
    }
}

impl LeaderCell {
    pub(in crate::log) fn submit(&self, command: Command, inbox: &UnboundedSender<Command>) {
        let left = match command {
            Command::Append(_) => self.step(command, Leader::execute),
            _ => Some(command),
        };
        if let Some(command) = left {
            // If the task has ended, the dropped reply channel tells the caller.
            let _ = inbox.send(command);
            self.has_commands.store(true, SeqCst);
        }
    }

    /// Has the leader act on what its replicas have acknowledged.
    pub(super) fn acknowledge(&self) {
        if self.step((), |leader, ()| leader.take_answers()).is_some() {
            self.wake_task.notify_one();
        }
    }

    /// Returns the input if the task has to deal with it.
    fn step<T>(&self, input: T, take_in: impl FnOnce(&mut Leader, T)) -> Option<T> {
        let mut parked = self.parked.try_lock();
        let Some(Some(Ok(leader))) = parked.as_deref_mut() else {
            return Some(input);
        };
        if self.has_commands.load(SeqCst) || self.is_outdated.load(SeqCst) || !leader.may_park() {
            return Some(input);
        }
        // The caller's task serves other partitions too.
        let stepped = catch_unwind(AssertUnwindSafe(|| {
            take_in(leader, input);
            leader.step().is_none() && leader.calls.is_empty() && leader.may_park()
        }));
        let stays = stepped.unwrap_or_else(|panic| {
            parked
                .as_deref_mut()
                .map(|parked| parked.replace(Err(panic)));
            false
        });
        drop(parked);
        if !stays {
            self.wake_task.notify_one();
        }
        None
    }

    /// Parks the leader, or else holds it for the task.
    pub(super) fn offer(
        &self,
        leader: Box<Leader>,
        inbox: &UnboundedReceiver<Command>,
    ) -> Wait<'_> {
        self.has_commands.store(false, SeqCst);
        let mut held = Some(leader);
        *self.parked.lock() = held.take_if(|l| l.may_park() && inbox.is_empty()).map(Ok);
        Wait { cell: self, held }
    }
}

/// One wait of the task. Dropping it drops the leader, which would otherwise keep its own log alive.
pub(super) struct Wait<'a> {
    cell: &'a LeaderCell,
    pub(super) held: Option<Box<Leader>>,
}

impl Wait<'_> {
    /// Takes the leader back. Passes on the panic of a step, as if the task had taken that.
    pub(super) fn end(mut self) -> Option<Box<Leader>> {
        let parked = self.cell.parked.lock().take();
        let parked = parked.map(|leader| leader.unwrap_or_else(|panic| resume_unwind(panic)));
        parked.or_else(|| self.held.take())
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let parked = self.cell.parked.lock().take();
        drop(parked);
    }
}
