//! What a seed runs: random faults, or a directed sequence that chance rarely produces.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use sq_meta::Partition;
use sq_sim::Stop;

use crate::applications;
use crate::bucket::SharedBucket;
use crate::client::{Version, events};
use crate::history::{OUTPUTS, PARTITIONS, TABLE, TRIMMED_TABLE};
use crate::host::{Layout, name};
use crate::invariants::check_repaired;
use crate::queues;
use crate::reassignments;
use crate::spread::{check_balance, check_racks};
use crate::workload::Workload;
use crate::world::World;

const SECOND: Duration = Duration::from_secs(1);

/// Returns the numbers of records, of sealed segments and of moved replicas.
pub(crate) fn run(seed: u64) -> Result<(usize, usize, usize)> {
    let world = match seed % 50 {
        0 => deposed_leader_meets_restarted_replica(seed)?,
        1 => only_a_wiped_replica_answers(seed)?,
        12 => a_rack_is_lost_and_returns(seed)?,
        25 => a_marker_arrives_in_the_next_transaction(seed)?,
        37 => transactions_and_compaction(seed)?,
        49 => a_leaders_disk_hangs(seed)?,
        // These take half as long as the others.
        _ if seed % 7 % 2 == 1 => plain_clients(seed)?,
        _ => transactions_and_compaction(seed)?,
    };
    let (records, invariants) = (world.workload.records(), &world.invariants);
    Ok((records, invariants.sealed_segments(), invariants.moves))
}

/// One in three of the seeds with random faults. None of them looks for a bug outside tiering.
fn bucket(seed: u64) -> Option<SharedBucket> {
    (matches!(seed % 7, 1 | 2) || seed % 21 == 6).then(|| SharedBucket::new(seed))
}

fn plain_clients(seed: u64) -> Result<World> {
    let layout = Layout::new(seed, 3 + (seed % 3) as usize);
    let mut world = World::start_on(seed, &layout, bucket(seed), 2, 3)?;
    queues::start(&mut world, &[events(0)])?;
    for partition in [0, 0, 1] {
        let pause = Duration::from_millis(10) + world.millis(200);
        world.spawn(|workload| workload.produce(partition, pause));
    }
    for partition in [0, 1] {
        world.spawn(|workload| workload.consume(partition));
    }
    world.spawn(Workload::commit);
    run_with_faults(&mut world, seed, 2).map(|()| world)
}

fn transactions_and_compaction(seed: u64) -> Result<World> {
    let mut world = with_applications(seed, 3 + (seed % 2) as usize, bucket(seed))?;
    let shared = [OUTPUTS[0], TABLE, TRIMMED_TABLE];
    queues::start(
        &mut world,
        shared.get((seed % 3) as usize).copied().as_slice(),
    )?;
    if seed % 50 == 37 {
        // Retention once took the markers and gaps that such a leader stamped for expired.
        let (_, chain) = world.chain(TRIMMED_TABLE).context("no such partition")?;
        world.set_clock(world.host_of(chain.leader)?, -7 * 86_400_000)?;
    }
    start_applications(&mut world);
    run_with_faults(&mut world, seed, 1).map(|()| world)
}

pub(crate) fn start_applications(world: &mut World) {
    let pause = Duration::from_millis(150) + world.millis(300);
    world.spawn(|workload| workload.produce(0, pause));
    for version in [Version::V1, Version::V2] {
        world.spawn_application(|workload, rng| applications::transact(workload, rng, version));
    }
    world.spawn_application(applications::copy);
    for table in [TABLE, TRIMMED_TABLE] {
        world.spawn_application(|workload, rng| applications::update(workload, rng, table));
    }
    for partition in PARTITIONS {
        world.spawn_application(|workload, rng| applications::consume(workload, rng, partition));
    }
    world.spawn_application(applications::delete_records);
}

pub(crate) fn with_applications(
    seed: u64,
    hosts: usize,
    bucket: Option<SharedBucket>,
) -> Result<World> {
    let mut world = World::start_on(seed, &Layout::new(seed, hosts), bucket, 1, 3)?;
    world.has_applications = true;
    world.spawn(applications::create);
    world.join("the creation of the applications' topics")?;
    Ok(world)
}

