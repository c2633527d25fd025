//! The operator deletes a topic while clients use it, so that they create it again.
//!
//! 1. Two idempotent **producers** write numbered records throughout, and retry each until it is acknowledged. A **group** of
//!    each protocol reads them.
//! 2. The groups fall behind. The **operator** deletes the topic, and the groups read the new one.
//! 3. The operator swaps the first topic back, and brings back the other deleted ones under spare names. Brokers may stop or
//!    crash before, during and after that.
//! 4. A third producer, which has been idle, starts again at sequence number 0. Steps 2 to 4 may be repeated.
//! 5. Every acknowledged record must be in some topic, and in none twice. The groups must have read the first topic without a
//!    gap, and nothing again that they had committed before a deletion.

mod consumer;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kafka_protocol::ResponseError;
use rand::RngExt;
use sq_protocol::admin::cluster::AdminCommand;
use sq_protocol::admin::undo::{Held, UndoCommand, UndoRequest, Undone};
use sq_protocol::batch::BatchBuilder;
use sq_sim::Clock;

use self::consumer::Progress;
use super::brokers::{BACKOFF, Brokers};
use super::commands::Command;
use super::operator::Operator;
use crate::client::{Member, TopicPartition};
use crate::consumer::{Fetched, unpack};
use crate::host::Turmoil;

const ORDERS: TopicPartition = TopicPartition::new("orders", 0);
/// Each group's id, and whether it uses the classic protocol.
const GROUPS: [(&str, bool); 2] = [("classic", true), ("consumer", false)];
/// How many more records of each producer must be acknowledged for them to count as running.
const PROGRESS: usize = 3;

#[derive(Default)]
struct Traffic {
    sent: Cell<usize>,
    acknowledged: RefCell<Vec<Bytes>>,
    /// The acknowledged records of each running producer.
    counts: [Cell<usize>; 2],
    groups: [Rc<Progress>; 2],
    is_written: Cell<bool>,
    is_read: Cell<bool>,
}

fn connect(operator: &Operator) -> Brokers {
    Brokers::new(&operator.machines(operator.hosts.clone()))
}

pub(super) fn delete_and_swap(operator: &mut Operator) -> Result<()> {
    let traffic = Rc::new(Traffic::default());
    operator.run(Command::Create(ORDERS))?;
    for (index, ((group, is_classic), progress)) in
        GROUPS.into_iter().zip(&traffic.groups).enumerate()
    {
        let [brokers, both @ ..] = [(); 3].map(|()| connect(operator));
        let member = Member::new(group, ORDERS, is_classic);
        let world = &mut operator.world;
        world.spawn(|_| produce(brokers, Rc::clone(&traffic), index));
        world.spawn(|_| consumer::consume(both, member, Rc::clone(progress), Rc::clone(&traffic)));
    }
    let idle = operator
        .client(async |mut brokers| brokers.retry(async |c| c.producer_id().await).await)?;
    // The ranges of the acknowledged records that must be in the first topic.
    let (mut kept, mut start) = (Vec::new(), 0);
    start_again(operator, &traffic, idle)?;
    for round in 0..operator.rng.random_range(1..=2) {
        pause_groups(operator, &traffic)?;
        for group in &traffic.groups {
            group.floor.set(group.committed.get());
        }
        kept.push(start..wait_for_progress(operator, &traffic)?);
        operator.run(Command::Delete(ORDERS))?;
        wait_for_progress(operator, &traffic)?;
        resume_groups(operator, &traffic)?;
        pause_groups(operator, &traffic)?;
        resume_groups(operator, &traffic)?;
        swap_during_faults(operator, round)?;
        start = wait_for_progress(operator, &traffic)?;
        start_again(operator, &traffic, idle)?;
        // Until their next heartbeat, the members cannot commit.
        wait_for_progress(operator, &traffic)?;
    }
    traffic.is_written.set(true);
    operator.settle()?;
    kept.push(start..traffic.acknowledged.borrow().len());
    check(operator, &traffic, &kept)
}

