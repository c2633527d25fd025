//! Share groups under faults.
//!
//! **Workers** accept, release, reject and renew records, hang past their locks, crash, and lose the
//! answers to their acknowledgements. An **operator** keeps trying to reset and delete their group. At
//! the end one worker finishes the rest, and every offset must have an outcome that something explains.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use kafka_protocol::ResponseError;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use sq_client::share::ShareSession;
use sq_protocol::batch::Record;
use sq_protocol::share::{ACCEPT, REJECT, RELEASE, RENEW};
use sq_sim::Clock;
use uuid::Uuid;

use crate::client::{Client, TOPIC, TopicPartition, retry};
use crate::history::Outcome;
use crate::host::Turmoil;
use crate::trace::now;
use crate::workload::{Queue, Workload};
use crate::world::World;

const DELIVERY_LIMIT: i16 = 4;
const SETTINGS: [(&str, &str); 4] = [
    ("share.delivery.count.limit", "4"),
    ("share.isolation.level", "read_committed"),
    ("share.record.lock.duration.ms", "1000"),
    // No member times out, so that every command of the operator must fail.
    ("share.session.timeout.ms", "3600000"),
];

/// Creates a group for each partition, and starts its workers and its operator.
pub(crate) fn start(world: &mut World, partitions: &[TopicPartition]) -> Result<()> {
    for &partition in partitions {
        world.spawn(|workload| create(workload, partition));
    }
    world.join("the creation of the share groups")?;
    for &partition in partitions {
        for _ in 0..2 {
            world.spawn_application(|workload, rng| work(workload, rng, partition));
        }
        world.spawn_application(|workload, rng| interfere(workload, rng, partition));
    }
    Ok(())
}

async fn create(workload: Rc<Workload>, partition: TopicPartition) -> Result<()> {
    let mut client = workload.client();
    // A reset that is answered late must not undo any work.
    client.timeout = Duration::from_secs(30);
    for (key, value) in SETTINGS {
        retry!(client.configure_group(partition, key, value));
    }
    retry!(client.reset_share_group(partition, 0));
    retry!(client.share_heartbeat(partition, "first", true));
    workload
        .queues
        .borrow_mut()
        .insert(partition, Queue::default());
    Ok(())
}

struct Worker {
    workload: Rc<Workload>,
    partition: TopicPartition,
    key: (Uuid, i32),
    member: String,
    client: Client,
    session: ShareSession,
}

impl Worker {
    async fn join(
        workload: Rc<Workload>,
        partition: TopicPartition,
        member: String,
    ) -> Result<Self> {
        let mut client = workload.client();
        let topic = retry!(client.share_heartbeat(partition, &member, true));
        Ok(Self {
            session: ShareSession::new(partition.topic, &member),
            key: (topic, partition.index),
            workload,
            partition,
            member,
            client,
        })
    }

    fn crash(&mut self) {
        self.client.disconnect();
        self.session = ShareSession::new(self.partition.topic, &self.member);
    }

    async fn recover(&mut self, error: anyhow::Error) -> Result<()> {
        ensure!(!error.to_string().starts_with("safety:"), error);
        if error.downcast_ref() != Some(&ResponseError::InvalidRecordState) {
            self.crash();
            self.client.recover(error).await?;
        }
        Ok(())
    }

    /// Returns the locked offsets.
    async fn fetch(&mut self, max_records: i32) -> Result<Vec<i64>> {
        let sent_at = now();
        match self
            .client
            .share_fetch(&mut self.session, self.key, max_records)
            .await
        {
            Ok(locked) => locked
                .iter()
                .map(|(record, count)| self.check(record, *count, sent_at))
                .collect(),
            Err(error) => self.recover(error).await.map(|()| Vec::new()),
        }
    }

    fn check(&self, record: &Record, delivery: i16, sent_at: Duration) -> Result<i64> {
        let (partition, offset) = (self.partition, record.offset);
        tracing::debug!(
            "host{} delivered {partition}:{offset} to {}, count {delivery}",
            self.client.host,
            self.member
        );
        let mut queues = self.workload.queues.borrow_mut();
        let confirmed = queues.entry(partition).or_default().confirmed.get(&offset);
        ensure!(
            confirmed.is_none_or(|at| *at >= sent_at),
            "safety: {partition}:{offset} was delivered again after its acknowledgement was confirmed"
        );
        ensure!(
            delivery <= DELIVERY_LIMIT,
            "safety: {partition}:{offset} had delivery {delivery}"
        );
        if partition.topic == TOPIC {
            let value = record.value.clone().unwrap_or_default();
            self.workload.observe((partition.index, offset), &value)?;
        } else {
            self.workload
                .history
                .borrow_mut()
                .read(partition, record, Outcome::Committed)?;
        }
        Ok(offset)
    }

