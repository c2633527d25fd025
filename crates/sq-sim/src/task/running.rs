//! A future that runs in rounds.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::{Child, child};
use crate::Clock;
use crate::rounds::{Cost, Rounds, Runnable};

/// The rounds of a [supervised](super::supervised) clock.
pub fn rounds(clock: &dyn Clock) -> Option<&Rounds> {
    clock.task_supervisor()?.rounds.as_ref()
}

/// Starts a child of the current task in the clock's rounds, or as a tokio task if it has none.
pub fn start<T: Send + 'static>(
    clock: &dyn Clock,
    future: impl Future<Output = T> + Send + 'static,
) -> Running<T> {
    let (done, output) = oneshot::channel();
    let future = child(async move { drop(done.send(future.await)) });
    Running {
        output,
        _owner: Owner::start(clock, future),
    }
}

/// Resolves to a task's output, or to `None` after a panic. Dropping it cancels the task, so a tokio task must own it,
/// directly or not. The runtime's shutdown then drops both.
#[derive(Debug)]
#[must_use]
pub struct Running<T> {
    output: oneshot::Receiver<T>,
    _owner: Owner,
}

impl<T> Future for Running<T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        Pin::new(&mut self.output).poll(context).map(Result::ok)
    }
}

#[derive(Debug)]
enum Owner {
    Rounds(Arc<Task>),
    Tokio(AbortHandle),
}

impl Owner {
    fn start(clock: &dyn Clock, future: Child<()>) -> Self {
        let Some(rounds) = rounds(clock) else {
            return Self::Tokio(tokio::spawn(future).abort_handle());
        };
        let task = Arc::new(Task {
            state: Mutex::new(State::Queued(future)),
            cost: Cost::default(),
            rounds: rounds.clone(),
        });
        rounds.push(Arc::clone(&task) as _);
        Self::Rounds(task)
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        match self {
            Self::Rounds(task) => drop(task.replace(|_| State::Done)),
            Self::Tokio(task) => task.abort(),
        }
    }
}

#[derive(Debug)]
struct Task {
    state: Mutex<State>,
    cost: Cost,
    rounds: Rounds,
}

#[derive(Debug)]
enum State {
    Idle(Child<()>),
    Queued(Child<()>),
    Polled { is_woken: bool },
    Done,
}

impl Task {
    /// Returns the old state, whose future must be dropped without the lock.
    fn replace(&self, next: impl FnOnce(&State) -> State) -> State {
        let state = &mut *self.state.lock();
        std::mem::replace(state, next(state))
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = self.state.lock();
        match std::mem::replace(&mut *state, State::Done) {
            State::Idle(future) => {
                *state = State::Queued(future);
                drop(state);
                self.rounds.push(Arc::clone(self) as _);
            }
            State::Polled { .. } => *state = State::Polled { is_woken: true },
            unchanged => *state = unchanged,
        }
    }
}

impl Runnable for Task {
    fn run_once(self: Arc<Self>) -> bool {
        let State::Queued(mut future) = self.replace(|state| match state {
            State::Queued(_) => State::Polled { is_woken: false },
            _ => State::Done,
        }) else {
            return false;
        };
        let waker = Waker::from(Arc::clone(&self));
        let polled = Pin::new(&mut future).poll(&mut Context::from_waker(&waker));
        let mut state = self.state.lock();
        match (polled, &*state) {
            (Poll::Pending, State::Polled { is_woken: true }) => *state = State::Queued(future),
            (Poll::Pending, State::Polled { .. }) => *state = State::Idle(future),
            _ => *state = State::Done,
        }
        matches!(*state, State::Queued(_))
    }

    fn cost(&self) -> &Cost {
        &self.cost
    }
}
