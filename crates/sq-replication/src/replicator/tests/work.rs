//! What the upkeep of replicas visits, and what it waits for.

use super::cluster::{TestCluster, id, pass};
use super::*;
use crate::model::messages::{Call, Prepare};
use crate::replica::Replicas;
use crate::replica::work::due_segments;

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
                due.extend(taken.into_keys().map(|id| id.partition));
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

async fn with_twenty_segments() -> TestCluster {
    let cluster = TestCluster::start(&[0], &[0], 1024).await;
    for _ in 0..20 {
        cluster.append(1000, 0).await.unwrap();
    }
    pass(5).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_roll_visits_only_the_tail_of_the_chain() {
    let cluster = with_twenty_segments().await;
    let Replicator { context, store, .. } = cluster.replicator(0);
    let (work, state) = (&context.work, || context.cluster.state());
    cluster.append(1000, 0).await.unwrap();
    SystemClock.sleep(Duration::from_millis(20)).await;
    work.add_created(state, context.cluster.id());
    for task in [&work.repair, &work.sealing, &work.deletion] {
        let from = task.take(|| unreachable!("a full scan"))[&id()];
        assert_eq!(due_segments(&state(), id(), from).count(), 1);
        task.add_tail(id(), from);
    }
    pass(2).await;
    let open = store.keys().into_iter().filter(|key| store.is_open(*key));
    assert_eq!(
        open.count(),
        state().partition(id()).unwrap().open_segments().count()
    );
}

#[tokio::test(start_paused = true)]
async fn a_late_replica_of_a_dropped_segment_is_deleted() {
    let cluster = with_twenty_segments().await;
    let Replicator { context, store, .. } = cluster.replicator(0);
    let listed = store.keys();
    let mut key = *listed.last().unwrap();
    key.id = 12345;
    let prepare = Call::Prepare(Prepare {
        segment_bytes: Some(1024),
        ..Prepare::default()
    });
    Arc::clone(store)
        .call(context.cluster.id(), key, prepare)
        .await
        .unwrap();
    assert!(store.keys().contains(&key));
    pass(3).await;
    assert_eq!(store.keys(), listed);
}
