use std::time::Duration;

use proptest::prelude::*;
use sq_meta::{Cause, Hidden, Hold, PartitionId, TopicId};
use sq_partition::Piece;
use sq_storage::Retention;

use super::plan::{self, Need, Rank, Returning, Victim};

const MIB: u64 = 1 << 20;
const EXPIRY: Cause = Cause::Retention(Retention {
    max_bytes: Some(1),
    max_age: None,
});

fn hold(end: u64, cause: Cause, bytes: u64, live_bytes: u64) -> Hold {
    Hold {
        end,
        cause,
        time_ms: 0,
        at_ms: Some(end),
        span_ms: 0,
        bytes,
        oldest_ms: 0,
        live_bytes,
    }
}

/// Segments of `each` offsets, with a mebibyte for every offset.
fn pieces(start: u64, end: u64, each: u64) -> Vec<Piece> {
    let all = (start / each..end.div_ceil(each)).map(|n| Piece {
        offsets: n * each..(n + 1) * each,
        bytes: each * MIB,
    });
    all.filter_map(|piece| piece.within(&(start..end)))
        .collect()
}

fn space(pieces: &[Piece]) -> u64 {
    pieces.iter().map(Piece::space).sum()
}

proptest! {
    #[test]
    fn a_sudden_loss_stays_and_repeated_trims_keep_their_bound(live in 1..5000_u64, each in 1..300_u64, added in 0..6000_u64) {
        let peak = space(&pieces(0, live, each));
        let hidden = Hidden { released: 0, holds: vec![hold(live, Cause::Request, peak, peak)], ..Hidden::default() };
        let (stored, now) = (pieces(0, live + added, each), space(&pieces(live, live + added, each)));
        for repeated_from in [None, Some(live)] {
            prop_assert_eq!(plan::size_bound(&hidden, &stored, repeated_from).0, 0);
        }
        let (cut, _) = plan::size_bound(&hidden, &stored, Some(0));
        let bound = peak.max(now) + (peak.max(now) / 10).max(64 * MIB);
        prop_assert_eq!(cut == 0, space(&stored) <= bound);
        prop_assert!(cut <= live && space(&pieces(cut, live + added, each)) <= bound);
        // At most a segment and a sixteenth of the slack more than was needed.
        let excess = space(&stored).saturating_sub(bound);
        prop_assert!(cut * MIB <= excess + (bound - peak.max(now)) / 16 + each * MIB);
    }
}

#[test]
fn the_bound_applies_before_a_sudden_loss_and_to_a_sum_of_trims() {
    let cut = |holds| {
        let hidden = Hidden {
            released: 0,
            holds,
            ..Hidden::default()
        };
        plan::size_bound(&hidden, &pieces(0, 5000, 10), None).0
    };
    let routine = hold(100, EXPIRY, 100 * MIB, 1000 * MIB);
    let sudden = hold(1100, EXPIRY, 1000 * MIB, 1000 * MIB);
    assert_eq!(cut(vec![routine, sudden]), 100);
    assert!(cut(vec![hold(3000, Cause::Request, 3000 * MIB, 1000 * MIB)]) > 2500);
    let small = |end| hold(end, Cause::Request, 600 * MIB, 3000 * MIB);
    assert_eq!(cut(vec![small(600)]), 0);
    assert!(cut(vec![small(600), small(1200)]) > 0);
}

#[test]
fn a_hold_lasts_its_whole_window_from_the_next_tick() {
    let mut hidden = Hidden {
        released: 5,
        holds: vec![hold(10, EXPIRY, 1, 1), hold(20, EXPIRY, 1, 1)],
        ..Hidden::default()
    };
    hidden.holds[1].at_ms = None;
    let ended = [109, 110, u64::MAX].map(|now_ms| plan::ended_before(&hidden, now_ms, 100));
    assert_eq!(ended, [5, 10, 10]);
    assert_eq!(plan::ended_before(&hidden, 0, 0), 20);
    let day_ms = 86_400_000;
    assert_eq!(plan::remaining_ms(None, 7, day_ms), day_ms);
    assert_eq!(plan::remaining_ms(Some(7), 7, day_ms), day_ms - 600_000);
}

