//! One busy partition, and a disk, process or link that delays it by 300 ms.

use super::cluster::{TestCluster, id, pass};
use super::*;

const DELAY: Duration = Duration::from_millis(300);

async fn slow_down(cluster: &mut TestCluster, host: usize) {
    // A first append creates files, and would take long enough to count as a failure.
    cluster.append(100, 0).await.unwrap();
    let syncs = [OpKind::SyncData, OpKind::SyncAll, OpKind::SyncDir];
    let disk = cluster.world.disk(host).await;
    disk.inject(Fault::delay(DELAY).on(&syncs));
}

/// Appends a few times a second, and returns the longest wait.
async fn write_for(cluster: &TestCluster, seconds: u64) -> Duration {
    let (end, mut longest) = (
        SystemClock.now() + Duration::from_secs(seconds),
        Duration::ZERO,
    );
    while SystemClock.now() < end {
        let began = SystemClock.now();
        if let Err(error) = cluster.append(100, 0).await {
            assert!(matches!(error, crate::AppendError::NotLeader), "{error}");
        }
        longest = longest.max(SystemClock.now() - began);
        SystemClock.sleep(Duration::from_millis(400)).await;
    }
    longest
}

/// The partition's epoch, its sealed segments and the replicas of its active one.
fn placement(cluster: &TestCluster) -> (u32, usize, Vec<u32>) {
    let state = cluster.world.node(1).state();
    let chain = state.partition(id()).unwrap();
    let replicas = chain.active.segment.replicas.iter().map(|broker| broker.0);
    (chain.epoch, chain.sealed.len(), replicas.collect())
}

#[tokio::test(start_paused = true)]
async fn a_slow_follower_costs_one_roll() {
    let mut cluster = TestCluster::start(&[0; 4], &[0, 1, 2], 1 << 20).await;
    slow_down(&mut cluster, 2).await;
    assert!(write_for(&cluster, 10).await >= DELAY);
    assert!(write_for(&cluster, 10).await < DELAY / 10);
    assert_eq!(placement(&cluster), (0, 1, vec![0, 1, 3]));
}

#[tokio::test(start_paused = true)]
async fn a_slow_leader_and_controller_hands_over() {
    let mut cluster = TestCluster::start(&[0; 4], &[0, 1, 2], 1 << 20).await;
    assert!(cluster.world.node(0).is_controller());
    slow_down(&mut cluster, 0).await;
    assert!(write_for(&cluster, 13).await >= DELAY);
    assert!(write_for(&cluster, 10).await < DELAY / 10);
    assert_eq!(placement(&cluster), (1, 1, vec![1, 2, 3]));
    assert_ne!(cluster.world.node(1).controller(), Some(BrokerId(0)));
    let verdict = cluster.world.node(3).slow_brokers()[&BrokerId(0)];
    assert!(
        verdict.disk_us >= 300_000 && verdict.age_seconds >= 13,
        "{verdict:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn without_a_spare_the_slow_broker_is_left_out_until_it_recovers() {
    let mut cluster = TestCluster::start(&[0; 3], &[0, 1, 2], 1 << 20).await;
    slow_down(&mut cluster, 2).await;
    write_for(&cluster, 10).await;
    assert!(write_for(&cluster, 5).await < DELAY / 10);
    assert_eq!(placement(&cluster), (0, 1, vec![0, 1]));
    cluster.world.disk(2).await.clear_faults();
    pass(40).await;
    assert_eq!(placement(&cluster), (0, 2, vec![0, 1, 2]));
    let state = cluster.world.node(1).state();
    let mut sealed = state.partition(id()).unwrap().sealed.iter();
    assert!(sealed.all(|sealed| sealed.segment.replicas.len() == 3));
}

#[tokio::test(start_paused = true)]
async fn nobody_is_slow_if_every_disk_is() {
    let mut cluster = TestCluster::start(&[0; 4], &[0, 1, 2], 1 << 20).await;
    for host in 0..4 {
        slow_down(&mut cluster, host).await;
    }
    write_for(&cluster, 15).await;
    assert_eq!(placement(&cluster), (0, 0, vec![0, 1, 2]));
}

/// Repeats `fault` throughout. Appends must suffer from it at first, and not after `seconds`.
async fn assert_recovers(cluster: &TestCluster, seconds: u64, fault: impl AsyncFn()) {
    cluster.append(100, 0).await.unwrap();
    let writing = async {
        (
            write_for(cluster, seconds).await,
            write_for(cluster, sq_sim::test_scale(5, 90)).await,
        )
    };
    tokio::select! {
        biased;
        (before, after) = writing => {
            assert!(before > DELAY / 2 && after < DELAY / 10, "{before:?} {after:?}");
        }
        () = async { loop { fault().await; } } => {}
    }
}

async fn hold(cluster: &TestCluster, host: usize, peers: &[usize]) {
    let links = peers.iter().flat_map(|&peer| [(host, peer), (peer, host)]);
    cluster.world.network.hold(&links.collect::<Vec<_>>());
    SystemClock.sleep(DELAY).await;
    cluster.world.network.hold(&[]);
}

#[tokio::test(start_paused = true)]
async fn a_controller_that_keeps_freezing_hands_over() {
    let cluster = TestCluster::start(&[0; 4], &[0, 1, 2], 1 << 20).await;
    let freeze = async || {
        hold(&cluster, 0, &[1, 2, 3]).await;
        cluster.world.node(0).record_freeze(DELAY);
        pass(2).await;
    };
    assert_recovers(&cluster, 15, freeze).await;
    assert_eq!(placement(&cluster), (1, 1, vec![1, 2, 3]));
    assert_ne!(cluster.world.node(1).controller(), Some(BrokerId(0)));
    let verdict = cluster.world.node(3).slow_brokers()[&BrokerId(0)];
    assert_eq!(
        (verdict.pause_source(), verdict.pause_us),
        (Some("process"), 300_000)
    );
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_keeps_pausing_costs_one_roll() {
    let mut cluster = TestCluster::start(&[0; 4], &[0, 1, 2], 1 << 20).await;
    let disk = cluster.world.disk(2).await;
    let pause = async || {
        // Every sync that begins during the pause ends with it.
        for steps_left in (1..=12).rev() {
            let step = DELAY / 6;
            disk.inject(Fault::delay(step * steps_left).on(&[OpKind::SyncData, OpKind::SyncAll]));
            SystemClock.sleep(step).await;
            disk.clear_faults();
        }
        pass(4).await;
    };
    assert_recovers(&cluster, 22, pause).await;
    assert_eq!(placement(&cluster), (0, 1, vec![0, 1, 3]));
    let verdict = cluster.world.node(3).slow_brokers()[&BrokerId(2)];
    assert_eq!(verdict.pause_source(), Some("disk"));
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_costs_one_roll_or_one_transfer() {
    for (brokers, peer, expected) in [(4, 2, (0, 1, vec![0, 1, 3])), (3, 0, (1, 1, vec![0, 1, 2]))]
    {
        let mut cluster = TestCluster::start(&vec![0; brokers], &[1, 0, 2], 1 << 20).await;
        let delay = async || {
            hold(&cluster, 1, &[peer]).await;
            SystemClock.sleep(Duration::from_millis(1)).await;
        };
        assert_recovers(&cluster, 14, delay).await;
        assert_eq!(placement(&cluster), expected);
        assert_eq!(cluster.world.node(2).slow_links().len(), 1);
        assert!(cluster.world.node(2).slow_brokers().is_empty());
        for host in 0..brokers {
            cluster.kill(host).await;
        }
    }
}
