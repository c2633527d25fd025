//! The Protocol Buffers messages stored in the group state log.
//!
//! Every field sets or removes state; none is relative to an earlier value. Writing the current
//! state again therefore changes nothing, which makes a partial snapshot harmless.

use prost::Message;
use uuid::Uuid;

use crate::share;

/// The first byte of every record value.
const FORMAT_VERSION: u8 = 1;
/// Replaces it in a record with transactions, which an older broker must not skip.
const TRANSACTIONS_VERSION: u8 = 2;
/// The same for a record of a share group.
const SHARE_VERSION: u8 = 3;
pub(super) const NEWEST_VERSION: u8 = SHARE_VERSION;

/// An atomic change to one group.
#[derive(Clone, PartialEq, Message)]
pub struct Record {
    #[prost(string, tag = "1")]
    pub(super) group_id: String,
    #[prost(bool, tag = "2")]
    pub(super) deleted: bool,
    #[prost(message, optional, tag = "3")]
    pub(super) classic: Option<ClassicRecord>,
    #[prost(message, optional, tag = "4")]
    pub(super) consumer: Option<ConsumerRecord>,
    #[prost(message, repeated, tag = "5")]
    pub(super) offsets: Vec<OffsetRecord>,
    #[prost(message, optional, tag = "6")]
    pub(super) transaction: Option<TransactionRecord>,
    #[prost(message, optional, tag = "7")]
    pub(super) share: Option<ShareRecord>,
    #[prost(message, optional, tag = "8")]
    pub(super) share_state: Option<ShareStateRecord>,
    /// An older broker skips this and the next. That costs only an undo, and a lag monitor's tombstones.
    #[prost(message, repeated, tag = "9")]
    pub(super) earlier: Vec<EarlierRecord>,
    #[prost(message, optional, tag = "10")]
    pub(super) withdrawn: Option<Withdrawn>,
    /// It belongs to no group. From feature level 17.
    #[prost(message, optional, tag = "11")]
    pub(super) returned: Option<ReturnRecord>,
}

/// The members that read a topic before this return of it have been removed.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct ReturnRecord {
    #[prost(message, required, tag = "1")]
    pub(super) topic: TopicId,
    #[prost(uint64, tag = "2")]
    pub(super) number: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct EarlierRecord {
    #[prost(message, required, tag = "1")]
    pub(super) topic: TopicId,
    #[prost(int32, tag = "2")]
    pub(super) partition: i32,
    /// `None` deletes it.
    #[prost(message, optional, tag = "3")]
    pub(super) earlier: Option<Earlier>,
    /// The id of its change. Version 0.1.4 skips it, and writes none.
    #[prost(uint64, tag = "4")]
    pub(super) change: u64,
}

/// A group's position in one partition before a change. It may have had none.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Earlier {
    /// The nearest `cause` that version 0.1.4 knows.
    #[prost(uint32, tag = "1")]
    pub(super) old_cause: u32,
    /// When it was replaced.
    #[prost(uint64, tag = "2")]
    pub(super) time_ms: u64,
    #[prost(message, optional, tag = "3")]
    pub(super) committed: Option<Committed>,
    #[prost(message, optional, tag = "4")]
    pub(super) share: Option<ShareState>,
    #[prost(uint32, optional, tag = "5")]
    pub(super) cause: Option<u32>,
    /// What the change has set.
    #[prost(sint64, optional, tag = "6")]
    pub(super) new_offset: Option<i64>,
    /// For an undo, the first of the changes that it took back.
    #[prost(uint64, tag = "7")]
    pub(super) back_to: u64,
}

/// Offsets that readers of `__consumer_offsets` must forget, because their topic has lost this name. It changes no state.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Withdrawn {
    #[prost(string, tag = "1")]
    pub(super) topic: String,
    #[prost(int32, repeated, tag = "2")]
    pub(super) partitions: Vec<i32>,
}

