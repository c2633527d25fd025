//! A partition's archive: immutable segments below its live log, listed in the metadata.
//!
//! The live log is never rewritten. A job copies its oldest records here, with or without a
//! filter, and then deletes them there.
//!
//! Invariants:
//! - Only synced records below the last stable offset are archived.
//! - While the archive has segments, its start is that of the brokers' copy. The tier may reach further back.
//! - Deleted records never return: a deletion trims the archive before the live log, and retention
//!   leaves the live log alone while the archive has a segment or is about to get one.

pub mod entry;
pub mod output;
mod repair;
pub(super) mod tier;

use std::sync::Arc;

use sq_macros::boxed;
use sq_meta::{Archive, ArchiveChange, Archived, MetaState, Operation, ProposeError, Tier};
use sq_replication::{ArchiveStore, Entry, ReplicaError};
use sq_roll::internal::ExpiryClock;
use sq_sim::Clock;
use tokio::sync::{Mutex, watch};

use super::entries::read_error;
use super::env::Disk;
use super::view::PartitionView;
use super::{PartitionEnv, PartitionId, ReadError, StoredBatch};
use crate::metadata::Metadata;

/// Looks a partition's archive up in the current metadata.
#[derive(Clone, Debug)]
pub struct ArchiveView {
    states: watch::Receiver<Arc<MetaState>>,
    pub id: sq_meta::PartitionId,
}

impl ArchiveView {
    pub(super) fn new(states: watch::Receiver<Arc<MetaState>>, id: sq_meta::PartitionId) -> Self {
        Self { states, id }
    }

    /// `None` for a log without metadata.
    pub(super) fn named(env: &PartitionEnv, id: &PartitionId) -> Option<Self> {
        let metadata = env.metadata.as_ref()?;
        Some(Self::new(
            metadata.watch(),
            metadata.partition_id(&id.topic, id.partition)?,
        ))
    }

    pub fn current(&self) -> Option<Arc<Archive>> {
        self.states.borrow().archive(self.id).cloned()
    }

    /// The first stored offset.
    pub(super) fn start_offset(&self, live_start: u64) -> u64 {
        self.states.borrow().start_offset(self.id, live_start)
    }

    /// The first offset that clients may read.
    pub(super) fn visible_start(&self, live_start: u64) -> u64 {
        let state = self.states.borrow();
        let stored = (live_start > 0).then(|| state.start_offset(self.id, live_start));
        stored.unwrap_or(0).max(state.hidden_end(self.id))
    }

    /// Whether the metadata has changed since [`follow`](Self::follow).
    pub(super) fn has_changed(&self) -> bool {
        self.states.has_changed().unwrap_or(true)
    }

    /// Like [`visible_start`](Self::visible_start), and notes that this state was seen.
    pub(super) fn follow(&mut self, live_start: u64) -> u64 {
        self.states.mark_unchanged();
        self.visible_start(live_start)
    }

    pub(super) fn stores(&self, live_start: u64, is_replicated: bool) -> PartitionView {
        PartitionView::new(live_start, &self.states.borrow(), self.id, is_replicated)
    }

    pub fn tier(&self) -> Option<Arc<Tier>> {
        self.states.borrow().tier(self.id).cloned()
    }

    /// The epoch in which the metadata accepts changes. Standalone it is not the clients' epoch.
    pub fn epoch(&self) -> u32 {
        self.states
            .borrow()
            .partition(self.id)
            .map_or(0, |chain| chain.epoch)
    }

    /// Whether the topic is held, and the metadata lacks this partition's contents.
    pub fn is_unmeasured(&self) -> bool {
        let state = self.states.borrow();
        let held = state.undo().topics.get(&self.id.topic);
        held.is_some_and(|held| !held.contents.contains_key(&self.id.partition))
    }

    /// Whether a job has begun and can still commit.
    pub fn has_pending(&self) -> bool {
        let state = self.states.borrow();
        let both = state.archive(self.id).zip(state.partition(self.id));
        both.is_some_and(|(archive, chain)| archive.pending_in(chain).is_some())
    }
}

