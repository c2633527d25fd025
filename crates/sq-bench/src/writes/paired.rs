//! Compares two brokers in alternating slices, so that both see the same disk.

use std::net::{SocketAddr, TcpListener};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};

use super::producer::{Load, Producer};
use super::{Bench, LocalBroker, REQUEST_RECORDS};
use crate::broker::ANY_PORT;
use crate::metrics::Metrics;
use crate::stats::{Latencies, median};
use crate::table::{Row, Target, Unit};

const SLICE: Duration = Duration::from_millis(125);
/// Spans a scrape interval, and several journal checkpoints.
const LONG_SLICE: Duration = Duration::from_secs(1);

struct Pair<'a> {
    bench: &'a Bench<'a>,
    name: &'a str,
    subject: LocalBroker,
    control: LocalBroker,
    slice: Duration,
    /// The subject's metrics endpoint, scraped once during each of its slices.
    http: Option<SocketAddr>,
}

pub(super) fn baseline(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let baseline = bench.args.baseline.as_ref().context("needs --baseline")?;
    let pair = Pair {
        bench,
        name: "sq / baseline",
        subject: bench.start(&[])?,
        control: bench.start_binary(baseline, "", &[])?,
        slice: SLICE,
        http: None,
    };
    let ((latency, slower), (throughput, faster)) = (pair.latency()?, pair.throughput(1)?);
    Ok(vec![
        latency.judge(slower, Unit::Times, Target::AtMost(1.05)),
        throughput.judge(faster, Unit::Times, Target::AtLeast(0.95)),
    ])
}

pub(super) fn metrics(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let http = TcpListener::bind(ANY_PORT)?.local_addr()?;
    let pair = Pair {
        bench,
        name: "metrics on / off",
        subject: bench.start(&["--http", &http.to_string()])?,
        control: bench.start(&[])?,
        slice: LONG_SLICE,
        http: Some(http),
    };
    let rows = [
        pair.latency()?,
        pair.throughput(1)?,
        pair.throughput(1_000)?,
    ];
    Ok(rows.map(|(row, ratio)| row.ratio(ratio)).into())
}

impl Pair<'_> {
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
        let mut subject = Producer::start(self.subject.broker.address(), load)?;
        let mut control = Producer::start(self.control.broker.address(), load)?;
        let total = self.bench.args.seconds * self.bench.args.rounds;
        let mut slices = Vec::new();
        for _ in 0..=total.as_micros().div_ceil(self.slice.as_micros()) {
            let measured = figure(&self.subject_slice(&mut subject)?);
            slices.push((measured, figure(&control.send_for(self.slice)?)));
        }
        let warm = || slices.iter().skip(1);
        let row = Row::new(format!("{}: {name}", self.name))
            .figure(median(warm().map(|slice| slice.0)), unit)
            .beside(median(warm().map(|slice| slice.1)), unit);
        Ok((row, median(warm().map(|(a, b)| a / b))))
    }

    fn subject_slice(&self, producer: &mut Producer) -> Result<Latencies> {
        let Some(http) = self.http else {
            return producer.send_for(self.slice);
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
