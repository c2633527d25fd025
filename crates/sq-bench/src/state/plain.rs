//! Produce and fetch on two broker binaries, in alternating slices.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{Bench, LocalBroker, Pairs, read_back};
use crate::stats::per_second;
use crate::table::{Row, Target, Unit};
use crate::time::now;
use crate::wire::{Connection, Isolation};
use crate::writes::producer::{Load, Producer};

const SLICE: Duration = Duration::from_millis(125);

pub(super) fn run(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let baseline = bench.args.baseline.as_ref().context("needs --baseline")?;
    let [mut single, mut batched, mut uncommitted, mut committed] = <[Pairs; 4]>::default();
    let slices = bench.scale(2, 8);
    for _ in 0..bench.rounds(5) {
        let brokers = [bench.start(&bench.sq, "")?, bench.start(baseline, "")?];
        let [new, old] = brokers.each_ref();

        let mut sides = [
            Side::start(new, Load::SINGLE)?,
            Side::start(old, Load::SINGLE)?,
        ];
        for _ in 0..slices {
            single.measure(sides.each_mut(), |side| {
                Ok(side.producer.send_for(SLICE)?.summary().p50)
            })?;
        }
        for side in &mut sides {
            side.fetch(Isolation::ReadUncommitted)?;
        }

        // The first topics stay, because deleting them would disturb the disk.
        let load = Load::wide(1);
        let mut sides = [Side::start(new, load)?, Side::start(old, load)?];
        for _ in 0..slices {
            batched.measure(sides.each_mut(), |side| {
                Ok(side.producer.send_for(SLICE)?.per_second() * f64::from(load.batch_records))
            })?;
        }

        // Direct writes leave the page cache cold.
        for side in &mut sides {
            side.fetch(Isolation::ReadUncommitted)?;
        }
        for _ in 0..slices / 2 {
            uncommitted.measure(sides.each_mut(), |side| {
                side.fetch(Isolation::ReadUncommitted)
            })?;
            committed.measure(sides.each_mut(), |side| {
                side.fetch(Isolation::ReadCommitted)
            })?;
        }
    }
    let (slower, faster) = (Target::AtMost(1.05), Target::AtLeast(0.95));
    let speed = Unit::MegabytesPerSecond;
    Ok(vec![
        single.row("sq / baseline: one record p50", Unit::Microseconds, slower),
        batched.row("sq / baseline: batched produce", Unit::PerSecond, faster),
        uncommitted.row("sq / baseline: fetch, read_uncommitted", speed, faster),
        committed.row("sq / baseline: fetch, read_committed", speed, faster),
    ])
}

/// A topic on one of the brokers.
struct Side {
    producer: Producer,
    consumer: Connection,
}

impl Side {
    fn start(local: &LocalBroker, load: Load) -> Result<Self> {
        let mut producer = Producer::start(local.broker.address(), load)?;
        producer.send_for(SLICE)?;
        let consumer = Connection::open(local.broker.address())?;
        Ok(Self { producer, consumer })
    }

    /// Reads the whole topic and returns the speed in MB/s.
    fn fetch(&mut self, isolation: Isolation) -> Result<f64> {
        let topic = &self.producer.topic;
        let end = self.consumer.end_offset(topic, 0)?;
        let began = now();
        let bytes = read_back(&mut self.consumer, topic, isolation, end, end)?;
        Ok(per_second(bytes, now() - began) / 1e6)
    }
}
