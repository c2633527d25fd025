//! Repair, drains and moves on disks that have little room. Broker 0 leads, and holds every segment.

mod batches;

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use sq_meta::{BrokerId, MemberState, Operation, SealedSegment};
use sq_sim::{Clock, FileSystem, SystemClock};

use crate::model::messages::{Call, ReplicaError};
use crate::model::segment::SegmentKey;
use crate::model::usage::Shortfall;
use crate::replicator::tests::cluster::{TestCluster, id, pass};

const SEGMENT_BYTES: usize = 100_000;

/// `brokers` with `segments` sealed segments of factor 3, and without balancing.
async fn filled(brokers: usize, segments: usize, segment_bytes: usize) -> TestCluster {
    let cluster = TestCluster::start(&vec![0; brokers], &[0, 1, 2], segment_bytes as u64).await;
    propose(&cluster, Operation::PauseBalancing(true)).await;
    for _ in 0..segments {
        cluster.append(segment_bytes, 0).await.unwrap();
        SystemClock.sleep(Duration::from_millis(50)).await;
    }
    cluster.append(1, 0).await.unwrap();
    pass(2).await;
    cluster
}

async fn propose(cluster: &TestCluster, operation: Operation) {
    cluster.world.node(0).propose(operation).await.unwrap();
}

async fn drain(cluster: &TestCluster, broker: u32) {
    let operation = Operation::SetMemberState {
        broker: BrokerId(broker),
        state: MemberState::Draining,
        force: false,
    };
    propose(cluster, operation).await;
}

/// The sealed segments that all these brokers hold.
fn held_by(cluster: &TestCluster, brokers: &[u32]) -> Vec<SealedSegment> {
    let state = cluster.world.node(0).state();
    let all = state.partition(id()).unwrap().sealed.iter();
    let is_held = |s: &&SealedSegment| {
        let replicas = &s.segment.replicas;
        s.base < s.end && brokers.iter().all(|b| replicas.contains(BrokerId(*b)))
    };
    all.filter(is_held).cloned().collect()
}

/// Sizes the disk so that `percent` of it is free, and `bytes` besides.
async fn set_free(cluster: &mut TestCluster, host: usize, percent: u64, bytes: u64) {
    let disk = cluster.world.disk(host).await;
    disk.set_free_space(Some(0));
    let (used, _) = disk.disk_space(Path::new("/")).await.unwrap().unwrap();
    disk.set_free_space(Some((used * percent + bytes * 100) / (100 - percent)));
}

async fn free_percent(cluster: &mut TestCluster, host: usize) -> u64 {
    let disk = cluster.world.disk(host).await;
    let (total, free) = disk.disk_space(Path::new("/")).await.unwrap().unwrap();
    free * 100 / total
}

/// Repair used to fill the surviving disks, and producers were refused.
#[tokio::test(start_paused = true)]
async fn repair_leaves_room_for_writes_and_resumes_after_a_deletion() {
    let mut cluster = filled(4, 24, SEGMENT_BYTES).await;
    let before = held_by(&cluster, &[3]).len();
    cluster.kill(3).await;
    pass(25).await;
    for host in [1, 2] {
        set_free(&mut cluster, host, 15, 290_000).await;
    }
    pass(15).await;
    let left = held_by(&cluster, &[3]).len();
    assert!((4..before).contains(&left), "{left} of {before}");
    for host in 0..3 {
        let shortfall = cluster.replicator(host).shortfall();
        assert_eq!((shortfall.segments, shortfall.last_replicas), (left, 0));
        assert!((shortfall.bytes / SEGMENT_BYTES as u64).abs_diff(left as u64) <= 1);
    }
    for host in [1, 2] {
        assert!(free_percent(&mut cluster, host).await >= 15);
    }
    cluster.append(SEGMENT_BYTES, 0).await.unwrap();

    cluster.leader().await.1.delete_before(16).await.unwrap();
    assert!(!held_by(&cluster, &[3]).is_empty());
    pass(6).await;
    assert_eq!(held_by(&cluster, &[3]), []);
    assert_eq!(cluster.replicator(0).shortfall(), Shortfall::default());
}

#[tokio::test(start_paused = true)]
async fn a_dead_broker_is_drained_at_once_and_around_a_disk_without_room() {
    let mut cluster = filled(5, 20, SEGMENT_BYTES).await;
    cluster.kill(3).await;
    set_free(&mut cluster, 4, 15, 90_000).await;
    pass(3).await;
    // The drain also seals the last segment, which is small enough.
    let large = |cluster| {
        held_by(cluster, &[4])
            .iter()
            .filter(|s| s.base < 20)
            .count()
    };
    let before = large(&cluster);
    drain(&cluster, 3).await;
    pass(4).await;
    let counts = cluster.world.node(0).state().replica_counts();
    assert_eq!(counts.get(&BrokerId(3)), None);
    assert_eq!(large(&cluster), before);
}

