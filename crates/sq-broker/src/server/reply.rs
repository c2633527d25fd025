//! Pending and encoded responses.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Context;

use sq_protocol::Encoded;
use sq_protocol::message::{RequestHead, UnencodableResponse};
use sq_protocol::table::AnyResponse;
use sq_sim::Clock;
use sq_sim::task::Running;
use sq_util::budget::{Budget, MemoryPermit};
use sq_util::work_timer::WorkTimer;
use tokio::sync::watch;

use crate::handlers::authorize::ResponseFilter;
use crate::handlers::{Answering, ProduceFailed, Produced, Started};
use crate::metrics::Metrics;
use crate::quota::Meter;
use crate::share::Sessions;
use crate::turns::ListingTurns;
use crate::wakeups::SharedTimer;

/// An encoded response and the memory that it holds until it is written.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) encoded: Encoded,
    pub(super) memory: ReplyMemory,
}

#[derive(Debug)]
pub(super) struct ReplyMemory {
    held: MemoryPermit,
    /// Its source, unless that is the fetch memory.
    pool: Option<Budget>,
}

/// A failure that no response can report. The connection must be closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplyError {
    /// Encoding the response failed.
    #[error(transparent)]
    Encode(#[from] UnencodableResponse),
    /// An `acks=0` produce failed. Closing the connection is the only way to report it.
    #[error("a batch sent with acks=0 was not stored: {0}")]
    Silent(#[from] ProduceFailed),
    #[error("a batch sent with acks=0 was not authorized")]
    Unauthorized,
    #[error("the request handler panicked")]
    Panicked,
}

impl Reply {
    fn new(encoded: Encoded, held: MemoryPermit) -> Self {
        let memory = ReplyMemory { held, pool: None };
        Self { encoded, memory }
    }

    pub(super) fn charged_to(self, pool: &Budget, held: MemoryPermit) -> Self {
        let pool = Some(pool.clone());
        let memory = ReplyMemory { held, pool };
        Self { memory, ..self }
    }

    /// The part of the response that its own memory does not cover.
    pub(super) fn uncharged_bytes(&self) -> usize {
        self.encoded.len().saturating_sub(self.memory.held.bytes())
    }
}

impl ReplyMemory {
    pub(super) fn is_empty(&self) -> bool {
        self.held.bytes() == 0
    }

    /// Whether others wait for it.
    pub(super) fn blocks_others(&self, fetch_memory: &Budget) -> bool {
        !self.is_empty() && self.pool.as_ref().unwrap_or(fetch_memory).is_wanted()
    }
}

/// Turns a handler's response into the reply to one request.
pub(super) struct Responder {
    pub(super) head: RequestHead,
    /// Adds the errors of resources that the client may not use.
    pub(super) filter: Option<ResponseFilter>,
    pub(super) listing_turns: Option<ListingTurns>,
    pub(super) meter: Option<Arc<Meter>>,
    pub(super) metrics: Option<Arc<Metrics>>,
    pub(super) share_sessions: Arc<Sessions>,
}

impl Responder {
    fn reply(self, mut body: AnyResponse, memory: MemoryPermit) -> Result<Reply, ReplyError> {
        if let Some(filter) = self.filter {
            filter(&mut body);
        }
        if let Some(time_ms @ 1..) = self.meter.map(|m| m.throttle_time_ms(self.head.api)) {
            body.set_throttle_time_ms(time_ms);
            self.share_sessions.throttle(time_ms);
        }
        if let Some(metrics) = &self.metrics {
            metrics.count_errors(self.head.api, &body);
        }
        let encoded = self.head.encode_response(body)?;
        Ok(Reply::new(encoded, memory))
    }
}

async fn build(
    turns: Option<ListingTurns>,
    reply: Pin<&mut impl Future<Output = Result<Reply, ReplyError>>>,
) -> Result<Reply, ReplyError> {
    let Some(turns) = turns else {
        return reply.await;
    };
    let bytes = |reply: &Result<Reply, _>| reply.as_ref().map_or(0, |reply| reply.encoded.len());
    Box::pin(turns.build(reply, bytes)).await
}

/// A response that may not be ready yet.
pub(super) struct PendingResponse(Kind);

enum Kind {
    Ready(Encoded),
    Queued(Responder, Produced),
    Deferred(Responder, Answering),
    Task {
        task: Running<Result<Reply, ReplyError>>,
        turn: Option<watch::Sender<bool>>,
    },
}

impl PendingResponse {
    pub(super) fn ready(encoded: Encoded) -> Self {
        Self(Kind::Ready(encoded))
    }

    /// `turn` tells a concurrent handler once all earlier responses are written.
    pub(super) fn new(
        responder: Responder,
        started: Started,
        turn: Option<watch::Sender<bool>>,
        clock: &dyn Clock,
    ) -> Result<Self, ReplyError> {
        Ok(Self(match started {
            Started::Ready(body) => {
                Kind::Ready(responder.reply(body, MemoryPermit::nothing())?.encoded)
            }
            Started::Queued(produced) => Kind::Queued(responder, produced),
            Started::Deferred(response) => Kind::Deferred(responder, response),
            Started::Concurrent(mut response) => {
                let timer = responder.meter.as_ref().and_then(|m| m.timer().cloned());
                let turns = responder.listing_turns.clone();
                let reply = async move {
                    let timer = timer.as_ref();
                    let poll = |cx: &mut Context<'_>| {
                        WorkTimer::time(timer, || response.as_mut().poll(cx))
                    };
                    let (body, memory) = std::future::poll_fn(poll).await;
                    WorkTimer::time(timer, || responder.reply(body, memory))
                };
                let reply = async { build(turns, pin!(reply)).await };
                let task = sq_sim::task::start(clock, reply);
                Kind::Task { task, turn }
            }
        }))
    }

    /// Whether waiting for it takes nothing that others need. That wait may then pause behind a slow client.
    pub(super) fn is_passive(&self) -> bool {
        match &self.0 {
            Kind::Ready(_) => true,
            Kind::Queued(_, produced) => !produced.is_silent(),
            Kind::Deferred(..) | Kind::Task { .. } => false,
        }
    }

    /// Waits for the response; `None` if the client expects none.
    pub(super) async fn reply(self, timer: &SharedTimer) -> Result<Option<Reply>, ReplyError> {
        let memory = MemoryPermit::nothing();
        let reply = match self.0 {
            Kind::Ready(encoded) => Reply::new(encoded, memory),
            Kind::Deferred(responder, response) => {
                let turns = responder.listing_turns.clone();
                let reply = async {
                    let (body, memory) = response.await;
                    responder.reply(body, memory)
                };
                build(turns, pin!(reply)).await?
            }
            Kind::Queued(responder, produced) => {
                let is_silent = produced.is_silent();
                let outcome = produced.finish(timer).await;
                if let Some(failure) = outcome.silent_failure {
                    return Err(failure.into());
                }
                if is_silent {
                    return responder
                        .filter
                        .map_or(Ok(None), |_| Err(ReplyError::Unauthorized));
                }
                responder.reply(outcome.response.into(), memory)?
            }
            Kind::Task { task, turn } => {
                if let Some(turn) = &turn {
                    turn.send_replace(true);
                }
                task.await.ok_or(ReplyError::Panicked)??
            }
        };
        Ok(Some(reply))
    }
}