/// The epoch of a share group and the members that changed.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ShareRecord {
    #[prost(int32, tag = "1")]
    pub(super) epoch: i32,
    #[prost(uint64, tag = "2")]
    pub(super) empty_since_ms: u64,
    #[prost(message, repeated, tag = "3")]
    pub(super) members: Vec<ShareMember>,
    #[prost(string, repeated, tag = "4")]
    pub(super) removed: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct ShareMember {
    #[prost(message, required, tag = "1")]
    pub(super) identity: Identity,
    /// Sorted, without duplicates.
    #[prost(string, repeated, tag = "2")]
    pub(super) topics: Vec<String>,
    #[prost(string, optional, tag = "3")]
    pub(super) rack_id: Option<String>,
    #[prost(int32, tag = "4")]
    pub(super) epoch: i32,
    #[prost(int32, tag = "5")]
    pub(super) previous_epoch: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct ShareStateRecord {
    #[prost(message, required, tag = "1")]
    pub(super) topic: TopicId,
    #[prost(int32, tag = "2")]
    pub(super) partition: i32,
    /// `None` deletes the state.
    #[prost(message, optional, tag = "3")]
    pub(super) state: Option<ShareState>,
}

/// A share group's whole state in one partition.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ShareState {
    /// `None` until the leader has chosen the start.
    #[prost(message, optional, tag = "1")]
    pub(super) progress: Option<share::Progress>,
    /// That of the last load, unless a reset followed.
    #[prost(fixed64, optional, tag = "2")]
    pub(super) token: Option<u64>,
    #[prost(uint64, tag = "3")]
    pub(super) sequence: u64,
    /// The partitions that the topic had when the group began it.
    #[prost(int32, tag = "4")]
    pub(super) topic_partitions: i32,
    /// Whether a mirror stored it. It may replace it while there is no token.
    #[prost(bool, tag = "5")]
    pub(super) is_copied: bool,
    /// As in [`Committed`].
    #[prost(int64, optional, tag = "6")]
    pub(super) safe_offset: Option<i64>,
}

/// A change to what one transactional producer has in a group.
#[derive(Clone, PartialEq, Message)]
pub(super) struct TransactionRecord {
    #[prost(int64, tag = "1")]
    pub(super) producer_id: i64,
    /// `None` removes the producer.
    #[prost(message, optional, tag = "2")]
    pub(super) progress: Option<Progress>,
    #[prost(message, repeated, tag = "3")]
    pub(super) pending: Vec<OffsetRecord>,
}

/// The newest transaction of a producer that a group has seen.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Progress {
    #[prost(uint32, tag = "1")]
    pub(super) number: u32,
    /// An ended transaction has no pending offsets.
    #[prost(bool, tag = "2")]
    pub(super) is_ended: bool,
    #[prost(uint64, tag = "3")]
    pub(super) updated_ms: u64,
}

/// The whole membership of a classic group.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ClassicRecord {
    #[prost(int32, tag = "1")]
    pub(super) generation: i32,
    #[prost(string, tag = "2")]
    pub(super) protocol_type: String,
    #[prost(string, tag = "3")]
    pub(super) protocol: String,
    #[prost(string, tag = "4")]
    pub(super) leader: String,
    #[prost(bool, tag = "5")]
    pub(super) rebalancing: bool,
    #[prost(uint64, tag = "6")]
    pub(super) empty_since_ms: u64,
    #[prost(message, repeated, tag = "7")]
    pub(super) members: Vec<ClassicMember>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct ClassicMember {
    #[prost(message, required, tag = "1")]
    pub(super) identity: Identity,
    #[prost(uint32, tag = "2")]
    pub(super) session_timeout_ms: u32,
    #[prost(uint32, tag = "3")]
    pub(super) rebalance_timeout_ms: u32,
    #[prost(message, repeated, tag = "4")]
    pub(super) protocols: Vec<Protocol>,
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) assignment: bytes::Bytes,
    /// From a downgrade until the next generation: the member's epoch, which it uses as generation.
    #[prost(int32, optional, tag = "6")]
    pub(super) epoch: Option<i32>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Identity {
    #[prost(string, tag = "1")]
    pub(super) member_id: String,
    #[prost(string, optional, tag = "2")]
    pub(super) instance_id: Option<String>,
    #[prost(string, tag = "3")]
    pub(super) client_id: String,
    #[prost(string, tag = "4")]
    pub(super) client_host: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Protocol {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) metadata: bytes::Bytes,
}

