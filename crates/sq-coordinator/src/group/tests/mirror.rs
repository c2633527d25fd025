//! Offsets that a mirror copies.

use super::*;
use crate::group::PromotedLogs;

/// Copies this offset for the partitions 0 and 1.
fn copy(w: &mut World, offset: i64) -> bool {
    let offsets = [0, 1].map(|partition| ((T, partition), (offset, String::new())));
    let copied = w.run(|groups, cx| groups.copy_offsets(cx, "g", offsets.into()));
    copied.unwrap()
}

#[test]
fn copies_follow_the_source_until_the_group_commits_here() {
    let w = &mut World::new();
    assert!(copy(w, 5));
    w.reload();
    assert!(copy(w, 3));
    assert_eq!(w.offsets(), [3, 3]);
    let written = w.log.len();
    assert!(copy(w, 3) && w.log.len() == written);
    w.commit(&commit("t", 1, 9)).unwrap();
    w.reload();
    assert!(!copy(w, 4));
    assert_eq!(w.offsets(), [4, 9]);
}

#[test]
fn a_group_that_consumes_the_topic_here_keeps_its_offsets() {
    for (topic, expected) in [("t", 5), ("u", 6)] {
        let w = &mut World::new();
        copy(w, 5);
        w.beat(&subscribe("a", &[topic])).unwrap();
        assert_eq!(copy(w, 6), expected == 6);
        assert_eq!(w.offsets(), [expected; 2]);
    }
}

#[test]
fn an_unchanged_copy_does_not_expire() {
    let w = &mut World::new();
    for _ in 0..3 {
        copy(w, 5);
        w.pass(w.config.offsets_retention_ms / 2);
        assert_eq!(w.offsets(), [5, 5]);
    }
}

#[test]
fn only_offsets_beyond_an_end_are_lowered() {
    let w = &mut World::new();
    copy(w, 5);
    lower(w, [0..2, 0..8], false);
    assert_eq!(w.offsets(), [2, 5]);
}

fn lower(w: &mut World, logs: [std::ops::Range<i64>; 2], is_forced: bool) {
    let offsets = [(T, 0), (T, 1)].into_iter().zip(logs).collect();
    w.run(|groups, cx| groups.lower_offsets(cx, &PromotedLogs { offsets, is_forced }));
    w.reload();
}

fn confirm(w: &mut World, offset: i64) {
    let safe = [("g".to_owned(), [((T, 0), offset)].into())].into();
    w.run(|groups, cx| groups.confirm_offsets(cx, &safe));
    w.reload();
}

#[test]
fn a_forced_promotion_falls_back_to_the_confirmed_offset_or_the_start() {
    let w = &mut World::new();
    copy(w, 5);
    confirm(w, 5);
    copy(w, 9);
    lower(w, [1..20, 3..20], true);
    assert_eq!(w.offsets(), [5, 3]);
    w.commit(&commit("t", 1, 12)).unwrap();
    lower(w, [1..20, 3..20], true);
    assert_eq!(w.offsets(), [5, 12]);
}

#[test]
fn the_members_of_a_lowered_group_must_join_again() {
    for (end, has_members) in [(5, true), (4, false)] {
        let w = &mut World::new();
        copy(w, 5);
        w.beat(&subscribe("a", &["t"])).unwrap();
        lower(w, [0..end, 0..5], false);
        let found = w.run(|groups, cx| groups.summarize(cx, None));
        assert_eq!(!found[0].members.is_empty(), has_members);
    }
}

#[test]
fn a_share_group_follows_the_source_until_it_is_reset_here() {
    let copy_share = |w: &mut World, offset| {
        let offsets = [0, 1].map(|partition| ((T, partition), (offset, String::new())));
        w.run(|groups, cx| groups.copy_share_offsets(cx, "g", &offsets.into()))
            .unwrap()
    };
    let starts = |w: &mut World| {
        let status = w.run(|groups, cx| groups.share_status(cx, "g")).unwrap();
        status
            .iter()
            .map(|p| p.progress.start())
            .collect::<Vec<_>>()
    };
    let w = &mut World::new();
    assert!(copy_share(w, 5));
    confirm(w, 5);
    assert!(copy_share(w, 7) && !copy(w, 1));
    w.run(|groups, cx| groups.reset_share_offsets(cx, "g", [((T, 1), Some(2))].into()))
        .unwrap();
    assert!(!copy_share(w, 8));
    assert_eq!(starts(w), [8, 2]);
    lower(w, [0..20, 0..20], true);
    assert_eq!(starts(w), [5, 2]);

    let consumers = &mut World::new();
    copy(consumers, 3);
    assert!(!copy_share(consumers, 5));
    assert_eq!(consumers.offsets(), [3, 3]);
}
