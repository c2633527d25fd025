//! The cursor and the batches, against a model of the source.

use std::ops::Range;

use bytes::Bytes;
use proptest::prelude::*;
use sq_protocol::batch::{
    BatchBuilder, BatchHeader, Marker, Unpacked, assign, checksum, empty_batch, unsynced_batch,
};

use super::batch::{Comparison, Copied, parse};
use super::cursor::{Answer, Cursor, Local, Plan};
use super::failure::Failure;
use super::outcomes::Lookahead;

impl Cursor {
    fn plan_once(&mut self, answer: &Answer, local: &Local, now_ms: u64) -> Result<Plan, Failure> {
        self.plan(answer, local, &mut Lookahead::default(), now_ms)
    }
}

fn at(batch: &Bytes, offset: u64) -> Bytes {
    assign(batch, offset.cast_signed(), 7).concat().into()
}

fn batch(offsets: Range<u64>, value: &str) -> Bytes {
    let mut builder = BatchBuilder::new();
    for _ in offsets.clone() {
        builder.push(1_000, Some(b"k"), Some(value.as_bytes()), &[]);
    }
    at(&builder.finish(), offsets.start)
}

/// Keeps only the last record.
fn thinned(batch: Bytes) -> Bytes {
    let last = BatchHeader::parse(&batch).unwrap().last_offset();
    let kept = Unpacked::new(batch, 1 << 20).unwrap();
    kept.retain(|r| r.offset == last).unwrap().unwrap().batch
}

/// Changes a batch, and gives it the right length and checksum.
fn edited(batch: &Bytes, edit: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut bytes = batch.to_vec();
    edit(&mut bytes);
    let length = u32::try_from(bytes.len() - 12).unwrap();
    bytes.splice(8..12, length.to_be_bytes());
    let crc = checksum(&bytes);
    bytes.splice(17..21, crc.to_be_bytes());
    bytes.into()
}

fn answer(offsets: Range<u64>, batches: &[Bytes]) -> Answer {
    Answer {
        stable: offsets.end,
        offsets,
        may_drop_markers: false,
        records: batches.concat().into(),
        aborted: None,
    }
}

fn local(offsets: Range<u64>, delete_retention_ms: Option<u64>) -> Local {
    Local {
        offsets,
        delete_retention_ms,
        open: [].into(),
    }
}

/// The new batches as `start..end`, with `c` for a compacted gap and `x` for a lost one.
fn shape(plan: &Plan) -> String {
    let one = |batch: &Copied| {
        let header = BatchHeader::parse(&batch.bytes).unwrap();
        let kind = match header.record_count {
            0 if header.is_loss() => "x",
            0 => "c",
            _ => "",
        };
        format!("{kind}{:?}", batch.offsets)
    };
    plan.new.iter().map(one).collect::<Vec<_>>().join(" ")
}

/// A cursor that has checked the local log.
fn checked(end: u64) -> Cursor {
    let mut cursor = Cursor::new(end, 0, 0);
    cursor.done(end, end);
    cursor
}

#[test]
fn gaps_and_empty_batches_keep_the_offsets_contiguous() {
    let batches = [
        thinned(batch(12..15, "a")),
        empty_batch(15, 2, 1),
        batch(20..21, "b"),
        empty_batch(30, 1, 1),
        batch(31..40, "cut").slice(..70),
    ];
    let plan = checked(10).plan_once(&answer(0..40, &batches), &local(0..10, None), 0);
    let plan = plan.unwrap();
    assert_eq!(shape(&plan), "c10..12 12..15 c15..20 20..21 c21..31");
    assert_eq!((plan.next, plan.delete_before), (31, None));
    assert_eq!(plan.new[1].bytes, batches[0]);
}

#[test]
fn a_copy_keeps_the_cached_writes_that_its_source_has_lost() {
    let batches = [
        unsynced_batch(4, 100, 1),
        batch(104..105, "b"),
        unsynced_batch(105, 100, 2),
    ];
    let plan = Cursor::new(10, 0, 0).plan_once(&answer(0..205, &batches), &local(0..10, None), 0);
    let plan = plan.unwrap();
    assert_eq!(shape(&plan), "c10..104 104..105 c105..205");
    for (offsets, is_kept) in [(8..10, true), (3..4, false)] {
        let mut comparison = Comparison::new(plan.known.clone(), false);
        let checked = comparison.check(&offsets, &batch(offsets.clone(), "a"), None);
        assert_eq!(checked.is_ok(), is_kept);
    }
}

