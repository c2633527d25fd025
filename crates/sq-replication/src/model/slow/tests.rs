mod pauses_and_links;

use proptest::prelude::*;
use sq_meta::ReplicaSet;
use sq_meta::placement::ReplicaCount;

use super::*;
use crate::model::health::{Condition, Health};
use crate::model::placement::Demand;

/// Brokers from 0 on. Disks and links take 1 ms until they are changed.
struct Lab {
    judge: Judge,
    racks: Racks,
    samples: BTreeMap<BrokerId, Sample>,
}

/// Each letter names a broker's rack, and `-` is none.
fn racks(names: &str) -> Racks {
    let first = |name| BrokerId(u32::try_from(names.find(name).unwrap()).unwrap());
    let configured = (0..).zip(names.chars()).filter(|(_, name)| *name != '-');
    Racks(
        configured
            .map(|(id, name)| (BrokerId(id), first(name)))
            .collect(),
    )
}

impl Lab {
    fn new(names: &str) -> Self {
        let ids = || 0..u32::try_from(names.len()).unwrap();
        let sample = Sample {
            timings: Timings {
                disk_us: 1000,
                round_trips_us: ids().map(|id| (id, 1000)).collect(),
                ..Timings::default()
            },
            ..Sample::default()
        };
        Self {
            judge: Judge::new(Duration::from_millis(20), BTreeMap::new()),
            racks: racks(names),
            samples: ids().map(|id| (BrokerId(id), sample.clone())).collect(),
        }
    }

    fn sample(&mut self, id: u32) -> &mut Sample {
        self.samples.get_mut(&BrokerId(id)).unwrap()
    }

    fn disk(&mut self, id: u32, ms: u64) -> &mut Self {
        self.sample(id).timings.disk_us = ms * 1000;
        self
    }

    fn links(&mut self, ms: u64, is_slow: impl Fn(u32, u32) -> bool) -> &mut Self {
        for (from, sample) in &mut self.samples {
            let links = sample.timings.round_trips_us.iter_mut();
            for (_, us) in links.filter(|(to, _)| is_slow(from.0, **to)) {
                *us = ms * 1000;
            }
        }
        self
    }

    /// Returns the brokers that are not normal afterwards.
    fn pass(&mut self, seconds: u32) -> Vec<(u32, Stage)> {
        (0..seconds).for_each(|_| self.judge.tick(&self.samples, &self.racks));
        let stages = self.judge.verdicts.iter().map(|(id, v)| (id.0, v.stage()));
        stages
            .filter(|(_, stage)| *stage != Stage::Normal)
            .collect()
    }

    /// Makes broker 0 slow, and returns its probation once it has served it.
    fn episode(&mut self) -> u32 {
        assert_eq!(self.disk(0, 50).pass(10), [(0, Stage::Slow)]);
        let probation = self.judge.verdicts[&BrokerId(0)].seconds_left();
        assert_eq!(self.disk(0, 1).pass(probation), [(0, Stage::Slow)]);
        assert_eq!(self.pass(5), [(0, Stage::Returning)]);
        probation
    }
}

#[test]
fn a_disk_is_slow_after_five_late_seconds_and_the_verdict_has_the_evidence() {
    let mut lab = Lab::new("abcd");
    assert_eq!(lab.disk(2, 300).pass(4), []);
    assert_eq!(lab.pass(1), [(2, Stage::LeftOut)]);
    let verdict = lab.judge.verdicts[&BrokerId(2)];
    let evidence = (verdict.disk_us, verdict.link_us, verdict.others_us);
    assert_eq!(evidence, (300_000, 0, 1000));
    assert_eq!(Lab::new("--").disk(1, 50).pass(5), [(1, Stage::Slow)]);
}

#[test]
fn a_link_is_slow_in_either_direction_unless_its_whole_rack_is_as_far() {
    let directions: [fn(u32, u32) -> bool; 2] = [|from, _| from == 0, |_, to| to == 0];
    for is_slow in directions {
        for names in ["---", "----", "aabbcc", "aaa"] {
            let found = Lab::new(names).links(60, is_slow).pass(5);
            assert_eq!(found, [(0, Stage::Slow)], "{names}");
        }
        let beyond_any_distance = Lab::new("abc").links(600, is_slow).pass(5);
        assert_eq!(beyond_any_distance, [(0, Stage::LeftOut)]);
    }
}

#[test]
fn nobody_is_slow_because_a_rack_is_distant_or_one_link_is_slow() {
    for (names, far) in [
        ("abc", 1),
        ("abbc", 1),
        ("aabbcc", 2),
        ("----", 2),
        ("-----", 2),
    ] {
        let crosses = |from, to| (from < far) != (to < far);
        assert_eq!(Lab::new(names).links(200, crosses).pass(60), [], "{names}");
    }
    for names in ["--", "---", "----", "aabb"] {
        let is_between = |from, to| from + to == 1;
        assert_eq!(Lab::new(names).links(500, is_between).pass(60), []);
    }
}

#[test]
fn nobody_is_slow_among_other_slow_disks_under_heavy_load_or_after_hiccups() {
    let mut lab = Lab::new("----");
    for id in 0..4 {
        assert_eq!(lab.disk(id, 300).pass(if id == 0 { 3 } else { 60 }), []);
    }
    let mut lab = Lab::new("----");
    lab.sample(0).write_bytes_per_second = 200 << 20;
    assert_eq!(lab.disk(0, 150).pass(60), []);
    for _ in 0..20 {
        assert_eq!(lab.disk(0, 2000).pass(3), []);
        assert_eq!(lab.disk(0, 1).pass(5), []);
    }
}

