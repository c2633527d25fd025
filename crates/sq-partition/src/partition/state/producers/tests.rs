use std::time::Duration;

use proptest::prelude::*;

use super::{Admission, ProducerLimits, ProducerStamp, ProducerTable, SnapshotDamage, Verdict};
use crate::partition::state::leader_epochs::LeaderEpochs;

fn stamp(producer_id: i64, epoch: i16, first_sequence: i32, record_count: u32) -> ProducerStamp {
    ProducerStamp {
        producer_id,
        epoch,
        first_sequence,
        record_count,
    }
}

fn table() -> ProducerTable {
    ProducerTable::new(ProducerLimits::default())
}

/// Checks a batch against the table, with nothing in flight.
fn admit(table: &ProducerTable, batch: ProducerStamp, next_offset: u64, now_ms: u64) -> Verdict {
    let mut admission = Admission::default();
    admission.begin(now_ms);
    admission.admit(table, &batch, next_offset)
}

#[test]
fn a_snapshot_keeps_which_producers_may_skip_lost_batches() {
    let mut table = table();
    for id in [8, 9] {
        table.record(&stamp(id, 0, 0, 5), 0, 1);
    }
    table.allow_gaps(|id| id == 9);
    let snapshot = table.encode_snapshot(&LeaderEpochs::default(), 5);
    let (table, ..) = ProducerTable::decode_snapshot(&snapshot, ProducerLimits::default()).unwrap();
    let verdicts = [8, 9].map(|id| admit(&table, stamp(id, 0, 10, 1), 5, 2));
    assert_eq!(
        verdicts,
        [Verdict::OutOfOrder { expected: 5 }, Verdict::Append]
    );
}

#[test]
fn a_retry_of_a_stored_batch_is_answered_with_its_offset() {
    // Regression: the retry of a stored batch got OUT_OF_ORDER, so the client bumped its epoch and
    // the records were stored twice.
    let mut table = table();
    table.record(&stamp(9, 0, 0, 5), 0, 1);
    assert_eq!(
        admit(&table, stamp(9, 0, 0, 5), 5, 2),
        Verdict::Duplicate { base_offset: 0 }
    );
    assert_eq!(
        admit(&table, stamp(9, 0, 10, 1), 5, 2),
        Verdict::OutOfOrder { expected: 5 }
    );
    assert_eq!(admit(&table, stamp(9, 0, 5, 1), 5, 2), Verdict::Append);
}

#[test]
fn the_last_five_batches_are_remembered_and_no_more() {
    let mut table = table();
    for n in 0..6_u32 {
        table.record(&stamp(1, 0, n.cast_signed(), 1), u64::from(n), 1);
    }
    assert_eq!(
        admit(&table, stamp(1, 0, 0, 1), 6, 1),
        Verdict::OutOfOrder { expected: 6 }
    );
    for n in 1..6_u32 {
        let verdict = admit(&table, stamp(1, 0, n.cast_signed(), 1), 6, 1);
        assert_eq!(
            verdict,
            Verdict::Duplicate {
                base_offset: n.into()
            }
        );
    }
}

#[test]
fn a_batch_that_only_overlaps_a_stored_one_is_out_of_order() {
    let mut table = table();
    table.record(&stamp(1, 0, 0, 5), 0, 1);
    assert_eq!(
        admit(&table, stamp(1, 0, 0, 4), 5, 1),
        Verdict::OutOfOrder { expected: 5 }
    );
    assert_eq!(
        admit(&table, stamp(1, 0, 3, 5), 5, 1),
        Verdict::OutOfOrder { expected: 5 }
    );
}

