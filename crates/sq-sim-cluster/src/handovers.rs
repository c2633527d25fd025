//! Leaders move and brokers stop under load. Many handovers meet a crash or a cut link at a random step.

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use rand::seq::IndexedRandom;
use sq_meta::{BrokerId, PartitionId};
use sq_sim::Stop;

use crate::applications;
use crate::host::name;
use crate::scenarios::{start_applications, verify, with_applications};
use crate::workload::Workload;
use crate::world::World;

const SECOND: Duration = Duration::from_secs(1);
/// A handover takes about this long.
const HANDOVER_MS: u64 = 120;

/// Returns the number of records.
pub(crate) fn run(seed: u64) -> Result<usize> {
    if seed % 9 == 3 {
        return a_forwarded_commit_arrives_in_the_next_transaction(seed);
    }
    let hosts = 3 + (seed % 2) as usize;
    let (mut world, partitions) = if seed % 3 == 2 {
        let mut world = with_applications(seed, hosts, None)?;
        start_applications(&mut world);
        (world, 1)
    } else {
        let world = World::start(seed, hosts, 2, 3)?;
        for (partition, pause_ms) in [(0, 10), (0, 40), (1, 300)] {
            world.spawn(|workload| workload.produce(partition, Duration::from_millis(pause_ms)));
        }
        for partition in [0, 1] {
            world.spawn(|workload| workload.consume(partition));
        }
        world.spawn(Workload::commit);
        (world, 2)
    };
    world.run_for(SECOND)?;
    for _ in 0..3 {
        begin_transfer(&mut world)?;
        world.run_for(SECOND / 2)?;
    }
    let brokers = world.hosts.iter().filter_map(|host| host.broker());
    let handovers = brokers.filter_map(|broker| Some(broker.replicator()?.handovers()));
    ensure!(
        handovers.sum::<u64>() > 0,
        "liveness: no leader was handed over"
    );
    for _ in 0..4 {
        interrupt_a_handover(&mut world)?;
    }
    verify(&mut world, partitions)?;
    Ok(world.workload.records())
}

/// The transaction coordinator moves, and the link from the old one to the new one holds up a forwarded commit.
fn a_forwarded_commit_arrives_in_the_next_transaction(seed: u64) -> Result<usize> {
    let mut world = with_applications(seed, 5, None)?;
    let (old, new) = (
        Rc::<OnceCell<usize>>::default(),
        Rc::<OnceCell<usize>>::default(),
    );
    let hosts = [Rc::clone(&old), Rc::clone(&new)];
    world.spawn_application(|workload, rng| applications::delay_a_commit(workload, rng, hosts));
    world.wait_for("the first transaction", |_| old.get().is_some())?;
    let old = *old.get().context("no coordinator")?;
    let target = (old + world.rng.random_range(1..5)) % 5;
    let id_of = |host| Some(world.host(host).ok()?.broker()?.cluster()?.id());
    let (from, to) = id_of(old).zip(id_of(target)).context("a broker is down")?;
    let left = move |world: &World| {
        let logs = world
            .state
            .topics()
            .filter(|t| t.name.as_str().starts_with("__sq_transactions"));
        let chains = logs.flat_map(|log| {
            (0..)
                .zip(&log.partitions)
                .map(|(at, chain)| (log.id, at, chain))
        });
        let led = chains.filter(|(.., chain)| chain.leader == from);
        led.map(|(topic, partition, _)| PartitionId { topic, partition })
            .collect::<Vec<_>>()
    };
    for id in left(&world) {
        world.host(old)?.request_transfer(id, to);
    }
    world.wait_for("the coordinator to move", |world| left(world).is_empty())?;
    world.run_for(Duration::from_millis(HANDOVER_MS))?;
    new.get_or_init(|| target);
    world.join("two transactions")?;
    verify(&mut world, 1)?;
    Ok(world.workload.records())
}

/// Asks for any partition to move. Returns the hosts of its leader and of the target.
fn begin_transfer(world: &mut World) -> Result<[usize; 2]> {
    let mut chains = Vec::new();
    for topic in world.state.topics() {
        let ids = (0..).map(|partition| PartitionId {
            topic: topic.id,
            partition,
        });
        chains.extend(ids.zip(topic.partitions.iter().map(|chain| chain.leader)));
    }
    let (id, leader) = *chains.choose(&mut world.rng).context("no partition")?;
    let others: Vec<BrokerId> = (world.state.brokers().map(|broker| broker.id))
        .filter(|id| *id != leader)
        .collect();
    let to = *others.choose(&mut world.rng).context("no other broker")?;
    let hosts = [world.host_of(leader)?, world.host_of(to)?];
    world.host(world.host_of(leader)?)?.request_transfer(id, to);
    Ok(hosts)
}

fn interrupt_a_handover(world: &mut World) -> Result<()> {
    let [leader, target] = begin_transfer(world)?;
    if world.rng.random_ratio(1, 3) {
        world.host(leader)?.sigterm.notify_waiters();
    }
    let delay = world.millis(HANDOVER_MS);
    world.run_for(delay)?;
    let mut brokers = world.hosts.iter().filter_map(|host| host.broker());
    let controller = brokers.find_map(|broker| broker.cluster()?.controller());
    let controller = controller.map_or(Ok(leader), |id| world.host_of(id))?;
    let stop = *Stop::ALL.choose(&mut world.rng).context("no stop")?;
    let down_for = world.millis(1500);
    match world.rng.random_range(0..6) {
        0 => world.crash(leader, stop, down_for)?,
        1 => world.crash(target, stop, down_for)?,
        2 => world.crash(controller, stop, down_for)?,
        3 => world.sim.hold(name(leader), name(target)),
        4 => world.sim.hold(name(target), name(controller)),
        _ => world.host(target)?.sigterm.notify_waiters(),
    }
    // Long enough for the old leader to give up, and for the held messages to arrive late.
    let pause = SECOND + world.millis(2000);
    world.run_for(pause)?;
    world.heal();
    world.wait_for("the brokers to return", |world| {
        world.hosts.iter().all(|host| host.broker().is_some())
    })?;
    world.run_for(SECOND / 2)
}
