//! Decides when a request to the bucket has stalled. Its total time has no limit.
//!
//! A request makes progress when its body is taken, when the kernel delivers that, and when any part
//! of its response arrives.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, Instant, SystemClock};

use super::send_queues::{Candidates, Queues};

/// How often a request is checked within one timeout.
const CHECKS: u32 = 6;
/// The range of an upload's timeout, in timeouts. The last bytes wait in buffers that sq cannot see,
/// so each stall doubles it.
const UPLOAD_FACTORS: (u32, u32) = (2, 16);
/// How many times longer a request may wait while the link is busy with other, slow ones.
const CONGESTION_FACTOR: u32 = 4;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out: the bucket neither took nor sent data for {} s", .0.as_secs())]
pub(super) struct Stalled(pub(super) Duration);

/// What the requests of one client share.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) timeout: Duration,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    upload_factor: u32,
    /// When a slow request last made progress.
    congested_at: Option<Instant>,
}

/// The progress of one request.
pub(super) struct Progress {
    link: Arc<Link>,
    began: Instant,
    last: Mutex<Instant>,
}

impl Link {
    pub(super) fn new(timeout: Duration) -> Arc<Self> {
        let state = Mutex::new(State {
            upload_factor: UPLOAD_FACTORS.0,
            congested_at: None,
        });
        Arc::new(Self { timeout, state })
    }

    pub(super) fn begin(self: &Arc<Self>) -> Arc<Progress> {
        let began = SystemClock.now();
        Arc::new(Progress {
            link: Arc::clone(self),
            began,
            last: Mutex::new(began),
        })
    }
}

impl Progress {
    pub(super) fn advance(&self) {
        let now = SystemClock.now();
        *self.last.lock() = now;
        if now >= self.began + self.link.timeout / 3 {
            self.link.state.lock().congested_at = Some(now);
        }
    }

    fn last(&self) -> Instant {
        *self.last.lock()
    }

    /// Awaits one step of the request, which fails after `timeout` without progress.
    pub(super) async fn watch<T>(
        &self,
        timeout: Duration,
        step: impl Future<Output = T>,
    ) -> Result<T, Stalled> {
        tokio::select! {
            biased;
            done = step => {
                self.advance();
                Ok(done)
            }
            stalled = self.stalled(timeout) => Err(stalled),
        }
    }

    /// Awaits the response to a request with a large body. `sample` reads the kernel's queues.
    pub(super) async fn watch_upload<T, S: Future<Output = Queues>>(
        &self,
        upload: impl Future<Output = T>,
        sample: impl Fn() -> S,
    ) -> Result<T, Stalled> {
        let (link, factor) = (&self.link, self.link.state.lock().upload_factor);
        let watched = async {
            let done = tokio::select! {
                biased;
                done = upload => done,
                never = self.follow_queues(sample) => match never {},
            };
            if SystemClock.now() < self.last() + link.timeout {
                link.state.lock().upload_factor = UPLOAD_FACTORS.0;
            }
            done
        };
        let outcome = self.watch(link.timeout * factor, watched).await;
        if outcome.is_err() {
            link.state.lock().upload_factor = UPLOAD_FACTORS.1.min(factor * 2);
        }
        outcome
    }

    async fn follow_queues<S: Future<Output = Queues>>(&self, sample: impl Fn() -> S) -> ! {
        let mut candidates = None::<Candidates>;
        loop {
            let before = self.last();
            SystemClock.sleep(self.link.timeout / CHECKS).await;
            if self.last() != before {
                candidates = None;
                continue;
            }
            let queues = sample().await;
            match &mut candidates {
                None => candidates = Some(Candidates::new(queues)),
                Some(known) => {
                    if known.have_drained(&queues) {
                        self.advance();
                    }
                }
            }
        }
    }

    async fn stalled(&self, timeout: Duration) -> Stalled {
        loop {
            SystemClock.sleep(self.link.timeout / CHECKS).await;
            let (now, congested_at) = (SystemClock.now(), self.link.state.lock().congested_at);
            let is_congested = congested_at.is_some_and(|at| now < at + self.link.timeout);
            let idle = now.saturating_duration_since(self.last());
            if idle >= timeout * if is_congested { CONGESTION_FACTOR } else { 1 } {
                return Stalled(idle);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    async fn pass(seconds: u64) {
        SystemClock.sleep(Duration::from_secs(seconds)).await;
    }

    /// Runs an upload that is answered after `seconds`, with the queue that `queue` gives for each
    /// second. Returns how long it ran, and whether it succeeded.
    async fn upload(link: &Arc<Link>, seconds: u64, queue: impl Fn(u64) -> u64) -> (u64, bool) {
        let progress = link.begin();
        let elapsed = || (SystemClock.now() - progress.began).as_secs();
        let sample = || ready([("a".to_owned(), queue(elapsed()))].into());
        let outcome = progress.watch_upload(pass(seconds), sample).await;
        (elapsed(), outcome.is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_goes_on_for_as_long_as_the_kernel_delivers_it() {
        let draining = |second: u64| (4_u64 << 20).saturating_sub(second << 10);
        assert_eq!(
            upload(&Link::new(TIMEOUT), 4100, draining).await,
            (4100, true)
        );
        let stops = |second: u64| draining(second.min(100));
        assert_eq!(upload(&Link::new(TIMEOUT), 4100, stops).await, (160, false));
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_of_other_uploads_does_not_keep_a_hung_one_alive() {
        let refilled = |second: u64| (4 - second / 5 % 4) << 20;
        let (seconds, is_ok) = upload(&Link::new(TIMEOUT), 4100, refilled).await;
        assert!(!is_ok && seconds < 90, "{seconds}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_behind_hidden_buffers_gets_more_time_after_each_stall() {
        let link = Link::new(TIMEOUT);
        for expected in [(60, false), (120, false), (200, true), (200, true)] {
            assert_eq!(upload(&link, 200, |_| 0).await, expected);
        }
        assert_eq!(upload(&link, 1, |_| 0).await, (1, true));
        for seconds in [60, 120, 240, 480, 480] {
            assert_eq!(upload(&link, 9999, |_| 0).await, (seconds, false));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_longer_beside_a_slow_download_but_not_forever() {
        let link = Link::new(TIMEOUT);
        let hang = async || link.begin().watch(TIMEOUT, pending::<()>()).await;
        assert_eq!(hang().await, Err(Stalled(TIMEOUT)));
        let download = async {
            let progress = link.begin();
            for _ in 0..100 {
                progress.watch(TIMEOUT, pass(20)).await.unwrap();
            }
        };
        let (outcome, ()) = tokio::join!(hang(), download);
        assert_eq!(outcome, Err(Stalled(TIMEOUT * CONGESTION_FACTOR)));
    }
}
