//! Requests that brokers send about a segment, as Protocol Buffers.

use bytes::Bytes;
use prost::Message;
use prost::encoding::message;

use super::entry::{Entry, StateSnapshot};
use super::handover::{Forward, Offer, Placed, TakeOver};
use super::segment::SegmentKey;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Request {
    #[prost(message, required, tag = "1")]
    pub(crate) key: SegmentKey,
    #[prost(
        oneof = "Call",
        tags = "2, 3, 4, 5, 6, 7, 12, 13, 14, 15, 16, 17, 18, 19"
    )]
    pub(crate) call: Option<Call>,
    // Tags 8 to 11, and 32 and above, belong to the peer services.
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Call {
    #[prost(message, tag = "2")]
    Prepare(Prepare),
    #[prost(message, tag = "3")]
    Append(Append),
    /// Refuses writers below this epoch, then reports the replica's extent.
    #[prost(uint32, tag = "4")]
    Fence(u32),
    #[prost(message, tag = "5")]
    Read(Read),
    /// Asks the segment's leader to transfer leadership to this broker.
    #[prost(uint32, tag = "6")]
    Transfer(u32),
    /// Asks the leader to end the segment, so that a damaged replica of it can be repaired.
    /// For an unknown segment it does nothing.
    #[prost(message, tag = "7")]
    Roll(()),
    /// Asks for the sizes of replicas.
    #[prost(message, tag = "12")]
    Sizes(Keys),
    /// Asks for the bytes per second of every busy partition that the broker leads.
    #[prost(message, tag = "13")]
    Rates(()),
    /// Asks the broker to copy a sealed segment, and to take this broker's place as its replica.
    #[prost(uint32, tag = "14")]
    Replace(u32),
    /// This and the next three need [`Feature::Handover`](sq_meta::Feature::Handover).
    #[prost(message, tag = "15")]
    Offer(Offer),
    #[prost(message, tag = "16")]
    TakeOver(TakeOver),
    #[prost(message, tag = "17")]
    Forward(Forward),
    /// Asks how many of the partitions that the broker leads have yet to roll off the caller, which is stopping.
    #[prost(message, tag = "18")]
    Dependents(()),
    /// Makes the entries durable that the replica has acknowledged from the write cache.
    /// It needs [`Feature::WriteCaching`](sq_meta::Feature::WriteCaching).
    #[prost(message, tag = "19")]
    Sync(()),
}

impl Call {
    /// Whether the replica store answers it, and not the broker's replication service.
    pub(crate) fn is_for_store(&self) -> bool {
        matches!(
            self,
            Self::Prepare(_) | Self::Append(_) | Self::Fence(_) | Self::Read(_) | Self::Sync(())
        )
    }

    pub(crate) fn encode_for(self, key: SegmentKey) -> Bytes {
        Request {
            key,
            call: Some(self),
        }
        .encode_to_vec()
        .into()
    }
}

/// The replicas that a call is about.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Keys {
    #[prost(message, repeated, tag = "1")]
    pub(crate) keys: Vec<SegmentKey>,
}

/// Stores a state snapshot, and optionally creates the replica's files ahead of the first append.
#[derive(Clone, PartialEq, Message)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are fields of a wire message"
)]
pub(crate) struct Prepare {
    #[prost(message, required, tag = "1")]
    pub(crate) snapshot: StateSnapshot,
    /// The expected segment size. Without it the first append creates the files.
    #[prost(uint64, optional, tag = "2")]
    pub(crate) segment_bytes: Option<u64>,
    /// The active segment is neither nearly full nor broken, so this roll may queue behind others.
    #[prost(bool, tag = "3")]
    pub(crate) background: bool,
    /// Appends wait for this roll, so a busy broker may leave the files for later.
    #[prost(bool, tag = "4")]
    pub(crate) is_urgent: bool,
    /// Nothing waits for the snapshot, so it may wait to share a sync.
    #[prost(bool, tag = "5")]
    pub(crate) is_lazy: bool,
    /// The segment is for a handover. Its epoch has not begun, so the leader of the one before is not fenced.
    #[prost(bool, tag = "6")]
    pub(crate) is_for_next_epoch: bool,
    /// Set if the segment will have [cached appends](Append::sync_interval_ms).
    #[prost(uint32, optional, tag = "7")]
    pub(crate) sync_interval_ms: Option<u32>,
}

/// Appends and syncs entries. Without entries it only advances the high watermark.
/// The staging log stores it too.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Append {
    #[prost(uint64, tag = "1")]
    pub(crate) base: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) high_watermark: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) segment_bytes: u64,
    #[prost(message, repeated, tag = "4")]
    pub(crate) entries: Vec<Entry>,
    /// The segment is written for an archive, so no consumer waits for its tail.
    #[prost(bool, tag = "5")]
    pub(crate) is_archive: bool,
    /// The segment has no other replica. It is never staged, since nothing could repair it.
    #[prost(bool, tag = "6")]
    pub(crate) is_only_copy: bool,
    /// If set, the replica may answer once it has written the entries, and syncs them within this time.
    #[prost(uint32, optional, tag = "7")]
    pub(crate) sync_interval_ms: Option<u32>,
}

