//! Limits the copies that run at once, and their common rate.
//!
//! Each copy takes a share of the window as large as its segment, which bounds their memory. One
//! takes the whole window if its size is unknown, or if the disk has little room: heartbeats name
//! only one copy, and each measures the disk without regard to the others.
//!
//! A small copy consists mostly of syncs, which the I/O scheduler cannot time. One that restores no lost
//! replica is therefore *paced* beside appends: few run at once, and each rests before it frees its share.

use std::sync::Arc;
use std::time::Duration;

use sq_sim::task::timeout;
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore};

use crate::context::Context;
use crate::model::usage::{Headroom, Usage};

const WINDOW_BYTES: u32 = 8 << 20;
const MAX_COPIES: u32 = 64;
/// Covers the copies that ran during a measurement, and those admitted before the next.
const AMPLE_ROOM_BYTES: u64 = 4 * WINDOW_BYTES as u64;
/// A copy that reads nothing for this long leaves the window to the others.
const HUNG_AFTER: Duration = Duration::from_secs(30);
/// Further hung copies keep their shares, since each holds a thread and a buffer.
const MAX_HUNG: usize = 8;
/// Shorter pauses are added up, because the timer would lengthen each.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PACED_BYTES: u64 = 1 << 20;
const MAX_PACED_COPIES: u32 = 2;
/// The rest after a paced copy, as a multiple of its duration.
const REST: u32 = 3;
/// The duration includes the pauses of a rate limit, which need no further rest.
const MAX_REST: Duration = Duration::from_millis(60);

#[derive(Debug)]
pub(super) struct Window {
    shares: Arc<Semaphore>,
    /// The last measurement of the disk, and the bytes that may still be admitted by it.
    measured: Mutex<(Usage, u32)>,
    /// When the rate limit has allowed all that was read so far.
    paced_until: Mutex<Duration>,
    hung: Semaphore,
}

/// A part of the window, until it is dropped.
#[derive(Debug, Default)]
pub(super) struct Share {
    permit: Option<OwnedSemaphorePermit>,
    is_paced: bool,
}

impl Share {
    fn bytes(&self) -> u32 {
        let permit = self.permit.as_ref();
        let bytes = permit.map_or(0, OwnedSemaphorePermit::num_permits);
        u32::try_from(bytes).unwrap_or(WINDOW_BYTES)
    }

    /// How long to keep the share after a copy that `took` this long.
    pub(super) fn rest_after(&self, took: Duration) -> Option<Duration> {
        self.is_paced.then(|| (took * REST).min(MAX_REST))
    }

    pub(super) fn is_whole(&self) -> bool {
        self.bytes() == WINDOW_BYTES
    }

    pub(super) fn fraction(&self) -> f64 {
        f64::from(self.bytes()) / f64::from(WINDOW_BYTES)
    }
}

/// Under a low `rate` the window holds a second of copying, so that urgent copies end first.
fn share_bytes(bytes: Option<u64>, rate: u64) -> u32 {
    let window = u64::from(WINDOW_BYTES);
    let share = bytes.map_or(window, |bytes| {
        bytes.min(window) * window / rate.clamp(1, window)
    });
    u32::try_from(share)
        .unwrap_or(u32::MAX)
        .clamp(WINDOW_BYTES / MAX_COPIES, WINDOW_BYTES)
}

impl Window {
    pub(super) fn new() -> Self {
        Self {
            shares: Arc::new(Semaphore::new(WINDOW_BYTES as usize)),
            measured: Mutex::default(),
            paced_until: Mutex::default(),
            hung: Semaphore::new(MAX_HUNG),
        }
    }

