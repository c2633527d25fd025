//! What a handler knows of a request besides its body.

use std::sync::Arc;

use kafka_protocol::protocol::StrBytes;
use sq_protocol::ResponseError;
use sq_protocol::table::ApiId;
use sq_security::{Principal, Session};
use sq_util::budget::MemoryPermit;
use tokio::sync::watch;

use crate::quota::Meter;
use crate::share::Sessions;

/// The header fields of a request and the connection it arrived on.
#[derive(Debug)]
pub(crate) struct RequestContext {
    pub(crate) version: i16,
    /// Empty if the client sent none.
    pub(crate) client_id: StrBytes,
    pub(crate) session: Arc<Session>,
    /// Whether it is a commit without membership that goes on from the connection's last one.
    pub(crate) continues_commits: bool,
    /// `None` for a request that did not come through a connection.
    pub(crate) meter: Option<Arc<Meter>>,
    /// Turns true when the client disconnects or the broker stops.
    pub(crate) respond_now: watch::Receiver<bool>,
    /// The request's share of the node's request memory, held until the handler ends. Empty if
    /// the connection holds it.
    pub(crate) memory: MemoryPermit,
    pub(crate) share_sessions: Arc<Sessions>,
}

impl RequestContext {
    pub(super) fn user(&self) -> &Principal {
        &self.session.principal
    }

    pub(super) fn listener(&self) -> Option<&str> {
        self.session.listener.as_deref()
    }

    pub(super) fn mutations(&self, api: ApiId) -> Mutations<'_> {
        Mutations(
            self.meter
                .as_deref()
                .map(|meter| (meter, api, self.version)),
        )
    }
}

/// A request's quota on partitions that are created or deleted. The default has no limit.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Mutations<'a>(Option<(&'a Meter, ApiId, i16)>);

impl Mutations<'_> {
    pub(super) fn charge(self, partitions: usize) -> Result<(), (ResponseError, String)> {
        match self.0 {
            Some((meter, api, version)) if !meter.admit_partitions(partitions, (api, version)) => {
                let message = "the client is over its controller_mutation_rate; try again later";
                Err((ResponseError::ThrottlingQuotaExceeded, message.into()))
            }
            _ => Ok(()),
        }
    }
}
