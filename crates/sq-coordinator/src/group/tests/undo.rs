//! Earlier offsets, and topics that leave and return.

use sq_protocol::admin::undo::Cause;

use super::*;
use crate::group::{Choice, Committer, UndoError};

impl World {
    fn undo_by(&mut self, choice: Choice) -> Result<Vec<Option<i64>>, UndoError> {
        let undone = self.run(|groups, cx| groups.undo(cx, "g", choice, false))?;
        Ok(undone.iter().map(|offset| offset.earlier).collect())
    }

    fn undo(&mut self) -> Vec<Option<i64>> {
        self.undo_by(Choice::Last).unwrap()
    }

    fn delete(&mut self) {
        self.run(|groups, cx| groups.delete(cx, "g")).unwrap();
    }

    /// Each word is a letter and an offset of partition 0. The letters: `r` resets, `m` is a member, `s` is
    /// `sq consume`, `n` is a new connection, and `c` continues one.
    fn after(history: &str) -> Self {
        let mut world = Self::new();
        for word in history.split(' ') {
            let (kind, offset) = word.split_at(1);
            let request = commit("t", 0, offset.parse().unwrap());
            let is_continuing = kind == "c";
            world.pass(10);
            match kind {
                "r" => world.commit_by(&request, Committer::Tool),
                "s" => world.commit_by(&request, Committer::Reader { is_continuing }),
                "m" => {
                    let [member] = world.stable([join("")]);
                    let request = request
                        .with_member_id(member.member_id.clone())
                        .with_generation_id_or_member_epoch(member.generation_id);
                    world.commit(&request).unwrap();
                    world.leave(&member.member_id, None).unwrap();
                }
                _ => world.commit_by(&request, Committer::Unknown { is_continuing }),
            }
        }
        world
    }

    fn commit_by(&mut self, request: &OffsetCommitRequest, committer: Committer) {
        let response = self.run(|groups, cx| groups.commit_by(cx, 8, request, committer));
        let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        assert!(partitions.all(|partition| partition.error_code == 0));
    }
}

#[test]
fn a_deleted_group_returns_after_a_reload_and_only_once() {
    let mut world = World::after("n100");
    world.delete();
    assert_eq!(world.groups.bytes(), 0);
    world.reload();
    // The application starts again from the beginning.
    for offset in [1, 2] {
        world.commit(&commit("t", 0, offset)).unwrap();
    }
    assert_eq!(world.undo(), [Some(100)]);
    assert_eq!(world.offsets(), [100]);
    assert_eq!(world.undo_by(Choice::Last), Err(UndoError::AlreadyUndone));
    assert!(world.groups.deleted_since(0).is_empty());
}

#[test]
fn the_last_reset_is_undone_whatever_was_committed_around_it() {
    let many: Vec<_> = (1001..1100).map(|n| format!("n{n}")).collect();
    for (history, restored) in [
        ("n100 r1000 n1001", Some(100)),
        (&format!("n100 r1000 {}", many.join(" ")), Some(100)),
        ("n200 n100 r1000", Some(100)),
        ("n100 r0 n5 c50 r1000", Some(50)),
        ("n100 r1000 r500", Some(1000)),
        ("n100 r1000 c101 c102", Some(100)),
        ("n100 r0 n1 c2 n3 c4", Some(100)),
        ("m100 r1000 m1001 s1002 s5", Some(100)),
        ("m50 n100 m200 r1000", Some(200)),
        ("m100 n1000 m1001", Some(100)),
        ("r1000 n1001", None),
    ] {
        for reloads in [false, true] {
            let mut world = World::after(history);
            if reloads {
                let records = world.groups.earlier.snapshot("g");
                world.groups.earlier = crate::group::undo::History::default();
                for record in records {
                    world.groups.replay(record);
                }
                let kept = world.run(|groups, cx| groups.changes(cx, "g"));
                world.reload();
                assert_eq!(world.run(|groups, cx| groups.changes(cx, "g")), kept);
            }
            assert_eq!(world.undo(), [restored], "{history}");
            world.reload();
            assert_eq!(world.offsets(), Vec::from_iter(restored), "{history}");
        }
    }
}

#[test]
fn a_commit_that_may_be_a_reset_is_left_to_the_operator() {
    for history in [
        "n100 n1000",
        "n100 n0 n5",
        "n100 c1000",
        "n50 r60 n100 n0",
        "n50 r60 n70 c100 n1000",
        "m50 r60 m100 n1000",
        "m100 n1000 n1001",
    ] {
        let mut world = World::after(history);
        let before = world.offsets();
        let refused = world.undo_by(Choice::Last);
        assert_eq!(refused, Err(UndoError::Ambiguous), "{history}");
        assert_eq!(world.offsets(), before);
        let changes = world.run(|groups, cx| groups.changes(cx, "g"));
        let meant = changes.iter().find(|c| c.offsets[0].old == Some(100));
        world.undo_by(Choice::Change(meant.unwrap().id)).unwrap();
        assert_eq!(world.offsets(), [100], "{history}");
    }
}

#[test]
fn a_repeated_reset_or_undo_goes_no_further() {
    let mut world = World::after("n10 r100 r1000 r1000");
    assert_eq!(world.undo(), [Some(100)]);
    assert_eq!(world.undo_by(Choice::Last), Err(UndoError::AlreadyUndone));
    assert_eq!(world.undo_by(Choice::Since(0)), Ok(vec![Some(10)]));
    assert_eq!(world.undo_by(Choice::Since(15)), Ok(vec![]));
    let changes = world.run(|groups, cx| groups.changes(cx, "g"));
    assert_eq!(changes.last().unwrap().cause, Cause::Undo);
}

#[test]
fn offsets_that_were_deleted_before_a_time_stay_deleted() {
    let mut world = World::after("n100");
    world.delete();
    world.pass(10);
    let since_ms = world.now_ms;
    world.commit(&commit("t", 1, 7)).unwrap();
    world.delete();
    assert_eq!(
        world.undo_by(Choice::DeletedSince(since_ms)),
        Ok(vec![Some(7)])
    );
    assert_eq!(world.offsets(), [7]);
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
