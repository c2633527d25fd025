//! One librdkafka consumer tails all partitions, while single records go to each in turn.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::producer::{BaseRecord, DefaultProducerContext, ThreadedProducer};
use rdkafka::{Message as _, Offset, TopicPartitionList};

use super::{Bench, cpu_time, growth};
use crate::cluster::TOPIC;
use crate::cluster::brokers::Cluster;
use crate::librdkafka::{CLIENT_TIMEOUT, config};
use crate::machine::Pid;
use crate::stats::median;
use crate::table::{Row, Unit};
use crate::time::{now, sleep};
use crate::wire::Connection;

const INTERVAL: Duration = Duration::from_millis(2);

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
    let producer: ThreadedProducer<DefaultProducerContext> =
        config(bootstrap).set("linger.ms", "0").create()?;
    let consumer: BaseConsumer = config(bootstrap)
        .set("group.id", "unused")
        .set("enable.auto.commit", "false")
        .create()?;
    let mut assignment = TopicPartitionList::new();
    for partition in 0..partitions {
        assignment.add_partition_offset(TOPIC, partition, Offset::Offset(0))?;
    }
    consumer.assign(&assignment)?;

    // A record holds the time at which it was sent.
    let zero = now();
    let send = |count: u32| {
        let began = now();
        for (n, partition) in (0..count).zip((0..partitions).cycle()) {
            sleep((began + INTERVAL * n).saturating_duration_since(now()));
            let sent_at = (now() - zero).as_secs_f64().to_be_bytes();
            let record = BaseRecord::<(), _>::to(TOPIC).partition(partition);
            producer
                .send(record.payload(&sent_at))
                .map_err(|(error, _)| error)?;
        }
        anyhow::Ok(())
    };
    let receive = |_| {
        let message = consumer
            .poll(CLIENT_TIMEOUT)
            .context("no record arrived")??;
        let sent_at = f64::from_be_bytes(message.payload().unwrap_or_default().try_into()?);
        anyhow::Ok(((now() - zero).as_secs_f64() - sent_at) * 1e6)
    };
    let exchange = |count| {
        std::thread::scope(|scope| {
            let producing = scope.spawn(|| send(count));
            let delays = (0..count).map(receive).collect::<Result<Vec<_>>>();
            producing
                .join()
                .map_err(|_| anyhow!("the sender panicked"))??;
            delays
        })
    };
    // The first record of a partition creates its files.
    exchange(2000)?;
    let (began, before) = (now(), cpu_time(pids)?);
    let delays = exchange(u32::try_from(period.as_millis() / INTERVAL.as_millis())?)?;
    let used = cpu_time(pids)?.saturating_sub(before);
    Ok(Cost {
        p50_us: median(delays),
        cpu_percent: 100.0 * used.div_duration_f64(now() - began),
    })
}
