//! One group-committed log per broker that records which replicas it created, so that a lost
//! replica is not mistaken for an empty one, and the newest state snapshot of each partition.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use sq_meta::PartitionId;

use super::disk::Disk;
use super::shared_log::{SharedLog, State, log_bytes, replay, rewrite};
use crate::model::entry::StateSnapshot;
use crate::model::messages::ReplicaError;
use crate::model::segment::SegmentKey;

/// The log is rewritten once it exceeds twice its live contents by this much.
const COMPACTION_SLACK_BYTES: u64 = 4 << 20;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Record {
    #[prost(message, required, tag = "1")]
    pub(super) key: SegmentKey,
    #[prost(bool, tag = "2")]
    pub(super) created: bool,
    #[prost(message, optional, tag = "3")]
    pub(super) snapshot: Option<StateSnapshot>,
    /// The broker's [mark](super::unverified) with this id does not cover the replica.
    #[prost(fixed64, optional, tag = "4")]
    pub(super) verified_under: Option<u64>,
}

impl Record {
    pub(super) fn created(key: SegmentKey, verified_under: Option<u64>) -> Self {
        Self {
            key,
            created: true,
            snapshot: None,
            verified_under,
        }
    }
}

/// Removals are not logged: garbage collection repeats them after a restart.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) created: BTreeSet<SegmentKey>,
    pub(super) snapshots: BTreeMap<PartitionId, (SegmentKey, StateSnapshot)>,
    /// The id of the mark with which the broker has started.
    pub(super) mark: Option<u64>,
    /// See [`Record::verified_under`].
    pub(super) verified: BTreeMap<SegmentKey, u64>,
    /// The log's size after the last compaction.
    compacted_bytes: u64,
}

impl State for Contents {
    type Record = Record;

    fn apply(&mut self, record: Record) {
        if record.created {
            self.created.insert(record.key);
        }
        if let Some(mark) = record.verified_under {
            self.verified.insert(record.key, mark);
        }
        if let Some(snapshot) = record.snapshot {
            let known = self.snapshots.entry(record.key.partition()).or_default();
            if snapshot.offset >= known.1.offset {
                *known = (record.key, snapshot);
            }
        }
    }
}

impl Contents {
    pub(super) fn remove(&mut self, key: SegmentKey) {
        self.created.remove(&key);
        self.verified.remove(&key);
    }

    fn records(&self) -> Vec<Record> {
        let created = self
            .created
            .iter()
            .map(|key| Record::created(*key, self.verified.get(key).copied()));
        let snapshots = self.snapshots.values().map(|(key, snapshot)| Record {
            key: *key,
            created: false,
            snapshot: Some(snapshot.clone()),
            verified_under: None,
        });
        // An empty record distinguishes an empty catalog from a missing one.
        created
            .chain(snapshots)
            .chain([Record::default()])
            .collect()
    }
}

pub(super) type Catalog = SharedLog<Contents>;

impl Catalog {
    /// Loads the catalog. If it is missing or damaged, `assumed` replicas count as created.
    /// Skips the state snapshots that were stored with a segment that `is_stale`.
    pub(super) async fn open(
        disk: &Disk,
        assumed: Vec<SegmentKey>,
        is_stale: impl Fn(SegmentKey) -> bool,
    ) -> Result<Self, ReplicaError> {
        // Elections write here, and must work on a full disk so that retention can run.
        let mut writer = disk.open_shared(0, None).await?;
        let (mut contents, mut intact) = (Contents::default(), writer.next_offset() > 0);
        let visit = |record: Option<Record>| match record {
            Some(mut record) => {
                record.snapshot.take_if(|_| is_stale(record.key));
                contents.apply(record);
            }
            None => intact = false,
        };
        replay(&writer, visit).await?;
        if !intact {
            contents.created.extend(assumed);
            rewrite(&mut writer, contents.records()).await?;
        }
        Ok(Self::new(writer, contents))
    }

    /// Records that a replica exists. Its files or its first staged entries must be durable.
    pub(super) async fn add(&self, key: SegmentKey) -> Result<(), ReplicaError> {
        if self.contents.lock().created.contains(&key) {
            return Ok(());
        }
        self.add_verified(key).await
    }

    /// Records that a replica exists, and has lost nothing to the cause of the broker's mark.
    pub(super) async fn add_verified(&self, key: SegmentKey) -> Result<(), ReplicaError> {
        let mark = self.contents.lock().mark;
        self.write(Record::created(key, mark)).await
    }

    /// Rewrites the log if most of it is obsolete.
    pub(super) async fn compact(&self) -> Result<(), ReplicaError> {
        let removal = {
            let writer = &mut *self.writer.lock().await;
            if log_bytes(writer) > 2 * self.contents.lock().compacted_bytes + COMPACTION_SLACK_BYTES
            {
                let records = self.contents.lock().records();
                rewrite(writer, records).await?;
                self.contents.lock().compacted_bytes = log_bytes(writer);
            }
            writer.removal()
        };
        Ok(removal.run().await?)
    }
}
