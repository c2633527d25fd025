//! What was written, the writer, and the reader that checks the brokers against it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_response::PartitionData;
use rand::RngExt;
use rand::rngs::StdRng;
use sq_protocol::batch::{BatchBuilder, Record};
use sq_sim::Clock;
use uuid::Uuid;

use super::brokers::{BACKOFF, Brokers, PATIENCE};
use crate::client::{Session, TopicPartition, Version};
use crate::consumer::{Fetched, unpack};
use crate::host::Turmoil;
use crate::trace::now;

pub(super) const LOG: TopicPartition = TopicPartition::new("log", 0);
pub(super) const TABLE: TopicPartition = TopicPartition::new("table", 0);
/// How long a read waits for records that it need not get.
const EXCUSED_PATIENCE: Duration = Duration::from_secs(5);

/// For each topic, the offset below which a read may get errors.
#[derive(Clone, Copy)]
pub(super) struct Excused {
    pub(super) log: i64,
    pub(super) table: i64,
}

impl Excused {
    pub(super) const NONE: Self = Self { log: 0, table: 0 };
    pub(super) const ALL: Self = Self {
        log: i64::MAX,
        table: i64::MAX,
    };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Committed,
    /// Unanswered, given up, or replaced by a later value of its key.
    Optional,
    /// Also an open transaction, which the next writer aborts.
    Aborted,
    /// Its topic was deleted.
    Deleted,
}

struct Written {
    partition: TopicPartition,
    key: usize,
    state: State,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// How far the timestamps lie in the past. Old records come without transactions, whose markers
    /// would make them look new.
    pub(super) age_ms: i64,
    /// The batches and markers that the last reads returned.
    pub(super) batches: BTreeMap<(TopicPartition, i64), Bytes>,
    /// A record's value names its place here.
    records: Vec<Written>,
    acknowledged: BTreeMap<(TopicPartition, i64), usize>,
    /// Where the operator has trimmed a topic.
    starts: BTreeMap<TopicPartition, i64>,
    /// What the share group has accepted of the plain topic, whose id changes if it is restored alone.
    accepted: BTreeSet<(Uuid, i64)>,
}

fn value(number: usize) -> String {
    format!("{number:<60}")
}

impl Ledger {
    pub(super) fn records(&self) -> usize {
        self.records.len()
    }

    pub(super) fn start(&self, partition: TopicPartition) -> i64 {
        self.starts.get(&partition).copied().unwrap_or(0)
    }

    /// The offset after the last acknowledged record.
    pub(super) fn end(&self, partition: TopicPartition) -> i64 {
        let last = self.offsets(partition, 0).next_back();
        last.map_or(0, |(offset, _)| offset + 1)
    }

    /// The first acknowledged offset from `from` on.
    pub(super) fn next(&self, partition: TopicPartition, from: i64) -> i64 {
        let next = self.offsets(partition, from).next();
        next.map_or(from, |(offset, _)| offset)
    }

    pub(super) fn trim(&mut self, partition: TopicPartition, offset: i64) {
        self.starts
            .insert(partition, offset.max(self.start(partition)));
    }

    /// Returns whether a reader had to get the record at this offset.
    pub(super) fn give_up(&mut self, partition: TopicPartition, offset: i64) -> bool {
        let number = self.acknowledged.get(&(partition, offset));
        let record = number.and_then(|number| self.records.get_mut(*number));
        let needed = record.filter(|record| record.state == State::Committed);
        needed
            .map(|record| record.state = State::Optional)
            .is_some()
    }

    pub(super) fn delete(&mut self, partition: TopicPartition) {
        self.starts.remove(&partition);
        self.acknowledged.retain(|(of, _), _| *of != partition);
        for record in self.records.iter_mut().filter(|r| r.partition == partition) {
            record.state = State::Deleted;
        }
    }

    fn offsets(
        &self,
        partition: TopicPartition,
        from: i64,
    ) -> impl DoubleEndedIterator<Item = (i64, usize)> {
        let range = self
            .acknowledged
            .range((partition, from)..=(partition, i64::MAX));
        range.map(|((_, offset), number)| (*offset, *number))
    }

    fn state(&self, number: usize) -> Option<State> {
        Some(self.records.get(number)?.state)
    }