fn run_with_faults(world: &mut World, seed: u64, partitions: i32) -> Result<()> {
    if world.bucket.is_some() {
        world.spawn_application(Workload::reread);
    }
    // The self-test uses none of these seeds.
    let reassigns = seed % 7 >= 5;
    if reassigns {
        reassignments::start(world);
    }
    random_faults(world, 8)?;
    verify(world, partitions)?;
    if reassigns {
        reassignments::finish(world)?;
    }
    verify_repair(world, seed)?;
    let Some(bucket) = &world.bucket else {
        return Ok(());
    };
    if bucket.restores {
        world.restore()?;
        random_faults(world, 2)?;
        verify(world, partitions)?;
    }
    world.verify_tiering()
}

fn random_faults(world: &mut World, count: usize) -> Result<()> {
    world.run_for(SECOND / 2)?;
    for _ in 0..count {
        // Short gaps put the next fault into the middle of a roll or a failover.
        let most = if world.rng.random() { 100 } else { 2000 };
        let gap = world.millis(most);
        world.run_for(gap)?;
        world.inject()?;
        world.inject_into_bucket();
    }
    world.run_for(SECOND / 2)
}

/// Full repair waits for suspicions to expire, which takes longer than the rest of a run.
fn verify_repair(world: &mut World, seed: u64) -> Result<()> {
    if seed.is_multiple_of(13) {
        wait_until_repaired(world)?;
    }
    Ok(())
}

/// Waits for every segment to have its replicas and racks, and for the disks to be balanced.
pub(crate) fn wait_until_repaired(world: &mut World) -> Result<()> {
    let check = |world: &World| {
        check_racks(world).context("liveness: the rack spread was not restored")?;
        check_balance(world).context("liveness: the disks were not balanced")?;
        check_repaired(&world.state, &world.hosts, 3).context("liveness: repair did not finish")
    };
    for _ in 0..60 {
        world.run_for(2 * SECOND)?;
        if check(world).is_ok() {
            break;
        }
    }
    check(world)
}

/// Heals the cluster, appends to every partition (I7) and reads everything back.
pub(crate) fn verify(world: &mut World, partitions: i32) -> Result<()> {
    world.heal();
    world.workload.stopped.set(true);
    for partition in 0..partitions {
        world.spawn(|workload| workload.produce(partition, Duration::ZERO));
    }
    world.join("clients to finish after the faults (I7)")?;
    for partition in 0..partitions {
        world.spawn(|workload| workload.consume(partition));
    }
    world.spawn(Workload::verify);
    world.join("the final read")?;
    if world.has_applications {
        world.spawn(applications::verify);
        world.join("transactions to end: no open transaction and no pending offset")?;
        for table in [TABLE, TRIMMED_TABLE] {
            world.spawn_application(|workload, rng| {
                applications::verify_compacted(workload, rng, table)
            });
        }
        world.join("compaction to finish")?;
        for partition in PARTITIONS {
            let (id, _) = world.chain(partition).context("no such partition")?;
            let segments = world.state.archived(id).count();
            tracing::info!("the archive of {partition} has {segments} segments");
        }
    }
    let shared: Vec<_> = world.workload.queues.borrow().keys().copied().collect();
    for partition in shared {
        world.spawn(|workload| queues::verify(workload, partition));
    }
    world.join("the share groups to finish")?;
    world.check_rolls()
}

/// Five brokers and one partition with two replicas; returns their hosts, the leader's first.
fn pair(seed: u64) -> Result<(World, usize, usize)> {
    let mut world = World::start(seed, 5, 1, 2)?;
    world.run_for(SECOND)?;
    let chain = world.partition(0)?;
    let follower = chain
        .active
        .segment
        .replicas
        .iter()
        .find(|id| *id != chain.leader)
        .context("no follower")?;
    let (leader, follower) = (world.host_of(chain.leader)?, world.host_of(follower)?);
    Ok((world, leader, follower))
}

