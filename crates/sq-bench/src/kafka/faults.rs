//! A cluster under a steady load, of which one leader is killed or gets a slow disk.

use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::{self, Signal};

use super::loads::delivered;
use super::results::Figure;
use super::session::{Session, Topic, whole_seconds};
use crate::disk::set::Disks;
use crate::librdkafka::retrying_producer;
use crate::machine::Pid;
use crate::stalls::load::{Load, latency};
use crate::wire::Connection;
use crate::writes::producer;

/// Two for each broker to lead.
const PARTITIONS: u8 = 6;
const RATE: u32 = 500;
const SYNC_DELAY: Duration = Duration::from_millis(300);

/// Starts the load, and picks a broker that leads some of its partitions but is not the controller.
fn prepare(session: &mut Session<'_>) -> Result<(Load, Pid)> {
    let shape = producer::Load {
        partitions: PARTITIONS.into(),
        ..producer::Load::SINGLE
    };
    let topic = session.topics.name(Topic("faults", shape))?;
    let config = retrying_producer(&session.brokers.bootstrap);
    let load = Load::start(&config, &topic, (0..PARTITIONS.into()).collect(), RATE)?;
    delivered(load.run(whole_seconds(session.warm_up)?, 0, || ())?)?;
    let controller = session.brokers.controller()?;
    let metadata = Connection::open(session.brokers.address()?)?.metadata(&[&topic])?;
    let partitions = metadata.topics.iter().flat_map(|topic| &topic.partitions);
    let leaders = partitions.map(|partition| partition.leader_id.0);
    let victim = leaders
        .filter(|id| *id != controller)
        .find_map(|id| session.brokers.pids.get(&id));
    Ok((
        load,
        *victim.context("only the controller leads partitions")?,
    ))
}

pub(super) fn kill_leader(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let (load, victim) = prepare(session)?;
    let victim = process::Pid::from_raw(victim.0.try_into()?).context("the broker has no pid")?;
    let disks = session.meter.disks.as_deref();
    let _limited = disks.map(Disks::limited).transpose()?;
    let mut killed = Ok(());
    // The run lasts until every record is acknowledged.
    let samples = load.run(2, 1, || {
        killed = process::kill_process(victim, Signal::KILL);
    })?;
    killed.context("cannot kill the leader")?;
    let pause_ms = latency(&delivered(samples)?, ..).max;
    Ok(vec![Figure::cost(
        "Leader killed: write pause, s",
        pause_ms / 1e3,
    )])
}

pub(super) fn slow_disk(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let syncs = session.syncs.context("syncs are not intercepted")?;
    let (load, victim) = prepare(session)?;
    let third = whole_seconds(4 * session.period)?;
    let slow = || load.run(3 * third, 0, || syncs.delay(Some(victim), SYNC_DELAY));
    let samples = delivered(session.meter.measure(slow)?.0)?;
    let job = format!(
        "One broker's syncs take {} ms longer: p99",
        SYNC_DELAY.as_millis()
    );
    let split = f64::from(2 * third);
    Ok(vec![
        Figure::cost(
            format!("{job} in the first {split} s, ms"),
            latency(&samples, ..split).p99,
        ),
        Figure::cost(
            format!("{job} in the next {third} s, ms"),
            latency(&samples, split..).p99,
        ),
    ])
}
