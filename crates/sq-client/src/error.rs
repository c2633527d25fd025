//! The client's errors, and checks of a response's error code.

use std::io;
use std::time::Duration;

use kafka_protocol::error::ResponseError;
use sq_config::HostPort;
use sq_protocol::FrameError;

use crate::explain::explain_with;

/// A request that got no valid response.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No connection, for a cause that is not about one address.
    #[error("{0}")]
    Unconnected(String),
    /// No connection.
    #[error("can't connect to {broker}: {source}")]
    Connect {
        /// The broker's address.
        broker: HostPort,
        /// The cause.
        source: io::Error,
    },
    /// No answer in time.
    #[error("{broker} did not answer within {after:?}")]
    Timeout {
        /// The broker's address.
        broker: HostPort,
        /// The timeout.
        after: Duration,
    },
    /// The connection failed.
    #[error("the connection to {broker} failed: {source}")]
    Connection {
        /// The broker's address.
        broker: HostPort,
        /// The cause.
        source: FrameError,
    },
    /// The broker closed the connection without responding.
    #[error("{broker} closed the connection without an answer")]
    Closed {
        /// The broker's address.
        broker: HostPort,
    },
    /// An invalid response.
    #[error("{broker} sent an invalid Kafka response: {reason}")]
    NotKafka {
        /// The broker's address.
        broker: HostPort,
        /// The cause.
        reason: String,
    },
    /// The broker lacks an API, or has no version of it in common.
    #[error("{broker} supports no compatible version of API {api_key}{}", requirement(*api_key))]
    NoCommonVersion {
        /// The broker's address.
        broker: HostPort,
        /// The API's key.
        api_key: i16,
    },
}

fn requirement(api_key: i16) -> &'static str {
    match api_key {
        76..=79 | 90..=92 => "; share groups need a newer broker",
        _ => "",
    }
}

pub(crate) fn default_address() -> HostPort {
    HostPort::new("127.0.0.1", 9092)
}

/// A failed client command.
#[derive(Debug, thiserror::Error)]
pub enum TopicError {
    /// The request got no valid response.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The broker returned an error.
    #[error("{topic}: {}", explain_with(error.code(), detail.as_deref()))]
    Refused {
        /// The topic or other resource.
        topic: String,
        /// The error code.
        error: ResponseError,
        /// The broker's message.
        detail: Option<String>,
    },
    /// The response omits the requested topic.
    #[error("{topic}: missing from the broker's response")]
    NotAnswered {
        /// The topic.
        topic: String,
    },
    /// The output could not be written.
    #[error("can't write: {0}")]
    Output(#[from] std::io::Error),
}

/// Kafka's retriable errors, except those that usually mean a mistyped name or damaged data.
pub fn is_transient(code: i16) -> bool {
    use ResponseError::{CorruptMessage, UnknownTopicOrPartition};
    ResponseError::try_from_code(code).is_some_and(|error| {
        error.is_retriable() && !matches!(error, CorruptMessage | UnknownTopicOrPartition)
    })
}

/// Turns a non-zero error code into an error about `subject`.
pub fn accepted(subject: &str, code: i16, detail: Option<&str>) -> Result<(), TopicError> {
    ResponseError::try_from_code(code).map_or(Ok(()), |error| Err(refused(subject, error, detail)))
}

/// Like [`accepted`], for callers that return an [`anyhow::Error`].
pub fn check(subject: &str, code: i16, detail: Option<&str>) -> anyhow::Result<()> {
    Ok(accepted(subject, code, detail)?)
}

pub(crate) fn refused(subject: &str, error: ResponseError, detail: Option<&str>) -> TopicError {
    let detail = detail.filter(|text| !text.is_empty());
    TopicError::Refused {
        topic: subject.to_owned(),
        error,
        detail: detail.map(str::to_owned),
    }
}

/// The result of a request about one topic.
pub fn first<T>(topic: &str, results: impl IntoIterator<Item = T>) -> Result<T, TopicError> {
    results
        .into_iter()
        .next()
        .ok_or_else(|| TopicError::NotAnswered {
            topic: topic.to_owned(),
        })
}
