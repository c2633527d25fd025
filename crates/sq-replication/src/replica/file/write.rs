//! One append's way to its replica's disk.

use std::sync::Arc;

use sq_meta::BrokerId;
use sq_sim::task::{Caught, isolate};
use sq_storage::scheduler::IoClass;

use super::Replica;
use crate::model::messages::{Append, ReplicaError};
use crate::model::segment::SegmentKey;
use crate::replica::{Store, release_if_full};

/// An append that has passed the fence.
#[derive(Debug)]
pub(in crate::replica) struct Write {
    pub(super) store: Arc<Store>,
    pub(in crate::replica) replica: Arc<Replica>,
    leader: BrokerId,
    /// The replica's records up to the end of this append.
    records: u64,
    segment_bytes: u64,
    is_archive: bool,
}

impl Write {
    pub(in crate::replica) fn new(
        store: Arc<Store>,
        leader: BrokerId,
        key: SegmentKey,
        append: &Append,
    ) -> Result<Self, ReplicaError> {
        let replica = if let Some(replica) = store.get(key) {
            replica.check_fence()?;
            replica
        } else {
            store.fence(key).raise(key.epoch)?;
            store.get_or_add(key)
        };
        let end = append.entries.last().map(|last| {
            store.disk.pace.note_append();
            last.end()
        });
        Ok(Self {
            store,
            replica,
            leader,
            records: end.map_or(0, |end| end.saturating_sub(append.base)),
            segment_bytes: append.segment_bytes,
            is_archive: append.is_archive,
        })
    }

    /// Has the replica's writer store the queued entries, and then checks the fence again. Returns `None` after a panic.
    pub(in crate::replica) fn flush(self) -> Caught<'static, Result<(), ReplicaError>> {
        let is_archive = self.is_archive;
        let write = async move {
            let (store, replica) = (&self.store, &self.replica);
            let permit = || store.disk.first_appends.acquire(self.leader);
            let written = replica.flush(store, permit, self.records, self.segment_bytes);
            let written = written.await;
            release_if_full(&store.disk.config, &written).await;
            written?;
            replica.check_fence()
        };
        if is_archive {
            isolate(IoClass::Compaction.scope(write))
        } else {
            isolate(write)
        }
    }
}

pub(in crate::replica) fn panicked() -> Result<(), ReplicaError> {
    Err(ReplicaError::unavailable("the write panicked"))
}
