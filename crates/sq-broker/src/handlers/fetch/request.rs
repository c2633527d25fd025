//! A fetch request resolved against the current topics.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::fetch_request::FetchPartition;
use kafka_protocol::messages::{FetchRequest, TopicName as WireName};
use sq_config::CompressionType;
use sq_protocol::ResponseError;
use sq_sim::FileSystem;
use uuid::Uuid;

use crate::broker::Broker;
use crate::cluster::metadata::TopicId;
use crate::handlers::{READ_COMMITTED, check_leader_epoch, text};
use crate::partition::Partition;
use crate::topics::Topic;

/// The first version that names topics by id (KIP-516).
pub(crate) const BY_ID: i16 = 13;

/// The first version that can read zstd (KIP-110). Like Kafka, sq checks only the topic setting.
const ZSTD_SINCE: i16 = 10;

/// The partition at which a connection's next fetch starts: the first that did not fit the last
/// response. This keeps partitions at the end of a long list from starving.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchCursor(Option<(Uuid, String, i32)>);

/// The position and size of a read. The topic id tells a recreated topic from the deleted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReadPosition {
    pub(super) topic: TopicId,
    pub(super) partition: i32,
    pub(super) offset: u64,
    /// The fetch's byte limit.
    pub(super) room: usize,
}

impl ReadPosition {
    pub(super) fn is_same_partition(&self, other: &Self) -> bool {
        (self.topic, self.partition) == (other.topic, other.partition)
    }
}

/// Caps `max_wait_ms`, which bounds how long a vanished client holds resources.
const MAX_WAIT: Duration = Duration::from_mins(5);

/// A fetch.
pub(super) struct Fetch<F: FileSystem> {
    /// With fewer bytes, the fetch waits until `max_wait` expires.
    pub(super) min_bytes: usize,
    pub(super) max_wait: Duration,
    /// Whether it reads below the last stable offset, and gets the aborted transactions.
    pub(super) is_committed: bool,
    /// The limit on batch bytes. The first batch may exceed it.
    pub(super) max_bytes: usize,
    /// The topics in the request's order, as they are named there.
    pub(super) topics: Vec<(WireName, Uuid)>,
    /// The partitions in the request's order.
    pub(super) wanted: Vec<FetchTarget<F>>,
}

/// A partition of a fetch.
pub(super) struct FetchTarget<F: FileSystem> {
    /// The index of its topic in the request.
    pub(super) topic: usize,
    pub(super) partition_index: i32,
    pub(super) offset: i64,
    /// The epoch of the last record that the client read; −1 if not given.
    pub(super) last_epoch: i32,
    pub(super) max_bytes: usize,
    source: Result<Arc<Topic<F>>, ResponseError>,
}