fn deposed_leader_meets_restarted_replica(seed: u64) -> Result<World> {
    let (mut world, leader, follower) = pair(seed)?;
    world.isolate(leader);
    world.wait_for("a failover", |world| {
        world
            .partition(0)
            .is_ok_and(|chain| chain.elected && chain.epoch > 0)
    })?;
    // The partition moves on, so that the restarted replica hears no newer epoch from its leader.
    // It must be back before the deposed leader disconnects its clients, after 6 s.
    world.crash(follower, Stop::Process, 4 * SECOND)?;
    let (epoch, host) = (world.partition(0)?.epoch, world.host(follower)?);
    world.wait_for("a second failover or the restart", |world| {
        let has_moved = |chain: &Partition| chain.elected && chain.epoch > epoch;
        world.partition(0).is_ok_and(has_moved) || host.broker().is_some()
    })?;
    if host.broker().is_none() {
        world.restart(follower)?;
    }
    world.wait_for("the restart", |_| host.broker().is_some())?;
    world.sim.repair(name(leader), name(follower));
    world.spawn(|workload| workload.produce_to(leader, "to a deposed leader"));
    world.join("the stale append")?;
    verify(&mut world, 1).map(|()| world)
}

fn only_a_wiped_replica_answers(seed: u64) -> Result<World> {
    let (mut world, leader, follower) = pair(seed)?;
    world.spawn(|workload| workload.produce_to(leader, "before the wipe"));
    world.join("the append")?;
    world.crash(leader, Stop::Process, 6 * SECOND)?;
    world.wipe_replicas(follower, Duration::ZERO)?;
    verify(&mut world, 1).map(|()| world)
}

/// The leader, which may also be the controller, is replaced and gets nothing back while it hangs.
fn a_leaders_disk_hangs(seed: u64) -> Result<World> {
    let mut world = World::start(seed, 3, 2, 3)?;
    for partition in [0, 1] {
        world.spawn(|workload| workload.produce(partition, SECOND / 10));
    }
    world.run_for(2 * SECOND)?;
    let leader = world.partition(0)?.leader;
    let hung_at = world.sim.elapsed();
    world.delay_disk(world.host_of(leader)?, 30 * SECOND)?;
    let is_replaced = |world: &World| {
        let chains = (0..2).filter_map(|index| world.partition(index).ok());
        chains
            .filter(|chain| chain.elected && chain.leader != leader)
            .count()
            == 2
    };
    world.wait_for("a failover", is_replaced)?;
    let pause = world.sim.elapsed().saturating_sub(hung_at);
    tracing::info!("the hung leader was replaced after {pause:?}");
    ensure!(pause < 7 * SECOND, "liveness: the failover took {pause:?}");
    let before = world.workload.records();
    world.run_for(15 * SECOND)?;
    ensure!(
        is_replaced(&world) && world.workload.records() > before + 100,
        "liveness: writes did not resume around the hung disk"
    );
    verify(&mut world, 2).map(|()| world)
}

fn a_marker_arrives_in_the_next_transaction(seed: u64) -> Result<World> {
    let mut world = with_applications(seed, 5, None)?;
    world.spawn_application(applications::delay_a_marker);
    world.join("two transactions")?;
    verify(&mut world, 1).map(|()| world)
}

/// The first brokers to join, and so the first voters, share the rack that is lost.
fn a_rack_is_lost_and_returns(seed: u64) -> Result<World> {
    let layout = Layout::with("aabcb", vec![64 << 20; 5]);
    let mut world = World::start_on(seed, &layout, None, 2, 3)?;
    for partition in [0, 1] {
        world.spawn(|workload| workload.produce(partition, SECOND / 20));
    }
    world.run_for(3 * SECOND)?;
    let victim = world.rng.random_range(0..5);
    world.lose_rack(victim, 12 * SECOND)?;
    world.run_for(7 * SECOND)?;
    let before = world.workload.records();
    world.run_for(4 * SECOND)?;
    ensure!(
        world.workload.records() > before + 50,
        "liveness: writes did not go on without a rack"
    );
    world.wait_for("the rack to return", |world| {
        world.hosts.iter().all(|host| host.broker().is_some())
    })?;
    verify(&mut world, 2)?;
    wait_until_repaired(&mut world)?;
    // Through the replicas that have moved.
    verify(&mut world, 2).map(|()| world)
}
