//! Reassignments in the metadata.

use std::collections::BTreeMap;

use sq_meta::codec::{operation, snapshot};
use sq_meta::{
    ArchiveChange, Assignment, AssignmentChange, BrokerId, NewPartition, Operation, PartitionId,
    ReassignmentPlan, Rejection, SegmentId,
};

use crate::operations::run;
use crate::support::{Cluster, replicas, segment};

const CANCEL: &[u32] = &[];

fn assignment(order: &[u32]) -> Option<Assignment> {
    Assignment::in_order(&order.iter().copied().map(BrokerId).collect::<Vec<_>>())
}

fn alter([old_factor, new_factor]: [usize; 2], targets: &[(u32, &[u32])]) -> AssignmentChange {
    AssignmentChange::Alter(ReassignmentPlan {
        targets: targets.iter().map(|(n, to)| (*n, assignment(to))).collect(),
        old_factor,
        new_factor,
        configs: BTreeMap::from([("factor".to_owned(), new_factor.to_string())]),
    })
}

/// Returns the partitions that are being reassigned afterwards.
fn change(cluster: &mut Cluster, change: AssignmentChange) -> Result<Vec<u32>, Rejection> {
    let given = Operation::Reassign(cluster.partition.topic, Box::new(change));
    let bytes = operation::encode(&given);
    assert_eq!(operation::decode(&bytes).as_ref(), Ok(&given));
    assert!((0..bytes.len()).all(|len| operation::decode(&bytes[..len]).is_err()));
    let (before, id) = (cluster.meta.clone(), cluster.partition);
    let (result, after) = (cluster.meta.execute(&given), &cluster.meta);
    assert!(result.is_ok() || *after == before);
    assert_eq!(
        snapshot::decode(&snapshot::encode(after)).as_ref(),
        Ok(after)
    );
    let feed = after.changes_since(before.revision()).unwrap();
    assert!(before.assignment(id) == after.assignment(id) || feed.partitions().any(|p| p == id));
    result.map(|_| after.reassignments().map(|one| one.id.partition).collect())
}

fn pins(cluster: &Cluster) -> [Option<Assignment>; 2] {
    let topic = cluster.partition.topic;
    [0, 1].map(|partition| {
        cluster
            .meta
            .assignment(PartitionId { topic, partition })
            .cloned()
    })
}

/// Adds partition 1, pinned to these brokers.
fn with_pinned(order: &[u32]) -> Cluster {
    let mut cluster = Cluster::new();
    let add = Operation::AddPartitions {
        topic: cluster.partition.topic,
        first_index: 1,
        partitions: vec![NewPartition::empty(BrokerId(order[0]), segment(9, order))],
    };
    let pinned = Operation::AssignedInOrder(vec![assignment(order).unwrap()], Box::new(add));
    run(&mut cluster, &pinned).unwrap();
    cluster
}

#[test]
fn a_reassignment_finishes_only_when_every_segment_is_on_the_target() {
    let cluster = &mut Cluster::new();
    let partition = cluster.partition;
    let archive = |cluster: &mut Cluster, segment| {
        let (epoch, change) = (0, ArchiveChange::Begin { start: 0, segment });
        run(
            cluster,
            &Operation::Archive {
                partition,
                epoch,
                change,
            },
        )
        .unwrap();
    };
    assert_eq!(change(cluster, alter([2, 2], &[(0, &[1, 0])])), Ok(vec![]));
    assert_eq!(change(cluster, alter([2, 2], &[(0, &[2, 0])])), Ok(vec![0]));
    cluster.must(&cluster.prepare(2, &[0, 2]));
    cluster.must(&cluster.seal(5, 2));
    assert_eq!(change(cluster, AssignmentChange::Finish), Ok(vec![0]));
    let copied = Operation::SetReplicas {
        partition,
        segment: SegmentId(1),
        expected: replicas(&[0, 1]),
        replicas: replicas(&[0, 2]),
    };
    run(cluster, &copied).unwrap();
    archive(cluster, Some(segment(7, &[0, 1])));
    assert_eq!(change(cluster, AssignmentChange::Finish), Ok(vec![0]));
    archive(cluster, None);
    cluster.must(&cluster.prepare(3, &[0, 1]));
    assert_eq!(change(cluster, AssignmentChange::Finish), Ok(vec![0]));
    cluster.must(&cluster.abandon(3));
    assert_eq!(change(cluster, AssignmentChange::Finish), Ok(vec![]));
    assert_eq!(pins(cluster)[0], assignment(&[2, 0]));
}

