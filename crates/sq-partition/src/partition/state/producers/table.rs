//! Committed producer state of one partition.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use super::returned::SinceLast;
use super::{ProducerStamp, sequence};

/// How many batches of a producer are remembered: as many as an idempotent client may have in
/// flight (KIP-98).
pub(super) const BATCHES_PER_PRODUCER: usize = 5;

/// How long the retry of a failed batch is awaited: Java's default `delivery.timeout.ms`.
const RETRY_WINDOW: Duration = Duration::from_mins(2);

/// One batch that is in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchEntry {
    /// The sequence of its first record.
    pub first_sequence: i32,
    /// The sequence of its last record.
    pub last_sequence: i32,
    /// The offset of its first record.
    pub base_offset: u64,
}

/// Limits of a producer table.
#[derive(Clone, Copy, Debug)]
pub struct ProducerLimits {
    /// Idle time after which a producer expires.
    pub expiry: Duration,
    /// Beyond this many producers the least recently active one is evicted.
    pub max_producers: usize,
}

impl Default for ProducerLimits {
    /// One day and 10,000 producers. A broker derives both from its settings instead.
    fn default() -> Self {
        Self {
            expiry: Duration::from_hours(24),
            max_producers: 10_000,
        }
    }
}

/// One producer's last batches, oldest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Producer {
    pub(super) epoch: i16,
    pub(super) batches: VecDeque<BatchEntry>,
    /// The sequence that must be retried first. Set for the retry window if this epoch's first
    /// batch failed and the log holds none.
    pub(super) awaited: Option<i32>,
    /// Wall clock milliseconds of the last append, or of the awaited batch's last failure.
    pub(super) last_append_ms: u64,
    /// The producer's key in the order of appends.
    pub(super) tick: u64,
    pub(super) since_last: SinceLast,
}

/// The producers of one partition.
#[derive(Clone, Debug)]
pub struct ProducerTable {
    limits: ProducerLimits,
    pub(super) producers: HashMap<i64, Producer>,
    /// Producer ids, least recently active first.
    order: BTreeMap<u64, i64>,
    /// The producers whose last batches may be lost, each with its first batch that has failed since.
    pub(super) may_skip: HashMap<i64, Option<i32>>,
    next_tick: u64,
    evicted: u64,
    loaded_bytes: usize,
}

impl ProducerTable {
    /// Creates an empty table.
    pub fn new(limits: ProducerLimits) -> Self {
        Self {
            limits,
            producers: HashMap::new(),
            order: BTreeMap::new(),
            may_skip: HashMap::new(),
            next_tick: 0,
            evicted: 0,
            loaded_bytes: usize::MAX,
        }
    }

    /// The number of producers.
    pub fn len(&self) -> usize {
        self.producers.len()
    }

    /// Whether the table is empty.
    pub fn is_empty(&self) -> bool {
        self.producers.is_empty()
    }

    /// Records a committed batch. Call in offset order.
    pub fn record(&mut self, batch: &ProducerStamp, base_offset: u64, append_ms: u64) {
        let entry = BatchEntry {
            first_sequence: batch.first_sequence,
            last_sequence: batch.last_sequence(),
            base_offset,
        };
        let mut producer = self
            .take(batch.producer_id)
            .unwrap_or_else(|| Producer::new(batch.epoch));
        producer.push(batch.epoch, entry);
        producer.last_append_ms = append_ms;
        self.put(batch.producer_id, producer);
    }

    /// Records a failed batch. For two minutes an otherwise unknown producer must retry it before
    /// sending a later one, since its pipeline would leave a gap.
    pub fn record_failure(&mut self, batch: &ProducerStamp, now_ms: u64) {
        self.note_failure(batch.producer_id, batch.first_sequence, now_ms);
        let known = self.get(batch.producer_id, now_ms);
        if known
            .is_some_and(|known| batch.epoch < known.epoch || !known.awaits(batch.first_sequence))
        {
            return;
        }
        let mut producer = Producer::new(batch.epoch);
        producer.awaited = Some(batch.first_sequence);
        producer.last_append_ms = now_ms;
        self.put(batch.producer_id, producer);
    }