#[test]
fn a_new_epoch_starts_at_sequence_zero_and_fences_the_old_one() {
    let mut table = table();
    table.record(&stamp(1, 3, 0, 5), 0, 1);
    assert_eq!(
        admit(&table, stamp(1, 4, 5, 1), 5, 1),
        Verdict::OutOfOrder { expected: 0 }
    );
    assert_eq!(admit(&table, stamp(1, 4, 0, 1), 5, 1), Verdict::Append);
    table.record(&stamp(1, 4, 0, 1), 5, 1);
    assert_eq!(
        admit(&table, stamp(1, 3, 5, 1), 6, 1),
        Verdict::StaleEpoch { current: 4 }
    );
    // A batch of the old epoch is not a duplicate in the new one.
    assert_eq!(
        admit(&table, stamp(1, 4, 0, 5), 6, 1),
        Verdict::OutOfOrder { expected: 1 }
    );
}

#[test]
fn deduplication_works_across_a_sequence_wrap() {
    let mut table = table();
    table.record(&stamp(1, 0, i32::MAX - 1, 3), 0, 1);
    assert_eq!(admit(&table, stamp(1, 0, 1, 1), 3, 1), Verdict::Append);
    assert_eq!(
        admit(&table, stamp(1, 0, i32::MAX - 1, 3), 3, 1),
        Verdict::Duplicate { base_offset: 0 }
    );
}

#[test]
fn an_expired_producer_continues_at_its_next_sequence() {
    // Regression: an expired producer's next batch, at sequence 7, was rejected and its application
    // hung. An unknown producer may start at any sequence.
    let limits = ProducerLimits {
        expiry: Duration::from_mins(10),
        ..ProducerLimits::default()
    };
    let mut table = ProducerTable::new(limits);
    table.record(&stamp(1, 0, 0, 7), 0, 1_000);
    assert_eq!(
        admit(&table, stamp(1, 0, 9, 1), 7, 600_999),
        Verdict::OutOfOrder { expected: 7 }
    );
    assert_eq!(
        admit(&table, stamp(1, 0, 7, 8), 7, 601_001),
        Verdict::Append
    );
    table.expire(601_001);
    assert!(table.is_empty());
}

#[test]
fn a_clock_set_back_expires_no_producer() {
    let mut table = table();
    table.record(&stamp(1, 0, 0, 1), 0, 1_000_000);
    table.expire(0);
    assert_eq!(table.len(), 1);
    assert_eq!(
        admit(&table, stamp(1, 0, 0, 1), 1, 0),
        Verdict::Duplicate { base_offset: 0 }
    );
}

#[test]
fn the_least_recently_active_producer_is_evicted() {
    let limits = ProducerLimits {
        max_producers: 2,
        ..ProducerLimits::default()
    };
    let mut table = ProducerTable::new(limits);
    table.record(&stamp(1, 0, 0, 1), 0, 1);
    table.record(&stamp(2, 0, 0, 1), 1, 1);
    table.record(&stamp(1, 0, 1, 1), 2, 1);
    table.record(&stamp(3, 0, 0, 1), 3, 1);
    assert_eq!(table.len(), 2);
    assert_eq!(
        admit(&table, stamp(1, 0, 0, 1), 4, 1),
        Verdict::Duplicate { base_offset: 0 }
    );
    assert_eq!(
        admit(&table, stamp(2, 0, 0, 1), 4, 1),
        Verdict::Append,
        "forgotten"
    );
}

#[test]
fn duplicates_within_a_group_commit_are_detected() {
    // A retry in the same group commit as its original, as after a client timeout, is a duplicate
    // although the original is not in the log yet.
    let mut table = table();
    table.record(&stamp(1, 0, 0, 2), 0, 1);
    let mut group = Admission::default();
    group.begin(1);
    assert_eq!(group.admit(&table, &stamp(1, 0, 2, 2), 2), Verdict::Append);
    assert_eq!(
        group.admit(&table, &stamp(1, 0, 0, 2), 4),
        Verdict::Duplicate { base_offset: 0 }
    );
    assert_eq!(
        group.admit(&table, &stamp(1, 0, 2, 2), 4),
        Verdict::DuplicateInGroup { base_offset: 2 }
    );
    assert_eq!(group.admit(&table, &stamp(1, 0, 4, 1), 4), Verdict::Append);
    assert_eq!(
        group.admit(&table, &stamp(1, 0, 4, 1), 5),
        Verdict::DuplicateInGroup { base_offset: 4 }
    );
    assert_eq!(
        group.admit(&table, &stamp(1, 0, 6, 1), 5),
        Verdict::OutOfOrder { expected: 5 }
    );
    assert_eq!(group.admit(&table, &stamp(2, 0, 40, 1), 5), Verdict::Append);
    assert_eq!(
        group.admit(&table, &stamp(2, 0, 40, 1), 6),
        Verdict::DuplicateInGroup { base_offset: 5 }
    );
    // A failed group leaves no state.
    assert_eq!(admit(&table, stamp(1, 0, 2, 2), 2, 1), Verdict::Append);
}

