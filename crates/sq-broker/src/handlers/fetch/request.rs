//! A fetch request, and the partitions that one pass reads.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::fetch_request::FetchPartition;
use kafka_protocol::messages::{FetchRequest, TopicName as WireName};
use sq_config::CompressionType;
use sq_coordinator::group::offsets_view::SLOTS;
use sq_meta::PartitionId;
use sq_partition::metadata::TopicId;
use sq_partition::{Partition, PartitionReader, ReadError, StoredBatch};
use sq_protocol::ResponseError;
use sq_protocol::fetch::ZSTD_SINCE;
use sq_security::Session;
use sq_util::budget::Budget;
use uuid::Uuid;

use super::rack::Locality;
use super::records::Records;
use crate::broker::Broker;
use crate::handlers::{Authorizer, READ_COMMITTED, check_leader_epoch, text};
use crate::large_reads::LargeReads;
use crate::quota::Meter;
use crate::topics::{Topic, TopicMap, TopicTraffic};

/// The first version that names topics by id (KIP-516).
pub(crate) const BY_ID: i16 = 13;

/// The partition at which a connection's next fetch starts: the first that did not fit the last
/// response. This keeps partitions at the end of a long list from starving.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FetchCursor(Option<(TopicId, i32)>);

/// The position and size of a read. The topic id tells a recreated topic from the deleted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReadPosition {
    pub(super) topic: TopicId,
    pub(super) partition: i32,
    pub(super) offset: u64,
    /// The fetch's byte limit.
    pub(super) room: usize,
    /// The topic's `max.message.bytes`.
    pub(super) max_batch_bytes: usize,
}

impl ReadPosition {
    pub(super) async fn read(
        self,
        reader: &PartitionReader,
        limits: &LargeReads,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        limits
            .read(reader, self.offset, self.room, self.max_batch_bytes)
            .await
    }
}

impl ReadPosition {
    pub(super) fn is_same_partition(&self, other: &Self) -> bool {
        (self.topic, self.partition) == (other.topic, other.partition)
    }
}

/// Caps `max_wait_ms`, which bounds how long a vanished client holds resources.
pub(super) const MAX_WAIT: Duration = Duration::from_mins(5);

/// A topic as a request names it: by name or by id, with the other left empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TopicKey {
    pub(super) name: WireName,
    pub(super) id: Uuid,
}

impl TopicKey {
    fn new(name: &WireName, id: Uuid) -> Self {
        // Copied, because the name would pin the whole request buffer.
        let name = WireName(text(name.as_str()));
        Self { name, id }
    }

    pub(super) fn find<'a>(
        &self,
        topics: &'a TopicMap,
        version: i16,
    ) -> Result<&'a Arc<Topic>, ResponseError> {
        if version >= BY_ID {
            let found = topics.readable_by_id(TopicId::from_uuid(self.id));
            found.ok_or(ResponseError::UnknownTopicId)
        } else {
            let found = topics.readable(&self.name);
            found.ok_or(ResponseError::UnknownTopicOrPartition)
        }
    }
}

/// What a request asks of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Asked {
    pub(super) partition: i32,
    pub(super) offset: i64,
    /// The epoch of the last record that the client read; −1 if not given.
    pub(super) last_epoch: i32,
    leader_epoch: i32,
    pub(super) max_bytes: usize,
}

/// The partitions and the session of a request.
pub(super) struct Request {
    pub(super) version: i16,
    pub(super) session_id: i32,
    pub(super) session_epoch: i32,
    pub(super) topics: Vec<(TopicKey, Vec<Asked>)>,
    pub(super) forgotten: Vec<(TopicKey, Vec<i32>)>,
}

