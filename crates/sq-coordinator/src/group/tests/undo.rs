//! Earlier offsets, and topics that leave and return.

use super::*;

impl World {
    fn undo(&mut self) -> Vec<Option<i64>> {
        let undone = self.run(|groups, cx| groups.undo(cx, "g", None, false));
        undone
            .unwrap()
            .iter()
            .map(|offset| offset.earlier)
            .collect()
    }

    fn delete(&mut self) {
        self.run(|groups, cx| groups.delete(cx, "g")).unwrap();
    }
}

#[test]
fn a_deleted_group_returns_after_a_reload_and_only_once() {
    let mut world = World::new();
    world.commit(&commit("t", 0, 100)).unwrap();
    world.delete();
    assert_eq!(world.groups.bytes(), 0);
    world.reload();
    // The application starts again from the beginning.
    for offset in [1, 2] {
        world.commit(&commit("t", 0, offset)).unwrap();
    }
    assert_eq!(world.undo(), [Some(100)]);
    assert_eq!(world.offsets(), [100]);
    assert_eq!(world.undo(), []);
}

#[test]
fn an_undo_reverses_the_last_reset_unless_an_earlier_one_rewound() {
    for (commits, restored) in [([100, 200, 500], 200), ([100, 0, 5], 100)] {
        let mut world = World::new();
        for offset in commits {
            world.commit(&commit("t", 0, offset)).unwrap();
        }
        assert_eq!(world.undo(), [Some(restored)]);
    }
}

#[test]
fn earlier_offsets_last_for_the_window() {
    let mut world = World::new();
    world.commit(&commit("t", 0, 100)).unwrap();
    world.delete();
    world.pass(UNDO_WINDOW_MS - 1);
    assert_eq!(world.groups.deleted_since(0), ["g"]);
    world.pass(UNDO_WINDOW_MS);
    assert_eq!(world.undo(), []);
}

#[test]
fn routine_commits_displace_no_deleted_group() {
    let mut world = World::new();
    world.config.memory_bytes = 4 << 20;
    world.commit(&commit("t", 0, 100)).unwrap();
    world.delete();
    for number in 0..400 {
        let id = wire(&format!("app-{}", number / 2)).into();
        world
            .commit(&commit("t", 0, number).with_group_id(id))
            .unwrap();
    }
    assert_eq!(world.undo(), [Some(100)]);
}

#[test]
fn a_deleted_topics_offsets_are_withdrawn_once() {
    let mut world = World::new();
    world.commit(&commit("t", 2, 100)).unwrap();
    let written = world.log.len();
    world.topics.remove(0);
    for _ in 0..2 {
        world.topics_version += 1;
        world.run(Groups::follow_topics);
    }
    let [value] = &world.log[written..] else {
        panic!("{:?}", world.log);
    };
    let withdrawn = Record::from_value(value).unwrap().withdrawn.unwrap();
    assert_eq!((&*withdrawn.topic, withdrawn.partitions), ("t", vec![2]));
}
