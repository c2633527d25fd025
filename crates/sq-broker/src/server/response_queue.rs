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
/// Both run in one task, so the queue uses no wakers: the task asks whether either [may go on](Self::take_reader_turn).
/// A channel would wake the running task.
pub(super) struct ResponseQueue {
    capacity: usize,
    state: Mutex<State>,
}

struct State {
    queue: VecDeque<InFlight>,
    is_over: bool,
    reader: Wait,
    writer: Wait,
    /// Whether the last popped request is still unanswered.
    is_answering: bool,
}

/// Whether the reader or the writer waits for the other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wait {
    None,
    Begun,
    Over,
}

impl Wait {
    fn end(&mut self) {
        if *self == Self::Begun {
            *self = Self::Over;
        }
    }

    fn take_turn(&mut self) -> bool {
        let is_over = *self == Self::Over;
        if is_over {
            *self = Self::None;
        }
        is_over
    }
}

impl State {
    fn is_settled(&self) -> bool {
        self.queue.is_empty() && !self.is_answering
    }
}

impl ResponseQueue {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            state: Mutex::new(State {
                queue: VecDeque::new(),
                is_over: false,
                reader: Wait::None,
                writer: Wait::None,
                is_answering: false,
            }),
        }
    }

    /// Whether the reader must be polled again.
    pub(super) fn take_reader_turn(&self) -> bool {
        self.state.lock().reader.take_turn()
    }

    pub(super) fn take_writer_turn(&self) -> bool {
        self.state.lock().writer.take_turn()
    }

    async fn reader_waits_for(&self, is_done: impl Fn(&State) -> bool) {
        std::future::poll_fn(|_| {
            let mut state = self.state.lock();
            if is_done(&state) {
                return Poll::Ready(());
            }
            state.reader = Wait::Begun;
            Poll::Pending
        })
        .await;
    }

    /// Waits until there is room for one more.
    pub(super) async fn room(&self) {
        let has_room = |state: &State| state.queue.len() < self.capacity;
        self.reader_waits_for(has_room).await;
    }

    pub(super) fn push(&self, pending: InFlight) {
        let mut state = self.state.lock();
        state.queue.push_back(pending);
        state.writer.end();
    }

    /// Closes the queue.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        state.is_over = true;
        state.writer.end();
    }

    /// Waits for the next entry. Returns `None` once the queue is closed and empty.
    pub(super) async fn pop(&self) -> Option<InFlight> {
        std::future::poll_fn(|_| {
            let mut state = self.state.lock();
            let first = state.queue.pop_front();
            state.is_answering = first.is_some();
            match first {
                Some(pending) => {
                    state.reader.end();
                    Poll::Ready(Some(pending))
                }
                None if state.is_over => Poll::Ready(None),
                None => {
                    state.writer = Wait::Begun;
                    Poll::Pending
                }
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
        let mut state = self.state.lock();
        state.is_answering = false;
        state.reader.end();
    }

    /// Waits until [`is_settled`](Self::is_settled).
    pub(super) async fn settled(&self) {
        self.reader_waits_for(State::is_settled).await;
    }

    /// Whether no request is queued or unanswered.
    pub(super) fn is_settled(&self) -> bool {
        self.state.lock().is_settled()
    }
}