fn swap_during_faults(operator: &mut Operator, round: usize) -> Result<()> {
    let (brokers, is_swapped) = (connect(operator), Rc::new(Cell::new(false)));
    let (delay, done) = (operator.world.millis(100), Rc::clone(&is_swapped));
    operator.world.spawn(|_| async move {
        Turmoil.sleep(delay).await;
        swap(brokers, round).await.map(|()| done.set(true))
    });
    for _ in 0..operator.rng.random_range(0..3) {
        let (pause, outage) = (operator.world.millis(200), operator.world.millis(4000));
        operator.world.run_for(pause)?;
        let hosts = operator.some_hosts();
        operator.stop(hosts.clone())?;
        operator.world.run_for(outage)?;
        operator.start(hosts)?;
    }
    operator.world.wait_for("the swap", |_| is_swapped.get())?;
    operator.wait_for_brokers()
}

/// Stops each group after a commit.
fn pause_groups(operator: &mut Operator, traffic: &Traffic) -> Result<()> {
    for group in &traffic.groups {
        group.pauses.set(true);
    }
    let are_paused = |_: &_| traffic.groups.iter().all(|group| group.is_paused.get());
    operator.world.wait_for("the groups to commit", are_paused)
}

fn resume_groups(operator: &mut Operator, traffic: &Traffic) -> Result<()> {
    for group in &traffic.groups {
        group.pauses.set(false);
    }
    let are_reading = |_: &_| traffic.groups.iter().all(|group| !group.is_paused.get());
    operator.world.wait_for("the groups to go on", are_reading)
}

/// Returns the number of acknowledged records.
fn wait_for_progress(operator: &mut Operator, traffic: &Traffic) -> Result<usize> {
    let goals = traffic
        .counts
        .each_ref()
        .map(|count| count.get() + PROGRESS);
    let have_written = |_: &_| {
        traffic
            .counts
            .iter()
            .zip(goals)
            .all(|(count, goal)| count.get() >= goal)
    };
    operator
        .world
        .wait_for("the producers to go on", have_written)?;
    Ok(traffic.acknowledged.borrow().len())
}

fn check(
    operator: &mut Operator,
    traffic: &Rc<Traffic>,
    kept: &[std::ops::Range<usize>],
) -> Result<()> {
    let (first, others) = operator.client(async move |mut brokers| {
        let mut others = BTreeSet::new();
        for name in brokers.retry(async |c| c.metadata(None).await).await? {
            if name.starts_with("orders-") {
                let topic = TopicPartition::new(name.leak(), 0);
                others.extend(values(topic, &read(&mut brokers, topic).await?)?);
            }
        }
        Ok((read(&mut brokers, ORDERS).await?, others))
    })?;
    let stored = values(ORDERS, &first)?;
    for (number, value) in traffic.acknowledged.borrow().iter().enumerate() {
        let may_be_elsewhere = !kept.iter().any(|numbers| numbers.contains(&number));
        ensure!(
            stored.contains(value) || may_be_elsewhere && others.contains(value),
            "safety: the acknowledged record {value:?} is missing after the swap"
        );
    }
    let end = i64::try_from(first.len())?;
    let have_read = |_: &_| {
        traffic
            .groups
            .iter()
            .all(|group| group.committed.get() == end)
    };
    operator
        .world
        .wait_for("the groups to reach the end", have_read)?;
    traffic.is_read.set(true);
    operator.world.join("the clients")?;
    let mut groups = GROUPS.iter().zip(&traffic.groups);
    groups.try_for_each(|((id, _), group)| group.check(id, &first))
}

