//! Requests that are answered by a callback, so that many of them need no task or channel each.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_meta::BrokerId;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::PeerError;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The request waits in a queue that has moved. Another answer follows.
    Queued,
    /// The response, which is empty for a plain acknowledgement.
    Final(Result<Bytes, PeerError>),
}

/// Receives answers. It must not block, and may make calls only after a plain acknowledgement.
pub(crate) trait Recipient: Send + Sync {
    fn receive(&self, from: BrokerId, token: u64, answer: Answer);
}

impl Recipient for mpsc::UnboundedSender<(u64, Answer)> {
    fn receive(&self, _: BrokerId, token: u64, answer: Answer) {
        let _ = self.send((token, answer));
    }
}

impl Recipient for Mutex<Option<oneshot::Sender<Result<Bytes, PeerError>>>> {
    fn receive(&self, _: BrokerId, _: u64, answer: Answer) {
        if let Answer::Final(response) = answer
            && let Some(reply) = self.lock().take()
        {
            let _ = reply.send(response);
        }
    }
}

/// Answers one request. Dropping it answers [`PeerError::ShutDown`].
pub(crate) struct Ticket {
    /// The broker that handles the request.
    pub(crate) to: BrokerId,
    recipient: Option<Arc<dyn Recipient>>,
    token: u64,
    /// The request's room in its lane.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl Ticket {
    /// The recipient gets `token` with each answer.
    pub(crate) fn new(to: BrokerId, recipient: Option<Arc<dyn Recipient>>, token: u64) -> Self {
        Self {
            to,
            recipient,
            token,
            permit: None,
        }
    }

    /// A ticket, and the future of its response.
    pub(crate) fn awaited(
        to: BrokerId,
    ) -> (Self, impl Future<Output = Result<Bytes, PeerError>> + Send) {
        let (reply, response) = oneshot::channel();
        let ticket = Self::new(to, Some(Arc::new(Mutex::new(Some(reply)))), 0);
        (ticket, async {
            response.await.unwrap_or(Err(PeerError::ShutDown))
        })
    }

    pub(crate) fn report_queued(&self) {
        if let Some(recipient) = &self.recipient {
            recipient.receive(self.to, self.token, Answer::Queued);
        }
    }

    /// Only the first call has an effect.
    pub(crate) fn finish(&mut self, response: Result<Bytes, PeerError>) {
        self.permit = None;
        if let Some(recipient) = self.recipient.take() {
            recipient.receive(self.to, self.token, Answer::Final(response));
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.finish(Err(PeerError::ShutDown));
    }
}

/// Serves the requests that arrive in batches.
pub(crate) trait BatchHandler: Send + Sync {
    /// Called in arrival order for each peer and lane, among the calls of [`Handler`](super::Handler).
    /// With `must_copy`, the request is a small part of a large buffer, which keeping it would pin.
    fn handle(&self, from: BrokerId, request: Bytes, must_copy: bool, ticket: Ticket);
}
