//! Runs every append to this broker's replicas, for its own leaders and for its peers.
//!
//! 1. The **caller** checks the fence and hands the entries to their replica, which fixes their order. A busy replica
//!    frames small ones for the journal at once, and that commit answers them.
//! 2. One **task** starts all other writes that have arrived, so that they share a journal commit too.
//! 3. It answers each write that has completed. A slow one delays no other.
//! 4. It periodically tells the leaders of the remaining writes, of either kind, if the queue ahead has moved.
//!
//! The stall watchdog counts these writes, and the preparations that create files.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use sq_meta::BrokerId;
use sq_sim::Clock;
use sq_sim::task::Caught;
use tokio::sync::mpsc;

use super::file::request::{Inbox, Request, Unanswered, Waiter};
use super::file::write::{Write, panicked};
use super::{Replicas, Reply, Store};
use crate::membership::stall::Writes;
use crate::model::messages::{self, Append, Call, ReplicaError, Report, Response};
use crate::model::segment::SegmentKey;
use crate::peer::{BUSY_CALLS, BatchHandler, Ticket};

/// Well below the silence for which a leader evicts a follower.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Bounds the time for which other tasks wait for this one.
const STARTS_PER_ROUND: usize = 1024;

#[derive(Debug)]
pub(crate) struct Driver {
    store: Arc<Store>,
    writes: Arc<Writes>,
    inbox: Arc<Inbox>,
}

impl Driver {
    pub(crate) fn new(store: Arc<Store>, writes: Arc<Writes>) -> (Self, Task) {
        let (sender, arrivals) = mpsc::unbounded_channel();
        let task = Task {
            store: Arc::clone(&store),
            unanswered: Arc::default(),
            arrivals,
            running: FuturesUnordered::new(),
        };
        let inbox = Arc::new(Inbox {
            unanswered: Arc::clone(&task.unanswered),
            writes: sender,
        });
        let driver = Self {
            store,
            writes,
            inbox,
        };
        (driver, task)
    }

    /// Starts an append. Appends take effect in the order of these calls. With `must_copy`, its entries are copied
    /// before they are kept.
    pub(crate) fn append(
        &self,
        from: BrokerId,
        key: SegmentKey,
        (append, must_copy): (Append, bool),
        mut ticket: Ticket,
    ) {
        let result = match Write::new(Arc::clone(&self.store), from, key, &append) {
            Ok(write) if append.entries.is_empty() => {
                write.replica.enqueue(append, must_copy, &mut None)
            }
            Ok(write) => {
                let replica = Arc::clone(&write.replica);
                let mut request = Some(Request::new(
                    &self.inbox,
                    write,
                    ticket,
                    self.writes.begin(),
                ));
                return match (replica.enqueue(append, must_copy, &mut request), request) {
                    (Ok(()), Some(request)) => request.queue(),
                    (refused, Some(request)) => request.waiter.answer(refused, || None),
                    (_, None) => {}
                };
            }
            Err(error) => Err(error),
        };
        let failure = result.err().map(|e| Response::encode_result(Err(e), None));
        ticket.finish(Ok(failure.unwrap_or_default()));
    }

    /// Starts any call to the store.
    pub(crate) fn call(&self, from: BrokerId, key: SegmentKey, call: Call) -> Reply {
        let watched = match call {
            Call::Append(append) => {
                let (ticket, response) = Ticket::awaited(from);
                self.append(from, key, (append, false), ticket);
                return Box::pin(async { Response::parse(response.await)?.into_result() });
            }
            Call::Prepare(ref prepare) if prepare.segment_bytes.is_some() => self.writes.begin(),
            _ => return Arc::clone(&self.store).call(from, key, call),
        };
        let reply = Arc::clone(&self.store).call(from, key, call);
        Box::pin(async move { reply.await.inspect(|_| watched.complete()) })
    }
}

impl BatchHandler for Driver {
    fn handle(&self, from: BrokerId, request: Bytes, must_copy: bool, mut ticket: Ticket) {
        let error = match messages::Request::decode(request) {
            Ok(messages::Request {
                key,
                call: Some(Call::Append(append)),
            }) => {
                return self.append(from, key, (append, must_copy), ticket);
            }
            Ok(_) => ReplicaError::unavailable("a batch may hold only appends"),
            Err(error) => ReplicaError::unavailable(error),
        };
        ticket.finish(Ok(Response::encode_result(Err(error), None)));
    }
}

pub(crate) struct Task {
    store: Arc<Store>,
    unanswered: Arc<Mutex<Unanswered>>,
    arrivals: mpsc::UnboundedReceiver<Option<Request>>,
    running: FuturesUnordered<Flush>,
}

/// A queued write in progress.
struct Flush(Caught<'static, Result<(), ReplicaError>>, Option<Waiter>);

impl Future for Flush {
    type Output = (Option<Waiter>, Result<(), ReplicaError>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(self.0.poll_unpin(cx)).unwrap_or_else(panicked);
        Poll::Ready((self.1.take(), result))
    }
}

impl Task {
    /// Runs until the driver is dropped and its writes have ended. A failure carries `report`, so
    /// that the leader learns of a full disk before it places the next segment.
    pub(crate) async fn run(
        mut self,
        clock: Arc<dyn Clock>,
        report: impl Fn() -> Option<Report> + Sync,
    ) {
        let (mut timer, mut arrived) = (None, Vec::new());
        loop {
            let round = poll_fn(|cx| {
                let received = self
                    .arrivals
                    .poll_recv_many(cx, &mut arrived, STARTS_PER_ROUND);
                for request in arrived.drain(..) {
                    match request {
                        Some(Request { write, waiter, .. }) => {
                            self.running.push(Flush(write.flush(), Some(waiter)));
                        }
                        None => timer = Some(clock.sleep(PROGRESS_INTERVAL)),
                    }
                }
                while let Poll::Ready(Some((waiter, result))) = self.running.poll_next_unpin(cx) {
                    if let Some(waiter) = waiter {
                        waiter.answer(result, &report);
                    }
                }
                while (timer.as_mut()).is_some_and(|timer| timer.poll_unpin(cx).is_ready()) {
                    timer = (self.report_progress()).then(|| clock.sleep(PROGRESS_INTERVAL));
                }
                received
            });
            // Out of budget, tokio would have every remaining write polled in vain.
            let started = tokio::task::unconstrained(round).await;
            if started == 0 {
                return;
            }
            // Lets runnable tasks add to the next round.
            if started.max(self.running.len()) > BUSY_CALLS {
                sq_sim::rounds::yield_now().await;
            }
        }
    }

    /// Returns whether any append is left.
    fn report_progress(&self) -> bool {
        let completed = self.store.take_earliest_completed();
        self.unanswered.lock().report_progress(completed)
    }
}
