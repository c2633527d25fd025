//! One request of a share session.
//!
//! 1. Its acknowledgements are applied, and it waits until the coordinator has stored them.
//! 2. It changes the session's partitions.
//! 3. It [fetches](super::fetch) from them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::share_fetch_request::{FetchPartition, FetchTopic, ForgottenTopic};
use kafka_protocol::messages::share_fetch_response::PartitionData;
use sq_config::ShareConfig;
use sq_coordinator::share::{Acknowledgement, Demand};
use sq_meta::TopicId;
use sq_partition::{Partition, PartitionReader};
use sq_protocol::ResponseError;
use sq_protocol::share::{CLOSE_SESSION, OPEN_SESSION};
use sq_security::{Operation, Principal, Resource};
use sq_sim::task::timeout;
use sq_util::budget::{Budget, MemoryPermit};
use uuid::Uuid;

use crate::broker::Broker;
use crate::handlers::{Authorizer, RequestContext, text, unavailable};
use crate::share::{Attachment, Presence, Session, TopicPartition};
use crate::topics::Topic;

/// How long acknowledgements wait for the coordinator. It is below clients' request timeouts.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct Request {
    /// Group id and member id.
    pub(super) member: (String, String),
    pub(super) epoch: i32,
    pub(super) may_renew: bool,
    pub(super) topics: Vec<FetchTopic>,
    /// `None` for `ShareAcknowledge`, which leaves the session's partitions as they are.
    pub(super) forgotten: Option<Vec<ForgottenTopic>>,
    pub(super) fetch: Option<(Demand, Duration)>,
}

pub(super) struct Outcome {
    pub(super) partitions: BTreeMap<TopicPartition, PartitionData>,
    pub(super) lock_duration_ms: u64,
    pub(super) memory: MemoryPermit,
}

type Found<T> = Result<T, ResponseError>;

pub(super) struct Exchange<'a> {
    pub(super) broker: &'a Broker,
    pub(super) group_id: &'a str,
    pub(super) user: Principal,
    pub(super) presence: Arc<Presence>,
    /// The broker's fetch memory, as that user may take it.
    pub(super) budget: Budget,
    pub(super) config: ShareConfig,
    auth: Option<Authorizer>,
    /// The last topic that was looked up.
    topic: Option<(Uuid, Found<Arc<Topic>>)>,
    pub(super) partitions: BTreeMap<TopicPartition, PartitionData>,
    pub(super) memory: MemoryPermit,
}

pub(super) async fn run(
    broker: &Broker,
    context: &mut RequestContext,
    request: Request,
) -> Result<Outcome, ResponseError> {
    let Request {
        member,
        epoch,
        may_renew,
        topics,
        forgotten,
        fetch,
    } = request;
    let started = broker.clock.now();
    let id = Arc::new([
        context.user().as_str().to_owned(),
        member.0.clone(),
        member.1,
    ]);
    let mut turn = broker
        .shares
        .sessions
        .take(&context.share_sessions, id, epoch)
        .await?;
    // The member cannot send its next acknowledgements before this response.
    let paused = turn.presence().pause();
    let mut exchange = Exchange {
        broker,
        group_id: &member.0,
        user: context.user().clone(),
        presence: Arc::clone(turn.presence()),
        budget: broker.fetch_memory.of(context.user().as_str()),
        config: broker.topics.dynamic.of_group(&member.0).share,
        auth: Authorizer::new(&broker.security, &context.session),
        topic: None,
        partitions: BTreeMap::new(),
        memory: MemoryPermit::nothing(),
    };
    let (session, mut writes) = (&mut *turn.session, Vec::new());
    for topic in topics {
        for partition in &topic.partitions {
            let key = (topic.topic_id, partition.partition_index);
            let has_acknowledgements = !partition.acknowledgement_batches.is_empty();
            if has_acknowledgements || epoch == OPEN_SESSION || forgotten.is_none() {
                exchange.partitions.entry(key).or_default();
            }
            if has_acknowledgements
                && let Some(write) = exchange.acknowledge(session, key, partition, may_renew)
            {
                writes.push((key, write));
            }
            if forgotten.is_some() && epoch != CLOSE_SESSION {
                session.partitions.entry(key).or_default().is_fetched = true;
            }
        }
    }
    let is_finishing = !writes.is_empty() || forgotten.is_none() || epoch == CLOSE_SESSION;
    for topic in forgotten.unwrap_or_default() {
        for index in topic.partitions {
            session
                .partitions
                .entry((topic.topic_id, index))
                .and_modify(|entry| entry.is_fetched = false);
        }
    }
    let budget = broker.shares.memory.of(context.user().as_str());
    if !turn.prune(&context.share_sessions, &budget) && !is_finishing {
        turn.end();
        return Err(ResponseError::ShareSessionLimitReached);
    }
    for (key, write) in writes {
        let left = (started + STORE_TIMEOUT).saturating_duration_since(broker.clock.now());
        match timeout(&*broker.clock, left, write).await {
            Some(true) => {}
            Some(false) => exchange.refuse(key, ResponseError::NotLeaderOrFollower, None),
            None => exchange.refuse(
                key,
                ResponseError::RequestTimedOut,
                Some("the group's coordinator did not answer"),
            ),
        }
    }
    drop(paused);
    if epoch == CLOSE_SESSION {
        turn.end();
    } else if let Some((demand, wait)) = fetch {
        context.memory = MemoryPermit::nothing();
        exchange
            .fetch(context, &mut turn, demand, started + wait)
            .await;
    }
    Ok(Outcome {
        partitions: exchange.partitions,
        lock_duration_ms: exchange.config.record_lock_duration_ms,
        memory: exchange.memory,
    })
}

