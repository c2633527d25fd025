//! librdkafka producers and consumers.

mod many;
mod sender;

use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use rdkafka::ClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{DeliveryResult, Message as _};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _, ProducerContext};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use sq_sim::Instant;

use crate::time::now;
use many::Messages;
pub(crate) use sender::Sender;
#[cfg(target_os = "linux")]
pub(crate) use sender::flush;

/// The response timeout after which a run fails.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_mins(1);

/// The sleep when the producer's queue is full. librdkafka's poll would spin, since it rounds down to whole
/// milliseconds.
const PAUSE: Duration = Duration::from_micros(500);

/// Counts the records that failed.
#[derive(Debug, Default)]
struct Failures(AtomicU64);

impl ClientContext for Failures {}

impl ProducerContext for Failures {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        if result.is_err() {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The result of a producer's run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) records: u64,
    pub(crate) took: Duration,
}

/// One of the library's settings.
#[derive(Clone, Debug)]
pub(crate) struct Setting {
    pub(crate) key: String,
    pub(crate) value: String,
}

impl From<(&str, &str)> for Setting {
    fn from((key, value): (&str, &str)) -> Self {
        Self {
            key: key.to_owned(),
            value: value.to_owned(),
        }
    }
}

impl FromStr for Setting {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.split_once('=')
            .map(Self::from)
            .ok_or("expected KEY=VALUE")
    }
}

pub(crate) fn config(bootstrap: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", bootstrap);
    config.set("socket.nagle.disable", "true");
    config
}

/// An idempotent producer that retries for 30 s. The default backoffs grow to seconds and would
/// dominate a pause.
pub(crate) const RETRYING: [(&str, &str); 7] = [
    ("enable.idempotence", "true"),
    ("linger.ms", "0"),
    ("message.timeout.ms", "30000"),
    ("retry.backoff.ms", "10"),
    ("retry.backoff.max.ms", "50"),
    ("reconnect.backoff.ms", "10"),
    ("reconnect.backoff.max.ms", "50"),
];

pub(crate) fn retrying_producer(bootstrap: &str) -> ClientConfig {
    let mut config = config(bootstrap);
    for (key, value) in RETRYING {
        config.set(key, value);
    }
    config
}

/// Sends `records` as fast as the client can, in batches, and waits until all are acknowledged.
pub(crate) fn batched(
    bootstrap: &str,
    topic: &str,
    partitions: i32,
    value: &[u8],
    records: u64,
) -> Result<Transfer> {
    batched_with(bootstrap, topic, partitions, value, records, &[])
}

/// [`batched`] with extra client settings.
pub(crate) fn batched_with(
    bootstrap: &str,
    topic: &str,
    partitions: i32,
    value: &[u8],
    records: u64,
    settings: &[Setting],
) -> Result<Transfer> {
    let mut config = config(bootstrap);
    for Setting { key, value } in settings {
        config.set(key, value);
    }
    let producer: BaseProducer<Failures> = config
        .set("acks", "all")
        .set("linger.ms", "5")
        .set("queue.buffering.max.messages", "200000")
        // Like most applications, skip success reports: an empty queue with no failures means all are stored.
        .set("delivery.report.only.error", "true")
        .create_with_context(Failures::default())?;
    producer
        .client()
        .fetch_metadata(Some(topic), CLIENT_TIMEOUT)?;
    let begun = now();
    let mut partition = 0;
    for sent in 0..records {
        // Send runs of records to each partition in turn, to fill batches.
        if sent % 2_000 == 0 {
            partition = (partition + 1) % partitions;
        }
        let mut record = BaseRecord::<[u8], [u8]>::to(topic)
            .partition(partition)
            .payload(value);
        loop {
            match producer.send(record) {
                Ok(()) => break,
                Err((KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull), back)) => {
                    record = back;
                    thread::park_timeout(PAUSE);
                }
                Err((error, _)) => return Err(error.into()),
            }
        }
    }
    while producer.in_flight_count() > 0 {
        ensure!(
            now().duration_since(begun) < 10 * CLIENT_TIMEOUT,
            "timed out flushing the producer"
        );
        // A failed record counts as in flight until its report is polled.
        producer.poll(Duration::ZERO);
        thread::park_timeout(PAUSE);
    }
    let took = now().duration_since(begun);
    // Errors are reported here, if there were any.
    producer.poll(Duration::ZERO);
    let failed = producer.context().0.load(Ordering::Relaxed);
    ensure!(failed == 0, "{failed} records failed");
    Ok(Transfer { records, took })
}

