//! The jobs of share groups. All consumers run on one thread, and accept records without decoding them.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::try_join_all;
use sq_client::share::ShareConsumer;
use sq_client::{ClusterClient, Config, Credentials, Dialer, request};
use sq_config::HostPort;
use sq_sim::{Clock as _, Instant, SystemClock};

use super::results::Figure;
use super::session::{Session, Topic};
use crate::interrupt;
use crate::librdkafka::CLIENT_TIMEOUT;
use crate::stats::{Summary, float, per_second};
use crate::table::grouped;
use crate::time::{now, wait_until};
use crate::wire::Connection;
use crate::writes::producer::Load;

/// Four batches fill a fetch.
const QUEUE: Topic = Topic(
    "queue",
    Load {
        batch_records: 125,
        ..Load::SINGLE
    },
);
const TRICKLE: Topic = Topic("trickle", Load::SINGLE);
/// The default of `max.poll.records`.
const MAX_RECORDS: i32 = 500;
/// The records that are measured for each of `--seconds`.
const RECORDS_PER_MS: u128 = 1_000;
const LATENCY_CONSUMERS: usize = 8;
const LATENCY_INTERVAL: Duration = Duration::from_millis(2);
const GROUP_RESOURCE: i8 = 32;

/// The consumers of a new group.
struct Group {
    address: SocketAddr,
    topic: String,
    consumers: usize,
}

impl Group {
    fn new(session: &mut Session<'_>, topic: Topic, consumers: usize) -> Result<Self> {
        let (address, topic) = (session.brokers.address()?, session.topics.name(topic)?);
        Ok(Self {
            address,
            topic,
            consumers,
        })
    }

