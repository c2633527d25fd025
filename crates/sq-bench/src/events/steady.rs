//! The steady clients on librdkafka. `SteadyClients.java` has the same four, and `clients.rs` their output format.
//!
//! - A producer writes to the partitions in turn, on a fixed schedule.
//! - A member of a group tails them. Each record holds the time at which it was due.
//! - Another consumer commits an offset, and a transactional producer writes to three partitions. Each then pauses.

use std::io::{self, Write as _};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{ValueEnum as _, value_parser};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _, ConsumerContext, Rebalance};
use rdkafka::message::{DeliveryResult, Message as _};
use rdkafka::producer::{
    BaseRecord, DefaultProducerContext, Producer as _, ProducerContext, ThreadedProducer,
};
use rdkafka::{ClientConfig, ClientContext, Offset, TopicPartitionList};

use super::clock::seconds;
use super::plan::{STEADY_TOPIC, TRANSACTION_PARTITIONS, TRANSACTION_TOPIC};
use super::samples::Kind;
use crate::librdkafka::{CLIENT_TIMEOUT, Setting, flush};
use crate::stats::float;
use crate::time::sleep;

const RECORD_BYTES: usize = 1_000;
const PAUSE: Duration = Duration::from_millis(100);

/// Arguments of the clients.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    bootstrap: String,
    #[arg(value_parser = value_parser!(i32).range(1..))]
    partitions: i32,
    #[arg(value_parser = value_parser!(u32).range(1..))]
    rate: u32,
    settings: Vec<Setting>,
}

impl Args {
    fn config(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &self.bootstrap);
        for Setting { key, value } in &self.settings {
            config.set(key, value);
        }
        config
    }
}

/// Runs until the input ends or a client fails.
pub(crate) fn run(args: &Args) -> Result<()> {
    let (end, ended) = channel();
    let await_parent = |_: &Args| Ok(io::stdin().read_line(&mut String::new()).map(drop)?);
    for role in [produce, consume, commit, transact, await_parent] {
        let args = args.clone();
        let end = end.clone();
        thread::Builder::new().spawn(move || end.send(role(&args)))?;
    }
    ended.recv()?
}

fn report(kind: Kind, start: f64) {
    let took = seconds() - start;
    if let Some(name) = kind.to_possible_value() {
        // An error means that the parent has gone, which also ends the input.
        let _ = writeln!(io::stdout(), "{} {start} {took}", name.get_name());
    }
}

struct Reporter;

impl ClientContext for Reporter {}

impl ProducerContext for Reporter {
    type DeliveryOpaque = Box<f64>;

    fn delivery(&self, result: &DeliveryResult<'_>, due: Box<f64>) {
        report(Kind::Produce, *due);
        if result.is_err() {
            report(Kind::FailedDelivery, *due);
        }
    }
}

impl ConsumerContext for Reporter {
    fn pre_rebalance(&self, _: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        if matches!(rebalance, Rebalance::Revoke(_)) {
            report(Kind::Rebalance, seconds());
        }
    }
}

fn produce(args: &Args) -> Result<()> {
    let producer: ThreadedProducer<Reporter> = args.config().create_with_context(Reporter)?;
    producer
        .client()
        .fetch_metadata(Some(STEADY_TOPIC), CLIENT_TIMEOUT)?;
    let began = seconds();
    for (number, partition) in (0..u64::MAX).zip((0..args.partitions).cycle()) {
        let due = began + float(number) / f64::from(args.rate);
        sleep(Duration::from_secs_f64((due - seconds()).max(0.0)));
        let mut payload = due.to_be_bytes().to_vec();
        payload.resize(RECORD_BYTES, 1);
        let record = BaseRecord::<[u8], [u8], _>::with_opaque_to(STEADY_TOPIC, Box::new(due));
        producer
            .send(record.partition(partition).payload(&payload))
            .map_err(|(error, _)| error)?;
    }
    Ok(())
}

fn consume(args: &Args) -> Result<()> {
    let consumer: BaseConsumer<Reporter> = args
        .config()
        .set("group.id", "tail")
        .create_with_context(Reporter)?;
    consumer.subscribe(&[STEADY_TOPIC])?;
    loop {
        // librdkafka recovers from its errors, and a record that it never returns counts as missing.
        if let Some(Ok(message)) = consumer.poll(CLIENT_TIMEOUT) {
            let due = message.payload().and_then(<[u8]>::first_chunk);
            report(
                Kind::EndToEnd,
                f64::from_be_bytes(*due.context("a record has no time")?),
            );
        }
    }
}

/// It has a group of its own, so that waiting for a commit does not delay the tail.
fn commit(args: &Args) -> Result<()> {
    let consumer: BaseConsumer = args.config().set("group.id", "commits").create()?;
    for offset in 0..i64::MAX {
        let mut offsets = TopicPartitionList::new();
        offsets.add_partition_offset(STEADY_TOPIC, 0, Offset::Offset(offset))?;
        let began = seconds();
        let result = consumer.commit(&offsets, CommitMode::Sync);
        report(Kind::Commit, began);
        if result.is_err() {
            report(Kind::FailedCommit, began);
        }
        sleep(PAUSE);
    }
    Ok(())
}

fn transact(args: &Args) -> Result<()> {
    let producer: ThreadedProducer<DefaultProducerContext> =
        args.config().set("transactional.id", "steady").create()?;
    producer.init_transactions(2 * CLIENT_TIMEOUT)?;
    let mut partitions = (0..TRANSACTION_PARTITIONS).cycle();
    loop {
        let began = seconds();
        producer.begin_transaction()?;
        let mut write = || {
            for partition in partitions.by_ref().take(3) {
                let record = BaseRecord::<[u8], [u8]>::to(TRANSACTION_TOPIC).partition(partition);
                producer
                    .send(record.payload(&[1; 200]))
                    .map_err(|(error, _)| error)?;
            }
            flush(producer.client(), CLIENT_TIMEOUT)?;
            anyhow::Ok(producer.commit_transaction(CLIENT_TIMEOUT)?)
        };
        if write().is_err() {
            report(Kind::AbortedTransaction, began);
            producer.abort_transaction(CLIENT_TIMEOUT)?;
        }
        report(Kind::Transaction, began);
        sleep(PAUSE);
    }
}
