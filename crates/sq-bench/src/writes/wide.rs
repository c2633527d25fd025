//! Throughput and first writes by the number of partitions.

use std::net::SocketAddr;

use anyhow::Result;

use super::producer::{Load, Producer};
use super::{Bench, REQUEST_RECORDS, raw_journal};
use crate::cluster::brokers::{Cluster, retry};
use crate::stats::median;
use crate::table::{Row, Target, Unit};
use crate::time::now;

/// The records per second of each round at one partition count.
struct Series {
    partitions: u32,
    target: Option<f64>,
    producer: Producer,
    rates: Vec<f64>,
    floors: Vec<f64>,
}

pub(super) fn standalone(bench: &Bench<'_>) -> Result<Vec<Row>> {
    bench.with_broker(|address| throughput(bench, address, 1, [None, Some(0.4), Some(0.2)]))
}

pub(super) fn replicated(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let measure = |address| throughput(bench, address, 3, [None, None, Some(0.15)]);
    if let Some(address) = bench.args.bootstrap {
        return measure(address);
    }
    let cluster = Cluster::start_in(&bench.sq, bench.run.dir(), &bench.settings())?;
    measure(cluster.any_address()?)
}

fn throughput(
    bench: &Bench<'_>,
    address: SocketAddr,
    replicas: i16,
    targets: [Option<f64>; 3],
) -> Result<Vec<Row>> {
    let (duration, mut all) = (bench.args.seconds, Vec::new());
    for (partitions, target) in [1, 100, 1_000].into_iter().zip(targets) {
        let load = Load {
            replicas,
            ..Load::wide(partitions)
        };
        all.push(Series {
            partitions,
            target,
            producer: Producer::start(address, load)?,
            rates: Vec::new(),
            floors: Vec::new(),
        });
    }
    for _ in 0..bench.args.rounds {
        for series in &mut all {
            if replicas == 1 {
                let floor = raw_journal::measure(bench.run.dir(), series.partitions, duration / 2)?;
                series.floors.push(floor);
            }
            // A cluster may rebalance its leaders during a round.
            let requests = retry(|| {
                series.producer.connect()?;
                series.producer.send_for(duration / 4)?;
                Ok(series.producer.send_for(duration)?.per_second())
            })?;
            series.rates.push(requests * f64::from(REQUEST_RECORDS));
        }
    }
    let one = all.first().map_or(&[][..], |series| &series.rates);
    Ok(all.iter().map(|series| series.row(replicas, one)).collect())
}

impl Series {
    fn row(&self, replicas: i16, one_partition: &[f64]) -> Row {
        let name = format!("factor {replicas}, partitions: {} / 1", self.partitions);
        let mut row = Row::new(name).figure(median(self.rates.clone()), Unit::PerSecond);
        if !self.floors.is_empty() {
            row = row
                .beside(median(self.floors.clone()), Unit::PerSecond)
                .note("beside: raw journal loop");
        }
        let ratio = median(self.rates.iter().zip(one_partition).map(|(a, b)| a / b));
        match self.target {
            Some(target) => row.judge(ratio, Unit::Times, Target::AtLeast(target)),
            None => row.ratio(ratio),
        }
    }
}

pub(super) fn first_write(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let time_ms = |partitions| {
        bench.with_broker(|address| {
            let began = now();
            let _producer = Producer::start(address, Load::wide(partitions))?;
            Ok((now() - began).as_secs_f64() * 1e3)
        })
    };
    let rounds = (0..bench.args.rounds).map(|_| Ok((time_ms(1_000)?, time_ms(10_000)?)));
    let rounds = rounds.collect::<Result<Vec<_>>>()?;
    let ratio = median(rounds.iter().map(|(few, many)| many / few));
    let row = Row::new("first write, partitions: 10000 / 1000")
        .figure(
            median(rounds.iter().map(|round| round.1)),
            Unit::Milliseconds,
        )
        .beside(
            median(rounds.iter().map(|round| round.0)),
            Unit::Milliseconds,
        )
        .judge(ratio, Unit::Times, Target::AtMost(12.0))
        .note("includes creating the topic");
    Ok(vec![row])
}
