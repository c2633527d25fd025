//! [Cost](super::cost) loads of librdkafka clients.

use std::thread;

use anyhow::{Context as _, Result, anyhow};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};

use super::cost::{Pace, measure, paced, topic, values};
use super::results::Figure;
use super::session::{SINGLE, Session};
use crate::cluster::brokers::retry;
use crate::interrupt;
use crate::librdkafka::{CLIENT_TIMEOUT, Sender, config};
use crate::writes::RECORD_BYTES;

const IDEMPOTENT: (&str, &str) = ("enable.idempotence", "true");
const NO_LINGER: (&str, &str) = ("linger.ms", "0");

fn value() -> Vec<u8> {
    values(1, RECORD_BYTES).concat()
}

fn send(sender: &Sender, partition: u32, value: &[u8]) -> Result<()> {
    while !sender.offer_to(partition.try_into()?, value)? {
        interrupt::check()?;
    }
    Ok(())
}

fn consumer(session: &Session<'_>, group: u32) -> Result<BaseConsumer> {
    let mut config = config(&session.brokers.bootstrap);
    config.set("group.id", format!("{}-{group}", session.topics.prefix));
    config.set("enable.auto.commit", "false");
    Ok(config.set("fetch.queue.backoff.ms", "5").create()?)
}

/// Has each client do `work` on its own thread, `count` times in a second. Returns the total.
fn in_threads<C: Sync>(
    clients: &[C],
    count: u32,
    work: impl Fn(&C, u32) -> Result<()> + Sync,
) -> Result<u64> {
    thread::scope(|scope| {
        let work = &work;
        let start = |client| scope.spawn(move || paced(count).try_for_each(|n| work(client, n)));
        for thread in clients.iter().map(start).collect::<Vec<_>>() {
            thread.join().map_err(|_| anyhow!("a client panicked"))??;
        }
        Ok(u64::from(count) * clients.len() as u64)
    })
}

pub(super) fn idempotent(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    const RECORDS: u32 = 64_000;
    let (name, value) = (session.topics.name(topic(6))?, value());
    let full_batches = [
        ("linger.ms", "1000"),
        ("batch.num.messages", "16"),
        IDEMPOTENT,
    ];
    let sender = Sender::start(&session.brokers.bootstrap, &name, &full_batches)?;
    let job = ("Idempotent batches of 16", "record", Pace::Saturating);
    measure(session, job, || {
        (0..RECORDS).try_for_each(|n| send(&sender, n / 16 % 6, &value))?;
        sender.commit().map(|()| RECORDS.into())
    })
}

/// `rate` counts batches of `records`.
pub(super) fn fan_out(
    session: &mut Session<'_>,
    consumers: u32,
    rate: u32,
    records: u32,
) -> Result<Vec<Figure>> {
    let producer = session.topics.open(SINGLE)?;
    let (end, name, value) = (producer.send()? + 1, producer.topic.clone(), value());
    let (size, linger_ms) = (records.to_string(), if records > 1 { "100" } else { "0" });
    let settings = [
        ("batch.num.messages", &*size),
        ("linger.ms", linger_ms),
        IDEMPOTENT,
    ];
    let sender = Sender::start(&session.brokers.bootstrap, &name, &settings)?;
    let mut start = TopicPartitionList::new();
    start.add_partition_offset(&name, 0, Offset::Offset(end))?;
    let readers = (0..consumers).map(|_| consumer(session, 0));
    let readers = readers.collect::<Result<Vec<_>>>()?;
    readers
        .iter()
        .try_for_each(|reader| reader.assign(&start))?;
    let plural = if consumers == 1 { "" } else { "s" };
    let job = format!("Batches of {records} to {consumers} consumer{plural}");
    measure(session, (&job, "record", Pace::Fixed), || {
        (paced(rate).flat_map(|_| 0..records)).try_for_each(|_| send(&sender, 0, &value))?;
        sender.commit()?;
        for reader in &readers {
            for _ in 0..rate * records {
                reader.poll(CLIENT_TIMEOUT).context("no record")??;
            }
        }
        Ok((rate * records).into())
    })
}

pub(super) fn producers(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let (name, value) = (session.topics.name(topic(12))?, value());
    let start = |_| Sender::start(&session.brokers.bootstrap, &name, &[IDEMPOTENT, NO_LINGER]);
    let senders = (0..200).map(start).collect::<Result<Vec<_>>>()?;
    measure(session, ("200 producers", "record", Pace::Fixed), || {
        for (n, sender) in paced(2_000).zip(senders.iter().cycle()) {
            send(sender, (n + n / 200) % 12, &value)?;
        }
        senders.iter().try_for_each(Sender::commit).map(|()| 2_000)
    })
}

pub(super) fn transactions(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let (name, value) = (session.topics.name(topic(3))?, value());
    let start = |n| {
        let id = format!("{}-{n}", session.topics.prefix);
        let settings = [("transactional.id", &*id), NO_LINGER];
        Sender::start(&session.brokers.bootstrap, &name, &settings)
    };
    let senders = (0..16).map(start).collect::<Result<Vec<_>>>()?;
    let job = ("Small transactions", "transaction", Pace::Fixed);
    measure(session, job, || {
        in_threads(&senders, 20, |sender, _| {
            sender.begin()?;
            (0..3).try_for_each(|partition| send(sender, partition, &value))?;
            sender.commit()
        })
    })
}

pub(super) fn commits(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let name = session.topics.name(topic(10))?;
    let consumers = (1..=8).map(|group| consumer(session, group));
    let consumers = consumers.collect::<Result<Vec<_>>>()?;
    let commit = |consumer: &BaseConsumer, n: u32| -> Result<()> {
        let mut offsets = TopicPartitionList::new();
        offsets.add_partition_range(&name, 0, 9);
        offsets.set_all_offsets(Offset::Offset(n.into()))?;
        Ok(consumer.commit(&offsets, CommitMode::Sync)?)
    };
    // Kafka refuses commits while it creates its offsets topic, for longer than librdkafka retries.
    for consumer in &consumers {
        retry(|| commit(consumer, 0))?;
    }
    measure(session, ("Offset commits", "commit", Pace::Fixed), || {
        in_threads(&consumers, 500, commit)
    })
}
