//! The jobs on modelled disks. Every broker stores every record, so the first one's disks stand for all.

use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rdkafka::ClientConfig;
use rdkafka::consumer::BaseConsumer;
use sq_sim::Instant;

use super::loads::{delivered, label};
use super::monitor::Monitor;
use super::results::Figure;
use super::session::{Session, Topic, whole_seconds};
use super::traffic::{Progress, Traffic};
use super::usage::{Usage, WriteBack};
use crate::batch::batch;
use crate::cluster::brokers::retry;
use crate::disk::Counts;
use crate::disk::set::Disks;
use crate::interrupt;
use crate::librdkafka::{CLIENT_TIMEOUT, assign_ends, consumer, retrying_producer};
use crate::roll::RECORD_BYTES;
use crate::stalls::load as scheduled;
use crate::stats::{float, per_second, quantile};
use crate::time::now;
use crate::wire::{Connection, produce_frame_for};
use crate::writes::producer::Load;

/// The length of a measurement, in multiples of `--seconds`.
const PERIODS: u32 = 6;
/// After these, the journal has all its files and recycles them.
const WARM_UP_CHECKPOINTS: usize = 2;
const CHECKPOINT_TIMEOUT: Duration = Duration::from_mins(10);
/// The most that a cluster's staging log holds of one replica. Beyond it, the replica has its files.
const STAGED_BYTES: u64 = 1 << 20;
const CONSUMER_DELAY: Duration = Duration::from_secs(3);
/// The load of the lagging consumer, as a share of the bandwidth. Writing twice allows 0.5.
const LAGGING_SHARE: f64 = 0.4;
/// So long that a record's latency is nearly all syncs.
const LONG_SYNC: Duration = Duration::from_millis(100);

/// Batches of 16 KiB, or of 1 MB for one partition.
fn batched(name: &'static str, partitions: u32) -> Topic {
    let mut load = Load::wide(partitions);
    load.batch_records = load.batch_records.max(16);
    Topic(name, load)
}

/// Reads the counters of the first broker.
#[derive(Clone, Copy)]
struct Gauge<'a> {
    disks: &'a Disks,
    /// `None` for Kafka.
    monitor: Option<&'a Monitor>,
}

struct Reading {
    time: Instant,
    produced_bytes: u64,
    counts: Counts,
    journal_bytes: f64,
}

impl<'a> Gauge<'a> {
    fn new(disks: &'a Disks, monitors: &'a [Monitor]) -> Self {
        Self {
            disks,
            monitor: monitors.first(),
        }
    }

    fn read(self, produced_bytes: u64) -> Result<Reading> {
        Ok(Reading {
            time: now(),
            produced_bytes,
            counts: self.disks.first_broker_counts()?,
            journal_bytes: self.monitor.map_or(Ok(0.0), Monitor::journal_bytes)?,
        })
    }

    fn since(self, start: &Reading, produced_bytes: u64) -> Result<Usage> {
        let end = self.read(produced_bytes)?;
        ensure!(
            end.produced_bytes > start.produced_bytes,
            "no record was acknowledged; raise --seconds"
        );
        Ok(Usage {
            produced_bytes: end.produced_bytes - start.produced_bytes,
            elapsed: end.time - start.time,
            counts: end.counts.since(start.counts),
            journal_growth_bytes: end.journal_bytes - start.journal_bytes,
            has_journal_disk: self.disks.has_journals(),
            write_back: None,
        })
    }

    /// Like [`Self::since`] for a load that has ended, with the write-back of its dirty pages.
    fn written_back(self, start: &Reading, produced_bytes: u64) -> Result<Usage> {
        let mut usage = self.since(start, produced_bytes)?;
        // Setting the limits again takes away the burst that an idle disk has saved.
        self.disks.limit(self.disks.limits)?;
        let began = now();
        self.disks.write_back()?;
        usage.write_back = Some(WriteBack {
            elapsed: now() - began,
            counts: self
                .disks
                .first_broker_counts()?
                .since(start.counts.plus(usage.counts)),
        });
        Ok(usage)
    }
}

pub(super) fn bandwidth(session: &mut Session<'_>, partitions: u32) -> Result<Vec<Figure>> {
    saturate(
        session,
        batched("bandwidth", partitions),
        &label("Saturated disk", partitions),
    )
}

