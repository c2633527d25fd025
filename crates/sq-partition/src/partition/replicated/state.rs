//! The state machine of a replicated partition: producer sequences, transactions and leader epochs.

use std::collections::VecDeque;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use sq_protocol::batch::{BatchHeader, HEADER_LEN, empty_batch, unsynced_batch};
use sq_replication::{CommittedLog, Entry, Role, StateMachine, Status};
use sq_roll::internal::ExpiryClock;
use sq_sim::Clock;
use tokio::sync::{mpsc, oneshot, watch};

use crate::partition::archive::ArchiveView;
use crate::partition::state::producers::{ProducerLimits, ProducerStamp};
use crate::partition::state::transactions::Verified;
use crate::partition::state::{
    CommittedBatch, Origin, PartitionState, Placement, Role as BatchRole, SharedState,
};
use crate::partition::waiters::Waiters;
use crate::partition::{AppendError, Leadership, PartitionId};

/// How many refused batches a partition remembers, and for how long.
const MAX_REFUSALS: usize = 1024;
const REFUSAL_TTL_MS: u64 = 30_000;
/// How long a new leader assumes that a missing batch was refused by the previous one.
const LEADER_CHANGE_GRACE_MS: u64 = 5_000;

/// What a leader that hands over has committed. The handover waits until the sender is dropped.
pub(in crate::partition) type Offered = (CommittedLog, oneshot::Sender<()>);

/// Receives the log's callbacks and notifies fetches and leadership watchers.
#[derive(Debug)]
pub(in crate::partition) struct ReplicatedState {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) waiters: Waiters,
    pub(crate) leadership: watch::Sender<Leadership>,
    expiry_clock: ExpiryClock,
    limits: ProducerLimits,
    /// Complete only on the leader.
    pub(crate) state: SharedState,
    pub(super) archive: Option<ArchiveView>,
    pub(super) id: Option<PartitionId>,
    /// Set by a layer that keeps state of its own, and wants to load it before a handover.
    pub(in crate::partition) offers: Mutex<Option<mpsc::Sender<Offered>>>,
    /// Batches refused with a retriable error, and when. Locked after `state`.
    refused: Mutex<VecDeque<(ProducerStamp, u64)>>,
    /// When the grace period of the last leader change ends.
    grace_ends_ms: AtomicU64,
    pub(in crate::partition) returned_in: AtomicI32,
    applied_bytes: AtomicU64,
    /// The part of `applied_bytes` that fetches can read.
    appended_bytes: AtomicU64,
    is_closed: AtomicBool,
    /// It only describes the log, so nothing expires by its times.
    is_scratch: bool,
}

impl ReplicatedState {
    pub(super) fn new(
        clock: Arc<dyn Clock>,
        expiry_clock: ExpiryClock,
        limits: ProducerLimits,
    ) -> Self {
        Self {
            clock,
            expiry_clock,
            waiters: Waiters::default(),
            leadership: watch::Sender::new(Leadership {
                leader: None,
                epoch: 0,
                is_serving: false,
            }),
            limits,
            state: Arc::new(Mutex::new(PartitionState::empty(limits))),
            archive: None,
            id: None,
            offers: Mutex::default(),
            refused: Mutex::default(),
            grace_ends_ms: AtomicU64::new(0),
            returned_in: AtomicI32::new(0),
            applied_bytes: AtomicU64::new(0),
            appended_bytes: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            is_scratch: false,
        }
    }

