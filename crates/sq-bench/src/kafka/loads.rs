//! The jobs on healthy brokers. Their loads are those of the other commands.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::disk_jobs;
use super::results::Figure;
use super::session::{SINGLE, Session, Topic, whole_seconds};
use crate::batch::value;
use crate::floor::Floor;
use crate::interrupt;
use crate::librdkafka::{CLIENT_TIMEOUT, Sender, retrying_producer};
use crate::scale::tail::{self, Tail};
use crate::stalls::load::{self as scheduled, Sample};
use crate::state::read_back;
use crate::state::transactions::{COMMIT_INTERVAL, QUEUE, Route, saturate};
use crate::stats::{Summary, median, per_second};
use crate::table::grouped;
use crate::time::now;
use crate::wire::Isolation;
use crate::writes::crossing::{self, Samples};
use crate::writes::producer::{Load, Producer};
use crate::writes::{RECORD_BYTES, REQUEST_RECORDS};

/// The smallest that Kafka allows.
const CROSSING_SEGMENT_BYTES: u64 = 1 << 20;
/// Enough for ten rolls.
const CROSSING_RECORDS: usize = 10_000;
/// The wide jobs must span several of sq's journal checkpoints, and the tail jobs many ticks of CPU time.
const LONG_PERIODS: u32 = 4;
/// What the consumers read for each of `--seconds`.
const BACKLOG_RECORDS_PER_MS: u128 = 400;

fn wide_topic(partitions: u32) -> Topic {
    Topic("wide", Load::wide(partitions))
}

pub(super) fn label(job: &str, partitions: u32) -> String {
    let plural = if partitions == 1 { "" } else { "s" };
    format!("{job}, {} partition{plural}", grouped(partitions.into()))
}

pub(super) fn single(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let period = session.period;
    let (latencies, _) = session.produce(SINGLE, |producer| producer.send_for(period))?;
    let p50 = latencies.summary().p50;
    let mut figures = vec![Figure::cost("One record in flight: p50, µs", p50)];
    // An external broker may have another disk.
    if !session.brokers.pids.is_empty() {
        let mut disk = Floor::create(match &session.meter.disks {
            Some(disks) => disks.mount_point(0)?,
            None => session.dir()?,
        })?;
        let (floor, _) = session
            .meter
            .measure(|| disk.round(&value(RECORD_BYTES), period / 4))?;
        figures.extend([
            Figure::context("The disk floor: p50, µs", floor.latency.p50),
            Figure::context(
                "One record in flight: multiple of the floor",
                p50 / floor.latency.p50,
            ),
        ]);
    }
    Ok(figures)
}

pub(super) fn fixed_rate(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let (topic, rate) = (session.topics.name(SINGLE)?, session.bench.args.rate);
    let config = retrying_producer(&session.brokers.bootstrap);
    let load = scheduled::Load::start(&config, &topic, vec![0], rate)?;
    delivered(load.run(whole_seconds(session.warm_up)?, 0, || ())?)?;
    let seconds = whole_seconds(5 * session.period)?;
    let (samples, cpu) = session
        .meter
        .measure(|| delivered(load.run(seconds, 0, || ())?))?;
    let job = format!("{} records/s", grouped(rate.into()));
    let latency = scheduled::latency(&samples, ..);
    let quantiles = [
        ("p50", latency.p50),
        ("p99", latency.p99),
        ("p99.9", latency.p999),
    ];
    let figures = quantiles.map(|(name, ms)| Figure::cost(format!("{job}: {name}, ms"), ms));
    let cpu = session.meter.per_record(&job, cpu, samples.len() as u64);
    Ok(figures.into_iter().chain(cpu).collect())
}

/// Fails unless every record was acknowledged.
pub(super) fn delivered(samples: Vec<Sample>) -> Result<Vec<Sample>> {
    let failed = scheduled::failed(&samples);
    ensure!(
        failed == 0,
        "{failed} of {} records were not acknowledged",
        samples.len()
    );
    Ok(samples)
}

pub(super) fn crossing(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let load = Load {
        segment_bytes: CROSSING_SEGMENT_BYTES,
        ..Load::SINGLE
    };
    let (topic, period) = (Topic("crossing", load), session.period);
    let (latencies, _) = session.produce(topic, |producer| {
        let (deadline, mut latencies) = (
            now() + CLIENT_TIMEOUT / 4,
            crossing::record(producer, period)?,
        );
        while latencies.len() < CROSSING_RECORDS && now() < deadline {
            latencies.extend(crossing::record(producer, period / 8)?);
        }
        Ok(latencies)
    })?;
    let samples = Samples::split(
        &latencies,
        &session.brokers.rolls(&session.topics.name(topic)?)?,
    );
    ensure!(
        !samples.crossing.is_empty(),
        "no segment rolled; raise --seconds"
    );
    let (crossing, others) = (median(samples.crossing), median(samples.others));
    Ok(vec![
        Figure::cost("Record that crosses a roll: p50, µs", crossing),
        Figure::context(
            "Record that crosses a roll: multiple of the others",
            crossing / others,
        ),
    ])
}