    /// Copies the failures in `other` for producers unknown to this table.
    pub fn take_over_failures(&mut self, other: &Self) {
        for (id, producer) in other.iter() {
            if let Some(awaited) = producer.awaited {
                self.note_failure(id, awaited, producer.last_append_ms);
            }
            if producer.awaited.is_some() && !self.producers.contains_key(&id) {
                self.put(id, producer.clone());
            }
        }
    }

    /// Lets the next batch of each `chosen` producer leave a gap, because the batches in it may be lost. A sequence
    /// error is fatal to many clients. Retries of the batches that are stored still count as duplicates.
    pub(crate) fn allow_gaps(&mut self, chosen: impl Fn(i64) -> bool) {
        let known = self.producers.iter().filter(|(_, p)| p.awaited.is_none());
        for id in known.map(|(id, _)| *id).filter(|id| chosen(*id)) {
            self.may_skip.entry(id).or_default();
        }
    }

    /// No later batch may use the gap to overtake the retry of this one.
    pub(crate) fn note_failure(&mut self, producer_id: i64, first_sequence: i32, now_ms: u64) {
        let Some(producer) = self.producers.get_mut(&producer_id) else {
            return;
        };
        producer.since_last.note_failure(first_sequence, now_ms);
        let expected = producer.expected();
        if let Some(failed) = self.may_skip.get_mut(&producer_id)
            && expected.is_some_and(|expected| sequence::precedes(expected, first_sequence))
            && failed.is_none_or(|failed| sequence::precedes(first_sequence, failed))
        {
            *failed = Some(first_sequence);
        }
    }

    /// Whether a batch may follow a gap that begins at `expected`.
    pub(super) fn may_skip_to(&self, batch: &ProducerStamp, expected: i32) -> bool {
        let first = batch.first_sequence;
        self.may_skip.get(&batch.producer_id).is_some_and(|failed| {
            sequence::precedes(expected, first)
                && failed.is_none_or(|failed| sequence::precedes(first, failed))
        })
    }

    /// Removes expired producers, in time proportional to their number.
    pub fn expire(&mut self, now_ms: u64) {
        while let Some((_, id)) = self.order.first_key_value() {
            let id = *id;
            if self
                .producers
                .get(&id)
                .is_some_and(|p| !self.is_expired(p, now_ms))
            {
                return;
            }
            self.forget(id);
        }
    }

    /// Evicts the least recently active producers until at most `max`, or only pinned ones, remain.
    pub fn evict_to(&mut self, max: usize, is_pinned: impl Fn(i64) -> bool) {
        let excess = self.len().saturating_sub(max);
        if excess == 0 {
            return;
        }
        for (_, oldest) in self
            .order
            .extract_if(.., |_, id| !is_pinned(*id))
            .take(excess)
        {
            self.producers.remove(&oldest);
            self.may_skip.remove(&oldest);
            self.evicted += 1;
        }
    }

    /// Returns and resets the number of producers evicted before they expired.
    pub fn take_evicted(&mut self) -> u64 {
        std::mem::take(&mut self.evicted)
    }

    /// The least `used_bytes` of all calls, which estimates what is left of the state that was loaded.
    pub fn loaded_bytes(&mut self, used_bytes: usize) -> usize {
        self.loaded_bytes = self.loaded_bytes.min(used_bytes);
        self.loaded_bytes
    }

    /// Releases the memory of removed producers.
    pub fn shrink(&mut self) {
        self.producers.shrink_to(self.len() + self.len() / 4);
    }

    /// The offset of the producer's last batch, and how many of its records lie between that and
    /// `batch`, if both have one epoch.
    pub(crate) fn missing_before(&self, batch: &ProducerStamp) -> Option<(u64, u64)> {
        let producer = self.producers.get(&batch.producer_id)?;
        let expected = producer
            .expected()
            .filter(|_| producer.epoch == batch.epoch)?;
        let missing = batch
            .first_sequence
            .checked_sub(expected)?
            .try_into()
            .ok()?;
        Some((producer.batches.back()?.base_offset, missing))
    }