impl Append {
    /// The bytes of [`Call::encode_for`], without giving up the entries.
    pub(crate) fn encode_for(&self, key: SegmentKey) -> Bytes {
        let len = message::encoded_len(1, &key) + message::encoded_len(3, self);
        let mut request = Vec::with_capacity(len);
        message::encode(1, &key, &mut request);
        message::encode(3, self, &mut request);
        request.into()
    }
}

/// Runs a query over the offsets `from..end` of the segment that starts at `base`.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Read {
    #[prost(uint64, tag = "1")]
    pub(crate) base: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) from: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) end: u64,
    #[prost(oneof = "Query", tags = "4, 5, 6, 7")]
    pub(crate) query: Option<Query>,
    /// The number of its I/O class.
    #[prost(uint32, tag = "8")]
    pub(crate) class: u32,
}

#[derive(Clone, Copy, PartialEq, prost::Oneof)]
pub(crate) enum Query {
    /// Entries up to this many bytes, but at least one.
    #[prost(uint64, tag = "4")]
    Entries(u64),
    /// The first entry with a timestamp at or after this one.
    #[prost(sint64, tag = "5")]
    Timestamp(i64),
    #[prost(message, tag = "6")]
    Summary(()),
    /// The first intact entry, without its payload.
    #[prost(message, tag = "7")]
    Intact(()),
}

impl Response {
    pub(crate) fn encode_result(
        result: Result<Self, ReplicaError>,
        report: Option<Report>,
    ) -> Bytes {
        let mut response = result.unwrap_or_else(|error| Self {
            error: Some(error),
            ..Self::default()
        });
        response.report = report;
        response.encode_to_vec().into()
    }

    /// Decodes the result of a peer call.
    pub(crate) fn parse(
        response: Result<Bytes, impl std::fmt::Display>,
    ) -> Result<Self, ReplicaError> {
        let bytes = response.map_err(ReplicaError::unavailable)?;
        Self::decode(bytes).map_err(ReplicaError::unavailable)
    }

    pub(crate) fn into_result(mut self) -> Result<Self, ReplicaError> {
        self.error.take().map_or(Ok(self), Err)
    }

    /// The offset after `from` at which to read on, by the answer to [`Query::Intact`].
    pub(crate) fn damage_end(&self, from: u64) -> Option<u64> {
        let entry = self.entries.first()?;
        Some(if entry.offset > from {
            entry.offset
        } else {
            entry.end()
        })
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Response {
    #[prost(oneof = "ReplicaError", tags = "1, 2, 3, 4")]
    pub(crate) error: Option<ReplicaError>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) entries: Vec<Entry>,
    #[prost(message, optional, tag = "6")]
    pub(crate) extent: Option<Extent>,
    #[prost(message, optional, tag = "7")]
    pub(crate) snapshot: Option<StateSnapshot>,
    #[prost(message, optional, tag = "8")]
    pub(crate) summary: Option<Summary>,
    #[prost(message, optional, tag = "9")]
    pub(crate) report: Option<Report>,
    #[prost(message, repeated, tag = "12")]
    pub(crate) amounts: Vec<Amount>,
    #[prost(message, optional, tag = "13")]
    pub(crate) placed: Option<Placed>,
    /// The offset of each forwarded entry, or -1 if it was not acknowledged.
    #[prost(sint64, repeated, tag = "14")]
    pub(crate) offsets: Vec<i64>,
    #[prost(uint64, tag = "15")]
    pub(crate) dependents: u64,
}

/// The size of a replica, or the rate of a partition.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Amount {
    #[prost(message, required, tag = "1")]
    pub(crate) key: SegmentKey,
    #[prost(uint64, tag = "2")]
    pub(crate) value: u64,
}

/// What a broker says about itself in its responses, except in the acknowledgement of a batch.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Report {
    /// Its vote on the time by which records expire.
    #[prost(uint64, tag = "1")]
    pub(crate) now_ms: u64,
    /// It has released its disk reserve, and refuses records.
    #[prost(bool, tag = "2")]
    pub(crate) is_full: bool,
    /// It has missing, damaged or unverified replicas, or has yet to look for them.
    #[prost(bool, tag = "3")]
    pub(crate) may_lack_replicas: bool,
    /// The number of its replicas that may lack acknowledged entries.
    #[prost(uint64, tag = "8")]
    pub(crate) unverified_replicas: u64,
}

