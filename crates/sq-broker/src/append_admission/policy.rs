//! Decides which connection's produce request starts next, as a pure state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use sq_sim::Instant;
use sq_storage::scheduler::{Baseline, Policy, Slot, Window};

/// At least two requests of the usual maximum size overlap. At most half of a leader's uncommitted bytes are
/// taken, so that small requests never wait for those.
const WINDOW_BYTES: Range<u64> = 1536 << 10..64 << 20;
const INITIAL_WINDOW_BYTES: u64 = 4 << 20;
const GROWTH_PERCENT: u64 = 200;
/// The queueing time that keeps the disks busy.
const QUEUE_TIME: Duration = Duration::from_millis(20);
/// How long the latency of small requests stays a measure of the round trip.
const SMALL_VALID_FOR: Duration = Duration::from_secs(10);
/// A request gives up its room after this many times the target, because its partition may have no leader or quorum.
const OVERDUE_FACTOR: u32 = 8;
const MAX_OVERDUE: Duration = Duration::from_secs(2);
/// This many connections always run, so that one bulk producer or stuck partition delays no other.
const MIN_CONNECTIONS: usize = 2;

#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) connection: u64,
    pub(super) bytes: u64,
}

#[derive(Debug, Default)]
struct Connection {
    running_bytes: u64,
    /// The id of its next request.
    waiting: Option<u64>,
}

#[derive(Debug)]
pub(super) struct AppendPolicy {
    window: Window,
    /// Of requests that had the window to themselves. In a cluster it includes the queues of other leaders.
    baseline: Baseline,
    /// Of small requests. They pass those queues, but not that of their own partition.
    small_baseline: Baseline,
    small_valid_until: Instant,
    last_latency: Duration,
    /// A running request has a slot.
    requests: BTreeMap<u64, (Request, Option<Slot>)>,
    /// Those with a request.
    connections: BTreeMap<u64, Connection>,
    running_connections: usize,
    /// The running bytes of each waiting connection, and the id of its request.
    waiting: BTreeSet<(u64, u64)>,
}

/// Trusts a first sample, because a busy broker may get no second one that ran alone.
fn record(baseline: &mut Baseline, latency: Duration, is_unqueued: bool) {
    let times = if baseline.get().is_zero() { 5 } else { 1 };
    for _ in 0..times {
        baseline.record(latency, is_unqueued);
    }
}

impl AppendPolicy {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            window: Window::new(INITIAL_WINDOW_BYTES, WINDOW_BYTES, now),
            baseline: Baseline::default(),
            small_baseline: Baseline::default(),
            small_valid_until: now,
            last_latency: Duration::ZERO,
            requests: BTreeMap::new(),
            connections: BTreeMap::new(),
            running_connections: 0,
            waiting: BTreeSet::new(),
        }
    }

    pub(super) fn window_bytes(&self) -> u64 {
        self.window.limit()
    }

    pub(super) fn queued(&self) -> usize {
        self.waiting.len()
    }

    /// Records the latency of a request that did not queue.
    pub(super) fn record_small(&mut self, latency: Duration, now: Instant) {
        record(&mut self.small_baseline, latency, true);
        self.small_valid_until = now + SMALL_VALID_FOR;
    }

    fn target(&self, now: Instant) -> Duration {
        let mut round_trip = self.baseline.get();
        if now < self.small_valid_until {
            round_trip = round_trip.min(self.small_baseline.get());
        }
        // Under load, a request waits for the group commit in progress and then for its own.
        2 * round_trip + QUEUE_TIME
    }

    /// Forgets a request. If it was running, returns its slot and whether its latency shows the baseline.
    fn remove(&mut self, id: u64) -> Option<(Slot, bool)> {
        let (request, slot) = self.requests.remove(&id)?;
        self.update(request.connection, |own| match slot {
            Some(_) => own.running_bytes -= request.bytes,
            None => own.waiting = None,
        });
        slot.map(|slot| (slot, self.window.end(slot)))
    }

    /// Changes a connection, and its place among the waiting ones.
    fn update(&mut self, id: u64, change: impl FnOnce(&mut Connection)) {
        let mut connection = self.connections.remove(&id).unwrap_or_default();
        if let Some(request) = connection.waiting {
            self.waiting.remove(&(connection.running_bytes, request));
        }
        self.running_connections -= usize::from(connection.running_bytes > 0);
        change(&mut connection);
        self.running_connections += usize::from(connection.running_bytes > 0);
        if let Some(request) = connection.waiting {
            self.waiting.insert((connection.running_bytes, request));
        }
        if connection.running_bytes > 0 || connection.waiting.is_some() {
            self.connections.insert(id, connection);
        }
    }
}

impl Policy for AppendPolicy {
    type Request = Request;

    fn submit(&mut self, id: u64, request: Request, _: Instant) {
        self.requests.insert(id, (request, None));
        self.update(request.connection, |own| own.waiting = Some(id));
    }

    fn grant(&mut self, now: Instant) -> Option<(u64, u64)> {
        let &(running_bytes, id) = self.waiting.first()?;
        if !self.window.has_room() {
            let slowest = self.target(now).max(self.baseline.get());
            let overdue = (OVERDUE_FACTOR * slowest).max(2 * self.last_latency);
            self.window.expire(overdue.min(MAX_OVERDUE), now);
        }
        if !self.window.has_room() {
            self.window.set_limited();
            if running_bytes > 0 || self.running_connections >= MIN_CONNECTIONS {
                return None;
            }
        }
        let (request, slot) = self.requests.get_mut(&id)?;
        let Request { connection, bytes } = *request;
        *slot = Some(self.window.begin(bytes, now));
        self.update(connection, |own| {
            own.running_bytes += bytes;
            own.waiting = None;
        });
        Some((id, bytes))
    }

    fn complete(&mut self, id: u64, latency: Duration, now: Instant) {
        if let Some((slot, is_unqueued)) = self.remove(id) {
            self.last_latency = latency;
            record(&mut self.baseline, latency, is_unqueued);
            self.window.record(slot, latency, self.target(now));
            self.window.adjust(GROWTH_PERCENT, now);
        }
    }

    fn cancel(&mut self, id: u64) {
        self.remove(id);
    }
}
