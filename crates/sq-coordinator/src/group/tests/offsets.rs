use kafka_protocol::messages::OffsetDeleteRequest;
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};

use super::*;

/// A group with offsets for `t` and `u` and a member that subscribes to `t`.
fn consuming() -> (World, JoinGroupResponse) {
    let mut w = World::new();
    w.config.offsets_retention_ms = 2_000;
    w.commit(&commit("t", 0, 1)).unwrap();
    w.commit(&commit("u", 0, 2)).unwrap();
    let [member] = w.stable([join("")]);
    (w, member)
}

#[test]
fn retention_of_subscribed_topics_starts_when_the_group_is_empty() {
    let (mut w, member) = consuming();
    w.pass(9_000);
    w.leave(&member.member_id, None).unwrap();
    w.pass(1_999);
    w.reload();
    assert_eq!(w.offsets(), [1]);
    w.pass(2_000);
    w.reload();
    assert_eq!((w.state(), w.groups.bytes()), ("Dead", 0));
}

#[test]
fn only_unsubscribed_offsets_and_empty_groups_can_be_deleted() {
    let (mut w, _) = consuming();
    let topic = OffsetDeleteRequestTopic::default()
        .with_partitions(vec![OffsetDeleteRequestPartition::default()]);
    let topics = ["t", "u", "x"].map(|name| topic.clone().with_name(wire(name).into()));
    let request = OffsetDeleteRequest::default()
        .with_group_id(wire("g").into())
        .with_topics(topics.into());
    let topics = w
        .run(|groups, cx| groups.delete_offsets(cx, &request))
        .unwrap();
    let errors: Vec<_> = topics
        .iter()
        .map(|t| E::try_from_code(t.partitions[0].error_code))
        .collect();
    assert_eq!(
        errors,
        [
            Some(E::GroupSubscribedToTopic),
            None,
            Some(E::UnknownTopicOrPartition)
        ]
    );
    assert_eq!(
        w.run(|groups, cx| groups.delete(cx, "g")),
        Err(E::NonEmptyGroup)
    );
    w.reload();
    assert_eq!(w.offsets(), [1]);
}

#[test]
fn deletions_do_not_wait_for_the_timer_of_an_ended_session() {
    let topic = OffsetDeleteRequestTopic::default()
        .with_name(wire("t").into())
        .with_partitions(vec![OffsetDeleteRequestPartition::default()]);
    let request = OffsetDeleteRequest::default()
        .with_group_id(wire("g").into())
        .with_topics(vec![topic]);
    for (elapsed_ms, has_ended) in [(9_999, false), (10_000, true)] {
        let [mut a, mut b] = [(); 2].map(|()| consuming().0);
        a.now_ms += elapsed_ms;
        b.now_ms += elapsed_ms;
        let deleted = a.run(|groups, cx| groups.delete(cx, "g"));
        assert_eq!(deleted.is_ok(), has_ended);
        let topics = b.run(|groups, cx| groups.delete_offsets(cx, &request));
        assert_eq!(topics.unwrap()[0].partitions[0].error_code == 0, has_ended);
    }
}

#[test]
fn a_recreated_topic_has_no_offsets() {
    let (mut w, _) = consuming();
    w.topics[0].id = Uuid::from_u128(9);
    assert_eq!(w.offsets(), [2]);
}

#[test]
fn limits_refuse_growth_but_not_progress() {
    let mut w = World::new();
    let mut long = commit("t", 0, 1);
    long.topics[0].partitions[0].committed_metadata = Some(wire(&"x".repeat(4_097)));
    assert_eq!(w.commit(&long), Err(E::OffsetMetadataTooLarge));
    assert_eq!(
        w.commit(&commit("t", 4, 1)),
        Err(E::UnknownTopicOrPartition)
    );
    w.commit(&commit("t", 0, 1)).unwrap();
    w.config.memory_bytes = w.groups.bytes();
    assert_eq!(
        w.commit(&commit("t", 1, 1)),
        Err(E::InvalidCommitOffsetSize)
    );
    assert_eq!(w.beat(&subscribe("a", &["t"])), Err(E::GroupMaxSizeReached));
    w.commit(&commit("t", 0, 2)).unwrap();
    assert_eq!(w.offsets(), [2]);
}

#[test]
fn the_stored_format_is_fixed_and_damage_causes_no_panic() {
    let (w, _) = consuming();
    assert_eq!(
        w.log[0],
        b"\x01\x0a\x01g\x4a\x13\x0a\x09\x11\x01\0\0\0\0\0\0\0\x1a\x04\x28\x04\x30\x02\x20\x01"
    );
    assert_eq!(
        w.log[1],
        b"\x01\x0a\x01g\x2a\x13\x0a\x09\x11\x01\0\0\0\0\0\0\0\x1a\x06\x08\x02\x10\x01\x48\x01"
    );
    // Up to version 0.1.3, a commit without membership had no mark.
    let unmarked = b"\x01\x0a\x01g\x2a\x11\x0a\x09\x11\x01\0\0\0\0\0\0\0\x1a\x04\x08\x02\x10\x01";
    let offsets = Record::from_value(unmarked).unwrap().offsets;
    assert_eq!(offsets[0].committed.as_ref().unwrap().offset, 1);
    let newest = crate::group::record::NEWEST_VERSION;
    assert!(Record::from_value(&[newest]).is_ok());
    assert!(Record::from_value(&[newest + 1]).is_err());
    for value in w
        .log
        .into_iter()
        .chain([protocols(&["x"])[0].metadata.to_vec()])
    {
        for bit in 0..value.len() * 8 {
            let mut damaged = value.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            crate::fuzz::fuzz_group_parsers(&damaged);
            crate::fuzz::fuzz_group_parsers(&value[..bit / 8]);
        }
    }
}

#[test]
fn a_commit_by_id_does_not_reach_a_topic_that_was_recreated_meanwhile() {
    let (mut w, mut request) = (World::new(), commit("t", 0, 1));
    request.topics[0].topic_id = uuid::Uuid::max();
    assert_eq!(w.commit(&request), Err(E::UnknownTopicOrPartition));
    request.topics[0].topic_id = w.run(|_, cx| cx.topics.named("t").unwrap().id);
    assert_eq!((w.commit(&request), w.offsets()), (Ok(()), vec![1]));
}
