//! Planned leader changes and stops, on disks whose syncs take time.

use sq_sim::{Effect, Errno, PathPattern};

use super::cluster::{TestCluster, id, pass};
use super::*;
use crate::log::api::Role;

const SYNC: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(5);

/// Four brokers, of which 0 is the controller and 1 leads.
async fn start_slow() -> TestCluster {
    let mut test = TestCluster::start(&[0; 4], &[1, 2, 3], 1 << 20).await;
    test.append(10, 0).await.unwrap();
    pass(2).await;
    for host in 0..4 {
        let syncs = [OpKind::SyncData, OpKind::SyncAll, OpKind::SyncDir];
        let disk = test.world.disk(host).await;
        disk.inject(Fault::delay(SYNC).on(&syncs));
    }
    test
}

/// Appends records with rising timestamps to whichever log leads. Returns the acknowledged offsets with
/// their timestamps, and the longest time between two of them.
async fn produce(logs: Vec<ReplicatedLog>, time: Duration) -> (Vec<(u64, i64)>, Duration) {
    let (began, mut acknowledged) = (SystemClock.now(), Vec::new());
    let (mut last, mut longest) = (began, Duration::ZERO);
    for timestamp in 1.. {
        if SystemClock.now() >= began + time {
            break;
        }
        let leader = logs.iter().find(|log| log.status().role == Role::Leader);
        let entry = Entry::new("record".into(), 1, timestamp);
        if let Some(log) = leader
            && let Ok(offset) = log.append(entry, None, ()).await.committed().await
        {
            acknowledged.push((offset, timestamp));
            longest = longest.max(SystemClock.now() - last);
            last = SystemClock.now();
        } else {
            SystemClock.sleep(Duration::from_millis(1)).await;
        }
    }
    (acknowledged, longest)
}

async fn assert_kept(test: &TestCluster, acknowledged: &[(u64, i64)]) {
    test.append(10, 0).await.unwrap();
    let (_, log) = test.leader().await;
    let stored = log.read(0, 1 << 20).await.unwrap();
    for (offset, timestamp) in acknowledged {
        let entry = stored.iter().find(|entry| entry.offset == *offset);
        assert_eq!(entry.map(|e| e.max_timestamp_ms), Some(*timestamp));
    }
}

#[tokio::test(start_paused = true)]
async fn a_handover_is_prepared_while_appends_go_on() {
    let test = start_slow().await;
    let mut states = test.world.node(0).watch();
    let is_offline = |state: &Arc<sq_meta::MetaState>| !state.partition(id()).unwrap().elected;
    let offline = tokio::spawn(async move { states.wait_for(is_offline).await.is_ok() });
    let producer = tokio::spawn(produce(test.logs(), Duration::from_secs(3)));
    // The second returns the partition while its appends are still forwarded.
    for to in [2, 1, 0] {
        SystemClock.sleep(Duration::from_millis(300)).await;
        test.transfer(to).await;
    }
    let (acknowledged, longest) = producer.await.unwrap();
    assert!(longest <= 7 * SYNC, "{longest:?}");
    assert!(!offline.is_finished());
    assert_kept(&test, &acknowledged).await;
    let handovers = (0..4).map(|host| test.replicator(host).handovers());
    assert_eq!(handovers.collect::<Vec<_>>(), [0, 2, 1, 0]);
    let (_, log) = test.leader().await;
    let chain = test.world.node(0).state().partition(id()).cloned().unwrap();
    let logged = log.handovers();
    assert_eq!((logged.len(), logged[0].end), (1, chain.active.base));
    assert!(logged[0].prepared_in() > 2 * SYNC, "{logged:?}");
}

/// Has a runtime of its own, because the brokers of earlier cases would keep running in a shared one.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn crash_during_handover(victim: usize, step: u32) {
    let mut test = start_slow().await;
    let producer = tokio::spawn(produce(test.logs(), Duration::from_secs(1)));
    SystemClock.sleep(Duration::from_millis(50)).await;
    test.leader().await.1.transfer(BrokerId(2));
    SystemClock.sleep(SYNC / 2 * step).await;
    test.kill(victim).await;
    let (acknowledged, _) = producer.await.unwrap();
    pass(5).await;
    assert_kept(&test, &acknowledged).await;
}

#[test]
fn a_crash_at_any_step_of_a_handover_loses_no_acknowledged_entry() {
    // The controller, the leader and the target, in steps of half a sync.
    let cases = (0..3).flat_map(|victim| (0..50).map(move |step| (victim, step)));
    for (victim, step) in sq_sim::test_sample(37, cases) {
        crash_during_handover(victim, step);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_preparation_falls_back_to_a_failover() {
    let mut test = start_slow().await;
    let catalog = PathPattern::Under("/data/@segments/catalog/0".into());
    let failure = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::WriteAt]);
    let disk = test.world.disk(2).await;
    disk.inject(failure.path(catalog).times(1));
    let producer = tokio::spawn(produce(test.logs(), Duration::from_secs(2)));
    SystemClock.sleep(Duration::from_millis(50)).await;
    test.replicator(1)
        .transfer(id(), BrokerId(2), TIMEOUT)
        .await;
    assert_kept(&test, &producer.await.unwrap().0).await;
    let fallbacks = test.world.node(1).incidents().handover_fallbacks;
    assert_eq!((fallbacks, test.replicator(1).handovers()), (1, 0));
    // The files that were prepared for it are deleted.
    pass(40).await;
    let chain = test.world.node(0).state().partition(id()).cloned().unwrap();
    for host in 0..4 {
        let mut keys = test.replicator(host).store.keys().into_iter();
        assert!(keys.all(|key| chain.find(SegmentId(key.id)).is_some()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopping_broker_waits_for_the_partitions_in_use() {
    for (idle_seconds, has_left) in [(5, true), (70, false)] {
        let test = start_slow().await;
        pass(idle_seconds).await;
        let began = SystemClock.now();
        test.replicator(3).hand_over().await;
        assert!(SystemClock.now() - began < Duration::from_secs(1));
        let state = test.world.node(1).state();
        let replicas = &state.partition(id()).unwrap().active.segment.replicas;
        assert_eq!(replicas.contains(BrokerId(3)), !has_left);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopping_broker_gives_up_on_partitions_that_do_not_move() {
    let mut test = start_slow().await;
    let catalog = PathPattern::Under("/data/@segments/catalog/0".into());
    let hang = Fault::delay(Duration::from_hours(1)).path(catalog);
    test.world.disk(1).await.inject(hang);
    let began = SystemClock.now();
    test.replicator(3).hand_over().await;
    assert!((5..=12).contains(&(SystemClock.now() - began).as_secs()));
}

#[tokio::test(start_paused = true)]
async fn a_stop_does_not_wait_for_partitions_that_need_the_broker() {
    let mut test = TestCluster::start(&[0; 3], &[0, 1, 2], 1 << 20).await;
    test.config.replicas.least = 3;
    for log in test.logs() {
        log.reconfigure(test.config);
    }
    test.append(10, 0).await.unwrap();
    let began = SystemClock.now();
    test.replicator(2).hand_over().await;
    assert!(SystemClock.now() - began < Duration::from_secs(1));
}
