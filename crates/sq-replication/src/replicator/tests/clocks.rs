//! Retention by age under wrong clocks.

use super::cluster::{TestCluster, pass};

const YEAR_MS: i64 = 365 * 24 * 3600 * 1000;
const RETENTION_SECONDS: u64 = 30;

async fn start(skews_ms: [i64; 3]) -> TestCluster {
    TestCluster::start(&skews_ms, &[0, 1, 2], 1 << 20).await
}

async fn assert_expires_on_time(cluster: &TestCluster, end: u64) {
    assert_eq!(cluster.retain(RETENTION_SECONDS).await, 0);
    pass(RETENTION_SECONDS / 2).await;
    assert_eq!(cluster.retain(RETENTION_SECONDS).await, 0);
    pass(RETENTION_SECONDS / 2 + 1).await;
    assert_eq!(cluster.retain(RETENTION_SECONDS).await, end);
}

#[tokio::test(start_paused = true)]
async fn a_jump_of_every_clock_expires_nothing_early() {
    for jump_ms in [YEAR_MS, -YEAR_MS] {
        let cluster = start([0; 3]).await;
        cluster.append(1, cluster.true_ms()).await.unwrap();
        (0..3).for_each(|host| cluster.set_skew_ms(host, jump_ms));
        assert_eq!(cluster.retain(RETENTION_SECONDS).await, 0);
        cluster.append(1, cluster.true_ms()).await.unwrap();
        cluster.transfer(1).await;
        assert_expires_on_time(&cluster, 2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn skew_between_leaders_expires_nothing_early() {
    for (skews_ms, has_timestamp) in [
        ([0, YEAR_MS, 0], true),
        ([-YEAR_MS, 0, 0], false),
        ([YEAR_MS, 0, 0], false),
    ] {
        let cluster = start(skews_ms).await;
        let timestamp_ms = if has_timestamp { cluster.true_ms() } else { -1 };
        cluster.append(1, timestamp_ms).await.unwrap();
        cluster.transfer(1).await;
        assert_expires_on_time(&cluster, 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_restarts_with_a_wrong_clock_is_outvoted() {
    let mut cluster = start([0; 3]).await;
    cluster.append(1, cluster.true_ms()).await.unwrap();
    cluster.kill(1).await;
    cluster.set_skew_ms(1, YEAR_MS);
    cluster.boot(1).await;
    pass(2).await;
    cluster.transfer(1).await;
    assert_expires_on_time(&cluster, 1).await;
}

#[tokio::test(start_paused = true)]
async fn old_timestamps_expire_at_once_and_missing_or_implausible_ones_do_not() {
    for timestamp_ms in [-1, i64::MAX] {
        let cluster = start([0; 3]).await;
        cluster
            .append(1, cluster.true_ms() - YEAR_MS)
            .await
            .unwrap();
        cluster.transfer(1).await;
        cluster.append(1, timestamp_ms).await.unwrap();
        assert_eq!(cluster.retain(RETENTION_SECONDS).await, 1);
        pass(RETENTION_SECONDS + 1).await;
        assert_eq!(cluster.retain(RETENTION_SECONDS).await, 2);
    }
}
