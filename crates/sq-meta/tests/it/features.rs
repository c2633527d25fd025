//! The feature level and the operations that wait for it.

use std::collections::BTreeMap;

use sq_meta::codec::{operation, snapshot};
use sq_meta::{
    BrokerId, Guard, Loss, MAX_BATCH_DEPTH, MemberState, NewPartition, OWNER_KEY, Operation,
    Outcome, Protection, Rejection,
};
use uuid::Uuid;

use crate::operations::run;
use crate::support::{Cluster, broker, new_topic, segment};

/// Brokers 0 to 3 as members, at level 0.
fn members() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.meta = sq_meta::MetaState::default();
    for id in 0..4 {
        let (directory, peer_address) = (Uuid::from_u128(id.into()), format!("peer:{id}"));
        if id > 0 {
            let peer_address = peer_address.clone();
            let add = Operation::AddMember {
                directory,
                peer_address,
            };
            run(&mut cluster, &add).unwrap();
        }
        let register = Operation::RegisterMember {
            broker: broker(id),
            directory,
            peer_address,
        };
        run(&mut cluster, &register).unwrap();
    }
    create(&mut cluster, 1);
    cluster
}

fn create(cluster: &mut Cluster, id: u128) {
    let partitions = vec![NewPartition::empty(BrokerId(0), segment(1, &[0, 1]))];
    let topic = new_topic(id, "orders", partitions);
    cluster.partition.topic = topic.id;
    cluster.must(&Operation::CreateTopic(topic));
}

fn recreate(cluster: &mut Cluster, id: u128) {
    let topic = cluster.partition.topic;
    cluster.must(&Operation::DeleteTopic { topic });
    for broker in (0..4).map(BrokerId) {
        cluster.must(&Operation::ForgetDeleted { topic, broker });
    }
    create(cluster, id);
}

fn raise(cluster: &mut Cluster, level: u32, by: &[u32]) -> Result<Outcome, Rejection> {
    let supported_by = by.iter().copied().map(BrokerId).collect();
    let change = Operation::RaiseFeatureLevel {
        level,
        supported_by,
    };
    run(cluster, &change)
}

fn remove(cluster: &mut Cluster, id: u32) {
    let remove = Operation::SetMemberState {
        broker: BrokerId(id),
        state: MemberState::Removed,
        force: true,
    };
    run(cluster, &remove).unwrap();
}

#[test]
fn the_level_rises_only_with_every_member_and_never_falls() {
    let mut cluster = members();
    assert_eq!(raise(&mut cluster, 1, &[0, 1, 2]), Err(Rejection::Conflict));
    remove(&mut cluster, 3);
    raise(&mut cluster, 1, &[0, 1, 2]).unwrap();
    raise(&mut cluster, 0, &[0, 1, 2]).unwrap();
    assert_eq!(cluster.meta.feature_level(), 1);
}

#[test]
fn level_0_keeps_the_released_epochs_and_snapshot_version() {
    let mut cluster = members();
    cluster.must(&cluster.begin());
    recreate(&mut cluster, 2);
    remove(&mut cluster, 3);
    assert_eq!(cluster.state().epoch, 0);
    assert_eq!(snapshot::encode(&cluster.meta)[4..6], [0, 2]);
}

#[test]
fn a_recreated_topic_starts_above_the_epochs_of_the_deleted_one() {
    let mut cluster = members();
    raise(&mut cluster, 1, &[0, 1, 2, 3]).unwrap();
    cluster.must(&cluster.begin());
    cluster.must(&cluster.begin());
    recreate(&mut cluster, 2);
    assert_eq!((cluster.state().epoch, cluster.state().elected), (3, true));
    run(&mut cluster, &Operation::RaiseFirstEpoch(70)).unwrap();
    let topic = cluster.partition.topic;
    let add = Operation::AddPartitions {
        topic,
        first_index: 1,
        partitions: vec![NewPartition::empty(BrokerId(2), segment(2, &[2]))],
    };
    run(&mut cluster, &add).unwrap();
    assert_eq!(cluster.meta.topic(topic).unwrap().partitions[1].epoch, 70);
}

#[test]
fn a_guard_rejects_an_edit_of_settings_that_have_changed() {
    let mut cluster = members();
    let topic = cluster.partition.topic;
    let expected = cluster.meta.topic(topic).unwrap().configs.clone();
    let guard = Guard::TopicConfigs { topic, expected };
    let set = |key: &str| {
        let configs = BTreeMap::from([(key.to_owned(), "1".to_owned())]);
        guard
            .clone()
            .around(Operation::SetTopicConfigs { topic, configs })
    };
    assert_eq!(cluster.meta.execute(&set("a")), Ok(Outcome::Done));
    assert_eq!(run(&mut cluster, &set("b")), Err(Rejection::Conflict));
    assert!(cluster.meta.topic(topic).unwrap().configs.contains_key("a"));
    let nested = (0..MAX_BATCH_DEPTH).fold(set("c"), |inner, _| guard.clone().around(inner));
    assert!(!nested.fits_depth(MAX_BATCH_DEPTH));
    assert!(operation::decode(&operation::encode(&nested)).is_err());
}

