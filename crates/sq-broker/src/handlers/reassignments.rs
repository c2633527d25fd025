//! `AlterPartitionReassignments` and `ListPartitionReassignments` (KIP-455).
//!
//! 1. An **admin client** sends the replicas that it wants for each partition, or null to cancel.
//! 2. **Any broker** validates each list as Kafka does, and commits the valid ones of a topic together.
//! 3. The client polls the listing or `Metadata` until the **controller** has committed the end.
//!
//! Both APIs must always be advertised, or Terraform changes a topic's factor by deleting the topic.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use kafka_protocol::messages::alter_partition_reassignments_request::ReassignablePartition;
use kafka_protocol::messages::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use kafka_protocol::messages::list_partition_reassignments_response::{
    OngoingPartitionReassignment, OngoingTopicReassignment,
};
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
};
use kafka_protocol::protocol::StrBytes;
use sq_meta::{PartitionId, ProposeError, Rejection};
use sq_protocol::ResponseError;

use super::admin::{Deadline, Refusal, error_fields, find_topic};
use super::metadata::wire_id;
use super::text;
use crate::broker::Broker;
use crate::cluster::replica_lists::ReplicaLists;
use crate::topics::{AlterError, Assignment, Targets, Topic};

/// Topics that are proposed together share an entry of the metadata log.
const CONCURRENT_TOPICS: usize = 256;
/// Each failed attempt means that another change to the topic has committed.
const MAX_ATTEMPTS: usize = 16;
/// Further errors get only a code, so that a response stays about as small as its request.
const MAX_MESSAGES: usize = 1000;

/// An error code and its message.
type Fields = (i16, Option<StrBytes>);

pub(crate) async fn list(
    broker: &Broker,
    request: &ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    let response = ListPartitionReassignmentsResponse::default().with_error_message(None);
    let Some(cluster) = broker.meta.cluster() else {
        return response;
    };
    // Tools take an empty list for completion, so outdated metadata must not answer.
    let catch_up = async { Ok(broker.meta.settle().await.map_err(AlterError::from)?) };
    if let Err(refusal) = Deadline::new(broker, request.timeout_ms)
        .run(catch_up)
        .await
    {
        let (code, message) = error_fields(Err(refusal));
        return response.with_error_code(code).with_error_message(message);
    }
    let (state, liveness) = (cluster.applied(), cluster.liveness().borrow().clone());
    let describe = |id: PartitionId| {
        let coverage =
            (broker.coverage).get(id, state.partition(id)?, state.archive(id), &liveness);
        let lists = ReplicaLists::of(&state, id, &coverage)?;
        Some(
            OngoingPartitionReassignment::default()
                .with_partition_index(id.partition.cast_signed())
                .with_replicas(lists.replicas.into_iter().map(wire_id).collect())
                .with_adding_replicas(lists.adding.into_iter().map(wire_id).collect())
                .with_removing_replicas(lists.removing.into_iter().map(wire_id).collect()),
        )
    };
    let mut asked = BTreeMap::<&str, BTreeSet<i32>>::new();
    for topic in request.topics.iter().flatten() {
        let indexes = asked.entry(topic.name.as_str()).or_default();
        indexes.extend(&topic.partition_indexes);
    }
    let visible = state.topics().filter(|topic| !topic.name.is_held());
    let topics = visible.filter_map(|topic| {
        let indexes = asked.get(topic.name.as_str());
        let is_asked = |id: &PartitionId| {
            request.topics.is_none()
                || indexes.is_some_and(|all| all.contains(&id.partition.cast_signed()))
        };
        let ids = state.reassignments_of(topic.id).map(|one| one.id);
        let partitions: Vec<_> = ids.filter(is_asked).filter_map(describe).collect();
        (!partitions.is_empty()).then(|| {
            OngoingTopicReassignment::default()
                .with_name(text(&topic.name).into())
                .with_partitions(partitions)
        })
    });
    response.with_topics(topics.collect())
}

pub(crate) async fn alter(
    broker: &Broker,
    request: &AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let deadline = Deadline::new(broker, request.timeout_ms);
    broker.topics.catch_up().await;
    let may_change_factor = request.allow_replication_factor_change;
    let mut by_topic = BTreeMap::<_, Vec<_>>::new();
    for topic in &request.topics {
        let entries = by_topic.entry(topic.name.as_str()).or_default();
        entries.extend(&topic.partitions);
    }
    let mut results = BTreeMap::new();
    while !by_topic.is_empty() {
        let mut group = Vec::new();
        while group.len() < CONCURRENT_TOPICS
            && let Some((name, entries)) = by_topic.pop_first()
        {
            let (deadline, mut topic) = (
                &deadline,
                TopicRequest {
                    broker,
                    name,
                    may_change_factor,
                    results: vec![(0, None); entries.len()],
                    entries,
                },
            );
            group.push(async move {
                let outcome = error_fields(deadline.run(topic.commit()).await);
                for result in topic.results.iter_mut().filter(|(code, _)| *code == 0) {
                    result.clone_from(&outcome);
                }
                (name, topic.results.into_iter())
            });
        }
        results.extend(join_all(group).await);
    }
    // The next request must see the new factors.
    broker.topics.catch_up().await;
    let response = respond(request, |topic| {
        let next = results.get_mut(topic).and_then(Iterator::next);
        next.unwrap_or((ResponseError::UnknownServerError.code(), None))
    });
    log_first_refusal(&response);
    // Kafka repeats the flag only if the request has a topic.
    response.with_allow_replication_factor_change(may_change_factor || request.topics.is_empty())
}

