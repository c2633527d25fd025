//! Runs a [`Policy`] on a clock, and wakes the operations that it grants.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use smallvec::SmallVec;
use sq_sim::task::{Backoff, timeout};
use sq_sim::{Clock, Instant};

/// How often a waiter lets the policy look for operations that hang, since those cause no event.
const CHECKS: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Decides when operations run. It reads no clock.
pub trait Policy: Debug + Send + 'static {
    /// What an operation asks for.
    type Request;

    /// Queues an operation. Ids increase.
    fn submit(&mut self, id: u64, request: Self::Request, now: Instant);

    /// The next operation that may run, with the bytes that it may transfer.
    fn grant(&mut self, now: Instant) -> Option<(u64, u64)>;

    /// Ends a grant that took `latency`. An operation that has bytes left is queued again.
    fn complete(&mut self, id: u64, latency: Duration, now: Instant);

    /// Forgets an operation, whether it is queued, running or complete.
    fn cancel(&mut self, id: u64);
}

/// A [`Policy`] and its waiters.
#[derive(Debug)]
pub struct Gate<P> {
    clock: Arc<dyn Clock>,
    state: Mutex<State<P>>,
}

#[derive(Debug)]
struct State<P> {
    policy: P,
    next_id: u64,
    /// The grants that their operations have not seen yet.
    granted: BTreeMap<u64, u64>,
    wakers: BTreeMap<u64, Waker>,
}

impl<P: Policy> Gate<P> {
    /// A gate without operations.
    pub fn new(policy: P, clock: Arc<dyn Clock>) -> Arc<Self> {
        let state = Mutex::new(State {
            policy,
            next_id: 0,
            granted: BTreeMap::new(),
            wakers: BTreeMap::new(),
        });
        Arc::new(Self { clock, state })
    }

    /// Queues an operation until the ticket is dropped.
    pub fn submit(self: &Arc<Self>, request: P::Request) -> Ticket<P> {
        self.update(|state, now| {
            state.next_id += 1;
            state.policy.submit(state.next_id, request, now);
            Ticket {
                gate: Arc::clone(self),
                id: state.next_id,
                since: now,
            }
        })
    }

    /// Reads or informs the policy.
    pub fn with_policy<T>(&self, visit: impl FnOnce(&mut P, Instant) -> T) -> T {
        visit(&mut self.state.lock().policy, self.clock.now())
    }

    fn update<T>(&self, change: impl FnOnce(&mut State<P>, Instant) -> T) -> T {
        let mut woken = SmallVec::<Waker, 4>::new();
        let mut state = self.state.lock();
        let now = self.clock.now();
        let result = change(&mut state, now);
        while let Some((id, bytes)) = state.policy.grant(now) {
            state.granted.insert(id, bytes);
            woken.extend(state.wakers.remove(&id));
        }
        drop(state);
        woken.into_iter().for_each(Waker::wake);
        result
    }
}

/// An operation at a [`Gate`].
#[derive(Debug)]
pub struct Ticket<P: Policy> {
    gate: Arc<Gate<P>>,
    id: u64,
    /// The start of the current wait or grant.
    since: Instant,
}

impl<P: Policy> Ticket<P> {
    /// Waits for a grant. Returns its bytes, and the time that the operation was queued.
    pub async fn wait(&mut self) -> (u64, Duration) {
        let granted = self.gate.state.lock().granted.remove(&self.id);
        let bytes = match granted {
            Some(bytes) => bytes,
            None => Box::pin(self.sleep_until_granted()).await,
        };
        let now = self.gate.clock.now();
        let queued_at = std::mem::replace(&mut self.since, now);
        (bytes, granted.map_or(now - queued_at, |_| Duration::ZERO))
    }

    async fn sleep_until_granted(&self) -> u64 {
        let mut checks = CHECKS;
        loop {
            let granted = poll_fn(|context| {
                let mut state = self.gate.state.lock();
                if let Some(bytes) = state.granted.remove(&self.id) {
                    return Poll::Ready(bytes);
                }
                state.wakers.insert(self.id, context.waker().clone());
                Poll::Pending
            });
            match timeout(&*self.gate.clock, checks.next_delay(), granted).await {
                Some(bytes) => return bytes,
                None => self.gate.update(|_, _| ()),
            }
        }
    }

    /// Ends the grant. Returns how long it took.
    pub fn complete(&mut self) -> Duration {
        self.gate.update(|state, now| {
            let latency = now - std::mem::replace(&mut self.since, now);
            state.policy.complete(self.id, latency, now);
            latency
        })
    }
}

impl<P: Policy> Drop for Ticket<P> {
    fn drop(&mut self) {
        self.gate.update(|state, _| {
            state.granted.remove(&self.id);
            state.wakers.remove(&self.id);
            state.policy.cancel(self.id);
        });
    }
}
