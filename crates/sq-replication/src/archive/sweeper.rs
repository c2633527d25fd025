//! A standalone broker's replica store, with the upkeep that repair does in a cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use sq_macros::boxed;
use sq_meta::{BrokerId, MetaState, PartitionId, Segment, SegmentId, TopicId};
use sq_sim::Clock;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{Scrub, WalConfig};

use super::{ArchiveStore, Backend};
use crate::model::messages::ReplicaError;
use crate::model::segment::SegmentKey;
use crate::replica::Store;

/// Closes, deletes and scrubs the archive segments of a standalone broker.
#[derive(Debug)]
pub struct Sweeper {
    broker: BrokerId,
    store: Arc<Store>,
    /// Partitions whose unlisted segments are kept, so that each is logged once.
    doubtful: parking_lot::Mutex<BTreeSet<PartitionId>>,
}

impl Sweeper {
    /// Opens the store in `config.data_dir`.
    #[boxed]
    pub async fn open(
        fs: Arc<JournaledFileSystem>,
        clock: Arc<dyn Clock>,
        config: WalConfig,
        broker: BrokerId,
    ) -> Result<Self, ReplicaError> {
        // There is no other leader to fence.
        let store = Box::pin(Store::open(fs, clock, config, &MetaState::default(), None)).await?;
        Ok(Self {
            broker,
            store: Arc::new(store),
            doubtful: parking_lot::Mutex::default(),
        })
    }

    /// The handle for reads and writes.
    pub fn store(&self) -> ArchiveStore {
        ArchiveStore(Backend::Local(self.broker, self.store.clone()))
    }

    /// Whether the store has the files of a segment.
    pub fn has(&self, id: PartitionId, segment: &Segment) -> bool {
        self.store.is_damaged(SegmentKey::of(id, segment)).is_some()
    }

    /// Closes the listed segments and deletes the unlisted ones. Unless `is_full`, it visits only
    /// the partitions that have changed.
    pub async fn sweep(
        &self,
        state: impl Fn() -> Arc<MetaState>,
        is_full: bool,
    ) -> Result<(), ReplicaError> {
        let (work, mut outcome) = (self.store.work(), Ok(()));
        work.follow(&state());
        work.add_created(&state, self.broker);
        if is_full {
            work.add_all();
        }
        for id in work.sealing.take(|| self.store.partitions()).into_keys() {
            // Listed before the state is read, because a job begins before it writes.
            let keys = self.store.keys_of(id);
            let (listed, garbage) = self.classify(&state(), id, keys);
            Box::pin(self.store.seal(listed.into_iter())).await;
            for key in &garbage {
                let removed = self.store.remove(*key, garbage.len()).await;
                outcome = outcome.and(removed.inspect_err(|_| work.sealing.add(id)));
            }
        }
        let compacted = self.store.compact_catalog().await;
        outcome.map_err(Into::into).and(compacted)
    }

    /// Splits a partition's replicas into the listed ones and the garbage.
    fn classify(
        &self,
        state: &MetaState,
        id: PartitionId,
        mut keys: Vec<SegmentKey>,
    ) -> (BTreeSet<SegmentKey>, Vec<SegmentKey>) {
        let listed = state.archived(id).map(|s| SegmentKey::of(id, &s.segment));
        let (listed, archive): (BTreeSet<_>, _) = (listed.collect(), state.archive(id));
        let pending = archive.and_then(|archive| archive.pending.as_ref());
        keys.retain(|key| {
            !listed.contains(key) && pending.is_none_or(|s| s.id != SegmentId(key.id))
        });
        // With metadata from an older copy, an unlisted segment may be the only one with its records.
        let is_missing = |key: &SegmentKey| self.store.is_damaged(*key).is_none();
        let is_doubtful =
            state.partition(id).is_some() && archive.is_none() || listed.iter().any(is_missing);
        if is_doubtful && !keys.is_empty() {
            if self.doubtful.lock().insert(id) {
                tracing::error!(partition = %id,
                    "keeping archive segments that the metadata does not list; check whether the metadata is out of date");
            }
            keys.clear();
        }
        (listed, keys)
    }

    /// Verifies every listed segment. Returns how many were found damaged for the first time.
    pub async fn scrub(&self, scrub: &Scrub, state: impl Fn() -> Arc<MetaState>) -> u64 {
        let mut found = 0;
        for key in self.store.keys() {
            let records = || {
                let state = state();
                let sealed = state.archive(key.partition())?.find(SegmentId(key.id))?;
                Some(sealed.end - sealed.base)
            };
            if let Some(count) = records().filter(|_| self.store.is_damaged(key) == Some(false)) {
                self.store.scrub(scrub, key, count).await;
                found += u64::from(self.store.is_damaged(key) == Some(true) && records().is_some());
            }
        }
        found
    }

    /// The size of the `chosen` topics' segments that `state` does not list, with one more for each.
    pub async fn weigh_unlisted(&self, state: &MetaState, chosen: impl Fn(TopicId) -> bool) -> u64 {
        self.store.weigh_unlisted(state, chosen).await
    }

    /// Closes all files.
    #[boxed]
    pub async fn close(&self) {
        self.store.close().await;
    }
}
