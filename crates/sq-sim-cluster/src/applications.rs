//! The clients that use transactions and compacted topics, and the checks after healing.

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kafka_protocol::ResponseError;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use sq_protocol::batch::{BatchHeader, split};
use sq_sim::Clock;

use crate::client::{Client, TopicPartition, Version, events, retry};
use crate::consumer::Consumer;
use crate::history::{
    Content, DELETE_RETENTION_MS, OUTPUTS, Outcome, PARTITIONS, TABLE, TRIMMED_TABLE,
};
use crate::host::{Turmoil, name};
use crate::producer::{Ending, Producer, compress};
use crate::workload::Workload;

const SEGMENT_BYTES: usize = 2048;
const KEYS: i64 = 120;
/// Shorter than some faults, so that these time transactions out too.
const TRANSACTION_TIMEOUT_MS: i32 = 2000;

pub(crate) async fn create(workload: Rc<Workload>) -> Result<()> {
    let mut client = workload.client();
    let segment = [("segment.bytes", SEGMENT_BYTES.to_string())];
    retry!(client.create_topic(OUTPUTS[0].topic, 2, 3, &segment));
    for (table, policy, max_lag_ms) in [
        (TABLE, "compact", 1500),
        (TRIMMED_TABLE, "compact,delete", i64::MAX),
    ] {
        let configs = [
            ("segment.bytes", SEGMENT_BYTES.to_string()),
            ("cleanup.policy", policy.to_owned()),
            ("min.cleanable.dirty.ratio", "0.001".to_owned()),
            ("max.compaction.lag.ms", max_lag_ms.to_string()),
            ("delete.retention.ms", DELETE_RETENTION_MS.to_string()),
        ];
        retry!(client.create_topic(table.topic, 1, 3, &configs));
    }
    retry!(client.find_transaction_coordinator());
    Ok(())
}

async fn pause(rng: &mut StdRng, most_ms: u64) {
    let pause = Duration::from_millis(rng.random_range(0..=most_ms));
    Turmoil.sleep(pause).await;
}

/// A few keys change all the time. The others are enough to fill the smallest key map.
fn updates(rng: &mut StdRng, most: usize) -> Vec<Content> {
    let count = rng.random_range(1..=most);
    let update = |_| {
        let keys = if rng.random_ratio(1, 3) { 4 } else { KEYS };
        let key = rng.random_range(0..keys);
        if rng.random_ratio(1, 4) {
            Content::Tombstone { key }
        } else {
            Content::Value { key }
        }
    };
    (0..count).map(update).collect()
}

/// After the faults, every producer must get one more transaction committed.
fn ending(workload: &Workload, rng: &mut StdRng) -> Ending {
    if workload.stopped.get() {
        Ending::Commit
    } else {
        Ending::random(rng)
    }
}

/// Writes transactions over random partitions.
pub(crate) async fn transact(
    workload: Rc<Workload>,
    mut rng: StdRng,
    version: Version,
) -> Result<()> {
    let mut producer = Producer::new(&workload, &mut rng, version, TRANSACTION_TIMEOUT_MS);
    loop {
        let mut batches = Vec::new();
        for index in 0..rng.random_range(2..=3) {
            let choices: &[_] = if index == 0 { &OUTPUTS } else { &PARTITIONS };
            let partition = *choices.choose(&mut rng).context("no partition")?;
            batches.push((partition, updates(&mut rng, 4)));
        }
        let ending = ending(&workload, &mut rng);
        if producer.transact(&batches, None, ending).await? && workload.stopped.get() {
            return Ok(());
        }
        if ending == Ending::Abandon {
            // The id is never used again, so only the timeout can end its transaction.
            producer = Producer::new(&workload, &mut rng, version, TRANSACTION_TIMEOUT_MS);
        }
        pause(&mut rng, 400).await;
    }
}

/// Copies the plain producer's partition to the output, and commits its position with the copies.
pub(crate) async fn copy(workload: Rc<Workload>, mut rng: StdRng) -> Result<()> {
    let version = if rng.random() {
        Version::V1
    } else {
        Version::V2
    };
    let mut producer = Producer::new(&workload, &mut rng, version, TRANSACTION_TIMEOUT_MS);
    let (mut input, mut position, mut is_certain) = (workload.client(), 0, false);
    while !workload.stopped.get() || !is_certain || position < workload.end(0) {
        producer.init().await?;
        if !is_certain || rng.random_ratio(1, 4) {
            let stable = producer.stable_offset().await?;
            ensure!(
                stable == position || (stable > position && !is_certain),
                "safety: offset {position} was committed, but the group has {stable}"
            );
            (position, is_certain) = (stable, true);
        }
        let fetched = retry!(input.fetch(events(0), position));
        let Some(last) = split(fetched)
            .last()
            .and_then(|last| BatchHeader::parse(&last))
        else {
            continue;
        };
        let end = last.last_offset() + 1;
        let batches = OUTPUTS.map(|output| {
            let inputs = (position..end).filter(|input| input % 2 == i64::from(output.index));
            (
                output,
                inputs.map(|input| Content::Copy { input }).collect(),
            )
        });
        let ending = ending(&workload, &mut rng);
        is_certain = producer.transact(&batches, Some(end), ending).await?;
        if is_certain {
            position = end;
        } else if ending == Ending::Abandon {
            // Waits for the timeout to drop the pending offset.
            producer.stable_offset().await?;
        }
        pause(&mut rng, 400).await;
    }
    Ok(())
}

