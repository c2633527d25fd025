//! The queue of a connection's pending responses, in request order.

use std::collections::VecDeque;
use std::task::Poll;

use parking_lot::Mutex;
use sq_util::budget::MemoryPermit;
use sq_util::request_memory::SMALL_BYTES;

use super::listing::Repeatable;
use super::reply::PendingResponse;
use crate::metrics::RequestStart;

/// A pending response and the memory that its request holds.
pub(super) struct InFlight {
    pub(super) pending: PendingResponse,
    /// Set if metrics are enabled.
    pub(super) start: Option<RequestStart>,
    pub(super) listing: Option<Repeatable>,
    pub(super) memory: RequestPermits,
}

/// The memory that the connection holds for one request.
pub(super) struct RequestPermits {
    /// From the connection's budget.
    pub(super) own: MemoryPermit,
    /// From the node's pools.
    pub(super) bytes: MemoryPermit,
    pub(super) elements: MemoryPermit,
}

impl RequestPermits {
    /// Releases all but what covers a large response, which repeats names and elements of its request.
    pub(super) fn keep_for(mut self, response_bytes: usize) -> Option<Self> {
        if response_bytes <= SMALL_BYTES {
            return None;
        }
        self.own = MemoryPermit::nothing();
        self.bytes.shrink_to(response_bytes);
        self.elements.shrink_to(response_bytes - self.bytes.bytes());
        (self.bytes.bytes() + self.elements.bytes() > 0).then_some(self)
    }
}

/// The queue between a connection's reader and writer.
///
/// Both run in one task, so the queue uses no wakers: the task polls both again while [`changes`](Self::changes)
/// increases. A channel would wake the running task, which makes the scheduler wake another thread.
pub(super) struct ResponseQueue {
    capacity: usize,
    state: Mutex<State>,
}

struct State {
    queue: VecDeque<InFlight>,
    is_over: bool,
    changes: u64,
    /// Whether the last popped request is still unanswered.
    is_answering: bool,
}

impl ResponseQueue {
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

    /// A counter that increases whenever the reader or writer may be able to make progress.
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

    pub(super) fn push(&self, pending: InFlight) {
        let mut state = self.state.lock();
        state.queue.push_back(pending);
        state.changes += 1;
    }

    /// Closes the queue.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        state.is_over = true;
        state.changes += 1;
    }

    /// Waits for the next entry. Returns `None` once the queue is closed and empty.
    pub(super) async fn pop(&self) -> Option<InFlight> {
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

    /// Whether there is a next response, and it is [passive](PendingResponse::is_passive).
    pub(super) fn is_next_passive(&self) -> bool {
        let state = self.state.lock();
        let next = state.queue.front();
        next.is_some_and(|next| next.listing.is_none() && next.pending.is_passive())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().queue.is_empty()
    }

    /// Marks the last popped request as answered. Call it before the write, after which the client
    /// may send its next request.
    pub(super) fn answered(&self) {
        self.state.lock().is_answering = false;
    }

    /// Waits until [`is_settled`](Self::is_settled). The reader is polled after each turn of the writer.
    pub(super) async fn settled(&self) {
        let poll = || {
            if self.is_settled() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        };
        std::future::poll_fn(|_| poll()).await;
    }

    /// Whether no request is queued or unanswered.
    pub(super) fn is_settled(&self) -> bool {
        let state = self.state.lock();
        state.queue.is_empty() && !state.is_answering
    }
}
