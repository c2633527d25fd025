//! Tells the batches of aborted transactions from the others, and stops at those in doubt.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use sq_macros::boxed;
use sq_protocol::batch::Marker;
use sq_protocol::fetch::AbortedTransaction;

use super::PartitionReader;
use crate::partition::archive::entry;
use crate::partition::followed::Outcomes;
use crate::partition::state::transactions::{AbortedRange, Doubt};
use crate::partition::{ReadError, StoredBatch};

/// The size of each read in the search for a marker.
const SEARCH_BYTES: usize = 1 << 20;

/// The producer of a batch of transactional records.
fn data_producer(batch: &StoredBatch) -> Option<i64> {
    let header = batch.header()?;
    let is_data = header.attributes.is_transactional() && !header.attributes.is_control();
    is_data.then_some(header.producer_id)
}

fn marker(batch: &StoredBatch) -> Option<Marker> {
    batch.header().filter(|h| h.attributes.is_control())?;
    Marker::parse(&batch.to_bytes())
}

/// The aborted transactions that overlap some live batches, by producer and marker offset.
#[derive(Default)]
struct Aborted(Vec<AbortedRange>);

impl Aborted {
    fn new(mut ranges: Vec<AbortedRange>) -> Self {
        ranges.sort_unstable_by_key(|range| (range.producer_id, range.marker_offset));
        Self(ranges)
    }

    /// The first offset of the transaction of `batch`, if that aborted.
    fn first_offset(&self, batch: &StoredBatch) -> Option<u64> {
        if batch.archived.is_some() || self.0.is_empty() {
            return batch.archived?.aborted_from;
        }
        let key = (data_producer(batch)?, batch.base_offset);
        let is_before = |range: &AbortedRange| (range.producer_id, range.marker_offset) <= key;
        let range = self.0.get(self.0.partition_point(is_before))?;
        (range.producer_id == key.0 && range.first_offset <= key.1).then_some(range.first_offset)
    }

    /// How many of `batches` one response may have. A consumer skips a producer's batches until it
    /// sees the abort marker, so if that was dropped, the next transaction needs a new response.
    fn unambiguous_len(&self, batches: &[StoredBatch]) -> usize {
        let mut skipping = BTreeMap::new();
        let is_ambiguous = |batch: &StoredBatch| {
            let first_offset = self.first_offset(batch);
            if skipping.is_empty() && first_offset.is_none() {
                return false;
            }
            if let Some(marker) = marker(batch) {
                return skipping.remove(&marker.producer_id).is_some() && marker.is_commit;
            }
            let Some(producer_id) = data_producer(batch) else {
                return false;
            };
            match first_offset {
                Some(first) => *skipping.entry(producer_id).or_insert(first) != first,
                None => skipping.contains_key(&producer_id),
            }
        };
        let ambiguous = batches.iter().position(is_ambiguous);
        ambiguous.unwrap_or(batches.len())
    }

    /// Cuts `batches` to one response, and returns the list that a consumer needs for them.
    fn cut(&self, batches: &mut Vec<StoredBatch>) -> Vec<AbortedTransaction> {
        batches.truncate(self.unambiguous_len(batches));
        let end = batches.last().map_or(0, |last| last.end_offset);
        let live = self.0.iter().filter(|range| range.first_offset < end);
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
        list
    }
}

