//! Brokers whose addresses change.

use super::*;

/// Restarts four brokers, host `n` at `address(places[n])` with the seeds `seeds[n]`.
async fn move_all(world: &mut World, places: [usize; 4], seeds: [&[usize]; 4]) {
    world.kill_all().await;
    let change = |host: usize, config: &mut ClusterConfig| {
        config.listen = address(places[host]);
        config.mode = StartMode::Resume;
        config.seeds = seeds[host].iter().map(|to| address(places[*to])).collect();
    };
    for started in world.start_all(&[0, 1, 2, 3], change).await {
        started.unwrap();
    }
    sleep(1000).await;
    assert_eq!(world.alive(3), [0, 1, 2, 3]);
    let state = world.node(3).state();
    let stored: Vec<_> = state.members().map(|m| m.peer_address.clone()).collect();
    assert_eq!(stored, places.map(address));
}

#[tokio::test(start_paused = true)]
async fn addresses_spread_from_any_connected_seeds() {
    let mut world = World::of(4).await;
    allocate(world.node(0)).await;
    // The voters reach each other only through the learner.
    move_all(&mut world, [10, 11, 12, 13], [&[3], &[3], &[3], &[]]).await;
    move_all(&mut world, [20, 21, 22, 23], [&[], &[], &[], &[0, 1, 2]]).await;
    move_all(&mut world, [30, 31, 32, 33], [&[1], &[2], &[3], &[]]).await;
    assert_eq!(allocate(world.node(3)).await, 1);
}

#[tokio::test(start_paused = true)]
async fn brokers_swap_addresses_without_seeds() {
    let mut world = World::of(4).await;
    move_all(&mut world, [3, 0, 1, 2], [&[]; 4]).await;
    assert_eq!(world.voters(0).await, [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_voter_stays_when_a_learner_moves_to_its_address() {
    let mut world = World::of(4).await;
    world.kill(1).await;
    world.kill(3).await;
    let moved = world.start_with(3, |config| config.listen = address(1));
    moved.await.unwrap();
    sleep(5000).await;
    assert_eq!(world.voters(0).await, [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_seed_name_is_resolved_again() {
    let mut world = World::of(4).await;
    world.kill_all().await;
    let change = |host: usize, config: &mut ClusterConfig| {
        config.listen = address(10 + host);
        config.mode = StartMode::Join(vec![address(10), "learner:1".into()]);
    };
    world.start_all(&[0, 1, 2], change).await;
    // The learner has no seed, and the name leads to it only after the others have a controller.
    let network = world.network.clone();
    let resolving = async {
        sleep(10_000).await;
        network.alias("learner:1", &address(13));
    };
    let starting = world.start_with(3, |config| config.listen = address(13));
    tokio::join!(biased; starting, resolving).0.unwrap();
    assert_eq!(world.alive(3), [0, 1, 2, 3]);
}