/// An idempotent producer of a compacted partition.
struct Writer {
    workload: Rc<Workload>,
    client: Client,
    table: TopicPartition,
    producer_id: i64,
    sequence: i32,
}

impl Writer {
    async fn new(workload: &Rc<Workload>, table: TopicPartition) -> Result<Self> {
        let mut client = workload.client();
        Ok(Self {
            workload: Rc::clone(workload),
            producer_id: retry!(client.producer_id()),
            client,
            table,
            sequence: 0,
        })
    }

    async fn write(
        &mut self,
        contents: &[Content],
        encode: impl FnOnce(Bytes) -> Result<Bytes>,
    ) -> Result<()> {
        let (history, client) = (&self.workload.history, &mut self.client);
        let (numbers, mut batch) = history.borrow_mut().write(self.table, None, contents);
        batch.set_producer(self.producer_id, 0, self.sequence);
        self.sequence += i32::try_from(contents.len())?;
        let batch = encode(batch.finish())?;
        let base = retry!(client.produce(self.table, batch.clone()));
        tracing::info!("wrote {}:{base}: {contents:?}", self.table);
        history.borrow_mut().acknowledge(numbers, base)
    }
}

/// Updates a table outside transactions.
pub(crate) async fn update(
    workload: Rc<Workload>,
    mut rng: StdRng,
    table: TopicPartition,
) -> Result<()> {
    let mut writer = Writer::new(&workload, table).await?;
    while !workload.stopped.get() {
        let contents = updates(&mut rng, 24);
        writer
            .write(&contents, |batch| compress(&batch, &mut rng))
            .await?;
        pause(&mut rng, 700).await;
    }
    Ok(())
}

/// Follows a partition, and often goes back, also into a gap or the middle of a transaction.
pub(crate) async fn consume(
    workload: Rc<Workload>,
    mut rng: StdRng,
    partition: TopicPartition,
) -> Result<()> {
    let mut consumer = Consumer::new(Rc::clone(&workload), partition);
    while !workload.stopped.get() {
        match rng.random_range(0..8) {
            0 => consumer.seek(0),
            1 => consumer.seek(rng.random_range(0..=consumer.position())),
            _ => {}
        }
        let max_bytes = if rng.random_ratio(1, 4) { 200 } else { 8192 };
        consumer.poll(max_bytes).await?;
        pause(&mut rng, 400).await;
    }
    Ok(())
}

/// After a while, deletes up to any offset, also one inside an open transaction.
pub(crate) async fn delete_records(workload: Rc<Workload>, mut rng: StdRng) -> Result<()> {
    pause(&mut rng, 5000).await;
    if workload.stopped.get() {
        return Ok(());
    }
    let offset = {
        let mut history = workload.history.borrow_mut();
        let offset = rng.random_range(history.start(TRIMMED_TABLE)..=history.end(TRIMMED_TABLE));
        history.set_start(TRIMMED_TABLE, offset);
        offset
    };
    let mut client = workload.client();
    tracing::info!("deleting below {TRIMMED_TABLE}:{offset}");
    retry!(client.delete_records(TRIMMED_TABLE, offset));
    Ok(())
}

/// A commit marker is held back until its coordinator has been replaced and the producer's next
/// transaction is open. That one aborts.
pub(crate) async fn delay_a_marker(workload: Rc<Workload>, mut rng: StdRng) -> Result<()> {
    let version = if rng.random() {
        Version::V1
    } else {
        Version::V2
    };
    let mut producer = Producer::new(&workload, &mut rng, version, 60_000);
    let mut write = async |producer: &mut Producer| {
        producer.begin().await?;
        for output in OUTPUTS {
            producer.write(output, &updates(&mut rng, 4)).await?;
        }
        anyhow::Ok(())
    };
    write(&mut producer).await?;
    let coordinator = producer.coordinator_host();
    let Some(leader) = producer.leader_hosts().find(|host| *host != coordinator) else {
        return producer.end(Outcome::Committed).await;
    };
    turmoil::hold(name(coordinator), name(leader));
    // The decision may first have to move its log away from the held link.
    let isolate = async {
        Turmoil.sleep(Duration::from_secs(2)).await;
        for other in (0..workload.hosts).filter(|other| ![coordinator, leader].contains(other)) {
            turmoil::partition(name(coordinator), name(other));
        }
    };
    let (answer, ()) = tokio::join!(biased; producer.end(Outcome::Committed), isolate);
    answer?;
    write(&mut producer).await?;
    turmoil::release(name(coordinator), name(leader));
    Turmoil.sleep(Duration::from_secs(1)).await;
    producer.end(Outcome::Aborted).await
}