impl Request {
    pub(super) fn new(version: i16, request: FetchRequest) -> Self {
        let asked = |partition: &FetchPartition| Asked {
            partition: partition.partition,
            offset: partition.fetch_offset,
            last_epoch: partition.last_fetched_epoch,
            // Unlike other requests, a fetch may say "no epoch" with any negative number.
            leader_epoch: partition.current_leader_epoch.max(-1),
            max_bytes: size(partition.partition_max_bytes),
        };
        let topics = request.topics.iter().map(|topic| {
            let key = TopicKey::new(&topic.topic, topic.topic_id);
            (key, topic.partitions.iter().map(asked).collect())
        });
        let forgotten = request.forgotten_topics_data.into_iter();
        let forgotten = forgotten.map(|t| (TopicKey::new(&t.topic, t.topic_id), t.partitions));
        Self {
            version,
            session_id: request.session_id,
            session_epoch: request.session_epoch,
            topics: topics.collect(),
            forgotten: forgotten.collect(),
        }
    }

    /// Bytes of names that were copied from the request.
    pub(super) fn name_bytes(&self) -> usize {
        let named = self.topics.iter().map(|(key, _)| key);
        let keys = named.chain(self.forgotten.iter().map(|(key, _)| key));
        keys.map(|key| key.name.len()).sum()
    }
}

/// The sender of a fetch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Client<'a> {
    pub(crate) user: &'a str,
    pub(crate) meter: Option<&'a Arc<Meter>>,
    pub(crate) session: Option<&'a Arc<Session>>,
}

/// A fetch.
pub(super) struct Fetch {
    /// With fewer bytes, the fetch waits until `max_wait` expires.
    pub(super) min_bytes: usize,
    pub(super) max_wait: Duration,
    /// Whether it reads below the last stable offset, and gets the aborted transactions.
    pub(super) is_committed: bool,
    /// The limit on batch bytes. The first batch may exceed it.
    pub(super) max_bytes: usize,
    /// The partitions that the current pass reads, in order.
    pub(super) wanted: Vec<FetchTarget>,
    pub(super) locality: Locality,
    /// Whether it gets no records, because of a quota.
    pub(super) is_withheld: bool,
    /// The broker's fetch memory, as the sender may take it.
    pub(super) budget: Budget,
    session: Option<Arc<Session>>,
}

/// A partition of a fetch.
#[derive(Clone)]
pub(super) struct FetchTarget {
    /// Its number among the connection's partitions.
    pub(super) slot: usize,
    pub(super) asked: Asked,
    /// Whether the client has all that the last read of the partition saw.
    pub(super) was_at_end: bool,
    source: Result<Arc<Topic>, ResponseError>,
}

impl Fetch {
    pub(super) fn new(broker: &Broker, request: &FetchRequest, client: Client<'_>) -> Self {
        let listener = client.session.and_then(|s| s.listener.as_deref());
        let allowed = client.meter.and_then(|meter| meter.max_fetch_bytes());
        let max_bytes = size(request.max_bytes)
            .min(broker.settings.limits.max_fetch_bytes)
            .min(allowed.unwrap_or(usize::MAX));
        Self {
            // A minimum above the maximum could never be met.
            min_bytes: size(request.min_bytes).min(max_bytes),
            max_wait: Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0))
                .min(MAX_WAIT),
            is_committed: request.isolation_level == READ_COMMITTED,
            max_bytes,
            wanted: Vec::new(),
            locality: Locality::of(broker, request, listener),
            is_withheld: false,
            budget: broker.fetch_memory.of(client.user),
            session: client.session.cloned(),
        }
    }

    /// For what the request itself does not show, such as the topics of its session.
    pub(super) fn authorizer(&self, broker: &Broker) -> Option<Authorizer> {
        Authorizer::new(&broker.security, self.session.as_ref()?)
    }

    /// The index of the partition to begin with.
    pub(super) fn start_at(&self, cursor: &FetchCursor) -> usize {
        let is_first = |wanted: &FetchTarget| cursor.0.is_some() && wanted.cursor() == *cursor;
        self.wanted.iter().position(is_first).unwrap_or(0)
    }
}