#[test]
fn a_fifth_of_a_large_cluster_may_be_slow() {
    let mut lab = Lab::new("----------");
    assert_eq!(lab.disk(0, 50).disk(1, 60).pass(5).len(), 2);
    let mut lab = Lab::new("----------");
    assert_eq!(lab.disk(0, 50).disk(1, 60).disk(2, 70).pass(60), []);
}

#[test]
fn relapses_double_the_probation_and_good_hours_halve_it() {
    let mut lab = Lab::new("----");
    let probations = [(); 8].map(|()| lab.episode());
    assert_eq!(probations, [30, 60, 120, 240, 480, 960, 1800, 1800]);
    assert_eq!(lab.pass(300), []);
    lab.pass(3 * 3600);
    assert_eq!(lab.episode(), 450);
    lab.pass(5 * 3600);
    assert!(lab.judge.verdicts.is_empty());
}

#[test]
fn a_disk_that_alternates_stays_slow() {
    let mut lab = Lab::new("----");
    for _ in 0..30 {
        assert_eq!(lab.disk(0, 50).pass(10), [(0, Stage::Slow)]);
        assert_eq!(lab.disk(0, 1).pass(10), [(0, Stage::Slow)]);
    }
}

#[test]
fn a_verdict_outlasts_the_controller_and_an_outage_but_not_a_restart() {
    let mut lab = Lab::new("----");
    lab.disk(0, 50).pass(5);
    lab.judge = Judge::new(Duration::from_millis(20), lab.judge.verdicts);
    assert_eq!(lab.pass(1), [(0, Stage::Slow)]);
    let mut sample = lab.samples.remove(&BrokerId(0)).unwrap();
    assert_eq!(lab.pass(600), [(0, Stage::Slow)]);
    sample.incarnation += 1;
    lab.samples.insert(BrokerId(0), sample);
    assert_eq!(lab.disk(0, 1).pass(1), []);
}

#[test]
fn a_second_slow_broker_takes_the_place_only_if_it_is_far_worse() {
    let mut lab = Lab::new("----");
    lab.disk(0, 50).pass(5);
    assert_eq!(lab.disk(1, 50).pass(600), [(0, Stage::Slow)]);
    let found = lab.disk(1, 300).pass(5);
    assert_eq!(found, [(0, Stage::Returning), (1, Stage::LeftOut)]);
}

#[test]
fn two_disks_that_are_slow_under_load_do_not_pass_it_back_and_forth() {
    let (mut lab, mut changes, mut avoided) = (Lab::new("----"), 0, None);
    for _ in 0..3600 {
        let loaded = u32::from(avoided == Some(0));
        let found = lab.disk(loaded, 50).disk(1 - loaded, 1).pass(1);
        let slow = found.iter().find(|(_, stage)| *stage == Stage::Slow);
        let now = slow.map(|(id, _)| *id);
        changes += usize::from(now.is_some() && now != avoided);
        avoided = now;
    }
    assert!((2..=12).contains(&changes), "{changes}");
}

fn health(names: &str, slow: u32, stage: Stage) -> Health {
    let ids = (0..).map(BrokerId).take(names.len());
    Health {
        brokers: ids.map(|id| (id, Condition::Healthy)).collect(),
        racks: racks(names),
        slow: [(BrokerId(slow), stage)].into(),
        ..Health::default()
    }
}

fn count(wanted: usize, least: usize) -> ReplicaCount {
    ReplicaCount { wanted, least }
}

#[test]
fn slowness_costs_no_replica_or_rack_unless_it_is_severe() {
    let rolls = |names, stage, count: ReplicaCount, busy| {
        let replicas = (0..).map(BrokerId).take(count.wanted).collect::<Vec<_>>();
        let demand = Demand {
            leader: BrokerId(0),
            count,
            assignment: None,
        };
        health(names, 1, stage).is_misplaced(&ReplicaSet::new(replicas).unwrap(), demand, busy)
    };
    assert!(rolls("----", Stage::Slow, count(3, 2), true));
    assert!(rolls("abcb", Stage::Slow, count(3, 2), true));
    assert!(!rolls("----", Stage::Slow, count(3, 2), false));
    assert!(!rolls("----", Stage::Returning, count(3, 2), true));
    for no_spare in ["---", "abcc"] {
        assert!(!rolls(no_spare, Stage::Slow, count(3, 2), true));
        assert!(rolls(no_spare, Stage::LeftOut, count(3, 2), true));
        assert!(!rolls(no_spare, Stage::LeftOut, count(3, 2), false));
    }
    assert!(!rolls("---", Stage::LeftOut, count(3, 3), true));
    assert!(!rolls("--", Stage::LeftOut, count(2, 1), true));
}

proptest! {
    #[test]
    fn leadership_settles(
        names in "-{2,5}", slow in 0_u32..5, full: [bool; 5], wanted in 1_usize..4, id: u64,
    ) {
        let mut health = health(&names, slow, Stage::LeftOut);
        health.nearly_full = (0..).zip(full).filter(|(_, f)| *f).map(|(b, _)| BrokerId(b)).collect();
        let hands_over = |leader| health.should_hand_over(leader, count(wanted, 1));
        for leader in health.brokers.keys().copied().filter(|leader| hands_over(*leader)) {
            let next = health.next_leader(leader, id, &ReplicaSet::of(BrokerId(slow)));
            prop_assert!(!hands_over(next.unwrap()));
        }
        prop_assert!(!health.fit_to_lead().any(hands_over));
    }
}
