//! The state that both write paths derive from a partition's records.
//!
//! A writer calls [`admit`](PartitionState::admit) for each batch in log order, and
//! [`apply`](PartitionState::apply) once the batch is committed. Restoring a snapshot and applying
//! the batches after it gives the same state. A replay passes unreadable offsets with
//! [`skip_to`](PartitionState::skip_to).

use std::ops::Range;

use bytes::Bytes;
use sq_protocol::batch::Marker;

use super::leader_epochs::LeaderEpochs;
use super::origin::{Origin, Placement, Role};
use super::producers::{
    Admission, ProducerLimits, ProducerStamp, ProducerTable, SnapshotDamage, Verdict,
};
use super::transactions::{AbortedRange, Transactions};
use crate::partition::PartitionId;
use crate::partition::error::AppendError;

/// The most transactions in doubt that the log names when a partition opens.
const MAX_REPORTED_DOUBTS: usize = 100;

/// Producers, transactions and leader epochs as of `end_offset`, and the batches in flight after it.
#[derive(Debug)]
pub struct PartitionState {
    pub producers: ProducerTable,
    pub transactions: Transactions,
    pub(crate) epochs: LeaderEpochs,
    pub(crate) in_flight: Admission,
    pub end_offset: u64,
    /// The leader epoch with which the topic last returned from a deletion, or 0. The writer sets it from the metadata.
    pub(crate) returned_in: i32,
}

/// What the state needs to know of a committed batch.
pub(crate) struct CommittedBatch {
    pub(crate) offsets: Range<u64>,
    pub(crate) leader_epoch: i32,
    pub(crate) origin: Origin,
    /// The time from which its producer counts as idle.
    pub(crate) active_ms: u64,
}

impl PartitionState {
    pub(crate) fn empty(limits: ProducerLimits) -> Self {
        Self::new(ProducerTable::new(limits), LeaderEpochs::default(), 0)
    }

    pub(super) fn new(producers: ProducerTable, epochs: LeaderEpochs, end_offset: u64) -> Self {
        Self {
            producers,
            transactions: Transactions::default(),
            epochs,
            in_flight: Admission::default(),
            end_offset,
            returned_in: 0,
        }
    }

    pub(crate) fn restore(snapshot: &[u8], limits: ProducerLimits) -> Result<Self, SnapshotDamage> {
        let (transactions, rest) = Transactions::unwrap(snapshot)?;
        let (producers, epochs, end_offset) = ProducerTable::decode_snapshot(rest, limits)?;
        Ok(Self {
            transactions,
            ..Self::new(producers, epochs, end_offset)
        })
    }

    /// Encodes the committed state as that of a log that ends at `end_offset`.
    pub(crate) fn snapshot(&self, end_offset: u64) -> Bytes {
        self.transactions
            .wrap(self.producers.encode_snapshot(&self.epochs, end_offset))
    }

    /// The offset below which every transaction has ended.
    pub(crate) fn stable_offset(&self) -> u64 {
        self.transactions
            .first_open_offset()
            .unwrap_or(self.end_offset)
    }

    /// The aborted transactions that overlap `offsets`. `None` unless the state knows all outcomes
    /// there, as it may not after a deletion or a change of leader.
    pub(crate) fn aborted_in(&self, offsets: &Range<u64>) -> Option<Vec<AbortedRange>> {
        self.transactions
            .aborted_in(offsets)
            .filter(|_| offsets.end <= self.stable_offset())
    }

    /// Starts a group commit, after which no earlier batch is in flight.
    pub(crate) fn begin_group(&mut self, now_ms: u64) {
        self.in_flight.begin(now_ms);
        self.transactions.unstage_below(u64::MAX);
    }

    /// Replaces [`begin_group`](Self::begin_group) for a writer with several groups in flight.
    pub(crate) fn advance(&mut self, committed_offset: u64, now_ms: u64) {
        self.in_flight.advance(committed_offset, now_ms);
        self.transactions.unstage_below(committed_offset);
    }

    /// Deduplicates a batch against committed and in-flight batches. A new one takes `next_offset`.
    pub(crate) fn admit(
        &mut self,
        origin: &Origin,
        next_offset: u64,
    ) -> Result<Placement, AppendError> {
        let placement = match self.transactions.check(origin)? {
            Placement::Append => self.check_sequence(origin.producer.as_ref(), next_offset)?,
            duplicate => duplicate,
        };
        if placement == Placement::Append {
            self.transactions.stage(origin, next_offset);
        }
        Ok(placement)
    }

    fn check_sequence(
        &mut self,
        producer: Option<&ProducerStamp>,
        next_offset: u64,
    ) -> Result<Placement, AppendError> {
        let Some(stamp) = producer else {
            return Ok(Placement::Append);
        };
        // An open transaction must abort, instead of committing a part.
        let verdict = if self.returned_in == 0 || self.transactions.has_open(stamp.producer_id) {
            self.in_flight.admit(&self.producers, stamp, next_offset)
        } else {
            let returned_at = self.returned_at(self.returned_in);
            let (in_flight, table) = (&mut self.in_flight, &mut self.producers);
            let verdict = in_flight.admit_after_return(table, stamp, returned_at, next_offset);
            verdict.ok_or(AppendError::Opening)?
        };
        match verdict {
            Verdict::Append => Ok(Placement::Append),
            Verdict::Duplicate { base_offset } => Ok(Placement::Committed(base_offset)),
            Verdict::DuplicateInGroup { base_offset } => Ok(Placement::InFlight(base_offset)),
            Verdict::OutOfOrder { expected } => Err(AppendError::OutOfOrder {
                found: stamp.first_sequence,
                expected,
            }),
            Verdict::StaleEpoch { current } => Err(AppendError::StaleEpoch {
                found: stamp.epoch,
                current,
            }),
        }
    }

