//! Settings, callbacks and errors of a replicated log.

use std::error::Error;
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use sq_meta::placement::ReplicaCount;
use sq_roll::RollSettings;

use crate::model::committed::CommittedLog;
use crate::model::entry::Entry;
use crate::model::messages::ReplicaError;

/// The settings of one replicated log.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LogConfig {
    /// The replication factor, and the fewest replicas that may acknowledge an append.
    pub replicas: ReplicaCount,
    /// Segment size and age, and the soft mark.
    pub roll: RollSettings,
    /// If set, an entry is committed once every replica has written it, and is synced within this time.
    pub sync_interval: Option<Duration>,
}

impl LogConfig {
    /// Settings with these replica counts and roll rules.
    pub fn new(replicas: ReplicaCount, roll: RollSettings) -> Self {
        Self {
            replicas,
            roll,
            sync_interval: None,
        }
    }

    /// The sync interval of a segment with this many replicas. One that is down to one of several syncs every write.
    pub(super) fn sync_interval_ms(&self, replicas: usize) -> Option<u32> {
        let interval = self.sync_interval?;
        (replicas > 1 || self.replicas.wanted == 1)
            .then(|| interval.as_millis().try_into().unwrap_or(u32::MAX))
    }
}

/// State derived from a log's entries, such as producer sequences, that moves with leadership.
///
/// Methods are called from the log's task, in log order, and must not block.
pub trait StateMachine: Debug + Send + Sync {
    /// Resets the state to a [`snapshot`](Self::snapshot), or to nothing for an empty one.
    /// Returns false if it cannot be decoded; the whole log is then replayed.
    fn restore(&self, snapshot: &Bytes) -> bool;

    /// Applies a committed entry.
    fn apply(&self, entry: &Entry);

    /// Encodes the applied entries, which end at `offset`.
    fn snapshot(&self, offset: u64) -> Bytes;

    /// Decides on a new entry, taking admitted but uncommitted entries into account. Returns the
    /// offset of the original for a duplicate, which is acknowledged once that is committed.
    ///
    /// # Errors
    /// The reason to reject the entry, returned as [`AppendError::Rejected`].
    fn admit(&self, entry: &Entry) -> Result<Option<u64>, Box<dyn Error + Send + Sync>>;

    /// Replaces [`admit`](Self::admit) for an entry that is at the offset that its writer expected.
    fn admit_expected(&self, entry: &Entry) -> Result<Option<u64>, Box<dyn Error + Send + Sync>> {
        self.admit(entry)
    }

    /// Reports an entry that was refused with a retriable error.
    fn refused(&self, entry: &Entry);

    /// Reports that this broker starts leading in `epoch` with the log ending at `end`.
    fn elected(&self, epoch: u32, end: u64);

    /// Reports that the log's role, leader, start or high watermark has changed.
    fn changed(&self, status: &Status);

    /// Whether other logs depend on this one, so that it passes their queues.
    fn is_urgent(&self) -> bool {
        false
    }

    /// Whether the next leader can decide on an entry that reached the previous one.
    fn may_forward(&self, _entry: &Entry) -> bool {
        false
    }

    /// What the next leader needs to admit an entry that is forwarded, besides the state of the log.
    fn state_to_forward(&self, _entry: &Entry) -> Bytes {
        Bytes::new()
    }

    /// Takes the previous leader's [state for an entry](Self::state_to_forward), which is not empty.
    fn apply_forwarded_state(&self, _entry: &Entry, _state: &Bytes) {}

    /// Reports that this broker will probably be the next leader. The handover waits a few seconds for the future.
    fn prepare_to_lead(&self, _committed: CommittedLog) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// The payload of an entry that stands for `count` lost offsets.
    fn gap(&self, _count: u32) -> Bytes {
        Bytes::new()
    }

    /// The same for offsets that can have held only entries that [may be cached](Self::may_cache).
    fn unsynced_gap(&self, count: u32) -> Bytes {
        self.gap(count)
    }

    /// Whether a log that has a sync interval may commit the entry before it is synced.
    fn may_cache(&self, _entry: &Entry) -> bool {
        true
    }
}

/// This broker's role for a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Another broker leads, or nobody does.
    Follower,
    /// This broker is taking over; appends wait for it.
    Candidate,
    /// This broker serves appends and reads.
    Leader,
}

/// A log as this broker sees it. The offsets are current only on the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// This broker's role.
    pub role: Role,
    /// The leader or candidate, if it is alive.
    pub leader: Option<sq_meta::BrokerId>,
    /// The leader epoch.
    pub epoch: u32,
    /// The first readable offset.
    pub log_start: u64,
    /// The offset after the last committed record.
    pub high_watermark: u64,
}

/// An append that was not acknowledged.
#[derive(Debug, thiserror::Error)]
pub enum AppendError {
    /// This broker does not lead. If it lost leadership mid-append, the entry may still commit.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// Too few brokers can take a replica. Nothing was written.
    #[error("{required} replicas are required, {available} are available")]
    NotEnoughReplicas {
        /// The configured minimum.
        required: usize,
        /// The replicas that could be placed.
        available: usize,
    },
    /// The segment is full and no successor became ready in time. Nothing was written.
    #[error("the next segment is not ready")]
    NoSegment,
    /// Too many of the brokers' disks are full. Nothing was written.
    #[error("the disks of the replicas are full")]
    DiskFull,
    /// [`StateMachine::admit`] rejected the entry.
    #[error(transparent)]
    Rejected(Box<dyn Error + Send + Sync>),
}

/// A failed read, lookup or deletion.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// This broker does not lead.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// The offset is below the log start or above the high watermark.
    #[error("the offset is out of range")]
    OutOfRange,
    /// No replica could serve the request.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
}