    pub fn contains(&self, producer_id: i64) -> bool {
        self.producers.contains_key(&producer_id)
    }

    /// Each producer's id, epoch, last sequence number and time of last append.
    pub fn describe(&self) -> impl Iterator<Item = (i64, i16, i32, u64)> {
        self.iter().filter_map(|(id, producer)| {
            let last = producer.batches.back()?;
            Some((
                id,
                producer.epoch,
                last.last_sequence,
                producer.last_append_ms,
            ))
        })
    }

    pub(super) fn get(&self, producer_id: i64, now_ms: u64) -> Option<&Producer> {
        self.producers
            .get(&producer_id)
            .filter(|p| !self.is_expired(p, now_ms))
    }

    /// The producers, least recently active first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (i64, &Producer)> {
        self.order
            .values()
            .filter_map(|id| self.producers.get_key_value(id))
            .map(|(id, p)| (*id, p))
    }

    pub(super) fn put(&mut self, producer_id: i64, mut producer: Producer) {
        self.forget(producer_id);
        self.evict_to(self.limits.max_producers.saturating_sub(1), |_| false);
        producer.tick = self.next_tick;
        self.next_tick += 1;
        self.order.insert(producer.tick, producer_id);
        self.producers.insert(producer_id, producer);
    }

    fn take(&mut self, producer_id: i64) -> Option<Producer> {
        let producer = self.producers.remove(&producer_id)?;
        self.order.remove(&producer.tick);
        if !self.may_skip.is_empty() {
            self.may_skip.remove(&producer_id);
        }
        Some(producer)
    }

    pub(super) fn forget(&mut self, producer_id: i64) {
        self.take(producer_id);
    }

    fn is_expired(&self, producer: &Producer, now_ms: u64) -> bool {
        // If the clock was set back, the idle time is zero.
        let idle_ms = now_ms.saturating_sub(producer.last_append_ms);
        let expiry = match producer.awaited {
            Some(_) => self.limits.expiry.min(RETRY_WINDOW),
            None => self.limits.expiry,
        };
        u128::from(idle_ms) >= expiry.as_millis()
    }
}

impl Producer {
    pub(super) fn new(epoch: i16) -> Self {
        Self {
            epoch,
            batches: VecDeque::new(),
            awaited: None,
            last_append_ms: 0,
            tick: 0,
            since_last: SinceLast::default(),
        }
    }

    /// Adds a batch without checks. A new epoch clears the history, and so does a producer that has started again.
    pub(super) fn push(&mut self, epoch: i16, entry: BatchEntry) {
        let last = self.batches.back();
        let goes_back =
            last.is_some_and(|b| sequence::precedes(entry.first_sequence, b.last_sequence));
        if epoch != self.epoch || goes_back {
            self.epoch = epoch;
            self.batches.clear();
        }
        self.awaited = None;
        self.since_last = SinceLast::default();
        if self.batches.len() == BATCHES_PER_PRODUCER {
            self.batches.pop_front();
        }
        self.batches.push_back(entry);
    }

    /// Whether `sequence` is the awaited retry or an earlier batch, which may have failed on another
    /// broker.
    pub(super) fn awaits(&self, sequence: i32) -> bool {
        self.awaited
            .is_some_and(|awaited| sequence::precedes(sequence, awaited))
    }

    /// The batch with exactly these sequences, if it is remembered.
    pub(super) fn find(&self, first_sequence: i32, last_sequence: i32) -> Option<BatchEntry> {
        self.batches
            .iter()
            .find(|b| b.first_sequence == first_sequence && b.last_sequence == last_sequence)
            .copied()
    }

    /// The sequence that the next batch of this epoch must begin with; `None` if any will do.
    pub(super) fn expected(&self) -> Option<i32> {
        self.batches
            .back()
            .map(|b| sequence::next(b.last_sequence))
            .or(self.awaited)
    }
}
