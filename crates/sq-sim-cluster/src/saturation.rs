//! Three healthy, equal brokers whose disks cannot keep up with the producers.
//!
//! 1. Every partition is written while the disks are fast. With an even seed, most replicas stay staged.
//! 2. The disks are limited, so that a journal checkpoint takes longer than a follower may be silent.
//! 3. Producers write without a pause. No segment may end, and no leader may change.
//! 4. The limits are lifted, and every record is read back.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sq_meta::SegmentId;
use sq_sim::DiskLimits;

use crate::host::Layout;
use crate::scenarios;
use crate::world::World;

const SECOND: Duration = Duration::from_secs(1);
const PARTITIONS: i32 = 150;
/// None fills during a run.
const SEGMENT_BYTES: u64 = 128 << 10;
const JOURNAL_BYTES: u64 = 1 << 20;
const CHECKPOINTS: u64 = 3;

/// Returns the number of records.
pub(crate) fn run(seed: u64) -> Result<usize> {
    let mut world = start(seed)?;
    let before = active_segments(&world)?;
    for host in &world.hosts {
        host.disk.borrow().set_limits(Some(DiskLimits {
            latency: Duration::from_millis(1 + seed % 4),
            iops: 150,
            bytes_per_second: 2 << 20,
        }));
    }
    for partition in 0..PARTITIONS {
        world.spawn(|workload| workload.produce(partition, Duration::ZERO));
    }
    let mut seconds = 0..60;
    while !has_been_saturated(&world) {
        seconds
            .next()
            .context("liveness: the journals did not fill and drain")?;
        world.run_for(SECOND)?;
        check_nothing_moved(&world, &before)?;
    }
    for host in &world.hosts {
        host.disk.borrow().set_limits(None);
    }
    scenarios::verify(&mut world, PARTITIONS)?;
    check_nothing_moved(&world, &before)?;
    Ok(world.workload.records())
}

fn start(seed: u64) -> Result<World> {
    let layout = Layout::with("", vec![1 << 30; 3]);
    layout.journal_bytes.set(Some(JOURNAL_BYTES));
    let mut world = World::boot(seed, &layout, None)?;
    world.workload.timeout.set(Some(30 * SECOND));
    world.spawn(|workload| workload.create(PARTITIONS, 3, SEGMENT_BYTES));
    world.join("topic creation")?;
    // A stopped producer writes one batch.
    world.workload.stopped.set(true);
    for partition in 0..PARTITIONS {
        world.spawn(|workload| workload.produce(partition, Duration::ZERO));
    }
    world.join("the first appends")?;
    if !seed.is_multiple_of(2) {
        world.run_for(5 * SECOND)?;
    }
    world.workload.stopped.set(false);
    Ok(world)
}

fn has_been_saturated(world: &World) -> bool {
    world.hosts.iter().all(|host| {
        let stats = host.broker().map(|broker| broker.journal_stats());
        tracing::info!("the journal of {} is at {stats:?}", host.name);
        stats.is_some_and(|stats| stats.stalled_appends > 0 && stats.checkpoints >= CHECKPOINTS)
    })
}

fn active_segments(world: &World) -> Result<Vec<SegmentId>> {
    let active = |index| Ok(world.partition(index)?.active.segment.id);
    (0..PARTITIONS).map(active).collect()
}

/// A new leader starts a new segment too.
fn check_nothing_moved(world: &World, before: &[SegmentId]) -> Result<()> {
    let now = active_segments(world)?;
    let moved = now.iter().zip(before).filter(|(a, b)| a != b).count();
    ensure!(
        moved == 0,
        "liveness: healthy brokers gave up {moved} segments"
    );
    Ok(())
}
