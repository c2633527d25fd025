//! Measures the thread time that one client's requests take, without the time that they wait.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use sq_sim::Clock;

thread_local! {
    static CURRENT: RefCell<Option<Arc<WorkTimer>>> = const { RefCell::new(None) };
}

/// A sum of times.
#[derive(Debug)]
pub struct WorkTimer {
    clock: Arc<dyn Clock>,
    nanos: AtomicU64,
}

/// Ends a measurement, also after a panic.
struct Running;

impl Drop for Running {
    fn drop(&mut self) {
        CURRENT.set(None);
    }
}

impl WorkTimer {
    /// Starts at zero.
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let nanos = AtomicU64::new(0);
        Arc::new(Self { clock, nanos })
    }

    /// The timer of the work that this thread is doing, for work that it hands to another.
    pub fn current() -> Option<Arc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Runs `work`, and adds its time to `timer` if there is one.
    pub fn time<T>(timer: Option<&Arc<Self>>, work: impl FnOnce() -> T) -> T {
        let running = timer.map(|timer| {
            CURRENT.set(Some(Arc::clone(timer)));
            (timer, timer.clock.now(), Running)
        });
        let output = work();
        if let Some((timer, began, _running)) = running {
            let nanos = timer
                .clock
                .now()
                .saturating_duration_since(began)
                .as_nanos();
            timer
                .nanos
                .fetch_add(nanos.try_into().unwrap_or(0), Relaxed);
        }
        output
    }

    /// The time since the last call.
    pub fn take(&self) -> Duration {
        Duration::from_nanos(self.nanos.swap(0, Relaxed))
    }
}

#[test]
fn only_timed_work_counts() {
    let clock = sq_sim::VirtualClock::new();
    let (timer, step) = (
        WorkTimer::new(Arc::new(clock.clone())),
        Duration::from_millis(3),
    );
    let handed_on = WorkTimer::time(Some(&timer), || {
        clock.advance(step);
        WorkTimer::current()
    });
    assert!(WorkTimer::current().is_none());
    WorkTimer::time(None, || clock.advance(step));
    WorkTimer::time(handed_on.as_ref(), || clock.advance(step));
    assert_eq!([timer.take(), timer.take()], [2 * step, Duration::ZERO]);
}
