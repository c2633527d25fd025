//! The partitions that a connection fetches, and what is known of each.
//!
//! They stay registered for wake-ups between fetches. A fetch reads only those that are *due*: the
//! client is not known to be at their end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use slab::Slab;
use sq_partition::{Partition, Wakeups, Watch};
use sq_protocol::ResponseError;
use sq_sim::Instant;

use super::read::{Offsets, Outcome};
use super::request::{Asked, FetchTarget, TopicKey};
use crate::lag::Fetched;
use crate::topics::TopicMap;

/// After this, a fetch visits all partitions. A lapsed lease, a new log start or a new topic setting
/// wakes nobody.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The memory of a partition, and of a topic without its name, with their index entries.
const PARTITION_BYTES: usize = 320;
const TOPIC_BYTES: usize = 384;

struct Entry {
    topic: Arc<TopicKey>,
    target: FetchTarget,
    /// Its place in the order of reads.
    rank: u64,
    /// As of the last read; `None` before the first and after an error.
    offsets: Option<Offsets>,
    /// Whether the offsets are all that the last read has to report.
    is_plain: bool,
    /// The partition's counter, from before the last read.
    appended_bytes: u64,
    watch: Option<Watch>,
}

/// A partition is named by its slot in `entries`.
pub(super) struct Partitions {
    entries: Slab<Entry>,
    slots: BTreeMap<Arc<TopicKey>, BTreeMap<i32, usize>>,
    name_bytes: usize,
    next_rank: u64,
    /// The slots that the last full fetch named, in its order.
    order: Vec<usize>,
    due: BTreeSet<usize>,
    /// Whether all are due, whatever `due` says.
    is_all_due: bool,
    all_resolved_at: Option<Instant>,
    /// Changed while the last fetch waited, so their leader epochs are yet to be checked.
    woken: BTreeSet<usize>,
    /// The slots with news for the next response.
    news: BTreeSet<usize>,
    pub(super) wakeups: Arc<Wakeups>,
}

impl Default for Partitions {
    fn default() -> Self {
        Self {
            entries: Slab::new(),
            slots: BTreeMap::new(),
            name_bytes: 0,
            next_rank: 0,
            order: Vec::new(),
            due: BTreeSet::new(),
            is_all_due: false,
            all_resolved_at: None,
            woken: BTreeSet::new(),
            news: BTreeSet::new(),
            wakeups: Arc::default(),
        }
    }
}

/// Changes by requests.
impl Partitions {
    /// Applies a full fetch. As in Kafka, a repeated partition keeps its first place and its last offset.
    pub(super) fn replace(&mut self, topics: &[(TopicKey, Vec<Asked>)]) {
        let count: usize = topics.iter().map(|(_, asked)| asked.len()).sum();
        if count < self.entries.capacity() / 4 {
            *self = Self::default();
        }
        let (first_rank, mut slot) = (self.next_rank, usize::MAX);
        self.order.clear();
        for (key, partitions) in topics {
            let topic = self.shared(key);
            for asked in partitions {
                // Clients repeat their order, or rotate it.
                slot = self.find_or_add(&topic, *asked, slot.wrapping_add(1));
                if self.update(slot, *asked, Some(first_rank)) {
                    self.order.push(slot);
                }
            }
        }
        if self.order.len() < self.entries.len() {
            let unnamed = self.entries.iter().filter(|(_, e)| e.rank <= first_rank);
            for slot in unnamed.map(|(slot, _)| slot).collect::<Vec<_>>() {
                self.remove(slot);
            }
        }
    }

    /// Applies an incremental fetch.
    pub(super) fn edit(
        &mut self,
        topics: &[(TopicKey, Vec<Asked>)],
        forgotten: &[(TopicKey, Vec<i32>)],
    ) {
        for (key, partitions) in topics {
            let topic = self.shared(key);
            for asked in partitions {
                let slot = self.find_or_add(&topic, *asked, usize::MAX);
                self.update(slot, *asked, None);
            }
        }
        for (key, partitions) in forgotten {
            for partition in partitions {
                if let Some(slot) = self.slot_of(key, *partition) {
                    self.remove(slot);
                }
            }
        }
    }

    fn shared(&self, key: &TopicKey) -> Arc<TopicKey> {
        let known = self.slots.get_key_value(key);
        known.map_or_else(|| Arc::new(key.clone()), |(key, _)| Arc::clone(key))
    }

    fn slot_of(&self, key: &TopicKey, partition: i32) -> Option<usize> {
        self.slots.get(key)?.get(&partition).copied()
    }

