//! Gives each transactional batch the same outcome in the copy as at a source whose markers may be missing.
//!
//! The copy learns an outcome from the producer's next marker. sq also stores outcomes with its batches, and compaction, a
//! restore or given-up damage may remove the marker, whatever the topic's settings are now. So the copy's **leader**:
//!
//! 1. fetches the stable offsets as `read_committed`, and so gets the **source**'s outcomes;
//! 2. looks for the producer's next marker, if necessary with fetches ahead of the copy;
//! 3. stores the batch unchanged if that marker follows without a gap and has the same outcome. Otherwise a committed batch
//!    leaves its transaction, and an aborted one becomes a gap.
//!
//! Rules:
//! - Treat every topic of another sq this way, whatever its policy is now. It may have been compacted before.
//!   Checked by `committed_records_of_a_topic_that_is_no_longer_compacted_stay_committed`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use sq_protocol::batch::{Marker, without_transaction};

use super::batch::Copied;

/// A search gives up after this many markers of other producers, which bounds its memory.
const MAX_MARKERS: usize = 50_000;

/// Sets the outcome of each transactional batch of a `read_committed` fetch, as a consumer would find it. `aborted` has
/// producer ids and first offsets.
pub(super) fn annotate(batches: &mut [Copied], aborted: &[(i64, u64)]) {
    let mut starts = aborted.to_vec();
    starts.sort_by_key(|(_, first)| *first);
    let (mut starts, mut aborting) = (starts.into_iter().peekable(), BTreeSet::new());
    for batch in batches {
        while let Some((producer, _)) = starts.next_if(|(_, first)| *first < batch.offsets.end) {
            aborting.insert(producer);
        }
        if let Some(marker) = Marker::parse(&batch.bytes).filter(|marker| !marker.is_commit) {
            aborting.remove(&marker.producer_id);
        }
        batch.is_committed = batch.transaction().map(|id| !aborting.contains(&id));
    }
}

/// The first gap in `batches`, below `stable`, that may have held the marker of one of the `open` producers.
pub(super) fn gap_in_transaction(
    batches: &[Copied],
    mut open: BTreeSet<i64>,
    stable: u64,
) -> Option<u64> {
    for batch in batches.iter().take_while(|b| b.offsets.start < stable) {
        if let Some(marker) = Marker::parse(&batch.bytes) {
            open.remove(&marker.producer_id);
        } else if !open.is_empty() && batch.is_compacted && batch.is_empty() {
            return Some(batch.offsets.start);
        }
    }
    None
}

/// The source's markers beyond the end of the copy.
#[derive(Debug, Default)]
pub(crate) struct Lookahead {
    /// Whether each commits, by producer id and offset.
    markers: BTreeMap<(i64, u64), bool>,
    /// The offset up to which the source was read.
    end: u64,
    /// A batch below this offset has its marker in `markers`, or has none.
    complete_below: u64,
    /// The producer id and offset of the batch that the copy waits at.
    wanted: Option<(i64, u64)>,
}

impl Lookahead {
    /// Where to fetch, during a search.
    pub(super) fn position(&self) -> Option<u64> {
        self.wanted.map(|_| self.end)
    }

    fn next_marker(&self, producer: i64, offset: u64) -> Option<bool> {
        let mut later = (self.markers).range((producer, offset)..=(producer, u64::MAX));
        later.next().map(|(_, is_commit)| *is_commit)
    }

    /// Notes the markers up to the first gap.
    fn pass(&mut self, batches: &[Copied]) {
        for batch in batches {
            if batch.offsets.start == self.end {
                let marker = Marker::parse(&batch.bytes);
                let found = marker.map(|m| ((m.producer_id, self.end), m.is_commit));
                self.markers.extend(found);
                self.end = batch.offsets.end;
            }
        }
    }

    /// Takes the answer to a fetch at [`position`](Self::position), which ends at `next`. `unstable` runs from the last
    /// stable offset before the search to the source's end.
    pub(super) fn search(&mut self, batches: &[Copied], next: u64, unstable: &Range<u64>) {
        self.pass(batches);
        if (self.wanted).is_some_and(|(id, offset)| self.next_marker(id, offset).is_some()) {
            self.wanted = None;
        } else if self.end < next || self.end >= unstable.end || self.markers.len() > MAX_MARKERS {
            self.give_up(unstable.start);
        }
    }

    /// Ends a search. The transactions from `stable` on may still get their markers.
    pub(super) fn give_up(&mut self, stable: u64) {
        if let Some((_, offset)) = self.wanted.take() {
            self.complete_below = self.end.min(stable).max(offset + 1);
        }
    }

    /// Prepares the new `batches` of an answer that ends at `next`. Returns how many can be stored now. If the first has to
    /// wait for its marker, a search begins.
    pub(super) fn settle(&mut self, batches: &mut [Copied], next: u64, may_search: bool) -> usize {
        let first = batches.first().map_or(next, |first| first.offsets.start);
        self.markers.retain(|(_, offset), _| *offset >= first);
        let (mut ready, mut later_start) = (batches.len(), next);
        let (mut markers, mut is_cut_off) = (BTreeMap::new(), !may_search);
        for (index, batch) in batches.iter_mut().enumerate().rev() {
            let offset = batch.offsets.start;
            if std::mem::replace(&mut later_start, offset) != batch.offsets.end {
                markers.clear();
                is_cut_off = true;
            }
            markers.extend(Marker::parse(&batch.bytes).map(|m| (m.producer_id, m.is_commit)));
            let Some((producer, is_committed)) = batch.transaction().zip(batch.is_committed) else {
                continue;
            };
            let ahead = || self.next_marker(producer, offset).filter(|_| !is_cut_off);
            match markers.get(&producer).copied().or_else(ahead) {
                Some(is_commit) if is_commit == is_committed => {}
                None if !is_cut_off && offset >= self.complete_below => ready = index,
                _ if is_committed => {
                    if let Some(bytes) = without_transaction(&batch.bytes) {
                        batch.bytes = bytes;
                    }
                }
                _ => *batch = Copied::hidden(batch.offsets.clone()),
            }
        }
        if let Some(waiting) = batches.first().filter(|_| ready == 0) {
            self.wanted = waiting.transaction().map(|producer| (producer, first));
            self.end = self.end.max(first);
            self.pass(batches);
        }
        ready
    }
}