impl PartitionReader {
    /// Cuts `batches`, which lie below the last stable offset, before the first one in doubt, and
    /// returns the aborted transactions. `None` if they are no longer known, and the read must be
    /// repeated. Fails if the first batch is in doubt.
    fn aborted_ranges(
        &self,
        from: u64,
        batches: &mut Vec<StoredBatch>,
    ) -> Result<Option<Aborted>, Doubt> {
        let first = batches.iter().find(|batch| batch.archived.is_none());
        let Some((first, last)) = first.zip(batches.last()) else {
            return Ok(Some(Aborted::default()));
        };
        let offsets = first.base_offset.max(from)..last.end_offset;
        #[cfg(feature = "mutants")]
        let offsets = if sq_replication::mutants::Mutant::InclusiveStableOffset.is_planted() {
            offsets.start..last.base_offset
        } else {
            offsets
        };
        // One lock for both questions, because a marker can turn a doubt into an abort.
        let state = self.state.lock();
        let Some(ranges) = state.aborted_in(&offsets) else {
            return Ok(None);
        };
        let doubt_of = |(at, batch): (usize, &StoredBatch)| {
            let producer_id = data_producer(batch).filter(|_| batch.archived.is_none())?;
            let doubt = state.transactions.doubt_at(producer_id, batch.base_offset);
            Some((at, doubt?))
        };
        let mut doubts = Vec::new();
        if state.transactions.has_doubts() {
            doubts.extend(batches.iter().enumerate().filter_map(doubt_of));
        }
        drop(state);
        let aborted = Aborted::new(ranges);
        // An aborted range can span unread offsets.
        let is_unknown = |at: usize| {
            batches
                .get(at)
                .is_some_and(|b| aborted.first_offset(b).is_none())
        };
        match doubts.into_iter().find(|(at, _)| is_unknown(*at)) {
            Some((0, doubt)) => return Err(doubt),
            Some((at, _)) => batches.truncate(at),
            None => {}
        }
        Ok(Some(aborted))
    }

    /// Cuts `batches`, which were read at `from`, to what a `read_committed` consumer may get, and
    /// returns the list that it needs for them. `None` if the read must be repeated.
    ///
    /// # Errors
    /// The first batch is in doubt, which [`resolve_doubt`](Self::resolve_doubt) may change.
    pub fn cut_for_committed(
        &self,
        from: u64,
        batches: &mut Vec<StoredBatch>,
    ) -> Result<Option<Vec<AbortedTransaction>>, Doubt> {
        let aborted = self.aborted_ranges(from, batches)?;
        Ok(aborted.map(|aborted| aborted.cut(batches)))
    }

    /// For a follower, the offsets of `batches` whose outcomes only the leader knows.
    pub fn unknown_outcomes(&self, from: u64, batches: &[StoredBatch]) -> Option<Range<u64>> {
        let mut live = batches.iter().filter(|batch| batch.archived.is_none());
        let first = live.find(|batch| data_producer(batch).is_some())?;
        let offsets = first.base_offset.max(from)..batches.last()?.end_offset;
        Some(offsets).filter(|offsets| self.followed.is_none_or(|b| offsets.start < b.clean_from))
    }

    /// Like [`cut_for_committed`](Self::cut_for_committed), for a follower.
    pub fn cut_by(outcomes: Outcomes, batches: &mut Vec<StoredBatch>) -> Vec<AbortedTransaction> {
        Aborted::new(outcomes.aborted).cut(batches)
    }

    /// The list for `batches`, if a `read_committed` consumer may get them all.
    #[cfg(any(test, feature = "test-support"))]
    pub fn aborted_in(
        &self,
        from: u64,
        batches: &[StoredBatch],
    ) -> Option<Vec<AbortedTransaction>> {
        let mut kept = batches.to_vec();
        let list = self.cut_for_committed(from, &mut kept).ok()?;
        list.filter(|_| kept.len() == batches.len())
    }

    /// Reads batches from `offset` up to `end`, which is stable, with their archive annotations.
    /// There are none if compaction has removed them all. A batch in doubt reads as damaged.
    pub async fn read_annotated(
        &self,
        offset: u64,
        end: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let mut batches = self.read_segment(offset, max_bytes).await?;
        let is_readable = !batches.is_empty();
        batches.retain(|batch| batch.base_offset < end);
        let mut aborted = self.aborted_ranges(offset, &mut batches);
        if let (Err(doubt), Some(first)) = (&aborted, batches.first()) {
            Box::pin(self.find_marker(doubt, first.base_offset)).await?;
            aborted = self.aborted_ranges(offset, &mut batches);
        }
        let aborted = aborted?.filter(|_| is_readable);
        let aborted = aborted.ok_or(ReadError::OutOfRange(offset))?;
        for batch in batches.iter_mut().filter(|batch| batch.archived.is_none()) {
            batch.archived = Some(entry::Annotations {
                aborted_from: aborted.first_offset(batch),
                ..Default::default()
            });
        }
        Ok(batches)
    }

