//! Transactional producers against producers without transactions, with librdkafka.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rdkafka::Message as _;
use rdkafka::consumer::BaseConsumer;

use super::{Bench, Pairs, RECORD_BYTES, read_back};
use crate::batch::value;
use crate::cluster::brokers::retry;
use crate::librdkafka::{CLIENT_TIMEOUT, Sender, assign_ends, consumer};
use crate::stats::{Summary, median, per_second};
use crate::table::{Row, Target, Unit};
use crate::time::{now, sleep};
use crate::wire::{Connection, Isolation};

pub(crate) const COMMIT_INTERVAL: Duration = Duration::from_millis(100);
const TRANSACTIONAL: (&str, &str) = ("transactional.id", "sq-bench");
/// Ten full batches keep the broker busy. A longer queue could take more than a commit interval to drain.
pub(crate) const QUEUE: (&str, &str) = ("queue.buffering.max.messages", "10000");
/// Lets the coordinator finish, and the consumer send its next fetch, before the next record.
const IDLE: Duration = Duration::from_millis(2);
const WARM_UP_RECORDS: usize = 20;

pub(super) fn throughput(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let duration = bench.scale(Duration::from_millis(500), Duration::from_millis(1_500));
    let (mut rates, mut intervals_ms) = (Pairs::default(), Vec::new());
    for _ in 0..bench.rounds(7) {
        let local = bench.start(&bench.sq, "")?;
        let bootstrap = local.broker.address().to_string();
        let mut admin = Connection::open(local.broker.address())?;
        let sides = [
            ("transactional", TRANSACTIONAL, COMMIT_INTERVAL),
            ("idempotent", ("enable.idempotence", "true"), duration),
        ];
        rates.measure(sides, |(topic, mode, interval)| {
            admin.create_topic(topic, 1, &[])?;
            let sender = Sender::start(&bootstrap, topic, &[mode, QUEUE])?;
            let (warm_up, _) = saturate(&sender, COMMIT_INTERVAL, COMMIT_INTERVAL)?;
            let began = now();
            let (records, commits) = saturate(&sender, duration, interval)?;
            let took = now() - began;
            let mut markers = 0;
            if mode == TRANSACTIONAL {
                markers = commits + 1;
                intervals_ms.push(1e3 / per_second(commits, took));
            }
            let stored = warm_up + records;
            let end = stored + markers;
            // A commit can be answered before its marker is written.
            retry(|| {
                let found = admin.end_offset(topic, 0)?;
                ensure!(found == end, "{topic} ends at {found}, expected {end}");
                Ok(())
            })?;
            read_back(&mut admin, topic, Isolation::ReadCommitted, end, stored)?;
            Ok(per_second(records, took))
        })?;
    }
    let row = rates
        .row(
            "transactional / idempotent",
            Unit::PerSecond,
            Target::AtLeast(0.9),
        )
        .note(format!("a commit every {:.0} ms", median(intervals_ms)));
    Ok(vec![row])
}

/// Sends as fast as possible and commits on a fixed schedule. Returns the numbers of records and commits.
pub(crate) fn saturate(
    sender: &Sender,
    duration: Duration,
    interval: Duration,
) -> Result<(u64, u64)> {
    let value = value(RECORD_BYTES);
    let (began, mut due) = (now(), Duration::ZERO);
    let (mut records, mut commits) = (0, 0);
    while due < duration {
        crate::interrupt::check()?;
        due += interval;
        sender.begin()?;
        // Also after a slow commit, because an empty transaction has no marker.
        let before = records;
        while records == before || now() - began < due {
            records += u64::from(sender.offer(&value)?);
        }
        sender.commit()?;
        commits += 1;
    }
    Ok((records, commits))
}

pub(super) fn latency(bench: &Bench<'_>) -> Result<Vec<Row>> {
    let mut samples = Pairs::default();
    for _ in 0..bench.rounds(3) {
        let local = bench.start(&bench.sq, "")?;
        let bootstrap = local.broker.address().to_string();
        let mut admin = Connection::open(local.broker.address())?;
        let mut start = |topic, mode| -> Result<Route> {
            admin.create_topic(topic, 1, &[])?;
            let mut route = Route::start(&bootstrap, topic, mode)?;
            for _ in 0..WARM_UP_RECORDS {
                route.deliver()?;
            }
            Ok(route)
        };
        let mut routes = [
            start("transactional", TRANSACTIONAL)?,
            start("plain", ("acks", "all"))?,
        ];
        for _ in 0..bench.scale(50, 500) {
            samples.measure(routes.each_mut(), Route::deliver)?;
        }
    }
    let transactional = Summary::of(samples.0.iter().map(|pair| pair.0));
    let plain = Summary::of(samples.0.iter().map(|pair| pair.1));
    let name = "one record to a consumer, p50: transaction / plain";
    let row = samples
        .row(name, Unit::Microseconds, Target::AtMost(5.0))
        .note(format!(
            "p99 {:.0} / {:.0} us",
            transactional.p99, plain.p99
        ));
    Ok(vec![row])
}

/// A producer and a consumer of one topic.
pub(crate) struct Route {
    sender: Sender,
    consumer: BaseConsumer,
    sent: u64,
}

impl Route {
    /// `mode` is a setting of the producer.
    pub(crate) fn start(bootstrap: &str, topic: &str, mode: (&str, &str)) -> Result<Self> {
        let consumer = consumer(bootstrap)?;
        assign_ends(&consumer, topic, 1)?;
        Ok(Self {
            sender: Sender::start(bootstrap, topic, &[mode, ("linger.ms", "0")])?,
            consumer,
            sent: 0,
        })
    }

    /// Sends one record and returns the microseconds until the consumer has it.
    pub(crate) fn deliver(&mut self) -> Result<f64> {
        self.sent += 1;
        let value = format!("{:0RECORD_BYTES$}", self.sent).into_bytes();
        sleep(IDLE);
        let began = now();
        self.sender.begin()?;
        ensure!(self.sender.offer(&value)?, "the producer's queue is full");
        self.sender.commit()?;
        let message = self.consumer.poll(CLIENT_TIMEOUT);
        let took = now() - began;
        let message = message.context("the consumer received nothing")??;
        ensure!(
            message.payload() == Some(value.as_slice()),
            "offset {} does not hold record {}",
            message.offset(),
            self.sent
        );
        Ok(took.as_secs_f64() * 1e6)
    }
}
