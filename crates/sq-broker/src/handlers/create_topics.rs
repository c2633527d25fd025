//! The `CreateTopics` handler.

use kafka_protocol::messages::create_topics_request::{CreatableReplicaAssignment, CreatableTopic};
use kafka_protocol::messages::create_topics_response::{
    CreatableTopicConfigs, CreatableTopicResult,
};
use kafka_protocol::messages::{CreateTopicsRequest, CreateTopicsResponse, TopicName as WireName};
use sq_config::{REPLICATION_FACTOR, TopicConfigError, TopicOverrides};
use sq_meta::MAX_REPLICAS;
use sq_partition::metadata::MetaError;
use sq_protocol::ResponseError;
use sq_sim::CollectMap;
use sq_storage::TopicName;
use uuid::Uuid;

use super::admin::{Deadline, Refusal, distinct};
use super::context::Mutations;
use super::describe_configs::{Described, describe_topic};
use super::{short, text};
use crate::broker::Broker;
use crate::topics::{Assignment, CreateTopicError, NewTopic, Requester};

/// Selects the broker's default partition count or replication factor.
const DEFAULT: i32 = -1;

/// Topics whose settings one response lists. Each list takes about 6 kB.
const MAX_DESCRIBED: usize = 10_000;

pub(super) async fn handle(
    broker: &Broker,
    by: Requester,
    request: CreateTopicsRequest,
    quota: Mutations<'_>,
) -> CreateTopicsResponse {
    broker.topics.catch_up().await;
    let deadline = Deadline::new(broker, request.timeout_ms);
    let mut results = Vec::new();
    for (topic, unique) in distinct(request.topics, |topic| topic.name.clone()) {
        // Refusals never wait, so a long request would starve other tasks.
        tokio::task::consume_budget().await;
        let name = topic.name.clone();
        let outcome = match unique {
            Ok(()) => {
                deadline
                    .run(create(broker, &by, topic, request.validate_only, quota))
                    .await
            }
            Err(refusal) => Err(refusal),
        };
        let mut result = result(name, outcome);
        result.configs.take_if(|_| results.len() >= MAX_DESCRIBED);
        results.push(result);
    }
    CreateTopicsResponse::default().with_topics(results)
}

struct Created {
    id: Uuid,
    factor: i16,
    partitions: u32,
    configs: Vec<CreatableTopicConfigs>,
}

fn result(name: WireName, outcome: Result<Created, Refusal>) -> CreatableTopicResult {
    let result = CreatableTopicResult::default().with_name(name);
    match outcome {
        Ok(created) => result
            .with_error_message(None)
            .with_topic_id(created.id)
            .with_num_partitions(created.partitions.cast_signed())
            .with_replication_factor(created.factor)
            .with_configs(Some(created.configs)),
        Err((error, message)) => result
            .with_error_code(error.code())
            .with_error_message(Some(short(message)))
            .with_num_partitions(-1)
            .with_replication_factor(-1)
            .with_configs(Some(Vec::new())),
    }
}

async fn create(
    broker: &Broker,
    by: &Requester,
    mut topic: CreatableTopic,
    validate_only: bool,
    quota: Mutations<'_>,
) -> Result<Created, Refusal> {
    let name = TopicName::new(&topic.name)
        .map_err(|e| (ResponseError::InvalidTopicException, e.to_string()))?;
    // Checked before the other fields, as in Kafka, because clients treat this error as success.
    if exists(broker, &name) {
        return Err(refusal(&MetaError::TopicExists(name).into()));
    }
    // Only the last value of a repeated setting is validated.
    let pairs = topic
        .configs
        .iter()
        .map(|c| (c.name.as_str(), c.value.as_deref()));
    let overrides = TopicOverrides::from_pairs(pairs.collect_map())
        .map_err(|e| (ResponseError::InvalidConfig, e.to_string()))?;
    let partitions = partitions(broker, &topic)?;
    let assigned = assigned(broker, &mut topic.assignments)
        .map_err(|message| (ResponseError::InvalidReplicaAssignment, message))?;
    let is_default = assigned.is_empty() && i32::from(topic.replication_factor) == DEFAULT;
    let max_factor = broker
        .topics
        .factor_to_reach(&overrides)
        .filter(|_| is_default);
    let overrides = with_factor(broker, &topic, overrides)?;
    let overrides = broker.topics.with_default_policy(overrides);
    broker
        .topics
        .check_features(&overrides)
        .map_err(|e| (ResponseError::InvalidConfig, e.to_string()))?;
    let factor = i16::try_from(overrides.replicas().wanted).unwrap_or(i16::MAX);
    let configs = describe_topic(&broker.topics, &overrides, overrides.replicas().wanted);
    let configs = configs.into_iter().map(config).collect();

    let new = NewTopic {
        name,
        partitions,
        overrides,
    };
    let id = if validate_only {
        broker.topics.check(&new, by).map_err(|e| refusal(&e))?;
        Uuid::nil()
    } else {
        if broker.topics.check(&new, by).is_ok() {
            quota.charge(partitions as usize)?;
        }
        broker
            .topics
            .create_exactly(new, by.clone(), assigned, max_factor)
            .await
            .map_err(|e| refusal(&e))?
            .record
            .id
            .uuid()
    };
    Ok(Created {
        id,
        factor,
        partitions,
        configs,
    })
}

