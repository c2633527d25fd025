use super::*;

/// Sends a full heartbeat, and returns the number of assigned partitions.
fn share(w: &mut World, request: &Beat, epoch: i32) -> usize {
    let response = w.beat(&request.clone().with_member_epoch(epoch)).unwrap();
    assert!(w.groups.bytes() <= w.config.memory_bytes);
    assigned(&response).unwrap().len()
}

#[test]
fn a_subscription_whose_partitions_do_not_fit_is_refused() {
    let mut w = World::new();
    w.config.memory_bytes = 20_000;
    w.create_topic("wide", 500);
    for request in [subscribe("a", &["wide"]), matching("a", "w.*")] {
        assert_eq!(
            (w.beat(&request), w.state()),
            (Err(E::GroupMaxSizeReached), "Dead")
        );
    }
    w.beat(&subscribe("a", &["t"])).unwrap();
    let wider = subscribe("a", &["t", "wide"]).with_member_epoch(1);
    assert_eq!(w.beat(&wider), Err(E::GroupMaxSizeReached));
}

#[test]
fn later_partitions_wait_for_memory_and_running_members_keep_theirs() {
    let mut w = World::new();
    w.config.memory_bytes = 20_000;
    let member = subscribe("a", &["t", "later"]);
    assert_eq!(share(&mut w, &member, 0), 4);
    w.topics[0].partitions = 500;
    w.create_topic("later", 500);
    assert_eq!(share(&mut w, &member, 1), 4);
    w.reload();
    assert_eq!(share(&mut w, &member, 1), 4);
    w.config.memory_bytes = 60_000;
    assert_eq!(share(&mut w, &member, 1), 500);
    w.config.memory_bytes = 120_000;
    assert_eq!(share(&mut w, &member, 2), 1_000);
}

#[test]
fn a_group_rebalances_when_memory_is_full() {
    let mut w = World::new();
    w.create_topic("wide", 500);
    let [a, b] = ["a", "b"].map(|id| subscribe(id, &["wide"]));
    w.beat(&a).unwrap();
    w.beat(&b).unwrap();
    w.config.memory_bytes = w.groups.bytes();
    w.topics[2].partitions = 1_000;
    w.topics_version += 1;
    assert_eq!((share(&mut w, &a, 1), share(&mut w, &b, 2)), (250, 250));
    w.beat(&beat("a", -1)).unwrap();
    assert_eq!(share(&mut w, &b, 2), 500);
}

#[test]
fn partitions_count_until_they_are_revoked() {
    let mut w = World::new();
    let wide = w.create_topic("wide", 500);
    w.beat(&subscribe("a", &["wide"])).unwrap();
    let none = subscribe("a", &[]).with_member_epoch(1);
    w.beat(&owning(none.clone(), &[(wide, 0)])).unwrap();
    let revoking = w.groups.bytes();
    w.reload();
    assert_eq!(w.groups.bytes(), revoking);
    w.beat(&none).unwrap();
    assert_eq!(revoking - w.groups.bytes(), 500 * 96);
}

#[test]
fn matched_topics_count_and_wait_for_memory() {
    let mut w = World::new();
    let member = matching("a", "v");
    w.beat(&member).unwrap();
    w.config.memory_bytes = w.groups.bytes();
    w.create_topic("v", 1);
    for _ in 0..2 {
        assert_eq!(share(&mut w, &member, 1), 0);
        w.finish_match_jobs();
    }
    w.beat(&beat("a", 1)).unwrap();
    assert!(w.match_jobs.is_empty());
    w.config.memory_bytes += 32 + 96;
    w.beat(&beat("a", 1)).unwrap();
    w.finish_match_jobs();
    assert_eq!(share(&mut w, &member, 1), 1);
    assert_eq!(w.groups.bytes(), w.config.memory_bytes);
}

#[test]
fn admitted_members_rebalance_and_commit_when_memory_is_full() {
    let mut w = World::new();
    let [first] = w.joined([join("")]);
    (w.config.memory_bytes, w.finishing_bytes) = (w.groups.bytes(), 10_000);
    assert_eq!(
        w.join_now(3, &join("")).error_code,
        E::GroupMaxSizeReached.code()
    );
    let larger = join(&first.member_id).with_protocols(protocols(&["range", "sticky"]));
    let [member] = w.stable([larger]);
    assert_eq!(
        w.commit_as(&member.member_id, member.generation_id, 0),
        Ok(())
    );
    let other = commit("t", 0, 1).with_group_id(wire("other").into());
    assert_eq!(w.commit(&other), Err(E::InvalidCommitOffsetSize));
}
