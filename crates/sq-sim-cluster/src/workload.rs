//! Producers, consumers and a committer, and the checks on what they observe.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use sq_meta::MetaState;
use sq_protocol::batch::{BatchBuilder, BatchHeader, records};
use sq_sim::Clock;

use crate::client::{Client, TOPIC, TopicPartition, events, retry};
use crate::history::History;
use crate::host::Turmoil;

type Position = (i32, i64);

/// What the share group of one partition did and was told.
#[derive(Default)]
pub(crate) struct Queue {
    /// The offsets whose acceptance or rejection was sent.
    pub(crate) decided: BTreeSet<i64>,
    /// When it was confirmed.
    pub(crate) confirmed: BTreeMap<i64, Duration>,
}

/// The cluster that a restore has replaced.
#[derive(Clone, Copy)]
struct Source {
    last_producer_id: i64,
    last_epoch: u32,
    /// The end of partition 0, to which the restore lowers group offsets.
    end: i64,
}

/// Everything that clients were told.
#[derive(Default)]
pub(crate) struct Workload {
    pub(crate) hosts: usize,
    /// The hosts that clients use instead, once they have moved to a mirror.
    moved_to: Cell<Option<(usize, usize)>>,
    pub(crate) stopped: Cell<bool>,
    /// The records and transactions of the applications' topics.
    pub(crate) history: RefCell<History>,
    pub(crate) queues: RefCell<BTreeMap<TopicPartition, Queue>>,
    /// The request timeout of new clients, if not the short default.
    pub(crate) timeout: Cell<Option<Duration>>,
    /// How long each batch of the idempotent producers took with its retries, and its partition.
    pub(crate) latencies: RefCell<Vec<(Duration, i32)>>,
    values: RefCell<BTreeMap<Position, Bytes>>,
    positions: RefCell<BTreeMap<Bytes, Position>>,
    epochs: RefCell<BTreeMap<Position, i32>>,
    /// Per partition, the highest offset that was ever sent in a `DeleteRecords` request.
    deleted: RefCell<BTreeMap<i32, i64>>,
    /// The number of acknowledged commits; commit `n` stores offset `n` in group `n`.
    commits: Cell<i64>,
    last_producer_id: Cell<i64>,
    source: Cell<Option<Source>>,
}

impl Workload {
    pub(crate) fn new(hosts: usize) -> Rc<Self> {
        Rc::new(Self {
            hosts,
            ..Self::default()
        })
    }

    pub(crate) fn records(&self) -> usize {
        self.values.borrow().len() + self.history.borrow().records()
    }

    pub(crate) fn client(&self) -> Client {
        let (first, hosts) = self.moved_to.get().unwrap_or((0, self.hosts));
        let mut client = Client::new(hosts, 0);
        client.first_host = first;
        client.timeout = self.timeout.get().unwrap_or(client.timeout);
        client
    }

    /// Sends new clients to the hosts after the source's. A mirror has leader epochs of its own.
    pub(crate) fn move_to_mirror(&self, hosts: usize) {
        self.moved_to.set(Some((self.hosts, hosts)));
        self.epochs.take();
    }

    pub(crate) fn has_moved(&self) -> bool {
        self.moved_to.get().is_some()
    }

    /// The offset below which a client asked to delete records.
    pub(crate) fn start(&self, partition: i32) -> i64 {
        self.deleted.borrow().get(&partition).copied().unwrap_or(0)
    }

    pub(crate) fn end(&self, partition: i32) -> i64 {
        self.values
            .borrow()
            .range((partition, 0)..(partition + 1, 0))
            .next_back()
            .map_or(0, |((_, last), _)| last + 1)
    }

    pub(crate) fn is_restored(&self) -> bool {
        self.source.get().is_some()
    }

    pub(crate) fn note_restore(&self, state: &MetaState) {
        self.source.set(Some(Source {
            last_producer_id: (state.next_producer_id() - 1).max(self.last_producer_id.get()),
            last_epoch: state.highest_epoch(),
            end: self.end(0),
        }));
    }

    /// An offset has one value (I2, I3) and a value has one offset, for every observer.
    pub(crate) fn observe(&self, position: Position, value: &Bytes) -> Result<()> {
        let before = self.values.borrow_mut().insert(position, value.clone());
        ensure!(
            before.is_none_or(|before| before == value),
            "safety: the record at {position:?} changed"
        );
        let before = self.positions.borrow_mut().insert(value.clone(), position);
        ensure!(
            before.is_none_or(|before| before == position),
            "safety: the record at {position:?} was also at {before:?}"
        );
        Ok(())
    }

    pub(crate) async fn create(
        self: Rc<Self>,
        partitions: i32,
        factor: i16,
        segment_bytes: u64,
    ) -> Result<()> {
        let mut client = self.client();
        let configs = [("segment.bytes", segment_bytes.to_string())];
        retry!(client.create_topic(TOPIC, partitions, factor, &configs));
        retry!(client.find_coordinator());
        Ok(())
    }

