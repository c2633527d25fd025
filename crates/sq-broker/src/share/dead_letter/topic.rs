//! Finds or creates a dead-letter topic, and appends to it on the broker that leads the partition.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use sq_config::{CompressionType, DeadLetterConfig, TimestampType, TopicOverrides};
use sq_meta::BrokerId;
use sq_partition::NewBatch;
use sq_protocol::batch::{BatchHeader, Compression};
use sq_replication::peer::Lane;
use sq_replication::{Codec, Service};
use sq_sim::task::timeout;
use sq_storage::TopicName;
use sq_util::quote::quote;
use uuid::Uuid;

use super::STOPPING;
use crate::cluster::membership::MAX_REPLICATED_BATCH_BYTES;
use crate::share::env::Env;
use crate::topics::{NewTopic, Requester, Topic};

const ENABLE: &str = "errors.deadletterqueue.group.enable";

/// A batch that takes longer may still be stored, and is then repeated.
const APPEND_TIMEOUT: Duration = Duration::from_secs(15);

pub(in crate::share) static SERVICE: Service<Append, Appended> = Service {
    tag: 40,
    lane: Lane::Bulk,
    feature: None,
    request: Codec::PROTOBUF,
    response: Codec::DELIMITED,
};

#[derive(Clone, PartialEq, Message)]
pub(in crate::share) struct Append {
    #[prost(fixed64, tag = "1")]
    topic_high: u64,
    #[prost(fixed64, tag = "2")]
    topic_low: u64,
    #[prost(int32, tag = "3")]
    partition: i32,
    #[prost(bytes = "bytes", tag = "4")]
    batch: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub(in crate::share) struct Appended {
    /// `None` once the batch is durable.
    #[prost(string, optional, tag = "1")]
    error: Option<String>,
}

pub(super) fn is_enabled(topic: &Topic) -> bool {
    topic.overrides.option(ENABLE) == Some("true")
}

pub(super) fn max_batch_bytes(topic: &Topic) -> usize {
    (topic.config.max_message_bytes as usize).min(MAX_REPLICATED_BATCH_BYTES)
}

pub(super) fn codec(topic: &Topic) -> Compression {
    match topic.compression {
        CompressionType::Gzip => Compression::Gzip,
        CompressionType::Snappy => Compression::Snappy,
        CompressionType::Lz4 => Compression::Lz4,
        CompressionType::Zstd => Compression::Zstd,
        _ => Compression::None,
    }
}

fn check(topic: &Topic) -> Result<(), String> {
    if !is_enabled(topic) {
        return Err(format!(
            "topic {} takes no dead letters; set {ENABLE}=true on it",
            topic.record.name
        ));
    }
    topic.check_writable()
}

/// The group's dead-letter topic, if it may be written.
pub(super) async fn find(env: &Env, config: &DeadLetterConfig) -> Result<Arc<Topic>, String> {
    let name = TopicName::new(&config.topic)
        .map_err(|error| format!("errors.deadletterqueue.topic.name: {error}"))?;
    if !config.topic.starts_with(&config.topic_prefix) {
        let prefix = quote(&config.topic_prefix);
        return Err(format!(
            "topic {name} does not start with {prefix:?}; choose another, or change group.dead_letter_topic_prefix"
        ));
    }
    let topics = env.topics.upgrade().ok_or(STOPPING)?;
    let found = topics.current().by_name(&config.topic).cloned();
    let topic = match found {
        Some(topic) => topic,
        None if config.auto_create => {
            let settings = [
                (ENABLE, Some("true")),
                ("message.timestamp.type", Some("CreateTime")),
            ];
            let (partitions, is_inherited) = topics.automatic_partitions(&name);
            let new = NewTopic {
                name: name.clone(),
                partitions,
                overrides: TopicOverrides::from_pairs(settings)
                    .map_err(|error| error.to_string())?,
            };
            let by = config.set_by.as_ref();
            let by = by.map_or_default(|(user, _)| Requester::new(env.groups.policy(), user));
            // Compaction would drop dead letters, and refuse those without a key.
            let topic = topics.create_without_default_policy(new, by).await;
            let topic = topic.map_err(|error| format!("cannot create topic {name}: {error}"))?;
            if is_inherited {
                crate::topics::log_inherited(&topic);
            }
            topic
        }
        None => {
            return Err(format!(
                "topic {name} does not exist; create it with {ENABLE}=true"
            ));
        }
    };
    check(&topic).map(|()| topic)
}

/// Makes a batch durable in the partition that belongs to `source_partition`.
pub(super) async fn append(
    env: &Env,
    topic: &Topic,
    source_partition: i32,
    batch: Bytes,
) -> Result<(), String> {
    let partition = source_partition
        .checked_rem(topic.record.partitions.cast_signed())
        .unwrap_or(0);
    let (topic_high, topic_low) = topic.record.id.uuid().as_u64_pair();
    let request = Append {
        topic_high,
        topic_low,
        partition,
        batch,
    };
    let leader = topic
        .partition(partition)
        .and_then(|partition| partition.watch_leadership().borrow().leader);
    let meta = env.topics.upgrade().ok_or(STOPPING)?.metadata().clone();
    let error = match leader {
        None if meta.is_clustered() => Some("it has no leader".to_owned()),
        Some(id) if leader != env.broker_id() => {
            let answer = meta
                .call(
                    &SERVICE,
                    BrokerId(id.cast_unsigned()),
                    &request,
                    APPEND_TIMEOUT,
                )
                .await;
            answer.map_or_else(
                |_| Some(format!("broker {id} did not answer")),
                |answer| answer.error,
            )
        }
        _ => serve(env, request).await.error,
    };
    error.map_or(Ok(()), |cause| {
        Err(format!(
            "cannot write to {}/{partition}: {cause}",
            topic.record.name
        ))
    })
}

/// The side of the dead-letter partition's leader.
pub(in crate::share) async fn serve(env: &Env, request: Append) -> Appended {
    let storing = async {
        let (_, _writing) = env.topics.upgrade().ok_or(STOPPING)?.begin_write();
        let topic = env.topic(Uuid::from_u64_pair(request.topic_high, request.topic_low));
        let topic = topic.ok_or("its leader does not know the topic")?;
        check(&topic)?;
        let partition = topic
            .partition(request.partition)
            .ok_or("its leader does not know the partition")?;
        let header = BatchHeader::parse(&request.batch).ok_or("the batch is malformed")?;
        let is_stamped = topic.timestamp_type == TimestampType::LogAppendTime;
        let batch = NewBatch::with_timestamp_type(request.batch, &header, is_stamped);
        let stored = async {
            partition.submit(batch).await?.committed().await?;
            // The record is about to be finished for good, whatever the sync interval.
            partition.sync().await
        };
        stored.await.map_err(|error| error.to_string())
    };
    let result = timeout(&*env.clock, APPEND_TIMEOUT, storing).await;
    Appended {
        error: result.map_or_else(|| Some("the append timed out".to_owned()), Result::err),
    }
}
