//! Other clients that use the whole disk.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use rdkafka::message::{DeliveryResult, Message as _};
use rdkafka::producer::{BaseRecord, Producer as _, ProducerContext, ThreadedProducer};
use rdkafka::{ClientConfig, ClientContext};

use super::admin::Admin;
use super::backlog::{self, Backlog, evict};
use super::brokers::Brokers;
use super::clock::{persist, seconds};
use super::course::Course;
use crate::batch::value;
use crate::interrupt;
use crate::librdkafka::CLIENT_TIMEOUT;
use crate::stats::float;
use crate::time::sleep;
use crate::wire::{Connection, Isolation};

pub(super) const BULK_TOPIC: &str = "bulk";
pub(super) const BULK_PARTITIONS: i32 = 24;
const BULK_RECORD_BYTES: usize = 50_000;
/// As many as fit into librdkafka's default batch.
const BULK_BATCH_RECORDS: u64 = 19;
/// 400 MB, which is more than three brokers read ahead.
const BULK_QUEUED_RECORDS: i32 = 8_000;
/// The default limit for a partition, in both librdkafka and Java.
const FETCH_BYTES: i32 = 1 << 20;

/// A consumer for each partition reads it from the start. When all are done, they start over with an empty page cache.
pub(super) fn replay(brokers: &Brokers<'_>, backlog: Backlog) -> Result<Course> {
    let admin = brokers.admin()?;
    let start = seconds();
    let end = start + brokers.plan.period.as_secs_f64();
    let mut bytes = 0;
    while seconds() < end {
        evict(brokers)?;
        bytes += thread::scope(|scope| {
            let consumers: Vec<_> = (0..backlog.partitions)
                .map(|index| scope.spawn(move || read(admin, index, backlog.records(), end)))
                .collect();
            let results = consumers.into_iter().map(thread::ScopedJoinHandle::join);
            results
                .map(|result| result.map_err(|_| anyhow!("a consumer panicked"))?)
                .sum::<Result<u64>>()
        })?;
    }
    Ok(Course::new(start..seconds(), true, bytes))
}

/// Returns the bytes that it fetched. It follows the leader, which may move under the load.
fn read(admin: Admin, partition: i32, records: u64, until: f64) -> Result<u64> {
    let mut offset = 0;
    let mut bytes = 0;
    persist("replay", || {
        let mut connection = Connection::open(admin.leader(backlog::TOPIC, partition)?)?;
        while offset < records && seconds() < until {
            interrupt::check()?;
            let from = [(partition, offset)];
            let isolation = Isolation::ReadUncommitted;
            for fetched in connection.fetch_partitions(
                backlog::TOPIC,
                &from,
                FETCH_BYTES,
                FETCH_BYTES,
                isolation,
            )? {
                offset = fetched.next_offset.unwrap_or(offset);
                bytes += fetched.bytes;
            }
        }
        Ok(bytes)
    })
}

#[derive(Default)]
struct Deliveries {
    bytes: AtomicU64,
    failures: AtomicU64,
}

impl ClientContext for Deliveries {}

impl ProducerContext for Deliveries {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        match result {
            Ok(message) => {
                let bytes = message.payload().map_or(0, <[u8]>::len);
                self.bytes.fetch_add(bytes as u64, Relaxed)
            }
            Err(_) => self.failures.fetch_add(1, Relaxed),
        };
    }
}

/// Writes what a disk transfers in three quarters of the period, and waits for all of it. A fixed time would leave out
/// the requests that the brokers have partly stored.
///
/// The offered rate is bounded, because a broker that does not sync would otherwise be limited only by the CPU.
pub(super) fn bulk(brokers: &Brokers<'_>) -> Result<Course> {
    let producer: ThreadedProducer<Deliveries> = ClientConfig::new()
        .set("bootstrap.servers", brokers.bootstrap())
        .create_with_context(Deliveries::default())?;
    producer
        .client()
        .fetch_metadata(Some(BULK_TOPIC), CLIENT_TIMEOUT)?;
    let payload = value(BULK_RECORD_BYTES);
    let plan = brokers.plan;
    let batch_bytes = float(BULK_BATCH_RECORDS * payload.len() as u64);
    let disk_batches_per_second = plan.limits()?.bandwidth() / batch_bytes;
    let total_batches = 0.75 * plan.period.as_secs_f64() * disk_batches_per_second;
    let start = seconds();
    let deadline = start + (plan.period + plan.limit).as_secs_f64();
    let mut batches = 0;
    let is_finished = loop {
        interrupt::check()?;
        let queued = producer.in_flight_count();
        let has_sent_all = float(batches) >= total_batches;
        if has_sent_all && queued == 0 {
            break true;
        }
        if seconds() >= deadline {
            break false;
        }
        let due = start + float(batches) / (2.0 * disk_batches_per_second);
        if has_sent_all || seconds() < due || queued >= BULK_QUEUED_RECORDS {
            sleep(Duration::from_millis(2));
            continue;
        }
        let partition = i32::try_from(batches)? % BULK_PARTITIONS;
        for _ in 0..BULK_BATCH_RECORDS {
            let record = BaseRecord::<[u8], [u8]>::to(BULK_TOPIC).partition(partition);
            producer
                .send(record.payload(&payload))
                .map_err(|(error, _)| error)?;
        }
        batches += 1;
    };
    let deliveries = producer.context();
    let failures = deliveries.failures.load(Relaxed);
    ensure!(failures == 0, "{failures} bulk records failed");
    let bytes = deliveries.bytes.load(Relaxed);
    Ok(Course::new(start..seconds(), is_finished, bytes))
}