#[test]
fn a_pipeline_does_not_skip_the_batch_that_failed() {
    // The first of two pipelined batches fails on a full disk. An unknown producer may start at any
    // sequence, so accepting the second would permanently reject the retry of the first.
    let mut table = table();
    table.record_failure(&stamp(1, 0, 0, 5), 1);
    assert_eq!(
        admit(&table, stamp(1, 0, 5, 5), 0, 1),
        Verdict::OutOfOrder { expected: 0 }
    );
    assert_eq!(admit(&table, stamp(1, 0, 0, 5), 0, 1), Verdict::Append);
    table.record(&stamp(1, 0, 0, 5), 0, 1);
    assert_eq!(admit(&table, stamp(1, 0, 5, 5), 5, 1), Verdict::Append);
    // A failure does not change a known producer's state.
    table.record_failure(&stamp(1, 0, 5, 5), 1);
    assert_eq!(
        admit(&table, stamp(1, 0, 0, 5), 5, 1),
        Verdict::Duplicate { base_offset: 0 }
    );
}

#[test]
fn a_failed_first_batch_blocks_later_ones_for_two_minutes() {
    // aiokafka before 0.13 drops a record after a disk error and continues with the next sequence.
    // If that was its first record, all others were out of order for a day.
    let mut table = table();
    let minute = 60_000;
    table.record_failure(&stamp(1, 0, 0, 5), 0);
    // The window starts at the awaited batch's last failure; later batches do not extend it.
    table.record_failure(&stamp(1, 0, 0, 5), minute);
    table.record_failure(&stamp(1, 0, 5, 1), 2 * minute);
    let next = |table: &ProducerTable, now_ms| admit(table, stamp(1, 0, 5, 1), 0, now_ms);
    let out_of_order = Verdict::OutOfOrder { expected: 0 };
    assert_eq!(next(&table, 3 * minute - 1), out_of_order);
    assert_eq!(next(&table, 3 * minute), Verdict::Append);
    table.record(&stamp(1, 0, 5, 1), 0, 3 * minute);
    assert_eq!(
        admit(&table, stamp(1, 0, 5, 1), 1, 9 * minute),
        Verdict::Duplicate { base_offset: 0 },
        "what is in the log is remembered for longer"
    );
}

fn epochs() -> LeaderEpochs {
    let mut epochs = LeaderEpochs::before_any();
    epochs.begin(3, 50);
    epochs.begin(8, 120);
    epochs
}

fn filled_table() -> ProducerTable {
    let mut table = table();
    for n in 0..40_i64 {
        let first = i32::try_from(n / 8).unwrap() * 3;
        table.record(
            &stamp(n % 8, 2, first, 3),
            n.cast_unsigned() * 3,
            500 + n.cast_unsigned(),
        );
    }
    table
}