#[test]
fn space_comes_from_routine_expiry_first_and_from_topics_last() {
    let id = |partition| PartitionId {
        topic: TopicId::from_random(1),
        partition,
    };
    let trimmed = Hidden {
        released: 0,
        holds: vec![hold(1, Cause::Request, 1, 9), hold(2, EXPIRY, 1, 9)],
        ..Hidden::default()
    };
    let steady = Hidden {
        released: 0,
        holds: vec![hold(3, EXPIRY, 1, 9), hold(4, EXPIRY, 8, 9)],
        ..Hidden::default()
    };
    let topic = Victim {
        rank: Rank::Topic,
        at_ms: 0,
        id: id(0),
        end: 9,
        bytes: 100,
    };
    let segments = [
        (1, &trimmed, 1),
        (1, &trimmed, 2),
        (2, &steady, 3),
        (2, &steady, 4),
    ];
    let segments =
        segments.map(|(partition, hidden, end)| Victim::segment(id(partition), hidden, end, 100));
    let urgent = |bytes| Need::default().at_least(bytes);
    let ends = |needed, free| {
        let chosen = plan::choose([&[topic][..], &segments].concat(), urgent(needed), free);
        chosen.iter().map(|victim| victim.end).collect::<Vec<_>>()
    };
    assert_eq!(ends(100, 0), [3]);
    assert_eq!(ends(101, 0), [3, 1]);
    assert_eq!(ends(u64::MAX, 0), [3, 1, 2, 4, 9]);
    assert_eq!(ends(u64::MAX, 50_000), [0; 0]);
    // At 80%, only routine expiry goes.
    let need = Need::of((4000, 800), 3200, 0);
    let chosen = plan::choose([&[topic][..], &segments].concat(), need, 800);
    assert_eq!(chosen, [segments[2]]);
    let large = Victim {
        at_ms: 1,
        bytes: 1000,
        ..topic
    };
    assert_eq!(plan::choose(vec![topic, large], urgent(500), 0), [large]);
}

#[test]
fn other_files_do_not_count_against_a_small_broker_on_a_large_volume() {
    let need = |total_gib: u64, stored_gib: u64| {
        let need = Need::of((total_gib << 30, 10 << 30), stored_gib << 30, 0);
        (need.wanted_bytes >> 30, need.urgent_bytes >> 30)
    };
    assert_eq!([need(1000, 0), need(100, 90)], [(0, 0), (15, 2)]);
}

#[test]
fn only_a_limit_that_would_expire_the_records_again_is_lifted() {
    let (day, now_ms) = (Duration::from_hours(24), 1 << 40);
    let limits = Retention {
        max_age: Some(day),
        max_bytes: None,
    };
    let lifts = |limits, cause, age_hours: u64| {
        let oldest_ms = now_ms - age_hours * 3_600_000;
        plan::limits_to_lift(
            limits,
            &[Returning {
                cause,
                oldest_ms,
                partition_bytes: 100,
            }],
            now_ms,
        )
    };
    let typo = Cause::Retention(Retention {
        max_age: Some(Duration::from_millis(30)),
        max_bytes: None,
    });
    assert_eq!(lifts(limits, Some(typo), 1), Retention::default());
    assert_eq!(lifts(limits, None, 23), Retention::default());
    assert_eq!(lifts(limits, None, 24), limits);
    // Only a wrong clock can have expired them.
    assert_eq!(lifts(limits, Some(Cause::Retention(limits)), 1), limits);
    let size = |bytes| {
        lifts(
            Retention {
                max_bytes: Some(bytes),
                ..limits
            },
            None,
            1,
        )
        .max_bytes
    };
    assert_eq!([size(99), size(100)], [Some(99), None]);
}

#[test]
fn frequent_trims_make_few_small_segments() {
    let small = |count| {
        (0..count)
            .map(|n| Piece {
                offsets: n..n + 1,
                bytes: 100,
            })
            .collect::<Vec<_>>()
    };
    assert!(plan::is_worth_a_roll(&small(8)) && !plan::is_worth_a_roll(&small(9)));
    assert!(plan::is_worth_a_roll(
        &[small(9), pieces(9, 18, 9)].concat()
    ));
}
