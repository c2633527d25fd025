//! Deleted topics that return.

use super::*;
use crate::group::Catalog;

const OTHER_EPOCH: i32 = 7;

/// `t` has returned if this number is not 0.
pub(super) struct WithReturn<'a>(pub(super) &'a Vec<TopicInfo<'static>>, pub(super) u64);

impl Catalog for WithReturn<'_> {
    fn named(&self, name: &str) -> Option<TopicInfo<'_>> {
        self.0.named(name)
    }

    fn with_id(&self, id: Uuid) -> Option<TopicInfo<'_>> {
        self.0.with_id(id)
    }

    fn all(&self) -> Vec<TopicInfo<'_>> {
        self.0.all()
    }

    fn returned(&self) -> Vec<(Uuid, u64)> {
        Vec::from_iter((self.1 > 0).then_some((T, self.1)))
    }

    fn was_absent_in(&self, id: Uuid, leader_epoch: i32) -> bool {
        self.1 > 0 && (id, leader_epoch) == (T, OTHER_EPOCH)
    }
}

impl World {
    /// Returns the member's id and epoch.
    fn add_member(&mut self, is_classic: bool) -> (String, i32) {
        if is_classic {
            let [member] = self.stable([join("")]);
            return (member.member_id.to_string(), member.generation_id);
        }
        (
            "a".to_owned(),
            self.beat(&subscribe("a", &["t"])).unwrap().member_epoch,
        )
    }

    fn follow(&mut self) {
        self.topics_version += 1;
        self.run(Groups::follow_topics);
    }

    fn fail_over(&mut self) {
        self.reload();
        self.follow();
    }

    fn replace_log_by_snapshot(&mut self) {
        let mut after = None;
        self.log.clear();
        while let Some((id, records)) = self.groups.snapshot_next(after.as_deref()) {
            self.log.extend(records.iter().map(Record::to_value));
            after = Some(id);
        }
    }
}

#[test]
fn members_are_removed_once_for_each_return_whenever_the_coordinator_loads() {
    for is_classic in [true, false] {
        let mut world = World::new();
        // The old coordinator stores none, some or all of its records.
        for stored in [0, 1, usize::MAX] {
            let (id, epoch) = world.add_member(is_classic);
            world.fail_over();
            world.replace_log_by_snapshot();
            world.fail_over();
            assert_eq!(world.commit_as(&id, epoch, 0), Ok(()));
            let before = world.log.len();
            if is_classic {
                // The group waits for this one to join.
                world.join(5, &join(""));
            }
            world.last_return += 1;
            world.follow();
            world.log.truncate(before.saturating_add(stored));
            world.fail_over();
            assert_eq!(world.commit_as(&id, epoch, 0), Err(E::UnknownMemberId));
        }
    }
}

#[test]
fn a_commit_from_the_other_topic_is_refused_and_removes_its_member() {
    for is_classic in [true, false] {
        let mut world = World::new();
        world.commit(&commit("t", 0, 100)).unwrap();
        world.last_return = 1;
        world.follow();
        let mut stale = commit("t", 0, 500);
        stale.topics[0].partitions[0].committed_leader_epoch = OTHER_EPOCH;
        assert_eq!(world.commit(&stale), Err(E::UnknownMemberId));
        let (id, epoch) = world.add_member(is_classic);
        let stale = stale
            .with_member_id(wire(&id))
            .with_generation_id_or_member_epoch(epoch);
        assert_eq!(world.commit(&stale), Err(E::UnknownMemberId));
        assert_eq!(world.state(), "Empty");
        assert_eq!(world.offsets(), [100]);
    }
}
