//! The Fetch response, encoded around the batches it carries.
//!
//! `kafka-protocol` wants a partition's records as one buffer and copies it into the response. Here
//! they stay a list of buffers, as they came from the log, and become chunks of the response.

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::TopicName;
use uuid::Uuid;

use super::chunks::Chunks;
use super::response::TooLarge;
use super::table::ApiId;

/// The first version that may carry zstd batches (KIP-110).
pub const ZSTD_SINCE: i16 = 10;
/// The first version that names the leader of a refused partition (KIP-951).
pub const LEADER_HINTS_SINCE: i16 = 16;

/// A Fetch response that shares its record buffers with the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchResponse {
    /// How long the request was delayed by a quota, in ms.
    pub throttle_time_ms: i32,
    /// The error of the request as a whole, from version 7 on (dropped before).
    pub error_code: i16,
    /// The fetch session, 0 for none, from version 7 on (dropped before).
    pub session_id: i32,
    /// The topics.
    pub topics: Vec<FetchedTopic>,
    /// The addresses of the leaders that the partitions name.
    pub node_endpoints: Vec<LeaderEndpoint>,
}

/// A topic of a [`FetchResponse`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchedTopic {
    /// Its name; sent up to version 12.
    pub name: TopicName,
    /// Its id; sent from version 13 on.
    pub topic_id: Uuid,
    /// Its partitions.
    pub partitions: Vec<FetchedPartition>,
}

/// A partition of a [`FetchedTopic`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchedPartition {
    /// The partition's number.
    pub partition_index: i32,
    /// Its error, or 0.
    pub error_code: i16,
    /// The offset after the last readable record.
    pub high_watermark: i64,
    /// The first offset of an open transaction, or the high watermark.
    pub last_stable_offset: i64,
    /// The log start offset; sent from version 5 on.
    pub log_start_offset: i64,
    /// The epoch and end offset at which the client's log diverges; sent from version 12 on.
    pub diverging_epoch: Option<(i32, i64)>,
    pub aborted: Vec<AbortedTransaction>,
    /// The broker that the client should read from instead (KIP-392).
    pub preferred_replica: Option<i32>,
    /// The id and epoch of the leader of a refused partition (KIP-951).
    pub current_leader: Option<(i32, i32)>,
    /// Stored batches: their concatenation is the partition's records.
    pub records: Vec<Bytes>,
}

/// Where a client reaches a leader that a response names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderEndpoint {
    pub id: i32,
    pub host: String,
    pub port: u16,
    pub rack: Option<String>,
}

/// An aborted transaction with records in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AbortedTransaction {
    pub first_offset: u64,
    pub producer_id: i64,
}

/// An upper bound on the fixed fields of a response, topic or partition, in bytes.
const MOST_FIELDS: usize = 64;

impl FetchResponse {
    /// A bound on the encoded size in any version, without the batches.
    pub(super) fn own_size(&self) -> usize {
        let topic = |t: &FetchedTopic| MOST_FIELDS * (1 + t.partitions.len()) + t.name.len();
        let endpoint = |e: &LeaderEndpoint| {
            MOST_FIELDS + e.host.len() + e.rack.as_ref().map_or(0, String::len)
        };
        MOST_FIELDS
            + self.topics.iter().map(topic).sum::<usize>()
            + self.node_endpoints.iter().map(endpoint).sum::<usize>()
    }

    /// Appends the body in `version`, 4 to 18.
    pub(super) fn encode(self, out: &mut Chunks, version: i16) -> Result<(), TooLarge> {
        let layout = Layout::of(version);
        out.own().put_i32(self.throttle_time_ms);
        if version >= 7 {
            out.own().put_i16(self.error_code);
            out.own().put_i32(self.session_id);
        }
        layout.put_count(out.own(), self.topics.len())?;
        for topic in self.topics {
            layout.put_topic(out, topic)?;
        }
        if version >= LEADER_HINTS_SINCE && !self.node_endpoints.is_empty() {
            return layout.put_endpoints(out.own(), &self.node_endpoints);
        }
        layout.put_no_tags(out.own());
        Ok(())
    }
}

/// How the parts of a Fetch response are laid out in one version.
#[derive(Clone, Copy)]
struct Layout {
    version: i16,
    flexible: bool,
}

impl Layout {
    fn of(version: i16) -> Self {
        Self {
            version,
            flexible: version >= ApiId::Fetch.flexible_from(),
        }
    }

