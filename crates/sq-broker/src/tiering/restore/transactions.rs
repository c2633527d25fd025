//! Finds the transactions that a restore leaves out: those that were committed after the manifest's
//! [cut](crate::tiering::cuts). The bucket may have only parts of them.

use std::collections::BTreeMap;

use sq_meta::{Feature, MetaState, PartitionId};
use sq_partition::StoredBatch;
use sq_protocol::admin::restore::Transactions;
use sq_protocol::batch::Marker;
use sq_remote::Manifest;

use crate::tiering::cuts::transaction_log;

/// What a restore of `manifest` does about transactions.
pub(super) fn describe(manifest: &Manifest) -> Transactions {
    let has_any = transaction_log(&manifest.state).is_some();
    match &manifest.state.cuts().complete {
        _ if manifest.feature_level < Feature::TransactionCuts.level() => {
            Transactions::MayBePartial
        }
        _ if !has_any => Transactions::Unused,
        Some(cut) => Transactions::CommittedBeforeMs(cut.time_ms),
        None => Transactions::MayBePartial,
    }
}

/// The transactions to leave out of one partition. It learns them from the partition's batches, in order.
#[derive(Debug)]
pub(super) struct LeftOut {
    cut: u64,
    /// The transactions with a record below this offset are all included.
    pub(super) from: u64,
    /// By producer, where its batches begin that no included marker follows. Its later transactions are later for the cut too.
    first_offsets: BTreeMap<i64, u64>,
}

/// The producer of transactional records that are not known to be aborted.
fn committing_producer(batch: &StoredBatch) -> Option<i64> {
    let header = batch.header()?;
    let is_data = header.attributes.is_transactional() && !header.attributes.is_control();
    (is_data && batch.archived?.aborted_from.is_none()).then_some(header.producer_id)
}

impl LeftOut {
    /// `None` if the partition is restored as it is. The caller has checked that the cluster uses transactions.
    pub(super) fn new(state: &MetaState, id: PartitionId) -> Option<Self> {
        let cut = state.cuts().complete.as_ref()?;
        // The transactions of a mirror are another cluster's.
        if state.mirror_of(state.topic(id.topic)?).is_some() {
            return None;
        }
        // A topic that was not tiered may have been compacted further, and have lost its markers.
        let cleaned = state.archive(id).map_or(0, |archive| archive.cleaned);
        Some(Self {
            cut: cut.number,
            from: cut.end(id).max(cleaned),
            first_offsets: BTreeMap::new(),
        })
    }

    pub(super) fn observe(&mut self, batch: &StoredBatch) {
        if batch.base_offset < self.from {
            return;
        }
        if let Some(producer) = committing_producer(batch) {
            let first = self.first_offsets.entry(producer);
            first.or_insert(batch.base_offset);
        } else if batch.header().is_some_and(|h| h.attributes.is_control()) {
            let bytes = batch.to_bytes();
            let is_included = |m: &Marker| m.is_commit && Marker::after_cut(&bytes) < self.cut;
            if let Some(marker) = Marker::parse(&bytes).filter(is_included) {
                self.first_offsets.remove(&marker.producer_id);
            }
        }
    }

    /// The offset of the first batch to leave out.
    pub(super) fn start(&self) -> Option<u64> {
        self.first_offsets.values().min().copied()
    }

    pub(super) fn contains(&self, batch: &StoredBatch) -> bool {
        let first = committing_producer(batch).and_then(|id| self.first_offsets.get(&id));
        first.is_some_and(|first| batch.base_offset >= *first)
    }
}