    /// The next offset to try after a read at `offset` found damage, or a batch in doubt.
    #[boxed]
    pub async fn skip_damage(&self, offset: u64) -> Result<u64, ReadError> {
        match self.doubt_end(offset).await {
            Ok(Some(end)) => Ok(end),
            _ => self.live.skip_damage(offset).await,
        }
    }

    /// The end of the batch at `offset`, if that is intact but in doubt.
    #[boxed]
    pub async fn doubt_end(&self, offset: u64) -> Result<Option<u64>, ReadError> {
        if !self.state.lock().transactions.has_doubts() {
            return Ok(None);
        }
        let mut batches = self.read_intact(offset, 1).await?;
        let is_in_doubt = self.aborted_ranges(offset, &mut batches).is_err();
        let first = batches.first().filter(|_| is_in_doubt);
        Ok(first.map(|first| first.end_offset))
    }

    /// Looks for the marker of the batch in doubt at `offset`. The search goes on if the caller
    /// stops waiting, and a partition runs one at a time.
    #[boxed]
    pub async fn resolve_doubt(&self, doubt: Doubt, offset: u64) -> Result<(), ReadError> {
        let lock = Arc::clone(self.state.lock().transactions.search_lock());
        let (guard, reader) = (lock.lock_owned().await, self.clone());
        let search = sq_sim::task::spawn(async move {
            let _guard = guard;
            reader.find_marker(&doubt, offset).await
        });
        let failed = |error: tokio::task::JoinError| ReadError::Storage(error.to_string().into());
        search.await.map_err(failed)?
    }

    /// Reads on from the batch in doubt at `offset` to its marker, and tells the state of the
    /// outcomes that it passes. The damage may have been repaired, or the bucket may have a copy.
    async fn find_marker(&self, doubt: &Doubt, offset: u64) -> Result<(), ReadError> {
        // Most searches end here, without a read of the whole transaction.
        if !doubt.is_unread {
            let unread = self.read_intact(doubt.offsets.end, 1).await?;
            if unread.first().is_none_or(StoredBatch::is_empty) {
                return Err(doubt.clone().into());
            }
        }
        // Where each producer's batches in doubt begin, until its next marker.
        let (mut first_offsets, mut next) = (BTreeMap::new(), offset);
        loop {
            let (batches, before) = (self.read_intact(next, SEARCH_BYTES).await?, next);
            let mut state = self.state.lock();
            for batch in &batches {
                // A gap may hide a marker.
                if batch.base_offset != next || batch.is_empty() {
                    break;
                }
                if let Some(id) = data_producer(batch)
                    && state.transactions.doubt_at(id, next).is_some()
                {
                    first_offsets.entry(id).or_insert(next);
                } else if let Some(marker) = marker(batch)
                    && let Some(first) = first_offsets.remove(&marker.producer_id)
                {
                    state.note_marker(marker, first..next);
                }
                next = batch.end_offset;
            }
            if state
                .transactions
                .doubt_at(doubt.producer_id, offset)
                .is_none()
            {
                return Ok(());
            }
            if next == before {
                return Err(doubt.clone().into());
            }
        }
    }

    /// Reads nothing where the log is damaged.
    async fn read_intact(
        &self,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        match Box::pin(self.read_segment(offset, max_bytes)).await {
            Err(ReadError::Damaged(_)) => Ok(Vec::new()),
            read => read,
        }
    }
}

impl From<Doubt> for ReadError {
    fn from(doubt: Doubt) -> Self {
        Self::Damaged(doubt.to_string().into())
    }
}