/// Produces as fast as the brokers answer. The first figure is the throughput.
pub(super) fn saturate(session: &mut Session<'_>, topic: Topic, job: &str) -> Result<Vec<Figure>> {
    let (disks, period) = (session.disks()?, PERIODS * session.period);
    let traffic = Traffic::new(session.topics.open(topic)?)?;
    let monitors = &session.brokers.monitors;
    let gauge = Gauge::new(&disks, monitors);
    let is_cached = session.topics.is_cached();
    let mut first_figures = Vec::new();
    if monitors.len() > 1 && topic.1.partitions > 1 {
        first_figures.extend(new_partitions(&disks, &traffic, topic.1.partitions, job)?);
    }
    let before = gauge.read(0)?;
    // Under the limits, because sq adapts to its disk.
    let warm_up = {
        let _limited = disks.limited()?;
        fill(&traffic, session.warm_up, 4.0 * disks.limits.bandwidth())?
    };
    let warm_up = gauge.since(&before, warm_up.produced_bytes.into_inner())?;
    let journal = gauge
        .monitor
        .filter(|_| !is_cached && warm_up.journal_growth_bytes != 0.0);
    let ((usage, progress), _) = session.meter.measure(|| {
        if let Some(journal) = journal {
            return traffic.during(|progress| whole_checkpoints(gauge, journal, progress, period));
        }
        let start = gauge.read(0)?;
        let progress = fill(&traffic, period, disks.limits.bandwidth())?;
        Ok((
            gauge.written_back(&start, progress.produced_bytes.load(Relaxed))?,
            progress,
        ))
    })?;

    let rate = usage.bytes_per_second(disks.limits);
    let consumed =
        float(progress.consumed_bytes.load(Relaxed)) / float(progress.produced_bytes.load(Relaxed));
    let mut figures = vec![
        Figure::rate(format!("{job}: MB/s"), rate / 1e6),
        Figure::context(
            format!("{job}: share of one disk's bandwidth"),
            rate / disks.limits.bandwidth(),
        ),
        Figure::cost(
            format!("{job}: longest request, s"),
            progress.longest_request.lock().as_secs_f64(),
        ),
        Figure::context(format!("{job}: share consumed meanwhile"), consumed),
    ];
    figures.extend(usage.per_byte(job));
    figures.extend(first_figures);
    figures.extend(cluster_failures(session, &progress, job)?);
    Ok(figures)
}

/// What went wrong in a cluster under the load. Only sq counts its rolls.
fn cluster_failures(session: &Session<'_>, progress: &Progress, job: &str) -> Result<Vec<Figure>> {
    let (monitors, mut figures) = (&session.brokers.monitors, Vec::new());
    if session.brokers.pids.len() > 1 {
        let refused = float(progress.refused_batches.load(Relaxed));
        figures.push(Figure::context(format!("{job}: refused batches"), refused));
    }
    if monitors.len() > 1 {
        let rolls = monitors.iter().map(Monitor::failure_rolls);
        figures.push(Figure::context(
            format!("{job}: rolls for a failure"),
            rolls.sum::<Result<f64>>()?,
        ));
    }
    Ok(figures)
}

/// Produces until no replica is staged. Staged records bypass the journal, and would hide that the load uses it.
fn new_partitions(
    disks: &Disks,
    traffic: &Traffic,
    partitions: u32,
    job: &str,
) -> Result<[Figure; 2]> {
    let _limited = disks.limited()?;
    let (bytes, began) = (u64::from(partitions) * STAGED_BYTES, now());
    let ((), progress) = traffic.during(|progress| {
        progress.wait_for(|| {
            ensure!(
                now() < began + CHECKPOINT_TIMEOUT,
                "timed out filling the new partitions"
            );
            Ok(progress.produced_bytes.load(Relaxed) >= bytes)
        })
    })?;
    let rate = float(progress.produced_bytes.into_inner()) / (now() - began).as_secs_f64();
    Ok([
        Figure::rate(format!("{job}: first MiB of each, MB/s"), rate / 1e6),
        Figure::cost(
            format!("{job}: first MiB of each, longest request, s"),
            progress.longest_request.into_inner().as_secs_f64(),
        ),
    ])
}

/// Runs for `period`, or until it has produced that period's bytes. Kafka would otherwise fill the page cache.
fn fill(traffic: &Traffic, period: Duration, bytes_per_second: f64) -> Result<Progress> {
    let (end, most_bytes) = (now() + period, period.as_secs_f64() * bytes_per_second);
    let ((), progress) = traffic.during(|progress| {
        progress.wait_for(|| {
            Ok(now() >= end || float(progress.produced_bytes.load(Relaxed)) >= most_bytes)
        })
    })?;
    Ok(progress)
}