    /// An empty state for a replay that leaves this one alone.
    pub(super) fn scratch(&self) -> Self {
        let clock = Arc::clone(&self.clock);
        Self {
            is_scratch: true,
            ..Self::new(clock, self.expiry_clock.clone(), self.limits)
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, PartitionState> {
        self.state.lock()
    }

    pub(crate) fn appended_bytes(&self) -> u64 {
        self.appended_bytes.load(Ordering::Acquire)
    }

    /// Tells waiting fetches of bytes that another broker has committed.
    pub(crate) fn add_followed_bytes(&self, bytes: u64) {
        if !self.leadership.borrow().is_serving {
            self.appended_bytes.fetch_add(bytes, Ordering::Release);
        }
        self.waiters.wake();
    }

    pub(crate) fn record_failure(&self, producer: &ProducerStamp) {
        self.record_failure_in(&mut self.lock(), producer);
    }

    fn record_failure_in(&self, state: &mut PartitionState, producer: &ProducerStamp) {
        let now_ms = self.expiry_clock.earliest_ms();
        state.producers.record_failure(producer, now_ms);
        let mut refused = self.refused.lock();
        refused.truncate(MAX_REFUSALS - 1);
        refused.push_front((*producer, now_ms));
    }

    pub(in crate::partition) fn set_returned_in(&self, epoch: i32) {
        let mut state = self.lock();
        if self.returned_in.swap(epoch, Ordering::Relaxed) != epoch {
            state.producers.forget_attempts();
            self.refused.lock().clear();
        }
    }

    /// The first offset that clients may read.
    pub(super) fn visible_start(&self, status: &Status) -> u64 {
        let archive = self.archive.as_ref();
        archive.map_or(status.log_start, |a| a.visible_start(status.log_start))
    }

    /// The first stored offset, which lies in the archive if there is one.
    fn start_offset(&self, status: &Status) -> u64 {
        let archive = self.archive.as_ref().filter(|_| status.log_start > 0);
        archive.map_or(status.log_start, |archive| {
            archive.start_offset(status.log_start)
        })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Stops serving. The replicator owns the log's task and files.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.leadership
            .send_if_modified(|published| std::mem::take(&mut published.is_serving));
        self.waiters.wake();
    }

    fn leadership_in(&self, status: &Status) -> Leadership {
        Leadership {
            leader: status.leader.map(|leader| leader.0.cast_signed()),
            epoch: status.epoch.cast_signed(),
            is_serving: status.role == Role::Leader && !self.is_closed(),
        }
    }
}

/// The producer id of a transaction's records.
fn transaction_of(entry: &Entry) -> Option<i64> {
    let origin = Origin::of(&entry.payload);
    let producer = origin.producer?;
    matches!(origin.role, BatchRole::Data).then_some(producer.producer_id)
}

impl StateMachine for ReplicatedState {
    /// The state logs of groups and transactions.
    fn is_urgent(&self) -> bool {
        let id = self.id.as_ref();
        id.is_some_and(|id| id.topic.as_str().starts_with("__sq_"))
    }

    fn restore(&self, snapshot: &Bytes) -> bool {
        let decoded = PartitionState::restore(snapshot, self.limits);
        let is_valid = decoded.is_ok() || snapshot.is_empty();
        let mut restored = decoded.unwrap_or_else(|_| PartitionState::empty(self.limits));
        #[cfg(feature = "mutants")]
        if sq_replication::mutants::Mutant::ForgetAbortedRanges.is_planted() {
            restored.transactions.forget_aborted();
        }
        let mut state = self.lock();
        restored.producers.take_over_failures(&state.producers);
        (restored.transactions).take_over_verified(&mut state.transactions);
        *state = restored;
        is_valid
    }

    fn apply(&self, entry: &Entry) {
        let origin = Origin::of(&entry.payload);
        // The clock that stamped the entry may have been behind.
        let expiring = origin.producer.filter(|_| !self.is_scratch);
        let latest_ms = expiring.map_or(0, |_| self.expiry_clock.latest_ms());
        let mut state = self.lock();
        // An import leaves entries without a payload for the batches that it could not read.
        if entry.payload.len() < HEADER_LEN {
            state.skip_to(entry.end());
        }
        state.apply(&CommittedBatch {
            offsets: entry.offset..entry.end(),
            leader_epoch: entry.leader_epoch.cast_signed(),
            origin,
            active_ms: entry.append_time_ms.max(latest_ms),
        });
        self.applied_bytes
            .fetch_add(entry.payload.len() as u64, Ordering::Relaxed);
    }

    fn snapshot(&self, offset: u64) -> Bytes {
        let mut state = self.lock();
        // A replay may have ended in damage.
        state.skip_to(offset);
        state.snapshot(offset)
    }

    fn admit(&self, entry: &Entry) -> Result<Option<u64>, Box<dyn Error + Send + Sync>> {
        let origin = Origin::of(&entry.payload);
        if origin.producer.is_none() && matches!(origin.role, BatchRole::Plain) {
            return Ok(None);
        }
        let mut state = self.lock();
        let now_ms = self.expiry_clock.earliest_ms();
        state.in_flight.set_time(now_ms);
        state.returned_in = self.returned_in.load(Ordering::Relaxed);
        let was_refused = |producer: ProducerStamp, sequence| {
            self.refused.lock().iter().any(|(batch, at_ms)| {
                (batch.producer_id, batch.epoch, batch.first_sequence)
                    == (producer.producer_id, producer.epoch, sequence)
                    && now_ms.saturating_sub(*at_ms) < REFUSAL_TTL_MS
            })
        };
        let is_new_leader = || now_ms < self.grace_ends_ms.load(Ordering::Relaxed);
        match state.admit(&origin, entry.offset) {
            Ok(Placement::Append) => Ok(None),
            Ok(Placement::Committed(offset) | Placement::InFlight(offset)) => Ok(Some(offset)),
            // A broker caused the gap. On a sequence error librdkafka bumps its epoch and
            // resends every unacknowledged batch, which duplicates those already stored.
            Err(AppendError::OutOfOrder { found, expected })
                if (found > expected && is_new_leader())
                    || origin
                        .producer
                        .is_some_and(|producer| was_refused(producer, expected)) =>
            {
                Err(AppendError::Opening.into())
            }
            Err(error) => {
                if let Some(producer) = origin.producer.filter(|_| error.awaits_retry()) {
                    self.record_failure_in(&mut state, &producer);
                }
                Err(error.into())
            }
        }
    }

    fn admit_expected(&self, _: &Entry) -> Result<Option<u64>, Box<dyn Error + Send + Sync>> {
        Ok(None)
    }

    fn refused(&self, entry: &Entry) {
        if let Some(producer) = Origin::of(&entry.payload).producer {
            self.record_failure(&producer);
        }
    }

    fn elected(&self, epoch: u32, end: u64) {
        let mut state = self.lock();
        // After a recovery, the epoch has begun with the gap.
        if state.epochs.at(end) != Some(epoch.cast_signed()) {
            state.epochs.begin(epoch.cast_signed(), end);
        }
        // The replay skips deleted and damaged entries.
        state.skip_to(end);
        state.end_offset = end;
        // After a gap, no later batch may overtake the retry of one that was refused during the election.
        for (batch, at_ms) in &*self.refused.lock() {
            state
                .producers
                .note_failure(batch.producer_id, batch.first_sequence, *at_ms);
        }
        if epoch > 0 {
            let ends_ms = self.expiry_clock.earliest_ms() + LEADER_CHANGE_GRACE_MS;
            self.grace_ends_ms.store(ends_ms, Ordering::Relaxed);
        }
    }

    /// Only the leader knows the append time of a batch that is retried. A late marker without a number could end another transaction.
    fn may_forward(&self, entry: &Entry) -> bool {
        BatchHeader::parse(&entry.payload).is_some_and(|header| {
            let is_timed = header.attributes.is_log_append_time();
            match Origin::with(&header, &entry.payload).role {
                BatchRole::Marker(marker) => marker.number.is_some(),
                BatchRole::Loss => false,
                BatchRole::Plain | BatchRole::Data | BatchRole::Unsynced => !is_timed,
            }
        })
    }

    /// The coordinator's answer names its transaction, so it is as good on the next leader.
    fn state_to_forward(&self, entry: &Entry) -> Bytes {
        let verified =
            transaction_of(entry).and_then(|id| self.lock().transactions.last_verified(id));
        verified.map_or_default(|verified| verified.encode_to_vec().into())
    }

    fn apply_forwarded_state(&self, entry: &Entry, state: &Bytes) {
        if let Some((id, verified)) = transaction_of(entry).zip(Verified::decode(&**state).ok()) {
            self.lock().transactions.note_verified(id, verified);
        }
    }

    fn prepare_to_lead(&self, committed: CommittedLog) -> BoxFuture<'static, ()> {
        let (loading, loaded) = oneshot::channel();
        if let Some(offers) = &*self.offers.lock() {
            let _ = offers.try_send((committed, loading));
        }
        Box::pin(async {
            let _ = loaded.await;
        })
    }

    fn gap(&self, count: u32) -> Bytes {
        empty_batch(0, count.cast_signed(), -1)
    }

    fn unsynced_gap(&self, count: u32) -> Bytes {
        unsynced_batch(0, count.cast_signed(), -1)
    }

    /// A power loss could otherwise keep a part of a transaction.
    fn may_cache(&self, entry: &Entry) -> bool {
        BatchHeader::parse(&entry.payload).is_some_and(|h| !h.attributes.is_transactional())
    }

    fn changed(&self, status: &Status) {
        if status.role == Role::Leader {
            let start = self.start_offset(status);
            let mut state = self.lock();
            state.advance(status.high_watermark, self.expiry_clock.earliest_ms());
            state.epochs.forget_below(start);
            // Not in `apply`: a fetch that sees these bytes must be able to read them.
            self.appended_bytes.store(
                self.applied_bytes.load(Ordering::Relaxed),
                Ordering::Release,
            );
        }
        let is_new = self.leadership.send_if_modified(|published| {
            let current = self.leadership_in(status);
            std::mem::replace(published, current) != current
        });
        // Not in `elected`, which does not know where the live log starts.
        if let Some(id) = self
            .id
            .as_ref()
            .filter(|_| is_new && status.role == Role::Leader && !self.is_closed())
        {
            self.lock().report_doubts(id, status.log_start);
        }
        self.waiters.wake();
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::VirtualClock;

    use super::*;
    use crate::testing::batch;

    fn state() -> ReplicatedState {
        state_on(&VirtualClock::new())
    }

    fn state_on(clock: &VirtualClock) -> ReplicatedState {
        let clock = Arc::new(clock.clone());
        let expiry_clock = ExpiryClock::new(clock.clone());
        ReplicatedState::new(clock, expiry_clock, ProducerLimits::default())
    }

    #[test]
    fn producers_outlive_clock_jumps() {
        let clock = VirtualClock::new();
        let state = state_on(&clock);
        // Stamped in 1970 by an earlier leader.
        state.apply(&entry(0, 0));
        clock.set_wall_ms(clock.wall_ms() * 2);
        let mut retry = entry(0, 1);
        retry.append_time_ms = clock.wall_ms();
        assert_eq!(state.admit(&retry).unwrap(), Some(0));
        clock.advance(std::time::Duration::from_hours(48));
        assert_eq!(state.admit(&retry).unwrap(), None);
    }

    fn entry(sequence: i32, offset: u64) -> Entry {
        let mut entry = Entry::new(batch(Some((7, 0, sequence)), 1, 10), 1, 1_000);
        (entry.offset, entry.leader_epoch) = (offset, 3);
        entry
    }

    #[test]
    fn a_new_leader_deduplicates_what_survived_and_keeps_its_epoch() {
        let (old, new) = (state(), state());
        old.elected(3, 0);
        for (sequence, offset) in [(0, 0), (1, 1), (2, 2)] {
            assert_eq!(old.admit(&entry(sequence, offset)).unwrap(), None);
        }
        assert_eq!(old.admit(&entry(1, 3)).unwrap(), Some(1));
        old.apply(&entry(0, 0));
        let snapshot = old.snapshot(1);
        // The second batch reached the replicas; the third did not.
        for leader in [new, old] {
            assert!(!leader.restore(&snapshot.slice(1..)));
            assert!(leader.restore(&snapshot));
            leader.apply(&entry(1, 1));
            leader.elected(4, 2);
            let retries = [0, 1, 2].map(|sequence| leader.admit(&entry(sequence, 2)).unwrap());
            assert_eq!(retries, [Some(0), Some(1), None]);
            assert_eq!(leader.lock().epochs.end_of(3, &(0..2)).unwrap().offset, 2);
        }
    }

    #[test]
    fn a_forwarded_batch_opens_its_transaction_unless_the_marker_came_first() {
        let mut records = sq_protocol::batch::BatchBuilder::new();
        records.set_producer(7, 0, 0);
        records.set_transactional();
        records.push(0, None, Some(b"value"), &[]);
        let (old, entry) = (state(), Entry::new(records.finish(), 1, 1_000));
        let verified = Verified {
            epoch: 0,
            number: 5,
            at_ms: 0,
        };
        old.lock().transactions.note_verified(7, verified);
        // The leader stops with the batch in its queue.
        old.restore(&Bytes::new());
        assert!(old.admit(&entry).is_err());
        for (ended, is_admitted) in [(4, true), (5, false)] {
            let marker = sq_protocol::batch::Marker {
                producer_id: 7,
                producer_epoch: 0,
                is_commit: false,
                number: Some(ended),
            };
            let (new, mut entry) = (state(), entry.clone());
            let marker = Entry::new(marker.encode_after(0, 0), 1, 1_000);
            assert!(old.may_forward(&marker) && old.may_forward(&entry));
            new.apply(&marker);
            entry.offset = 1;
            new.apply_forwarded_state(&entry, &old.state_to_forward(&entry));
            assert_eq!(new.admit(&entry).is_ok(), is_admitted);
        }
    }

    #[test]
    fn a_gap_after_a_refused_batch_is_retriable() {
        let state = state();
        let error = |sequence| {
            *state
                .admit(&entry(sequence, 9))
                .unwrap_err()
                .downcast::<AppendError>()
                .unwrap()
        };
        state.apply(&entry(0, 0));
        state.refused(&entry(1, 0));
        assert_eq!(error(2), AppendError::Opening);
        state.apply(&entry(1, 1));
        assert!(matches!(
            error(3),
            AppendError::OutOfOrder { expected: 2, .. }
        ));
    }

    #[test]
    fn a_gap_just_after_a_leader_change_is_retriable() {
        let clock = VirtualClock::new();
        let state = state_on(&clock);
        let answer = |sequence| {
            let error = state.admit(&entry(sequence, 1)).unwrap_err();
            *error.downcast::<AppendError>().unwrap()
        };
        let out_of_order = |found| AppendError::OutOfOrder { found, expected: 8 };
        state.elected(0, 0);
        state.apply(&entry(7, 0));
        assert_eq!(answer(9), out_of_order(9));

        state.elected(4, 1);
        assert_eq!(answer(9), AppendError::Opening);
        assert_eq!(answer(2), out_of_order(2));
        clock.advance(std::time::Duration::from_millis(LEADER_CHANGE_GRACE_MS));
        assert_eq!(answer(9), out_of_order(9));
        assert_eq!(state.admit(&entry(8, 1)).unwrap(), None);
    }

    #[test]
    fn a_new_producer_cannot_skip_a_batch_refused_before_the_election() {
        // With [1], the first batch was lost on another broker.
        for (refused, too_early) in [(&[0, 1][..], 1), (&[1, 0], 1), (&[1], 2)] {
            let state = state();
            for sequence in refused {
                state.refused(&entry(*sequence, 0));
            }
            assert!(state.restore(&Bytes::new()));
            state.elected(1, 0);
            assert!(state.admit(&entry(too_early, 0)).is_err());
            assert_eq!(state.admit(&entry(0, 0)).unwrap(), None);
            assert_eq!(state.admit(&entry(1, 1)).unwrap(), None);
        }
    }
}
