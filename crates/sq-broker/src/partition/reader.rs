//! Read access to the committed batches of a partition: its tier, its archive, and then its live log.

mod aborted;
mod tiered;

use std::sync::Arc;

use sq_meta::internal::Archive;
use sq_replication::internal::LiveSegment;
use sq_sim::FileSystem;

use super::archive::{PartitionArchive, entry};
use super::live::LiveLog;
use super::state::SharedState;
use super::{ReadError, StoredBatch};

/// Reads between the log start offset and the high watermark. Cheap to clone.
///
/// Take a new reader for each request: once leadership is lost, reads fail and offsets stop moving.
#[derive(Debug)]
pub struct PartitionReader<F: FileSystem> {
    pub(super) live: LiveLog<F>,
    pub(super) state: SharedState,
    pub(super) archive: Option<Arc<PartitionArchive<F>>>,
}

impl<F: FileSystem> Clone for PartitionReader<F> {
    fn clone(&self) -> Self {
        Self {
            live: self.live.clone(),
            state: Arc::clone(&self.state),
            archive: self.archive.clone(),
        }
    }
}

/// An archive and its segments at one moment.
type Resolved<'a, F> = (&'a PartitionArchive<F>, Arc<Archive>);

impl<F: FileSystem> PartitionReader<F> {
    /// The first readable offset. It may lie inside a batch.
    pub fn start_offset(&self) -> u64 {
        self.start_offsets().0
    }

    /// The first offset that a read finds on the brokers.
    pub(crate) fn local_start_offset(&self) -> u64 {
        self.start_offsets().1
    }

    fn start_offsets(&self) -> (u64, u64) {
        // The live start is read first, because it moves only after the archive has.
        let live_start = self.live.start_offset();
        let archive = self.archive.as_ref();
        archive.map_or((live_start, live_start), |archive| {
            let is_replicated = matches!(self.live, LiveLog::Replicated(_));
            archive.view.start_offsets(live_start, is_replicated)
        })
    }

    /// The offset after the last committed record.
    pub fn high_watermark(&self) -> u64 {
        self.live.high_watermark()
    }

    /// The offset below which every transaction has ended, within the readable offsets `start..end`.
    pub(crate) fn stable_offset(&self, start: u64, end: u64) -> u64 {
        self.state.lock().stable_offset().max(start).min(end)
    }

    /// The size of the standalone log. Zero in a cluster, where `Replicator::sizes` reports replicas.
    pub fn size_bytes(&self) -> u64 {
        let archive = self
            .resolve()
            .filter(|_| matches!(self.live, LiveLog::Local(_)));
        let archived = archive.iter().flat_map(|(_, current)| &current.segments);
        archived.fold(self.live.size_bytes(), |sum, segment| {
            sum.saturating_add(segment.bytes)
        })
    }

    pub(crate) async fn live_segments(&self) -> Result<Vec<LiveSegment>, ReadError> {
        self.live.segments().await
    }

    /// Whether a read at `offset` needs another broker.
    pub(crate) fn is_remote(&self, offset: u64) -> bool {
        matches!(&self.live, LiveLog::Replicated(log) if log.is_remote(offset))
    }

    pub(crate) fn live_start_offset(&self) -> u64 {
        self.live.start_offset()
    }

    fn resolve(&self) -> Option<Resolved<'_, F>> {
        let archive = self.archive.as_deref()?;
        Some((archive, archive.view.current()?))
    }

    /// Whether a job or a deletion has changed the archive since an operation resolved it.
    async fn has_moved(
        &self,
        before: Option<&Resolved<'_, F>>,
        failed: Option<&ReadError>,
    ) -> bool {
        let differs =
            || self.resolve().map(|now| Arc::as_ptr(&now.1)) != before.map(|b| Arc::as_ptr(&b.1));
        if let (Some((archive, _)), Some(ReadError::Damaged(_))) = (before, failed)
            && !differs()
        {
            // Another broker may have applied the change first, and deleted its replica.
            Box::pin(archive.catch_up()).await;
        }
        differs()
    }

    /// Reads whole batches up to `max_bytes`, starting with the first that ends after `offset`.
    /// Returns at least one batch unless `offset` is the high watermark.
    ///
    /// # Errors
    /// The offset is out of range or the log cannot be read.
    pub async fn read(&self, offset: u64, max_bytes: usize) -> Result<Vec<StoredBatch>, ReadError> {
        let mut batches = self.read_segment(offset, max_bytes).await?;
        // kafkajs stalls on a response without a new record, so the read goes on until it has one.
        let is_spent = |batch: &StoredBatch| entry::may_lack_records_from(batch, offset);
        while batches.iter().all(is_spent)
            && let Some(next) = batches.last().map(|last| last.end_offset)
        {
            match Box::pin(self.read_segment(next, 1)).await {
                Ok(more) if !more.is_empty() => batches.extend(more),
                // The next read reports an error.
                _ => break,
            }
        }
        Ok(batches)
    }

    /// Reads from one segment on the brokers.
    async fn read_local(
        &self,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        loop {
            let resolved = self.resolve();
            let read = match &resolved {
                Some((archive, current)) if offset < current.end() => {
                    Box::pin(archive.read(current, offset, max_bytes)).await
                }
                _ => self.live.read(offset, max_bytes).await,
            };
            let Err(error) = read else { return read };
            let live_start = self.live.start_offset();
            if self.has_moved(resolved.as_ref(), Some(&error)).await {
                continue;
            }
            // An operator has accepted the loss of the records between the archive and the live log.
            let is_lost = |(_, current): Resolved<'_, F>| {
                !current.segments.is_empty() && (current.end()..live_start).contains(&offset)
            };
            return if resolved.is_some_and(is_lost) {
                Ok(vec![entry::gap(offset..live_start, -1, 0)])
            } else {
                Err(error)
            };
        }
    }

    async fn find_local_by_timestamp(
        &self,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, ReadError> {
        loop {
            let resolved = self.resolve();
            let mut found = Ok(None);
            if let Some((archive, current)) = &resolved {
                found = Box::pin(archive.find_by_timestamp(current, 0, timestamp_ms)).await;
            }
            if matches!(found, Ok(None)) {
                found = self.live.find_by_timestamp(timestamp_ms).await;
            }
            if !self
                .has_moved(resolved.as_ref(), found.as_ref().err())
                .await
            {
                return found;
            }
        }
    }

    async fn find_local_max_timestamp(&self, from: u64) -> Result<Option<StoredBatch>, ReadError> {
        loop {
            let resolved = self.resolve();
            let found = async {
                let Some((archive, current)) = &resolved else {
                    return self.live.find_max_timestamp(from).await;
                };
                let old = Box::pin(archive.find_max_timestamp(current, from)).await?;
                let new = self
                    .live
                    .find_max_timestamp(from.max(current.end()))
                    .await?;
                let newest =
                    |batch: &Option<StoredBatch>| batch.as_ref().map(|b| b.max_timestamp_ms);
                Ok(if newest(&new) > newest(&old) {
                    new
                } else {
                    old
                })
            }
            .await;
            if !self
                .has_moved(resolved.as_ref(), found.as_ref().err())
                .await
            {
                return found;
            }
        }
    }
}