#[test]
fn a_snapshot_round_trips() {
    let mut table = filled_table();
    table.record_failure(&stamp(99, 0, 0, 1), 900);
    let bytes = table.encode_snapshot(&epochs(), 120);
    let decoded = ProducerTable::decode_snapshot(&bytes, ProducerLimits::default());
    let (back, known, offset) = decoded.unwrap();
    assert_eq!((known, offset), (epochs(), 120));
    assert_eq!(
        back.len(),
        8,
        "what is not in the log is not in its snapshot"
    );
    assert_eq!(back.encode_snapshot(&epochs(), 120), bytes);
    for id in 0..8 {
        let retry = stamp(id, 2, 12, 3);
        assert_eq!(
            admit(&back, retry, 120, 900),
            admit(&table, retry, 120, 900)
        );
    }
}

#[test]
fn a_version_1_snapshot_decodes_with_epoch_0() {
    let table = filled_table();
    let mut bytes = table
        .encode_snapshot(&LeaderEpochs::default(), 120)
        .to_vec();
    // Version 1 ends after the producers.
    bytes.truncate(bytes.len() - 8);
    bytes[5] = 1;
    bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
    let decoded = ProducerTable::decode_snapshot(&bytes, ProducerLimits::default());
    let (back, known, offset) = decoded.unwrap();
    assert_eq!((back.len(), offset), (table.len(), 120));
    assert_eq!(known, LeaderEpochs::before_any());
}

#[test]
fn a_snapshot_with_a_flipped_bit_or_wrong_length_is_refused() {
    let bytes = filled_table().encode_snapshot(&epochs(), 120);
    let decode = |bytes: &[u8]| ProducerTable::decode_snapshot(bytes, ProducerLimits::default());
    for bit in 0..bytes.len() * 8 {
        let mut bad = bytes.to_vec();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&bad).is_err(), "bit {bit}");
    }
    for len in 0..bytes.len() {
        assert!(decode(&bytes[..len]).is_err(), "cut at {len}");
    }
    let mut longer = bytes.to_vec();
    longer.push(0);
    assert_eq!(decode(&longer).unwrap_err(), SnapshotDamage::Checksum);
}

proptest! {
    /// Whatever a producer sends, each record is stored once and in order: a batch is accepted only
    /// directly after its predecessor.
    #[test]
    fn a_log_never_holds_a_sequence_twice_or_out_of_order(
        sends in proptest::collection::vec((0..30_i32, 1..4_u32), 1..60),
        group_size in 1..6_usize,
    ) {
        let mut table = table();
        let mut log: Vec<(i32, u32)> = Vec::new();
        let mut end = 0_u64;
        let mut admission = Admission::default();
        for group in sends.chunks(group_size) {
            let mut stored = Vec::new();
            admission.begin(1);
            for (first, count) in group {
                let batch = stamp(1, 0, *first, *count);
                if admission.admit(&table, &batch, end) == Verdict::Append {
                    stored.push((batch, end));
                    end += u64::from(*count);
                }
            }
            for (batch, offset) in stored {
                table.record(&batch, offset, 1);
                log.push((batch.first_sequence, batch.record_count));
            }
        }
        for pair in log.windows(2) {
            prop_assert_eq!(pair[1].0, pair[0].0 + pair[0].1.cast_signed());
        }
    }
}

#[test]
fn a_pipelined_duplicate_stays_in_flight_until_its_original_commits() {
    let stamp = |first_sequence| ProducerStamp {
        producer_id: 1,
        epoch: 0,
        first_sequence,
        record_count: 1,
    };
    let mut table = ProducerTable::new(ProducerLimits::default());
    let mut admission = Admission::default();
    assert_eq!(admission.admit(&table, &stamp(0), 0), Verdict::Append);
    assert_eq!(admission.admit(&table, &stamp(1), 1), Verdict::Append);
    for (sequence, base_offset) in [(0, 0), (1, 1)] {
        let retry = stamp(sequence);
        assert_eq!(
            admission.admit(&table, &retry, 2),
            Verdict::DuplicateInGroup { base_offset }
        );
        table.record(&retry, base_offset, 0);
        admission.advance(base_offset + 1, 0);
        assert_eq!(
            admission.admit(&table, &retry, 2),
            Verdict::Duplicate { base_offset }
        );
    }
}
