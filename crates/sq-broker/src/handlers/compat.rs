//! Runs the core APIs for a program that embeds the broker, without a connection or ACLs.

use std::sync::Arc;

use kafka_protocol::messages::ApiVersionsResponse;
use sq_protocol::ResponseError;
use sq_protocol::compat::request::{Request, RequestBody};
use sq_protocol::compat::response::{ResponseBody, all_api_versions};
use sq_security::Session;
use sq_sim::FileSystem;
use sq_util::budget::MemoryPermit;
use tokio::sync::watch;

use super::dispatch::queue_batches;
use super::{Caller, Produced, RequestContext, Sender, Started, dispatch, produce};
use crate::broker::Broker;

/// A response and its memory reservation.
#[derive(Debug)]
pub struct Answer {
    /// The response's body.
    pub body: ResponseBody,
    /// Fetch memory reserved for the batches.
    pub memory: MemoryPermit,
}

/// The result of [`begin`].
#[derive(Debug)]
pub enum Begun<F: FileSystem> {
    /// A produce request whose batches are queued.
    Produce(Produced<F>),
    /// Any other request, not yet started.
    Later(Box<Request>, MemoryPermit),
}

/// Queues a produce request's batches, which must happen in arrival order. It waits only for a full
/// queue or an opening partition, and refuses the remaining batches once `stop` is true.
///
/// `memory` is released when the request has executed, even if its response is still queued.
pub async fn begin<F: FileSystem>(
    broker: &Broker<F>,
    sender: Sender,
    request: Request,
    memory: MemoryPermit,
    stop: &mut watch::Receiver<bool>,
) -> Begun<F> {
    match request.body {
        RequestBody::Produce(produce) => {
            let version = request.version;
            Begun::Produce(queue_batches(broker, sender, version, produce, memory, stop).await)
        }
        body => Begun::Later(Box::new(Request { body, ..request }), memory),
    }
}

/// Executes a request. `memory` is released as in [`begin`]; a fetch releases it before waiting.
pub async fn finish<F: FileSystem>(
    broker: &Broker<F>,
    caller: &Caller,
    request: Request,
    memory: MemoryPermit,
) -> Answer {
    let context = RequestContext {
        version: request.version,
        client_id: request.client_id.unwrap_or_default(),
        session: Arc::new(Session::anonymous(([0, 0, 0, 0], 0).into())),
        is_closed_loop: false,
        continues_commits: false,
        meter: None,
        respond_now: caller.hurry.clone(),
        memory,
        share_sessions: Arc::default(),
    };
    let (stop, nothing) = (&mut caller.hurry.clone(), MemoryPermit::nothing());
    let started = match request.body {
        // Without a client address, it must not affect the inline flushes of connections.
        RequestBody::Produce(body) => Started::Queued(
            produce::begin(broker, context.version, body, context.memory, None, stop).await,
        ),
        body => {
            Box::pin(dispatch(
                broker,
                context,
                body.into_table(),
                || caller.clone(),
                stop,
            ))
            .await
        }
    };
    let (response, memory) = match started {
        Started::Ready(response) => (response, nothing),
        Started::Queued(produced) => (produced.finish().await.response.into(), nothing),
        Started::Deferred(response) => (response.await, nothing),
        Started::Concurrent(response) => response.await,
    };
    // A core request always has a core response.
    let mut body = ResponseBody::from_table(response).unwrap_or_else(|| {
        let code = ResponseError::UnknownServerError.code();
        ResponseBody::ApiVersions(ApiVersionsResponse::default().with_error_code(code))
    });
    if let ResponseBody::ApiVersions(response) = &mut body {
        // The program decodes its requests with the released views.
        response.api_keys = all_api_versions(0).api_keys;
    }
    Answer { body, memory }
}

/// Whether a request must complete before the next one on its connection starts. Otherwise a batch
/// for a recreated topic could go to the deleted one.
pub const fn is_a_change(request: &RequestBody) -> bool {
    matches!(
        request,
        RequestBody::CreateTopics(_) | RequestBody::DeleteTopics(_) | RequestBody::DeleteRecords(_)
    )
}
