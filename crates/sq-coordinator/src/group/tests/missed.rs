use sq_protocol::admin::lag::Rewound;

use super::*;
use crate::group::Evidence;

fn see(world: &mut World, evidence: Evidence) -> u64 {
    let all = [((T, 0), evidence)];
    world.run(|groups, cx| groups.count_missed(cx, "g", &all));
    missed(world)
}

fn missed(world: &mut World) -> u64 {
    let summary = world.run(|groups, cx| groups.summarize(cx, None)).remove(0);
    summary.commits[&(T, 0)].missed.records()
}

fn starting_at(log_start: u64) -> Evidence {
    Evidence {
        log_start,
        ..Evidence::default()
    }
}

fn committed_at(offset: i64) -> World {
    let mut world = World::new();
    world.commit(&commit("t", 0, offset)).unwrap();
    world
}

#[test]
fn an_offset_is_missed_once() {
    let mut world = committed_at(10);
    assert_eq!(see(&mut world, starting_at(10)), 0);
    assert_eq!(see(&mut world, starting_at(100)), 90);
    let records = world.log.len();
    world.reload();
    assert_eq!(see(&mut world, starting_at(100)), 90);
    assert_eq!(world.log.len(), records);
    // Its consumer starts, and goes on at the end.
    let reset = Evidence {
        fetched: 160,
        skipped: std::iter::once(10..150).collect(),
        ..starting_at(100)
    };
    world.commit(&commit("t", 0, 160)).unwrap();
    for _ in 0..2 {
        assert_eq!(see(&mut world, reset.clone()), 140);
    }
    // More runs than are kept.
    for round in 2..30 {
        world.commit(&commit("t", 0, round * 100)).unwrap();
        see(&mut world, starting_at(round.cast_unsigned() * 100 + 1));
    }
    world.reload();
    assert_eq!(missed(&mut world), 168);
}

#[test]
fn offsets_without_records_are_not_missed() {
    let mut world = committed_at(10);
    assert_eq!(
        see(
            &mut world,
            Evidence {
                first_record: 11,
                ..starting_at(11)
            }
        ),
        0
    );
    world.reload();
    assert_eq!(see(&mut world, starting_at(11)), 0);
    assert_eq!(see(&mut world, starting_at(15)), 4);
}

#[test]
fn records_that_return_are_missed_only_if_the_group_has_passed_them() {
    let mut world = committed_at(10);
    assert_eq!(see(&mut world, starting_at(100)), 90);
    assert_eq!(see(&mut world, starting_at(40)), 30);
    world.commit(&commit("t", 0, 200)).unwrap();
    assert_eq!(see(&mut world, starting_at(0)), 30);
    world.commit(&commit("t", 0, 20)).unwrap();
    assert_eq!(missed(&mut world), 10);
}

#[test]
fn a_rewind_moves_running_members() {
    let mut world = committed_at(10);
    see(&mut world, starting_at(100));
    world.beat(&subscribe("a", &["t"])).unwrap();
    let to = |partition| Rewound {
        topic: "t".to_owned(),
        partition,
        offset: 10,
    };
    let rewound = world.run(|groups, cx| groups.rewind(cx, "g", vec![to(0), to(1)]));
    assert_eq!(rewound, [to(0)]);
    world.reload();
    assert_eq!((missed(&mut world), world.state()), (0, "Empty"));
}
