//! Admits produce requests fairly among connections, and only as many as keep the disks busy.
//!
//! 1. A **connection** with little in flight starts its next request at once.
//! 2. Any other request waits until the broker's window has room. The connection with the fewest
//!    uncommitted bytes goes first, and reads nothing more meanwhile.
//! 3. A request leaves the window once its batches are committed or refused. Its latency adjusts the window.
//!
//! So a bulk producer's backlog stays in its own socket, and not ahead of others in the leader's
//! memory, on the links between brokers or in the journal.

mod policy;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use prometheus_client::metrics::counter::ConstCounter;
use sq_sim::{Clock, Instant};
use sq_storage::scheduler::{Gate, Ticket};
use sq_util::request_memory::SMALL_BYTES;

use self::policy::{AppendPolicy, Request};
use crate::metrics::{Exposition, micros};

/// Only some small requests are timed, because that takes the broker's lock.
const TIMED_ONE_IN: u64 = 8;

/// The broker's window.
#[derive(Debug)]
pub(crate) struct AppendAdmission {
    gate: Arc<Gate<AppendPolicy>>,
    connections: AtomicU64,
    wait_micros: AtomicU64,
}

/// One connection's requests.
#[derive(Debug)]
pub(crate) struct Producer {
    id: u64,
    /// Of the requests that did not queue.
    unqueued_bytes: Arc<AtomicUsize>,
    unqueued_requests: AtomicU64,
}

/// An admitted request. Dropping it tells that its batches are committed or refused.
#[derive(Debug)]
pub(crate) struct Admitted(Place);

#[derive(Debug)]
enum Place {
    Unqueued {
        connection_bytes: Arc<AtomicUsize>,
        bytes: usize,
        /// Its start, if it is timed.
        timed: Option<(Arc<Gate<AppendPolicy>>, Instant)>,
    },
    Window(Ticket<AppendPolicy>),
}

impl AppendAdmission {
    pub(crate) fn new(clock: &Arc<dyn Clock>) -> Self {
        Self {
            gate: Gate::new(AppendPolicy::new(clock.now()), Arc::clone(clock)),
            connections: AtomicU64::new(0),
            wait_micros: AtomicU64::new(0),
        }
    }

    pub(crate) fn producer(&self) -> Producer {
        Producer {
            id: self.connections.fetch_add(1, Relaxed),
            unqueued_bytes: Arc::default(),
            unqueued_requests: AtomicU64::new(0),
        }
    }

    /// Waits until a request of `bytes` may start. A producer waits for one request at a time.
    pub(crate) async fn admit(&self, producer: &Producer, bytes: usize) -> Admitted {
        let unqueued = &producer.unqueued_bytes;
        if unqueued.load(Relaxed) + bytes <= SMALL_BYTES {
            unqueued.fetch_add(bytes, Relaxed);
            let number = producer.unqueued_requests.fetch_add(1, Relaxed);
            let start = || (Arc::clone(&self.gate), self.gate.with_policy(|_, now| now));
            return Admitted(Place::Unqueued {
                connection_bytes: Arc::clone(unqueued),
                bytes,
                timed: number.is_multiple_of(TIMED_ONE_IN).then(start),
            });
        }
        let mut ticket = self.gate.submit(Request {
            connection: producer.id,
            bytes: bytes as u64,
        });
        let (_, wait) = ticket.wait().await;
        self.wait_micros.fetch_add(micros(wait), Relaxed);
        Admitted(Place::Window(ticket))
    }

    pub(crate) fn export(&self, out: &mut Exposition) {
        let read = |policy: &mut AppendPolicy, _| (policy.window_bytes(), policy.queued());
        let (window_bytes, queued) = self.gate.with_policy(read);
        out.gauge(
            "produce_admission_window_bytes",
            "The limit on large produce requests in flight",
            window_bytes,
        );
        out.gauge(
            "produce_admission_queued",
            "Connections whose next produce request waits",
            queued,
        );
        let wait = std::time::Duration::from_micros(self.wait_micros.load(Relaxed));
        out.metric(
            "produce_admission_wait_seconds",
            "Time that produce requests waited",
            ConstCounter::new(wait.as_secs_f64()),
        );
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        match &mut self.0 {
            Place::Unqueued {
                connection_bytes,
                bytes,
                timed,
            } => {
                connection_bytes.fetch_sub(*bytes, Relaxed);
                if let Some((gate, began)) = timed {
                    gate.with_policy(|policy, now| policy.record_small(now - *began, now));
                }
            }
            Place::Window(ticket) => _ = ticket.complete(),
        }
    }
}
