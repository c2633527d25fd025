//! What a broker reports about its disk and its load, in every heartbeat.

use std::collections::BTreeMap;
use std::fmt;

use prost::Message;
use sq_meta::{BrokerId, PartitionId, SegmentId};

use super::segment::SegmentKey;

/// Other files count as at most this much of a volume's size, so that a large volume that they
/// have mostly filled still takes copies.
const OTHER_FILES_BYTES: u64 = 10 << 30;
/// What a replica's directories and indexes take, besides a share of its size.
const REPLICA_OVERHEAD_BYTES: u64 = 32 << 10;

/// The percentage of its target's volume that a copy must leave free for new writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Headroom {
    /// The copy replaces a damaged replica, whose space then becomes free.
    Replacement = 5,
    /// The segment has one live replica. Any less would make the disk nearly full.
    LastReplica = 10,
    Repair = 15,
    /// Moves for racks, assignments and balance leave some room for repairs too.
    Move = 20,
}

/// The disk space to allow for a copy of a segment of `bytes`.
pub(crate) fn space_for(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 32 + REPLICA_OVERHEAD_BYTES)
}

/// A broker's disk use and load.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Usage {
    /// The size of the volume. Zero if it is unknown.
    #[prost(uint64, tag = "1")]
    pub total_bytes: u64,
    /// The free space on the volume.
    #[prost(uint64, tag = "2")]
    pub free_bytes: u64,
    /// The size of the broker's replicas.
    #[prost(uint64, tag = "3")]
    pub stored_bytes: u64,
    /// The recent rate of appends to its replicas, without copies.
    #[prost(uint64, tag = "4")]
    pub write_bytes_per_second: u64,
    /// The replica that it is copying from other brokers.
    #[prost(message, optional, tag = "5")]
    pub copying: Option<Copying>,
    /// Whether the volume is nearly full.
    #[prost(bool, tag = "6")]
    pub is_nearly_full: bool,
    /// How much longer it must have room before it gains leaderships, after it was nearly full.
    #[prost(uint32, tag = "14")]
    pub room_wait_seconds: u32,
    /// A damaged replica that it has no room to copy again, so that another broker takes its place.
    #[prost(message, optional, tag = "15")]
    pub(crate) unreplaced: Option<SegmentKey>,
}

impl Usage {
    /// Whether it has room again, but not yet for long enough to gain leaderships.
    pub fn was_recently_full(&self) -> bool {
        self.room_wait_seconds > 0 && !self.is_nearly_full
    }

    /// The space that replicas can take: other files on the volume do not count.
    pub fn capacity_bytes(&self) -> u64 {
        self.stored_bytes.saturating_add(self.free_bytes)
    }

    /// Whether at least 15% of the volume is free.
    pub(crate) fn has_room(&self) -> bool {
        self.total_bytes > 0 && self.free_bytes >= self.total_bytes / 20 * 3
    }

    /// The space that copies may take. Without limit if the volume is unknown.
    pub(crate) fn room(&self, headroom: Headroom) -> u64 {
        if self.total_bytes == 0 {
            return u64::MAX;
        }
        let own_volume = self.capacity_bytes().saturating_add(OTHER_FILES_BYTES);
        let percent = self.total_bytes.min(own_volume).div_ceil(100);
        self.free_bytes.saturating_sub(percent * headroom as u64)
    }

    /// Whether there is room for a copy of a segment of `bytes`.
    pub(crate) fn fits(&self, bytes: u64, headroom: Headroom) -> bool {
        space_for(bytes) <= self.room(headroom)
    }

    /// Records the volume's space. It is nearly full from under 10% free until it has room again.
    pub(crate) fn set_space(&mut self, total_bytes: u64, free_bytes: u64) {
        (self.total_bytes, self.free_bytes) = (total_bytes, free_bytes);
        self.is_nearly_full =
            free_bytes < total_bytes / 10 || self.is_nearly_full && !self.has_room();
    }
}

/// The sealed segments that lack a replica, or stay on a draining broker, because no disk has room
/// for the copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shortfall {
    /// Their number.
    pub segments: usize,
    /// Those of them that have one live replica.
    pub last_replicas: usize,
    /// The size of one copy of each.
    pub bytes: u64,
    /// Those of them that each draining or lost broker still holds.
    pub leaving: BTreeMap<BrokerId, usize>,
}

impl Shortfall {
    pub(crate) fn add(&mut self, other: &Self) {
        self.segments += other.segments;
        self.last_replicas += other.last_replicas;
        self.bytes = self.bytes.saturating_add(other.bytes);
        for (broker, count) in &other.leaving {
            *self.leaving.entry(*broker).or_default() += count;
        }
    }
}

/// A replica on its way to a broker.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Copying {
    #[prost(message, required, tag = "1")]
    pub(crate) key: SegmentKey,
    #[prost(uint32, optional, tag = "2")]
    pub(crate) from: Option<u32>,
    #[prost(enumeration = "Reason", tag = "3")]
    pub(crate) reason: i32,
    /// The bytes copied so far.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
}

impl Copying {
    /// The segment's partition.
    pub fn partition(&self) -> PartitionId {
        self.key.partition()
    }

    /// The segment.
    pub fn segment(&self) -> SegmentId {
        SegmentId(self.key.id)
    }

    /// The broker whose replica the copy replaces, if any.
    pub fn replaces(&self) -> Option<BrokerId> {
        self.from.map(BrokerId)
    }
}

/// Why a replica is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Reason {
    /// A replica is lost or damaged, or the replication factor was raised.
    Repair = 0,
    /// A broker is being drained.
    Drain = 1,
    /// The segment is in fewer racks than it could be.
    Rack = 2,
    /// The segment is not on the brokers of its manual assignment.
    Assignment = 3,
    /// The other broker's disk is fuller.
    Balance = 4,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Repair => "repair",
            Self::Drain => "drain",
            Self::Rack => "rack",
            Self::Assignment => "assignment",
            Self::Balance => "balance",
        })
    }
}
