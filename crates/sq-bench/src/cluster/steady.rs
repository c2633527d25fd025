//! Throughput, latency and idle cost of a healthy cluster.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::brokers::Cluster;
use super::{Bench, RECORD_BYTES, TOPIC, at_most};
use crate::batch::{batch, value};
use crate::broker::Broker;
use crate::floor::Floor;
use crate::librdkafka;
use crate::stats::{Latencies, float, per_second};
use crate::table::{Row, Target, Unit};
use crate::time::{now, sleep};
use crate::wire::{Connection, produce_frame};

/// Keeps a long run from filling the disk.
const RETENTION: &str = "retention_check_interval_ms = 500\n[topic]\nsegment.bytes = 67108864\nretention.bytes = 268435456\n";

pub(super) fn saturate(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let single = {
        let dir = tempfile::tempdir_in(bench.run.dir())?;
        let broker = Broker::start_with(&bench.sq, dir.path(), RETENTION)?;
        Connection::open(broker.address())?.create_topic(TOPIC, 1, &[])?;
        throughput(&broker.address().to_string(), bench.args.seconds)?
    };
    let cluster = Cluster::start(bench, RETENTION)?;
    cluster.create_topic(1, &[])?;
    let elections = || -> Result<u64> {
        Ok(cluster.partition(0)?.epoch + cluster.status()?.term.context("no Raft term")?)
    };
    let before = elections()?;
    let rate = throughput(&cluster.bootstrap(), bench.args.load_seconds)?;
    let failovers = float(elections()?.saturating_sub(before));
    let name = format!("saturating load, {} s", bench.args.load_seconds);
    Ok(vec![
        Row::new(format!("{name}: records vs a single node"))
            .figure(rate, Unit::PerSecond)
            .beside(single, Unit::PerSecond)
            .judge(rate / single, Unit::Times, Target::AtLeast(0.25)),
        at_most(
            format!("{name}: leader epoch and Raft term changes"),
            failovers,
            Unit::Count,
            0.0,
        ),
    ])
}

fn throughput(bootstrap: &str, seconds: u64) -> Result<f64> {
    let (mut records, mut took) = (0, Duration::ZERO);
    while took.as_secs() < seconds {
        let run = librdkafka::batched(bootstrap, TOPIC, 1, &value(RECORD_BYTES), 400_000)?;
        records += run.records;
        took += run.took;
    }
    Ok(per_second(records, took))
}

pub(super) fn latency(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let cluster = Cluster::start(bench, "")?;
    cluster.create_topic(1, &[])?;
    let mut connection = cluster.connect_to_leader(&cluster.partition(0)?)?;
    let value = value(RECORD_BYTES);
    let frame = produce_frame(TOPIC, batch(&[&value])?)?;
    connection.produce(&frame)?;
    let dir = tempfile::tempdir_in(bench.run.dir())?;
    let mut disk = Floor::create(dir.path())?;
    let (mut floor, mut sq) = (Latencies::new()?, Latencies::new()?);
    let slice = Duration::from_millis(125);
    for _ in 0..4 * bench.args.seconds {
        floor.record_for(slice, || disk.append(&value))?;
        sq.record_for(slice, || connection.produce(&frame).map(drop))?;
    }
    let (floor, sq) = (floor.summary(), sq.summary());
    let row = Row::new("one record in flight vs disk floor, p50")
        .figure(sq.p50, Unit::Microseconds)
        .beside(floor.p50, Unit::Microseconds)
        .judge(sq.p50 / floor.p50, Unit::Times, Target::AtMost(4.0));
    Ok(vec![row.note(format!("p99 {:.0} us", sq.p99))])
}

pub(super) fn idle(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let cluster = Cluster::start(bench, "")?;
    let pids: Vec<_> = cluster.brokers().map(|(_, broker)| broker.pid()).collect();
    let memory = || {
        pids.iter()
            .try_fold(0.0, |most, pid| anyhow::Ok(pid.memory()?.now_mib.max(most)))
    };
    let cpu = || {
        pids.iter()
            .map(|pid| pid.cpu_time())
            .collect::<Result<Vec<_>>>()
    };
    let empty = memory()?;
    let partitions = bench.args.partitions;
    cluster.create_topic(partitions, &[("segment.bytes", (1 << 20).to_string())])?;
    sleep(Duration::from_secs(2));
    let (begun, before) = (now(), cpu()?);
    sleep(Duration::from_secs(bench.args.seconds));
    let used = cpu()?
        .into_iter()
        .zip(before)
        .map(|(a, b)| a.saturating_sub(b))
        .max();
    let percent = 100.0 * used.unwrap_or_default().div_duration_f64(now() - begun);
    let name = format!("idle, {partitions} empty partitions");
    Ok(vec![
        at_most(
            "idle, no topics: memory of the largest broker",
            empty,
            Unit::Mebibytes,
            25.0,
        ),
        Row::new(format!("{name}: memory of the largest broker"))
            .figure(memory()?, Unit::Mebibytes),
        at_most(
            format!("{name}: CPU of the busiest broker"),
            percent,
            Unit::Percent,
            2.0,
        ),
    ])
}