#[test]
fn a_cancellation_restores_what_came_before_the_first_target() {
    let cluster = &mut with_pinned(&[3, 2]);
    for to in [[1, 2], [0, 3]] {
        assert_eq!(
            change(cluster, alter([2, 2], &[(0, &to), (1, &to)])),
            Ok(vec![0, 1])
        );
    }
    assert_eq!(change(cluster, alter([2, 2], &[(0, CANCEL)])), Ok(vec![1]));
    assert_eq!(
        change(cluster, alter([2, 2], &[(0, CANCEL)])),
        Err(Rejection::Conflict)
    );
    assert_eq!(change(cluster, alter([2, 2], &[(1, CANCEL)])), Ok(vec![]));
    assert_eq!(pins(cluster)[0], assignment(&[0, 1]));
    // The temporary assignment does not become the previous one of another reassignment.
    change(cluster, alter([2, 2], &[(0, &[1, 2])])).unwrap();
    assert_eq!(
        change(cluster, AssignmentChange::Returned([0].into())),
        Ok(vec![0])
    );
    change(cluster, alter([2, 2], &[(0, CANCEL)])).unwrap();
    change(cluster, AssignmentChange::Returned([0, 1].into())).unwrap();
    assert_eq!(pins(cluster), [None, assignment(&[3, 2])]);
    change(cluster, AssignmentChange::Unpin([1, 5].into())).unwrap();
    assert_eq!(pins(cluster), [None, None]);
}

#[test]
fn a_change_of_the_factor_covers_the_whole_topic() {
    let (cluster, to) = (&mut with_pinned(&[0, 3, 2]), &[0, 3, 2]);
    let (topic, conflict) = (cluster.partition.topic, Err(Rejection::Conflict));
    assert_eq!(change(cluster, alter([2, 3], &[(0, to)])), conflict);
    assert_eq!(
        change(cluster, alter([2, 3], &[(0, to), (1, &[0, 1, 9])])),
        conflict
    );
    let raise = alter([2, 3], &[(0, to), (1, to)]);
    // Partition 1 has arrived, and waits for the other.
    assert_eq!(change(cluster, raise.clone()), Ok(vec![0, 1]));
    assert_eq!(change(cluster, alter([3, 2], &[(0, CANCEL)])), conflict);
    let both = [(0, CANCEL), (1, CANCEL)];
    assert_eq!(change(cluster, alter([3, 3], &both)), conflict);
    assert_eq!(change(cluster, alter([3, 2], &both)), Ok(vec![]));
    assert_eq!(cluster.meta.topic(topic).unwrap().configs["factor"], "2");
    change(cluster, raise).unwrap();
    cluster.must(&Operation::DeleteTopic { topic });
    assert_eq!(cluster.meta.former_factor(topic), None);
}

#[test]
fn only_an_order_or_a_reassignment_needs_snapshot_version_13() {
    assert_eq!(snapshot::encode(&with_pinned(&[3, 0, 2]).meta)[5], 6);
    let (cluster, to) = (&mut with_pinned(&[0, 3, 2]), &[1, 3, 2]);
    assert_eq!(snapshot::encode(&cluster.meta)[5], 13);
    change(cluster, alter([2, 3], &[(0, to), (1, to)])).unwrap();
    let bytes = snapshot::encode(&cluster.meta);
    for at in 0..bytes.len() - 4 {
        assert!(snapshot::decode(&bytes[..at]).is_err());
        let mut flipped = bytes[..bytes.len() - 4].to_vec();
        flipped[at] ^= 1;
        flipped.extend(crc32fast::hash(&flipped).to_be_bytes());
        if let Ok(state) = snapshot::decode(&flipped) {
            assert_eq!(snapshot::encode(&state), flipped, "byte {at}");
        }
    }
}
