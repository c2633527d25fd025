//! Groups whose members share assignments and checks for timeouts.

use std::collections::BTreeSet;
use std::ops::Range;

use super::*;

const MEMBERS: usize = 200;

fn member(number: usize) -> Beat {
    subscribe(&number.to_string(), &["t"])
}

/// The members have joined at once, for two partitions each.
fn large(assignor: &str) -> World {
    let mut w = World::new();
    w.topics[0].partitions = 400;
    for number in 0..MEMBERS {
        let joined = w.beat(&member(number).with_server_assignor(Some(wire(assignor))));
        assert!(number == 0 || joined.unwrap().heartbeat_interval_ms == 500);
    }
    w
}

fn group_epoch(w: &mut World) -> i32 {
    w.run(|groups, cx| groups.describe_consumer(cx, "g"))
        .unwrap()
        .group_epoch
}

/// Checks that two rounds of heartbeats divide all partitions evenly among these members.
fn assert_settles(w: &mut World, members: Range<usize>) {
    let group = w
        .run(|groups, cx| groups.describe_consumer(cx, "g"))
        .unwrap();
    let mut epochs: BTreeMap<_, _> = group
        .members
        .into_iter()
        .map(|m| (m.member_id, m.member_epoch))
        .collect();
    let mut step = |number| {
        let request = member(number);
        let epoch = epochs.get_mut(&request.member_id).unwrap();
        let response = w.beat(&request.with_member_epoch(*epoch)).unwrap();
        *epoch = response.member_epoch;
        assigned(&response).unwrap()
    };
    for number in members.clone() {
        step(number);
    }
    let shares: Vec<_> = members.map(step).collect();
    let even = 400 / shares.len()..=400_usize.div_ceil(shares.len());
    assert!(shares.iter().all(|share| even.contains(&share.len())));
    let all = shares.concat();
    assert_eq!((all.len(), BTreeSet::from_iter(all).len()), (400, 400));
    assert_eq!(w.state(), "Stable");
}

#[test]
fn changes_of_a_large_group_share_one_assignment() {
    for assignor in ["uniform", "range"] {
        let mut w = large(assignor);
        assert_eq!(group_epoch(&mut w), 100);
        w.pass(500);
        assert_eq!(group_epoch(&mut w), 101);
        assert_settles(&mut w, 0..MEMBERS);
        for number in 0..80 {
            w.beat(&member(number).with_member_epoch(-1)).unwrap();
        }
        assert_eq!((group_epoch(&mut w), w.state()), (101, "Reconciling"));
        w.pass(500);
        assert_eq!(group_epoch(&mut w), 102);
        assert_settles(&mut w, 80..MEMBERS);
        let before = (w.groups.snapshot_next(None), w.groups.bytes());
        w.reload();
        assert_eq!((w.groups.snapshot_next(None), w.groups.bytes()), before);
    }
}

#[test]
fn a_postponed_assignment_survives_a_reload() {
    let mut w = large("uniform");
    w.reload();
    assert_settles(&mut w, 0..MEMBERS);
}

#[test]
fn a_restart_with_other_topics_is_assigned_at_once() {
    let mut w = large("uniform");
    let restarted = w.beat(&subscribe("0", &["u"])).unwrap();
    assert_eq!(assigned(&restarted).unwrap(), ALL.map(|(_, n)| (U, n)));
}

#[test]
fn a_large_group_keeps_its_partitions_when_memory_is_full() {
    let mut w = large("uniform");
    w.config.memory_bytes = 0;
    w.beat(&beat("0", -1)).unwrap();
    w.reload();
    assert_settles(&mut w, 1..MEMBERS);
}

#[test]
fn members_of_a_large_group_time_out_together() {
    for is_share in [false, true] {
        let mut w = World::new();
        for number in 0..2 * MEMBERS {
            if is_share {
                assert_eq!(w.share_beat(&number.to_string(), 0).error_code, 0);
            } else {
                w.beat(&member(number)).unwrap();
            }
            w.pass(1);
        }
        w.pass(44_000);
        let records = w.log.len();
        w.pass(1_000);
        assert_eq!(w.state(), "Empty");
        assert!((1..MEMBERS).contains(&(w.log.len() - records)));
    }
}
