use super::*;
use crate::group::{GroupSummary, embedded};
use crate::lag::{LogRanges, from_offsets};

/// Partition 0 has 10 records, 1 has 500 after a trimmed start, and the others are empty.
fn logs() -> LogRanges {
    let ranges = [(0, 10), (100, 600), (7, 7), (0, 0)];
    [("t".to_owned(), ranges.map(Some).into())].into()
}

fn summary(world: &mut World) -> GroupSummary {
    world.run(|groups, cx| groups.summarize(cx, None)).remove(0)
}

fn lag(world: &mut World) -> Option<(u64, u64)> {
    lag_in(world, &logs())
}

fn lag_in(world: &mut World, logs: &LogRanges) -> Option<(u64, u64)> {
    let totals = from_offsets(&[summary(world)], logs)[0].totals();
    totals.lag.zip(totals.uncommitted)
}

/// Follows a member that owns all of `t`, commits partition 0, and leaves without committing 1.
fn check_stuck_member(mut world: World, id: &str, epoch: i32) {
    assert_eq!(lag(&mut world), Some((510, 510)));
    assert_eq!(world.run(|groups, cx| groups.ids_reading(cx, "t")), ["g"]);
    assert!(
        world
            .run(|groups, cx| groups.ids_reading(cx, "u"))
            .is_empty()
    );
    let request = commit("t", 0, 10)
        .with_member_id(wire(id))
        .with_generation_id_or_member_epoch(epoch);
    world.commit(&request).unwrap();
    assert_eq!(lag(&mut world), Some((500, 500)));
    let group = summary(&mut world);
    let owners = group.partitions("t", 4);
    let owners =
        owners.map(|(partition, _)| &*group.members[group.owner("t", partition).unwrap()][0]);
    assert_eq!(owners.collect::<Vec<_>>(), [id; 4]);

    world.pass(60_000);
    world.reload();
    assert_eq!(world.state(), "Empty");
    assert_eq!(lag(&mut world), Some((500, 500)));
    assert_eq!(summary(&mut world).owner("t", 1), None);
    world.commit(&commit("t", 1, 101)).unwrap();
    assert_eq!(lag(&mut world), Some((499, 0)));
}

#[test]
fn a_classic_member_that_is_stuck_on_the_first_record_has_lag() {
    let mut world = World::new();
    let [joined] = world.joined([join("")]);
    assert_eq!(lag(&mut world), None);
    let topics = [("t", vec![3, 1, 0, 2, 1, 4, -1]), ("gone", vec![0])];
    let assignment = SyncGroupRequestAssignment::default()
        .with_member_id(joined.member_id.clone())
        .with_assignment(embedded::assignment(&topics));
    let request = SyncGroupRequest::default()
        .with_group_id(wire("g").into())
        .with_member_id(joined.member_id.clone())
        .with_generation_id(joined.generation_id)
        .with_assignments(vec![assignment]);
    world.run(|groups, cx| groups.sync(cx, 99, &request));
    check_stuck_member(world, &joined.member_id, joined.generation_id);
}

#[test]
fn a_kip_848_member_that_is_stuck_on_the_first_record_has_lag() {
    let mut world = World::new();
    let joined = world.beat(&subscribe("a", &["t"])).unwrap();
    check_stuck_member(world, "a", joined.member_epoch);
}

#[test]
fn a_group_that_only_stores_offsets_counts_only_those() {
    let mut world = World::new();
    for (committed, expected) in [(3, 500), (150, 450), (700, 0)] {
        world.commit(&commit("t", 1, committed)).unwrap();
        assert_eq!(lag(&mut world), Some((expected, 0)));
    }
}

#[test]
fn lag_is_unknown_while_a_partition_that_counts_is() {
    let mut world = World::new();
    world.commit(&commit("t", 0, 10)).unwrap();
    let mut logs = logs();
    logs.get_mut("t").unwrap()[1] = None;
    assert_eq!(lag_in(&mut world, &logs), Some((0, 0)));
    world.beat(&subscribe("a", &["t"])).unwrap();
    assert_eq!(lag_in(&mut world, &logs), None);
    assert_eq!(summary(&mut world).partitions("t", 0).count(), 4);
}
