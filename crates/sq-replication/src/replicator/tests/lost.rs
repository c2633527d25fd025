//! A segment whose only replica is decommissioned, or moves.

use sq_meta::{BrokerId, MemberState, Operation, ReplicaSet};

use super::cluster::{TestCluster, id, pass};
use crate::model::segment::Location;
use crate::{LogError, ReplicaError};

/// Offset `n` has the timestamp `10 * n`. Offset 1 is on broker 3 alone, which is then killed.
async fn start() -> TestCluster {
    let mut cluster = TestCluster::start(&[0; 4], &[0], 1 << 20).await;
    for (timestamp_ms, next_leader) in [(0, 3), (10, 1), (20, 2)] {
        cluster.append(1, timestamp_ms).await.unwrap();
        cluster.transfer(next_leader).await;
    }
    cluster.kill(3).await;
    cluster
}

async fn decommission(cluster: &TestCluster) {
    let operation = Operation::SetMemberState {
        broker: BrokerId(3),
        state: MemberState::Removed,
        force: true,
    };
    cluster.world.node(0).propose(operation).await.unwrap();
    pass(3).await;
}

#[tokio::test(start_paused = true)]
async fn only_the_lost_offsets_fail_and_only_for_good_once_decommissioned() {
    let cluster = start().await;
    let read = cluster.leader().await.1.read(1, 1).await;
    assert!(matches!(
        read,
        Err(LogError::Replica(ReplicaError::Unavailable(_)))
    ));
    decommission(&cluster).await;
    cluster.transfer(0).await;
    let (_, log) = cluster.leader().await;
    let read = log.read(1, 1).await;
    assert!(
        matches!(&read, Err(LogError::Replica(ReplicaError::Damaged(text))) if text.contains("offsets 1..2 are lost")),
        "{read:?}"
    );
    assert_eq!(log.read(0, 100).await.unwrap().len(), 1);
    assert_eq!(
        log.find_by_timestamp(0, 5).await.unwrap().unwrap().offset,
        2
    );
    assert_eq!(log.find_max_timestamp(0).await.unwrap().unwrap().offset, 2);
    assert_eq!(log.delete_before(2).await.unwrap(), 2);
    assert_eq!(log.read(2, 1).await.unwrap()[0].offset, 2);
}

#[tokio::test(start_paused = true)]
async fn retention_passes_a_lost_segment() {
    let cluster = start().await;
    decommission(&cluster).await;
    assert_eq!(cluster.retain(1).await, 3);
}

#[tokio::test(start_paused = true)]
async fn a_read_follows_a_segment_that_has_moved() {
    let mut cluster = start().await;
    cluster.boot(3).await;
    let sealed = cluster
        .world
        .node(2)
        .state()
        .partition(id())
        .unwrap()
        .sealed
        .clone();
    let before = Location::sealed(
        id(),
        sealed.iter().find(|s| s.base == 1 && s.end == 2).unwrap(),
    );
    assert_eq!(before.replicas, ReplicaSet::of(BrokerId(3)));
    let drain = Operation::SetMemberState {
        broker: BrokerId(3),
        state: MemberState::Draining,
        force: false,
    };
    cluster.world.node(0).propose(drain).await.unwrap();
    pass(60).await;
    cluster.kill(3).await;
    decommission(&cluster).await;
    let entries = cluster.replicator(2).context.read(&before, 1, 1).await;
    assert_eq!(entries.unwrap()[0].offset, 1);
}
