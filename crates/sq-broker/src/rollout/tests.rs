//! The decisions, on hand-made surveys. `cluster_tests/admin/rollout.rs` runs whole brokers.

use std::time::Duration;

use sq_meta::{BrokerId, ReplicaSet};

use super::connections::Connections;
use super::gate::{Gate, Verdict};
use super::stop;
use super::survey::{Member, Placement, Presence, Survey};

const REPAIR_DELAY: Duration = Duration::from_secs(30);

/// A letter for each broker from 1: `u`p, `d`own, `s`topping, `q`uiet, `F`ull, d`r`aining, or `-`
/// for a decommissioned one. A capital is a voter. Each segment is a factor and its replicas.
fn survey(me: u32, brokers: &str, segments: &[(usize, &[u32])]) -> Survey {
    let letters = || (1..).map(BrokerId).zip(brokers.chars());
    let member = |letter: char| Member {
        presence: match letter {
            'd' => Presence::Down,
            's' => Presence::Stopping,
            'q' => Presence::Silent,
            _ => Presence::Up,
        },
        is_draining: letter == 'r',
        is_repairing: false,
        is_left_out: false,
    };
    let placement = |&(factor, ids): &(usize, &[u32])| Placement {
        factor,
        repair_factor: factor,
        min_insync: if factor >= 3 { 2 } else { 1 },
        is_open: false,
        replicas: ReplicaSet::new(ids.iter().copied().map(BrokerId).collect::<Vec<_>>()).unwrap(),
    };
    let members = letters().filter(|(_, letter)| *letter != '-');
    let voters = letters().filter(|(_, letter)| letter.is_uppercase());
    Survey {
        me: BrokerId(me),
        members: members
            .map(|(id, c)| (id, member(c.to_ascii_lowercase())))
            .collect(),
        superseded: [].into(),
        damaged: [].into(),
        unverified: [].into(),
        connections: Connections::default(),
        without_room: usize::from(brokers.contains('F')),
        voters: voters.map(|(id, _)| id).collect(),
        current: letters().map(|(id, _)| id).collect(),
        segments: segments.iter().map(|s| (placement(s), 1)).collect(),
        partitions: segments
            .iter()
            .map(|s| (placement(s).min_insync, 1))
            .collect(),
    }
}

/// The verdicts at the start, and after an hour without a change.
fn verdicts(is_first_start: bool, survey: &Survey) -> [Verdict; 2] {
    let mut gate = Gate::new(is_first_start, REPAIR_DELAY);
    [Duration::ZERO, Duration::from_hours(1)].map(|now| gate.step(survey, Some(0), now))
}

#[track_caller]
fn assert_holds(is_first_start: bool, survey: &Survey, text: &str) {
    for verdict in verdicts(is_first_start, survey) {
        assert!(
            matches!(&verdict, Verdict::Wait(reason) if reason.contains(text)),
            "{verdict:?}"
        );
    }
}

#[track_caller]
fn assert_opens(is_first_start: bool, survey: &Survey) {
    assert_eq!(verdicts(is_first_start, survey)[0], Verdict::Open);
}

#[test]
fn a_replacement_waits_with_a_reason_and_a_way_out() {
    let old: &[(usize, &[u32])] = &[(3, &[1, 2, 3])];
    assert_holds(true, &survey(4, "UUdU", old), "1 of 1 segment left");
    assert_holds(true, &survey(4, "UUsU", old), "broker 3");
    assert_holds(true, &survey(4, "UU-U", old), "1 of 1 segment left");
    assert_holds(true, &survey(4, "UUQu", old), "an answer from broker 3");
    assert_holds(true, &survey(4, "UUdF", old), "free space, add a broker");
    assert_holds(
        true,
        &survey(4, "UUdU", &[(1, &[3])]),
        "decommission ID --force",
    );
    assert_holds(true, &survey(4, "UUDu", &[]), "2 of the 3 voters");
    assert_holds(true, &survey(3, "Uuu", &[]), "1 of the 3 voters");
    assert_opens(true, &survey(4, "UUdU", &[(3, &[1, 2, 4])]));
    assert_opens(true, &survey(4, "UU-U", &[(1, &[3])]));
}