/// Whether an open topic has this name. A closed one may have been deleted; creating it resolves the doubt.
fn exists(broker: &Broker, name: &TopicName) -> bool {
    let current = broker.topics.current();
    let topic = current.by_name(name.as_str());
    topic.is_some_and(|topic| !topic.is_closed())
}

/// The partition count, from `num_partitions` or the manual assignment.
fn partitions(broker: &Broker, topic: &CreatableTopic) -> Result<u32, Refusal> {
    if !topic.assignments.is_empty() {
        if topic.num_partitions != DEFAULT || i32::from(topic.replication_factor) != DEFAULT {
            let message = "with an assignment, partitions and replication factor must be -1";
            return Err((ResponseError::InvalidRequest, message.into()));
        }
        return Ok(u32::try_from(topic.assignments.len()).unwrap_or(u32::MAX));
    }
    // Kafka reports this before an invalid partition count.
    if let factor @ (..=-2 | 0) = topic.replication_factor {
        let message = format!("a topic can't have {factor} replicas");
        return Err((ResponseError::InvalidReplicationFactor, message));
    }
    match topic.num_partitions {
        DEFAULT => Ok(broker.setting(|settings| settings.default_partitions)),
        number => u32::try_from(number)
            .ok()
            .filter(|n| *n > 0)
            .ok_or_else(|| {
                (
                    ResponseError::InvalidPartitions,
                    format!("a topic can't have {number} partitions"),
                )
            }),
    }
}

/// Validates a manual assignment and orders it by partition.
fn assigned(
    broker: &Broker,
    assignments: &mut [CreatableReplicaAssignment],
) -> Result<Vec<Assignment>, String> {
    assignments.sort_by_key(|assignment| assignment.partition_index);
    let factor = assignments
        .first()
        .map_or(0, |first| first.broker_ids.len());
    let checked = (0..).zip(assignments).map(|(index, assignment)| {
        if assignment.partition_index != index {
            return Err("assignments must number the partitions consecutively from 0".into());
        }
        broker
            .topics
            .assignment(assignment.broker_ids.iter().map(|id| id.0), factor)
    });
    checked.collect()
}

/// Adds the replication factor from the assignment, the request field or the default.
fn with_factor(
    broker: &Broker,
    topic: &CreatableTopic,
    overrides: TopicOverrides,
) -> Result<TopicOverrides, Refusal> {
    let factor = match (topic.assignments.first(), topic.replication_factor) {
        (Some(first), _) => first.broker_ids.len(),
        (None, -1) => return Ok(broker.topics.with_default_factor(overrides)),
        (None, factor) => usize::try_from(factor).unwrap_or(0),
    };
    let overrides = overrides.or_factor(factor);
    if factor > MAX_REPLICAS || overrides.replicas().wanted != factor {
        let message = format!(
            "the replication factor must be from 1 to {MAX_REPLICAS}, and equal {REPLICATION_FACTOR} if that is set"
        );
        return Err((ResponseError::InvalidReplicationFactor, message));
    }
    Ok(overrides)
}

fn config(described: Described) -> CreatableTopicConfigs {
    CreatableTopicConfigs::default()
        .with_name(text(described.name))
        .with_value(Some(text(described.value)))
        .with_read_only(described.read_only)
        .with_config_source(described.source as i8)
}

