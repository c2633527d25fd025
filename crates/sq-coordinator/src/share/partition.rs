//! Which records of a partition a share group has finished, and who holds the others.
//!
//! Finished offsets take no memory, so a record that stays locked holds up no later one. New records are
//! delivered only when none waits for a redelivery, and a record that waits for its dead letter still takes up a
//! lock, so the limit on locks also bounds the state.

use std::collections::BTreeMap;
use std::ops::Range;

use kafka_protocol::ResponseError;
use rangemap::RangeMap;
use sq_config::ShareConfig;

use super::acknowledgement::{Acknowledgement, Verdict};
use super::progress::{Counts, Exhausted, Progress, Unfinished};

/// The runs of exhausted records that a partition remembers.
const MAX_EXHAUSTED_RUNS: usize = 100;

/// The session that holds a lock.
pub type Owner = u64;

/// The environment of one transition.
#[derive(Clone, Copy, Debug)]
pub struct Moment<'a> {
    pub config: &'a ShareConfig,
    /// Monotonic time, for locks.
    pub now_ms: u64,
    pub wall_ms: u64,
}

/// What the log has at some offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    pub offsets: Range<u64>,
    pub content: Content,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// A record at each offset, all in the batch with this number and size.
    Records {
        batch: usize,
        bytes: usize,
    },
    Deleted,
    Skipped,
}

