//! Runs every append to this broker's replicas, for its own leaders and for its peers.
//!
//! 1. The **caller** checks the fence and queues the entries on their replica, which fixes their order.
//! 2. One **task** starts all writes that have arrived, so that they share a journal commit.
//! 3. It answers each write that has completed. A slow one delays no other.
//! 4. It periodically tells the leaders of the remaining writes if the queue ahead has moved.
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
use prost::Message;
use sq_meta::BrokerId;
use sq_sim::Clock;
use tokio::sync::mpsc;

use super::{Queued, Replicas, Reply};
use crate::membership::stall::{PendingWrite, Writes};
use crate::model::messages::{Append, Call, ReplicaError, Report, Request, Response};
use crate::model::segment::SegmentKey;
use crate::peer::{BUSY_CALLS, BatchHandler, Ticket};

/// Well below the silence for which a leader evicts a follower.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Bounds the time for which other tasks wait for this one.
const STARTS_PER_ROUND: usize = 1024;

#[derive(Debug)]
pub(crate) struct Driver {
    store: Arc<dyn Replicas>,
    writes: Arc<Writes>,
    /// Bounded by the leaders' uncommitted bytes and by the room in the peers' lanes.
    inbox: mpsc::UnboundedSender<Write>,
}

impl Driver {
    pub(crate) fn new(store: Arc<dyn Replicas>, writes: Arc<Writes>) -> (Self, Task) {
        let (inbox, arrivals) = mpsc::unbounded_channel();
        let task = Task {
            store: Arc::clone(&store),
            arrivals,
            running: FuturesUnordered::new(),
        };
        (
            Self {
                store,
                writes,
                inbox,
            },
            task,
        )
    }

    /// Starts an append. Appends take effect in the order of these calls.
    pub(crate) fn append(
        &self,
        from: BrokerId,
        key: SegmentKey,
        append: Append,
        mut ticket: Ticket,
    ) {
        match Arc::clone(&self.store).enqueue(from, key, append) {
            Ok(Some(queued)) => self.start(queued, ticket),
            Ok(None) => ticket.finish(Ok(Bytes::new())),
            Err(error) => ticket.finish(Ok(Response::encode_result(Err(error), None))),
        }
    }

    fn start(&self, queued: Queued, ticket: Ticket) {
        let _ = self.inbox.send(Write {
            queued,
            ticket: Some(ticket),
            watched: self.writes.begin(),
            has_waited: false,
        });
    }

    /// Starts any call to the store.
    pub(crate) fn call(&self, from: BrokerId, key: SegmentKey, call: Call) -> Reply {
        let watched = match call {
            Call::Append(append) => {
                let (ticket, response) = Ticket::awaited(from);
                self.append(from, key, append, ticket);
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
    fn handle(&self, from: BrokerId, request: Bytes, mut ticket: Ticket) {
        let error = match Request::decode(request) {
            Ok(Request {
                key,
                call: Some(Call::Append(append)),
            }) => {
                return self.append(from, key, append, ticket);
            }
            Ok(_) => ReplicaError::unavailable("a batch may hold only appends"),
            Err(error) => ReplicaError::unavailable(error),
        };
        ticket.finish(Ok(Response::encode_result(Err(error), None)));
    }
}

struct Write {
    queued: Queued,
    /// Taken at completion.
    ticket: Option<Ticket>,
    watched: PendingWrite,
    /// It was already running at the last progress report.
    has_waited: bool,
}

impl Future for Write {
    type Output = (Option<Ticket>, Result<(), ReplicaError>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(self.queued.poll_unpin(cx)).inspect(|()| self.watched.complete());
        Poll::Ready((self.ticket.take(), result))
    }
}

pub(crate) struct Task {
    store: Arc<dyn Replicas>,
    arrivals: mpsc::UnboundedReceiver<Write>,
    running: FuturesUnordered<Write>,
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
                self.running.extend(arrived.drain(..));
                self.answer_completed(cx, &report);
                while timer.is_some() || !self.running.is_empty() {
                    let sleep = timer.get_or_insert_with(|| clock.sleep(PROGRESS_INTERVAL));
                    if sleep.poll_unpin(cx).is_pending() {
                        break;
                    }
                    timer = None;
                    self.report_progress();
                }
                match received {
                    Poll::Ready(0) if !self.running.is_empty() => Poll::Pending,
                    received => received,
                }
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

    fn answer_completed(&mut self, cx: &mut Context<'_>, report: &impl Fn() -> Option<Report>) {
        while let Poll::Ready(Some((ticket, result))) = self.running.poll_next_unpin(cx) {
            let failure = result
                .err()
                .map(|error| Response::encode_result(Err(error), report()));
            if let Some(mut ticket) = ticket {
                ticket.finish(Ok(failure.unwrap_or_default()));
            }
        }
    }

    fn report_progress(&mut self) {
        let completed = self.store.take_earliest_completed();
        for write in &mut self.running {
            if std::mem::replace(&mut write.has_waited, true)
                && write.queued.turn.is_after(completed)
                && let Some(ticket) = &write.ticket
            {
                ticket.report_queued();
            }
        }
    }
}
