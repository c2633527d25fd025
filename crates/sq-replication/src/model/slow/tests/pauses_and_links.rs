use super::*;
use crate::model::pauses::PauseLog;
use crate::model::slow::links::LinkJudge;

/// Four brokers freeze for `ms(broker, second)`. Returns each change of the verdicts with its second.
fn freeze(
    seconds: u64,
    has_old_broker: bool,
    mut ms: impl FnMut(u32, u64) -> u64,
) -> Vec<(u64, Vec<(u32, Stage)>)> {
    let (mut lab, mut logs) = (Lab::new("----"), <[PauseLog; 4]>::default());
    let mut changes = vec![(0, Vec::new())];
    for second in 0..seconds {
        for (id, log) in (0..4 - u32::from(has_old_broker)).zip(&mut logs) {
            log.pass(Duration::from_secs(1));
            log.record(Duration::from_millis(ms(id, second)));
            lab.sample(id).timings.freezes = Some(log.summary());
        }
        changes.push((second, lab.pass(1)));
    }
    changes.dedup_by(|a, b| a.1 == b.1);
    changes.split_off(1)
}

#[test]
fn repeated_pauses_make_a_broker_slow_until_they_end() {
    for (ms, period, found_at, stage) in [
        (700, 2, 8, Stage::LeftOut),
        (150, 1, 8, Stage::LeftOut),
        (300, 5, 20, Stage::Slow),
        (2000, 10, 30, Stage::LeftOut),
        (900, 15, 45, Stage::Slow),
    ] {
        let changes = freeze(400, false, |id, at| {
            ms * u64::from(id == 0 && at <= 300 && at % period == 0)
        });
        assert_eq!(
            changes,
            [
                (found_at, vec![(0, stage)]),
                (330, vec![(0, Stage::Returning)])
            ]
        );
    }
}

#[test]
fn repeated_pauses_are_not_excused_by_one_of_another_broker() {
    let changes = freeze(20, false, |id, at| match (id, at) {
        (0, _) => 500,
        (1, 0) => 30_000,
        _ => 0,
    });
    assert_eq!(changes, [(8, vec![(0, Stage::LeftOut)])]);
}

#[test]
fn isolated_or_shared_pauses_make_nobody_slow() {
    let cases: [fn(u32, u64) -> u64; 6] = [
        |id, at| 20_000 * u64::from(id == 0 && at == 30),
        |id, at| 700 * u64::from(id == 0 && at < 6),
        |id, at| 2000 * u64::from(id == 0 && at % 25 == 0),
        |id, at| 700 * u64::from(at % 4 == u64::from(id)),
        |id, _| 700 * u64::from(id < 2),
        |id, _| if id == 0 { 200 } else { 70 },
    ];
    for (n, case) in cases.into_iter().enumerate() {
        assert_eq!(freeze(200, false, case), [], "{n}");
    }
}

#[test]
fn pauses_are_ignored_beside_an_older_broker() {
    assert_eq!(freeze(60, true, |id, _| 700 * u64::from(id == 0)), []);
}

fn link_judge() -> LinkJudge {
    LinkJudge::new(Duration::from_millis(20), BTreeMap::new())
}

fn slow_links(judge: &mut LinkJudge, lab: &Lab, seconds: u32) -> Vec<(u32, u32)> {
    (0..seconds).for_each(|_| judge.tick(&lab.samples));
    let slow = judge.verdicts.iter().filter(|(_, link)| link.is_slow());
    slow.map(|((a, b), _)| (a.0, b.0)).collect()
}

#[test]
fn overload_makes_no_broker_or_link_slow() {
    let random = sq_storage::SegmentIds::seeded(1);
    let wait_ms = || 4 << ((random.draw() >> 8) % 8);
    assert_eq!(freeze(1800, false, |_, _| wait_ms()), []);
    let (mut lab, mut judge) = (Lab::new("----"), link_judge());
    for _ in 0..1800 {
        // Two of the brokers are much busier than the others.
        let at = |id: u32| wait_ms() * if id < 2 { 1000 } else { 50 };
        for (from, sample) in &mut lab.samples {
            for (to, us) in &mut sample.timings.round_trips_us {
                *us = at(from.0) + at(*to);
            }
        }
        assert_eq!(slow_links(&mut judge, &lab, 1), []);
    }
}

