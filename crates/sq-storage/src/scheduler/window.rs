//! A limit on the bytes in flight that follows their latency, as a pure state machine.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use sq_sim::Instant;

/// The shortest time between two adjustments.
const ROUND: Duration = Duration::from_millis(10);
/// Bounds a round's memory.
const MAX_SAMPLES: usize = 256;
/// A round at most halves the limit, because one pause of the process makes all its samples late.
const MAX_LATENESS_PERCENT: u64 = 200;
/// This many fast operations in a row are no accident.
const MIN_FASTER: u32 = 8;

/// The limit, and the operations that count against it.
#[derive(Debug)]
pub struct Window {
    bounds: Range<u64>,
    initial_limit: u64,
    limit: u64,
    used: u64,
    /// The start and cost of each operation, oldest first.
    running: BTreeMap<u64, (Instant, u64)>,
    next_number: u64,
    /// The operations before this one may have waited behind one that had given up its room.
    first_unhindered: u64,
    round: Round,
}

#[derive(Debug)]
struct Round {
    began: Instant,
    /// Earlier operations ran under another limit.
    first_number: u64,
    /// Latencies in percent of their targets.
    lateness: Vec<u64>,
    /// An operation ended without reaching the disk.
    has_fast_operation: bool,
    was_limited: bool,
    peak_used: u64,
}

/// An operation's place in a [`Window`].
#[derive(Clone, Copy, Debug)]
pub struct Slot {
    number: u64,
    /// The window could hardly have held less.
    is_unqueued: bool,
}

impl Window {
    /// A window of `limit` bytes that stays within `bounds`.
    pub fn new(limit: u64, bounds: Range<u64>, now: Instant) -> Self {
        Self {
            bounds,
            initial_limit: limit,
            limit,
            used: 0,
            running: BTreeMap::new(),
            next_number: 0,
            first_unhindered: 0,
            round: Round {
                began: now,
                first_number: 0,
                lateness: Vec::new(),
                has_fast_operation: false,
                was_limited: false,
                peak_used: 0,
            },
        }
    }

    /// The limit in bytes.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Whether another operation may begin. The last one may exceed the limit.
    pub fn has_room(&self) -> bool {
        self.used < self.limit
    }

    /// Notes that more work was ready. Only then does the limit grow.
    pub fn set_limited(&mut self) {
        self.round.was_limited = true;
    }

    /// Notes an operation that did not reach the disk. It decides only a round without samples.
    pub(super) fn set_fast(&mut self) {
        self.round.has_fast_operation = true;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// How long the oldest operation has run.
    pub(super) fn oldest_age(&self, now: Instant) -> Duration {
        let oldest = self.running.first_key_value();
        oldest.map_or(Duration::ZERO, |(_, (began, _))| now - *began)
    }

    pub(super) fn lower_to(&mut self, limit: u64) {
        self.limit = self.limit.min(limit);
    }

    /// Counts an operation of `cost` bytes.
    pub fn begin(&mut self, cost: u64, now: Instant) -> Slot {
        let slot = Slot {
            number: self.next_number,
            is_unqueued: self.is_empty() || self.limit == self.bounds.start,
        };
        self.next_number += 1;
        self.used += cost;
        self.round.peak_used = self.round.peak_used.max(self.used);
        self.running.insert(slot.number, (now, cost));
        slot
    }

    /// Frees an operation's room. Returns whether its latency shows the [`Baseline`].
    pub fn end(&mut self, slot: Slot) -> bool {
        let is_unqueued = slot.is_unqueued && slot.number >= self.first_unhindered;
        match self.running.remove(&slot.number) {
            Some((_, cost)) => self.used -= cost,
            None => self.first_unhindered = self.next_number,
        }
        is_unqueued
    }

    /// Frees the room of the operations that have run for `overdue`, and counts them as late.
    pub fn expire(&mut self, overdue: Duration, now: Instant) {
        while let Some(oldest) = self.running.first_entry()
            && oldest.get().0 + overdue <= now
        {
            self.used -= oldest.remove().1;
            self.add_sample(MAX_LATENESS_PERCENT);
            self.adjust(100, now);
        }
    }

    /// Records an operation's latency, and the longest that would show no queue.
    pub fn record(&mut self, slot: Slot, latency: Duration, target: Duration) {
        if slot.number >= self.round.first_number {
            let percent = latency.as_micros() * 100 / target.as_micros().max(1);
            self.add_sample(percent.try_into().unwrap_or(u64::MAX));
        }
    }

    fn add_sample(&mut self, percent: u64) {
        if self.round.lateness.len() < MAX_SAMPLES {
            self.round.lateness.push(percent);
        }
    }

    /// Ends the round if it is due, and then grows the limit to at most `growth_percent` of itself.
    pub fn adjust(&mut self, growth_percent: u64, now: Instant) {
        let round = &mut self.round;
        if now < round.began + ROUND {
            return;
        }
        // A queue delays every operation, while a busy CPU or a slow file delays only some.
        round.lateness.sort_unstable();
        let quartile = round.lateness.get(round.lateness.len() / 4).copied();
        let Some(lateness) = quartile.or(round.has_fast_operation.then_some(0)) else {
            return;
        };
        let most = if round.was_limited {
            growth_percent
        } else {
            100
        };
        let percent = (100 * 100 / lateness.clamp(1, MAX_LATENESS_PERCENT)).min(most);
        // Halving a limit that is far above the use would change nothing for many rounds.
        if lateness >= MAX_LATENESS_PERCENT {
            self.limit = self.limit.min(round.peak_used.max(self.initial_limit));
        }
        self.limit = (self.limit * percent / 100).clamp(self.bounds.start, self.bounds.end);
        round.lateness.clear();
        round.began = now;
        round.first_number = self.next_number;
        round.has_fast_operation = false;
        round.was_limited = false;
        round.peak_used = self.used;
    }
}

/// The latency without a queue: the median of a few recent samples.
#[derive(Debug, Default)]
pub struct Baseline {
    samples: [Duration; 5],
    /// The consecutive operations that took less than half of it.
    faster: u32,
}

impl Baseline {
    /// Zero until there are three samples, because the first may have met a queue.
    pub fn get(&self) -> Duration {
        let mut samples = self.samples;
        samples.sort_unstable();
        let [_, _, median, _, _] = samples;
        median
    }

    /// Records a latency. Those that may include a queue count only if they show that the disk has become faster.
    pub fn record(&mut self, latency: Duration, is_unqueued: bool) {
        let is_faster = latency < self.get() / 2;
        self.faster = if is_faster { self.faster + 1 } else { 0 };
        if is_unqueued || self.faster > MIN_FASTER {
            let [_, a, b, c, d] = self.samples;
            self.samples = [a, b, c, d, latency];
        }
    }
}
