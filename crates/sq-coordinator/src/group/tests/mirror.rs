//! Offsets that a mirror copies.

use super::*;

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
    w.run(|groups, cx| groups.lower_offsets(cx, &[((T, 0), 2), ((T, 1), 8)].into()));
    w.reload();
    assert_eq!(w.offsets(), [2, 5]);
}