#[test]
fn nobody_waits_for_a_broker_that_has_yet_to_start() {
    assert_opens(true, &survey(1, "U", &[(1, &[1])]));
    assert_opens(true, &survey(2, "Uu", &[(3, &[1, 2])]));
    assert_opens(true, &survey(3, "Udu", &[(3, &[1, 2, 3])]));
    let all: &[(usize, &[u32])] = &[(3, &[1, 2, 3]), (3, &[2, 4, 5]), (1, &[1]), (1, &[5])];
    for brokers in ["UUDdd", "UUUdd", "DUUdd"] {
        assert_opens(false, &survey(2, brokers, all));
    }
}

#[test]
fn a_restarted_replacement_waits_again() {
    let mut half_done = survey(4, "UUdU", &[(3, &[1, 2, 3]), (3, &[1, 2, 4])]);
    assert!(matches!(
        verdicts(false, &half_done),
        [Verdict::Wait(_), Verdict::GiveUp(_)]
    ));
    half_done.superseded.insert(BrokerId(3));
    assert_holds(false, &half_done, "1 of 1 segment left");
}

#[test]
fn a_returning_broker_waits_only_for_what_it_missed_and_while_repair_advances() {
    assert_opens(
        false,
        &survey(4, "UUdU", &[(3, &[1, 2, 3]), (3, &[1, 3, 4])]),
    );
    let (mut gate, full) = (
        Gate::new(false, REPAIR_DELAY),
        survey(3, "UUF", &[(3, &[1, 2])]),
    );
    let verdicts_when_full = [0, 10].map(|s| gate.step(&full, Some(0), Duration::from_secs(s)));
    assert!(matches!(
        verdicts_when_full,
        [Verdict::Wait(_), Verdict::GiveUp(_)]
    ));
    let mut missed = survey(3, "UUU", &[(3, &[1, 2])]);
    assert!(matches!(
        verdicts(false, &missed),
        [Verdict::Wait(_), Verdict::GiveUp(_)]
    ));
    missed.members.get_mut(&BrokerId(3)).unwrap().is_repairing = true;
    assert_holds(false, &missed, "waiting for replicas");
}

#[test]
fn missing_files_hold_a_broker_while_it_restores_them() {
    let (mut gate, survey) = (Gate::new(false, REPAIR_DELAY), survey(3, "UUU", &[]));
    let steps = [
        (None, 0),
        (Some(5), 20),
        (Some(4), 29),
        (Some(4), 38),
        (Some(4), 39),
    ];
    let is_open = steps.map(|(damaged, seconds)| {
        gate.step(&survey, damaged, Duration::from_secs(seconds)) == Verdict::Open
    });
    assert_eq!(is_open, [false, false, false, false, true]);
}

#[test]
fn unverified_replicas_hold_a_broker_unless_they_may_be_stuck() {
    for (brokers, damaged, seconds) in [("UUU", 0, 600), ("UUU", 5, 10), ("DUU", 0, 10)] {
        let mut survey = survey(3, brokers, &[]);
        survey.unverified.insert(BrokerId(3), 5);
        let mut gate = Gate::new(false, REPAIR_DELAY);
        let is_open = [0, seconds - 1, seconds].map(|now| {
            gate.step(&survey, Some(damaged), Duration::from_secs(now)) == Verdict::Open
        });
        assert_eq!(is_open, [false, false, true], "{brokers} {damaged}");
    }
}

#[test]
fn an_unverified_replica_does_not_count_toward_the_minimum() {
    for (replicas, holder, is_safe) in [
        (&[1, 2, 3][..], 2, false),
        (&[1, 2, 3], 1, true),
        (&[1, 2, 3], 4, true),
        (&[1, 2, 3, 4], 2, true),
    ] {
        let mut survey = survey(1, "UUUu", &[(replicas.len(), replicas)]);
        survey.unverified.insert(BrokerId(holder), 1);
        assert_eq!(risks(&survey).is_empty(), is_safe, "{replicas:?} {holder}");
    }
}

/// The kinds of risk in stopping broker 1, with `!` after a permanent one.
fn risks(survey: &Survey) -> Vec<String> {
    let [strict, lenient] = [false, true].map(|ignore| stop::check(survey, BrokerId(1), ignore));
    assert_eq!(strict.safe, strict.reasons.is_empty());
    assert_eq!(
        lenient.safe,
        strict.reasons.iter().all(|risk| risk.permanent)
    );
    let reasons = strict.reasons.into_iter();
    reasons
        .map(|risk| risk.kind + if risk.permanent { "!" } else { "" })
        .collect()
}