pub(super) fn wide(session: &mut Session<'_>, partitions: u32) -> Result<Vec<Figure>> {
    let job = label("Wide writes", partitions);
    if session.meter.disks.is_some() {
        return disk_jobs::saturate(session, wide_topic(partitions), &job);
    }
    let period = LONG_PERIODS * session.period;
    let (requests, cpu) =
        session.produce(wide_topic(partitions), |producer| producer.send_for(period))?;
    let rate = requests.per_second() * f64::from(REQUEST_RECORDS);
    let cpu = session
        .meter
        .per_record(&job, cpu, requests.count() * u64::from(REQUEST_RECORDS));
    let rate = Figure::rate(format!("{job}: records/s"), rate);
    Ok([rate].into_iter().chain(cpu).collect())
}

pub(super) fn tail(session: &mut Session<'_>, partitions: u32) -> Result<Vec<Figure>> {
    let topic = if partitions == 1 {
        SINGLE
    } else {
        wide_topic(partitions)
    };
    let topic = session.topics.name(topic)?;
    let tail = Tail::start(&session.brokers.bootstrap, &topic, partitions.try_into()?)?;
    // The producer must have reached every partition.
    tail.run(session.warm_up.max(tail::INTERVAL * partitions))?;
    let period = LONG_PERIODS * session.period;
    let (delays_us, cpu) = session.meter.measure(|| tail.run(period))?;
    let job = label("Tailing", partitions);
    let cpu = session.meter.per_record(&job, cpu, delays_us.len() as u64);
    let delays = Summary::of(delays_us);
    let quantiles = [("p50", delays.p50), ("p99", delays.p99)];
    let figures = quantiles.map(|(name, us)| Figure::cost(format!("{job}: {name}, ms"), us / 1e3));
    Ok(figures.into_iter().chain(cpu).collect())
}

/// Fills the partition that the consumers read. Returns its topic, and the number of records to read, which is the
/// same for every subject.
pub(super) fn backlog(session: &mut Session<'_>) -> Result<(Topic, u64)> {
    let records = i64::try_from(session.period.as_millis().max(1) * BACKLOG_RECORDS_PER_MS)?;
    let producer = session.topics.open(wide_topic(1))?;
    let deadline = now() + CLIENT_TIMEOUT + 10 * session.period;
    while producer.send()? < records {
        interrupt::check()?;
        ensure!(now() < deadline, "timed out writing {records} records");
    }
    Ok((wide_topic(1), records.cast_unsigned()))
}

/// Fetches the first `records` of a topic, and returns the records per second.
pub(super) fn read(producer: &mut Producer, records: u64) -> Result<f64> {
    let (began, (connection, topic)) = (now(), producer.leader()?);
    read_back(
        connection,
        topic,
        Isolation::ReadUncommitted,
        records,
        records,
    )?;
    Ok(per_second(records, now() - began))
}

pub(super) fn catch_up(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let (topic, records) = backlog(session)?;
    let producer = session.topics.open(topic)?;
    // Only the first batch, so that the rest stays out of the caches.
    repeat(session.warm_up / 2, || read(producer, 1))?;
    let (first, first_cpu) = session.meter.measure(|| read(producer, records))?;
    let (again, cpu) = session
        .meter
        .measure(|| repeat(session.period / 2, || read(producer, records)))?;
    let reads = [
        ("first read", first_cpu, vec![first]),
        ("later reads", cpu, again),
    ];
    let figures = reads.into_iter().flat_map(|(reads, cpu, rates)| {
        let job = format!("Catching up, {reads}");
        let cpu = (session.meter).per_record(&job, cpu, records * rates.len() as u64);
        let rate = Figure::rate(format!("{job}: records/s"), median(rates));
        [rate].into_iter().chain(cpu)
    });
    Ok(figures.collect())
}

pub(super) fn transactions(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let topic = session.topics.name(SINGLE)?;
    let (bootstrap, period) = (&session.brokers.bootstrap, session.period);
    let id = ("transactional.id", session.topics.prefix.as_str());

    let mut route = Route::start(bootstrap, &topic, id)?;
    repeat(session.warm_up, || route.deliver())?;
    let (delays_us, _) = session
        .meter
        .measure(|| repeat(period / 2, || route.deliver()))?;
    drop(route);

    let sender = Sender::start(bootstrap, &topic, &[id, QUEUE])?;
    saturate(&sender, session.warm_up / 2, COMMIT_INTERVAL)?;
    let (rate, _) = session.meter.measure(|| {
        let began = now();
        let (records, _) = saturate(&sender, period, COMMIT_INTERVAL)?;
        Ok(per_second(records, now() - began))
    })?;
    Ok(vec![
        Figure::cost(
            "One-record transaction, to a consumer: p50, ms",
            median(delays_us) / 1e3,
        ),
        Figure::rate("librdkafka commits every 100 ms: records/s", rate),
    ])
}

/// Collects the results of `work` for `duration`, and at least one.
fn repeat(duration: Duration, mut work: impl FnMut() -> Result<f64>) -> Result<Vec<f64>> {
    let (end, mut results) = (now() + duration, vec![work()?]);
    while now() < end {
        interrupt::check()?;
        results.push(work()?);
    }
    Ok(results)
}
