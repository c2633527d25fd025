//! Members that start from a copy of their directory: an old one, or that of a running member.

use sq_sim::{Keep, test_sample};
use sq_storage::journal::unjournaled;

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
    let copy = tokio::spawn(Cluster::start(unjournaled(fs), config, |_| {}));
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
        let starting = Box::pin(Cluster::start(unjournaled(fs), config, |_| {}));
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

/// Starts host 9 on a copy of a host's disk.
async fn start_copy(
    world: &mut World,
    of: usize,
    change: impl FnOnce(&mut ClusterConfig),
) -> Result<u32, StartError> {
    let files = world.copy(of);
    world.restore(9, &files);
    let change = |config: &mut ClusterConfig| {
        config.mode = StartMode::Resume;
        change(config);
    };
    world.start_with(9, change).await
}

async fn assert_undisturbed(world: &World, host: usize) {
    let node = world.node(host);
    allocate(node).await;
    assert_eq!(
        node.state().member(node.id()).unwrap().peer_address,
        address(host)
    );
    assert!(node.exclusion().is_none() && world.alive(0).contains(&node.id().0));
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_running_member_is_refused() {
    // The only member, and a follower. A cloned machine advertises the original's address.
    for (count, is_cloned) in [(1, false), (3, true), (3, false)] {
        let (mut world, host) = (World::of(count).await, count - 1);
        let files = world.copy(host);
        let advertise = is_cloned.then(|| address(host));
        let refused = start_copy(&mut world, host, |config| config.advertise = advertise).await;
        let message = refused.unwrap_err().to_string();
        assert!(
            message.contains(&format!("it answers at {}", address(host))),
            "{message}"
        );
        let (after, vote) = (world.copy(9), Path::new("/data/@raft/vote"));
        assert!(files.keys().all(|file| after.contains_key(file)) && after[vote] == files[vote]);
        assert_undisturbed(&world, host).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_cannot_reach_the_original_is_refused() {
    let mut world = World::of(3).await;
    sleep(10_000).await;
    let refused = start_copy(&mut world, 2, |config| {
        let names = Arc::new(Mutex::new([(address(2), None)].into()));
        config.network = Arc::new(super::bootstrap::Named(config.network.clone(), names));
    });
    let message = refused.await.unwrap_err().to_string();
    assert!(message.contains("is connected to it"), "{message}");
    assert_undisturbed(&world, 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_replaced_stops_and_stays_out() {
    // A follower, and a sole voter, which stays in session on its own.
    for (count, host) in [(3, 2), (2, 0)] {
        let mut world = World::of(count).await;
        sleep(10_000).await;
        world.network.isolate(&[host]);
        start_copy(&mut world, host, |_| {}).await.unwrap();
        sleep(1000).await;
        world.network.isolate(&[]);
        let stopped = timeout(&SystemClock, PROPOSE_TIMEOUT, world.node(host).removed());
        stopped.await.unwrap();
        assert_eq!(world.node(host).exclusion(), Some(Exclusion::Replaced));
        assert!(!world.node(host).liveness().borrow().in_session);
        world.kill(host).await;
        assert!(is_old_copy(&world.start(host).await));
        allocate(world.node(9)).await;
        assert_eq!(world.node(9).exclusion(), None);
        world.kill(9).await;
        assert!(is_old_copy(&world.start(host).await));
    }
}

/// Older members let a copy register while they go on talking to the original.
#[tokio::test(start_paused = true)]
async fn a_member_stops_when_another_process_is_registered() {
    for is_same_incarnation in [true, false] {
        let mut world = World::of(3).await;
        let (state, id) = (world.node(2).state(), BrokerId(2));
        let mut broker = Broker::clone(state.broker(id).unwrap());
        broker.incarnation += if is_same_incarnation { 0 } else { 100 };
        let register = Operation::RegisterMember {
            broker,
            directory: state.member(id).unwrap().directory,
            peer_address: address(if is_same_incarnation { 9 } else { 2 }),
        };
        world.node(0).propose(register).await.unwrap();
        sleep(1000).await;
        assert_eq!(world.node(2).exclusion(), Some(Exclusion::Replaced));
        // The copy never ran, so the original is still current.
        world.kill(2).await;
        world.start(2).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_waits_only_for_the_old_connections() {
    for (is_silent, limit_ms) in [(false, 500), (true, 7500)] {
        let mut world = World::of(3).await;
        world.network.isolate(if is_silent { &[2] } else { &[] });
        sleep(1).await;
        world.kill(2).await;
        let stopped = SystemClock.now();
        start_copy(&mut world, 2, |_| {}).await.unwrap();
        assert!(
            stopped.elapsed().as_millis() < limit_ms,
            "{:?}",
            stopped.elapsed()
        );
    }
}
