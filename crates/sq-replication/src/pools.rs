//! Admits per-partition work as fast as it completes.
//!
//! Thousands of partitions may need a replica or an election at once. Started together, all would
//! finish late and time out. So they queue on their leader, where no time limit applies.
//!
//! Invariant: a queue always moves. Work that hangs gives up its permit, and goes on without one.
//!
//! Rules:
//! - Time in a queue never counts toward a time limit. Work that every partition may need at once takes a permit here.
//!   Checked by `queued_first_appends_have_no_time_limit` and `queued_failure_rolls_cause_no_resignation`.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use sq_sim::task::timeout;
use sq_sim::{Clock, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Enough to fill the group commits of the disks and the metadata log.
pub(crate) const PERMITS: usize = 256;
/// Planned changes share the disks and threads with the clients, who must not notice them.
const DEPARTURE_PERMITS: usize = 8;
const MOVE_PERMITS: usize = 4;
/// A roll without files mostly waits for round trips. While those are slow, another one starts at this interval.
const EXTRA_MOVE_AFTER: Duration = Duration::from_millis(4);
const EXTRA_MOVE_PERMITS: usize = 64;
/// A stopping broker waits twice as long at most. A failover of what is left would cost clients more than haste.
const HURRY_AFTER: Duration = Duration::from_secs(20);
/// Work counts as hung once it has run for this long, and none in its pool has finished meanwhile.
const LEASE: Duration = Duration::from_secs(2);
/// Even while others finish, or a single permit might be left to serve the whole queue.
const LONGEST_LEASE: Duration = Duration::from_secs(8);

/// Separate, so that no kind of work waits for another.
#[derive(Debug)]
pub(crate) struct Pools {
    pub(crate) first_appends: Arc<Pool>,
    pub(crate) large_first_appends: Arc<Pool>,
    pub(crate) failure_rolls: Arc<Pool>,
    pub(crate) elections: Arc<Pool>,
    /// A partition whose replicas are all down retries for ever.
    pub(crate) repeated_elections: Arc<Pool>,
    /// Handovers and rolls that take a partition off a broker that is stopping or unfit.
    pub(crate) departures: Arc<Pool>,
    /// The same for idle partitions, behind which none in use should wait.
    pub(crate) idle_departures: Arc<Pool>,
    /// Those of either kind that have waited too long while a broker stops.
    late_departures: Arc<Pool>,
    /// Those that only improve the placement.
    pub(crate) moves: Arc<Pool>,
    /// Rolls that add a replica without its files, if `moves` is slow. Its turn is held by the first that waits.
    extra_moves: Arc<Pool>,
    extra_turn: Arc<tokio::sync::Mutex<()>>,
}

impl Pools {
    pub(crate) fn new(clock: &Arc<dyn Clock>) -> Self {
        Self {
            first_appends: Pool::new(clock, PERMITS),
            large_first_appends: Pool::new(clock, PERMITS),
            failure_rolls: Pool::new(clock, PERMITS),
            elections: Pool::new(clock, PERMITS),
            repeated_elections: Pool::new(clock, PERMITS),
            departures: Pool::new(clock, DEPARTURE_PERMITS),
            idle_departures: Pool::new(clock, DEPARTURE_PERMITS),
            late_departures: Pool::new(clock, PERMITS),
            moves: Pool::new(clock, MOVE_PERMITS),
            extra_moves: Pool::new(clock, EXTRA_MOVE_PERMITS),
            extra_turn: Arc::default(),
        }
    }

    /// Requests a permit of `pool` for a change that a stopping broker waits for.
    pub(crate) fn request_before_exit(&self, pool: &Arc<Pool>, is_urgent: bool) -> Slot {
        let (pool, late) = (Arc::clone(pool), Arc::clone(&self.late_departures));
        Slot::awaiting(async move {
            match timeout(&*late.clock, HURRY_AFTER, pool.acquire(is_urgent)).await {
                Some(permit) => permit,
                None => late.acquire(is_urgent).await,
            }
        })
    }

    /// Requests a permit for a roll that only updates the metadata, and that a restarted broker's readiness waits for.
    pub(crate) fn request_staged_roll(&self, is_urgent: bool) -> Slot {
        let (pool, extra) = (Arc::clone(&self.moves), Arc::clone(&self.extra_moves));
        let turn = Arc::clone(&self.extra_turn);
        Slot::awaiting(async move {
            let _turn = OptionFuture::from((!is_urgent).then(|| turn.lock())).await;
            match timeout(&*extra.clock, EXTRA_MOVE_AFTER, pool.acquire(is_urgent)).await {
                Some(permit) => permit,
                None => extra.acquire(is_urgent).await,
            }
        })
    }

    /// The numbers of waiting first appends, failure rolls and elections.
    pub(crate) fn queued(&self) -> [usize; 3] {
        let elections = self.elections.queued() + self.repeated_elections.queued();
        [
            self.first_appends.queued() + self.large_first_appends.queued(),
            self.failure_rolls.queued(),
            elections,
        ]
    }
}

#[derive(Debug)]
pub(crate) struct Pool {
    clock: Arc<dyn Clock>,
    pub(crate) permits: Arc<Semaphore>,
    finished_at: Mutex<Instant>,
    /// Each waiter holds a reference.
    waiters: Arc<()>,
}

impl Pool {
    fn new(clock: &Arc<dyn Clock>, permits: usize) -> Arc<Self> {
        Arc::new(Self {
            clock: Arc::clone(clock),
            permits: Arc::new(Semaphore::new(permits)),
            finished_at: Mutex::new(clock.now()),
            waiters: Arc::default(),
        })
    }

    fn queued(&self) -> usize {
        Arc::strong_count(&self.waiters) - 1
    }

    /// Waits for a permit in arrival order, unless the work `is_urgent`.
    pub(crate) async fn acquire(self: Arc<Self>, is_urgent: bool) -> Permit {
        let _waiter = Arc::clone(&self.waiters);
        let slot = if is_urgent {
            None
        } else {
            Arc::clone(&self.permits).acquire_owned().await.ok()
        };
        Permit {
            slot,
            granted_at: self.clock.now(),
            pool: self,
        }
    }
}

pub(crate) struct Permit {
    pool: Arc<Pool>,
    granted_at: Instant,
    slot: Option<OwnedSemaphorePermit>,
}

impl Permit {
    /// Lets other work start if this has hung. Returns when to check again.
    pub(crate) fn release_if_hung(&mut self) -> Option<Duration> {
        let since = self.granted_at.max(*self.pool.finished_at.lock());
        let left = (since + LEASE).min(self.granted_at + LONGEST_LEASE) - self.pool.clock.now();
        self.slot.take_if(|_| left.is_zero());
        self.slot.as_ref().map(|_| left)
    }

    pub(crate) fn finish(self) {
        // Other work frees no permit, so it does not move the queue.
        if self.slot.is_some() {
            *self.pool.finished_at.lock() = self.pool.clock.now();
        }
    }

    pub(crate) async fn run<T>(mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        while let Some(left) = self.release_if_hung() {
            if let Some(output) = timeout(&*self.pool.clock, left, &mut work).await {
                self.finish();
                return output;
            }
        }
        work.await
    }
}

/// A leader's place in a pool.
#[derive(Default)]
pub(crate) enum Slot {
    #[default]
    None,
    Queued(BoxFuture<'static, Permit>),
    Admitted(Permit),
}

impl Slot {
    pub(crate) fn request(pool: &Arc<Pool>, is_urgent: bool) -> Self {
        Self::awaiting(Arc::clone(pool).acquire(is_urgent))
    }

    fn awaiting(permit: impl Future<Output = Permit> + Send + 'static) -> Self {
        let mut permit = permit.boxed();
        match (&mut permit).now_or_never() {
            Some(permit) => Self::Admitted(permit),
            None => Self::Queued(permit),
        }
    }

    /// Completes when a queued request is admitted. Cancel safe.
    pub(crate) async fn admitted(&mut self) {
        let Self::Queued(permit) = self else {
            return pending().await;
        };
        *self = Self::Admitted(permit.await);
    }

    pub(crate) fn finish(&mut self) {
        if let Self::Admitted(permit) = std::mem::take(self) {
            permit.finish();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use sq_sim::SystemClock;

    use super::*;

    /// Queues work of these lengths for two permits. Returns the second in which each began.
    async fn starts(seconds: &[u64], urgent: Option<usize>) -> Vec<u64> {
        let pool = Pool::new(&(Arc::new(SystemClock) as Arc<dyn Clock>), 2);
        let zero = SystemClock.now();
        join_all(seconds.iter().enumerate().map(async |(n, seconds)| {
            let permit = Arc::clone(&pool).acquire(urgent == Some(n)).await;
            let began = SystemClock.now() - zero;
            let work = SystemClock.sleep(Duration::from_secs(*seconds));
            permit.run(work).await;
            began.as_secs()
        }))
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn work_starts_as_fast_as_it_completes() {
        assert_eq!(starts(&[9, 1, 1, 1, 1], None).await, [0, 0, 1, 2, 3]);
        assert_eq!(starts(&[1, 1, 1, 1], Some(3)).await, [0, 0, 1, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_queue_hurries_before_a_broker_exits() {
        let pools = Pools::new(&(Arc::new(SystemClock) as Arc<dyn Clock>));
        let zero = SystemClock.now();
        let depart = async |_| {
            let mut slot = pools.request_before_exit(&pools.departures, false);
            if matches!(slot, Slot::Queued(_)) {
                slot.admitted().await;
            }
            let began = SystemClock.now() - zero;
            SystemClock.sleep(Duration::from_millis(900)).await;
            slot.finish();
            began
        };
        let starts = join_all((0..400).map(depart)).await;
        let in_turn = starts.iter().filter(|began| **began < HURRY_AFTER).count();
        assert_eq!(in_turn, 23 * DEPARTURE_PERMITS);
        assert_eq!(starts.last(), Some(&HURRY_AFTER));
    }

    #[tokio::test(start_paused = true)]
    async fn work_that_hangs_gives_up_its_permit() {
        assert_eq!(starts(&[99, 99, 1, 1, 1], None).await, [0, 0, 2, 2, 3]);
        let one_hung = [&[99][..], &[1; 10]].concat();
        assert_eq!(starts(&one_hung, None).await[8..], [7, 8, 8]);
    }
}
