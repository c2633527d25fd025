//! Rebuilding the quorum offline.

use sq_sim::test_sample;
use sq_storage::journal::unjournaled;

use super::*;

#[tokio::test(start_paused = true)]
async fn survivors_rebuild_the_quorum() {
    // From a learner and from a voter, each with older metadata than the other survivors.
    for (source, others) in test_sample(2, [(4, [2, 3]), (2, [3, 4])]) {
        let mut world = World::of(5).await;
        world.kill(source).await;
        let unseen_broker = world.start_with(5, |config| config.mode = join(0)).await;
        let unseen_id = allocate(world.node(0)).await;
        sleep(5000).await;
        let unseen_term = world.node(0).quorum().await.unwrap().term;
        world.kill_all().await;

        let plan = world.recover(source, &[0, 1]).await.unwrap();
        assert!(!plan.keeps_majority());
        for host in [source, others[0], others[1]] {
            world.start(host).await.unwrap();
        }
        sleep(5000).await;
        assert_eq!(world.voters(3).await, [2, 3, 4]);
        assert_eq!(world.alive(3), [2, 3, 4]);
        assert!(world.node(3).quorum().await.unwrap().term > unseen_term + 1000);
        assert!(allocate(world.node(3)).await > unseen_id + 1000);
        let new_broker = world.start_with(6, |config| config.mode = join(3)).await;
        assert!(new_broker.unwrap() > unseen_broker.unwrap());
        for host in [0, 5] {
            let started = world.start(host).await;
            assert!(matches!(
                started,
                Err(StartError::Excluded(Exclusion::Lost(_)))
            ));
        }
        world.kill_all().await;
        for started in world.start_all(&[2, 3, 4, 6], |_, _| {}).await {
            started.unwrap();
        }
    }
}

fn join(host: usize) -> StartMode {
    StartMode::Join(vec![address(host)])
}

#[tokio::test(start_paused = true)]
async fn a_lost_quorum_that_returns_is_stopped() {
    let mut world = World::of(4).await;
    world.kill(2).await;
    world.recover(2, &[0, 1]).await.unwrap();
    world.network.isolate(&[2]);
    world.start(2).await.unwrap();
    let first = allocate(world.node(2)).await;
    // Survivor 3 was not stopped, and follows the old quorum.
    for _ in 0..300 {
        allocate(world.node(3)).await;
    }
    world.network.isolate(&[]);
    sleep(10_000).await;
    let source = BrokerId(2);
    let exclusions = [0, 1, 2, 3].map(|host| world.node(host).exclusion());
    let lost = Some(Exclusion::Lost(source));
    assert_eq!(
        exclusions,
        [lost.clone(), lost, None, Some(Exclusion::Recovered(source))]
    );
    world.kill(3).await;
    world.start(3).await.unwrap();
    assert_eq!(allocate(world.node(3)).await, first + 1);
    assert_eq!(world.alive(3), [2, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_recovery_survives_a_crash_at_any_point() {
    let mut world = World::of(3).await;
    world.kill_all().await;
    let (stopped, before) = (world.copy(2), world.disks[&2].operations());
    let old_index = world.recover(2, &[0, 1]).await.unwrap().log.index;
    let operations = world.disks[&2].operations() - before;
    let mut outcomes = BTreeSet::new();
    for point in test_sample(3, 0..operations) {
        world.restore(2, &stopped);
        world.disks[&2].crash_after(point);
        let _ = world.recover(2, &[0, 1]).await;
        let keep = Keep::ALL[usize::try_from(point).unwrap() % Keep::ALL.len()];
        world.disks[&2].power_loss(keep);
        let crashed = world.copy(2);
        let log = world.recover(2, &[0, 1]).await.unwrap().log;
        let was_applied = log.state.is_removed(BrokerId(0));
        assert_eq!(was_applied, log.index != old_index);
        if was_applied {
            world.restore(2, &crashed);
        }
        world.start(2).await.unwrap();
        assert_eq!(world.voters(2).await, [2]);
        world.kill(2).await;
        outcomes.insert(was_applied);
    }
    assert_eq!(outcomes.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_second_source_is_refused_until_one_is_recovered_again() {
    let mut world = World::of(4).await;
    world.kill_all().await;
    for host in [2, 3] {
        world.recover(host, &[0, 1]).await.unwrap();
    }
    world.start(2).await.unwrap();
    let refusal = world.start(3).await.unwrap_err().to_string();
    assert!(refusal.contains("recovered twice"), "{refusal}");
    let last = allocate(world.node(2)).await;
    world.kill(2).await;
    world.recover(2, &[0, 1]).await.unwrap();
    world.start(2).await.unwrap();
    world.start(3).await.unwrap();
    assert!(allocate(world.node(3)).await > last);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_list_of_lost_brokers_changes_nothing() {
    let mut world = World::of(3).await;
    world.kill_all().await;
    for (lost, reason) in [(2, "cannot be lost"), (7, "broker 7 is not a member")] {
        let error = world.recover(2, &[0, lost]).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    let plan = world.recover(2, &[0]).await.unwrap();
    assert!(plan.keeps_majority() && plan.log.state.lineage().recovery.is_none());
}

#[tokio::test(start_paused = true)]
async fn every_survivor_keeps_a_copy_of_its_metadata() {
    let mut world = World::of(4).await;
    world.kill(2).await;
    // Only survivor 3 knows of this change.
    allocate(world.node(0)).await;
    sleep(1000).await;
    let newest = world.node(3).state().revision();
    world.kill_all().await;
    let plan = world.recover(2, &[0, 1]).await.unwrap();
    let oldest = plan.log.state.revision();
    assert!(oldest < newest);
    for host in [2, 3] {
        world.start(host).await.unwrap();
    }
    world.kill_all().await;
    for (host, revision) in [(2, oldest), (3, newest)] {
        let fs = Arc::new(world.disks[&host].for_this_process());
        let copy = StoreConfig::new(format!("/data/@raft-{revision}"));
        let state = sq_meta::MetaLog::inspect(unjournaled(fs), &copy)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(state.revision(), revision);
        assert_eq!(state.lineage().recoveries(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn the_sole_voter_of_an_undone_recovery_rejoins() {
    let mut world = World::of(3).await;
    world.kill_all().await;
    world.recover(1, &[0]).await.unwrap();
    for host in [1, 2] {
        world.start(host).await.unwrap();
    }
    world.kill_all().await;
    world.recover(2, &[0]).await.unwrap();
    world.start(2).await.unwrap();
    // Broker 1 elects itself before the new controller reaches it.
    world.network.hold(&[(2, 1)]);
    let network = world.network.clone();
    let (started, ()) = tokio::join!(world.start(1), async {
        sleep(500).await;
        network.hold(&[]);
    });
    started.unwrap();
    assert_eq!(world.node(1).state().lineage().recoveries(), 2);
}