    /// Runs until `is_done`. It gets the offsets of each fetch, and the confirmed acceptances so far.
    fn run(&self, is_done: impl FnMut(&[i64], u64) -> Result<bool>) -> Result<()> {
        let id = format!("{}-{}", self.topic, SystemClock.wall_ms());
        let mut setting = request::alter_topic(&id, "share.auto.offset.reset", "earliest");
        for resource in &mut setting.resources {
            resource.resource_type = GROUP_RESOURCE;
        }
        let response = Connection::open(self.address)?.call(&setting, 1)?;
        ensure!(
            response.responses.iter().all(|r| r.error_code == 0),
            "{response:?}"
        );
        let config = Config {
            bootstrap: vec![HostPort::new(
                self.address.ip().to_string(),
                self.address.port(),
            )],
            dialer: Dialer::system(Credentials::default(), CLIENT_TIMEOUT),
        };
        let (is_done, stops, confirmed) = (RefCell::new(is_done), Cell::new(false), Cell::new(0));
        let deadline = Cell::new(now() + CLIENT_TIMEOUT);
        let consume = async |number: usize| {
            let client = ClusterClient::connect(&config).await?;
            let mut consumer = ShareConsumer::new(
                client,
                &id,
                &format!("m{number}"),
                std::slice::from_ref(&self.topic),
            );
            while !stops.get() {
                let (before, mut offsets) = (consumer.confirmed, Vec::new());
                for locked in consumer.fetch(MAX_RECORDS, false, 500).await? {
                    for run in &locked.offsets {
                        offsets.extend(run.clone());
                        consumer.accept(&locked, run.clone());
                    }
                    deadline.set(now() + CLIENT_TIMEOUT);
                }
                confirmed.update(|total| total + consumer.confirmed - before);
                if !stops.get() && is_done.borrow_mut()(&offsets, confirmed.get())? {
                    stops.set(true);
                }
                interrupt::check()?;
                ensure!(now() < deadline.get(), "the share group got no records");
            }
            anyhow::Ok(consumer.close().await?)
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime
            .block_on(try_join_all((0..self.consumers).map(consume)))
            .map(drop)
    }

    /// Accepts `records`, and calls `note` after the first fifth and at the end. Returns the records in between.
    fn between<T>(&self, records: u64, note: impl Fn() -> Result<T>) -> Result<(u64, [T; 2])> {
        let mut notes = Vec::new();
        self.run(|_, confirmed| {
            if confirmed
                >= if notes.is_empty() {
                    records / 5
                } else {
                    records
                }
            {
                notes.push((confirmed, note()?));
            }
            Ok(notes.len() == 2)
        })?;
        let [(from, first), (to, last)] = notes
            .try_into()
            .map_err(|_| anyhow!("the group stopped early"))?;
        Ok((to - from, [first, last]))
    }
}

/// Fills the queue. Returns how many records to accept, which leaves work for every consumer until the end.
fn fill(session: &mut Session<'_>) -> Result<u64> {
    let records = u64::try_from(session.period.as_millis().max(10) * RECORDS_PER_MS * 5 / 4)?;
    let producer = session.topics.open(QUEUE)?;
    while producer.send()?.cast_unsigned() < records + 10_000 {
        interrupt::check()?;
    }
    Ok(records)
}

pub(super) fn throughput(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let (records, mut figures) = (fill(session)?, Vec::new());
    let (group, end) = (Group::new(session, QUEUE, 8)?, now() + 4 * session.warm_up);
    while now() < end {
        group.between(records, || Ok(()))?;
    }
    for (consumers, name) in [(1, "1 consumer"), (8, "8 consumers"), (64, "64 consumers")] {
        let group = Group::new(session, QUEUE, consumers)?;
        let ((accepted, [began, ended]), _) = session
            .meter
            .measure(|| group.between(records, || Ok(now())))?;
        let rate = per_second(accepted, ended - began);
        figures.push(Figure::rate(
            format!("Share group, {name}: accepted records/s"),
            rate,
        ));
    }
    Ok(figures)
}

/// From the time at which a record was due to be sent, until a consumer has it.
pub(super) fn latency(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let group = Group::new(session, TRICKLE, LATENCY_CONSUMERS)?;
    let count = |time: Duration| usize::try_from(time.as_nanos() / LATENCY_INTERVAL.as_nanos());
    let (skipped, measured) = (
        count(4 * session.warm_up)?,
        count(4 * session.period)?.max(1),
    );
    let producer = session.topics.open(TRICKLE)?;
    let first = producer.send()? + 1;
    let (delivered, mut arrivals) = (AtomicU64::new(0), vec![None::<Instant>; skipped + measured]);
    let (due, _) = session.meter.measure(|| {
        std::thread::scope(|scope| {
            let consuming = scope.spawn(|| {
                group.run(|offsets, _| {
                    delivered.fetch_add(offsets.len() as u64, Relaxed);
                    for index in offsets
                        .iter()
                        .filter_map(|offset| usize::try_from(offset - first).ok())
                    {
                        arrivals
                            .get_mut(index)
                            .context("an unexpected record")?
                            .get_or_insert(now());
                    }
                    Ok(arrivals.iter().rev().all(Option::is_some))
                })
            });
            // The group has started once it has the record from above.
            while delivered.load(Relaxed) == 0 && !consuming.is_finished() {
                wait_until(now() + LATENCY_INTERVAL);
            }
            let times = std::iter::successors(Some(now()), |time| Some(*time + LATENCY_INTERVAL));
            let due: Vec<_> = times.take(skipped + measured).collect();
            for time in &due {
                wait_until(*time);
                producer.send()?;
            }
            consuming
                .join()
                .map_err(|_| anyhow!("the consumers panicked"))?
                .map(|()| due)
        })
    })?;
    let delays = due
        .into_iter()
        .zip(arrivals.into_iter().flatten())
        .skip(skipped);
    let delays = Summary::of(delays.map(|(due, arrived)| (arrived - due).as_secs_f64() * 1e3));
    let quantiles = [("p50", delays.p50), ("p99", delays.p99)];
    Ok(quantiles
        .map(|(name, ms)| Figure::cost(format!("Share group, produce to delivery: {name}, ms"), ms))
        .into())
}

pub(super) fn memory(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let (records, group) = (fill(session)?, Group::new(session, QUEUE, 8)?);
    let (_, [before, after]) = group.between(records, || session.meter.memory_mib())?;
    let job = format!("Share group, {} records", grouped(float(records * 4 / 5)));
    Ok(vec![
        Figure::context(format!("{job}: memory before, MiB"), before),
        Figure::context(format!("{job}: memory after, MiB"), after),
    ])
}
