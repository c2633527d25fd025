//! The operator deletes a topic while producers write to it, so that they create it again.
//!
//! 1. Two **producers** write numbered records throughout, and ask for the topic after each error.
//! 2. The **operator** deletes the topic, perhaps twice, and brokers may restart or crash.
//! 3. The operator swaps the first topic back, and brings back the other deleted ones under spare names.
//! 4. The topic must have its earlier records and the last ones, and every acknowledged record must be in some topic.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use rand::RngExt;
use sq_protocol::batch::BatchBuilder;
use sq_protocol::cluster_admin::AdminCommand;
use sq_protocol::undo::{Held, UndoCommand, UndoRequest, Undone};
use sq_sim::Clock;

use super::brokers::{BACKOFF, Brokers};
use super::commands::Command;
use super::operator::Operator;
use crate::client::TopicPartition;
use crate::consumer::unpack;
use crate::host::Turmoil;

const ORDERS: TopicPartition = TopicPartition::new("orders", 0);
/// How many more records must be acknowledged for the producers to count as running.
const PROGRESS: usize = 6;

#[derive(Default)]
struct Traffic {
    sent: Cell<usize>,
    acknowledged: RefCell<Vec<Bytes>>,
    is_over: Cell<bool>,
}

pub(super) fn delete_and_swap(operator: &mut Operator) -> Result<()> {
    let traffic = Rc::new(Traffic::default());
    operator.run(Command::Create(ORDERS))?;
    for _ in 0..2 {
        let brokers = Brokers::new(&operator.machines(operator.hosts.clone()));
        operator
            .world
            .spawn(|_| produce(brokers, Rc::clone(&traffic)));
    }
    let before = wait_for_progress(operator, &traffic)?;
    operator.run(Command::Delete(ORDERS))?;
    wait_for_progress(operator, &traffic)?;

    let brokers = Brokers::new(&operator.machines(operator.hosts.clone()));
    let is_swapped = Rc::new(Cell::new(false));
    let (pause, done) = (operator.world.millis(60), Rc::clone(&is_swapped));
    operator
        .world
        .spawn(|_| async move { swap(brokers).await.map(|()| done.set(true)) });
    if operator.rng.random() {
        operator.world.run_for(pause)?;
        let hosts = operator.some_hosts();
        operator.restart(hosts)?;
    }
    operator.world.wait_for("the swap", |_| is_swapped.get())?;
    operator.wait_for_brokers()?;
    let swapped = wait_for_progress(operator, &traffic)?;
    wait_for_progress(operator, &traffic)?;
    traffic.is_over.set(true);
    operator.world.join("the producers")?;

    operator.client(async move |mut brokers| {
        let (acknowledged, mut stored) = (
            traffic.acknowledged.take(),
            read(&mut brokers, ORDERS).await?,
        );
        let mut kept = acknowledged
            .iter()
            .take(before)
            .chain(acknowledged.iter().skip(swapped));
        ensure!(
            kept.all(|value| stored.contains(value)),
            "safety: {ORDERS} lacks a record after the swap"
        );
        for name in brokers.retry(async |c| c.metadata(None).await).await? {
            if name.starts_with("orders-") {
                stored.extend(read(&mut brokers, TopicPartition::new(name.leak(), 0)).await?);
            }
        }
        let lost = acknowledged.iter().find(|value| !stored.contains(*value));
        ensure!(
            lost.is_none(),
            "safety: the acknowledged record {lost:?} is in no topic"
        );
        Ok(())
    })
}

/// Returns the number of acknowledged records.
fn wait_for_progress(operator: &mut Operator, traffic: &Traffic) -> Result<usize> {
    let count = || traffic.acknowledged.borrow().len();
    let goal = count() + PROGRESS;
    operator
        .world
        .wait_for("the producers to go on", |_| count() >= goal)?;
    Ok(count())
}

async fn produce(mut brokers: Brokers, traffic: Rc<Traffic>) -> Result<()> {
    while !traffic.is_over.get() {
        let value = Bytes::from(traffic.sent.replace(traffic.sent.get() + 1).to_string());
        let mut batch = BatchBuilder::new();
        batch.push(Turmoil.wall_ms().cast_signed(), None, Some(&value), &[]);
        let batch = batch.finish();
        if brokers
            .any(async |c| c.produce(ORDERS, batch.clone()).await)
            .await
            .is_ok()
        {
            traffic.acknowledged.borrow_mut().push(value);
            Turmoil.sleep(Duration::from_millis(20)).await;
        } else {
            brokers
                .any(async |c| c.metadata(Some(ORDERS)).await)
                .await
                .ok();
            Turmoil.sleep(BACKOFF).await;
        }
    }
    Ok(())
}

/// Does what `sq topic undo orders --id ID --yes` does for each deleted topic, with `--swap` for the first one.
async fn swap(mut brokers: Brokers) -> Result<()> {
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
            name: (number > 0).then(|| format!("orders-spare-{number}")),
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

async fn read(brokers: &mut Brokers, partition: TopicPartition) -> Result<BTreeSet<Bytes>> {
    let (mut values, mut position) = (BTreeSet::new(), 0);
    loop {
        let fetch = brokers.retry(async |c| c.fetch_committed(partition, position, 1 << 20).await);
        let answer = fetch
            .await
            .with_context(|| format!("safety: {partition} cannot be read"))?;
        for fetched in unpack(partition, &answer)? {
            position = fetched.header.last_offset() + 1;
            values.extend(
                fetched
                    .records
                    .into_iter()
                    .filter_map(|record| record.value),
            );
        }
        if position >= answer.high_watermark {
            return Ok(values);
        }
    }
}
