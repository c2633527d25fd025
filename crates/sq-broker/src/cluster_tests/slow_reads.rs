//! Regression: a fetch waited for one slow broker, however much its other partitions had.

use std::time::Duration;

use sq_sim::{Clock, Fault, OpKind, SystemClock};

use super::{Cluster, Consumer, pass};
use crate::testing::batch;

const READ_TIME: Duration = Duration::from_millis(1500);
const BOTH: &[(i32, i64)] = &[(0, 0), (1, 0)];

/// Broker 1 leads two partitions of one batch each. That of partition 0 is on a slow broker.
async fn start() -> (Cluster, Consumer) {
    let cluster = Cluster::start().await;
    cluster.create(2, 1, &[("replication.factor", "1")]).await;
    cluster.transfer(0, 2).await;
    cluster.append(2, 0, batch(None, 3, 100)).await;
    cluster.transfer(0, 1).await;
    cluster.append(1, 1, batch(None, 5, 100)).await;
    // Afterwards the remote index is in memory, so that a read is one operation.
    let consumer = cluster.consumer();
    assert_eq!(consumer.fetch(0, &[(0, 0)]).await, [[3]]);
    cluster.disks[&2].inject(Fault::delay(READ_TIME).on(&[OpKind::ReadAt]).always());
    (cluster, consumer)
}

fn is_memory_free(consumer: &Consumer) -> bool {
    let memory = &consumer.broker.fetch_memory;
    memory.free_bytes() == memory.total_bytes()
}

#[tokio::test(start_paused = true)]
async fn a_busy_partition_does_not_wait_and_the_slow_one_follows() {
    let (_cluster, consumer) = start().await;
    for max_wait_ms in [0, 500] {
        let before = SystemClock.now();
        assert_eq!(consumer.fetch(max_wait_ms, BOTH).await, [vec![], vec![5]]);
        // A client may leave the partition out of a fetch, and may be slow itself.
        assert_eq!(consumer.fetch(max_wait_ms, &[(1, 0)]).await, [[5]]);
        assert_eq!(SystemClock.now(), before);
        pass(20).await;
        assert_eq!(consumer.fetch(max_wait_ms, BOTH).await, [[3], [5]]);
        assert!(is_memory_free(&consumer));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lone_read_that_outlasts_max_wait_is_not_restarted() {
    let (_cluster, mut consumer) = start().await;
    // With a large minimum, a pass that has the batch is discarded before the last one.
    for (max_wait_ms, min_bytes, empty_fetches) in [(0, 1, 1), (400, 1, 3), (400, 1 << 20, 3)] {
        consumer.min_bytes = min_bytes;
        for _ in 0..empty_fetches {
            assert_eq!(consumer.fetch(max_wait_ms, &[(0, 0)]).await, [[0; 0]]);
        }
        assert_eq!(consumer.fetch(max_wait_ms, &[(0, 0)]).await, [[3]]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_append_ends_the_wait_for_a_slow_read() {
    let (cluster, consumer) = start().await;
    let before = SystemClock.now();
    let appending = cluster.append(1, 1, batch(None, 1, 100));
    let (fetched, _) = tokio::join!(biased; consumer.fetch(0, &[(0, 0), (1, 5)]), appending);
    assert_eq!(fetched, [vec![], vec![6]]);
    assert_eq!(SystemClock.now(), before);
}

#[tokio::test(start_paused = true)]
async fn an_unclaimed_read_returns_its_memory() {
    let (cluster, consumer) = start().await;
    consumer.fetch(0, BOTH).await;
    assert!(!is_memory_free(&consumer));
    // The client seeks.
    consumer.fetch(100, &[(0, 3)]).await;
    assert!(is_memory_free(&consumer));

    // Another fetch needs all of it.
    consumer.fetch(0, BOTH).await;
    let before = SystemClock.now();
    drop(consumer.broker.fetch_memory.take(usize::MAX).await);
    assert!(SystemClock.now() - before < 2 * READ_TIME);

    // The connection closes.
    consumer.fetch(0, BOTH).await;
    drop(consumer);
    pass(1).await;
    assert!(is_memory_free(&cluster.consumer()));
}
