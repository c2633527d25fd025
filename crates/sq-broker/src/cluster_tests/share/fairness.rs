//! The turns of a session's partitions, and how much the broker reads for them.

use sq_sim::{Fault, OpKind, PathPattern};

use super::*;

/// The first `full` partitions have 300 batches of 1 kB each, which only the disk has.
async fn with_backlogs(partitions: u32, full: i32) -> (Cluster, Worker) {
    let mut cluster = Cluster {
        settings: EARLIEST,
        is_standalone: true,
        ..Cluster::default()
    };
    cluster.boot(&[1]).await;
    cluster.create(partitions, 1, &[]).await;
    for partition in 0..full {
        let partition = cluster.partition(1, partition);
        let appends = (0..300).map(|_| partition.append(batch(None, 1, 1_000)));
        futures_util::future::try_join_all(appends).await.unwrap();
    }
    cluster.kill(&[1]).await;
    cluster.boot(&[1]).await;
    let mut worker = cluster.worker("a").await;
    worker.partitions = (0..partitions.cast_signed()).collect();
    (cluster, worker)
}

#[tokio::test(start_paused = true)]
async fn a_trickle_does_not_starve_a_backlog_on_a_slow_disk() {
    // A fetch waits for the shorter read. The longer one serves the next fetch.
    for delay_ms in [10, 500] {
        let (cluster, mut worker) = with_backlogs(2, 1).await;
        let slow = Fault::delay(Duration::from_millis(delay_ms))
            .on(&[OpKind::ReadAt])
            .always();
        cluster.disks[&1].inject(slow.path(PathPattern::Contains("/t/0/".into())));
        let mut polls = [0, 0];
        for _ in 0..8 {
            cluster.append(1, 1, batch(None, 1, 10)).await;
            worker.fetch(20).await;
            for partition in &worker.served {
                polls[usize::try_from(*partition).unwrap()] += 1;
            }
            pass(3).await;
        }
        assert!(polls[0] >= 4 && polls[1] >= 4, "{delay_ms} ms: {polls:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn backlogs_take_turns_and_only_what_is_fetched_is_read() {
    let (cluster, mut worker) = with_backlogs(12, 3).await;
    let (memory, mut served) = (&cluster.brokers[&1].fetch_memory, Vec::new());
    for fetches in 1..=6 {
        assert_eq!(worker.fetch(2).await.len(), 1);
        served.extend(worker.served.clone());
        pass(3).await;
        // One least read for each partition that was served, which is kept for its next turn.
        let reads = fetches.min(3);
        assert!(
            (reads * 15_000..reads * 24_000).contains(&memory.used_bytes()),
            "{fetches}: {}",
            memory.used_bytes()
        );
    }
    assert_eq!(served, [0, 1, 2, 0, 1, 2]);
}
