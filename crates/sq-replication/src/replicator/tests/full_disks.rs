//! Three brokers whose disks fill up.

mod copies;

use super::cluster::{TestCluster, pass};
use crate::AppendError;

const RECORD_BYTES: usize = 100_000;

/// Appends until it is refused. Returns the number of acknowledged records.
async fn fill(segment_bytes: u64) -> (TestCluster, u64) {
    let mut cluster = TestCluster::start(&[0; 3], &[0, 1, 2], segment_bytes).await;
    for host in 0..3 {
        let free_bytes = 2_000_000 + 150_000 * host as u64;
        cluster
            .world
            .disk(host)
            .await
            .set_free_space(Some(free_bytes));
    }
    let (mut acknowledged, mut before) = (0, None);
    // The staging log returns its space in each pause.
    while before.replace(acknowledged) != Some(acknowledged) && acknowledged < 30 {
        pass(25).await;
        for _ in 0..30 {
            if let Ok(offset) = cluster.append(RECORD_BYTES, cluster.true_ms()).await {
                acknowledged = offset + 1;
            }
        }
    }
    assert!((5..30).contains(&acknowledged), "{acknowledged}");
    let rolls: usize = cluster.logs().iter().map(|log| log.rolls().len()).sum();
    assert!(rolls < 30, "{rolls}");
    (cluster, acknowledged)
}

async fn assert_reads(cluster: &TestCluster, end: u64) {
    let (_, log) = cluster.leader().await;
    for offset in 0..end {
        assert_eq!(log.read(offset, 1).await.unwrap()[0].offset, offset);
    }
}

#[tokio::test(start_paused = true)]
async fn records_stay_readable_and_deletion_lets_writes_resume() {
    for (segment_bytes, by_retention) in [(500_000, true), (1 << 30, false)] {
        let (cluster, end) = fill(segment_bytes).await;
        pass(25).await;
        let refused = cluster.append(RECORD_BYTES, 0).await;
        assert!(refused.is_err());
        assert_reads(&cluster, end).await;
        if by_retention {
            assert!(cluster.retain(1).await >= end);
        } else {
            let (_, log) = cluster.leader().await;
            log.delete_before(log.status().high_watermark)
                .await
                .unwrap();
        }
        pass(10).await;
        assert!(cluster.append(RECORD_BYTES, 0).await.unwrap() >= end);
    }
}

#[tokio::test(start_paused = true)]
async fn records_stay_readable_through_restarts() {
    let (mut cluster, end) = fill(500_000).await;
    let (leader, _) = cluster.leader().await;
    cluster.kill(leader).await;
    assert_reads(&cluster, end).await;
    cluster.boot(leader).await;
    for host in 0..3 {
        cluster.kill(host).await;
        cluster.boot(host).await;
    }
    assert_reads(&cluster, end).await;
}

#[tokio::test(start_paused = true)]
async fn a_failover_keeps_a_tail_that_it_cannot_copy() {
    let mut cluster = TestCluster::start(&[0; 3], &[0, 1, 2], 1 << 20).await;
    // More than the staging log has allocated ahead.
    cluster.append(7 * RECORD_BYTES, 0).await.unwrap();
    for host in 0..3 {
        cluster.world.disk(host).await.set_free_space(Some(0));
    }
    // The followers have not yet learned that the record is committed.
    cluster.kill(0).await;
    assert_reads(&cluster, 1).await;
    let refused = cluster.append(RECORD_BYTES, 0).await;
    assert!(matches!(refused, Err(AppendError::DiskFull)), "{refused:?}");
}
