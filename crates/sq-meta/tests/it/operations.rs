//! Operations on topics, replicas and members. Each one is also retried, encoded and snapshotted.

use std::collections::BTreeMap;

use sq_meta::codec::{operation, snapshot};
use sq_meta::{
    BrokerId, MAX_BATCH_DEPTH, MemberState, NewPartition, Operation, Outcome, Rejection, SegmentId,
};
use uuid::Uuid;

use crate::support::{Cluster, broker, check_feed, ends, replicas, segment};

pub(crate) fn run(cluster: &mut Cluster, given: &Operation) -> Result<Outcome, Rejection> {
    let bytes = operation::encode(given);
    assert_eq!(&operation::decode(&bytes).unwrap(), given);
    assert!((0..bytes.len()).all(|len| operation::decode(&bytes[..len]).is_err()));
    let before = cluster.meta.clone();
    let result = cluster.meta.execute(given);
    assert!(result.is_ok() || cluster.meta == before);
    check_feed(&before, &cluster.meta);
    let mut restored = snapshot::decode(&snapshot::encode(&cluster.meta)).unwrap();
    assert_eq!(restored.execute(given).is_ok(), result.is_ok());
    assert_eq!(restored, cluster.meta, "a retry changes nothing");
    result
}

#[test]
fn topic_changes_in_a_batch_are_independent() {
    let mut cluster = Cluster::new();
    let topic = cluster.partition.topic;
    let add = |id| Operation::AddPartitions {
        topic,
        first_index: 1,
        partitions: vec![NewPartition::empty(BrokerId(2), segment(id, &[2]))],
    };
    let batch = Operation::Batch(vec![
        add(2),
        add(2),
        add(3),
        Operation::SetTopicConfigs {
            topic,
            configs: BTreeMap::new(),
        },
    ]);
    let lost = Err(Rejection::PartitionCount {
        expected: 1,
        current: 2,
    });
    assert_eq!(
        run(&mut cluster, &batch),
        Ok(Outcome::Batch(vec![
            Ok(Outcome::Done),
            Ok(Outcome::Done),
            lost,
            Ok(Outcome::Done)
        ]))
    );
    assert!(cluster.meta.topic(topic).unwrap().configs.is_empty());
    let nested = (0..MAX_BATCH_DEPTH).fold(batch, |inner, _| Operation::Batch(vec![inner]));
    assert!(
        !nested.fits_depth(MAX_BATCH_DEPTH)
            && operation::decode(&operation::encode(&nested)).is_err()
    );
}

#[test]
fn a_late_begin_failover_does_not_depose_the_new_leader() {
    let mut cluster = Cluster::new();
    let partition = cluster.partition;
    cluster.must(&cluster.prepare(2, &[0, 2]));
    run(
        &mut cluster,
        &Operation::RaiseEpoch {
            partition,
            epoch: 6,
        },
    )
    .unwrap();
    let begin = |id| Operation::BeginFailover {
        partition,
        expected_epoch: 6,
        candidate: BrokerId(id),
    };
    run(&mut cluster, &begin(1)).unwrap();
    assert_eq!(
        (cluster.state().leader, cluster.state().elected),
        (BrokerId(1), false)
    );
    let stale = Err(Rejection::Epoch {
        given: 6,
        current: 7,
    });
    assert_eq!(run(&mut cluster, &begin(2)), stale);
    cluster.must(&cluster.elect(1, ends(5), 3, &[1, 2]));
    assert_eq!(run(&mut cluster, &begin(1)), stale);
}

#[test]
fn sealed_segments_change_replicas_and_expire() {
    let mut cluster = Cluster::new();
    let partition = cluster.partition;
    let repair = |to: &[u32]| Operation::SetReplicas {
        partition,
        segment: SegmentId(1),
        expected: replicas(&[0, 1]),
        replicas: replicas(to),
    };
    let expire = Operation::SetLogStart {
        partition,
        epoch: 0,
        log_start: 15,
    };
    assert_eq!(
        run(&mut cluster, &repair(&[2])),
        Err(Rejection::NotSealed(SegmentId(1)))
    );
    run(&mut cluster, &expire).unwrap();
    cluster.must(&cluster.prepare(2, &[0, 2]));
    cluster.must(&cluster.seal(10, 2));
    run(&mut cluster, &repair(&[2, 3])).unwrap();
    assert!(matches!(
        run(&mut cluster, &repair(&[3])),
        Err(Rejection::ReplicasChanged { .. })
    ));
    run(&mut cluster, &expire).unwrap();
    assert_eq!(
        (cluster.chain(), cluster.state().log_start),
        (vec![(2, 10, None)], 15)
    );
}

#[test]
fn listeners_survive_snapshots_and_registration() {
    let mut cluster = Cluster::new();
    let register = Operation::RegisterMember {
        broker: broker(0),
        directory: Uuid::from_u128(1),
        peer_address: "a:1".into(),
    };
    let set = |address: &str| Operation::SetListeners {
        broker: BrokerId(0),
        listeners: [("SSL".into(), address.into())].into(),
    };
    run(&mut cluster, &set("a:2")).unwrap_err();
    run(&mut cluster, &register).unwrap();
    run(&mut cluster, &set("a:2")).unwrap();
    run(&mut cluster, &set("")).unwrap_err();
    run(&mut cluster, &register).unwrap();
    assert_eq!(
        cluster.meta.member(BrokerId(0)).unwrap().listeners["SSL"],
        "a:2"
    );
}

#[test]
fn member_ids_are_bound_to_a_directory_and_never_reused() {
    let mut cluster = Cluster::new();
    let add = |n| Operation::AddMember {
        directory: Uuid::from_u128(n),
        peer_address: "a:1".into(),
    };
    let register = |id, n| Operation::RegisterMember {
        broker: broker(id),
        directory: Uuid::from_u128(n),
        peer_address: "a:1".into(),
    };
    let remove = |id| Operation::SetMemberState {
        broker: BrokerId(id),
        state: MemberState::Removed,
        force: false,
    };
    let four = BrokerId(4);
    run(&mut cluster, &register(0, 1)).unwrap();
    assert_eq!(
        run(&mut cluster, &remove(0)),
        Err(Rejection::LastMember(BrokerId(0)))
    );
    assert_eq!(run(&mut cluster, &add(2)), Ok(Outcome::MemberAdded(four)));
    assert_eq!(
        run(&mut cluster, &register(4, 3)),
        Err(Rejection::DirectoryMismatch(four))
    );
    run(&mut cluster, &register(4, 2)).unwrap();
    assert!(matches!(
        run(&mut cluster, &remove(0)),
        Err(Rejection::MemberNotEmpty { segments: 1, .. })
    ));
    cluster.must(&Operation::DeleteTopic {
        topic: cluster.partition.topic,
    });
    run(&mut cluster, &remove(4)).unwrap();
    assert!(
        !cluster
            .meta
            .deleted()
            .next()
            .unwrap()
            .1
            .holders
            .contains(&four)
    );
    assert_eq!(
        run(&mut cluster, &register(4, 2)),
        Err(Rejection::MemberRemoved(four))
    );
    assert_eq!(
        run(&mut cluster, &add(3)),
        Ok(Outcome::MemberAdded(BrokerId(5)))
    );
}
