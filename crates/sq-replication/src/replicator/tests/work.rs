//! What the upkeep of replicas visits, and what it waits for.

use super::cluster::{TestCluster, id, pass};
use super::*;

#[tokio::test(start_paused = true)]
async fn only_changed_partitions_are_due() {
    let brokers = start(4, 2).await;
    append_to_each(&brokers).await;
    pass(30).await;
    // Takes from the tasks, which look once a second.
    let due_in_a_minute = async || {
        let (work, mut due) = (&brokers[1].replicator.context.work, BTreeSet::new());
        for _ in 0..600 {
            for task in [&work.repair, &work.sealing, &work.deletion] {
                let taken = task.take(|| unreachable!("a full scan"));
                due.extend(taken.into_iter().map(|id| id.partition));
            }
            SystemClock.sleep(Duration::from_millis(100)).await;
        }
        due
    };
    append_to_each(&brokers).await;
    assert_eq!(due_in_a_minute().await, [].into());
    brokers[0].logs[2].roll(3);
    assert_eq!(due_in_a_minute().await, [2].into());
}

#[tokio::test(start_paused = true)]
async fn slow_sealing_delays_neither_deletion_nor_a_stop() {
    let mut cluster = TestCluster::start(&[0], &[0], 1024).await;
    let slow_seal = Fault::delay(Duration::from_secs(3)).path_ends_with(".index-tmp");
    let disk = cluster.world.disk(0).await;
    disk.inject(slow_seal.on(&[OpKind::CreateNew]));
    for _ in 0..200 {
        cluster.append(1000, 0).await.unwrap();
    }
    let store = &cluster.replicator(0).store;
    let open = || {
        store
            .keys()
            .iter()
            .filter(|key| store.is_open(**key))
            .count()
    };
    pass(2).await;
    cluster.leader().await.1.delete_before(50).await.unwrap();
    pass(5).await;
    assert!((150..=152).contains(&store.keys_of(id()).len()));
    assert!(open() > 100);

    let began = SystemClock.now();
    cluster.replicator(0).close().await;
    assert!(SystemClock.now() - began < Duration::from_secs(8));
    assert_eq!(open(), 0);
}
