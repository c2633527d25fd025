//! openraft's runtime: tokio, with sq's tasks.

use std::time::Duration;

use openraft::{AsyncRuntime, Instant as _};
use openraft_rt_tokio::{TokioInstant, TokioRuntime};
use sq_sim::{Clock, Instant, SystemClock};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;
use tokio::time::{Sleep, Timeout};

/// The resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);

/// Raft runs on tokio's clock, which tests and simulators pause.
pub(super) fn now() -> Instant {
    SystemClock.now()
}

/// Runs work on the whole metadata where it delays no heartbeat. A single-threaded runtime may be
/// a simulation, which another thread would make nondeterministic.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(output) => output,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = TokioInstant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    #[cfg(test)]
    type Watch = crate::simulation::watch::InOrder;
    #[cfg(not(test))]
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: Send + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        #[cfg(any(test, feature = "simulation"))]
        let future = crate::simulation::shuffled(future);
        sq_sim::task::spawn(future)
    }

    fn sleep(duration: Duration) -> Sleep {
        Self::sleep_until(TokioInstant::now() + duration)
    }

    fn sleep_until(deadline: TokioInstant) -> Sleep {
        #[cfg(test)]
        TIMERS.set(TIMERS.get() + 1);
        // openraft pauses for a microsecond between syncs, which tokio would round up to a tick.
        let now = TokioInstant::now();
        let is_short = deadline <= now + Duration::from_micros(1);
        TokioRuntime::sleep_until(if is_short { now - TICK } else { deadline })
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Timeout<F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: TokioInstant,
        future: F,
    ) -> Timeout<F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    // Only used to draw the election timeout, whose configured range has one value.
    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }
}

#[cfg(test)]
thread_local! {
    /// The number of timers set on this thread.
    pub(super) static TIMERS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}
