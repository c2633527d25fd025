//! Reads and writes the segments of archives. They are ordinary replicas, also on a standalone
//! broker, so they need no conversion when it grows into a cluster.

mod sweeper;

use std::sync::Arc;

use sq_macros::boxed;
use sq_meta::placement::ReplicaCount;
use sq_meta::{BrokerId, PartitionId, ReplicaSet, SealedSegment, Segment, SegmentId};
use sq_storage::scheduler::IoClass;
pub use sweeper::Sweeper;

use crate::context::Context;
use crate::model::entry::Entry;
use crate::model::health::Condition;
use crate::model::messages::{Append, Call, Query, Read, ReplicaError, Response};
use crate::model::placement::Planned;
use crate::model::segment::{Location, SegmentKey};
use crate::replica::Replicas;

/// Reaches the replicas of archive segments. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ArchiveStore(Backend);

#[derive(Clone, Debug)]
enum Backend {
    Local(BrokerId, Arc<dyn Replicas>),
    Clustered(Arc<Context>),
}

impl ArchiveStore {
    pub(crate) fn clustered(context: Arc<Context>) -> Self {
        Self(Backend::Clustered(context))
    }

    /// Chooses the replicas of a new segment. `None` if too few brokers are healthy.
    pub fn place(
        &self,
        partition: PartitionId,
        id: SegmentId,
        count: ReplicaCount,
    ) -> Option<ReplicaSet> {
        match &self.0 {
            Backend::Local(me, _) => Some(ReplicaSet::of(*me)),
            Backend::Clustered(context) => {
                let bytes = 0;
                context.place(
                    Planned {
                        partition,
                        id,
                        bytes,
                    },
                    count,
                )
            }
        }
    }

    /// Whether an outage that repair still waits out would leave a new segment short of replicas.
    pub fn is_degraded(&self, count: ReplicaCount) -> bool {
        let Backend::Clustered(context) = &self.0 else {
            return false;
        };
        let health = context.health();
        let is_away = |condition: &Condition| {
            (Condition::Suspect..Condition::Lost).contains(condition)
                && *condition != Condition::Full
        };
        health.pool(context.cluster.id(), count).len() < count.wanted
            && health.brokers.values().any(is_away)
    }

    /// Appends to a pending segment that starts at `base`. Returns once every replica has synced.
    #[boxed]
    pub async fn append(
        &self,
        partition: PartitionId,
        segment: &Segment,
        base: u64,
        entries: Vec<Entry>,
    ) -> Result<(), ReplicaError> {
        let key = SegmentKey::of(partition, segment);
        let append = Append {
            base,
            high_watermark: entries.last().map_or(base, Entry::end),
            // Only preallocation uses the size, and an archive segment has none.
            segment_bytes: u64::MAX,
            entries,
            is_archive: true,
            is_only_copy: segment.replicas.len() == 1,
            sync_interval_ms: None,
        };
        match &self.0 {
            Backend::Local(me, store) => Arc::clone(store)
                .call(*me, key, Call::Append(append))
                .await
                .map(drop),
            Backend::Clustered(context) => context.append_all(&segment.replicas, key, append).await,
        }
    }

    /// Reads up to `max_bytes`, but at least the entry that holds `from`.
    #[boxed]
    pub async fn read(
        &self,
        partition: PartitionId,
        sealed: &SealedSegment,
        from: u64,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, ReplicaError> {
        let query = Query::Entries(max_bytes as u64);
        let entries = self.query(partition, sealed, from, query).await?.entries;
        if entries.first().is_none_or(|first| first.end() <= from) {
            let id = sealed.segment.id;
            let reason = format!("archive segment {id} returned no entry for offset {from}");
            return Err(ReplicaError::Unavailable(reason));
        }
        Ok(entries)
    }

    /// The first entry at or after offset `from` with a timestamp of at least `timestamp_ms`.
    #[boxed]
    pub async fn find_by_timestamp(
        &self,
        partition: PartitionId,
        sealed: &SealedSegment,
        from: u64,
        timestamp_ms: i64,
    ) -> Result<Option<Entry>, ReplicaError> {
        let query = Query::Timestamp(timestamp_ms);
        Ok(self
            .query(partition, sealed, from, query)
            .await?
            .entries
            .pop())
    }

    /// The next offset after the damaged `from` that any replica can read, or the segment's end.
    #[boxed]
    pub async fn damage_end(
        &self,
        partition: PartitionId,
        sealed: &SealedSegment,
        from: u64,
    ) -> Result<u64, ReplicaError> {
        if let Backend::Clustered(context) = &self.0 {
            return context
                .damage_end(&Location::sealed(partition, sealed), from)
                .await;
        }
        match self.query(partition, sealed, from, Query::Intact(())).await {
            Err(ReplicaError::Damaged(_)) => Ok(sealed.end),
            response => Ok(response?.damage_end(from).unwrap_or(sealed.end)),
        }
    }

    async fn query(
        &self,
        partition: PartitionId,
        sealed: &SealedSegment,
        from: u64,
        query: Query,
    ) -> Result<Response, ReplicaError> {
        let (location, from) = (Location::sealed(partition, sealed), from.max(sealed.base));
        match &self.0 {
            Backend::Local(me, store) => {
                let read = Call::Read(Read {
                    base: sealed.base,
                    from,
                    end: sealed.end,
                    query: Some(query),
                    class: IoClass::current_number(),
                });
                Arc::clone(store).call(*me, location.key, read).await
            }
            Backend::Clustered(context) => context.query(&location, from, query).await,
        }
    }
}