#[tokio::test(start_paused = true)]
async fn a_drain_does_not_wait_for_a_failed_write_to_be_forgotten() {
    let cluster = filled(4, 4, 1000).await;
    for host in 0..4 {
        let error = ReplicaError::unavailable("the disk failed");
        (cluster.replicator(host).context).report_failure(BrokerId(1), &error);
    }
    drain(&cluster, 1).await;
    pass(4).await;
    let counts = cluster.world.node(0).state().replica_counts();
    assert_eq!(counts.get(&BrokerId(1)), None);
}

#[tokio::test(start_paused = true)]
async fn a_drain_says_that_it_waits_and_goes_on_when_a_disk_grows() {
    let mut cluster = filled(4, 8, SEGMENT_BYTES).await;
    for host in [1, 2] {
        set_free(&mut cluster, host, 14, 0).await;
    }
    pass(2).await;
    drain(&cluster, 3).await;
    pass(4).await;
    let left = held_by(&cluster, &[3]).len();
    let leaving = cluster.replicator(0).shortfall().leaving;
    assert_eq!(leaving, [(BrokerId(3), left)].into());
    for host in [1, 2] {
        set_free(&mut cluster, host, 60, 0).await;
    }
    pass(4).await;
    assert_eq!(held_by(&cluster, &[3]), []);
}

#[tokio::test(start_paused = true)]
async fn the_last_replicas_get_the_room_that_there_is() {
    let mut cluster = filled(5, 24, SEGMENT_BYTES).await;
    let last = held_by(&cluster, &[3, 4]).len() as u64;
    assert!(last > 0);
    for host in [3, 4] {
        cluster.kill(host).await;
    }
    pass(3).await;
    // If other segments took this room first, the last replicas would leave less than 15% free.
    for host in [1, 2] {
        set_free(&mut cluster, host, 15, 40_000 + last * 102_000).await;
    }
    pass(1).await;
    join_all([3, 4].map(|broker| drain(&cluster, broker))).await;
    pass(5).await;
    assert_eq!(held_by(&cluster, &[3, 4]), []);
    let shortfall = cluster.replicator(0).shortfall();
    assert!(shortfall.segments > 0 && shortfall.last_replicas == 0);
    for host in [1, 2] {
        assert!(free_percent(&mut cluster, host).await >= 15);
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_was_planned_from_a_stale_report_stops_and_frees_its_space() {
    let mut cluster = filled(4, 1, 3_000_000).await;
    let key = SegmentKey::of(id(), &held_by(&cluster, &[1, 2])[0].segment);
    // The balancer itself leaves a segment this large alone.
    propose(&cluster, Operation::PauseBalancing(false)).await;
    pass(1).await;
    for (room, is_moved) in [(2_900_000, false), (3_100_000, true)] {
        set_free(&mut cluster, 3, 20, room).await;
        let before = free_percent(&mut cluster, 3).await;
        let context = &cluster.replicator(0).context;
        let moved = context.call(BrokerId(3), key, &Call::Replace(2));
        assert_eq!(moved.await.is_ok(), is_moved);
        let least = if is_moved { 20 } else { before - 1 };
        assert!(free_percent(&mut cluster, 3).await >= least);
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_replica_that_has_no_room_goes_to_another_broker() {
    let mut cluster = filled(4, 2, SEGMENT_BYTES).await;
    let first = held_by(&cluster, &[1, 2]).remove(0);
    let store = &cluster.replicator(1).store;
    let key = SegmentKey::of(id(), &first.segment);
    store.remove(key, usize::MAX).await.unwrap();
    store.work().add(id());
    set_free(&mut cluster, 1, 12, 0).await;
    pass(16).await;
    assert_eq!(held_by(&cluster, &[0, 2, 3])[0].base, first.base);
    assert_eq!(cluster.replicator(1).shortfall(), Shortfall::default());
}

#[tokio::test(start_paused = true)]
async fn balancing_begins_as_soon_as_it_is_resumed() {
    let cluster = filled(5, 20, 1000).await;
    assert_eq!(held_by(&cluster, &[0]).len(), 20);
    propose(&cluster, Operation::PauseBalancing(false)).await;
    SystemClock.sleep(Duration::from_millis(100)).await;
    assert!(held_by(&cluster, &[0]).len() < 20);
}
