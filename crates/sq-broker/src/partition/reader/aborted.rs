//! Tells the batches of aborted transactions from the others.

use sq_protocol::fetch::AbortedTransaction;
use sq_sim::FileSystem;

use super::PartitionReader;
use crate::partition::archive::entry;
use crate::partition::state::transactions::AbortedRange;
use crate::partition::{ReadError, StoredBatch};

impl<F: FileSystem> PartitionReader<F> {
    /// The aborted transactions that overlap the live batches among `batches`, which must lie below
    /// the last stable offset. `None` if that is no longer known, and the read must be repeated.
    fn aborted_ranges(&self, from: u64, batches: &[StoredBatch]) -> Option<Vec<AbortedRange>> {
        let first = batches.iter().find(|batch| batch.archived.is_none());
        let Some((first, last)) = first.zip(batches.last()) else {
            return Some(Vec::new());
        };
        let offsets = first.base_offset.max(from)..last.end_offset;
        #[cfg(feature = "mutants")]
        if sq_replication::mutants::Mutant::InclusiveStableOffset.is_planted() {
            return self
                .state
                .lock()
                .aborted_in(&(offsets.start..last.base_offset));
        }
        self.state.lock().aborted_in(&offsets)
    }

    /// The list that a `read_committed` consumer needs for `batches`, which were read at `from`.
    /// `None` if the read must be repeated.
    pub(crate) fn aborted_in(
        &self,
        from: u64,
        batches: &[StoredBatch],
    ) -> Option<Vec<AbortedTransaction>> {
        let live = self.aborted_ranges(from, batches)?.into_iter();
        let live = live.map(|range| (range.first_offset, range.producer_id));
        let archived = batches
            .iter()
            .filter_map(|batch| Some((batch.archived?.aborted_from?, batch.header()?.producer_id)));
        let mut list: Vec<_> = archived
            .chain(live)
            .map(|(first_offset, producer_id)| AbortedTransaction {
                first_offset,
                producer_id,
            })
            .collect();
        list.sort_unstable();
        list.dedup();
        Some(list)
    }

    /// Reads batches from `offset` up to `end`, which is stable, with their archive annotations.
    /// There are none if compaction has removed them all.
    pub(crate) async fn read_annotated(
        &self,
        offset: u64,
        end: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let mut batches = self.read_segment(offset, max_bytes).await?;
        let is_readable = !batches.is_empty();
        batches.retain(|batch| batch.base_offset < end);
        let aborted = self
            .aborted_ranges(offset, &batches)
            .filter(|_| is_readable);
        let mut aborted = aborted.ok_or(ReadError::OutOfRange(offset))?;
        aborted.sort_unstable_by_key(|range| (range.producer_id, range.marker_offset));
        for batch in batches.iter_mut().filter(|batch| batch.archived.is_none()) {
            let header = batch
                .header()
                .filter(|header| header.attributes.is_transactional());
            let aborted_from = header.and_then(|header| {
                let key = (header.producer_id, batch.base_offset);
                let next = aborted.partition_point(|r| (r.producer_id, r.marker_offset) <= key);
                let range = aborted.get(next)?;
                (range.producer_id == key.0 && range.first_offset <= key.1)
                    .then_some(range.first_offset)
            });
            batch.archived = Some(entry::Annotations {
                aborted_from,
                deadline_ms: None,
            });
        }
        Ok(batches)
    }

    /// The next offset to try after a read at `offset` found damage.
    pub(crate) async fn skip_damage(&self, offset: u64) -> Result<u64, ReadError> {
        self.live.skip_damage(offset).await
    }
}
