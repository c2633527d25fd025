//! What the tasks of share groups need of the broker, and their calls to other brokers.

use std::fmt::Display;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kafka_protocol::ResponseError;
use sq_config::ShareConfig;
use sq_coordinator::share::{Answer, Call, Key, Request};
use sq_meta::{BrokerId, TopicId};
use sq_protocol::batch::decoding::Decoding;
use sq_replication::peer::Lane;
use sq_replication::{Codec, Service};
use sq_sim::Clock;
use sq_sim::task::timeout;
use sq_util::log_throttle::LogThrottle;
use sq_util::quote::quote;

use super::memory::ReadMemory;
use crate::coordinator::GroupCoordinator;
use crate::topics::{Topic, Topics};

pub(super) static SERVICE: Service<Call, Answer> = Service {
    tag: 11,
    lane: Lane::Control,
    feature: None,
    request: Codec::PROTOBUF,
    response: Codec::DELIMITED,
};

/// The time limit of one attempt to reach the coordinator.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct Env {
    /// Weak, so that the tasks do not keep the data directory locked.
    pub(super) topics: Weak<Topics>,
    pub(super) groups: Arc<GroupCoordinator>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) decoding: Decoding,
    pub(super) max_decompressed_bytes: usize,
    pub(super) memory: ReadMemory,
    pub(super) warnings: Arc<LogThrottle>,
}

impl Env {
    pub(super) fn broker_id(&self) -> Option<i32> {
        Some(self.topics.upgrade()?.metadata().broker().0.cast_signed())
    }

    pub(super) fn topic(&self, id: uuid::Uuid) -> Option<Arc<Topic>> {
        let topics = self.topics.upgrade()?.current();
        topics.by_id(TopicId::from_uuid(id)).cloned()
    }

    pub(super) fn max_batch_bytes(&self, key: &Key) -> Option<usize> {
        Some(self.topic(key.topic())?.config.max_message_bytes as usize)
    }

    pub(super) fn config(&self, group_id: &str) -> Option<ShareConfig> {
        Some(self.topics.upgrade()?.dynamic.of_group(group_id).share)
    }

    /// Sends a request to the group's coordinator, which may be this broker.
    pub(super) async fn ask_coordinator(&self, request: Request) -> Result<Answer, ResponseError> {
        let answer = match self.groups.leader(&request.key().group_id) {
            None => None,
            to if to == self.broker_id() => {
                timeout(&*self.clock, CALL_TIMEOUT, self.groups.serve_share(request)).await
            }
            Some(to) => {
                let call = Call {
                    request: Some(request),
                    probes: Vec::new(),
                };
                self.call(to, &call, CALL_TIMEOUT)
                    .await
                    .map(Answer::into_result)
            }
        };
        answer.unwrap_or(Err(ResponseError::CoordinatorNotAvailable))
    }

    /// `None` if the broker did not answer within `limit`.
    pub(super) async fn call(&self, to: i32, call: &Call, limit: Duration) -> Option<Answer> {
        let meta = self.topics.upgrade()?.metadata().clone();
        meta.call(&SERVICE, BrokerId(to.cast_unsigned()), call, limit)
            .await
            .ok()
    }

    /// Reports why a partition delivers nothing.
    pub(super) fn warn(&self, key: &Key, cause: impl Display) {
        if let Some(suppressed) = self.warnings.should_log(self.clock.now()) {
            tracing::warn!(group = ?quote(&key.group_id), topic_id = %key.topic(), partition = key.partition,
                %cause, suppressed, "a share group gets no records from this partition");
        }
    }
}