fn data(producer_id: i64, offset: u64) -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.set_producer(producer_id, 0, 0);
    builder.set_transactional();
    builder.push(1_000, Some(b"k"), Some(b"v"), &[]);
    at(&builder.finish(), offset)
}

fn marker(producer_id: i64, is_commit: bool, offset: u64) -> Bytes {
    let marker = Marker {
        producer_id,
        producer_epoch: 0,
        is_commit,
        number: None,
    };
    at(&marker.encode(1_000), offset)
}

#[test]
fn an_original_matches_its_copy_without_the_transaction_only_if_it_has_committed() {
    let original = data(1, 0);
    let copy = sq_protocol::batch::without_transaction(&original).unwrap();
    for outcome in [Some(true), Some(false), None] {
        let mut comparison = Comparison::new(parse(copy.clone(), 0).unwrap().0, false);
        let checked = comparison.check(&(0..1), &original, outcome);
        assert_eq!(checked.is_ok(), outcome == Some(true), "{outcome:?}");
    }
}

#[test]
fn a_transaction_that_has_just_ended_is_fetched_again_with_its_outcome() {
    for (stable, expected) in [(1, "0..1 1..2"), (2, "0..1")] {
        let mut answer = answer(0..2, &[batch(0..1, "a"), data(1, 1)]);
        (answer.stable, answer.may_drop_markers) = (stable, true);
        let plan = checked(0).plan_once(&answer, &local(0..0, None), 0);
        assert_eq!(shape(&plan.unwrap()), expected);
    }
}

/// Copies a source that has one batch for each offset, with its outcome, in answers of these sizes.
fn copy_transactions(source: &[(Bytes, Option<bool>)], sizes: &[usize]) -> Vec<Copied> {
    let (mut cursor, mut lookahead, mut log) = (checked(0), Lookahead::default(), Vec::new());
    let (mut end, source_end) = (0, source.len() as u64);
    for size in sizes.iter().cycle().take(4 * source.len()) {
        let from = lookahead.position().unwrap_or(end);
        let (mut batches, mut aborted) = (Vec::new(), Vec::<(i64, u64)>::new());
        for (offset, (bytes, outcome)) in
            (0..).zip(source).filter(|(at, _)| *at >= from).take(*size)
        {
            let producer = BatchHeader::parse(bytes).unwrap().producer_id;
            // Like sq, the source ends an answer where a consumer could mistake the outcome.
            if *outcome == Some(true) && aborted.iter().any(|(id, _)| *id == producer) {
                break;
            }
            aborted.extend((*outcome == Some(false)).then_some((producer, offset)));
            batches.push(bytes.clone());
        }
        let mut answer = answer(0..source_end, &batches);
        if lookahead.position().is_some() {
            let (batches, next) = parse(answer.records, from).unwrap();
            lookahead.search(&batches, next, &(source_end..source_end));
            continue;
        }
        (answer.aborted, answer.may_drop_markers) = (Some(aborted), true);
        let plan = cursor
            .plan(&answer, &local(0..end, None), &mut lookahead, 0)
            .unwrap();
        end = plan.next;
        cursor.done(end, end);
        log.extend(plan.new);
    }
    assert_eq!(log.last().unwrap().offsets.end, source_end);
    log
}

#[test]
fn committed_batches_whose_marker_may_be_gone_leave_their_transaction() {
    let batches = [
        data(1, 0),
        data(1, 2),
        data(2, 3),
        marker(1, false, 4),
        marker(2, true, 5),
        data(1, 6),
        data(3, 7),
    ];
    let mut answer = answer(0..20, &batches);
    (answer.aborted, answer.may_drop_markers) = (Some(vec![(3, 7), (1, 2)]), true);
    let plan = checked(0)
        .plan_once(&answer, &local(0..0, Some(0)), 0)
        .unwrap();
    let outside = plan.new.iter().filter(|batch| {
        let header = BatchHeader::parse(&batch.bytes).unwrap();
        assert_eq!(header.crc, checksum(&batch.bytes));
        header.record_count > 0 && !header.attributes.is_transactional()
    });
    assert_eq!(
        outside.map(|batch| batch.offsets.start).collect::<Vec<_>>(),
        [0, 6]
    );
    let mut comparison = Comparison::new(parse(answer.records, 0).unwrap().0, true);
    comparison.check(&(0..1), &plan.new[0].bytes, None).unwrap();
}

