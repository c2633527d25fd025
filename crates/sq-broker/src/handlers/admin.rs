//! Helpers shared by the topic administration handlers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::protocol::StrBytes;
use sq_partition::metadata::MetaError;
use sq_protocol::ResponseError;
use sq_sim::{Clock, Instant};
use sq_util::quote::quote;

use super::short;
use crate::broker::Broker;
use crate::topics::{AlterError, Topic};

/// `ConfigResource` types.
pub(crate) const TOPIC: i8 = 2;
pub(crate) const BROKER: i8 = 4;
pub(super) const BROKER_LOGGER: i8 = 8;
pub(super) const CLIENT_METRICS: i8 = 16;
pub(super) const GROUP: i8 = 32;

/// An error code and its message.
pub(super) type Refusal = (ResponseError, String);

/// The `error_code` and `error_message` fields for a result.
pub(super) fn error_fields(result: Result<(), Refusal>) -> (i16, Option<StrBytes>) {
    result.err().map_or((0, None), |(error, message)| {
        (error.code(), Some(short(message)))
    })
}

/// Keeps the first item of each key, with an error if the key is repeated.
pub(super) fn distinct<T, K: Ord>(
    items: Vec<T>,
    key: impl Fn(&T) -> K,
) -> Vec<(T, Result<(), Refusal>)> {
    let mut counts = BTreeMap::<K, usize>::new();
    for item in &items {
        *counts.entry(key(item)).or_default() += 1;
    }
    let with_result = |item| match counts.remove(&key(&item))? {
        1 => Some((item, Ok(()))),
        _ => Some((
            item,
            Err(invalid_request("named more than once in the request")),
        )),
    };
    items.into_iter().filter_map(with_result).collect()
}

pub(super) fn invalid_request(message: impl Into<String>) -> Refusal {
    (ResponseError::InvalidRequest, message.into())
}

pub(super) fn find_topic(broker: &Broker, name: &str) -> Result<Arc<Topic>, Refusal> {
    let topic = broker.topics.current().by_name(name).cloned();
    topic.ok_or_else(|| unknown_topic(name))
}

pub(super) fn unknown_topic(name: &str) -> Refusal {
    let message = format!("topic {} does not exist", quote(name));
    (ResponseError::UnknownTopicOrPartition, message)
}

impl From<AlterError> for Refusal {
    fn from(error: AlterError) -> Self {
        let code = match error {
            AlterError::Partitions { .. } => ResponseError::InvalidPartitions,
            AlterError::NoRoom(_) | AlterError::Policy(_) | AlterError::Mirrored { .. } => {
                ResponseError::PolicyViolation
            }
            AlterError::Config(_) | AlterError::Feature(_) => ResponseError::InvalidConfig,
            AlterError::Reassigning => ResponseError::ReassignmentInProgress,
            AlterError::Assignments(_) => ResponseError::InvalidReplicaAssignment,
            AlterError::Meta(MetaError::UnknownTopic(_)) => ResponseError::UnknownTopicOrPartition,
            AlterError::Meta(_) | AlterError::Quarantine(_) => ResponseError::KafkaStorageError,
            AlterError::Contended | AlterError::Stopping => ResponseError::RequestTimedOut,
        };
        (code, error.to_string())
    }
}

/// A request's `timeout_ms`. Zero or less is no limit: clients send that by default and expect the
/// change to happen.
pub(super) struct Deadline<'a> {
    clock: &'a dyn Clock,
    at: Option<Instant>,
    is_clustered: bool,
}

impl<'a> Deadline<'a> {
    pub(super) fn new(broker: &'a Broker, timeout_ms: i32) -> Self {
        let clock = &*broker.clock;
        let timeout = Duration::from_millis(timeout_ms.unsigned_abs().into());
        Self {
            clock,
            is_clustered: broker.topics.is_clustered(),
            at: (timeout_ms > 0).then(|| clock.now() + timeout),
        }
    }

    /// Waits for `change` until the deadline. After the deadline, no change is started.
    pub(super) async fn run<T>(
        &self,
        change: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let change = async {
            match change.await {
                // In a cluster, a failed commit means a missing quorum rather than a bad disk.
                Err((ResponseError::KafkaStorageError, message)) if self.is_clustered => {
                    Err((ResponseError::RequestTimedOut, message))
                }
                result => result,
            }
        };
        let Some(at) = self.at else {
            return change.await;
        };
        let left = at.saturating_duration_since(self.clock.now());
        if !left.is_zero() {
            tokio::select! {
                biased;
                result = change => return result,
                () = self.clock.sleep(left) => {}
            }
        }
        let message = "the request timed out; the change may still complete";
        Err((ResponseError::RequestTimedOut, message.into()))
    }
}