/// A response with the error code and message that `result` gives each partition, in order.
pub(super) fn respond(
    request: &AlterPartitionReassignmentsRequest,
    mut result: impl FnMut(&str) -> Fields,
) -> AlterPartitionReassignmentsResponse {
    let mut messages = 0;
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|target| {
            let (code, message) = result(topic.name.as_str());
            messages += usize::from(message.is_some());
            ReassignablePartitionResponse::default()
                .with_partition_index(target.partition_index)
                .with_error_code(code)
                .with_error_message(message.filter(|_| messages <= MAX_MESSAGES))
        });
        ReassignableTopicResponse::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    AlterPartitionReassignmentsResponse::default()
        .with_error_message(None)
        .with_responses(topics.collect())
}

/// sarama drops the message, and these codes alone do not say what to do.
fn log_first_refusal(response: &AlterPartitionReassignmentsResponse) {
    let codes = [
        ResponseError::InvalidRequest.code(),
        ResponseError::InvalidReplicationFactor.code(),
        ResponseError::PolicyViolation.code(),
    ];
    let first = response.responses.iter().find_map(|topic| {
        let mut partitions = topic.partitions.iter();
        let refused = partitions.find(|one| codes.contains(&one.error_code))?;
        Some((topic.name.as_str(), refused.error_message.as_deref()?))
    });
    if let Some((topic, reason)) = first {
        tracing::warn!(topic, "refused a partition reassignment: {reason}");
    }
}

/// The entries of a request that name one topic.
struct TopicRequest<'a> {
    broker: &'a Broker,
    name: &'a str,
    may_change_factor: bool,
    entries: Vec<&'a ReassignablePartition>,
    /// What the validation of each entry gave.
    results: Vec<Fields>,
}

impl TopicRequest<'_> {
    /// The outcome for all valid entries.
    async fn commit(&mut self) -> Result<(), Refusal> {
        let broker = self.broker;
        for _ in 0..MAX_ATTEMPTS {
            let topic = find_topic(broker, self.name)?;
            let targets = self.validate(&topic);
            // A standalone broker is its own only valid target.
            if targets.is_empty() || !broker.topics.is_clustered() {
                return Ok(());
            }
            let started = targets.values().flatten().count();
            let cancelled = targets.len() - started;
            // A cancellation has none, and may always bring back the former factor.
            let factor = targets.values().flatten().next().map(|t| t.replicas.len());
            let operation = topic
                .plan_reassignment(&broker.meta.applied(), targets)
                .map_err(|error| (ResponseError::InvalidReplicationFactor, error.to_string()))?;
            if let Some(factor) = factor {
                let checked = (broker.topics).check_change(&topic, |facts| facts.factor = factor);
                checked.map_err(AlterError::from)?;
            }
            match broker.meta.propose(operation).await {
                Ok(_) => {
                    let (name, id) = (&topic.record.name, topic.record.id);
                    tracing::info!(%name, %id, started, cancelled, "partition reassignments altered");
                    return Ok(());
                }
                Err(ProposeError::Rejected(Rejection::Conflict)) => broker.topics.catch_up().await,
                Err(error) => return Err(AlterError::Meta(error.into()).into()),
            }
        }
        Err(AlterError::Contended.into())
    }

    /// As in Kafka, the last valid entry of a partition counts.
    fn validate(&mut self, topic: &Topic) -> Targets {
        let mut targets = Targets::new();
        let results = self.entries.iter().map(|entry| {
            error_fields(self.check(topic, entry).map(|target| {
                targets.insert(entry.partition_index.cast_unsigned(), target);
            }))
        });
        self.results = results.collect();
        targets
    }

    fn check(
        &self,
        topic: &Topic,
        entry: &ReassignablePartition,
    ) -> Result<Option<Assignment>, Refusal> {
        if topic.partition(entry.partition_index).is_none() {
            let message = format!("the topic has no partition {}", entry.partition_index);
            return Err((ResponseError::UnknownTopicOrPartition, message));
        }
        let Some(replicas) = &entry.replicas else {
            let id = PartitionId {
                topic: topic.record.id,
                partition: entry.partition_index.cast_unsigned(),
            };
            if self.broker.meta.applied().reassignment(id).is_some() {
                return Ok(None);
            }
            let message = "the partition has no reassignment to cancel";
            return Err((ResponseError::NoReassignmentInProgress, message.into()));
        };
        let (current, factor) = (topic.replicas.wanted, replicas.len());
        let target = (self.broker.topics)
            .assignment(replicas.iter().map(|id| id.0), factor)
            .map_err(|message| (ResponseError::InvalidReplicaAssignment, message))?;
        if factor != current && !self.may_change_factor {
            let message =
                format!("the request forbids changing the factor from {current} to {factor}");
            return Err((ResponseError::InvalidReplicationFactor, message));
        }
        Ok(Some(target))
    }
}
