//! The latency around a roll for a closed-loop producer.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use super::paired::SLICE;
use super::producer::{Load, Producer};
use super::{Bench, LocalBroker};
use crate::machine::files;
use crate::stats::Summary;
use crate::table::{Row, Target, Unit};
use crate::time::now;

pub(super) fn run(bench: &Bench<'_>) -> Result<Vec<Row>> {
    if let (Some(address), Some(dir)) = (bench.args.bootstrap, &bench.args.bootstrap_data_dir) {
        return Ok(measure(bench, address, dir)?.rows("external", 2.0));
    }
    let mut rows = Vec::new();
    for (mode, interval_ms, limit) in [("synced", "0", 1.2), ("1 s interval", "1000", 2.0)] {
        let local = bench.start(&["--sync-interval-ms", interval_ms])?;
        let data_dir = local.dir.path().join("data");
        rows.extend(measure(bench, local.broker.address(), &data_dir)?.rows(mode, limit));
    }
    Ok(rows)
}

pub(super) fn against_baseline(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let brokers = [
        bench.start(&[])?,
        bench.start_binary(bench.baseline()?, "", &[])?,
    ];
    let mut recordings = Vec::new();
    for local in &brokers {
        recordings.push(Recording::start(bench, local.broker.address())?);
    }
    let total = bench.args.seconds * bench.args.rounds;
    for _ in 0..total.as_micros().div_ceil(SLICE.as_micros()) {
        recordings
            .iter_mut()
            .try_for_each(|each| each.extend(SLICE))?;
    }
    let p50 = |(recording, local): (&Recording, &LocalBroker)| {
        let samples = recording.samples(&local.dir.path().join("data"))?;
        Ok(Summary::of(samples.crossing).p50)
    };
    let p50s = recordings.iter().zip(&brokers).map(p50);
    let [subject, control] = p50s.collect::<Result<Vec<_>>>()?[..] else {
        bail!("expected two brokers");
    };
    let row = Row::new("sq / baseline: crossing record p50")
        .figure(subject, Unit::Microseconds)
        .beside(control, Unit::Microseconds);
    Ok(vec![row.judge(
        subject / control,
        Unit::Times,
        Target::AtMost(1.05),
    )])
}

fn measure(bench: &Bench<'_>, address: SocketAddr, data_dir: &Path) -> Result<Samples> {
    let mut recording = Recording::start(bench, address)?;
    recording.extend(bench.args.seconds * bench.args.rounds)?;
    recording.samples(data_dir)
}

/// Sends in a closed loop, and returns each record's offset and its latency in microseconds.
pub(crate) fn record(producer: &mut Producer, duration: Duration) -> Result<Vec<(i64, f64)>> {
    let (end, mut latencies) = (now() + duration, Vec::new());
    while now() < end {
        crate::interrupt::check()?;
        let began = now();
        let offset = producer.send()?;
        latencies.push((offset, (now() - began).as_secs_f64() * 1e6));
    }
    Ok(latencies)
}

struct Recording {
    producer: Producer,
    latencies: Vec<(i64, f64)>,
}

impl Recording {
    fn start(bench: &Bench<'_>, address: SocketAddr) -> Result<Self> {
        let load = Load {
            segment_bytes: bench.args.segment_bytes,
            ..Load::SINGLE
        };
        Ok(Self {
            producer: Producer::start(address, load)?,
            latencies: Vec::new(),
        })
    }

    fn extend(&mut self, duration: Duration) -> Result<()> {
        self.latencies.extend(record(&mut self.producer, duration)?);
        Ok(())
    }

    fn samples(&self, data_dir: &Path) -> Result<Samples> {
        let rolls = roll_offsets(data_dir, &self.producer.topic)?;
        let samples = Samples::split(&self.latencies, &rolls);
        ensure!(
            !samples.crossing.is_empty(),
            "no segment rolled; raise --seconds"
        );
        Ok(samples)
    }
}

/// Reads base offsets from the file names, in sq's layout or Kafka's.
pub(crate) fn roll_offsets(data_dir: &Path, topic: &str) -> Result<BTreeSet<i64>> {
    let paths = files(&data_dir.join(topic).join("0"))
        .or_else(|_| files(&data_dir.join(format!("{topic}-0"))))?;
    let segments = paths
        .iter()
        .filter(|path| path.extension().is_some_and(|e| e == "wal" || e == "log"));
    let bases = segments.filter_map(|path| path.file_stem()?.to_str()?.parse().ok());
    Ok(bases.filter(|base| *base > 0).collect())
}

/// Latencies in microseconds, by distance from a roll.
#[derive(Default)]
pub(crate) struct Samples {
    pub(crate) crossing: Vec<f64>,
    next_ten: Vec<f64>,
    pub(crate) others: Vec<f64>,
}

impl Samples {
    pub(crate) fn split(latencies: &[(i64, f64)], rolls: &BTreeSet<i64>) -> Self {
        let mut samples = Self::default();
        for &(offset, latency) in latencies {
            match rolls.range(..=offset).next_back().map(|base| offset - base) {
                Some(0) => samples.crossing.push(latency),
                Some(1..=10) => samples.next_ten.push(latency),
                _ => samples.others.push(latency),
            }
        }
        samples
    }

    fn rows(self, mode: &str, limit: f64) -> Vec<Row> {
        let rolls = self.crossing.len();
        let [crossing, next_ten, others] =
            [self.crossing, self.next_ten, self.others].map(Summary::of);
        let row = |name: &str, value: f64, others: f64| {
            Row::new(format!("{mode}: {name} / others"))
                .figure(value, Unit::Microseconds)
                .beside(others, Unit::Microseconds)
                .ratio(value / others)
        };
        vec![
            row("crossing record p50", crossing.p50, others.p50)
                .judge(
                    crossing.p50 / others.p50,
                    Unit::Times,
                    Target::AtMost(limit),
                )
                .note(format!("{rolls} rolls")),
            row("next ten p50", next_ten.p50, others.p50),
            row("next ten p99", next_ten.p99, others.p99),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_split_by_distance_from_the_last_roll() {
        let latencies = [
            (4, 1.0),
            (5, 2.0),
            (6, 3.0),
            (15, 4.0),
            (16, 5.0),
            (40, 6.0),
        ];
        let samples = Samples::split(&latencies, &[5, 40].into());
        assert_eq!(samples.crossing, [2.0, 6.0]);
        assert_eq!(samples.next_ten, [3.0, 4.0]);
        assert_eq!(samples.others, [1.0, 5.0]);
    }
}
