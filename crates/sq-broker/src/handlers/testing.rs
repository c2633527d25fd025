//! Runs a request without a connection.

use std::sync::Arc;

use sq_protocol::table::{AnyRequest, AnyResponse};
use sq_security::Session;
use sq_util::budget::MemoryPermit;

use super::{Caller, RequestContext, Started, dispatch};
use crate::testing::TestBroker;

pub(super) async fn ask(
    broker: &TestBroker,
    caller: &Caller,
    version: i16,
    request: AnyRequest,
) -> AnyResponse {
    let context = RequestContext {
        version,
        client_id: "".into(),
        session: Arc::new(Session::anonymous(([127, 0, 0, 1], 1).into())),
        continues_commits: false,
        meter: None,
        respond_now: caller.hurry.clone(),
        memory: MemoryPermit::nothing(),
        share_sessions: Arc::default(),
    };
    let stop = &mut caller.hurry.clone();
    match Box::pin(dispatch(
        Arc::clone(broker),
        context,
        request,
        || caller.clone(),
        || tokio::sync::watch::channel(true).1,
        stop,
    ))
    .await
    {
        Started::Ready(response) => response,
        Started::Queued(produced) => produced
            .finish(&crate::wakeups::SharedTimer::default())
            .await
            .response
            .into(),
        Started::Deferred(response) | Started::Concurrent(response) => response.await.0,
    }
}