    /// Adds one or two records, which count as aborted for now. Most keys are used once.
    fn add(&mut self, partition: TopicPartition, rng: &mut StdRng) -> (Vec<usize>, BatchBuilder) {
        let (first, mut batch) = (self.records.len(), BatchBuilder::new());
        let numbers: Vec<_> = (first..first + rng.random_range(1..=2)).collect();
        for &number in &numbers {
            let key = if rng.random_ratio(1, 4) { 0 } else { number };
            self.records.push(Written {
                partition,
                key,
                state: State::Aborted,
            });
            let (key, value) = (key.to_string(), value(number));
            let timestamp_ms = Turmoil.wall_ms().cast_signed() - self.age_ms;
            batch.push(
                timestamp_ms,
                Some(key.as_bytes()),
                Some(value.as_bytes()),
                &[],
            );
        }
        (numbers, batch)
    }

    fn set(&mut self, numbers: &[usize], state: State) {
        for &number in numbers {
            let Some((earlier, [record, ..])) = self.records.split_at_mut_checked(number) else {
                continue;
            };
            record.state = state;
            let is_replaced = |old: &&mut Written| {
                (old.partition, old.key, old.state) == (TABLE, record.key, State::Committed)
                    && record.partition == TABLE
            };
            for old in earlier.iter_mut().filter(is_replaced) {
                old.state = State::Optional;
            }
        }
    }

    fn acknowledge(&mut self, at: (TopicPartition, i64), numbers: &[usize]) -> Result<()> {
        let (partition, base) = at;
        ensure!(
            base >= self.end(partition),
            "safety: {partition}:{base} was assigned again"
        );
        let places = (base..).map(|offset| (partition, offset));
        self.acknowledged
            .extend(places.zip(numbers.iter().copied()));
        Ok(())
    }

    /// Checks a response, and returns the consumer's next position.
    fn check(&mut self, at: (TopicPartition, i64), answer: &PartitionData) -> Result<i64> {
        let (partition, from) = at;
        let (mut position, mut shown) = (from, Vec::new());
        for fetched in unpack(partition, answer)? {
            let Fetched {
                header, records, ..
            } = &fetched;
            if !header.attributes.is_control() && !fetched.is_aborted {
                for record in records.iter().filter(|record| record.offset >= position) {
                    self.check_shown(partition, record)?;
                    shown.push(record.offset);
                }
            }
            position = position.max(header.last_offset() + 1);
            if !records.is_empty() {
                self.batches
                    .insert((partition, header.base_offset), fetched.bytes);
            }
        }
        let passed = self.offsets(partition, from);
        for (offset, number) in passed.take_while(|(offset, _)| *offset < position) {
            ensure!(
                shown.contains(&offset) || self.state(number) != Some(State::Committed),
                "safety: the committed record at {partition}:{offset} was skipped without an error"
            );
        }
        Ok(position)
    }

    pub(super) fn accept(&mut self, topic: Uuid, record: &Record) -> Result<()> {
        let offset = record.offset;
        ensure!(
            self.accepted.insert((topic, offset)),
            "safety: the share group got {LOG}:{offset} again"
        );
        self.check_shown(LOG, record)
    }

    pub(super) fn check_accepted(&self, topic: Uuid, end: i64) -> Result<()> {
        for (offset, number) in self.offsets(LOG, self.start(LOG)) {
            let is_needed = offset < end && self.state(number) == Some(State::Committed);
            ensure!(
                !is_needed || self.accepted.contains(&(topic, offset)),
                "safety: the share group skipped the committed record at {LOG}:{offset}"
            );
        }
        Ok(())
    }

    fn check_shown(&self, partition: TopicPartition, record: &Record) -> Result<()> {
        let text = str::from_utf8(record.value.as_deref().unwrap_or_default()).unwrap_or_default();
        let (offset, number) = (record.offset, text.trim_end().parse().unwrap_or(usize::MAX));
        let (state, expected) = (
            self.state(number),
            self.acknowledged.get(&(partition, offset)),
        );
        ensure!(
            text == value(number) && expected.is_none_or(|expected| *expected == number),
            "safety: the record at {partition}:{offset} changed"
        );
        ensure!(
            matches!(state, Some(State::Committed | State::Optional)),
            "safety: the record at {partition}:{offset} was shown, but is {:?}",
            state.context("safety: nobody wrote a record that was shown")?
        );
        Ok(())
    }
}

/// Writes a plain batch or a transaction at a time, and ends each topic with a plain batch.
pub(super) struct Writer<'a> {
    pub(super) ledger: &'a RefCell<Ledger>,
    pub(super) brokers: Brokers,
    pub(super) rng: StdRng,
}

