//! The Protocol Buffers messages stored in the transaction state log.
//!
//! A record holds the whole state of one transactional id, so a partial snapshot is harmless.

use prost::Message;
use uuid::Uuid;

/// The first byte of every record value.
const FORMAT_VERSION: u8 = 1;

/// The state of one transactional id.
#[derive(Clone, PartialEq, Message)]
pub struct Record {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(enumeration = "Phase", tag = "2")]
    pub(super) phase: i32,
    #[prost(message, required, tag = "3")]
    pub producer: Producer,
    /// What `producer` replaced, if its owner may not know that yet. Its retries then succeed.
    #[prost(message, optional, tag = "4")]
    pub(super) previous: Option<Producer>,
    /// The producer in the markers of the decided transaction.
    #[prost(message, required, tag = "5")]
    pub(super) ended_by: Producer,
    /// Rises with each transaction.
    #[prost(uint32, tag = "6")]
    pub(super) number: u32,
    #[prost(uint32, tag = "7")]
    pub timeout_ms: u32,
    /// Unix time at which the last transaction began.
    #[prost(uint64, tag = "8")]
    pub started_ms: u64,
    #[prost(uint64, tag = "9")]
    pub updated_ms: u64,
    /// Sorted, without duplicates.
    #[prost(message, repeated, tag = "10")]
    pub participants: Vec<Participant>,
    /// The producer's `EndTxn` raised the epoch, rather than a timeout or `InitProducerId`.
    #[prost(bool, tag = "11")]
    pub(super) is_bumped_by_end: bool,
    /// Later records may be lost, so `number` cannot be trusted and the producer id is replaced.
    #[prost(bool, tag = "12")]
    pub(super) is_retired: bool,
    /// For a commit, the backup's last cut that had begun when it was decided.
    #[prost(uint64, tag = "13")]
    pub(super) after_cut: u64,
}

/// The state of an id's last transaction, under Kafka's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Phase {
    Empty = 0,
    Ongoing = 1,
    PrepareCommit = 2,
    PrepareAbort = 3,
    CompleteCommit = 4,
    CompleteAbort = 5,
    /// The id has expired or was evicted.
    Dead = 6,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Producer {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(int32, tag = "2")]
    pub(super) epoch: i32,
}

/// A partition or a consumer group that takes part in a transaction.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Participant {
    #[prost(string, optional, tag = "1")]
    pub group_id: Option<String>,
    #[prost(fixed64, tag = "2")]
    topic_high: u64,
    #[prost(fixed64, tag = "3")]
    topic_low: u64,
    #[prost(int32, tag = "4")]
    pub partition: i32,
}

/// A record value that cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("transaction record has format version {0}; upgrade sq to read it")]
    Version(u8),
    #[error("malformed transaction record: {0}")]
    Malformed(#[from] prost::DecodeError),
}

impl Record {
    pub fn to_value(&self) -> Vec<u8> {
        [&[FORMAT_VERSION][..], &self.encode_to_vec()].concat()
    }

    /// Decodes a record value. An empty one is a barrier.
    pub fn from_value(value: &[u8]) -> Result<Option<Self>, RecordError> {
        match value {
            [] => Ok(None),
            [FORMAT_VERSION, message @ ..] => Ok(Some(Self::decode(message)?)),
            [version, ..] => Err(RecordError::Version(*version)),
        }
    }

    /// Estimated memory. An idle id is stored three times. An open transaction has two more copies
    /// of it, and its markers have one of the participants.
    pub(super) fn bytes(&self) -> usize {
        let groups = self.participants.iter().flat_map(|p| &p.group_id);
        let names: usize = groups.map(String::len).sum();
        let copies = if self.participants.is_empty() { 3 } else { 5 };
        384 + copies * self.id.len() + 2 * (size_of_val(self.participants.as_slice()) + names)
    }
}

impl Phase {
    /// Whether the transaction is decided, but some markers may be missing.
    pub fn is_preparing(self) -> bool {
        matches!(self, Self::PrepareCommit | Self::PrepareAbort)
    }

    pub fn is_open(self) -> bool {
        self == Self::Ongoing || self.is_preparing()
    }

    pub(super) fn is_commit(self) -> bool {
        matches!(self, Self::PrepareCommit | Self::CompleteCommit)
    }
}

impl Producer {
    pub fn new(id: i64, epoch: i16) -> Self {
        let epoch = epoch.into();
        Self { id, epoch }
    }

    pub fn epoch(self) -> i16 {
        i16::try_from(self.epoch).unwrap_or(i16::MAX)
    }

    pub(super) fn bumped(self) -> Self {
        Self::new(self.id, self.epoch().saturating_add(1))
    }

    /// The last epoch only fences the one before it. No client gets it.
    pub(super) fn is_exhausted(self) -> bool {
        self.epoch() == i16::MAX
    }
}

impl Participant {
    pub fn partition(topic: Uuid, partition: i32) -> Self {
        let (topic_high, topic_low) = topic.as_u64_pair();
        Self {
            group_id: None,
            topic_high,
            topic_low,
            partition,
        }
    }

    pub fn group(id: &str) -> Self {
        Self {
            group_id: Some(id.to_owned()),
            ..Self::default()
        }
    }

    /// Nil for a group.
    pub fn topic(&self) -> Uuid {
        Uuid::from_u64_pair(self.topic_high, self.topic_low)
    }
}
