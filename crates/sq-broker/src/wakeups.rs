//! Spares a connection the polls and timers that each request would otherwise repeat.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{AcqRel, Release};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use sq_sim::task::{Boxed, boxed};
use sq_sim::{Clock, Instant};

/// One of several futures of a task. It is polled only after its own waker was called.
pub(crate) struct WhenWoken<F> {
    future: F,
    flag: Arc<Flag>,
    waker: Waker,
}

#[derive(Default)]
struct Flag {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Release);
        self.task.wake();
    }
}

impl<F> WhenWoken<F> {
    pub(crate) fn new(future: F) -> Self {
        let flag = Arc::<Flag>::default();
        let waker = Arc::clone(&flag).into();
        let new = Self {
            future,
            flag,
            waker,
        };
        new.set_woken();
        new
    }

    /// For the task itself, which is about to poll it.
    pub(crate) fn set_woken(&self) {
        self.flag.is_woken.store(true, Release);
    }
}

impl<F: Future + Unpin> Future for WhenWoken<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.get_mut();
        this.flag.task.register(context.waker());
        if !this.flag.is_woken.swap(false, AcqRel) {
            return Poll::Pending;
        }
        Pin::new(&mut this.future).poll(&mut Context::from_waker(&this.waker))
    }
}

/// For waits that follow one another, and mostly end before their deadlines. A later deadline keeps the timer of an
/// earlier one, and sets its own only if that fires. Only one task waits at a time.
#[derive(Default)]
pub(crate) struct SharedTimer(Mutex<Option<(Instant, WhenWoken<Boxed<'static>>)>>);

impl SharedTimer {
    pub(crate) async fn sleep_until(&self, clock: &Arc<dyn Clock>, deadline: Instant) {
        poll_fn(|context| {
            let timer = &mut *self.0.lock();
            loop {
                if let Some((fires_at, sleep)) = timer.as_mut().filter(|(at, _)| *at <= deadline) {
                    ready!(Pin::new(sleep).poll(context));
                    let is_over = *fires_at == deadline;
                    *timer = None;
                    if is_over {
                        return Poll::Ready(());
                    }
                }
                let left = deadline.saturating_duration_since(clock.now());
                if left.is_zero() {
                    return Poll::Ready(());
                }
                let clock = Arc::clone(clock);
                let sleep = boxed(async move { clock.sleep(left).await });
                *timer = Some((deadline, WhenWoken::new(sleep)));
            }
        })
        .await;
    }
}

impl std::fmt::Debug for SharedTimer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedTimer")
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::Ordering::Relaxed;
    use std::time::Duration;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use sq_sim::VirtualClock;

    use super::*;

    /// Polls in a task whose wake-ups set `task`.
    fn poll_in(task: &Arc<Flag>, future: &mut (impl Future + Unpin)) -> bool {
        let waker = Arc::clone(task).into();
        let polled = Pin::new(future).poll(&mut Context::from_waker(&waker));
        polled.is_ready()
    }

    #[test]
    fn a_future_is_polled_only_after_its_own_wake_up() {
        let (polls, task) = (Mutex::new(Vec::new()), Arc::<Flag>::default());
        let mut future = WhenWoken::new(poll_fn(|context| {
            polls.lock().push(context.waker().clone());
            Poll::<()>::Pending
        }));
        for round in 1..4 {
            assert!(!poll_in(&task, &mut future) && !poll_in(&task, &mut future));
            assert!(polls.lock().len() == round && !task.is_woken.load(Relaxed));
            polls.lock()[0].wake_by_ref();
            assert!(task.is_woken.swap(false, Relaxed));
        }
    }

    #[test]
    fn later_deadlines_share_a_timer_and_none_ends_early_or_late() {
        let (virtual_clock, mut rng) = (VirtualClock::new(), StdRng::seed_from_u64(1));
        let clock: Arc<dyn Clock> = Arc::new(virtual_clock.clone());
        let (timer, ms) = (SharedTimer::default(), Duration::from_millis);
        let fires_at = || timer.0.lock().as_ref().map(|(at, _)| *at);
        let mut shared = 0;
        for _ in 0..500 {
            let (deadline, task) = (clock.now() + ms(rng.random_range(0..9)), Arc::default());
            let mut sleep = pin!(timer.sleep_until(&clock, deadline));
            let mut is_over = poll_in(&task, &mut sleep);
            shared += usize::from(!is_over && fires_at() < Some(deadline));
            for _ in 0..rng.random_range(0..6) {
                assert_eq!(is_over, clock.now() >= deadline);
                virtual_clock.advance(ms(1));
                is_over =
                    is_over || task.is_woken.swap(false, Relaxed) && poll_in(&task, &mut sleep);
            }
        }
        assert!(shared > 50, "{shared}");
    }
}