/// A `read_committed` consumer without partitions.
pub(crate) fn consumer(bootstrap: &str) -> Result<BaseConsumer> {
    Ok(config(bootstrap)
        .set("group.id", "unused")
        .set("enable.auto.commit", "false")
        .set("enable.auto.offset.store", "false")
        .set("fetch.wait.max.ms", "500")
        .set("isolation.level", "read_committed")
        .create()?)
}

/// A consumer of partition 0, from its beginning.
fn tailing_consumer(bootstrap: &str, topic: &str) -> Result<BaseConsumer> {
    let consumer = consumer(bootstrap)?;
    let mut assignment = TopicPartitionList::new();
    assignment.add_partition_offset(topic, 0, Offset::Beginning)?;
    consumer.assign(&assignment)?;
    Ok(consumer)
}

/// Assigns all partitions at their current ends. The client would look up `Offset::End` only later, and
/// miss the records sent meanwhile.
pub(crate) fn assign_ends(consumer: &BaseConsumer, topic: &str, partitions: i32) -> Result<()> {
    let mut wanted = TopicPartitionList::new();
    for partition in 0..partitions {
        wanted.add_partition_offset(topic, partition, Offset::End)?;
    }
    let ends = consumer.offsets_for_times(wanted, CLIENT_TIMEOUT)?;
    for end in ends.elements() {
        end.error()?;
    }
    Ok(consumer.assign(&ends)?)
}

/// The arrival time at a tailing consumer of each record of partition 0 below `end`, which may be lowered meanwhile.
pub(crate) fn arrivals(bootstrap: &str, topic: &str, end: &AtomicU64) -> Result<Vec<Instant>> {
    let consumer = tailing_consumer(bootstrap, topic)?;
    let mut arrived = Vec::new();
    let mut last = now();
    while (arrived.len() as u64) < end.load(Ordering::Relaxed) {
        let polled = consumer.poll(Duration::from_millis(100));
        let at = now();
        ensure!(
            at.duration_since(last) < CLIENT_TIMEOUT,
            "no message received"
        );
        let Some(message) = polled else { continue };
        let message = message?;
        last = at;
        ensure!(
            usize::try_from(message.offset())? == arrived.len(),
            "offset {} received, expected {}",
            message.offset(),
            arrived.len()
        );
        arrived.push(at);
    }
    Ok(arrived)
}

/// Reads partition 0 from its start to `end`. `settings` override the defaults.
pub(crate) fn consume(bootstrap: &str, topic: &str, end: u64, settings: &[Setting]) -> Result<()> {
    let mut config = config(bootstrap);
    config
        .set("group.id", "unused")
        .set("enable.auto.commit", "false")
        .set("enable.auto.offset.store", "false")
        .set("fetch.message.max.bytes", "10485760")
        .set("queued.max.messages.kbytes", "262144")
        .set("fetch.wait.max.ms", "100");
    for Setting { key, value } in settings {
        config.set(key, value);
    }
    let consumer: BaseConsumer = config.create()?;
    let mut assignment = TopicPartitionList::new();
    assignment.add_partition_offset(topic, 0, Offset::Offset(0))?;
    consumer.assign(&assignment)?;
    let mut messages = Messages::of(&consumer)?;
    let mut next = 0;
    while next < end {
        messages.take(CLIENT_TIMEOUT, |offset| {
            ensure!(
                u64::try_from(offset)? == next,
                "offset {offset} received, expected {next}"
            );
            next += 1;
            Ok(())
        })?;
    }
    Ok(())
}