#[test]
fn a_later_start_is_reached_with_lost_offsets_and_counted() {
    for (end, batches, expected, missed) in [
        (0, vec![batch(98..105, "a")], "x0..98 98..105", 0..98),
        (
            10,
            vec![batch(103..105, "a")],
            "x10..100 c100..103 103..105",
            10..100,
        ),
        (10, vec![], "", 10..10),
    ] {
        let (mut cursor, local) = (checked(end), local(0..end, None));
        cursor.out_of_range(&(100..105), &local.offsets, 0).unwrap();
        assert_eq!(cursor.fetch_offset(&local.offsets), 100);
        let plan = cursor
            .plan_once(&answer(100..105, &batches), &local, 0)
            .unwrap();
        assert_eq!((&*shape(&plan), &plan.missed), (expected, &missed));
        let start = if batches.is_empty() { 10 } else { 100 };
        assert_eq!(plan.delete_before, Some(start));
    }
    let (mut cursor, far) = (checked(0), 5_000_000_000);
    cursor.out_of_range(&(far..far), &(0..0), 0).unwrap();
    let plan = cursor.plan_once(&answer(far..far, &[]), &local(0..0, None), 0);
    let expected = "x0..2147483647 x2147483647..4294967294 x4294967294..5000000000";
    assert_eq!(shape(&plan.unwrap()), expected);
}

#[test]
fn nothing_is_deleted_above_what_the_source_has_served() {
    let plan = checked(10).plan_once(&answer(50..60, &[]), &local(0..10, None), 0);
    assert_eq!(plan.unwrap().delete_before, Some(10));
    // The last batch has not been compared yet.
    let plan = Cursor::new(10, 0, 0).plan_once(&answer(5..10, &[]), &local(0..10, None), 0);
    assert_eq!(plan.unwrap().delete_before, None);
}

#[test]
fn a_shorter_source_fails_unless_it_recovers_soon() {
    let (end, source_end, local) = (10, 9, local(0..10, None));
    let shorter = Failure::Shorter { end, source_end };
    let mut cursor = checked(10);
    let refused = [0, 30_000].map(|now_ms| cursor.out_of_range(&(0..9), &local.offsets, now_ms));
    assert_eq!(refused, [Ok(()), Err(shorter.clone())]);
    let mut cursor = checked(10);
    let mut see = |end, now_ms| {
        cursor
            .plan_once(&answer(0..end, &[]), &local, now_ms)
            .map(drop)
    };
    assert_eq!(
        [see(9, 0), see(10, 20_000), see(9, 40_000)],
        [const { Ok(()) }; 3]
    );
    assert_eq!(see(9, 70_000), Err(shorter));
    let across = checked(10).plan_once(&answer(0..12, &[batch(8..12, "a")]), &local, 0);
    assert_eq!(across.unwrap_err(), Failure::Differs(10));
}

#[test]
fn a_gap_after_a_long_pause_may_hide_a_tombstone() {
    let day_ms = 86_400_000;
    for (paused_ms, offsets, next, is_failure) in [
        (day_ms + 1, 0..10, 12, true),
        (day_ms + 1, 0..10, 10, false),
        (day_ms - 1, 0..10, 12, false),
        (day_ms + 1, 10..10, 12, false),
    ] {
        let (mut cursor, local) = (Cursor::new(10, paused_ms, 0), local(offsets, Some(day_ms)));
        cursor.done(10, 10);
        let plan = cursor.plan_once(&answer(0..13, &[batch(next..13, "a")]), &local, 0);
        let expected = is_failure.then_some(Failure::MayLackTombstone(10));
        assert_eq!(plan.err(), expected);
    }
}