/// Measures for at least `period`, from the end of one journal checkpoint to the end of another.
fn whole_checkpoints(
    gauge: Gauge<'_>,
    journal: &Monitor,
    progress: &Progress,
    period: Duration,
) -> Result<Usage> {
    skip_first_checkpoints(gauge.disks, journal, progress)?;
    *progress.longest_request.lock() = Duration::ZERO;
    let start = gauge.read(progress.produced_bytes.load(Relaxed))?;
    progress.wait_until(start.time + period)?;
    wait_for_checkpoints(gauge.disks, journal, progress, 1)?;
    gauge.since(&start, progress.produced_bytes.load(Relaxed))
}

fn skip_first_checkpoints(disks: &Disks, journal: &Monitor, progress: &Progress) -> Result<()> {
    disks.lift();
    wait_for_checkpoints(disks, journal, progress, WARM_UP_CHECKPOINTS)?;
    disks.limit(disks.limits)
}

fn wait_for_checkpoints(
    disks: &Disks,
    journal: &Monitor,
    progress: &Progress,
    count: usize,
) -> Result<()> {
    let (goal, deadline) = (journal.checkpoints()? + count, now() + CHECKPOINT_TIMEOUT);
    progress.wait_for(|| {
        ensure!(
            now() < deadline,
            "timed out waiting for a journal checkpoint"
        );
        // None finishes on a disk that has failed.
        disks.first_broker_counts()?;
        Ok(journal.checkpoints()? >= goal)
    })
}

pub(super) fn latency(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let config = retrying_producer(&session.brokers.bootstrap);
    let (latencies_ms, usage) = paced(session, &config, 100, 1_000, |_| ())?;
    let job = "1,000 records/s, 100 partitions";
    let figures = [("p50", 0.5), ("p99", 0.99)].map(|(name, share)| {
        Figure::cost(format!("{job}: {name}, ms"), quantile(&latencies_ms, share))
    });
    Ok(figures.into_iter().chain(usage.per_byte(job)).collect())
}

pub(super) fn syncs(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let mut config = retrying_producer(&session.brokers.bootstrap);
    // With idempotence, records would also wait for one of five requests in flight.
    config.set("enable.idempotence", "false");
    let syncs = session.syncs.context("syncs are not intercepted")?;
    // On a slow disk, a sync would take a varying number of operations.
    let (latencies_ms, _) = paced(session, &config, 6, 300, |disks| {
        disks.lift();
        syncs.delay(None, LONG_SYNC)
    })?;
    let sync_ms = LONG_SYNC.as_secs_f64() * 1e3;
    let name = format!("Syncs of {sync_ms} ms, 6 partitions: p90, in syncs");
    Ok(vec![Figure::cost(
        name,
        quantile(&latencies_ms, 0.9) / sync_ms,
    )])
}

/// librdkafka sends `rate` records/s and consumes them. Returns the sorted latencies of the acknowledgements.
/// `prepare` runs after the warm-up, and its result lives until the measurement ends.
fn paced<T>(
    session: &mut Session<'_>,
    config: &ClientConfig,
    partitions: u8,
    rate: u32,
    prepare: impl FnOnce(&Disks) -> T,
) -> Result<(Vec<f64>, Usage)> {
    let shape = Load {
        partitions: partitions.into(),
        ..Load::SINGLE
    };
    let (disks, topic) = (
        session.disks()?,
        session.topics.name(Topic("paced", shape))?,
    );
    let load = scheduled::Load::start(config, &topic, (0..partitions.into()).collect(), rate)?;
    let consumer = consumer(&session.brokers.bootstrap)?;
    assign_ends(&consumer, &topic, partitions.into())?;
    let run = |duration| {
        let (seconds, consumer) = (whole_seconds(duration)?, &consumer);
        thread::scope(|scope| {
            let consuming = scope.spawn(move || consume(consumer, seconds * rate));
            let samples = delivered(load.run(seconds, 0, || ())?)?;
            consuming
                .join()
                .map_err(|_| anyhow!("the consumer panicked"))??;
            anyhow::Ok(samples)
        })
    };
    run(2 * session.warm_up)?;
    let gauge = Gauge::new(&disks, &session.brokers.monitors);
    let (result, _) = session.meter.measure(|| {
        let _prepared = prepare(&disks);
        let start = gauge.read(0)?;
        let samples = run(PERIODS * session.period)?;
        let usage = gauge.written_back(&start, (samples.len() * RECORD_BYTES) as u64)?;
        let mut latencies_ms: Vec<_> = samples.iter().map(|sample| sample.latency_ms).collect();
        latencies_ms.sort_by(f64::total_cmp);
        Ok((latencies_ms, usage))
    })?;
    Ok(result)
}

fn consume(consumer: &BaseConsumer, records: u32) -> Result<()> {
    for _ in 0..records {
        let deadline = now() + CLIENT_TIMEOUT;
        while consumer
            .poll(Duration::from_millis(200))
            .transpose()?
            .is_none()
        {
            interrupt::check()?;
            ensure!(now() < deadline, "no record reached the consumer");
        }
    }
    Ok(())
}

