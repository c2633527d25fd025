//! Pending and encoded responses.

use sq_sim::FileSystem;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

use crate::handlers::authorize::ResponseFilter;
use crate::handlers::{Answer, ProduceFailed, Produced, ResponseFuture};
use crate::protocol::extended::{CodecError, Header};
use crate::protocol::response::EncodeError;
use crate::protocol::{self, Encoded, ResponseBody};
use crate::util::budget::MemoryPermit;

/// An encoded response and the memory that it holds until it is written.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) encoded: Encoded,
    memory: MemoryPermit,
}

/// A failure that no response can report. The connection must be closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplyError {
    /// Encoding the response failed.
    #[error(transparent)]
    Encode(#[from] EncodeError),
    #[error("cannot encode the response to {0}")]
    Codec(#[from] CodecError),
    /// An `acks=0` produce failed. Closing the connection is the only way to report it.
    #[error("a batch sent with acks=0 was not stored: {0}")]
    Silent(#[from] ProduceFailed),
    #[error("a batch sent with acks=0 was not authorized")]
    Unauthorized,
    /// The handler task failed.
    #[error("the request handler failed: {0}")]
    Ended(String),
}

/// A response that may not be ready yet.
pub(super) struct PendingResponse<F: FileSystem>(Kind<F>);

enum Kind<F: FileSystem> {
    Ready(Encoded),
    Extended(Header, ResponseFuture),
    Produced {
        produced: Produced<F>,
        /// Adds the errors of topics that the client may not write.
        denied: Option<ResponseFilter<ResponseBody>>,
        version: i16,
        correlation_id: i32,
    },
    Task {
        task: AbortOnDropHandle<Result<Reply, EncodeError>>,
        /// Signals the task once all earlier responses are written.
        turn: watch::Sender<bool>,
    },
}

impl Reply {
    /// Whether it holds fetch memory.
    pub(super) fn holds_memory(&self) -> bool {
        self.memory.bytes() > 0
    }

    pub(super) fn encode(
        version: i16,
        correlation_id: i32,
        answer: Answer,
    ) -> Result<Self, EncodeError> {
        let encoded = protocol::encode(version, correlation_id, answer.body)?;
        Ok(Self {
            encoded,
            memory: answer.memory,
        })
    }
}

impl<F: FileSystem> PendingResponse<F> {
    pub(super) fn ready(encoded: Encoded) -> Self {
        Self(Kind::Ready(encoded))
    }

    pub(super) fn extended(header: Header, response: ResponseFuture) -> Self {
        Self(Kind::Extended(header, response))
    }

    pub(super) fn produced(
        produced: Produced<F>,
        denied: Option<ResponseFilter<ResponseBody>>,
        version: i16,
        correlation_id: i32,
    ) -> Self {
        Self(Kind::Produced {
            produced,
            denied,
            version,
            correlation_id,
        })
    }

    /// A response computed by `task`. `turn` signals it once all earlier responses are written.
    pub(super) fn task(
        task: JoinHandle<Result<Reply, EncodeError>>,
        turn: watch::Sender<bool>,
    ) -> Self {
        let task = AbortOnDropHandle::new(task);
        Self(Kind::Task { task, turn })
    }

    /// Waits for the response; `None` if the client expects none.
    pub(super) async fn reply(self) -> Result<Option<Reply>, ReplyError> {
        match self.0 {
            Kind::Extended(header, response) => Ok(Some(Reply {
                encoded: header.encode_response(response.await)?,
                memory: MemoryPermit::nothing(),
            })),
            Kind::Ready(encoded) => Ok(Some(Reply {
                encoded,
                memory: MemoryPermit::nothing(),
            })),
            Kind::Produced {
                produced,
                denied,
                version,
                correlation_id,
            } => {
                let is_silent = produced.is_silent();
                let outcome = produced.finish().await;
                if let Some(failure) = outcome.silent_failure {
                    return Err(failure.into());
                }
                if is_silent {
                    return denied.map_or(Ok(None), |_| Err(ReplyError::Unauthorized));
                }
                let mut body = ResponseBody::Produce(outcome.response);
                if let Some(add_errors) = denied {
                    add_errors(&mut body);
                }
                let answer = Answer {
                    body,
                    memory: MemoryPermit::nothing(),
                };
                Ok(Some(Reply::encode(version, correlation_id, answer)?))
            }
            Kind::Task { task, turn } => {
                turn.send_replace(true);
                match task.await {
                    Ok(reply) => Ok(Some(reply?)),
                    Err(error) => Err(ReplyError::Ended(error.to_string())),
                }
            }
        }
    }
}