#[test]
fn a_partition_is_promoted_only_once_it_is_checked_level_and_quiet() {
    let (mut cursor, mut end) = (Cursor::new(5, 0, 0), 5);
    let mut see = |answer: Answer, now_ms| {
        let plan = cursor
            .plan_once(&answer, &local(0..end, None), now_ms)
            .unwrap();
        end = plan.new.last().map_or(end, |last| last.offsets.end);
        cursor.done(plan.next, end);
        (cursor.obstacle(end, 10_000), cursor.lag_ms(now_ms))
    };
    let open = Answer {
        stable: 7,
        ..answer(0..8, &[])
    };
    let watched = Some("the source is being watched for writes");
    let writes = Some("the source has received writes");
    for (answer, now_ms, expected) in [
        (
            answer(0..5, &[]),
            0,
            (Some("its records are being compared"), 0),
        ),
        (answer(0..5, &[batch(0..5, "a")]), 1_000, (watched, 0)),
        (answer(0..5, &[]), 10_000, (None, 0)),
        (
            answer(0..8, &[batch(5..6, "a")]),
            10_500,
            (Some("it is behind the source"), 500),
        ),
        (answer(0..8, &[batch(6..8, "a")]), 11_000, (writes, 0)),
        (
            open,
            30_000,
            (Some("the source has an open transaction"), 0),
        ),
        (answer(0..8, &[]), 31_000, (writes, 0)),
        (answer(0..8, &[]), 41_000, (None, 0)),
    ] {
        assert_eq!(see(answer, now_ms), expected, "at {now_ms}");
    }
}

#[test]
fn markers_are_decoded_whatever_their_layout_and_lose_their_number() {
    let marker = Marker {
        producer_id: 3,
        producer_epoch: 2,
        is_commit: true,
        number: Some(41),
    };
    // Compaction gives the record a timestamp delta of three bytes.
    let widened = edited(&marker.encode(5), |bytes| {
        bytes[61] += 4;
        bytes.splice(63..64, [0x81, 0x80, 0x01]);
    });
    let other_kind = edited(&marker.encode(5), |bytes| bytes[69] = 9);
    let records = [at(&widened, 4), at(&other_kind, 5)].concat();
    let (batches, end) = parse(records.into(), 4).unwrap();
    let number = None;
    assert_eq!((batches.len(), end), (2, 6));
    assert!(batches[1].is_empty() && !batches[1].is_compacted);
    assert_eq!(batches[0].bytes, Marker { number, ..marker }.encode(5));
}

#[test]
fn an_unreadable_batch_fails_at_its_offset_after_those_before_it() {
    let good = batch(6..8, "a");
    let mut flipped = good.to_vec();
    flipped[65] ^= 1;
    for (bad, reason) in [
        (flipped.into(), "checksum"),
        (edited(&good, |bytes| bytes[16] = 1), "message format"),
        (edited(&good, |bytes| bytes[22] = 7), "codec"),
        (edited(&good, |bytes| bytes[22] = 0x10), "producer"),
        (edited(&good, |bytes| bytes[60] = 3), "header"),
        (edited(&good, |bytes| bytes[0] = 0x80), "header"),
        ([&good[..8], &[0x7f], &good[9..]].concat().into(), "100 MiB"),
    ] {
        let both = [batch(4..6, "a"), Bytes::clone(&bad)].concat();
        assert_eq!(parse(both.into(), 4).unwrap().1, 6);
        let failure = parse(bad, 6).unwrap_err().to_string();
        assert!(
            failure.contains("offset 6") && failure.contains(reason),
            "{failure}"
        );
    }
}

#[test]
fn a_missing_max_timestamp_comes_from_the_records() {
    let sarama = edited(&batch(0..2, "a"), |bytes| bytes[35..43].fill(0xff));
    assert_eq!(parse(sarama, 0).unwrap().0[0].max_timestamp_ms, 1_000);
}

#[test]
fn only_compaction_explains_a_difference() {
    let (a, b) = (batch(0..3, "a"), batch(3..5, "b"));
    for (source, local, is_same, is_same_if_compacted) in [
        (
            vec![a.clone(), b.clone()],
            vec![a.clone(), b.clone()],
            true,
            true,
        ),
        (vec![thinned(a.clone())], vec![a.clone()], false, true),
        (vec![b.clone()], vec![a.clone(), b.clone()], false, true),
        (vec![a.clone(), b.clone()], vec![a.clone()], false, true),
        (
            vec![thinned(batch(0..3, "x"))],
            vec![a.clone()],
            false,
            false,
        ),
        (vec![batch(0..2, "a")], vec![a.clone()], false, false),
    ] {
        let compare = |is_compacted| {
            let source = parse(source.concat().into(), 0)?.0;
            let mut comparison = Comparison::new(source, is_compacted);
            for batch in parse(local.concat().into(), 0)?.0 {
                comparison.check(&batch.offsets, &batch.bytes, None)?;
            }
            comparison.skip_to(u64::MAX)
        };
        let outcomes = (compare(false).is_ok(), compare(true).is_ok());
        assert_eq!(outcomes, (is_same, is_same_if_compacted));
    }
}