pub(super) fn reader(partition: &Partition) -> Result<PartitionReader, ResponseError> {
    partition.try_readable().map_err(|why| unavailable(&why))
}

impl Exchange<'_> {
    /// Finds a partition that the client may read. A session's topics are authorized at each request.
    pub(super) fn find(
        &mut self,
        (topic_id, index): TopicPartition,
    ) -> Result<Partition, ResponseError> {
        self.topic.take_if(|(id, _)| *id != topic_id);
        let (_, topic) = self.topic.get_or_insert_with(|| {
            let topic = self
                .broker
                .topics
                .current()
                .readable_by_id(TopicId::from_uuid(topic_id))
                .cloned();
            let allowed = topic
                .ok_or(ResponseError::UnknownTopicId)
                .and_then(|topic| {
                    let resource = Resource::Topic(topic.record.name.as_str());
                    match &self.auth {
                        _ if topic.is_offsets_view() => Err(ResponseError::InvalidTopicException),
                        Some(auth) if auth.check(Operation::Read, resource).is_err() => {
                            Err(ResponseError::TopicAuthorizationFailed)
                        }
                        _ => Ok(topic),
                    }
                });
            (topic_id, allowed)
        });
        let partition = topic.as_ref().map_err(|error| *error)?.partition(index);
        partition
            .cloned()
            .ok_or(ResponseError::UnknownTopicOrPartition)
    }

    fn refuse(&mut self, key: TopicPartition, error: ResponseError, message: Option<&str>) {
        let data = self.partitions.entry(key).or_default();
        (data.acknowledge_error_code, data.acknowledge_error_message) =
            (error.code(), message.map(text));
    }

    /// Returns the write to wait for, unless the acknowledgements were refused.
    fn acknowledge(
        &mut self,
        session: &Session,
        key: TopicPartition,
        named: &FetchPartition,
        may_renew: bool,
    ) -> Option<impl Future<Output = bool> + use<>> {
        let mut message = None;
        let applied = self.find(key).and_then(|partition| {
            let parsed = Acknowledgement::parse(&named.acknowledgement_batches, may_renew);
            let acknowledgements = parsed.map_err(|cause| {
                message = Some(cause);
                ResponseError::InvalidRequest
            })?;
            let attachment = session.partitions.get(&key).and_then(|entry| entry.attachment.as_ref());
            let attachment = attachment.filter(|attachment| attachment.is_current(partition.leader_epoch()));
            reader(&partition).inspect_err(|_| attachment.into_iter().for_each(Attachment::excuse))?;
            message = Some("the member does not hold the lock of each record, or its group may not renew locks");
            attachment.ok_or(ResponseError::InvalidRecordState)?.acknowledge(&acknowledgements, &self.config)
        });
        applied
            .map_err(|error| self.refuse(key, error, message))
            .ok()
    }
}