#[derive(Debug)]
pub struct PartitionArchive {
    pub view: ArchiveView,
    pub metadata: Metadata,
    pub(super) clock: ExpiryClock,
    /// Orders deletions and the beginning of a job, which fixes the archive's start.
    pub(super) deleting: Mutex<()>,
    pub(super) streak: parking_lot::Mutex<super::streak::Streak>,
    /// Held by the job that writes the archive, which has room for one pending segment.
    pub writing: Mutex<()>,
    hints: parking_lot::Mutex<repair::Hints>,
    timer: Arc<dyn Clock>,
    pub(super) disk: Disk,
    /// The offset at which compaction or an upload last found damage.
    pub blocked_at: parking_lot::Mutex<Option<u64>>,
    /// The end of the segment that a purge wants rewritten, because it also has deleted records.
    pub to_erase: parking_lot::Mutex<Option<u64>>,
}

impl PartitionArchive {
    pub(super) fn new(env: &PartitionEnv, view: Option<ArchiveView>) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            view: view?,
            metadata: env.metadata.clone()?,
            clock: env.expiry_clock().clone(),
            deleting: Mutex::default(),
            streak: parking_lot::Mutex::default(),
            writing: Mutex::default(),
            hints: parking_lot::Mutex::default(),
            timer: Arc::clone(&env.clock),
            disk: Disk::of(env),
            blocked_at: None.into(),
            to_erase: None.into(),
        }))
    }

    #[boxed]
    pub async fn change(&self, epoch: u32, change: ArchiveChange) -> Result<(), ProposeError> {
        let partition = self.view.id;
        let operation = Operation::Archive {
            partition,
            epoch,
            change,
        };
        self.metadata.propose(operation).await.map(drop)
    }

    pub(super) async fn catch_up(&self) {
        // After a failure the caller reports what it has seen.
        let _ = self.metadata.await_committed().await;
    }

    async fn store(&self) -> Result<ArchiveStore, ReadError> {
        self.metadata.archive_store().await.map_err(failure)
    }

    /// Reads from the segment that holds `offset`.
    pub(super) async fn read(
        &self,
        archive: &Archive,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let segment = archive
            .from(offset)
            .first()
            .filter(|_| offset >= archive.start);
        let sealed = &segment.ok_or(ReadError::OutOfRange(offset))?.sealed;
        let entries = self
            .store()
            .await?
            .read(self.view.id, sealed, offset, max_bytes)
            .await;
        entries.map_err(failure)?.iter().map(decode).collect()
    }

    /// The first batch of a segment, even if it is deleted.
    pub(super) async fn first_batch(
        &self,
        segment: &Archived,
    ) -> Result<Option<StoredBatch>, ReadError> {
        let (store, sealed) = (self.store().await?, &segment.sealed);
        let entries = store.read(self.view.id, sealed, sealed.base, 1).await;
        entries.map_err(failure)?.first().map(decode).transpose()
    }

    pub(super) async fn find_in_segment(
        &self,
        segment: &Archived,
        from: u64,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, ReadError> {
        let store = self.store().await?;
        let found = store.find_by_timestamp(self.view.id, &segment.sealed, from, timestamp_ms);
        found
            .await
            .map_err(failure)?
            .as_ref()
            .map(decode)
            .transpose()
    }

    pub(super) async fn damage_end(
        &self,
        segment: &Archived,
        offset: u64,
    ) -> Result<u64, ReadError> {
        let store = self.store().await?;
        let end = store.damage_end(self.view.id, &segment.sealed, offset);
        end.await.map_err(failure)
    }
}

fn decode(entry: &Entry) -> Result<StoredBatch, ReadError> {
    entry::decode(entry).ok_or_else(|| {
        ReadError::Damaged(format!("invalid archive entry at offset {}", entry.offset).into())
    })
}

fn failure(error: ReplicaError) -> ReadError {
    read_error(0, &error.into())
}