fn refusal(error: &CreateTopicError) -> Refusal {
    let code = match error {
        // As Kafka answers for names that differ only in `.` and `_`.
        _ if error.is_name_collision() => ResponseError::InvalidTopicException,
        CreateTopicError::Partitions(_) => ResponseError::InvalidPartitions,
        CreateTopicError::NoRoom(_) | CreateTopicError::Policy(_) => ResponseError::PolicyViolation,
        CreateTopicError::Config(TopicConfigError::Fixed {
            name: REPLICATION_FACTOR,
            ..
        }) => ResponseError::InvalidReplicationFactor,
        CreateTopicError::Config(_) => ResponseError::InvalidConfig,
        CreateTopicError::Meta(MetaError::TopicExists(_)) => ResponseError::TopicAlreadyExists,
        CreateTopicError::Meta(_) | CreateTopicError::InTheWay(_) => {
            ResponseError::KafkaStorageError
        }
        CreateTopicError::Stopping => ResponseError::RequestTimedOut,
    };
    (code, error.to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kafka_protocol::messages::MetadataRequest;
    use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
    use sq_sim::SystemClock;

    use super::super::metadata;
    use super::*;
    use crate::testing::{TestBroker, block_on, disk, failing_metadata, try_start_with};

    /// A request to create topic `t`.
    fn request() -> CreateTopicsRequest {
        let topic = CreatableTopic::default()
            .with_name(WireName(text("t")))
            .with_num_partitions(1)
            .with_replication_factor(1);
        CreateTopicsRequest::default().with_topics(vec![topic])
    }

    /// A broker that failed to commit the deletion of topic `t`.
    async fn with_a_deletion_in_doubt() -> TestBroker {
        let fs = disk(1).await;
        let broker = try_start_with(&fs, 1, Arc::new(SystemClock), |_| {}).await;
        let broker = broker.unwrap();
        assert_eq!(
            handle(
                &broker,
                Requester::Operator,
                request(),
                Mutations::default()
            )
            .await
            .topics[0]
                .error_code,
            0
        );
        let current = broker.topics.current();
        let topic = current.by_name("t").unwrap();
        topic.partition(0).unwrap().reader().await.unwrap();
        fs.inject(failing_metadata());
        broker.topics.delete(topic.record.id).await.unwrap_err();
        assert!(topic.is_closed());
        fs.clear_faults();
        broker
    }

    #[test]
    fn create_topics_resolves_an_in_doubt_deletion() {
        // Just reporting that it exists would leave it closed until another topic is created or deleted.
        block_on(async {
            let broker = with_a_deletion_in_doubt().await;
            handle(
                &broker,
                Requester::Operator,
                request(),
                Mutations::default(),
            )
            .await;
            let current = broker.topics.current();
            assert!(!current.by_name("t").unwrap().is_closed());
            broker.close().await;
        });
    }

    #[test]
    fn rejecting_many_topics_yields_to_other_tasks() {
        // Regression: other tasks on the thread waited until all topics were rejected.
        block_on(async {
            let fs = disk(1).await;
            let broker = try_start_with(&fs, 1, Arc::new(SystemClock), |_| {}).await;
            let broker = broker.unwrap();
            let topic = |n| CreatableTopic::default().with_name(WireName(text(format!("{n}!"))));
            let topics = (0..1_000).map(topic).collect();
            let request = CreateTopicsRequest::default().with_topics(topics);
            let mut handled = std::pin::pin!(handle(
                &broker,
                Requester::Operator,
                request,
                Mutations::default()
            ));
            let mut turns = 0;
            let response = std::future::poll_fn(|context| {
                turns += 1;
                handled.as_mut().poll(context)
            })
            .await;
            assert_eq!(response.topics.len(), 1_000);
            assert!(turns > 1);
            broker.close().await;
        });
    }

    #[test]
    fn a_topic_that_is_created_again_keeps_its_partition_count() {
        block_on(async {
            let broker = try_start_with(&disk(1).await, 1, Arc::new(SystemClock), |_| {}).await;
            let broker = broker.unwrap();
            for partitions in [9, 6] {
                let new = NewTopic {
                    partitions,
                    ..crate::testing::new_topic("t")
                };
                let topic = broker.topics.create(new).await.unwrap();
                broker.topics.delete(topic.record.id).await.unwrap();
            }
            let topics = ["t", "u"]
                .map(|name| MetadataRequestTopic::default().with_name(Some(WireName(text(name)))));
            let request = MetadataRequest::default().with_topics(Some(topics.into()));
            let session = sq_security::Session::anonymous(([127, 0, 0, 1], 1).into());
            let response =
                metadata::handle(&broker, &session, 12, request, Mutations::default()).await;
            let counts = response.topics.iter().map(|topic| topic.partitions.len());
            assert_eq!(counts.collect::<Vec<_>>(), [6, 1]);
        });
    }

    #[test]
    fn a_metadata_request_resolves_an_in_doubt_deletion() {
        // Regression: the topic was reported without a leader until another topic was created or deleted.
        block_on(async {
            let broker = with_a_deletion_in_doubt().await;
            let topic = MetadataRequestTopic::default().with_name(Some(WireName(text("t"))));
            let request = MetadataRequest::default().with_topics(Some(vec![topic]));
            let session = sq_security::Session::anonymous(([127, 0, 0, 1], 1).into());
            let response =
                metadata::handle(&broker, &session, 12, request, Mutations::default()).await;
            assert_eq!(response.topics[0].error_code, 0);
            let current = broker.topics.current();
            assert!(!current.by_name("t").unwrap().is_closed());
            broker.close().await;
        });
    }
}