pub(super) fn lagging(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let (disks, period) = (session.disks()?, PERIODS * session.period);
    let mut traffic = Traffic::new(session.topics.open(batched("lagging", 100))?)?;
    traffic.bytes_per_second = Some(LAGGING_SHARE * disks.limits.bandwidth());
    // The consumer reads before it falls behind, since sq does not cache a partition that nobody reads.
    traffic.during(|progress| progress.wait_until(now() + session.warm_up))?;
    traffic.consumer_delay = CONSUMER_DELAY;
    let journal = session.brokers.monitors.first();
    let job = format!("Consumer {} s behind", CONSUMER_DELAY.as_secs());
    let watch = |progress: &Progress| {
        progress.wait_until(now() + CONSUMER_DELAY)?;
        // Until its first checkpoint, the journal has every record in memory.
        if let Some(journal) = journal.filter(|_| !session.topics.is_cached())
            && journal.journal_bytes()? > 0.0
            && journal.checkpoints()? == 0
        {
            wait_for_checkpoints(&disks, journal, progress, 1)?;
        }
        let (began, before, skipped) = (
            now(),
            disks.counts()?,
            progress.consumed_bytes.load(Relaxed),
        );
        progress.wait_until(began + period)?;
        let fetched = progress.consumed_bytes.load(Relaxed) - skipped;
        ensure!(fetched > 0, "no record was fetched; raise --seconds");
        let read = disks.counts()?.since(before).read_bytes;
        Ok(vec![
            Figure::context(
                format!("{job}: disk bytes read per byte fetched"),
                float(read) / float(fetched),
            ),
            Figure::rate(
                format!("{job}: fetched MB/s"),
                per_second(fetched, now() - began) / 1e6,
            ),
        ])
    };
    let ((figures, _), _) = session.meter.measure(|| traffic.during(watch))?;
    Ok(figures)
}

pub(super) fn restart(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    const PARTITIONS: u16 = 1_000;
    let disks = session.disks()?;
    let producer = session.topics.open(batched("restart", PARTITIONS.into()))?;
    let partitions: Vec<_> = (0..PARTITIONS.into()).collect();
    let probe = produce_frame_for(&producer.topic, &partitions, batch(&[b"probe"])?)?;
    let _limited = disks.limited()?;
    let (brokers, period) = (&mut session.brokers, session.period);
    let (journal_bytes, _) = Traffic::new(producer)?.during(|progress| {
        let journal = brokers.monitors.first().context("only sq has a journal")?;
        progress.wait_until(now() + period)?;
        let journal_bytes = fill_journal(journal, progress)?;
        progress.stop();
        brokers.kill_standalone()?;
        Ok(journal_bytes)
    })?;

    let (began, before) = (now(), disks.counts()?);
    brokers.restart_standalone()?;
    let first_response = now() - began;
    retry(|| Connection::open(brokers.address()?)?.produce(&probe))?;
    let (writable, used) = (now() - began, disks.counts()?.since(before));
    let job = "Restart after kill -9";
    Ok(vec![
        Figure::context(
            format!("{job}: journal, MiB"),
            journal_bytes / float(1 << 20),
        ),
        Figure::cost(
            format!("{job}: first response, s"),
            first_response.as_secs_f64(),
        ),
        Figure::cost(
            format!("{job}: 1,000 partitions writable, s"),
            writable.as_secs_f64(),
        ),
        Figure::context(
            format!("{job}: disk bytes per journal byte"),
            float(used.read_bytes + used.written_bytes) / journal_bytes,
        ),
    ])
}

/// Waits until the journal is nearly as full as before the previous checkpoint ended, and returns its bytes.
fn fill_journal(journal: &Monitor, progress: &Progress) -> Result<f64> {
    let (mut peak, mut goal) = (0.0_f64, f64::INFINITY);
    let (mut checkpoints, deadline) = (journal.checkpoints()?, now() + CHECKPOINT_TIMEOUT);
    loop {
        progress.wait_until(now() + Duration::from_millis(100))?;
        let finished = journal.checkpoints()?;
        if finished > std::mem::replace(&mut checkpoints, finished) {
            goal = 0.95 * std::mem::take(&mut peak);
        }
        let bytes = journal.journal_bytes()?;
        if bytes > goal {
            return Ok(bytes);
        }
        peak = peak.max(bytes);
        ensure!(
            peak > 0.0 || finished > 0,
            "the broker does not use its journal"
        );
        ensure!(now() < deadline, "timed out filling the journal");
    }
}
