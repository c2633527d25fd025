use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::partition::state::producers::{ProducerLimits, ProducerStamp};
use crate::partition::state::{CommittedBatch, PartitionState};

const UNVERIFIED: Result<Placement, AppendError> =
    Err(AppendError::Transaction(TransactionError::Unverified));

/// A log whose batches stay in flight until `commit`.
struct Log {
    state: PartitionState,
    batches: Vec<Origin>,
    sequences: BTreeMap<(i64, i16), i32>,
}

impl Log {
    fn new() -> Self {
        Self {
            state: PartitionState::empty(ProducerLimits::default()),
            batches: Vec::new(),
            sequences: BTreeMap::new(),
        }
    }

    fn verify(&mut self, producer_id: i64, epoch: i16, number: u32) {
        let verified = Verified {
            epoch: epoch.into(),
            number,
            at_ms: 0,
        };
        self.state.transactions.note_verified(producer_id, verified);
    }

    fn admit(&mut self, origin: Origin) -> Result<Placement, AppendError> {
        let placement = self.state.admit(&origin, self.batches.len() as u64)?;
        self.batches
            .extend((placement == Placement::Append).then_some(origin));
        Ok(placement)
    }

    fn write(
        &mut self,
        producer_id: i64,
        epoch: i16,
        role: Role,
    ) -> Result<Placement, AppendError> {
        let first_sequence = *self.sequences.entry((producer_id, epoch)).or_default();
        let stamp = ProducerStamp {
            producer_id,
            epoch,
            first_sequence,
            record_count: 1,
        };
        let placement = self.admit(Origin {
            producer: Some(stamp),
            role,
        })?;
        self.sequences
            .insert((producer_id, epoch), first_sequence + 1);
        Ok(placement)
    }

    fn end(
        &mut self,
        producer_id: i64,
        producer_epoch: i16,
        is_commit: bool,
        number: Option<u32>,
    ) -> Result<Placement, AppendError> {
        let marker = Marker {
            producer_id,
            producer_epoch,
            is_commit,
            number,
        };
        self.admit(Origin::of(&marker.encode(0)))
    }

    /// Also replaces the state with its snapshot, as a failover does.
    fn commit(&mut self) {
        for (offset, origin) in (0..)
            .zip(&self.batches)
            .skip(self.state.end_offset.try_into().unwrap())
        {
            self.state.apply(&CommittedBatch {
                offsets: offset..offset + 1,
                leader_epoch: 0,
                origin: *origin,
                active_ms: 0,
            });
        }
        let snapshot = self.state.snapshot(self.state.end_offset);
        self.state = PartitionState::restore(&snapshot, ProducerLimits::default()).unwrap();
    }

    fn aborted(&self, offsets: Range<u64>) -> Option<Vec<(i64, u64)>> {
        let ranges = self.state.aborted_in(&offsets)?;
        Some(
            ranges
                .iter()
                .map(|range| (range.producer_id, range.first_offset))
                .collect(),
        )
    }
}

#[test]
fn a_marker_that_overtakes_a_verified_batch_keeps_it_out() {
    for is_committed in [false, true] {
        let mut log = Log::new();
        assert_eq!(log.write(1, 0, Role::Data), UNVERIFIED);
        log.end(1, 0, false, Some(7)).unwrap();
        if is_committed {
            log.commit();
        }
        log.verify(1, 0, 7);
        assert_eq!(log.write(1, 0, Role::Data), UNVERIFIED);
        log.verify(1, 0, 8);
        log.verify(1, 0, 7);
        assert_eq!(log.write(1, 0, Role::Data), Ok(Placement::Append));
    }
}

#[test]
fn a_repeated_marker_does_not_end_the_next_transaction() {
    let mut log = Log::new();
    log.end(1, 0, true, Some(Marker::MAX_NUMBER)).unwrap();
    assert_eq!(
        log.end(1, 0, true, Some(Marker::MAX_NUMBER)),
        Ok(Placement::InFlight(0))
    );
    log.verify(1, 0, 0);
    log.write(1, 0, Role::Data).unwrap();
    log.commit();
    assert_eq!(
        log.end(1, 0, true, Some(Marker::MAX_NUMBER)),
        Ok(Placement::Committed(1))
    );
    assert_eq!(log.state.stable_offset(), 1);
    // An open transaction needs no new verification after a failover.
    assert_eq!(log.write(1, 0, Role::Data), Ok(Placement::Append));
    assert_eq!(
        log.write(1, 0, Role::Plain),
        Err(TransactionError::OutsideTransaction.into())
    );
}