fn values(topic: TopicPartition, batches: &[Fetched]) -> Result<BTreeSet<Bytes>> {
    let mut values = BTreeSet::new();
    for value in batches
        .iter()
        .flat_map(|b| &b.records)
        .filter_map(|r| r.value.as_ref())
    {
        ensure!(
            values.insert(value.clone()),
            "safety: {topic} has the record {value:?} twice"
        );
    }
    Ok(values)
}

async fn produce(mut brokers: Brokers, traffic: Rc<Traffic>, index: usize) -> Result<()> {
    let id = brokers.retry(async |c| c.producer_id().await).await?;
    let count = traffic.counts.get(index).context("no producer")?;
    while !traffic.is_written.get() {
        write(&mut brokers, &traffic, id, count.get().try_into()?).await?;
        count.set(count.get() + 1);
        Turmoil.sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Writes as a producer that has lost its sequence numbers with the topic.
fn start_again(operator: &mut Operator, traffic: &Rc<Traffic>, id: i64) -> Result<()> {
    let traffic = Rc::clone(traffic);
    operator.client(async move |mut brokers| {
        write(&mut brokers, &traffic, id, 0).await?;
        write(&mut brokers, &traffic, id, 1).await
    })
}

/// Asks for the topic after each error, which creates it.
async fn write(brokers: &mut Brokers, traffic: &Traffic, id: i64, sequence: i32) -> Result<()> {
    let value = Bytes::from(traffic.sent.replace(traffic.sent.get() + 1).to_string());
    let mut batch = BatchBuilder::new();
    batch.set_producer(id, 0, sequence);
    batch.push(Turmoil.wall_ms().cast_signed(), None, Some(&value), &[]);
    let batch = batch.finish();
    while let Err(error) = brokers
        .any(async |c| c.produce(ORDERS, batch.clone()).await)
        .await
    {
        if error.downcast_ref() == Some(&ResponseError::OutOfOrderSequenceNumber) {
            bail!("safety: producer {id} got a fatal error at sequence number {sequence}");
        }
        brokers
            .any(async |c| c.metadata(Some(ORDERS)).await)
            .await
            .ok();
        Turmoil.sleep(BACKOFF).await;
    }
    traffic.acknowledged.borrow_mut().push(value);
    Ok(())
}

/// Does what `sq topic undo orders --id ID --yes` does for each deleted topic, with `--swap` for the first one.
async fn swap(mut brokers: Brokers, round: usize) -> Result<()> {
    let list = AdminCommand::Undo(UndoCommand::List {
        topic: Some(ORDERS.topic.to_owned()),
        waits: true,
    });
    let held = brokers.retry(async |c| c.admin(&list).await?.result::<Vec<Held>>());
    for (number, held) in held.await?.into_iter().rev().enumerate() {
        let undo = AdminCommand::Undo(UndoCommand::Restore(UndoRequest {
            topic: held.topic,
            id: Some(held.id.clone()),
            swaps: number == 0,
            name: (number > 0).then(|| format!("orders-spare-{round}-{number}")),
            ..UndoRequest::default()
        }));
        let undone = brokers.retry(async |client| {
            // An attempt without an answer may have taken effect.
            let all: Vec<Held> = client.admin(&list).await?.result()?;
            if all.iter().any(|other| other.id == held.id) {
                client.admin(&undo).await?.result::<Undone>()?;
            }
            Ok(())
        });
        undone.await.context("liveness: the swap failed")?;
    }
    Ok(())
}

async fn read(brokers: &mut Brokers, partition: TopicPartition) -> Result<Vec<Fetched>> {
    let (mut batches, mut position) = (Vec::new(), 0);
    loop {
        let fetch = brokers.retry(async |c| c.fetch_committed(partition, position, 1 << 20).await);
        let answer = fetch
            .await
            .with_context(|| format!("safety: {partition} cannot be read"))?;
        for fetched in unpack(partition, &answer)? {
            position = fetched.header.last_offset() + 1;
            batches.push(fetched);
        }
        if position >= answer.high_watermark {
            return Ok(batches);
        }
    }
}
