//! `Metadata`: brokers, topics and partition leaders.

use std::collections::HashSet;
use std::sync::Arc;

use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    BrokerId, MetadataRequest, MetadataResponse, TopicName as WireName,
};
use sq_sim::FileSystem;
use sq_storage::TopicName;
use uuid::Uuid;

use super::{operations, text};
use crate::broker::Broker;
use crate::cluster::metadata::{MetaError, TopicId};
use crate::config::TopicOverrides;
use crate::partition::Partition;
use crate::protocol::ResponseError;
use crate::topics::{CreateTopicError, NewTopic, Topic};

/// "Nobody", where a partition's leader is named.
const NO_LEADER: BrokerId = BrokerId(-1);

/// The first version in which an empty list means no topic, and a null one all of them.
const EMPTY_IS_NONE: i16 = 1;

/// The first version in which a client says whether asking for a topic may create it (KIP-204).
const AUTO_CREATE_FLAG_SINCE: i16 = 4;

/// The first version in which a partition's error is told. kafkajs, which speaks no later one than 6, takes no
/// answer that has an error for any of its partitions.
const PARTITION_ERRORS: i16 = 7;

pub(super) async fn handle<F: FileSystem>(
    broker: &Broker<F>,
    version: i16,
    request: MetadataRequest,
) -> MetadataResponse {
    let creates = broker.config.auto_create_topics
        && (version < AUTO_CREATE_FLAG_SINCE || request.allow_auto_topic_creation);
    let mut topics = match request.topics {
        None => all(broker),
        Some(asked) if asked.is_empty() && version < EMPTY_IS_NONE => all(broker),
        Some(asked) => {
            let mut topics = Vec::with_capacity(asked.len());
            let mut seen = HashSet::with_capacity(asked.len());
            for mut topic in asked {
                // The Java client sends an empty name, not null, beside an id.
                if !topic.topic_id.is_nil() {
                    topic.name = None;
                }
                // A topic that is named again is answered once, as by Kafka: an answer grows with
                // the partitions there are, and not with how often a client asks for them.
                if !seen.insert((topic.name.clone(), topic.topic_id)) {
                    continue;
                }
                topics.push(one(broker, topic, creates).await);
            }
            topics
        }
    };
    let with_topic = operations::with_topic(request.include_topic_authorized_operations);
    for topic in &mut topics {
        topic.topic_authorized_operations = with_topic;
        if version < PARTITION_ERRORS {
            for partition in &mut topic.partitions {
                partition.error_code = 0;
            }
        }
    }
    let with_cluster = operations::with_cluster(request.include_cluster_authorized_operations);
    let identity = &broker.identity;
    let this = MetadataResponseBroker::default()
        .with_node_id(BrokerId(identity.broker_id))
        .with_host(text(&identity.advertised.host))
        .with_port(identity.advertised.port.into());
    MetadataResponse::default()
        .with_brokers(vec![this])
        .with_cluster_id(Some(text(&identity.cluster_id)))
        .with_controller_id(BrokerId(identity.broker_id))
        .with_topics(topics)
        .with_cluster_authorized_operations(with_cluster)
}

fn all<F: FileSystem>(broker: &Broker<F>) -> Vec<MetadataResponseTopic> {
    broker
        .topics
        .current()
        .iter()
        .map(|topic| describe(broker, topic))
        .collect()
}

async fn one<F: FileSystem>(
    broker: &Broker<F>,
    asked: MetadataRequestTopic,
    creates: bool,
) -> MetadataResponseTopic {
    let failed = |error: ResponseError, name: Option<WireName>, id: Uuid| {
        MetadataResponseTopic::default()
            .with_error_code(error.code())
            .with_name(name)
            .with_topic_id(id)
    };
    let Some(name) = asked.name else {
        let id = asked.topic_id;
        return match broker.topics.current().by_id(TopicId::from_uuid(id)) {
            Some(topic) => describe(broker, topic),
            None => failed(ResponseError::UnknownTopicId, None, id),
        };
    };
    match find_or_create(broker, &name, creates).await {
        Ok(topic) => describe(broker, &topic),
        Err(error) => failed(error, Some(name), Uuid::nil()),
    }
}

async fn find_or_create<F: FileSystem>(
    broker: &Broker<F>,
    name: &str,
    creates: bool,
) -> Result<Arc<Topic<F>>, ResponseError> {
    let served = || broker.topics.current().by_name(name).map(Arc::clone);
    let mut topic = served();
    if topic.as_ref().is_some_and(|topic| topic.is_closed()) {
        // Whether it was deleted is not known, or was not.
        broker.topics.settle().await;
        topic = served();
    }
    if let Some(topic) = topic {
        return Ok(topic);
    }
    let name = TopicName::new(name).map_err(|_| ResponseError::InvalidTopicException)?;
    if !creates {
        return Err(ResponseError::UnknownTopicOrPartition);
    }
    let partitions = broker.config.default_partitions;
    let new = NewTopic {
        name: name.clone(),
        partitions,
        overrides: TopicOverrides::default(),
    };
    match broker.topics.create(new).await {
        Ok(topic) => Ok(topic),
        // Somebody else was faster.
        Err(CreateTopicError::Meta(MetaError::TopicExists(_))) => broker
            .topics
            .current()
            .by_name(name.as_str())
            .map(Arc::clone)
            .ok_or(ResponseError::LeaderNotAvailable),
        Err(error) => {
            tracing::warn!(%name, %error, "automatic topic creation failed");
            Err(match error {
                CreateTopicError::BrokerFull { .. } | CreateTopicError::Partitions(_) => {
                    ResponseError::PolicyViolation
                }
                _ => ResponseError::LeaderNotAvailable,
            })
        }
    }
}

pub(super) fn describe<F: FileSystem>(
    broker: &Broker<F>,
    topic: &Topic<F>,
) -> MetadataResponseTopic {
    let id = BrokerId(broker.identity.broker_id);
    let partition = |partition: &Partition<F>| {
        let (epoch, has_leader) = partition.leadership();
        let described = MetadataResponsePartition::default()
            .with_partition_index(partition.id().partition.cast_signed())
            .with_leader_id(id)
            .with_leader_epoch(epoch)
            .with_replica_nodes(vec![id])
            .with_isr_nodes(vec![id]);
        if has_leader {
            return described;
        }
        // Producers leave it out where a record may go to any partition: some go by the leader, and some by the error
        // alone. One that is being opened is there soon.
        described
            .with_leader_id(NO_LEADER)
            .with_error_code(ResponseError::LeaderNotAvailable.code())
    };
    MetadataResponseTopic::default()
        .with_name(Some(WireName(text(&topic.record.name))))
        .with_topic_id(topic.record.id.uuid())
        .with_partitions(topic.partitions().iter().map(partition).collect())
}