#[test]
fn a_guard_counts_the_partitions_of_an_owner() {
    let mut cluster = members();
    let mut create = |n: u8, owner: Option<&str>, at_most| {
        let partitions = vec![NewPartition::empty(BrokerId(2), segment(n.into(), &[2]))];
        let mut topic = new_topic(n.into(), &format!("t{n}"), partitions);
        let owner = owner.map(str::to_owned);
        let stored = owner.clone().map(|owner| (OWNER_KEY.to_owned(), owner));
        topic.configs.extend(stored);
        let guarded = Guard::Partitions { owner, at_most }.around(Operation::CreateTopic(topic));
        let decoded = operation::decode(&operation::encode(&guarded)).unwrap();
        cluster.meta.execute(&decoded).map(drop)
    };
    assert_eq!(create(10, Some("User:a"), 0), Ok(()));
    assert_eq!(create(11, Some("User:a"), 0), Err(Rejection::Conflict));
    assert_eq!(create(11, Some("User:b"), 0), Ok(()));
    assert_eq!(create(12, None, 2), Err(Rejection::Conflict));
    assert_eq!(create(12, None, 3), Ok(()));
}

#[test]
fn the_cluster_requires_the_protection_that_all_members_have_had() {
    use Protection::{Authentication, Authorization, None};
    let mut cluster = members();
    let report = |cluster: &mut Cluster, id, protection, force| {
        let report = Operation::ReportProtection {
            broker: BrokerId(id),
            protection,
            force,
        };
        run(cluster, &report).map(|_| cluster.meta.required_protection())
    };
    for id in 0..3 {
        assert_eq!(report(&mut cluster, id, Authorization, false), Ok(None));
    }
    assert_eq!(
        report(&mut cluster, 3, Authentication, false),
        Ok(Authentication)
    );
    assert_eq!(
        report(&mut cluster, 0, None, false),
        Err(Rejection::Conflict)
    );
    remove(&mut cluster, 3);
    assert_eq!(
        report(&mut cluster, 0, Authentication, false),
        Err(Rejection::Conflict)
    );
    assert_eq!(report(&mut cluster, 0, None, true), Ok(None));
    assert_eq!(report(&mut cluster, 1, None, false), Ok(None));
}

#[test]
fn level_3_drops_empty_segments_old_and_new() {
    let mut cluster = members();
    let roll = |cluster: &mut Cluster, end, successor| {
        cluster.must(&cluster.prepare(successor, &[0, 1]));
        let seal = cluster.seal(end, successor);
        run(cluster, &seal).unwrap();
    };
    for (end, successor) in [(0, 2), (5, 3), (5, 4), (9, 5)] {
        roll(&mut cluster, end, successor);
    }
    assert_eq!(cluster.chain().len(), 5);
    raise(&mut cluster, 3, &[0, 1, 2, 3]).unwrap();
    roll(&mut cluster, 9, 6);
    assert_eq!(
        cluster.chain(),
        [(2, 0, Some(5)), (4, 5, Some(9)), (6, 9, None)]
    );
    assert_eq!(snapshot::encode(&cluster.meta)[4..6], [0, 6]);
}

#[test]
fn an_assignment_is_kept_only_with_its_partition() {
    let mut cluster = members();
    let topic = cluster.partition.topic;
    let add = |id, on: &[u32]| {
        let add = Operation::AddPartitions {
            topic,
            first_index: 1,
            partitions: vec![NewPartition::empty(BrokerId(2), segment(id, on))],
        };
        Operation::Assigned(Box::new(add))
    };
    run(&mut cluster, &add(7, &[2, 3])).unwrap();
    run(&mut cluster, &add(8, &[1, 2])).unwrap_err();
    run(&mut cluster, &Operation::PauseBalancing(true)).unwrap();
    assert!(cluster.meta.is_balancing_paused());
    let assigned = |cluster: &Cluster, partition| {
        let assignment = cluster
            .meta
            .assignment(sq_meta::PartitionId { topic, partition });
        assignment.map(|a| (a.leader, a.replicas.clone()))
    };
    let expected = Some((BrokerId(2), segment(0, &[2, 3]).replicas));
    assert_eq!(
        (assigned(&cluster, 0), assigned(&cluster, 1)),
        (None, expected)
    );
    remove(&mut cluster, 2);
    assert!(assigned(&cluster, 1).is_some());
    remove(&mut cluster, 3);
    assert_eq!(assigned(&cluster, 1), None);
    // The state is valid only if the deletion took the assignment with it.
    recreate(&mut cluster, 2);
    cluster.meta.validate().unwrap();
}

