//! Identifies a segment and locates its replicas.

use std::fmt;
use std::ops::Range;

use sq_meta::{MetaState, PartitionId, ReplicaSet, SealedSegment, Segment, SegmentId, TopicId};
use uuid::Uuid;

/// A segment's identity on the wire. Its text form names the replica's directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(crate) struct SegmentKey {
    #[prost(fixed64, tag = "1")]
    topic_high: u64,
    #[prost(fixed64, tag = "2")]
    topic_low: u64,
    #[prost(uint32, tag = "3")]
    partition: u32,
    /// The only epoch in which the segment is written.
    #[prost(uint32, tag = "4")]
    pub(crate) epoch: u32,
    #[prost(fixed64, tag = "5")]
    pub(crate) id: u64,
}

impl SegmentKey {
    pub(crate) fn new(partition: PartitionId, epoch: u32, id: SegmentId) -> Self {
        let (topic_high, topic_low) = partition.topic.uuid().as_u64_pair();
        Self {
            topic_high,
            topic_low,
            partition: partition.partition,
            epoch,
            id: id.0,
        }
    }

    pub(crate) fn of(partition: PartitionId, segment: &Segment) -> Self {
        Self::new(partition, segment.writer_epoch, segment.id)
    }

    pub(crate) fn partition(self) -> PartitionId {
        let topic = TopicId::from_uuid(Uuid::from_u64_pair(self.topic_high, self.topic_low));
        PartitionId {
            topic,
            partition: self.partition,
        }
    }

    /// The segment, if it is sealed or archived.
    pub(crate) fn find_sealed(self, state: &MetaState) -> Option<&SealedSegment> {
        let live = state.partition(self.partition())?.sealed.iter().rev();
        let mut all = live.chain(state.archived(self.partition()));
        all.find(|sealed| sealed.segment.id.0 == self.id)
    }

    /// Parses a directory name. Accepts only the exact text that `Display` writes.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('-');
        let topic = TopicId::from_uuid(parts.next()?.parse().ok()?);
        let partition = parts.next()?.parse().ok()?;
        let epoch = parts.next()?.parse().ok()?;
        let id = SegmentId(u64::from_str_radix(parts.next()?, 16).ok()?);
        Some(Self::new(PartitionId { topic, partition }, epoch, id))
            .filter(|key| key.to_string() == name)
    }
}

impl fmt::Display for SegmentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PartitionId { topic, partition } = self.partition();
        write!(f, "{topic}-{partition}-{}-{:016x}", self.epoch, self.id)
    }
}

/// A segment, its readable offsets and the brokers that hold them.
#[derive(Clone, Debug)]
pub(crate) struct Location {
    pub(crate) key: SegmentKey,
    /// Starts at the segment's base. A replica may hold uncommitted entries past the end.
    pub(crate) offsets: Range<u64>,
    pub(crate) replicas: ReplicaSet,
}

impl Location {
    pub(crate) fn new(partition: PartitionId, segment: &Segment, offsets: Range<u64>) -> Self {
        Self {
            key: SegmentKey::of(partition, segment),
            offsets,
            replicas: segment.replicas.clone(),
        }
    }

    pub(crate) fn sealed(partition: PartitionId, sealed: &SealedSegment) -> Self {
        Self::new(partition, &sealed.segment, sealed.base..sealed.end)
    }
}

/// Describes sealed offsets whose replicas were all decommissioned, and the remedy.
pub(crate) fn lost_offsets(Range { start, end }: &Range<u64>) -> String {
    format!(
        "offsets {start}..{end} are lost, because all their replicas were decommissioned; \
         give them up with `sq topic skip-damage`, or move consumers to offset {end}"
    )
}