    fn find_or_add(&mut self, topic: &Arc<TopicKey>, asked: Asked, guess: usize) -> usize {
        if self.entries.get(guess).is_some_and(|entry| {
            Arc::ptr_eq(&entry.topic, topic) && entry.target.asked.partition == asked.partition
        }) {
            return guess;
        }
        if let Some(slot) = self.slot_of(topic, asked.partition) {
            return slot;
        }
        let slot = self.entries.vacant_key();
        self.entries.insert(Entry {
            topic: Arc::clone(topic),
            target: FetchTarget::unresolved(slot, asked),
            rank: 0,
            offsets: None,
            is_plain: false,
            appended_bytes: 0,
            watch: None,
        });
        let slots = self.slots.entry(Arc::clone(topic)).or_insert_with(|| {
            self.name_bytes += topic.name.len();
            BTreeMap::new()
        });
        slots.insert(asked.partition, slot);
        self.due.insert(slot);
        slot
    }

    /// Records what is asked. With `named_after`, also moves the partition to the end of the order,
    /// or returns false if its rank shows that the request has named it already.
    fn update(&mut self, slot: usize, asked: Asked, named_after: Option<u64>) -> bool {
        let Some(entry) = self.entries.get_mut(slot) else {
            return false;
        };
        let is_new = entry.rank <= named_after.unwrap_or(0);
        if is_new {
            self.next_rank += 1;
            entry.rank = self.next_rank;
        }
        if entry.target.asked != asked {
            entry.target.asked = asked;
            self.due.insert(slot);
        }
        is_new
    }