/// What a fetch still has room for.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    pub max_records: u64,
    /// Whether `max_records` is exact. Otherwise it is rounded up to the end of a batch.
    pub is_exact: bool,
    pub max_bytes: usize,
    /// Whether the response is still empty. It then takes a batch of any size.
    pub is_first: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Acquired {
    /// Offsets in order, with the number of this delivery.
    pub runs: Vec<(Range<u64>, u32)>,
    /// The batches that hold them, and their total size.
    pub batches: Vec<usize>,
    pub bytes: usize,
    pub records: u64,
    /// Whether this is a record's last delivery, which has a response to itself. A record that kills
    /// its consumer would otherwise take its neighbors with it.
    pub is_alone: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Lock {
    owner: Owner,
    deadline_ms: u64,
    delivery: u32,
    /// Whether the broker has kept the owner from acknowledging. Only its own release then counts as a delivery.
    is_excused: bool,
}

/// A record that waits for its dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GivenUp {
    pub deliveries: u32,
    /// Otherwise it has reached the delivery limit.
    pub is_rejected: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Holding {
    records: u64,
    is_alone: bool,
}

#[derive(Debug)]
pub struct SharePartition {
    /// The first offset that was never delivered.
    next: u64,
    /// The records that wait for a redelivery, with their deliveries so far.
    available: RangeMap<u64, u32>,
    locked: RangeMap<u64, Lock>,
    in_flight: u64,
    given_up: RangeMap<u64, GivenUp>,
    given_up_records: u64,
    holdings: BTreeMap<Owner, Holding>,
    exhausted: Vec<Exhausted>,
    counts: Counts,
    is_dirty: bool,
}

fn count(offsets: &Range<u64>) -> u64 {
    offsets.end - offsets.start
}

/// A limit that was lowered leaves a record one more delivery.
fn is_last_chance(deliveries: u32, config: &ShareConfig) -> bool {
    deliveries.saturating_add(1) >= config.delivery_count_limit
}

impl SharePartition {
    pub fn new(progress: Progress) -> Self {
        let (mut available, mut given_up) = (RangeMap::new(), RangeMap::new());
        for run in &progress.unfinished {
            let (offsets, deliveries) = (run.start..run.end.min(progress.next), run.deliveries);
            match run.is_given_up {
                _ if offsets.is_empty() => {}
                true => given_up.insert(
                    offsets,
                    GivenUp {
                        deliveries,
                        is_rejected: run.is_rejected,
                    },
                ),
                false => available.insert(offsets, deliveries),
            }
        }
        Self {
            next: progress.next,
            available,
            given_up_records: given_up.iter().map(|(offsets, _)| count(offsets)).sum(),
            given_up,
            locked: RangeMap::new(),
            in_flight: 0,
            holdings: BTreeMap::new(),
            exhausted: progress.exhausted,
            counts: progress.counts,
            is_dirty: true,
        }
    }

    pub fn progress(&self, leader_epoch: i32) -> Progress {
        let locked = self.locked.iter();
        let mut unfinished = self.available.clone();
        unfinished.extend(locked.map(|(offsets, lock)| (offsets.clone(), lock.delivery - 1)));
        let run = |offsets: &Range<u64>, deliveries, given_up: Option<&GivenUp>| Unfinished {
            start: offsets.start,
            end: offsets.end,
            deliveries,
            is_given_up: given_up.is_some(),
            is_rejected: given_up.is_some_and(|why| why.is_rejected),
        };
        let open = unfinished
            .iter()
            .map(|(offsets, deliveries)| run(offsets, *deliveries, None));
        let given_up = self
            .given_up
            .iter()
            .map(|(offsets, why)| run(offsets, why.deliveries, Some(why)));
        let mut unfinished: Vec<_> = open.chain(given_up).collect();
        unfinished.sort_by_key(|run| run.start);
        Progress {
            next: self.next,
            unfinished,
            exhausted: self.exhausted.clone(),
            counts: self.counts,
            leader_epoch: Some(leader_epoch),
            is_final: false,
        }
    }

    /// Whether the progress must be stored again, since the last call.
    pub fn take_dirty(&mut self) -> bool {
        std::mem::take(&mut self.is_dirty)
    }

    pub fn in_flight(&self) -> u64 {
        self.in_flight
    }

    pub fn holds_locks(&self, owner: Owner) -> bool {
        self.holdings.contains_key(&owner)
    }

    /// The offset that is delivered next.
    pub fn next_offset(&self) -> u64 {
        self.next_run().0.start
    }

    /// The offsets from there on that have had the same number of deliveries.
    fn next_run(&self) -> (Range<u64>, u32) {
        let first = self.available.first_range_value();
        first.map_or((self.next..u64::MAX, 0), |(offsets, deliveries)| {
            (offsets.clone(), *deliveries)
        })
    }

    /// How many more records a session may lock now. None gets more than half of the locks, so that one
    /// that hangs blocks no other.
    pub fn room(&self, owner: Owner, config: &ShareConfig) -> u64 {
        let held = self.holdings.get(&owner).copied().unwrap_or_default();
        if held.is_alone || held.records > 0 && is_last_chance(self.next_run().1, config) {
            return 0;
        }
        let limit = config.partition_max_record_locks;
        let free = limit.saturating_sub(self.in_flight + self.given_up_records);
        free.min((limit / 2).saturating_sub(held.records))
    }

    /// Locks the next records that `spans` describe, and finishes the offsets on the way that have none.
    /// The locks are divided among the partition's `sessions`, by whole batches.
    pub fn acquire(
        &mut self,
        (owner, sessions): (Owner, u64),
        spans: &[Span],
        demand: Demand,
        at: Moment<'_>,
    ) -> Acquired {
        let mut room = self.room(owner, at.config);
        if demand.is_exact {
            room = room.min(demand.max_records);
        }
        let share = at.config.partition_max_record_locks.div_ceil(sessions + 1);
        let (wanted, mut got) = (demand.max_records.min(share), Acquired::default());
        loop {
            let (run, deliveries) = self.next_run();
            let span = spans.get(spans.partition_point(|span| span.offsets.end <= run.start));
            let Some(span) = span.filter(|span| span.offsets.start <= run.start) else {
                break;
            };
            let mut offsets = run.start..run.end.min(span.offsets.end);
            let Content::Records { batch, bytes } = span.content else {
                self.pass(offsets, span.content);
                continue;
            };
            let is_first = demand.is_first && got.records == 0;
            let is_new = got.batches.last() != Some(&batch);
            let is_full =
                got.records >= wanted || !is_first && got.bytes + bytes > demand.max_bytes;
            if got.records == room || is_new && is_full {
                break;
            }
            if is_last_chance(deliveries, at.config) {
                if !is_first || self.holds_locks(owner) {
                    break;
                }
                (room, got.is_alone) = (1, true);
            }
            offsets.end = offsets.start + count(&offsets).min(room - got.records);
            self.take(&offsets);
            got.add(offsets, deliveries + 1, is_new.then_some((batch, bytes)));
        }
        self.lock(owner, &got, at);
        got
    }

    /// Takes offsets from the start of the next run.
    fn take(&mut self, offsets: &Range<u64>) {
        if offsets.start < self.next {
            self.available.remove(offsets.clone());
        } else {
            self.next = offsets.end;
        }
    }

    /// Finishes offsets at the start of the next run that have nothing to deliver.
    fn pass(&mut self, offsets: Range<u64>, content: Content) {
        self.take(&offsets);
        let total = match content {
            Content::Skipped => &mut self.counts.skipped,
            _ => &mut self.counts.deleted,
        };
        *total = total.saturating_add(count(&offsets));
        self.is_dirty = true;
    }

    fn lock(&mut self, owner: Owner, got: &Acquired, at: Moment<'_>) {
        for (offsets, delivery) in got.runs.iter().cloned() {
            let holding = self.holdings.entry(owner).or_default();
            holding.records += count(&offsets);
            holding.is_alone = got.is_alone;
            self.in_flight += count(&offsets);
            if delivery > 1 {
                self.counts.redeliveries += count(&offsets);
            }
            let lock = Lock {
                owner,
                deadline_ms: at.now_ms + at.config.record_lock_duration_ms,
                delivery,
                is_excused: false,
            };
            self.locked.insert(offsets, lock);
        }
    }

    /// Finishes the offsets below the log start offset. A locked record can still be acknowledged.
    pub fn trim(&mut self, log_start: u64) {
        while let (run, _) = self.next_run()
            && run.start < log_start
        {
            self.pass(run.start..run.end.min(log_start), Content::Deleted);
        }
    }

    /// Applies all of `acknowledgements`, which are in order, or none.
    pub fn acknowledge(
        &mut self,
        owner: Owner,
        acknowledgements: &[Acknowledgement],
        at: Moment<'_>,
    ) -> Result<(), ResponseError> {
        let mut changes = Vec::new();
        for Acknowledgement { offsets, verdict } in acknowledgements {
            let is_disabled = *verdict == Verdict::Renew && !at.config.renew_acknowledge_enable;
            let mut missing = count(offsets);
            for (run, lock) in self.locked.overlapping(offsets) {
                let part = run.start.max(offsets.start)..run.end.min(offsets.end);
                if lock.owner == owner {
                    missing -= count(&part);
                    changes.push((part, *lock, *verdict));
                }
            }
            if missing > 0 || is_disabled {
                return Err(ResponseError::InvalidRecordState);
            }
        }
        for (offsets, lock, verdict) in changes {
            self.settle(offsets, lock, verdict, at);
        }
        Ok(())
    }

    fn settle(&mut self, offsets: Range<u64>, lock: Lock, verdict: Verdict, at: Moment<'_>) {
        let records = count(&offsets);
        match verdict {
            Verdict::Renew => {
                let deadline_ms = at.now_ms + at.config.record_lock_duration_ms;
                return self.locked.insert(
                    offsets,
                    Lock {
                        deadline_ms,
                        is_excused: false,
                        ..lock
                    },
                );
            }
            Verdict::Accept => self.counts.accepted += records,
            Verdict::Gap => self.counts.rejected += records,
            Verdict::Release if lock.delivery < at.config.delivery_count_limit => {
                self.available.insert(offsets.clone(), lock.delivery);
            }
            Verdict::Reject | Verdict::Release => {
                let why = GivenUp {
                    deliveries: lock.delivery,
                    is_rejected: verdict == Verdict::Reject,
                };
                if at.config.dead_letter.topic.is_empty() {
                    self.finish(&offsets, why, at.wall_ms);
                } else {
                    self.given_up.insert(offsets.clone(), why);
                    self.given_up_records += records;
                }
            }
        }
        self.unlock(offsets, lock);
    }

    fn unlock(&mut self, offsets: Range<u64>, lock: Lock) {
        let records = count(&offsets);
        self.locked.remove(offsets);
        self.in_flight -= records;
        let holding = self.holdings.entry(lock.owner).or_default();
        holding.records -= records;
        if holding.records == 0 {
            self.holdings.remove(&lock.owner);
        }
        self.is_dirty = true;
    }

    /// The records that wait for their dead letters, in order.
    pub fn dead_letters(&self) -> impl Iterator<Item = (u64, GivenUp)> {
        let runs = self.given_up.iter();
        runs.flat_map(|(offsets, why)| offsets.clone().map(|offset| (offset, *why)))
    }

    pub fn has_dead_letters(&self) -> bool {
        self.given_up_records > 0
    }

    /// Finishes a record whose dead letter is stored.
    pub fn finish_dead_letter(&mut self, offset: u64, wall_ms: u64) {
        if let Some(&why) = self.given_up.get(&offset) {
            let offsets = offset..offset + 1;
            self.finish(&offsets, why, wall_ms);
            self.given_up.remove(offsets);
            self.given_up_records -= 1;
            self.is_dirty = true;
        }
    }

    fn finish(&mut self, offsets: &Range<u64>, why: GivenUp, time_ms: u64) {
        if why.is_rejected {
            self.counts.rejected += count(offsets);
            return;
        }
        self.counts.exhausted += count(offsets);
        let before = self
            .exhausted
            .pop_if(|run| run.last.checked_add(1) == Some(offsets.start));
        self.exhausted.push(Exhausted {
            first: before.map_or(offsets.start, |run| run.first),
            last: offsets.end - 1,
            time_ms,
        });
        let excess = self.exhausted.len().saturating_sub(MAX_EXHAUSTED_RUNS);
        self.exhausted.drain(..excess);
    }

    /// When the first lock ends.
    pub fn deadline_ms(&self) -> Option<u64> {
        self.locked.iter().map(|(_, lock)| lock.deadline_ms).min()
    }

    pub fn expire(&mut self, at: Moment<'_>) {
        self.release_if(|lock| lock.deadline_ms <= at.now_ms, at);
    }

    /// Releases the records of a session that has ended.
    pub fn close(&mut self, owner: Owner, at: Moment<'_>) {
        if self.holds_locks(owner) {
            self.release_if(|lock| lock.owner == owner, at);
        }
    }

    fn locks_where(&self, is_wanted: impl Fn(&Lock) -> bool) -> Vec<(Range<u64>, Lock)> {
        let wanted = self.locked.iter().filter(|(_, lock)| is_wanted(lock));
        wanted.map(|(run, lock)| (run.clone(), *lock)).collect()
    }

    fn release_if(&mut self, ends: impl Fn(&Lock) -> bool, at: Moment<'_>) {
        for (offsets, lock) in self.locks_where(ends) {
            if lock.is_excused {
                self.available.insert(offsets.clone(), lock.delivery - 1);
                self.unlock(offsets, lock);
            } else {
                self.settle(offsets, lock, Verdict::Release, at);
            }
        }
    }

    /// Makes up for what the broker did to a session: its locks last `delay_ms` longer, and if it was
    /// interrupted, their end does not count as a delivery.
    pub fn compensate(&mut self, owner: Owner, delay_ms: u64, is_interrupted: bool) {
        if self.holds_locks(owner) && (delay_ms > 0 || is_interrupted) {
            for (offsets, mut lock) in self.locks_where(|lock| lock.owner == owner) {
                lock.deadline_ms = lock.deadline_ms.saturating_add(delay_ms);
                lock.is_excused |= is_interrupted;
                self.locked.insert(offsets, lock);
            }
        }
    }

    /// The sessions that hold locks.
    pub fn owners(&self) -> Vec<Owner> {
        self.holdings.keys().copied().collect()
    }

    /// The number of records that have reached the delivery limit, and the newest of them.
    pub fn exhausted(&self) -> (u64, Option<u64>) {
        let newest = self.exhausted.last().map(|run| run.last);
        (self.counts.exhausted, newest)
    }
}

impl Acquired {
    fn add(&mut self, offsets: Range<u64>, delivery: u32, new_batch: Option<(usize, usize)>) {
        self.records += count(&offsets);
        if let Some((batch, bytes)) = new_batch {
            self.batches.push(batch);
            self.bytes += bytes;
        }
        match self.runs.last_mut() {
            Some((run, before)) if (run.end, *before) == (offsets.start, delivery) => {
                run.end = offsets.end;
            }
            _ => self.runs.push((offsets, delivery)),
        }
    }
}

#[test]
fn limits_match_the_manual() {
    let name = "Runs of exhausted records that a share group lists, per partition";
    sq_util::testing::assert_limit(name, MAX_EXHAUSTED_RUNS);
}
