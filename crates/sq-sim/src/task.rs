//! Tasks, timeouts and backoff for the other sq crates.
//!
//! Every long-lived task has a fixed name, under which the broker's [`Supervisor`] logs and counts its
//! panics. The process never exits for one, because one bad record could then stop every broker.
//!
//! | Wrapper | After a panic |
//! |---|---|
//! | [`restarting`], [`Restarts`] | The task starts again after a backoff |
//! | [`once`] | The task is reported as stopped |
//! | [`job`], [`isolate`] | Only this piece of work fails |
//! | [`spawn`], [`child`], [`start`] | The join handle fails, and the panic counts for the task that spawned it |
//!
//! A restarting task must find its due work again, and release what its last run had claimed.
//!
//! The supervisor is attached to the broker's clock ([`supervised`]). Every component is given that
//! clock, often through a released struct that cannot gain a field.
//!
//! Tokio compiles its task code four times for each type of future that is spawned. Boxed futures
//! with the same output have one type, so spawn through these functions.

mod running;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle};

use crate::rounds::Rounds;

pub use self::running::{Running, rounds, start};
pub use crate::supervisor::{OnPanic, PLANNED_PANIC, PanicCheck, Supervisor, TaskStatus};
use crate::supervisor::{Payload, Scope};
use crate::{Clock, Instant};

const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
/// A run that lasts this long resets the backoff.
const HEALTHY_RUN: Duration = Duration::from_mins(1);

/// A future whose type is erased.
pub type Boxed<'a, T = ()> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Erases the type of a future.
pub fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> Boxed<'a, T> {
    Box::pin(future)
}

/// Starts a task on the current runtime.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(child(future))
}

/// Prepares a child of the current task, for a `JoinSet` or a runtime handle.
pub fn child<T>(future: impl Future<Output = T> + Send + 'static) -> Child<T> {
    Child(Caught {
        future: Box::pin(future),
        scope: Scope::current(),
        policy: OnPanic::FailChild,
    })
}

/// Counts the panic of a blocking job for the current task.
pub fn report_blocking(error: JoinError) {
    if let Ok(payload) = error.try_into_panic() {
        Scope::current().report(OnPanic::FailChild, &payload);
    }
}

/// Reports a task as stopped by a panic that its own executor catches.
pub fn report_stopped(clock: &dyn Clock, name: &'static str, cause: &'static str) {
    scope(clock, name).report(OnPanic::Stop, &(Box::new(cause) as Payload));
}

/// Runs one job of the current task, so that a partition that always panics does not starve the others.
pub fn isolate<'a, T>(future: impl Future<Output = T> + Send + 'a) -> Caught<'a, T> {
    Caught {
        future: Box::pin(future),
        scope: Scope::current(),
        policy: OnPanic::FailJob,
    }
}

/// Names work that is started again on demand, such as a connection.
pub fn job<'a>(
    clock: &dyn Clock,
    name: &'static str,
    future: impl Future<Output = ()> + Send + 'a,
) -> Boxed<'a> {
    named(scope(clock, name), OnPanic::FailJob, Box::pin(future))
}

/// Names a task that cannot safely start again.
pub fn once<'a>(
    clock: &dyn Clock,
    name: &'static str,
    future: impl Future<Output = ()> + Send + 'a,
) -> Boxed<'a> {
    named(scope(clock, name), OnPanic::Stop, Box::pin(future))
}

/// Like [`spawn`], but the panics of the task and of its children count under `name`.
pub fn spawn_named<T: Send + 'static>(
    clock: &dyn Clock,
    name: &'static str,
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let mut task = child(future);
    task.0.scope = scope(clock, name);
    tokio::spawn(task)
}

/// Names a task that `start` begins again after each panic. It ends when a run returns.
pub fn restarting<F: Future<Output = ()> + Send + 'static>(
    clock: &Arc<dyn Clock>,
    name: &'static str,
    mut start: impl FnMut() -> F + Send + 'static,
) -> Boxed<'static> {
    Restarts::new(clock, name).repeat(Box::new(move || Box::pin(start())))
}