    fn remove(&mut self, slot: usize) {
        let Some(Entry { topic, target, .. }) = self.entries.try_remove(slot) else {
            return;
        };
        self.due.remove(&slot);
        if let Some(slots) = self.slots.get_mut(&topic) {
            slots.remove(&target.asked.partition);
            if slots.is_empty() {
                self.slots.remove(&topic);
                self.name_bytes -= topic.name.len();
            }
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.entries.capacity() * PARTITION_BYTES + self.slots.len() * TOPIC_BYTES + self.name_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn topics(&self) -> impl Iterator<Item = &TopicKey> {
        self.slots.keys().map(|key| &**key)
    }
}

/// Reads.
impl Partitions {
    pub(super) fn make_all_due(&mut self) {
        self.is_all_due = true;
    }

    fn take_due(&mut self) -> Vec<usize> {
        let due = std::mem::take(&mut self.due);
        if std::mem::take(&mut self.is_all_due) {
            self.entries.iter().map(|(slot, _)| slot).collect()
        } else {
            due.into_iter().collect()
        }
    }

    /// Starts a fetch: looks up the partitions that are due, and watches them.
    pub(super) fn resolve(&mut self, topics: &TopicMap, version: i16, now: Instant) {
        if self.is_all_due || self.all_resolved_at.is_none_or(|at| now >= at + MAX_AGE) {
            (self.is_all_due, self.all_resolved_at) = (true, Some(now));
        }
        self.due.append(&mut self.woken);
        self.due.append(&mut self.wakeups.take());
        let resolve = |entry: &mut Entry| {
            entry.target.resolve(topics, version, &entry.topic);
            let partition = entry.target.partition();
            let is_watched = |(watch, partition): (&Watch, _)| watch.is_of(partition);
            if !entry.watch.as_ref().zip(partition).is_some_and(is_watched) {
                entry.watch = partition.map(|p| p.watch(&self.wakeups, entry.target.slot));
            }
        };
        if self.is_all_due {
            self.entries.iter_mut().for_each(|(_, e)| resolve(e));
        } else {
            for slot in &self.due {
                self.entries.get_mut(*slot).map(resolve);
            }
        }
    }

    /// The partitions that the next pass must read, in order. [`record`](Self::record) must follow.
    pub(super) fn take_targets(&mut self) -> Vec<FetchTarget> {
        let mut due = self.take_due();
        due.sort_by_key(|slot| self.entries.get(*slot).map(|entry| entry.rank));
        let targets = due.into_iter().filter_map(|slot| {
            let entry = self.entries.get_mut(slot)?;
            let partition = entry.target.partition();
            entry.appended_bytes = partition.map_or(0, Partition::appended_bytes);
            let offset = entry.target.asked.offset;
            entry.target.was_at_end = entry.offsets.is_some_and(|seen| seen.stable <= offset);
            Some(entry.target.clone())
        });
        targets.collect()
    }

    /// Records the outcomes of a pass, and removes those that say no more than the offsets.
    pub(super) fn record(&mut self, outcomes: &mut Vec<(usize, Outcome)>) {
        outcomes.retain(|(slot, outcome)| {
            let Some(entry) = self.entries.get_mut(*slot) else {
                return false;
            };
            let read = outcome.as_ref().ok();
            let offsets = read.map(|read| read.offsets);
            if std::mem::replace(&mut entry.offsets, offsets) != offsets {
                self.news.insert(*slot);
            }
            entry.is_plain =
                read.is_some_and(|read| read.records.buffers.is_empty() && !read.is_urgent());
            if !entry.is_plain
                || offsets.is_none_or(|offsets| offsets.end != entry.target.asked.offset)
            {
                self.due.insert(*slot);
            }
            !entry.is_plain
        });
    }

    /// Makes the changed partitions due. Returns the bytes appended to them since they were last
    /// read or counted here, and whether one of them is unavailable.
    pub(super) fn take_changes(&mut self, may_follow: bool) -> (usize, bool) {
        let (mut bytes, mut is_unavailable) = (0_usize, false);
        for slot in self.wakeups.take() {
            if let Some(entry) = self.entries.get_mut(slot)
                && let Some(partition) = entry.target.partition()
            {
                let now = partition.appended_bytes();
                let new = now.wrapping_sub(std::mem::replace(&mut entry.appended_bytes, now));
                bytes = bytes.saturating_add(usize::try_from(new).unwrap_or(0));
                let is_followed = || may_follow && partition.follower_reader().is_some();
                is_unavailable |= partition.is_unavailable() && !is_followed();
                self.woken.insert(slot);
                self.due.insert(slot);
            }
        }
        (bytes, is_unavailable)
    }

    /// Whether a partition that is due is still being opened.
    pub(super) fn is_any_opening(&self) -> bool {
        let due = self.due.iter().filter_map(|slot| self.entries.get(*slot));
        let mut partitions = due.filter_map(|entry| entry.target.partition());
        partitions.any(Partition::is_opening)
    }
}

/// Responses.
impl Partitions {
    /// Where the outcomes of a pass leave the client.
    pub(super) fn fetched<'a>(
        &'a self,
        outcomes: &'a [(usize, Outcome)],
    ) -> impl Iterator<Item = Fetched> {
        outcomes.iter().filter_map(|(slot, outcome)| {
            let target = &self.entries.get(*slot)?.target;
            let (partition, offset) = (target.id()?, target.asked.offset.try_into().ok()?);
            let next = match outcome {
                Ok(read) if !read.is_urgent() => Some(read.next_offset.unwrap_or(offset)),
                Err(ResponseError::OffsetOutOfRange) => None,
                _ => return None,
            };
            Some(Fetched {
                partition,
                offset,
                next,
            })
        })
    }

    /// Adds the batches of a response to their topics' counters.
    pub(super) fn count_traffic(&self, outcomes: &[(usize, Outcome)]) {
        for (slot, outcome) in outcomes {
            if let Ok(read) = outcome
                && let Some(traffic) = self.entries.get(*slot).and_then(|e| e.target.traffic())
            {
                let records = &read.records;
                (traffic.fetched).add(records.count, records.size_bytes() as u64);
            }
        }
    }

    /// Visits the partitions of a response. `outcomes` is what [`record`](Self::record) left of the
    /// last pass.
    pub(super) fn report(
        &mut self,
        is_full: bool,
        outcomes: Vec<(usize, Outcome)>,
        mut visit: impl FnMut(&Arc<TopicKey>, i32, Outcome),
    ) {
        let outcomes = outcomes
            .into_iter()
            .map(|(slot, outcome)| (slot, Some(outcome)));
        let mut outcomes = Vec::from_iter(outcomes);
        outcomes.sort_unstable_by_key(|(slot, _)| *slot);
        let mut news = std::mem::take(&mut self.news);
        if !is_full {
            news.extend(outcomes.iter().map(|(slot, _)| slot));
            self.order = news.into_iter().collect();
        }
        for slot in &self.order {
            if let Some(entry) = self.entries.get(*slot) {
                let outcome = match entry.offsets {
                    Some(offsets) if entry.is_plain => Ok(offsets.into()),
                    _ => (outcomes.binary_search_by_key(slot, |(slot, _)| *slot).ok())
                        .and_then(|at| outcomes.get_mut(at)?.1.take())
                        .unwrap_or(Err(ResponseError::UnknownServerError)),
                };
                visit(&entry.topic, entry.target.asked.partition, outcome);
            }
        }
    }
}
