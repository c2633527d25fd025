//! Compares two brokers in alternating slices, so that both see the same disk.

use std::net::{SocketAddr, TcpListener};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};

use super::producer::{Load, Producer};
use super::{Bench, REQUEST_RECORDS};
use crate::broker::ANY_PORT;
use crate::cluster::brokers::{Cluster, retry};
use crate::metrics::Metrics;
use crate::stats::{Latencies, median};
use crate::table::{Row, Target, Unit};

pub(super) const SLICE: Duration = Duration::from_millis(125);
/// Spans a scrape interval, and several journal checkpoints.
const LONG_SLICE: Duration = Duration::from_secs(1);

struct Pair<'a> {
    bench: &'a Bench<'a>,
    name: &'a str,
    subject: SocketAddr,
    control: SocketAddr,
    replicas: i16,
    slice: Duration,
    /// The subject's metrics endpoint, scraped once during each of its slices.
    http: Option<SocketAddr>,
}

pub(super) fn baseline(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let (subject, control) = (
        bench.start(&[])?,
        bench.start_binary(bench.baseline()?, "", &[])?,
    );
    let pair = Pair {
        slice: SLICE,
        ..Pair::new(bench, subject.broker.address(), control.broker.address())
    };
    let ((latency, slower), (throughput, faster)) = (pair.latency()?, pair.throughput(1)?);
    Ok(vec![
        latency.judge(slower, Unit::Times, Target::AtMost(1.05)),
        throughput.judge(faster, Unit::Times, Target::AtLeast(0.95)),
    ])
}

pub(super) fn wide(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let (subject, control) = (
        bench.start(&[])?,
        bench.start_binary(bench.baseline()?, "", &[])?,
    );
    let pair = Pair::new(bench, subject.broker.address(), control.broker.address());
    let (throughput, faster) = pair.throughput(1_000)?;
    let peak_mib = subject.broker.pid().memory()?.peak_mib;
    Ok(vec![
        throughput.judge(faster, Unit::Times, Target::AtLeast(1.5)),
        Row::new("sq / baseline: peak memory")
            .figure(peak_mib, Unit::Mebibytes)
            .beside(control.broker.pid().memory()?.peak_mib, Unit::Mebibytes)
            .judge(peak_mib, Unit::Mebibytes, Target::AtMost(300.0)),
    ])
}

pub(super) fn wide_cluster(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let subject = Cluster::start_in(&bench.sq, bench.run.dir(), &bench.settings())?;
    let control = Cluster::start_in(bench.baseline()?, bench.run.dir(), "")?;
    let pair = Pair {
        name: "sq / baseline, factor 3",
        replicas: 3,
        ..Pair::new(bench, subject.any_address()?, control.any_address()?)
    };
    let (throughput, faster) = pair.throughput(1_000)?;
    Ok(vec![throughput.judge(
        faster,
        Unit::Times,
        Target::AtLeast(1.5),
    )])
}

pub(super) fn metrics(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let http = TcpListener::bind(ANY_PORT)?.local_addr()?;
    let (subject, control) = (
        bench.start(&["--http", &http.to_string()])?,
        bench.start(&[])?,
    );
    let pair = Pair {
        name: "metrics on / off",
        http: Some(http),
        ..Pair::new(bench, subject.broker.address(), control.broker.address())
    };
    let rows = [
        pair.latency()?,
        pair.throughput(1)?,
        pair.throughput(1_000)?,
    ];
    Ok(rows.map(|(row, ratio)| row.ratio(ratio)).into())
}

impl<'a> Pair<'a> {
    fn new(bench: &'a Bench<'a>, subject: SocketAddr, control: SocketAddr) -> Self {
        Self {
            bench,
            name: "sq / baseline",
            subject,
            control,
            replicas: 1,
            slice: LONG_SLICE,
            http: None,
        }
    }

    fn latency(&self) -> Result<(Row, f64)> {
        let p50 = |latencies: &Latencies| latencies.summary().p50;
        self.compare("one record p50", Load::SINGLE, Unit::Microseconds, p50)
    }

    fn throughput(&self, partitions: u32) -> Result<(Row, f64)> {
        let rate = |latencies: &Latencies| latencies.per_second() * f64::from(REQUEST_RECORDS);
        let name = format!("throughput, partitions: {partitions}");
        self.compare(&name, Load::wide(partitions), Unit::PerSecond, rate)
    }

    /// Returns the row and the median ratio of adjacent slices.
    fn compare(
        &self,
        name: &str,
        load: Load,
        unit: Unit,
        figure: fn(&Latencies) -> f64,
    ) -> Result<(Row, f64)> {
        let load = Load {
            replicas: self.replicas,
            ..load
        };
        let mut subject = Producer::start(self.subject, load)?;
        let mut control = Producer::start(self.control, load)?;
        let total = self.bench.args.seconds * self.bench.args.rounds;
        let mut slices = Vec::new();
        for _ in 0..=total.as_micros().div_ceil(self.slice.as_micros()) {
            let measured = figure(&self.subject_slice(&mut subject)?);
            slices.push((measured, figure(&self.send(&mut control)?)));
        }
        let warm = || slices.iter().skip(1);
        let row = Row::new(format!("{}: {name}", self.name))
            .figure(median(warm().map(|slice| slice.0)), unit)
            .beside(median(warm().map(|slice| slice.1)), unit);
        Ok((row, median(warm().map(|(a, b)| a / b))))
    }

    fn send(&self, producer: &mut Producer) -> Result<Latencies> {
        if self.replicas == 1 {
            return producer.send_for(self.slice);
        }
        // A cluster may rebalance its leaders at any time.
        retry(|| {
            producer.connect()?;
            producer.send_for(self.slice)
        })
    }

    fn subject_slice(&self, producer: &mut Producer) -> Result<Latencies> {
        let Some(http) = self.http else {
            return self.send(producer);
        };
        thread::scope(|scope| {
            let scraper = scope.spawn(move || Metrics::scrape(http));
            let latencies = producer.send_for(self.slice);
            scraper
                .join()
                .map_err(|_| anyhow!("the scraper panicked"))??;
            latencies
        })
    }
}
