//! One librdkafka consumer tails all partitions, while single records go to each in turn.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use rdkafka::Message as _;
use rdkafka::consumer::BaseConsumer;
use rdkafka::producer::{BaseRecord, DefaultProducerContext, ThreadedProducer};

use super::{Bench, cpu_time, growth};
use crate::cluster::TOPIC;
use crate::cluster::brokers::Cluster;
use crate::interrupt;
use crate::librdkafka::{CLIENT_TIMEOUT, assign_ends, config, consumer};
use crate::machine::Pid;
use crate::stats::median;
use crate::table::{Row, Unit};
use crate::time::{now, wait_until};
use crate::wire::Connection;

pub(crate) const INTERVAL: Duration = Duration::from_millis(2);

struct Cost {
    p50_us: f64,
    cpu_percent: f64,
}

pub(super) fn standalone(bench: &Bench) -> Result<Vec<Row>> {
    compare("standalone", 1.5, |partitions| {
        bench.with_broker("", |broker| {
            Connection::open(broker.address())?.create_topic(TOPIC, partitions, &[])?;
            measure(
                &broker.address().to_string(),
                &[broker.pid()],
                partitions,
                bench.period,
            )
        })
    })
}

pub(super) fn replicated(bench: &Bench) -> Result<Vec<Row>> {
    compare("factor 3", 3.0, |partitions| {
        let cluster = Cluster::start_in(&bench.sq, bench.run.dir(), "")?;
        cluster.create_topic(partitions, &[])?;
        let pids: Vec<_> = cluster.brokers().map(|(_, broker)| broker.pid()).collect();
        measure(&cluster.bootstrap(), &pids, partitions, bench.period)
    })
}

fn compare(mode: &str, limit: f64, cost: impl Fn(i32) -> Result<Cost>) -> Result<Vec<Row>> {
    let (one, many) = (cost(1)?, cost(1000)?);
    let name = |what| format!("tail, {mode}, {what}: 1000 partitions / 1");
    let cpu = [one.cpu_percent, many.cpu_percent];
    Ok(vec![
        growth(
            name("p50"),
            [one.p50_us, many.p50_us],
            Unit::Microseconds,
            limit,
        ),
        growth(name("broker CPU"), cpu, Unit::Percent, 1.5),
    ])
}

fn measure(bootstrap: &str, pids: &[Pid], partitions: i32, period: Duration) -> Result<Cost> {
    let tail = Tail::start(bootstrap, TOPIC, partitions)?;
    // The first record of a partition creates its files.
    tail.run(INTERVAL * 2000)?;
    let (began, before) = (now(), cpu_time(pids)?);
    let delays = tail.run(period)?;
    let used = cpu_time(pids)?.saturating_sub(before);
    Ok(Cost {
        p50_us: median(delays),
        cpu_percent: 100.0 * used.div_duration_f64(now() - began),
    })
}

/// A producer, and a consumer at the end of every partition.
pub(crate) struct Tail<'a> {
    producer: ThreadedProducer<DefaultProducerContext>,
    consumer: BaseConsumer,
    topic: &'a str,
    partitions: i32,
}

impl<'a> Tail<'a> {
    pub(crate) fn start(bootstrap: &str, topic: &'a str, partitions: i32) -> Result<Self> {
        let consumer = consumer(bootstrap)?;
        assign_ends(&consumer, topic, partitions)?;
        Ok(Self {
            producer: config(bootstrap).set("linger.ms", "0").create()?,
            consumer,
            topic,
            partitions,
        })
    }

    /// Sends for `period`, and returns the microseconds that each record took to reach the consumer.
    pub(crate) fn run(&self, period: Duration) -> Result<Vec<f64>> {
        let count = u32::try_from(period.as_micros().div_ceil(INTERVAL.as_micros()))?;
        let began = now();
        // A record holds the time at which it was sent.
        let send = || {
            for (n, partition) in (0..count).zip((0..self.partitions).cycle()) {
                wait_until(began + INTERVAL * n);
                let sent_at = (now() - began).as_secs_f64().to_be_bytes();
                let record = BaseRecord::<(), _>::to(self.topic).partition(partition);
                self.producer
                    .send(record.payload(&sent_at))
                    .map_err(|(error, _)| error)?;
                interrupt::check()?;
            }
            anyhow::Ok(())
        };
        let receive = |_| {
            interrupt::check()?;
            let message = self.consumer.poll(CLIENT_TIMEOUT);
            let message = message.context("no record arrived")??;
            let sent_at = f64::from_be_bytes(message.payload().unwrap_or_default().try_into()?);
            anyhow::Ok(((now() - began).as_secs_f64() - sent_at) * 1e6)
        };
        std::thread::scope(|scope| {
            let producing = scope.spawn(send);
            let delays = (0..count).map(receive).collect();
            producing
                .join()
                .map_err(|_| anyhow!("the sender panicked"))??;
            delays
        })
    }
}
