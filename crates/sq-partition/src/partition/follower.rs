//! Reads of a partition on a broker that does not lead it.
//!
//! Only the leader knows the high watermark and the transactions, so the follower reads by the
//! leader's latest [`Readable`], and asks for the [`Outcomes`] of older transactions.

use std::ops::Range;
use std::sync::Arc;

use sq_meta::BrokerId;
use sq_replication::{CommittedLog, ReplicatedLog};
use sq_roll::RollRecord;
use tokio::sync::{mpsc, oneshot};

pub use super::followed::Outcomes;
use super::followed::{Bounds, Followed};
use super::live::LiveLog;
use super::replicated::ReplicatedPartition;
use super::{Partition, PartitionReader};

/// What a leader lets its followers serve.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Readable {
    #[prost(message, required, tag = "1")]
    log: CommittedLog,
    #[prost(message, required, tag = "2")]
    bounds: Bounds,
    /// The leader's count, by which a waiting fetch tells how much is new.
    #[prost(uint64, tag = "3")]
    appended_bytes: u64,
}

/// A handover to this broker that is being prepared. It waits a few seconds for this to be dropped.
pub struct Handover {
    /// The epoch that it will end.
    pub epoch: i32,
    /// Reads what was committed when it began, without regard to transactions.
    pub reader: PartitionReader,
    _loading: oneshot::Sender<()>,
}

/// The leader's part.
impl Partition {
    /// `None` unless this broker leads.
    pub fn readable_by_followers(&self) -> Option<Readable> {
        let (partition, reader) = (self.as_replicated()?, self.try_readable().ok()?);
        let appended_bytes = self.appended_bytes();
        // Locked first: the state is complete for as long as the role is leader.
        let start = reader.start_offset();
        let state = partition.state.lock();
        let log = partition.log.committed()?;
        let bounds = Bounds {
            start,
            stable: state.stable_offset().min(log.high_watermark),
            clean_from: state.transactions.clean_from(),
        };
        Some(Readable {
            log,
            bounds,
            appended_bytes,
        })
    }

    /// `None` unless this broker leads, and knows the outcome of every transaction in `offsets`.
    pub fn outcomes(&self, offsets: &Range<u64>) -> Option<Outcomes> {
        let partition = self.as_replicated()?;
        let state = partition.state.lock();
        partition.leading().ok()?;
        let aborted = state.aborted_in(offsets)?;
        (!state.transactions.has_doubts()).then_some(Outcomes { aborted })
    }

    /// A broker in `rack` that can serve the partition's consumers.
    pub fn replica_in_rack(&self, rack: &str) -> Option<BrokerId> {
        self.as_replicated()?.log.replica_in_rack(rack)
    }
}

/// The follower's part.
impl Partition {
    /// Takes the leader's word, or with `None` forgets it, and wakes waiting fetches.
    pub fn follow(&self, readable: Option<Readable>) {
        let Some(partition) = self.as_replicated() else {
            return;
        };
        let new = readable.map(|readable| Followed {
            log: Arc::new(readable.log),
            bounds: readable.bounds,
            appended_bytes: readable.appended_bytes,
        });
        let mut followed = partition.followed.lock();
        let counts = followed.as_ref().zip(new.as_ref());
        let bytes = counts.map(|(old, new)| new.appended_bytes.saturating_sub(old.appended_bytes));
        *followed = new;
        drop(followed);
        partition
            .state
            .add_followed_bytes(bytes.unwrap_or(0).max(1));
    }

    /// The broker to which a consumer can be sent back.
    pub fn other_leader(&self) -> Option<BrokerId> {
        self.as_replicated()?.log.other_leader()
    }

    /// Waits until the leader begins to hand the partition over to this broker. One caller at a time.
    pub async fn next_handover(&self) -> Handover {
        if let Some(partition) = self.as_replicated() {
            let (sender, mut offers) = mpsc::channel(1);
            *partition.state.offers.lock() = Some(sender);
            while let Some((committed, loading)) = offers.recv().await {
                let committed = Arc::new(committed);
                if let Some(log) = partition.log.following(&committed) {
                    let bounds = Bounds {
                        start: log.published().log_start,
                        stable: committed.high_watermark,
                        clean_from: 0,
                    };
                    return Handover {
                        epoch: committed.epoch.cast_signed(),
                        reader: self.reader_of(partition, log, bounds),
                        _loading: loading,
                    };
                }
            }
        }
        std::future::pending().await
    }

    /// Whether this broker has just handed the partition over, and passes appends on.
    pub fn is_forwarding(&self) -> bool {
        let partition = self.as_replicated();
        partition.is_some_and(|partition| partition.log.is_forwarding())
    }

    /// Whether the producer of the last append, which was forwarded, can be sent to the new leader.
    pub fn has_forwarded_alone(&self) -> bool {
        let partition = self.as_replicated();
        partition.is_some_and(|partition| partition.log.has_forwarded_alone())
    }

    /// The latest handovers to this broker, oldest first.
    pub fn handovers(&self) -> Vec<Arc<RollRecord>> {
        let partition = self.as_replicated();
        partition.map_or_else(Vec::new, |partition| partition.log.handovers())
    }

    /// A reader of what the current leader has last allowed.
    pub fn follower_reader(&self) -> Option<PartitionReader> {
        let partition = self.as_replicated().filter(|_| !self.is_closed())?;
        let followed = partition.followed.lock();
        let (log, bounds) = followed.as_ref().map(|f| (Arc::clone(&f.log), f.bounds))?;
        drop(followed);
        Some(self.reader_of(partition, partition.log.following(&log)?, bounds))
    }

    fn reader_of(
        &self,
        partition: &ReplicatedPartition,
        following: ReplicatedLog,
        bounds: Bounds,
    ) -> PartitionReader {
        PartitionReader {
            live: LiveLog::Replicated(following),
            state: Arc::clone(&partition.state.state),
            archive: self.shared_archive(),
            followed: Some(bounds),
            sees_held: false,
        }
    }
}

impl PartitionReader {
    pub fn is_follower(&self) -> bool {
        self.followed.is_some()
    }

    /// Whether a read at `offset` needs a broker in another rack.
    pub fn is_in_other_rack(&self, offset: u64) -> bool {
        offset >= self.local_start_offset()
            && matches!(&self.live, LiveLog::Replicated(log) if log.is_in_other_rack(offset))
    }
}
