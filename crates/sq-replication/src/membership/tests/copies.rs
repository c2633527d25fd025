//! Members that start from an old copy of their directory.

use sq_sim::{Keep, test_sample};

use super::*;

fn is_old_copy<T>(started: &Result<T, StartError>) -> bool {
    matches!(started, Err(StartError::Excluded(Exclusion::OldCopy(_))))
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_stopped_member_is_refused() {
    // The controller, a follower and a learner.
    for host in test_sample(3, [0, 1, 3]) {
        let mut world = World::of(4).await;
        world.kill(host).await;
        let old = world.copy(host);
        world.start(host).await.unwrap();
        world.kill(host).await;
        let current = world.copy(host);
        world.restore(host, &old);
        for _ in 0..2 {
            assert!(is_old_copy(&world.start(host).await));
            sleep(5000).await;
        }
        let after = world.copy(host);
        assert!(old.keys().all(|file| after.contains_key(file)));
        let vote = Path::new("/data/@raft/vote");
        assert_eq!(after[vote], old[vote]);
        world.restore(host, &current);
        world.start(host).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_running_member_is_refused_after_a_full_restart() {
    let mut world = World::of(3).await;
    sleep(10_000).await;
    let old = world.copy(0);
    allocate(world.node(1)).await;
    sleep(4500).await;
    world.kill_all().await;
    world.restore(0, &old);
    // The copy starts first and alone, and believes that it is the controller.
    let (fs, config) = world.prepare(0).await;
    let copy = tokio::spawn(Cluster::start(fs, config));
    sleep(5000).await;
    for started in world.start_all(&[1, 2], |_, _| {}).await {
        started.unwrap();
    }
    assert!(is_old_copy(&copy.await.unwrap()));
    assert_eq!(allocate(world.node(2)).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_learner_exposes_the_sole_voter() {
    let mut world = World::of(2).await;
    let old = world.copy(0);
    for _ in 0..10 {
        allocate(world.node(1)).await;
        sleep(2000).await;
    }
    world.kill(0).await;
    world.restore(0, &old);
    assert!(is_old_copy(&world.start(0).await));
    // Without a witness it starts, and stops when one returns.
    world.network.isolate(&[1]);
    world.start(0).await.unwrap();
    world.network.isolate(&[]);
    let stopped = timeout(&SystemClock, PROPOSE_TIMEOUT, world.node(0).removed());
    stopped.await.unwrap();
    let expected = Exclusion::OldCopy(BrokerId(1));
    assert_eq!(world.node(0).exclusion(), Some(expected));
    assert_eq!(world.node(1).state().next_producer_id(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_cold_backup_of_all_members_starts() {
    let mut world = World::of(3).await;
    // The others go on for a while, as in any shutdown.
    world.kill(0).await;
    allocate(world.node(2)).await;
    sleep(5000).await;
    world.kill_all().await;
    let backup = [0, 1, 2].map(|host| world.copy(host));
    for _ in 0..2 {
        for started in world.start_all(&[0, 1, 2], |_, _| {}).await {
            started.unwrap();
        }
        assert_eq!(allocate(world.node(0)).await, 1);
        sleep(5000).await;
        world.kill_all().await;
        (0..3).for_each(|host| world.restore(host, &backup[host]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_point_of_a_start_is_no_old_copy() {
    let mut world = World::of(3).await;
    world.kill(1).await;
    let before = world.disks[&1].operations();
    world.start(1).await.unwrap();
    let operations = world.disks[&1].operations() - before;
    for point in test_sample(7, 0..operations + 10) {
        world.kill(1).await;
        let (fs, config) = world.prepare(1).await;
        fs.crash_after(point);
        let starting = Box::pin(Cluster::start(fs, config));
        let started = timeout(&SystemClock, Duration::from_secs(2), starting).await;
        if let Some(Ok(node)) = started {
            node.shut_down().await;
        }
        sleep(10).await;
        let keep = Keep::ALL[usize::try_from(point).unwrap() % Keep::ALL.len()];
        world.disks[&1].power_loss(keep);
        world.start(1).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_cluster_commits_no_marks() {
    let world = World::of(3).await;
    sleep(5000).await;
    let before = world.node(0).quorum().await.unwrap().high_watermark;
    sleep(30_000).await;
    let after = world.node(0).quorum().await.unwrap().high_watermark;
    assert_eq!(after, before);
}
