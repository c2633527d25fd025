//! Brokers whose disks hang.

use sq_sim::{Fault, PathPattern};

use super::*;

fn hang(world: &World, host: usize) {
    world.disks[&host].inject(Fault::delay(Duration::from_mins(1)));
}

async fn heal(world: &World) {
    world
        .disks
        .values()
        .for_each(InMemoryFileSystem::clear_faults);
    sleep(65_000).await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_broker_with_a_hung_disk_is_down_until_the_disk_returns() {
    // The controller, a voter and a learner.
    for host in [0, 1, 3] {
        let world = World::of(4).await;
        hang(&world, host);
        sleep(12_000).await;
        let others: Vec<u32> = (0..4).filter(|id| *id as usize != host).collect();
        assert_eq!(world.alive(2), others);
        assert_eq!(world.node(host).stall(), Some(watchdog::Stall::Disk));
        assert!(!world.node(host).liveness().borrow().in_session);
        assert!(!world.node(host).has_read_lease());
        assert_eq!(allocate(world.node(2)).await, 0);
        heal(&world).await;
        assert_eq!(world.alive(host), [0, 1, 2, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_cannot_store_metadata_is_down() {
    let world = World::of(3).await;
    let log = PathPattern::Under("/data/@raft".into());
    world.disks[&2].inject(Fault::delay(Duration::from_mins(1)).path(log));
    allocate(world.node(0)).await;
    sleep(4000).await;
    assert_eq!(world.alive(1), [0, 1]);
    assert_eq!(world.node(2).stall(), Some(watchdog::Stall::Metadata));
    heal(&world).await;
    assert_eq!(world.alive(2), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn brokers_that_all_stall_stay_alive() {
    let world = World::of(3).await;
    (0..3).for_each(|host| hang(&world, host));
    sleep(15_000).await;
    assert_eq!(world.node(1).liveness().borrow().stalled.len(), 3);
    assert_eq!(world.alive(1), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn the_journals_own_disk_is_probed_too() {
    let mut world = World::of(2).await;
    let disk = world.disk(2).await;
    sq_sim::create_dir_durably(&disk, "/journal".as_ref())
        .await
        .unwrap();
    let started = world.start_with(2, |config| config.journal_dir = Some("/journal".into()));
    started.await.unwrap();
    let delay = |ms| {
        let fault = Fault::delay(Duration::from_millis(ms)).on(&[sq_sim::OpKind::SyncData]);
        disk.inject(fault.path(PathPattern::Under("/journal".into())));
    };
    delay(300);
    sleep(2000).await;
    assert_eq!(world.node(2).disk_probe_time().as_millis(), 300);
    delay(60_000);
    sleep(9000).await;
    assert_eq!(world.node(2).stall(), Some(watchdog::Stall::Disk));
}

#[tokio::test]
async fn the_control_plane_runs_while_the_data_plane_is_blocked() {
    let mut world = World::default();
    for host in 0..2 {
        let own_threads = |config: &mut ClusterConfig| config.has_own_threads = true;
        world.start_with(host, own_threads).await.unwrap();
    }
    let (node, (done, is_done)) = (world.node(1).clone(), std::sync::mpsc::channel());
    world.node(1).endpoint().spawn(Box::pin(async move {
        allocate(&node).await;
        while node.since_busy(BrokerId(0)) == Duration::MAX {
            sleep(10).await;
        }
        done.send(()).unwrap();
    }));
    // This is the only thread of both data planes.
    is_done.recv_timeout(Duration::from_mins(1)).unwrap();
    for host in 0..2 {
        world.node(host).shut_down().await;
    }
}