/// The offsets that a replica holds.
#[derive(Clone, Copy, PartialEq, Message)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are fields of a wire message"
)]
pub(crate) struct Extent {
    /// `None` if the replica has no entry.
    #[prost(uint64, optional, tag = "1")]
    pub(crate) base: Option<u64>,
    #[prost(uint64, tag = "2")]
    pub(crate) end: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) high_watermark: u64,
    /// The last entry is unreadable, so the base is unknown and `end` counts from zero. A damaged
    /// staged replica knows its base, but may have had entries after `end`.
    #[prost(bool, tag = "4")]
    pub(crate) damaged: bool,
    /// The running process wrote the replica, so it has lost no acknowledged entry.
    #[prost(bool, tag = "5")]
    pub(crate) is_exact: bool,
    /// Its broker or its topic has accepted a loss, so it may have had entries after `end`. Implies `damaged`.
    #[prost(bool, tag = "6")]
    pub(crate) is_unverified: bool,
    /// It is unverified only because it cached writes, which bounds what it may lack.
    #[prost(bool, tag = "7")]
    pub(crate) lacks_only_unsynced: bool,
}

impl Extent {
    /// Takes the form of a damaged staged replica. A failover then ignores it, and a recovery
    /// keeps its entries. Without a base, an only replica would count.
    pub(crate) fn into_unverified(self, active_base: Option<u64>) -> Self {
        let counted_from = self.base.filter(|_| !self.damaged).unwrap_or(0);
        Self {
            base: self.base.or(active_base),
            end: self.end.saturating_sub(counted_from),
            high_watermark: self.high_watermark,
            damaged: true,
            is_exact: false,
            is_unverified: true,
            lacks_only_unsynced: false,
        }
    }

    /// The same for a replica that may have lost the entries that it had yet to sync.
    pub(crate) fn into_unsynced(self) -> Self {
        Self {
            lacks_only_unsynced: !self.damaged,
            ..self.into_unverified(None)
        }
    }

    /// The offset after its last entry, in a segment that starts at `base`.
    pub(crate) fn end_offset(&self, base: u64) -> u64 {
        self.end.saturating_add(if self.damaged { base } else { 0 })
    }
}

/// The inputs of retention and timestamp lookups.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Summary {
    #[prost(uint64, tag = "1")]
    pub(crate) bytes: u64,
    #[prost(sint64, tag = "2")]
    pub(crate) max_timestamp_ms: i64,
    #[prost(uint64, tag = "3")]
    pub(crate) last_append_ms: u64,
    /// The monotonic time since the last append, if the replica's process has run since then.
    #[prost(uint64, optional, tag = "4")]
    pub(crate) since_append_ms: Option<u64>,
}

/// A failed request to a replica.
#[derive(Clone, PartialEq, Eq, prost::Oneof, thiserror::Error)]
pub enum ReplicaError {
    /// A leader of this newer epoch has fenced the replica.
    #[prost(uint32, tag = "1")]
    #[error("fenced by leader epoch {0}")]
    Fenced(u32),
    /// The replica is healthy but takes no more appends, as after a restart.
    #[prost(message, tag = "2")]
    #[error("the replica is closed for appends")]
    Closed(()),
    /// The replica is missing or fails its checksums.
    #[prost(string, tag = "3")]
    #[error("damaged replica: {0}")]
    Damaged(String),
    /// A disk or network error; a retry may succeed.
    #[prost(string, tag = "4")]
    #[error("{0}")]
    Unavailable(String),
}

/// Marks an error of this broker's own store. It is added below, so it depends on no other error's wording.
const DISK_FULL: &str = "the disk is full";

impl ReplicaError {
    /// Not a variant, because version 0.1.4 would read an unknown one as success.
    pub(crate) fn is_disk_full(&self) -> bool {
        matches!(self, Self::Unavailable(text) if text.starts_with(DISK_FULL))
    }

    pub(crate) fn unavailable(cause: impl std::fmt::Display) -> Self {
        Self::Unavailable(format!("{cause}"))
    }
}

impl From<std::io::Error> for ReplicaError {
    fn from(error: std::io::Error) -> Self {
        Self::unavailable(error)
    }
}

impl From<sq_storage::Error> for ReplicaError {
    fn from(error: sq_storage::Error) -> Self {
        match &error {
            _ if error.action() == sq_storage::Action::Repair => Self::Damaged(error.to_string()),
            sq_storage::Error::DiskFull { path } => Self::Unavailable(format!(
                "{DISK_FULL}: free enough space for the reserve file {}",
                path.display()
            )),
            _ if error.is_out_of_space() => Self::Unavailable(format!("{DISK_FULL}: {error}")),
            _ => Self::unavailable(error),
        }
    }
}

impl From<sq_storage::ReadError> for ReplicaError {
    fn from(error: sq_storage::ReadError) -> Self {
        match &error {
            sq_storage::ReadError::Io { source, .. }
                if source.kind() != std::io::ErrorKind::NotFound =>
            {
                Self::unavailable(error)
            }
            sq_storage::ReadError::Unwritten { .. } => Self::unavailable(error),
            _ => Self::Damaged(error.to_string()),
        }
    }
}