    async fn acknowledge(&mut self, verdicts: &[(i64, i8)]) -> Result<()> {
        let (partition, workload) = (self.partition, Rc::clone(&self.workload));
        let finishing = verdicts
            .iter()
            .filter(|(_, kind)| [ACCEPT, REJECT].contains(kind));
        let finishing: Vec<_> = finishing.map(|(offset, _)| *offset).collect();
        for &(offset, kind) in verdicts {
            self.session.acknowledge(self.key, offset..=offset, kind);
        }
        workload
            .queues
            .borrow_mut()
            .entry(partition)
            .or_default()
            .decided
            .extend(&finishing);
        if let Err(error) = self.client.share_acknowledge(&mut self.session).await {
            return self.recover(error).await;
        }
        tracing::debug!(
            "host{} confirmed {partition}:{verdicts:?}",
            self.client.host
        );
        let mut queues = workload.queues.borrow_mut();
        for offset in finishing {
            let before = queues
                .entry(partition)
                .or_default()
                .confirmed
                .insert(offset, now());
            ensure!(
                before.is_none(),
                "safety: {partition}:{offset} was finished twice"
            );
        }
        Ok(())
    }
}

async fn work(workload: Rc<Workload>, mut rng: StdRng, partition: TopicPartition) -> Result<()> {
    let member = rng.random::<u32>().to_string();
    let mut worker = Worker::join(Rc::clone(&workload), partition, member).await?;
    while !workload.stopped.get() {
        let offsets = worker.fetch(rng.random_range(1..12)).await?;
        let verdicts = |kinds: &[i8], rng: &mut StdRng| -> Vec<_> {
            let all = offsets.iter();
            all.filter_map(|offset| Some((*offset, *kinds.choose(rng)?)))
                .collect()
        };
        let last = verdicts(&[ACCEPT, ACCEPT, ACCEPT, ACCEPT, REJECT, RELEASE], &mut rng);
        match rng.random_range(0..20) {
            _ if offsets.is_empty() => continue,
            0 => worker.crash(),
            1 => {
                // The request leaves, and its answer is lost.
                let patience = Duration::from_millis(rng.random_range(1..30));
                let sent = tokio::time::timeout(patience, worker.acknowledge(&last)).await;
                sent.unwrap_or(Ok(()))?;
                worker.crash();
            }
            action => {
                if action == 2 {
                    worker.acknowledge(&verdicts(&[RENEW], &mut rng)).await?;
                }
                let most_ms = if action <= 3 { 1_500 } else { 100 };
                Turmoil
                    .sleep(Duration::from_millis(rng.random_range(0..most_ms)))
                    .await;
                worker.acknowledge(&last).await?;
            }
        }
        Turmoil.sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

async fn interfere(
    workload: Rc<Workload>,
    mut rng: StdRng,
    partition: TopicPartition,
) -> Result<()> {
    let mut client = workload.client();
    while !workload.stopped.get() {
        let (what, outcome) = match rng.random_range(0..3) {
            0 => ("reset", client.reset_share_group(partition, 0).await),
            1 => ("deleted", client.delete_group(partition).await),
            _ => ("given an offset", client.commit(partition.topic, 0).await),
        };
        let Err(error) = outcome else {
            anyhow::bail!("safety: the share group of {partition} was {what} while it had members");
        };
        client.recover(error).await?;
        Turmoil.sleep(Duration::from_millis(700)).await;
    }
    Ok(())
}

/// Finishes the partition. The outcomes of all transactions must be known.
pub(crate) async fn verify(workload: Rc<Workload>, partition: TopicPartition) -> Result<()> {
    let (start, known) = if partition.topic == TOPIC {
        (
            workload.start(partition.index),
            (0..workload.end(partition.index)).collect(),
        )
    } else {
        let history = workload.history.borrow();
        (
            history.start(partition),
            history.offsets(partition, 0..i64::MAX),
        )
    };
    let end = known.last().map_or(0, |last| last + 1);
    let (mut worker, mut client) = (
        Worker::join(Rc::clone(&workload), partition, "last".into()).await?,
        workload.client(),
    );
    let progress = loop {
        let verdicts: Vec<_> = worker
            .fetch(501)
            .await?
            .into_iter()
            .map(|offset| (offset, ACCEPT))
            .collect();
        if !verdicts.is_empty() {
            worker.acknowledge(&verdicts).await?;
        } else if let progress = retry!(client.share_status(partition)).progress
            && progress.start() == progress.next()
            && progress.start().cast_signed() >= end
        {
            break progress;
        }
    };
    let outcomes = progress.counts.outcomes();
    tracing::info!("the share group of {partition} ended with {outcomes:?}");
    let counted: u64 = outcomes.iter().map(|(_, count)| count).sum();
    // A restore may leave out markers that the group had passed.
    ensure!(
        counted == progress.next() || counted > progress.next() && workload.is_restored(),
        "safety: {partition} has {} offsets, but {outcomes:?}",
        progress.next()
    );
    let exhausted: BTreeSet<_> = progress
        .exhausted
        .iter()
        .flat_map(|run| run.first..=run.last)
        .collect();
    let queues = &mut *workload.queues.borrow_mut();
    let queue = queues.entry(partition).or_default();
    let finished = progress.counts.accepted + progress.counts.rejected;
    ensure!(
        (queue.confirmed.len()..=queue.decided.len()).contains(&finished.try_into()?),
        "safety: the share group of {partition} counts {finished} accepted or rejected records"
    );
    for offset in known.into_iter().filter(|offset| *offset >= start) {
        if !queue.decided.contains(&offset) && !exhausted.contains(&offset.cast_unsigned()) {
            ensure!(
                partition.topic != TOPIC,
                "safety: the share group dropped {partition}:{offset}"
            );
            workload.history.borrow_mut().skip(partition, offset)?;
        }
    }
    Ok(())
}
