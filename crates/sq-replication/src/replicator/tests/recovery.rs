//! Recovery when only one of the two open segments is lost.

use sq_meta::{BrokerId, MemberState, NewSegment, Operation, ReplicaSet, SegmentId};

use super::cluster::{TestCluster, id, pass};
use crate::Entry;
use crate::model::messages::{Append, Call};
use crate::model::recovery::SKIPPED_OFFSETS;
use crate::model::segment::SegmentKey;

/// Broker 3 leads, and has written offsets 0 and 1 to itself and broker 1. Its successor is on
/// itself and broker 4.
async fn start() -> TestCluster {
    let cluster = TestCluster::start(&[0; 5], &[3, 1], 1 << 20).await;
    for timestamp_ms in [0, 10] {
        cluster.append(1, timestamp_ms).await.unwrap();
    }
    let prepare = Operation::PrepareSegment {
        partition: id(),
        epoch: 0,
        predecessor: SegmentId(1),
        attempt: 0,
        successor: NewSegment {
            id: SegmentId(2),
            replicas: ReplicaSet::new([3, 4].map(BrokerId)).unwrap(),
        },
    };
    cluster.world.node(0).propose(prepare).await.unwrap();
    cluster
}

/// Returns the lost offsets, and the timestamps of the entries, with -1 for a gap.
async fn recover_without(mut cluster: TestCluster, hosts: [u8; 2]) -> (Vec<(u64, u64)>, Vec<i64>) {
    for host in hosts {
        cluster.kill(host.into()).await;
    }
    for host in hosts {
        let operation = Operation::SetMemberState {
            broker: BrokerId(host.into()),
            state: MemberState::Removed,
            force: true,
        };
        cluster.world.node(0).propose(operation).await.unwrap();
    }
    pass(5).await;
    let log = cluster.replicator(0).find_log(id()).unwrap();
    let lost = log.recover(false).await.unwrap().lost;
    assert_eq!(
        cluster.append(1, 99).await.unwrap(),
        lost.last().unwrap().end
    );
    let mut entries: Vec<Entry> = Vec::new();
    while let read = log
        .read(entries.last().map_or(0, Entry::end), 100)
        .await
        .unwrap()
        && !read.is_empty()
    {
        entries.extend(read);
    }
    (
        lost.iter().map(|range| (range.start, range.end)).collect(),
        entries.iter().map(|entry| entry.max_timestamp_ms).collect(),
    )
}

#[tokio::test(start_paused = true)]
async fn the_active_segment_outlives_its_successor() {
    let (lost, timestamps) = recover_without(start().await, [3, 4]).await;
    assert_eq!(lost, [(2, 2 + SKIPPED_OFFSETS)]);
    assert_eq!(timestamps, [0, 10, -1, 99]);
}

#[tokio::test(start_paused = true)]
async fn the_successor_outlives_the_active_segment() {
    let cluster = start().await;
    // The leader has switched, but has not committed the seal.
    let mut entry = Entry::new("record".into(), 1, 20);
    entry.offset = 2;
    let append = Call::Append(Append {
        base: 2,
        high_watermark: 2,
        segment_bytes: 1 << 20,
        entries: vec![entry],
        is_archive: false,
        is_only_copy: false,
        sync_interval_ms: None,
    });
    let (context, key) = (
        &cluster.replicator(3).context,
        SegmentKey::new(id(), 0, SegmentId(2)),
    );
    context.call(BrokerId(4), key, &append).await.unwrap();
    let (lost, timestamps) = recover_without(cluster, [3, 1]).await;
    assert_eq!(lost, [(0, 2), (3, 3 + SKIPPED_OFFSETS)]);
    assert_eq!(timestamps, [-1, 20, -1, 99]);
}