#[test]
fn a_marker_fences_its_producer_and_an_operator_can_abort() {
    let mut log = Log::new();
    log.end(1, 3, false, Some(1)).unwrap();
    log.commit();
    log.verify(1, 2, 2);
    let stale = AppendError::StaleEpoch {
        found: 2,
        current: 3,
    };
    assert_eq!(log.write(1, 2, Role::Data), Err(stale.clone()));
    assert_eq!(
        log.end(1, 3, false, None),
        Err(TransactionError::NotOpen.into())
    );
    log.verify(1, 3, 2);
    log.write(1, 3, Role::Data).unwrap();
    assert_eq!(log.end(1, 2, false, None), Err(stale));
    log.end(1, 3, false, None).unwrap();
    log.commit();
    assert_eq!(
        (log.state.stable_offset(), log.aborted(0..3)),
        (3, Some(vec![(1, 1)]))
    );
}

#[test]
fn a_transaction_that_lost_its_marker_is_not_committed_with_the_next() {
    let mut log = Log::new();
    log.verify(1, 0, 1);
    log.write(1, 0, Role::Data).unwrap();
    log.commit();
    log.verify(1, 1, 2);
    let hanging = Err(TransactionError::Hanging.into());
    assert_eq!(log.write(1, 1, Role::Data), hanging);
    log.end(1, 1, false, Some(2)).unwrap();
    log.commit();
    assert_eq!(log.aborted(0..2), Some(vec![(1, 0)]));
    log.verify(1, 1, 3);
    assert_eq!(log.write(1, 1, Role::Data), Ok(Placement::Append));
}

#[test]
fn aborted_ranges_are_listed_where_they_overlap_until_they_are_pruned() {
    let mut log = Log::new();
    for id in 1..=3 {
        log.verify(id, 0, 1);
        log.write(id, 0, Role::Data).unwrap();
    }
    log.end(2, 0, false, Some(1)).unwrap();
    log.end(3, 0, true, Some(1)).unwrap();
    log.commit();
    assert_eq!((log.state.stable_offset(), log.aborted(0..1)), (0, None));
    log.end(1, 0, false, Some(1)).unwrap();
    log.commit();
    assert_eq!(log.aborted(0..1), Some(vec![(1, 0)]));
    assert_eq!(log.aborted(2..3), Some(vec![(2, 1), (1, 0)]));
    log.state.transactions.prune_below(4);
    log.commit();
    assert_eq!(
        (log.aborted(3..6), log.aborted(4..6)),
        (None, Some(vec![(1, 0)]))
    );

    let snapshot = log.state.snapshot(6);
    let restore = |bytes: &[u8]| PartitionState::restore(bytes, ProducerLimits::default());
    for at in 0..snapshot.len() {
        let mut flipped = snapshot.to_vec();
        flipped[at] ^= 1 << (at % 8);
        assert!(
            restore(&flipped).is_err() && restore(&snapshot[..at]).is_err(),
            "{at}"
        );
    }
}

#[test]
fn only_idle_producers_without_an_open_transaction_expire() {
    let mut log = Log::new();
    log.verify(1, 0, 1);
    log.write(1, 0, Role::Data).unwrap();
    log.end(2, 0, true, Some(1)).unwrap();
    log.end(3, 0, true, Some(1)).unwrap();
    log.commit();
    let all = &mut log.state.transactions;
    all.expire(899_999, 900_000, |_| false);
    assert_eq!(all.producers.len(), 3);
    all.expire(960_000, 900_000, |id| id == 3);
    assert_eq!(all.producers.keys().copied().collect::<Vec<_>>(), [1, 3]);
}

/// Interleaved transactions of three producers, and whether each batch is an aborted one.
fn random_log(seed: u64) -> (Vec<Origin>, Vec<bool>) {
    let (mut rng, mut log) = (StdRng::seed_from_u64(seed), Log::new());
    // The epoch and the transaction number of each producer.
    let mut producers = [(0, 1); 3];
    for step in 0..33_u8 {
        let is_last = step >= 30;
        let id = if is_last {
            step - 30
        } else {
            rng.random_range(0..3)
        };
        let (epoch, number) = &mut producers[usize::from(id)];
        match rng.random_range(0..6) {
            0 if !is_last => drop(log.admit(Origin::default())),
            1..=3 if !is_last => {
                log.verify(id.into(), *epoch, *number);
                log.write(id.into(), *epoch, Role::Data).unwrap();
            }
            _ => {
                *epoch += rng.random_range(0..2);
                let ended = log.end(id.into(), *epoch, rng.random(), Some(*number));
                ended.unwrap();
                *number += rng.random_range(1..3);
            }
        }
    }
    log.commit();
    let all = (0..).zip(&log.batches);
    let aborted = all.map(|(offset, origin)| is_aborted(&log.state, origin, offset));
    let aborted = aborted.collect();
    (log.batches, aborted)
}