#[test]
fn a_progress_mark_counts_once_and_keeps_the_revision() {
    let (mut state, broker) = (members().meta, BrokerId(2));
    let revision = state.revision();
    for stored in [0, 0, 1, 7] {
        let mark = Operation::MarkProgress { broker, stored };
        assert_eq!(operation::decode(&operation::encode(&mark)).unwrap(), mark);
        state.execute(&mark).unwrap();
    }
    assert_eq!(
        (state.lineage().marks_of(broker), state.revision()),
        (2, revision)
    );
    assert_eq!(snapshot::decode(&snapshot::encode(&state)).unwrap(), state);
}

#[test]
fn a_recovery_skips_every_counter_and_nominates_a_survivor() {
    let mut cluster = members();
    let (source, lost) = (BrokerId(3), [0, 2].map(BrokerId).into());
    let once = cluster.meta.recovered(source, &lost, 5).unwrap();
    let twice = once.recovered(source, &lost, 5).unwrap();
    assert_eq!(snapshot::decode(&snapshot::encode(&twice)).unwrap(), twice);
    assert_eq!(once.next_producer_id(), 5000);
    assert!(twice.next_producer_id() > 1 << 40);
    let is_lost = [0, 1, 2, 3, 4, 203, 204].map(|id| twice.lineage().is_lost(BrokerId(id)));
    assert_eq!(is_lost, [true, false, true, false, true, true, false]);

    cluster.meta = twice;
    let chain = cluster.state();
    assert_eq!(
        (chain.epoch, chain.elected, chain.leader),
        (2 << 20, false, BrokerId(1))
    );
    let add = Operation::AddMember {
        directory: Uuid::from_u128(9),
        peer_address: "peer:9".into(),
    };
    assert_eq!(
        run(&mut cluster, &add),
        Ok(Outcome::MemberAdded(BrokerId(204)))
    );
    run(
        &mut cluster,
        &Operation::RaiseFirstEpoch(i32::MAX.unsigned_abs()),
    )
    .unwrap();
    assert!(cluster.meta.recovered(source, &lost, 5).is_err());
}

#[test]
fn losses_are_bounded_and_go_with_their_topic() {
    let mut cluster = members();
    let id = cluster.partition;
    let record = |offsets, time_ms| Operation::RecordLoss(id, Loss { offsets, time_ms });
    for start in 0..20 {
        run(&mut cluster, &record(start * 10..start * 10 + 3, 1)).unwrap();
        // A second attempt at the same recovery.
        run(&mut cluster, &record(start * 10..start * 10 + 5, 2)).unwrap();
    }
    let kept = cluster.meta.losses().map(|(_, loss)| loss.offsets.clone());
    assert!(kept.eq((4..20).map(|start| start * 10..start * 10 + 5)));
    let stored = snapshot::encode(&cluster.meta);
    assert_eq!(snapshot::decode(&stored).unwrap(), cluster.meta);
    recreate(&mut cluster, 2);
    run(&mut cluster, &record(0..1, 3)).unwrap_err();
    assert_eq!(cluster.meta.losses().count(), 0);
}

#[test]
fn cuts_follow_their_steps_and_remember_what_was_uploaded() {
    use sq_meta::CutChange::{Announce, Begin, Complete, Include};
    use sq_meta::TierChange;

    let mut cluster = members();
    let id = cluster.partition;
    let epoch = cluster.meta.partition(id).unwrap().epoch;
    let begin = |number| Begin { number, time_ms: 7 };
    // Each change, then the last cut that has begun, and the complete one with its end.
    let steps = [
        (begin(5), 0, None),
        (Announce(5), 0, None),
        (Complete(5), 0, None),
        (begin(5), 5, None),
        (Announce(6), 5, None),
        (Complete(5), 5, Some((5, 4))),
        (Announce(5), 5, Some((5, 4))),
        (begin(5), 5, Some((5, 4))),
        (Announce(9), 5, Some((5, 4))),
        (begin(9), 9, Some((5, 4))),
        (Complete(5), 9, Some((5, 4))),
        (Include(id.topic), 9, Some((5, 12))),
        (Complete(9), 9, Some((9, 12))),
    ];
    for (end, (change, last, complete)) in (1..).zip(steps) {
        let (partition, trim) = (id, TierChange::Trim(end));
        run(
            &mut cluster,
            &Operation::Tier {
                partition,
                epoch,
                change: trim,
            },
        )
        .unwrap();
        run(&mut cluster, &Operation::Cut(change)).unwrap();
        let cuts = cluster.meta.cuts();
        let found = cuts.complete.as_ref().map(|cut| (cut.number, cut.end(id)));
        assert_eq!((cuts.last_number(), found), (last, complete), "step {end}");
        let stored = snapshot::encode(&cluster.meta);
        assert_eq!(snapshot::decode(&stored).unwrap(), cluster.meta);
    }
}