fn named(scope: Scope, policy: OnPanic, future: Boxed<'_>) -> Boxed<'_> {
    Box::pin(async move {
        Caught {
            future,
            scope,
            policy,
        }
        .await;
    })
}

/// Without a supervisor, panics are still logged.
fn scope(clock: &dyn Clock, name: &'static str) -> Scope {
    match clock.task_supervisor() {
        Some(supervisor) => supervisor.scope(name),
        None => Supervisor::new(None).scope(name),
    }
}

/// Like [`restarting`], for a task whose runs borrow its state:
/// `while restarts.run(boxed(work(&mut state))).await.is_none() {}`.
#[derive(Debug)]
pub struct Restarts {
    clock: Arc<dyn Clock>,
    scope: Scope,
    backoff: Backoff,
    has_panicked: bool,
}

impl Restarts {
    /// Registers the task.
    pub fn new(clock: &Arc<dyn Clock>, name: &'static str) -> Self {
        Self {
            clock: Arc::clone(clock),
            scope: scope(&**clock, name),
            backoff: RESTART_BACKOFF,
            has_panicked: false,
        }
    }

    /// Returns `None` as soon as `future` panics. The next run then waits for the backoff.
    pub fn run<'a>(&'a mut self, future: Boxed<'a>) -> Boxed<'a, Option<()>> {
        Box::pin(async move {
            if self.has_panicked {
                self.clock.sleep(self.backoff.next_delay()).await;
            }
            let (began, scope, policy) = (self.clock.now(), self.scope.clone(), OnPanic::Restart);
            let outcome = Caught {
                future,
                scope,
                policy,
            }
            .await;
            self.has_panicked = outcome.is_none();
            if self.clock.now() >= began + HEALTHY_RUN {
                self.backoff.reset();
            }
            outcome
        })
    }

    fn repeat(mut self, mut start: Box<dyn FnMut() -> Boxed<'static> + Send>) -> Boxed<'static> {
        // `start` is called inside the run, because it may panic too.
        Box::pin(async move { while self.run(boxed(async { start().await })).await.is_none() {} })
    }
}

/// A future that reports a panic, and then returns `None`.
#[must_use]
pub struct Caught<'a, T> {
    future: Boxed<'a, T>,
    scope: Scope,
    policy: OnPanic,
}

impl<T> Caught<'_, T> {
    fn try_poll(&mut self, cx: &mut Context<'_>) -> Result<Poll<T>, Payload> {
        let mut poll = Poll::Pending;
        self.scope
            .enter(self.policy, &mut || poll = self.future.as_mut().poll(cx))?;
        Ok(poll)
    }
}

impl<T> Future for Caught<'_, T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        match self.try_poll(cx) {
            Ok(poll) => poll.map(Some),
            Err(_) => Poll::Ready(None),
        }
    }
}

impl<T> std::fmt::Debug for Caught<'_, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.scope.fmt(f)
    }
}

/// A future that reports a panic, and then passes it on.
#[derive(Debug)]
#[must_use]
pub struct Child<T>(Caught<'static, T>);

impl<T> Future for Child<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        match self.0.try_poll(cx) {
            Ok(poll) => poll,
            Err(payload) => std::panic::resume_unwind(payload),
        }
    }
}

/// Attaches a new supervisor to `clock`, unless it has one, and [`Rounds`] on the current runtime.
pub fn supervised(clock: Arc<dyn Clock>) -> Arc<dyn Clock> {
    if clock.task_supervisor().is_some() {
        return clock;
    }
    let rounds = Handle::try_current().ok().map(Rounds::new);
    Arc::new(SupervisedClock(clock, Supervisor::new(rounds)))
}

#[derive(Debug)]
struct SupervisedClock(Arc<dyn Clock>, Supervisor);

impl Clock for SupervisedClock {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn wall_ms(&self) -> u64 {
        self.0.wall_ms()
    }

    // Without `async_trait`, which would allocate a second future for each sleep.
    fn sleep<'a, 'b>(&'a self, duration: Duration) -> Boxed<'b>
    where
        'a: 'b,
        Self: 'b,
    {
        self.0.sleep(duration)
    }

    fn task_supervisor(&self) -> Option<&Supervisor> {
        Some(&self.1)
    }
}

/// A delay that doubles after each failure, up to a limit.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Starts at `first`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            next: first,
        }
    }

    /// Returns the delay, and doubles it for the next call.
    pub fn next_delay(&mut self) -> Duration {
        let doubled = self.next.saturating_mul(2).min(self.max);
        std::mem::replace(&mut self.next, doubled)
    }

    /// Whether the delay has reached its limit.
    pub fn is_at_max(&self) -> bool {
        self.next >= self.max
    }

    /// Returns to the first delay.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

/// The output of `future`, or `None` once `limit` has passed on `clock`.
pub async fn timeout<T>(
    clock: &dyn Clock,
    limit: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        // A future that is ready at once costs no timer.
        () = async { clock.sleep(limit).await } => None,
    }
}
