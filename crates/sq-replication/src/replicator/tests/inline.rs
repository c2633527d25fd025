//! Appends that run their leader inline.

use super::cluster::{TestCluster, pass};
use super::*;
use crate::log::api::{AppendError, Role};

type Before = fn(&ReplicatedLog);

/// Returns once the leader's task has set its timer for a tick, and waits.
async fn start_busy() -> TestCluster {
    let test = TestCluster::start(&[0; 2], &[0, 1], 1 << 20).await;
    for _ in 0..2 {
        test.append(10, 0).await.unwrap();
        SystemClock.sleep(Duration::from_millis(5)).await;
    }
    test
}

#[tokio::test(start_paused = true)]
async fn inline_appends_keep_their_order_with_queued_commands() {
    let cases: [(Before, bool); 3] = [
        (|_| {}, true),
        (|log| log.roll(u64::MAX), false),
        (|log| log.reconfigure(log.config()), false),
    ];
    for (before, is_inline) in cases {
        let test = start_busy().await;
        let (writes, log) = (test.world.node(0).writes(), test.leader().await.1);
        before(log);
        let mut queued = Vec::new();
        for _ in 0..4 {
            queued.push(log.append(Entry::new("x".into(), 1, 0), None, ()).await);
            // No other task has run.
            assert_eq!(writes.is_pending(), is_inline);
        }
        for (offset, append) in (2..).zip(queued) {
            assert_eq!(append.committed().await.unwrap(), offset);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_an_inline_step_stops_the_log_and_not_its_caller() {
    let test = start_busy().await;
    let (_, log) = test.leader().await;
    let queued = log
        .append(Entry::new(PLANNED_PANIC.into(), 1, 0), None, ())
        .await;
    let outcome = queued.committed().await;
    assert!(matches!(outcome, Err(AppendError::NotLeader)));
    pass(1).await;
    assert_eq!(log.status().role, Role::Follower);
}