impl Writer<'_> {
    pub(super) async fn run(mut self) -> Result<()> {
        let mut session = Session {
            version: if self.rng.random() {
                Version::V1
            } else {
                Version::V2
            },
            transactional_id: "writer".into(),
            timeout_ms: 60_000,
            producer_id: -1,
            epoch: -1,
        };
        let brokers = &mut self.brokers;
        brokers
            .retry(async |c| c.find_transaction_coordinator().await)
            .await?;
        brokers
            .retry(async |c| c.init_producer(&mut session).await)
            .await?;
        let mut sequences = BTreeMap::new();
        for _ in 0..self.rng.random_range(8..14) {
            let partition = if self.rng.random_ratio(2, 3) {
                LOG
            } else {
                TABLE
            };
            if self.rng.random_ratio(1, 3) || self.ledger.borrow().age_ms > 0 {
                self.append(partition).await?;
            } else {
                let sequence = sequences.entry(partition).or_default();
                self.transact(&mut session, partition, sequence).await?;
                if session.version == Version::V2 {
                    sequences.clear();
                }
            }
        }
        self.append(TABLE).await?;
        self.append(LOG).await
    }

    async fn append(&mut self, partition: TopicPartition) -> Result<()> {
        let (numbers, batch) = self.ledger.borrow_mut().add(partition, &mut self.rng);
        self.ledger.borrow_mut().set(&numbers, State::Optional);
        let batch = batch.finish();
        let produce = self
            .brokers
            .retry(async |c| c.produce(partition, batch.clone()).await);
        let base = produce.await?;
        tracing::info!("wrote {numbers:?} at {partition}:{base}");
        let mut ledger = self.ledger.borrow_mut();
        ledger.set(&numbers, State::Committed);
        ledger.acknowledge((partition, base), &numbers)
    }

    async fn transact(
        &mut self,
        session: &mut Session,
        partition: TopicPartition,
        sequence: &mut i32,
    ) -> Result<()> {
        let (brokers, commits) = (&mut self.brokers, self.rng.random());
        if session.version == Version::V1 {
            brokers
                .retry(async |c| c.add_partition(session, partition).await)
                .await?;
        }
        let (numbers, mut batch) = self.ledger.borrow_mut().add(partition, &mut self.rng);
        batch.set_producer(session.producer_id, session.epoch, *sequence);
        batch.set_transactional();
        *sequence += i32::try_from(numbers.len())?;
        let batch = batch.finish();
        let produce =
            brokers.retry(async |c| c.produce_in(session, partition, batch.clone()).await);
        let base = produce.await?;
        tracing::info!(
            commits,
            "wrote {numbers:?} at {partition}:{base} in a transaction"
        );
        self.ledger
            .borrow_mut()
            .acknowledge((partition, base), &numbers)?;
        if commits {
            self.ledger.borrow_mut().set(&numbers, State::Optional);
        }
        brokers
            .retry(async |c| c.end(session, commits).await)
            .await?;
        if commits {
            self.ledger.borrow_mut().set(&numbers, State::Committed);
        }
        Ok(())
    }
}

/// Reads a topic with `read_committed`. After an error below `excused`, it moves on to the next
/// record, as the manual advises.
pub(super) async fn read(
    ledger: &RefCell<Ledger>,
    brokers: &mut Brokers,
    (partition, excused): (TopicPartition, i64),
    max_bytes: i32,
) -> Result<()> {
    let (mut position, end) = (
        ledger.borrow().start(partition),
        ledger.borrow().end(partition),
    );
    let (began, mut moved_at) = (now(), now());
    while position < end {
        let fetch = brokers.any(async |c| c.fetch_committed(partition, position, max_bytes).await);
        let error = match fetch.await {
            Ok(answer) => match ledger.borrow_mut().check((partition, position), &answer)? {
                next if next > position => {
                    (position, moved_at) = (next, now());
                    continue;
                }
                _ if answer.high_watermark <= position => ResponseError::OffsetOutOfRange.into(),
                _ => anyhow!("nothing is returned up to {}", answer.last_stable_offset),
            },
            Err(error) => error,
        };
        let moves_on = match error.downcast_ref() {
            // A consumer resets its position, and tells nobody.
            Some(ResponseError::OffsetOutOfRange) => false,
            Some(ResponseError::CorruptMessage) => true,
            _ => now() > began + EXCUSED_PATIENCE,
        };
        if moves_on && position < excused {
            tracing::info!("passing {partition}:{position}: {error}");
            (position, moved_at) = (ledger.borrow().next(partition, position + 1), now());
        } else {
            ensure!(
                now() < moved_at + PATIENCE,
                "safety: {partition}:{position} cannot be read: {error}"
            );
            Turmoil.sleep(BACKOFF).await;
        }
    }
    Ok(())
}