proptest! {
    #[test]
    fn outcomes_survive_any_missing_marker_and_whole_transactions_keep_their_bytes(
        layout in prop::collection::vec((0..10, 0..3_i64, any::<bool>()), 1..30),
        sizes in prop::collection::vec(1..8_usize, 1..5),
    ) {
        let source: Vec<_> = (0..).zip(layout).map(|(offset, (kind, producer, is_commit))| match kind {
            0 => (empty_batch(u64::cast_signed(offset), 1, 0), None),
            1..4 => (marker(producer, is_commit, offset), None),
            _ => (data(producer, offset), Some(is_commit)),
        }).collect();
        let log = copy_transactions(&source, &sizes);
        for (index, (bytes, outcome)) in source.iter().enumerate().filter(|(_, b)| b.1.is_some()) {
            let producer = BatchHeader::parse(bytes).unwrap().producer_id;
            let ends = |b: &Bytes| Marker::parse(b).filter(|m| m.producer_id == producer).map(|m| m.is_commit);
            let mut later = log.iter().skip_while(|batch| batch.offsets.end <= index as u64);
            let copied = later.next().unwrap();
            let found = match copied.transaction() {
                Some(_) => later.find_map(|batch| ends(&batch.bytes)),
                None => Some(!copied.is_empty()),
            };
            prop_assert_eq!(found, *outcome);
            let mut unbroken = source[index..].iter().take_while(|(b, _)| b.len() > 61);
            prop_assert_eq!(copied.bytes == *bytes, unbroken.find_map(|(b, _)| ends(b)) == *outcome);
        }
    }

    /// Whatever the sizes of the answers, and however often an append is cut short or the cursor is replaced.
    #[test]
    fn the_copy_ends_up_with_exactly_the_sources_batches(
        layout in prop::collection::vec((0..3_u64, 1..4_u64), 1..12),
        start in 0..15_u64,
        steps in prop::collection::vec((0..400_usize, 0..6_usize, any::<bool>()), 0..20),
    ) {
        let mut end = 0;
        let source: Vec<_> = layout.iter().map(|(gap, count)| {
            end += gap + count;
            (end - count..end, batch(end - count..end, "v"))
        }).collect();
        let offsets = start.min(end)..end;
        let (mut cursor, mut held, mut log) = (Cursor::new(0, 0, 0), 0..0, Vec::<Copied>::new());
        let undisturbed = [(usize::MAX, usize::MAX, false); 3];
        for (bytes, stored, is_restart) in steps.into_iter().chain(undisturbed) {
            if is_restart {
                cursor = Cursor::new(held.end, 0, 0);
            }
            let from = cursor.fetch_offset(&held);
            if from < offsets.start {
                cursor.out_of_range(&offsets, &held, 0).unwrap();
                continue;
            }
            let later = source.iter().filter(|(range, _)| range.end > from && from < end);
            let mut answer = answer(offsets.clone(), &later.map(|(_, b)| b.clone()).collect::<Vec<_>>());
            answer.records.truncate(bytes);
            let plan = cursor.plan_once(&answer, &local(held.clone(), None), 0).unwrap();
            for batch in plan.new.iter().take(stored) {
                prop_assert_eq!(batch.offsets.start, held.end);
                held.end = batch.offsets.end;
                log.push(batch.clone());
            }
            if stored >= plan.new.len() {
                held.start = plan.delete_before.unwrap_or(held.start);
                cursor.done(plan.next, held.end);
            }
        }
        prop_assert_eq!(&held, &offsets);
        let copied = log.into_iter().filter(|batch| batch.bytes.len() > 61);
        let expected = source.into_iter().filter(|(range, _)| range.end > offsets.start);
        prop_assert_eq!(copied.map(|b| (b.offsets, b.bytes)).collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }
}
