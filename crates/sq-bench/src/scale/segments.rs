//! What many small segments cost a cluster.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{Bench, cpu_time, growth};
use crate::batch::{batch, value};
use crate::cluster::brokers::{Cluster, retry};
use crate::cluster::{TOPIC, at_most};
use crate::machine::Pid;
use crate::table::{Row, Unit};
use crate::time::{now, sleep};
use crate::wire::{Connection, produce_frame_for};

const PARTITIONS: i32 = 20;
const SEGMENTS_PER_PARTITION: usize = 1000;
/// Each record fills a segment.
const SEGMENT_BYTES: usize = 1024;
const IDLE_PERIODS: usize = 3;

pub(super) fn run(bench: &Bench) -> Result<Vec<Row>> {
    let mut cluster = Cluster::start_in(&bench.sq, bench.run.dir(), "")?;
    // Moves would keep the brokers busy.
    cluster.set_balancing(false)?;
    let settings = [
        ("segment.bytes", SEGMENT_BYTES.to_string()),
        ("retention.ms", "-1".to_owned()),
    ];
    cluster.create_topic(PARTITIONS, &settings)?;
    let few = idle_percent(&cluster, bench.period)?;
    fill(&cluster)?;
    // At once, while seals may still be queued.
    let last = cluster.brokers().last().context("no broker is running")?.0;
    let stop_ms = cluster.restart(last)?.as_secs_f64() * 1e3;
    let many = idle_percent(&cluster, bench.period)?;

    Connection::open(cluster.any_address()?)?.alter_topic(TOPIC, "retention.bytes", "1")?;
    retry(|| {
        let is_trimmed = cluster.partitions()?.iter().all(|p| p.segments.len() < 5);
        ensure!(is_trimmed, "retention has not deleted the segments");
        Ok(())
    })?;
    // The files go after the metadata. Waits for as long as their number falls.
    let mut before = usize::MAX;
    while std::mem::replace(&mut before, cluster.replicas_on_disk()?) > before {
        sleep(bench.period);
    }
    idle_percent(&cluster, bench.period)?;
    let mut memory = pids(&cluster).into_iter().map(Pid::memory);
    let memory_mib = memory.try_fold(0.0, |most, one| anyhow::Ok(one?.now_mib.max(most)))?;
    Ok(vec![
        growth(
            "idle CPU of a broker: 20000 segments / 20",
            [few, many],
            Unit::Percent,
            2.0,
        ),
        at_most(
            "20000 segments: SIGTERM to exit",
            stop_ms,
            Unit::Milliseconds,
            1e4,
        ),
        at_most(
            "20000 segments: memory after retention",
            memory_mib,
            Unit::Mebibytes,
            80.0,
        ),
    ])
}

fn pids(cluster: &Cluster) -> Vec<Pid> {
    cluster.brokers().map(|(_, broker)| broker.pid()).collect()
}

fn fill(cluster: &Cluster) -> Result<()> {
    let (record, mut writers) = (batch(&[&value(SEGMENT_BYTES)])?, Vec::new());
    for partition in cluster.partitions()? {
        let frame = produce_frame_for(TOPIC, &[partition.index], record.clone())?;
        writers.push((cluster.connect_to_leader(&partition)?, frame));
    }
    for _ in 0..SEGMENTS_PER_PARTITION {
        for (connection, frame) in &mut writers {
            connection.send(frame)?;
        }
        for (connection, _) in &mut writers {
            connection.produced()?;
        }
    }
    Ok(())
}

/// The mean CPU use of a broker, in the quietest of a few periods.
fn idle_percent(cluster: &Cluster, period: Duration) -> Result<f64> {
    let pids = pids(cluster);
    let measure = || {
        let (began, before) = (now(), cpu_time(&pids)?);
        sleep(period);
        let each = cpu_time(&pids)?.saturating_sub(before) / u32::try_from(pids.len())?;
        anyhow::Ok(100.0 * each.div_duration_f64(now() - began))
    };
    // Sealing and deletion may take a while to end.
    (0..IDLE_PERIODS).try_fold(f64::MAX, |least, _| Ok(measure()?.min(least)))
}