#[test]
fn a_stop_is_safe_only_if_everything_stays_available() {
    let check = |brokers, factor, replicas: &[u32], expected: &[&str]| {
        let survey = survey(1, brokers, &[(factor, replicas)]);
        assert_eq!(risks(&survey), expected, "{brokers} {replicas:?}");
    };
    check("UUU", 3, &[1, 2, 3], &[]);
    check("DUU", 3, &[1, 2, 3], &[]);
    check("SUU", 3, &[1, 2, 3], &[]);
    check("UUUd", 3, &[2, 3, 4], &[]);
    check("UUU", 1, &[2], &[]);
    check("uU", 2, &[1, 2], &[]);
    check(
        "UUD",
        3,
        &[1, 2, 3],
        &["quorum", "min-insync", "under-replicated"],
    );
    check("UUDu", 2, &[1, 2], &["quorum"]);
    check("Uuu", 2, &[1, 2], &["quorum"]);
    check("Uu", 2, &[1, 2], &["quorum!"]);
    check("uU", 3, &[1, 2], &["min-insync!"]);
    check("UUU", 3, &[1, 2], &["under-replicated"]);
    check("UUUd", 2, &[1, 4], &["last-replica"]);
    check("UUU-", 2, &[1, 4], &["last-replica"]);
    check("UUU", 1, &[1], &["unreplicated!"]);
    check("rUUU", 1, &[1], &["unreplicated"]);
    check("UUUs", 3, &[1, 2, 3], &["stopping"]);
    check("UUUq", 3, &[1, 2, 3], &["unknown"]);
}

#[test]
fn an_open_segment_that_leaves_out_a_slow_broker_holds_up_nothing() {
    let mut survey = survey(3, "UUU", &[(3, &[1, 2])]);
    let (mut placement, count) = survey.segments.pop_first().unwrap();
    placement.is_open = true;
    survey.segments.insert(placement, count);
    assert_holds(true, &survey, "waiting for replicas");
    let mut gate = Gate::new(false, REPAIR_DELAY);
    let returning = [0, 10].map(|s| gate.step(&survey, Some(0), Duration::from_secs(s)));
    assert!(matches!(returning, [Verdict::Wait(_), Verdict::GiveUp(_)]));
    survey.members.get_mut(&BrokerId(3)).unwrap().is_left_out = true;
    assert_opens(true, &survey);
    assert_eq!(risks(&survey), [""; 0]);
}

#[test]
fn a_damaged_broker_does_not_count_as_the_last_replica() {
    let check = |replicas: &[u32], damaged: u32| {
        let mut survey = survey(1, "UUU", &[(replicas.len(), replicas)]);
        survey.damaged.insert(BrokerId(damaged));
        risks(&survey)
    };
    assert_eq!(check(&[1, 2], 2), ["damaged"]);
    assert_eq!(check(&[1, 2], 1), [""; 0]);
    assert_eq!(check(&[1, 2, 3], 2), [""; 0]);
}

#[test]
fn a_lagging_broker_neither_votes_nor_vouches() {
    for (lagging, expected) in [(2, "quorum"), (4, "unknown")] {
        let mut survey = survey(4, "UUUu", &[]);
        survey.current.remove(&BrokerId(lagging));
        assert_eq!(risks(&survey), [expected]);
    }
}

#[test]
fn only_connections_between_running_survivors_prevent_a_stop() {
    let failing = |from, to| {
        let mut survey = survey(1, "UUUd", &[]);
        let pair = (BrokerId(from), BrokerId(to));
        survey.connections.failures.insert(pair, "expired".into());
        survey
    };
    assert_eq!(risks(&failing(3, 2)), ["connection"]);
    for (from, to) in [(1, 2), (2, 1), (2, 4)] {
        assert_eq!(risks(&failing(from, to)), [""; 0]);
    }
    assert_holds(false, &failing(1, 2), "to broker 2: expired");
    assert_opens(false, &failing(1, 4));
}