#[test]
fn a_slow_link_outlasts_the_controller_and_ends_with_a_probation_or_a_restart() {
    let one_way = |from, to| (from, to) == (2, 0);
    for names in ["---", "abc", "aabbcc"] {
        let (mut lab, mut judge) = (Lab::new(names), link_judge());
        for probation in [30, 60] {
            assert_eq!(slow_links(&mut judge, lab.links(40, one_way), 6), []);
            assert_eq!(slow_links(&mut judge, &lab, 2), [(0, 2)]);
            judge = LinkJudge::new(Duration::from_millis(20), judge.verdicts);
            assert_eq!(slow_links(&mut judge, &lab, 100), [(0, 2)]);
            assert_eq!(
                slow_links(&mut judge, lab.links(1, one_way), probation),
                [(0, 2)]
            );
            assert_eq!(slow_links(&mut judge, &lab, 4), []);
        }
        assert_eq!(slow_links(&mut judge, lab.links(40, one_way), 8), [(0, 2)]);
        assert_eq!(slow_links(&mut judge, lab.links(1, one_way), 2), [(0, 2)]);
        lab.sample(2).incarnation += 1;
        assert_eq!(slow_links(&mut judge, &lab, 1), []);
    }
}

#[test]
fn no_link_is_slow_because_of_distance_or_one_slow_broker() {
    let cases: [fn(u32, u32) -> bool; 4] = [
        |_, _| true,
        |from, to| from / 2 != to / 2,
        |from, to| (from < 2) != (to < 2),
        |from, _| from == 0,
    ];
    for is_far in cases {
        for names in ["--", "abc", "aabbcc"] {
            assert_eq!(
                slow_links(&mut link_judge(), Lab::new(names).links(200, is_far), 20),
                []
            );
        }
    }
}

#[test]
fn a_slow_link_moves_the_leader_only_if_no_follower_can_stand_in() {
    let replicas = ReplicaSet::new([0, 1, 2].map(BrokerId).to_vec()).unwrap();
    for (names, has_spare) in [
        ("----", true),
        ("abcb", true),
        ("---", false),
        ("abcc", false),
    ] {
        let mut health = health(names, 0, Stage::Normal);
        health.slow_links.insert((BrokerId(0), BrokerId(1)));
        let moves = |leader| {
            let (leader, count) = (BrokerId(leader), count(3, 2));
            let demand = Demand {
                leader,
                count,
                assignment: None,
            };
            (
                health.is_misplaced(&replicas, demand, true),
                health.should_hand_over(leader, count),
            )
        };
        assert_eq!(moves(0), (has_spare, !has_spare), "{names}");
        assert_eq!(moves(2), (false, false), "{names}");
        assert_eq!(
            health.next_leader(BrokerId(0), 1, &replicas),
            Some(BrokerId(2))
        );
    }
}

#[test]
fn overload_of_most_brokers_excuses_round_trips_but_not_a_disk() {
    for (busy, disk_ms, slow) in [(0..3, 1, 0), (0..1, 1, 1), (1..4, 1, 1), (0..4, 900, 1)] {
        let mut lab = Lab::new("----");
        busy.for_each(|id| lab.sample(id).is_busy = true);
        lab.links(400, |_, to| to == 0).disk(0, disk_ms);
        assert_eq!(lab.pass(20).len(), slow);
    }
}

#[test]
fn no_link_is_slow_while_most_brokers_are_busy() {
    let mut lab = Lab::new("---");
    (0..2).for_each(|id| lab.sample(id).is_busy = true);
    lab.links(200, |from, to| from + to == 1);
    assert_eq!(slow_links(&mut link_judge(), &lab, 20), []);
}