    fn put_topic(self, out: &mut Chunks, topic: FetchedTopic) -> Result<(), TooLarge> {
        if self.version >= 13 {
            out.own().put_slice(topic.topic_id.as_bytes());
        } else {
            self.put_name(out.own(), &topic.name)?;
        }
        self.put_count(out.own(), topic.partitions.len())?;
        for partition in topic.partitions {
            self.put_partition(out, partition)?;
        }
        self.put_no_tags(out.own());
        Ok(())
    }

    fn put_partition(self, out: &mut Chunks, part: FetchedPartition) -> Result<(), TooLarge> {
        // One write to `out` instead of five: most partitions of a wide fetch have little else.
        let mut fixed = [0; 30];
        let mut rest = fixed.as_mut_slice();
        rest.put_i32(part.partition_index);
        rest.put_i16(part.error_code);
        rest.put_i64(part.high_watermark);
        rest.put_i64(part.last_stable_offset);
        rest.put_i64(part.log_start_offset);
        let own = out.own();
        own.put_slice(&fixed);
        if self.version < 5 {
            own.truncate(own.len() - size_of::<i64>());
        }
        self.put_count(own, part.aborted.len())?;
        for transaction in &part.aborted {
            own.put_i64(transaction.producer_id);
            own.put_u64(transaction.first_offset);
            self.put_no_tags(own);
        }
        if self.version >= 11 {
            own.put_i32(part.preferred_replica.unwrap_or(-1));
        }
        self.put_count(own, part.records.iter().map(Bytes::len).sum())?;
        out.put(part.records);
        if self.flexible {
            let leader = part
                .current_leader
                .filter(|_| self.version >= LEADER_HINTS_SINCE);
            put_partition_tags(out.own(), part.diverging_epoch, leader);
        }
        Ok(())
    }

    /// Writes the response's tagged fields: only the endpoints, tag 0.
    fn put_endpoints(self, out: &mut BytesMut, all: &[LeaderEndpoint]) -> Result<(), TooLarge> {
        let mut field = BytesMut::new();
        self.put_count(&mut field, all.len())?;
        for endpoint in all {
            field.put_i32(endpoint.id);
            self.put_name(&mut field, &endpoint.host)?;
            field.put_i32(endpoint.port.into());
            match &endpoint.rack {
                Some(rack) => self.put_name(&mut field, rack)?,
                None => field.put_u8(0),
            }
            self.put_no_tags(&mut field);
        }
        let (fields, tag, length) = (1, 0, field.len());
        out.put_slice(&[fields, tag]);
        put_unsigned_varint(out, length.try_into().map_err(|_| TooLarge { length })?);
        out.put_slice(&field);
        Ok(())
    }

    /// Writes an array or records length: an `i32`, or the length plus one as a varint.
    fn put_count(self, out: &mut BytesMut, count: usize) -> Result<(), TooLarge> {
        let count = i32::try_from(count).map_err(|_| TooLarge { length: count })?;
        if self.flexible {
            put_unsigned_varint(out, count.unsigned_abs() + 1);
        } else {
            out.put_i32(count);
        }
        Ok(())
    }

    fn put_name(self, out: &mut BytesMut, name: &str) -> Result<(), TooLarge> {
        let length = name.len();
        let short = i16::try_from(length).map_err(|_| TooLarge { length })?;
        if self.flexible {
            put_unsigned_varint(out, u32::from(short.unsigned_abs()) + 1);
        } else {
            out.put_i16(short);
        }
        out.put_slice(name.as_bytes());
        Ok(())
    }

    fn put_no_tags(self, out: &mut BytesMut) {
        if self.flexible {
            out.put_u8(0);
        }
    }
}

/// Writes a partition's tagged fields: the diverging epoch, tag 0, and the current leader, tag 1.
fn put_partition_tags(
    out: &mut BytesMut,
    diverging: Option<(i32, i64)>,
    leader: Option<(i32, i32)>,
) {
    let no_tags_within = 0;
    out.put_u8(u8::from(diverging.is_some()) + u8::from(leader.is_some()));
    if let Some((epoch, end_offset)) = diverging {
        let (tag, length) = (0, 13);
        out.put_slice(&[tag, length]);
        out.put_i32(epoch);
        out.put_i64(end_offset);
        out.put_u8(no_tags_within);
    }
    if let Some((id, epoch)) = leader {
        let (tag, length) = (1, 9);
        out.put_slice(&[tag, length]);
        out.put_i32(id);
        out.put_i32(epoch);
        out.put_u8(no_tags_within);
    }
}

fn put_unsigned_varint(out: &mut BytesMut, mut value: u32) {
    while let Some(low) = (value >= 0x80).then_some(value.to_le_bytes()[0]) {
        out.put_u8(low | 0x80);
        value >>= 7;
    }
    out.put_u8(value.to_le_bytes()[0]);
}
