//! Write pauses after a broker is killed.
//!
//! An idempotent producer sends a record every millisecond, round-robin over the measured partitions.
//! The pause is the longest time from send to acknowledgement, so it includes the client's retries.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rdkafka::ClientContext;
use rdkafka::message::DeliveryResult;
use rdkafka::producer::{BaseRecord, Producer as _, ProducerContext, ThreadedProducer};
use sq_sim::Instant;

use super::brokers::Cluster;
use super::{Bench, RECORD_BYTES, TOPIC, at_most};
use crate::batch::value;
use crate::librdkafka::{CLIENT_TIMEOUT, retrying_producer};
use crate::stats::{float, median};
use crate::table::{Row, Unit};
use crate::time::{now, sleep};

const SEND_INTERVAL: Duration = Duration::from_millis(1);
/// How long the load runs before and after each fault.
const SETTLE: Duration = Duration::from_secs(1);
/// Enough for every broker to lead one.
pub(super) const PARTITIONS: i32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Leader,
    Controller,
    Wide,
    Follower,
}

#[derive(Default)]
struct Deliveries {
    longest_us: AtomicU64,
    failed: AtomicU64,
}

impl ClientContext for Deliveries {}

impl ProducerContext for Deliveries {
    type DeliveryOpaque = Box<Instant>;

    fn delivery(&self, result: &DeliveryResult<'_>, sent: Box<Instant>) {
        let latency_us = u64::try_from(now().duration_since(*sent).as_micros());
        self.longest_us
            .fetch_max(latency_us.unwrap_or(u64::MAX), Relaxed);
        self.failed.fetch_add(u64::from(result.is_err()), Relaxed);
    }
}

pub(super) fn run(bench: &Bench<'_>, fault: Fault) -> Result<Vec<Row>> {
    let wide = format!("kill -9 of a leader, {} partitions", bench.args.partitions);
    let (name, target_ms) = match fault {
        Fault::Leader => ("kill -9 of the leader", 1_000.0),
        Fault::Controller => ("kill -9 of the leader that also leads Raft", 2_000.0),
        Fault::Wide => (wide.as_str(), 5_000.0),
        Fault::Follower => ("kill -9 of a follower", 300.0),
    };
    rows(bench, name, target_ms, || round(bench, fault))
}

/// Runs the rounds. Each returns its pause in milliseconds and its failed deliveries.
pub(super) fn rows(
    bench: &Bench<'_>,
    name: &str,
    target_ms: f64,
    round: impl Fn() -> Result<(f64, f64)>,
) -> Result<Vec<Row>> {
    let mut pauses_ms = Vec::new();
    let mut failed = 0.0;
    for _ in 0..bench.args.rounds {
        let (pause, failures) = round()?;
        pauses_ms.push(pause);
        failed += failures;
    }
    let note = format!("median of {pauses_ms:.0?}");
    Ok(vec![
        at_most(
            format!("{name}: write pause"),
            median(pauses_ms),
            Unit::Milliseconds,
            target_ms,
        )
        .note(note),
        at_most(
            format!("{name}: failed deliveries"),
            failed,
            Unit::Count,
            0.0,
        ),
    ])
}

fn round(bench: &Bench<'_>, fault: Fault) -> Result<(f64, f64)> {
    let mut cluster = Cluster::start(bench, "")?;
    let count = if fault == Fault::Wide {
        bench.args.partitions
    } else {
        PARTITIONS
    };
    // Segments are preallocated, and all replicas share one disk.
    let segment_bytes = if fault == Fault::Wide {
        1 << 20
    } else {
        64 << 20
    };
    cluster.create_topic(count, &[("segment.bytes", segment_bytes.to_string())])?;
    let producer =
        retrying_producer(&cluster.bootstrap()).create_with_context(Deliveries::default())?;
    send(&producer, 0..count)?;
    producer.context().longest_us.store(0, Relaxed);

    let (victim, partitions) = choose(&cluster, fault)?;
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let load = partitions
            .into_iter()
            .cycle()
            .take_while(|_| !done.load(Relaxed));
        let sender = scope.spawn(|| send(&producer, load));
        let injected = inject(&mut cluster, victim);
        done.store(true, Relaxed);
        injected.and(
            sender
                .join()
                .map_err(|_| anyhow!("the producer panicked"))?,
        )
    })?;
    let seen = producer.context();
    Ok((
        float(seen.longest_us.load(Relaxed)) / 1e3,
        float(seen.failed.load(Relaxed)),
    ))
}

/// Picks the broker to kill and the partitions to measure.
fn choose(cluster: &Cluster, fault: Fault) -> Result<(u32, Vec<i32>)> {
    let all = cluster.partitions()?;
    let controller = cluster.status()?.controller;
    ensure!(controller.is_some(), "the cluster has no controller");
    let first = all
        .iter()
        .find(|p| p.leader.is_some() && (p.leader == controller) == (fault == Fault::Controller));
    let first = first.context("no partition has a suitable leader")?;
    let leader = first.leader.context("the partition has no leader")?;
    Ok(match fault {
        Fault::Leader | Fault::Controller => (leader, vec![first.index]),
        Fault::Wide => {
            let led = all.iter().filter(|p| p.leader == first.leader);
            (leader, led.map(|p| p.index).collect())
        }
        Fault::Follower => {
            let active = first.segments.iter().filter(|s| s.state == "active");
            let follower = active
                .flat_map(|s| &s.replicas)
                .find(|&&id| ![first.leader, controller].contains(&Some(id)));
            (
                *follower.context("the partition has no follower")?,
                vec![first.index],
            )
        }
    })
}

fn inject(cluster: &mut Cluster, victim: u32) -> Result<()> {
    sleep(SETTLE);
    cluster.kill(victim)?;
    sleep(2 * SETTLE);
    Ok(())
}

/// Sends one record to each of `partitions` and waits for all delivery reports.
fn send(
    producer: &ThreadedProducer<Deliveries>,
    partitions: impl Iterator<Item = i32>,
) -> Result<()> {
    let payload = value(RECORD_BYTES);
    for partition in partitions {
        let record = BaseRecord::<[u8], [u8], _>::with_opaque_to(TOPIC, Box::new(now()));
        producer
            .send(record.partition(partition).payload(&payload))
            .map_err(|(error, _)| error)?;
        sleep(SEND_INTERVAL);
    }
    // `flush` would spin, and take a core from the brokers.
    let deadline = now() + CLIENT_TIMEOUT;
    while producer.in_flight_count() > 0 {
        ensure!(now() < deadline, "timed out waiting for delivery reports");
        sleep(SEND_INTERVAL);
    }
    Ok(())
}