fn is_aborted(state: &PartitionState, origin: &Origin, offset: u64) -> bool {
    let ranges = state.aborted_in(&(offset..offset + 1)).unwrap();
    let is_own = |range: &AbortedRange| Some(range.producer_id) == origin.transactional_producer();
    matches!(origin.role, Role::Data) && ranges.iter().any(is_own)
}

/// Replays the batches outside `unread`, with a snapshot and a restore after each.
fn replay(batches: &[Origin], unread: &[u64]) -> PartitionState {
    replay_with(batches, unread, true)
}

fn replay_with(batches: &[Origin], unread: &[u64], restores: bool) -> PartitionState {
    let limits = ProducerLimits::default();
    let mut state = PartitionState::empty(limits);
    for (offset, origin) in (0..).zip(batches) {
        if !unread.contains(&offset) {
            state.apply(&CommittedBatch {
                offsets: offset..offset + 1,
                leader_epoch: 0,
                origin: *origin,
                active_ms: 0,
            });
            if restores {
                state = PartitionState::restore(&state.snapshot(offset + 1), limits).unwrap();
            }
        }
    }
    state.skip_to(batches.len() as u64);
    state
}

#[test]
fn a_replay_past_damage_guesses_no_outcome_and_leaves_no_transaction_open() {
    for seed in 0..sq_sim::test_scale(6, 300) {
        let (batches, truth) = random_log(seed);
        let end = batches.len() as u64;
        let cases = (0..end).flat_map(|at| [vec![at], vec![at, (at + 1 + seed % 6) % end]]);
        for (unread, restores) in cases.flat_map(|case| [(case.clone(), true), (case, false)]) {
            let state = replay_with(&batches, &unread, restores);
            assert_eq!(state.stable_offset(), end);
            for ((offset, origin), truth) in (0..).zip(&batches).zip(&truth) {
                let (Role::Data, Some(id)) = (origin.role, origin.transactional_producer()) else {
                    continue;
                };
                let is_aborted = is_aborted(&state, origin, offset);
                if is_aborted || state.transactions.doubt_at(id, offset).is_none() {
                    assert_eq!(is_aborted, *truth, "seed {seed}, {unread:?}, {offset}");
                    continue;
                }
                let is_marker = |origin: &Origin| matches!(origin.role, Role::Marker(marker) if marker.producer_id == id);
                let mut later = (0..).zip(&batches).skip_while(|(at, _)| *at < offset);
                let (marker, _) = later.find(|(_, origin)| is_marker(origin)).unwrap();
                let is_hidden = unread.iter().any(|at| (offset..=marker).contains(at));
                assert!(is_hidden, "seed {seed}, {unread:?}, {offset}");
            }
        }
    }
}

#[test]
fn a_transaction_that_was_open_during_damage_goes_on_and_ends_whole() {
    let mut log = Log::new();
    log.verify(1, 0, 1);
    log.write(1, 0, Role::Data).unwrap();
    log.admit(Origin::default()).unwrap();
    log.state = replay(&log.batches, &[1]);
    assert!(log.state.transactions.doubt_at(1, 0).is_some());
    assert_eq!(log.write(1, 0, Role::Data), UNVERIFIED);
    log.verify(1, 0, 1);
    log.write(1, 0, Role::Data).unwrap();
    log.end(1, 0, false, Some(1)).unwrap();
    log.commit();
    assert_eq!(log.aborted(0..4), Some(vec![(1, 0)]));
    log.state.transactions.prune_below(2);
    assert!(!log.state.transactions.has_doubts() && log.aborted(1..4).is_none());
}

#[test]
fn doubts_are_stored_as_sorted_ranges_that_overlap_no_read() {
    // What a broker that knows no doubts needs, to load the snapshot and list none of them.
    let mut log = Log::new();
    for id in 1..=2 {
        log.verify(id, 0, 1);
        log.write(id, 0, Role::Data).unwrap();
    }
    log.end(1, 0, false, Some(1)).unwrap();
    log.end(2, 0, false, Some(1)).unwrap();
    let snapshot = replay(&log.batches, &[2]).snapshot(4);
    assert!(snapshot.starts_with(b"SQPR\0\x03\0\0"));
    let (fields, _) = snapshot[snapshot.len() - 4 - 4 * 24..].as_chunks();
    let fields: Vec<_> = fields.iter().map(|f| u64::from_be_bytes(*f)).collect();
    let (flag, none) = (1 << 63, u64::MAX);
    let expected = [[1, flag, 1], [1, none, 1], [none, flag + 2, 2], [2, 1, 3]];
    assert_eq!(fields, expected.concat());
}