impl FetchTarget {
    pub(super) fn unresolved(slot: usize, asked: Asked) -> Self {
        Self {
            slot,
            asked,
            was_at_end: false,
            source: Err(ResponseError::UnknownTopicOrPartition),
        }
    }

    /// Looks the partition up, and checks the client's leader epoch.
    pub(super) fn resolve(&mut self, topics: &TopicMap, version: i16, key: &TopicKey) {
        self.source = key.find(topics, version).and_then(|topic| {
            // Like Kafka, sq checks only the topic setting.
            if version < ZSTD_SINCE
                && topic.compression == CompressionType::Zstd
                && !topic.is_offsets_view()
            {
                return Err(ResponseError::UnsupportedCompressionType);
            }
            let partition = topic.partition(self.asked.partition);
            let partition = partition.ok_or(ResponseError::UnknownTopicOrPartition)?;
            check_leader_epoch(partition, self.asked.leader_epoch)?;
            Ok(Arc::clone(topic))
        });
    }

    /// The cursor that makes the next fetch begin at this partition.
    pub(super) fn cursor(&self) -> FetchCursor {
        FetchCursor(self.topic_id().map(|topic| (topic, self.asked.partition)))
    }

    /// The partition, if it was resolved.
    pub(super) fn partition(&self) -> Option<&Partition> {
        self.source.as_ref().ok()?.partition(self.asked.partition)
    }

    pub(super) fn for_client(&self, batches: &[StoredBatch]) -> Records {
        let topic = self.source.as_ref().ok();
        match topic.filter(|topic| topic.has_returned()) {
            Some(topic) => Records::of(batches, Some(&|epoch| topic.client_epoch(epoch))),
            None => Records::of(batches, None),
        }
    }

    /// The topic's counters, if it was resolved.
    pub(super) fn traffic(&self) -> Option<&TopicTraffic> {
        self.source.as_ref().ok().map(|topic| &*topic.traffic)
    }

    pub(super) fn is_mirrored(&self) -> bool {
        self.source
            .as_ref()
            .is_ok_and(|topic| topic.mirror.is_some())
    }

    pub(super) fn is_offsets_view(&self) -> bool {
        self.source.as_ref().is_ok_and(|t| t.is_offsets_view())
    }

    /// The stored offset that a read begins at.
    pub(super) fn stored_offset(&self) -> Option<u64> {
        let offset = u64::try_from(self.asked.offset).ok()?;
        if !self.is_offsets_view() {
            return Some(offset);
        }
        // A snapshot repeats what it has trimmed, and Burrow would stop for good at an error.
        let start = self
            .partition()?
            .try_readable()
            .map_or(0, |r| r.start_offset());
        Some(start.max(offset / SLOTS))
    }

    /// The partition's id, if it was resolved and followers may serve it.
    pub(super) fn id(&self) -> Option<PartitionId> {
        Some(PartitionId {
            topic: self.topic_id().filter(|_| !self.is_offsets_view())?,
            partition: self.asked.partition.try_into().ok()?,
        })
    }

    /// The topic's id, if it was resolved.
    fn topic_id(&self) -> Option<TopicId> {
        self.source.as_ref().ok().map(|topic| topic.record.id)
    }

    /// Where a read of the partition begins.
    pub(super) fn place(&self, offset: u64, room: usize) -> Option<ReadPosition> {
        Some(ReadPosition {
            topic: self.topic_id()?,
            partition: self.asked.partition,
            offset,
            room,
            max_batch_bytes: self.source.as_ref().ok()?.config.max_message_bytes as usize,
        })
    }

    /// Whether this target reads from `place`, ignoring the byte limit.
    pub(super) fn is_at(&self, place: &ReadPosition) -> bool {
        self.is_for(place) && self.stored_offset() == Some(place.offset)
    }

    /// Whether this target reads the partition of `place`.
    pub(super) fn is_for(&self, place: &ReadPosition) -> bool {
        self.asked.partition == place.partition && self.topic_id() == Some(place.topic)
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
