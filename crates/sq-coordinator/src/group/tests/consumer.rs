use super::*;

/// `a` is in epoch 1 and has been told to revoke partitions 2 and 3 for `b`.
fn revoking() -> World {
    let mut w = World::new();
    assert_eq!(
        assigned(&w.beat(&subscribe("a", &["t"])).unwrap()).unwrap(),
        ALL
    );
    assert_eq!(
        assigned(&w.beat(&subscribe("b", &["t"])).unwrap()).unwrap(),
        []
    );
    assert_eq!(assigned(&w.beat(&beat("a", 1)).unwrap()).unwrap(), ALL[..2]);
    w
}

#[test]
fn the_assignment_is_sent_when_it_changes_or_the_request_is_full() {
    let mut w = revoking();
    assert_eq!(w.beat(&beat("b", 2)).unwrap().assignment, None);
    let acknowledged = w.beat(&owning(beat("a", 1), &ALL[..2])).unwrap();
    assert_eq!(
        (acknowledged.member_epoch, acknowledged.assignment),
        (2, None)
    );
    assert_eq!(assigned(&w.beat(&beat("b", 2)).unwrap()).unwrap(), ALL[2..]);
    let records = w.log.len();
    let retry = owning(subscribe("a", &["t"]).with_member_epoch(1), &ALL[..2]);
    assert_eq!(assigned(&w.beat(&retry).unwrap()).unwrap(), ALL[..2]);
    assert_eq!(
        w.beat(&owning(beat("a", 1), &ALL)),
        Err(E::FencedMemberEpoch)
    );
    assert_eq!((w.state(), w.log.len()), ("Stable", records));
}

#[test]
fn an_assignment_is_repeated_until_the_member_reports_it() {
    let sent = |w: &mut World, request: Beat| assigned(&w.beat(&request).unwrap());
    for reloads in [false, true] {
        let mut w = revoking();
        let mut check = |id, epoch, partitions: &[TopicPartition]| {
            assert_eq!(sent(&mut w, beat(id, epoch)).unwrap(), partitions);
            if reloads {
                w.reload();
            }
            assert_eq!(sent(&mut w, beat(id, epoch)).unwrap(), partitions);
            assert_eq!(sent(&mut w, owning(beat(id, epoch), partitions)), None);
            assert_eq!(sent(&mut w, beat(id, 2)), None);
        };
        check("a", 1, &ALL[..2]);
        check("b", 2, &ALL[2..]);
        let outdated = owning(beat("b", 2), &ALL[3..]);
        assert_eq!(sent(&mut w, outdated).unwrap(), ALL[2..]);
    }
}

#[test]
fn commits_accept_every_epoch_since_the_partition_was_assigned() {
    let mut w = revoking();
    w.beat(&owning(beat("a", 1), &ALL[..2])).unwrap();
    w.beat(&beat("b", 2)).unwrap();
    w.reload();
    assert_eq!(w.commit_as("a", 1, 0), Ok(()));
    assert_eq!(w.commit_as("a", 2, 0), Ok(()));
    for (id, epoch, partition) in [("a", 0, 0), ("a", 3, 0), ("a", 1, 3), ("b", 1, 3)] {
        assert_eq!(w.commit_as(id, epoch, partition), Err(E::StaleMemberEpoch));
    }
}

#[test]
fn a_partition_is_described_as_assigned_until_it_is_revoked() {
    let described = |w: &mut World| {
        let mut group = w
            .run(|groups, cx| groups.describe_consumer(cx, "g"))
            .unwrap();
        let mut topics = group.members.remove(0).assignment.topic_partitions;
        topics.remove(0).partitions
    };
    let mut w = revoking();
    assert_eq!(described(&mut w), [0, 1, 2, 3]);
    w.beat(&owning(beat("a", 1), &ALL[..2])).unwrap();
    assert_eq!(described(&mut w), [0, 1]);
}

#[test]
fn a_member_that_does_not_revoke_is_removed() {
    let mut w = revoking();
    w.pass(29_999);
    w.beat(&owning(beat("a", 1), &ALL)).unwrap();
    w.pass(1);
    assert_eq!(w.beat(&beat("a", 1)), Err(E::UnknownMemberId));
    assert_eq!(assigned(&w.beat(&beat("b", 2)).unwrap()).unwrap(), ALL);
}

#[test]
fn a_static_member_returns_to_its_partitions() {
    let mut w = World::new();
    let fixed = |request: Beat| request.with_instance_id(Some(wire("i")));
    w.beat(&fixed(subscribe("a", &["t"]))).unwrap();
    assert_eq!(
        w.beat(&fixed(subscribe("b", &["t"]))),
        Err(E::UnreleasedInstanceId)
    );
    w.beat(&fixed(beat("a", -2))).unwrap();
    w.reload();
    let back = w.beat(&fixed(subscribe("b", &["t"]))).unwrap();
    assert_eq!((back.member_epoch, assigned(&back)), (1, Some(ALL.into())));
    assert_eq!(w.beat(&fixed(beat("a", 1))), Err(E::FencedInstanceId));
}

#[test]
fn invalid_heartbeats_create_no_group() {
    let mut w = World::new();
    let valid = || subscribe("a", &["t"]);
    for (request, error) in [
        (beat("a", 0), E::InvalidRequest),
        (beat("a", -2), E::InvalidRequest),
        (beat("a", 1), E::GroupIdNotFound),
        (subscribe("", &["t"]), E::InvalidRequest),
        (
            valid().with_server_assignor(Some(wire("x"))),
            E::UnsupportedAssignor,
        ),
        (
            valid().with_subscribed_topic_regex(Some(wire("a)(b"))),
            E::InvalidRegularExpression,
        ),
    ] {
        assert_eq!((w.beat(&request), w.state()), (Err(error), "Dead"));
    }
}

#[test]
fn an_empty_group_changes_protocol_and_keeps_its_offsets() {
    let mut w = World::new();
    w.commit(&commit("t", 0, 7)).unwrap();
    w.beat(&subscribe("a", &["t"])).unwrap();
    w.beat(&beat("a", -1)).unwrap();
    w.stable([join("")]);
    w.reload();
    assert_eq!(w.groups.describe_classic("g").unwrap().members.len(), 1);
    assert_eq!(w.offsets(), [7]);
}