    /// Produces idempotently until stopped, and at least one batch.
    pub(crate) async fn produce(self: Rc<Self>, partition: i32, pause: Duration) -> Result<()> {
        let mut client = self.client();
        let id = retry!(client.producer_id());
        ensure!(
            self.source
                .get()
                .is_none_or(|old| id > old.last_producer_id),
            "safety: producer id {id} is not above those before the restore"
        );
        self.last_producer_id.update(|last| last.max(id));
        for sequence in (0..).step_by(2) {
            let values = [sequence, sequence + 1].map(|n| Bytes::from(format!("{id}/{n:<100}")));
            let mut batch = BatchBuilder::new();
            batch.set_producer(id, 0, sequence);
            for value in &values {
                batch.push(Turmoil.wall_ms().cast_signed(), None, Some(value), &[]);
            }
            let (batch, began) = (batch.finish(), Turmoil.now());
            let base = retry!(client.produce(events(partition), batch.clone()));
            self.latencies
                .borrow_mut()
                .push((Turmoil.now() - began, partition));
            tracing::info!(
                "host{} acknowledged {id}/{sequence} at {partition}:{base}",
                client.host
            );
            (base..)
                .zip(&values)
                .try_for_each(|(offset, value)| self.observe((partition, offset), value))?;
            if self.stopped.get() {
                break;
            }
            Turmoil.sleep(pause).await;
        }
        Ok(())
    }

    /// Sends one record to one broker, once.
    pub(crate) async fn produce_to(self: Rc<Self>, host: usize, value: &'static str) -> Result<()> {
        let mut batch = BatchBuilder::new();
        batch.push(
            Turmoil.wall_ms().cast_signed(),
            None,
            Some(value.as_bytes()),
            &[],
        );
        let offset = Client::new(self.hosts, host)
            .produce(events(0), batch.finish())
            .await;
        tracing::info!("host{host} answered {offset:?}");
        offset.map_or(Ok(()), |offset| self.observe((0, offset), &value.into()))
    }

    /// Reads from the log start until stopped and past everything observed so far.
    pub(crate) async fn consume(self: Rc<Self>, partition: i32) -> Result<()> {
        let goes_on = |next| !self.stopped.get() || next < self.end(partition);
        self.read(&mut self.client(), partition, 0, goes_on).await
    }

    /// Reads from random offsets until stopped, and so from the bucket during the faults.
    pub(crate) async fn reread(self: Rc<Self>, mut rng: StdRng) -> Result<()> {
        let mut client = self.client();
        while !self.stopped.get() {
            let from = rng.random_range(0..=self.end(0));
            let goes_on = |next| next < self.end(0).min(from + 20);
            self.read(&mut client, 0, from, goes_on).await?;
            Turmoil.sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    async fn read(
        &self,
        client: &mut Client,
        partition: i32,
        mut next: i64,
        goes_on: impl Fn(i64) -> bool,
    ) -> Result<()> {
        client.choose_rack(events(partition));
        while goes_on(next) {
            let mut batches = retry!(client.fetch(events(partition), {
                next = next.max(self.start(partition));
                next
            }));
            while let Some(header) = BatchHeader::parse(&batches) {
                let batch = batches.split_to(12 + usize::try_from(header.batch_length)?);
                let position = (partition, header.base_offset);
                ensure!(
                    header.base_offset <= next,
                    "safety: offsets jump from {next} to {position:?} (I1)"
                );
                let before = self
                    .epochs
                    .borrow_mut()
                    .insert(position, header.leader_epoch);
                ensure!(
                    before.is_none_or(|epoch| epoch == header.leader_epoch),
                    "safety: the leader epoch at {position:?} changed"
                );
                ensure!(
                    self.source.get().is_none_or(|old| {
                        header.producer_id <= old.last_producer_id
                            || header.leader_epoch > old.last_epoch.cast_signed()
                    }),
                    "safety: the leader epoch at {position:?} is not above those before the restore"
                );
                for record in records(&batch, usize::MAX)? {
                    let record = record?;
                    self.observe(
                        (partition, record.offset),
                        &record.value.context("no value")?,
                    )?;
                    next = record.offset + 1;
                }
            }
        }
        Ok(())
    }

    pub(crate) async fn delete(self: Rc<Self>, partition: i32) -> Result<()> {
        let (mut client, offset) = (
            self.client(),
            self.start(partition).max(self.end(partition) - 1),
        );
        self.deleted.borrow_mut().insert(partition, offset);
        retry!(client.delete_records(events(partition), offset));
        Ok(())
    }

    pub(crate) async fn commit(self: Rc<Self>) -> Result<()> {
        let mut client = self.client();
        while !self.stopped.get() {
            let n = self.commits.get();
            retry!(client.commit(&n.to_string(), n));
            self.commits.set(n + 1);
            Turmoil.sleep(Duration::from_millis(400)).await;
        }
        Ok(())
    }

    /// Checks that commits are still there and that deleted records stay deleted.
    pub(crate) async fn verify(self: Rc<Self>) -> Result<()> {
        let mut client = self.client();
        // A commit proves that this coordinator is current.
        retry!(client.commit("last", 0));
        let end = self.source.get().map_or(i64::MAX, |old| old.end);
        for n in 0..self.commits.get() {
            ensure!(
                retry!(client.committed(&n.to_string())) == Some(n.min(end)),
                "safety: acknowledged commit {n} is lost"
            );
        }
        let deleted = self.deleted.borrow().clone();
        for (partition, start) in deleted {
            retry!(client.fetch(events(partition), self.end(partition) - 1));
            ensure!(
                client.fetch(events(partition), start - 1).await.is_err(),
                "safety: deleted records of partition {partition} reappeared"
            );
        }
        Ok(())
    }
}