/// The epoch of a KIP-848 group and the members that changed.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ConsumerRecord {
    #[prost(int32, tag = "1")]
    pub(super) epoch: i32,
    #[prost(uint64, tag = "2")]
    pub(super) empty_since_ms: u64,
    #[prost(message, repeated, tag = "3")]
    pub(super) members: Vec<ConsumerMember>,
    #[prost(string, repeated, tag = "4")]
    pub(super) removed: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct ConsumerMember {
    #[prost(message, required, tag = "1")]
    pub(super) identity: Identity,
    #[prost(message, required, tag = "2")]
    pub(super) subscription: Subscription,
    #[prost(uint32, tag = "3")]
    pub(super) rebalance_timeout_ms: u32,
    #[prost(int32, tag = "4")]
    pub(super) epoch: i32,
    #[prost(int32, tag = "5")]
    pub(super) previous_epoch: i32,
    #[prost(message, repeated, tag = "6")]
    pub(super) target: Vec<Partitions>,
    #[prost(message, repeated, tag = "7")]
    pub(super) assigned: Vec<Partitions>,
    #[prost(message, repeated, tag = "8")]
    pub(super) revoking: Vec<Partitions>,
    #[prost(string, optional, tag = "9")]
    pub(super) rack_id: Option<String>,
    /// Set if the member uses the classic protocol.
    #[prost(message, optional, tag = "10")]
    pub(super) classic: Option<ClassicSettings>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct ClassicSettings {
    #[prost(uint32, tag = "1")]
    pub(super) session_timeout_ms: u32,
    #[prost(message, repeated, tag = "2")]
    pub(super) protocols: Vec<Protocol>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Subscription {
    /// Sorted, without duplicates.
    #[prost(string, repeated, tag = "1")]
    pub(super) topics: Vec<String>,
    #[prost(string, tag = "2")]
    pub(super) regex: String,
    #[prost(string, optional, tag = "3")]
    pub(super) assignor: Option<String>,
    /// Set if there is a regular expression and authorization is on.
    #[prost(message, optional, tag = "4")]
    pub(super) viewer: Option<Viewer>,
}

/// The client whose permissions limit a regular expression.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Viewer {
    #[prost(string, tag = "1")]
    pub principal: String,
    #[prost(string, tag = "2")]
    pub host: String,
}

impl Viewer {
    pub fn address(&self) -> Option<std::net::IpAddr> {
        let address: std::net::IpAddr = self.host.trim_start_matches('/').parse().ok()?;
        Some(address.to_canonical())
    }
}

/// Partitions of one topic that were assigned in the same epoch.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Partitions {
    #[prost(message, required, tag = "1")]
    pub(super) topic: TopicId,
    #[prost(int32, repeated, tag = "2")]
    pub(super) indexes: Vec<i32>,
    #[prost(int32, tag = "3")]
    pub(super) epoch: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct OffsetRecord {
    #[prost(message, required, tag = "1")]
    pub(super) topic: TopicId,
    #[prost(int32, tag = "2")]
    pub(super) partition: i32,
    /// `None` deletes the offset.
    #[prost(message, optional, tag = "3")]
    pub(super) committed: Option<Committed>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Committed {
    #[prost(sint64, tag = "1")]
    pub(super) offset: i64,
    #[prost(sint32, tag = "2")]
    pub(super) leader_epoch: i32,
    #[prost(string, tag = "3")]
    pub(super) metadata: String,
    #[prost(uint64, tag = "4")]
    pub(super) timestamp_ms: u64,
    /// Set by `OffsetCommit` v2 to v4 to override the broker's retention.
    #[prost(uint64, optional, tag = "5")]
    pub(super) retention_ms: Option<u64>,
    /// Orders the pending offsets that several producers have for one partition.
    #[prost(uint32, tag = "6")]
    pub(super) pending_order: u32,
    /// Whether a mirror stored it, and so may replace it.
    #[prost(bool, tag = "7")]
    pub(super) is_copied: bool,
    /// The newest copied offset whose records and outputs are known to be copied too.
    #[prost(int64, optional, tag = "8")]
    pub(super) safe_offset: Option<i64>,
    #[prost(bool, tag = "9")]
    pub(super) is_without_membership: bool,
    /// Version 0.1.4 skips it, and drops it at the next commit.
    #[prost(message, optional, boxed, tag = "10")]
    pub(super) missed: Option<Box<Missed>>,
    /// What a restore takes instead, in the order of the cuts.
    #[prost(message, repeated, tag = "15")]
    pub(super) at_cuts: Vec<AtCut>,
}

/// The offsets of a partition that were deleted before a group had read them.
#[derive(Clone, PartialEq, Message)]
pub struct Missed {
    /// The last few, in order.
    #[prost(message, repeated, tag = "1")]
    pub(crate) runs: Vec<Run>,
    /// The number of those before them.
    #[prost(uint64, tag = "2")]
    pub(crate) earlier: u64,
    /// Each offset below this was read, is counted, or held no record.
    #[prost(uint64, tag = "3")]
    pub(crate) counted_to: u64,
    /// When the last ones were counted.
    #[prost(uint64, tag = "4")]
    pub(crate) time_ms: u64,
}

/// The offsets from `start` to before `end`.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Run {
    #[prost(uint64, tag = "1")]
    pub start: u64,
    #[prost(uint64, tag = "2")]
    pub end: u64,
}

/// A committed offset without the transactions that were decided after a cut of the backup began.
#[derive(Clone, PartialEq, Message)]
pub(super) struct AtCut {
    #[prost(uint64, tag = "1")]
    pub(super) cut: u64,
    /// `None` if the group had none.
    #[prost(sint64, optional, tag = "2")]
    pub(super) offset: Option<i64>,
    #[prost(sint32, tag = "3")]
    pub(super) leader_epoch: i32,
    #[prost(string, tag = "4")]
    pub(super) metadata: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct TopicId {
    #[prost(fixed64, tag = "1")]
    high: u64,
    #[prost(fixed64, tag = "2")]
    low: u64,
}

impl From<Uuid> for TopicId {
    fn from(id: Uuid) -> Self {
        let (high, low) = id.as_u64_pair();
        Self { high, low }
    }
}

impl From<TopicId> for Uuid {
    fn from(id: TopicId) -> Self {
        Self::from_u64_pair(id.high, id.low)
    }
}

/// A record value that cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("group record has format version {0}; upgrade sq to read it")]
    Version(u8),
    #[error("malformed group record: {0}")]
    Malformed(#[from] prost::DecodeError),
}

impl Record {
    pub(super) fn new(group_id: &str) -> Self {
        Self {
            group_id: group_id.to_owned(),
            ..Self::default()
        }
    }

    pub fn to_value(&self) -> Vec<u8> {
        let version = if self.share.is_some() || self.share_state.is_some() {
            SHARE_VERSION
        } else if self.is_transactional() {
            TRANSACTIONS_VERSION
        } else {
            FORMAT_VERSION
        };
        [&[version][..], &self.encode_to_vec()].concat()
    }

    fn is_transactional(&self) -> bool {
        self.transaction.is_some()
    }

    /// Whether the record must be synced even if the broker syncs by interval.
    pub fn needs_sync(&self) -> bool {
        self.is_transactional() || self.share_state.is_some()
    }

    /// Decodes a record value. An empty value changes nothing.
    pub fn from_value(value: &[u8]) -> Result<Self, RecordError> {
        match value {
            [] => Ok(Self::default()),
            [FORMAT_VERSION..=NEWEST_VERSION, message @ ..] => Ok(Self::decode(message)?),
            [version, ..] => Err(RecordError::Version(*version)),
        }
    }
}
