//! openraft's runtime: tokio, without openraft's RPC timeouts.

use std::time::Duration;

use openraft::{AsyncRuntime, TokioRuntime};
use sq_sim::{Clock, Instant, SystemClock};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;
use tokio::time::{Sleep, Timeout};

/// openraft limits a vote request to less than the leader lease, which is configured to be almost
/// zero. This floor leaves time for the voter's fsync.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);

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

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Runtime;

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: Send + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + Send> = Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: Send> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;
    type OneshotReceiver<T: Send> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;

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
        Self::sleep_until(now() + duration)
    }

    fn sleep_until(deadline: Instant) -> Sleep {
        #[cfg(test)]
        TIMERS.set(TIMERS.get() + 1);
        tokio::time::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Timeout<F> {
        TokioRuntime::timeout(duration.max(MIN_TIMEOUT), future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: Instant, future: F) -> Timeout<F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    // Only used to draw the election timeout, whose configured range has one value.
    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T: Send>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}

#[cfg(test)]
thread_local! {
    /// The number of timers set on this thread.
    pub(super) static TIMERS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}