/// Commits a transaction at its new coordinator, while the old one's copy of that request is held up. Then aborts the next.
/// It names the `old` coordinator's host, and waits for that of the `new` one.
pub(crate) async fn delay_a_commit(
    workload: Rc<Workload>,
    mut rng: StdRng,
    [old, new]: [Rc<OnceCell<usize>>; 2],
) -> Result<()> {
    let mut producer = Producer::new(&workload, &mut rng, Version::V1, 60_000);
    let [output, ..] = OUTPUTS;
    producer.begin().await?;
    producer.write(output, &updates(&mut rng, 4)).await?;
    let old = *old.get_or_init(|| producer.coordinator_host());
    let new = loop {
        match new.get() {
            Some(new) => break *new,
            None => Turmoil.sleep(Duration::from_millis(10)).await,
        }
    };
    turmoil::hold(name(old), name(new));
    let (late, is_written) = (producer.leave_commit_for(new)?, tokio::sync::Notify::new());
    let going_on = async {
        Turmoil.sleep(Duration::from_millis(50)).await;
        producer.end(Outcome::Committed).await?;
        producer.begin().await?;
        producer.write(output, &updates(&mut rng, 4)).await?;
        is_written.notify_one();
        anyhow::Ok(())
    };
    let releasing = async {
        // The first transaction's marker may need the link too.
        let _ = tokio::time::timeout(Duration::from_secs(5), is_written.notified()).await;
        turmoil::release(name(old), name(new));
    };
    tokio::join!(biased; late.deliver(), going_on, releasing).1?;
    Turmoil.sleep(Duration::from_secs(1)).await;
    match producer.end(Outcome::Aborted).await {
        // The history then has an abort, and the consumers will show that it was none.
        Err(error) if error.downcast_ref() == Some(&ResponseError::InvalidTxnState) => Ok(()),
        ended => ended,
    }
}

/// Reads the output, which settles every transaction's outcome, and compares it with the group.
pub(crate) async fn verify(workload: Rc<Workload>) -> Result<()> {
    let [mut first, mut second] = OUTPUTS.map(|output| Consumer::new(Rc::clone(&workload), output));
    let mut client = workload.client();
    let offset = async { Ok(retry!(client.stable_offset())) };
    let (_, _, offset) = tokio::try_join!(biased; first.scan(), second.scan(), offset)?;
    let history = workload.history.borrow();
    let [committed, aborted] = [Outcome::Committed, Outcome::Aborted].map(|of| history.count(of));
    tracing::info!(committed, aborted, offset, "all transactions have ended");
    history.check_copies(offset)
}

/// Reads a table until only the last value of each key is left. After a wrong clock, deadlines may
/// be weeks away, and it is enough that compaction removed something.
pub(crate) async fn verify_compacted(
    workload: Rc<Workload>,
    mut rng: StdRng,
    table: TopicPartition,
) -> Result<()> {
    let had_wrong_clock = workload.history.borrow().had_wrong_clock;
    let mut writer = Writer::new(&workload, table).await?;
    writer.write(&[Content::Value { key: 0 }; 2], Ok).await?;
    // Appends seal the active segment. With a maximum lag, compaction must also do without them.
    let is_idle = table == TABLE && !had_wrong_clock && rng.random_ratio(1, 3);
    let unused = workload.history.borrow().next_key(table).max(KEYS);
    let mut fillers = (unused..).map(|key| Content::Value { key });
    if !is_idle {
        let segment: Vec<_> = fillers.by_ref().take(SEGMENT_BYTES / 28).collect();
        writer.write(&segment, Ok).await?;
    }
    let mut consumer = Consumer::new(Rc::clone(&workload), table);
    loop {
        let counts = consumer.scan().await?;
        tracing::info!("scanned {table}: {counts:?}");
        if counts.removable > 0 && !(had_wrong_clock && counts.removed > 0) {
            Turmoil.sleep(Duration::from_millis(400)).await;
            if !is_idle {
                writer.write(fillers.next().as_slice(), Ok).await?;
            }
        } else if consumer.has_scanned_twice() {
            return verify_deletion(&workload, table).await;
        }
    }
}

async fn verify_deletion(workload: &Workload, table: TopicPartition) -> Result<()> {
    let start = workload.history.borrow().start(table);
    let mut client = workload.client();
    if table == TABLE {
        let answer: Result<()> = async {
            retry!(client.delete_records(table, 1));
            Ok(())
        }
        .await;
        ensure!(
            answer
                .is_err_and(|error| error.downcast_ref() == Some(&ResponseError::PolicyViolation)),
            "safety: DeleteRecords on {table} was not refused"
        );
    } else if start > 0 {
        retry!(client.fetch(table, start));
        ensure!(
            client.fetch(table, start - 1).await.is_err(),
            "safety: deleted records of {table} reappeared"
        );
    }
    Ok(())
}
