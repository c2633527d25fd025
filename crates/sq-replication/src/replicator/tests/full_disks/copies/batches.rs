//! Many small segments are copied, listed and deleted together.

use sq_sim::{Effect, Errno, Fault, OpKind, PathPattern};

use super::*;
use crate::replicator::BackgroundRates;

const SEGMENTS: usize = 40;

/// Broker 2 is down, and has missed segments of 1,000 bytes.
async fn missed() -> TestCluster {
    let mut cluster = filled(3, 0, 1000).await;
    cluster.kill(2).await;
    for _ in 0..=SEGMENTS {
        cluster.append(1000, 0).await.unwrap();
        SystemClock.sleep(Duration::from_millis(10)).await;
    }
    cluster
}

fn lacking(cluster: &TestCluster) -> usize {
    held_by(cluster, &[]).len() - held_by(cluster, &[2]).len()
}

fn proposals(cluster: &TestCluster, broker: u32) -> u64 {
    let state = cluster.world.node(0).state();
    state
        .last_proposal(BrokerId(broker))
        .map_or(0, |id| id.sequence)
}

fn under(text: String) -> PathPattern {
    PathPattern::Contains(text)
}

#[tokio::test(start_paused = true)]
async fn a_restarted_broker_shares_syncs_and_commits() {
    let mut cluster = missed().await;
    assert!(lacking(&cluster) >= SEGMENTS);
    cluster.boot(2).await;
    let slow = Fault::delay(Duration::from_millis(100)).path(under("@incoming".into()));
    cluster
        .world
        .disk(2)
        .await
        .inject(slow.on(&[OpKind::SyncAll, OpKind::SyncDir]));
    pass(2).await;
    assert_eq!(lacking(&cluster), 0);
    assert!(proposals(&cluster, 2) <= 8, "{}", proposals(&cluster, 2));
}

#[tokio::test(start_paused = true)]
async fn concurrent_copies_share_the_rate_limit() {
    let mut cluster = missed().await;
    let before = lacking(&cluster);
    cluster.boot(2).await;
    cluster.replicator(2).set_rates(BackgroundRates {
        repair: 10_000,
        balance: 10_000,
        reassign: None,
        scrub: None,
    });
    pass(2).await;
    let copied = before - lacking(&cluster);
    assert!((10..=20).contains(&copied), "{copied}");
}

#[tokio::test(start_paused = true)]
async fn a_failing_and_a_hung_copy_hold_up_no_other() {
    // With little room, each copy takes the whole window.
    for (free_bytes, seconds) in [(None, 2), (Some(16 << 20), 33)] {
        let mut cluster = missed().await;
        let sealed = held_by(&cluster, &[]);
        let copy = |n: usize| {
            under(format!(
                "@incoming/{}",
                SegmentKey::of(id(), &sealed[n].segment)
            ))
        };
        cluster.boot(2).await;
        let disk = cluster.world.disk(2).await;
        disk.set_free_space(free_bytes);
        let hung = Fault::delay(Duration::from_secs(seconds + 1)).path(copy(3));
        let failing = Fault::new(Effect::Fail(Errno::Io)).always().path(copy(4));
        for fault in [hung, failing] {
            disk.inject(fault.on(&[OpKind::SyncAll]));
        }
        pass(seconds).await;
        assert_eq!(lacking(&cluster), 2);
        disk.clear_faults();
        pass(11).await;
        assert_eq!(lacking(&cluster), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn drains_and_moves_list_many_segments_at_once() {
    for is_drain in [true, false] {
        let mut cluster = filled(4, SEGMENTS, 1000).await;
        for host in 1..4 {
            let slow = Fault::delay(Duration::from_millis(100)).path(under("@incoming".into()));
            cluster
                .world
                .disk(host)
                .await
                .inject(slow.on(&[OpKind::SyncAll]));
        }
        let source = if is_drain { 3 } else { 0 };
        let (mut held, mut steps) = (held_by(&cluster, &[source]).len(), Vec::new());
        if is_drain {
            drain(&cluster, source).await;
        } else {
            propose(&cluster, Operation::PauseBalancing(false)).await;
        }
        for _ in 0..20 {
            SystemClock.sleep(Duration::from_millis(100)).await;
            let before = std::mem::replace(&mut held, held_by(&cluster, &[source]).len());
            steps.push(before.saturating_sub(held));
        }
        // One by one, each of the three targets would list at most one segment in a step.
        assert!(steps.iter().any(|listed| *listed > 3), "{steps:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_copies_few_segments_at_once_beside_appends() {
    let mut cluster = filled(4, SEGMENTS, 1000).await;
    for host in 1..3 {
        let slow = Fault::delay(Duration::from_millis(100)).path(under("@incoming".into()));
        let disk = cluster.world.disk(host).await;
        disk.inject(slow.on(&[OpKind::SyncAll]));
    }
    let mut held = held_by(&cluster, &[3]).len();
    assert!(held > 20, "{held}");
    drain(&cluster, 3).await;
    for _ in 0..100 {
        cluster.append(1, 0).await.unwrap();
        SystemClock.sleep(Duration::from_millis(100)).await;
        let before = std::mem::replace(&mut held, held_by(&cluster, &[3]).len());
        // Two for each of the two targets.
        assert!(before.saturating_sub(held) <= 4, "{before} to {held}");
    }
    assert_eq!(held, 0);
}

#[tokio::test(start_paused = true)]
async fn small_replicas_are_deleted_together() {
    let mut cluster = filled(3, SEGMENTS, 1000).await;
    let slow = Fault::delay(Duration::from_millis(200)).on(&[OpKind::RemoveDir]);
    cluster.world.disk(0).await.inject(slow);
    cluster
        .leader()
        .await
        .1
        .delete_before(SEGMENTS as u64)
        .await
        .unwrap();
    pass(3).await;
    assert!(cluster.replicator(0).store.keys().len() <= 2);
}