    /// Waits until the copy of a segment of `bytes` may begin. Calls are served in order.
    pub(super) async fn admit(
        &self,
        bytes: Option<u64>,
        rate: u64,
        headroom: Headroom,
        yields_to_appends: bool,
        measure: impl Future<Output = Usage>,
    ) -> Share {
        let (usage, credit) = &mut *self.measured.lock().await;
        let mut share = share_bytes(bytes, rate);
        let is_paced = yields_to_appends && bytes.is_some_and(|bytes| bytes <= MAX_PACED_BYTES);
        if is_paced {
            share = share.max(WINDOW_BYTES / MAX_PACED_COPIES);
        }
        let is_idle = self.shares.available_permits() == WINDOW_BYTES as usize;
        if share < WINDOW_BYTES && (is_idle || *credit < share) {
            // A copy that has the whole window could use up the room after the measurement.
            drop(self.shares.acquire().await);
            (*usage, *credit) = (measure.await, WINDOW_BYTES);
        }
        if usage.room(headroom) < AMPLE_ROOM_BYTES {
            share = WINDOW_BYTES;
        }
        *credit = credit.saturating_sub(share);
        let permit = Arc::clone(&self.shares).acquire_many_owned(share).await;
        Share {
            permit: permit.ok(),
            is_paced,
        }
    }

    /// Waits until the rate allows `bytes` more.
    pub(super) async fn pace(&self, context: &Context, bytes: u64, rate: impl FnOnce() -> u64) {
        let mut until = self.paced_until.lock().await;
        let now = context.node.now();
        *until = now.max(*until) + Duration::from_nanos(bytes * 1_000_000_000 / rate().max(1));
        let pause = until.saturating_sub(now);
        if pause >= MIN_PAUSE {
            context.clock.sleep(pause).await;
        }
    }

    /// Returns once a copy has stopped reporting `progress`, with a permit to go on without a share.
    pub(super) async fn until_hung(&self, context: &Context, progress: &Notify) -> impl Send {
        let is_pacing = || self.paced_until.try_lock().is_err();
        while timeout(&*context.clock, HUNG_AFTER, progress.notified())
            .await
            .is_some()
            || is_pacing()
        {}
        self.hung.acquire().await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn copies_run_together_only_within_memory_rate_and_room() {
        let admitted = |bytes, rate, free_mib: u64| {
            let (window, mut usage) = (Window::new(), Usage::default());
            usage.set_space(1000 << 20, free_mib << 20);
            let admit = || window.admit(bytes, rate, Headroom::Repair, false, async { usage });
            let shares: Vec<_> = std::iter::from_fn(|| admit().now_or_never()).collect();
            shares.len()
        };
        assert_eq!(admitted(Some(100), u64::MAX, 500), 64);
        assert_eq!(admitted(Some(1 << 20), u64::MAX, 500), 8);
        assert_eq!(admitted(Some(u64::MAX), u64::MAX, 500), 1);
        assert_eq!(admitted(None, u64::MAX, 500), 1);
        assert_eq!(admitted(Some(512), 1024, 500), 2);
        assert_eq!(admitted(Some(100), u64::MAX, 170), 1);
    }

    #[test]
    fn only_small_copies_are_paced() {
        let rests_ms = |bytes, took_ms| {
            let window = Window::new();
            let mut usage = Usage::default();
            usage.set_space(1000 << 20, 500 << 20);
            let admit = || window.admit(bytes, u64::MAX, Headroom::Move, true, async { usage });
            let shares: Vec<_> = std::iter::from_fn(|| admit().now_or_never()).collect();
            let took = Duration::from_millis(took_ms);
            let rest_ms = |share: &Share| share.rest_after(took).map(|rest| rest.as_millis());
            shares.iter().map(rest_ms).collect::<Vec<_>>()
        };
        assert_eq!(rests_ms(Some(100), 10), [Some(30); 2]);
        assert_eq!(rests_ms(Some(100), 1000), [Some(60); 2]);
        assert_eq!(rests_ms(Some(2 << 20), 10), [None; 4]);
        assert_eq!(rests_ms(None, 10), [None]);
    }
}