    /// The offset below which batches are from before the return with this leader epoch.
    pub(crate) fn returned_at(&self, epoch: i32) -> u64 {
        let first = self.epochs.iter().find(|start| start.epoch >= epoch);
        first.map_or(u64::MAX, |start| start.offset)
    }

    /// Lets producers continue after lost batches: a sequence error is fatal to many clients. One
    /// with an open transaction still gets it, so that it aborts instead of committing a part.
    fn forget_sequences(&mut self) {
        let transactions = &self.transactions;
        self.producers.evict_to(0, |id| transactions.has_open(id));
        // They were not evicted for lack of memory.
        self.producers.take_evicted();
    }

    /// Moves on to `offset`. The batches up to there, if any, are damaged, lost or deleted.
    pub(crate) fn skip_to(&mut self, offset: u64) {
        #[cfg(feature = "mutants")]
        if sq_replication::mutants::Mutant::IgnoreLostMarker.is_planted() {
            self.end_offset = self.end_offset.max(offset);
        }
        if offset > self.end_offset {
            self.transactions.skip(self.end_offset..offset);
            self.end_offset = offset;
        }
    }

    /// Records that `marker`, at `offsets.end`, ends its producer's batches in `offsets`.
    pub(crate) fn note_marker(&mut self, marker: Marker, offsets: Range<u64>) {
        // A later marker has yet to be applied.
        if offsets.end < self.end_offset {
            self.transactions.note_marker(marker, offsets);
        }
    }

    /// Logs the transactions in doubt that reach past `live_start`.
    pub(crate) fn report_doubts(&self, id: &PartitionId, live_start: u64) {
        let live = self.transactions.interrupted();
        let live = live.filter(|(_, offsets)| offsets.end > live_start);
        for (producer_id, offsets) in live.take(MAX_REPORTED_DOUBTS) {
            tracing::error!(%id, producer_id, ?offsets,
                "a transaction is in doubt, because its marker may be among unreadable records; \
                 read_committed consumers get CORRUPT_MESSAGE at its batches until the marker is found; \
                 restore the segment, or see what to give up with `sq topic skip-damage {} --partition {}`",
                id.topic, id.partition);
        }
    }

    pub(crate) fn apply(&mut self, batch: &CommittedBatch) {
        let Range { start, end } = batch.offsets;
        if matches!(batch.origin.role, Role::Loss) {
            self.forget_sequences();
            self.skip_to(end);
        } else if matches!(batch.origin.role, Role::Unsynced) {
            let transactions = &self.transactions;
            self.producers.allow_gaps(|id| !transactions.has_open(id));
        }
        self.skip_to(start);
        self.epochs.see(batch.leader_epoch, start);
        if let Some(producer) = &batch.origin.producer {
            if self.transactions.has_doubts()
                && let Some((last_offset, missing)) = self.producers.missing_before(producer)
            {
                self.transactions.resume(last_offset, missing);
            }
            self.producers.record(producer, start, batch.active_ms);
        }
        self.transactions
            .apply(&batch.origin, start, batch.active_ms);
        self.end_offset = end;
    }
}

#[test]
fn a_restored_snapshot_and_later_batches_give_the_same_state() {
    let limits = ProducerLimits::default();
    let batch = |n: u8| {
        let bytes = crate::testing::batch(Some((7, 0, n.into())), 1, 1);
        CommittedBatch {
            offsets: n.into()..u64::from(n) + 1,
            leader_epoch: (n / 2).into(),
            origin: Origin::of(&bytes),
            active_ms: 0,
        }
    };
    let mut whole = PartitionState::empty(limits);
    let mut snapshots = Vec::new();
    for n in 0..5 {
        snapshots.push(whole.snapshot(n.into()));
        whole.apply(&batch(n));
    }
    for (from, snapshot) in (0..).zip(snapshots) {
        let mut state = PartitionState::restore(&snapshot, limits).unwrap();
        assert_eq!(state.end_offset, u64::from(from));
        (from..5).for_each(|n| state.apply(&batch(n)));
        assert_eq!(state.snapshot(state.end_offset), whole.snapshot(5));
        let mut admit = |n, next_offset| state.admit(&batch(n).origin, next_offset);
        assert_eq!(admit(3, 5), Ok(Placement::Committed(3)));
        assert_eq!(admit(5, 5), Ok(Placement::Append));
        assert_eq!(admit(5, 6), Ok(Placement::InFlight(5)));
        assert_eq!(
            admit(7, 6),
            Err(AppendError::OutOfOrder {
                found: 7,
                expected: 6
            })
        );
    }
}