impl<F: FileSystem> Fetch<F> {
    pub(super) fn new(broker: &Broker<F>, version: i16, request: FetchRequest) -> Self {
        let current = broker.topics.current();
        let mut topics = Vec::with_capacity(request.topics.len());
        let mut wanted = Vec::new();
        let mut first_named = HashMap::new();
        let mut seen = HashSet::new();
        for (index, topic) in request.topics.into_iter().enumerate() {
            let found = if version >= BY_ID {
                current
                    .by_id(TopicId::from_uuid(topic.topic_id))
                    .ok_or(ResponseError::UnknownTopicId)
            } else {
                current
                    .by_name(&topic.topic)
                    .ok_or(ResponseError::UnknownTopicOrPartition)
            };
            let found = found.and_then(|topic| {
                if version < ZSTD_SINCE && topic.compression == CompressionType::Zstd {
                    return Err(ResponseError::UnsupportedCompressionType);
                }
                Ok(Arc::clone(topic))
            });
            // A repeated partition is read once, as in Kafka, so that a request cannot multiply its reads.
            let key = (topic.topic.clone(), topic.topic_id);
            let first = *first_named.entry(key).or_insert(index);
            let new = topic
                .partitions
                .iter()
                .filter(|p| seen.insert((first, p.partition)));
            wanted.extend(new.map(|p| FetchTarget::new(index, p, found.clone())));
            // Copied, because the name would pin the whole request buffer.
            topics.push((WireName(text(topic.topic.as_str())), topic.topic_id));
        }
        let max_bytes = size(request.max_bytes).min(broker.config.limits.max_fetch_bytes);
        Self {
            // A minimum above the maximum could never be met.
            min_bytes: size(request.min_bytes).min(max_bytes),
            max_wait: Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0))
                .min(MAX_WAIT),
            is_committed: request.isolation_level == READ_COMMITTED,
            max_bytes,
            topics,
            wanted,
        }
    }

    /// The partition at this index of the request, if it was resolved.
    pub(super) fn partition(&self, at: usize) -> Option<&Partition<F>> {
        self.wanted.get(at)?.partition()
    }

    /// Bytes of names that were copied from the request.
    pub(super) fn name_bytes(&self) -> usize {
        self.topics.iter().map(|(name, _)| name.len()).sum()
    }

    /// The index of the partition to begin with.
    pub(super) fn start_at(&self, cursor: &FetchCursor) -> usize {
        let Some((id, name, partition)) = &cursor.0 else {
            return 0;
        };
        self.wanted
            .iter()
            .position(|wanted| {
                let topic = self.topics.get(wanted.topic);
                wanted.partition_index == *partition
                    && topic.is_some_and(|(n, i)| i == id && n.as_str() == name)
            })
            .unwrap_or(0)
    }

    /// The cursor that makes the next fetch begin at this index.
    pub(super) fn cursor(&self, at: usize) -> FetchCursor {
        let wanted = self.wanted.get(at);
        FetchCursor(wanted.and_then(|wanted| {
            let (name, id) = self.topics.get(wanted.topic)?;
            Some((*id, name.to_string(), wanted.partition_index))
        }))
    }
}

impl<F: FileSystem> FetchTarget<F> {
    fn new(
        topic: usize,
        asked: &FetchPartition,
        found: Result<Arc<Topic<F>>, ResponseError>,
    ) -> Self {
        let index = asked.partition;
        let source = found.and_then(|topic| {
            let partition = topic.partition(index);
            let partition = partition.ok_or(ResponseError::UnknownTopicOrPartition)?;
            check_leader_epoch(partition, asked.current_leader_epoch)?;
            Ok(topic)
        });
        Self {
            topic,
            partition_index: index,
            offset: asked.fetch_offset,
            last_epoch: asked.last_fetched_epoch,
            max_bytes: size(asked.partition_max_bytes),
            source,
        }
    }

    /// The partition, if it was resolved.
    pub(super) fn partition(&self) -> Option<&Partition<F>> {
        self.source.as_ref().ok()?.partition(self.partition_index)
    }

    /// The topic's id, if it was resolved.
    fn topic_id(&self) -> Option<TopicId> {
        self.source.as_ref().ok().map(|topic| topic.record.id)
    }

    /// Where a read of the partition begins.
    pub(super) fn place(&self, offset: u64, room: usize) -> Option<ReadPosition> {
        Some(ReadPosition {
            topic: self.topic_id()?,
            partition: self.partition_index,
            offset,
            room,
        })
    }

    /// Whether this target reads from `place`, ignoring the byte limit.
    pub(super) fn is_at(&self, place: &ReadPosition) -> bool {
        self.is_for(place) && u64::try_from(self.offset) == Ok(place.offset)
    }

    /// Whether this target reads the partition of `place`.
    pub(super) fn is_for(&self, place: &ReadPosition) -> bool {
        self.partition_index == place.partition && self.topic_id() == Some(place.topic)
    }

    /// Why the partition could not be resolved.
    pub(super) fn error_code(&self) -> ResponseError {
        self.source
            .as_ref()
            .err()
            .copied()
            .unwrap_or(ResponseError::UnknownTopicOrPartition)
    }
}

/// Converts a size from the wire. Negative values become 0.
fn size(bytes: i32) -> usize {
    usize::try_from(bytes).unwrap_or(0)
}
