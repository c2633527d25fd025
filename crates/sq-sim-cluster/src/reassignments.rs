//! An operator who keeps reassigning partitions and cancelling that, in the middle of the faults.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use sq_sim::Clock;

use crate::client::{TopicPartition, events, retry};
use crate::history::PARTITIONS;
use crate::host::Turmoil;
use crate::workload::Workload;
use crate::world::World;

const FACTOR: usize = 3;

fn partitions(world: &World) -> Vec<TopicPartition> {
    let others = PARTITIONS.into_iter().filter(|_| world.has_applications);
    others.chain([events(0)]).collect()
}

pub(crate) fn start(world: &mut World) {
    let brokers = world.state.brokers().map(|one| one.id.0.cast_signed());
    let (brokers, partitions): (Vec<_>, _) = (brokers.collect(), partitions(world));
    world.spawn_application(|workload, rng| operate(workload, rng, brokers, partitions));
}

async fn operate(
    workload: Rc<Workload>,
    mut rng: StdRng,
    mut brokers: Vec<i32>,
    partitions: Vec<TopicPartition>,
) -> Result<()> {
    let mut client = workload.client();
    while !workload.stopped.get() {
        let partition = *partitions.choose(&mut rng).context("no partition")?;
        brokers.shuffle(&mut rng);
        let target = brokers.get(..FACTOR).filter(|_| rng.random_ratio(3, 4));
        if let Err(error) = client.reassign(partition, target).await {
            client.recover(error).await?;
        }
        let pause = Duration::from_millis(rng.random_range(0..1500));
        Turmoil.sleep(pause).await;
    }
    Ok(())
}

/// Checks the healed cluster, and unpins everything for the checks of racks and balance.
pub(crate) fn finish(world: &mut World) -> Result<()> {
    world.wait_for(
        "each reassignment to end or to name its obstacle",
        |world| {
            world.state.reassignments().all(|one| {
                let mut brokers = world.hosts.iter().filter_map(|host| host.broker());
                brokers.any(|broker| {
                    let replicator = broker.replicator();
                    replicator.is_some_and(|r| r.obstacle(&world.state, one).is_some())
                })
            })
        },
    )?;
    let partitions = partitions(world);
    world.spawn(|workload| async move {
        let mut client = workload.client();
        for partition in partitions {
            retry!(client.unpin(partition));
        }
        Ok(())
    });
    world.join("the partitions to be unpinned")
}
