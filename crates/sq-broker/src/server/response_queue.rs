//! The queue of a connection's pending responses, in request order.

use std::collections::VecDeque;
use std::task::Poll;

use parking_lot::Mutex;
use sq_sim::FileSystem;

use super::reply::PendingResponse;
use crate::metrics::RequestStart;
use crate::util::budget::MemoryPermit;

/// An answer to come, and what its request holds until then.
pub(super) struct InFlight<F: FileSystem> {
    pub(super) pending: PendingResponse<F>,
    /// Set if metrics are enabled.
    pub(super) start: Option<RequestStart>,
    /// Of the connection's memory, and of the node's for elements.
    pub(super) memory: (MemoryPermit, MemoryPermit),
}

/// The queue between the halves of a connection.
///
/// Only the task that both halves are a part of puts something in or takes it out, so nobody is woken: it polls
/// both again for as long as [`changes`](Self::changes) goes up. A channel would wake the task that is running,
/// which has the scheduler wake another thread for it.
pub(super) struct ResponseQueue<F: FileSystem> {
    capacity: usize,
    state: Mutex<State<F>>,
}

struct State<F: FileSystem> {
    queue: VecDeque<InFlight<F>>,
    is_over: bool,
    changes: u64,
    /// Whether what was taken last is still to be answered.
    is_answering: bool,
}

impl<F: FileSystem> ResponseQueue<F> {
    /// A queue with room for `capacity`.
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            state: Mutex::new(State {
                queue: VecDeque::new(),
                is_over: false,
                changes: 0,
                is_answering: false,
            }),
        }
    }

    /// Goes up with everything that lets one of the halves go on.
    pub(super) fn changes(&self) -> u64 {
        self.state.lock().changes
    }

    /// Waits until there is room for one more.
    pub(super) async fn room(&self) {
        std::future::poll_fn(|_| {
            if self.state.lock().queue.len() < self.capacity {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    /// Puts one at the end.
    pub(super) fn push(&self, pending: InFlight<F>) {
        let mut state = self.state.lock();
        state.queue.push_back(pending);
        state.changes += 1;
    }

    /// Says that there will be no more.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        state.is_over = true;
        state.changes += 1;
    }

    /// Takes the first, once there is one; `None` once there will be no more.
    pub(super) async fn pop(&self) -> Option<InFlight<F>> {
        std::future::poll_fn(|_| {
            let mut state = self.state.lock();
            let first = state.queue.pop_front();
            state.is_answering = first.is_some();
            match first {
                Some(pending) => {
                    state.changes += 1;
                    Poll::Ready(Some(pending))
                }
                None if state.is_over => Poll::Ready(None),
                None => Poll::Pending,
            }
        })
        .await
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().queue.is_empty()
    }

    /// What was taken last is about to be answered: from then on its client may send the next request.
    pub(super) fn answered(&self) {
        self.state.lock().is_answering = false;
    }

    /// Whether nothing is pending at all: neither waits nor is still to be answered.
    pub(super) fn is_settled(&self) -> bool {
        let state = self.state.lock();
        state.queue.is_empty() && !state.is_answering
    }
}
