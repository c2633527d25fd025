//! Decides which brokers are slow, as a pure state machine.
//!
//! 1. Every **broker** times a synced write to its disk and a call to each peer, and sends the
//!    timings in its heartbeats.
//! 2. Once a second the **controller** ranks the brokers by delay. The first few are late if they
//!    take three times as long as all the others. One that is late in five of eight seconds is slow.
//!    So is one whose process or disk keeps [pausing](super::pauses) far more than the others'.
//! 3. The controller's view carries the verdicts. **Leaders** roll off a slow broker, and it hands
//!    over the partitions that it leads.
//! 4. After a probation with good timings it gets replicas again, and later leaderships.
//!
//! Invariant: at most one broker, or a fifth of the brokers, becomes slow. Nothing is stored: a new
//! controller continues from the last view.

pub(crate) mod links;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use prost::Message;
use sq_meta::BrokerId;
use sq_sim::CollectMap;

use super::delay::{Delay, Timings, delays, lower_median};
use super::pauses::Pauses;
use super::racks::Racks;

const WINDOW_SECONDS: usize = 8;
/// The late seconds within the window that make a broker slow, and those that keep it so.
const LATE_TO_BECOME_SLOW: usize = 5;
const LATE_TO_STAY_SLOW: usize = 3;
const LATE_FACTOR: u64 = 3;
/// Pauses that ended longer ago make no broker slow.
const RECENT_PAUSE_SECONDS: u32 = 5;
/// The lateness from which a broker is worse than no replica.
const LEFT_OUT_US: u64 = 100_000;
const MIN_PROBATION_SECONDS: u32 = 30;
const MAX_PROBATION_SECONDS: u32 = 30 * 60;
const RETURN_SECONDS: u32 = 5 * 60;
/// The good time after which the next probation is halved.
const FORGIVE_SECONDS: u32 = 60 * 60;

/// What a broker may do, given its speed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Stage {
    /// Everything.
    Normal = 0,
    /// It has recovered and gets new segments, but no leaderships yet.
    Returning = 1,
    /// It leads nothing, and gets a new segment only if no other broker can stand in.
    Slow = 2,
    /// It is so slow that new segments do without it, even with fewer replicas or racks.
    LeftOut = 3,
}

/// The verdict on a broker that is or recently was slow.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Slowness {
    #[prost(enumeration = "Stage", tag = "1")]
    stage: i32,
    /// The time of a synced write to its disk, when it was last late.
    #[prost(uint64, tag = "2")]
    pub disk_us: u64,
    /// The round trip to its peers then, without the distance between racks.
    #[prost(uint64, tag = "3")]
    pub link_us: u64,
    /// The sum of those two on the other brokers.
    #[prost(uint64, tag = "4")]
    pub others_us: u64,
    /// The time since it became slow.
    #[prost(uint32, tag = "5")]
    pub age_seconds: u32,
    #[prost(uint32, tag = "6")]
    probation_seconds: u32,
    /// The time with good timings in this stage.
    #[prost(uint32, tag = "7")]
    good_seconds: u32,
    #[prost(uint64, tag = "8")]
    pub(crate) incarnation: u64,
    /// Its pauses within a minute, if it is slow because of them.
    #[prost(uint32, tag = "9")]
    pub pauses: u32,
    /// Their typical length.
    #[prost(uint64, tag = "10")]
    pub pause_us: u64,
    #[prost(bool, tag = "11")]
    is_disk_pausing: bool,
}

impl Slowness {
    /// A verdict without evidence. A relapse doubles the probation.
    fn after(before: Option<&Self>, stage: Stage, incarnation: u64) -> Self {
        let doubled = before.map_or(0, |old| old.probation_seconds.saturating_mul(2));
        Self {
            stage: stage.into(),
            probation_seconds: doubled.clamp(MIN_PROBATION_SECONDS, MAX_PROBATION_SECONDS),
            incarnation,
            ..Self::default()
        }
    }

    /// `process` or `disk`, if the broker is slow because that keeps pausing.
    pub fn pause_source(&self) -> Option<&'static str> {
        (self.pauses > 0).then_some(if self.is_disk_pausing {
            "disk"
        } else {
            "process"
        })
    }

    /// Whether leaders avoid the broker.
    pub fn is_slow(&self) -> bool {
        self.stage() >= Stage::Slow
    }

    /// How much longer its timings must be good before the next stage.
    pub fn seconds_left(&self) -> u32 {
        let needed = match self.stage() {
            Stage::Slow | Stage::LeftOut => self.probation_seconds,
            Stage::Returning => RETURN_SECONDS,
            Stage::Normal => FORGIVE_SECONDS,
        };
        needed.saturating_sub(self.good_seconds)
    }

    fn enter(&mut self, stage: Stage) {
        self.set_stage(stage);
        self.good_seconds = 0;
    }

    fn pass_good_second(&mut self) {
        self.good_seconds += 1;
        match self.stage() {
            _ if self.seconds_left() > 0 => {}
            Stage::Slow | Stage::LeftOut => self.enter(Stage::Returning),
            Stage::Returning => self.enter(Stage::Normal),
            Stage::Normal => {
                self.probation_seconds /= 2;
                self.good_seconds = 0;
            }
        }
    }
}

/// A running broker's latest report.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) incarnation: u64,
    pub(crate) timings: Timings,
    pub(crate) write_bytes_per_second: u64,
    /// Whether its tasks have recently queued for the CPU.
    pub(crate) is_busy: bool,
}

impl Sample {
    /// Probes queue behind writes, so a busy broker gets 1 ms more for each MiB/s.
    fn load_us(&self) -> u64 {
        (self.write_bytes_per_second >> 20) * 1000
    }
}

fn are_most_busy(samples: &BTreeMap<BrokerId, Sample>) -> bool {
    2 * samples.values().filter(|sample| sample.is_busy).count() > samples.len()
}

/// A broker's lateness in each of the last seconds, the newest first. Zero is in time.
#[derive(Debug, Default)]
struct History(VecDeque<u64>);

impl History {
    fn seconds_over(&self, lateness_us: u64) -> usize {
        self.0.iter().filter(|us| **us > lateness_us).count()
    }

    fn is_late_now(&self) -> bool {
        self.0.front().is_some_and(|us| *us > 0)
    }

    fn stage(&self) -> Stage {
        if !self.is_late_now() || self.seconds_over(0) < LATE_TO_BECOME_SLOW {
            Stage::Normal
        } else if self.seconds_over(LEFT_OUT_US) < LATE_TO_BECOME_SLOW {
            Stage::Slow
        } else {
            Stage::LeftOut
        }
    }
}

#[derive(Debug)]
pub(crate) struct Judge {
    threshold_us: u64,
    histories: BTreeMap<BrokerId, History>,
    pub(crate) verdicts: BTreeMap<BrokerId, Slowness>,
}

impl Judge {
    pub(crate) fn new(threshold: Duration, verdicts: BTreeMap<BrokerId, Slowness>) -> Self {
        Self {
            threshold_us: threshold.as_micros().try_into().unwrap_or(u64::MAX),
            histories: BTreeMap::new(),
            verdicts,
        }
    }

    /// Counts one second. A broker that is down keeps its verdict, and a restart clears it.
    pub(crate) fn tick(&mut self, samples: &BTreeMap<BrokerId, Sample>, racks: &Racks) {
        self.histories.retain(|id, _| samples.contains_key(id));
        self.verdicts.retain(|id, verdict| {
            let is_same = |sample: &Sample| sample.incarnation == verdict.incarnation;
            verdict.probation_seconds >= MIN_PROBATION_SECONDS
                && samples.get(id).is_none_or(is_same)
        });
        if samples.len() < 2 {
            return;
        }
        let timings = samples.iter().map(|(id, sample)| (*id, &sample.timings));
        let ranking = delays(&timings.collect_map(), racks);
        let limit = (ranking.len() / 5).max(1);
        let threshold_us = self.threshold_us;
        let lateness = |delay: &Delay, others_us: u64| {
            let load_us = samples.get(&delay.broker).map_or(0, Sample::load_us);
            let late_us = delay.total_us().saturating_sub(others_us);
            let is_late = late_us > threshold_us.saturating_add(load_us)
                && delay.total_us() > others_us.saturating_mul(LATE_FACTOR);
            if is_late { late_us } else { 0 }
        };
        let (late, fastest) = (1..=limit)
            .rev()
            .filter_map(|count| ranking.split_at_checked(count))
            .find(|(late, rest)| {
                let next = rest.first().map_or(u64::MAX, Delay::total_us);
                late.iter().all(|delay| lateness(delay, next) > 0)
            })
            .unwrap_or((&[], &ranking));
        for (index, delay) in ranking.iter().enumerate() {
            let others_us = if self.is_slow(delay.broker) {
                // A second slow broker must not make this one look recovered.
                let others = ranking.iter().filter(|other| other.broker != delay.broker);
                lower_median(others.map(Delay::total_us))
            } else {
                let next = fastest.first().filter(|_| index < late.len());
                next.map_or(u64::MAX, Delay::total_us)
            };
            self.observe(delay, others_us, lateness(delay, others_us));
        }
        let is_overloaded = are_most_busy(samples);
        // Round trips then measure run queues, and taking out the longest would only lower the capacity.
        let is_queueing = |delay: &Delay| {
            is_overloaded
                && delay.link_us > delay.disk_us
                && samples.get(&delay.broker).is_some_and(|own| own.is_busy)
        };
        for delay in late.iter().filter(|delay| !is_queueing(delay)) {
            let history = self.histories.get(&delay.broker);
            let stage = history.map_or(Stage::Normal, History::stage);
            if stage >= Stage::Slow
                && !self.is_slow(delay.broker)
                && self.make_room(delay.broker, &ranking, limit)
                && let Some(sample) = samples.get(&delay.broker)
            {
                let before = self.verdicts.get(&delay.broker);
                let verdict = Slowness {
                    disk_us: delay.disk_us,
                    link_us: delay.link_us,
                    others_us: fastest.first().map_or(0, Delay::total_us),
                    ..Slowness::after(before, stage, sample.incarnation)
                };
                self.verdicts.insert(delay.broker, verdict);
            }
        }
        for is_disk in [true, false] {
            self.judge_pauses(samples, is_disk, limit);
        }
    }

    fn judge_pauses(&mut self, samples: &BTreeMap<BrokerId, Sample>, is_disk: bool, limit: usize) {
        let reports = samples.values().map(|sample| &sample.timings);
        let usual_us = lower_median(reports.clone().map(|own| own.disk_us));
        let all = reports.map(|own| {
            if is_disk {
                own.disk_pauses
            } else {
                own.freezes
            }
        });
        // A broker that has not reported may pause just as much.
        let Some(all) = all.collect::<Option<Vec<Pauses>>>() else {
            return;
        };
        for ((&broker, sample), pauses) in samples.iter().zip(&all) {
            let stands_out = pauses.are_repeated()
                && pauses.typical_us() > self.threshold_us.saturating_add(sample.load_us())
                && pauses.typical_us() > usual_us.saturating_mul(LATE_FACTOR)
                && all.iter().filter(|other| !pauses.far_exceed(other)).count() <= limit;
            if !stands_out {
                continue;
            }
            // A new controller may still hold reports from its last term.
            let is_current = self
                .histories
                .get(&broker)
                .is_some_and(|seen| seen.0.len() > 1);
            let becomes_slow = is_current
                && pauses.quiet_seconds < RECENT_PAUSE_SECONDS
                && !self.is_slow(broker)
                && samples.keys().filter(|id| self.is_slow(**id)).count() < limit;
            if becomes_slow {
                let verdict =
                    Slowness::after(self.verdicts.get(&broker), Stage::Slow, sample.incarnation);
                self.verdicts.insert(broker, verdict);
            }
            let Some(verdict) = self.verdicts.get_mut(&broker).filter(|v| v.is_slow()) else {
                continue;
            };
            verdict.good_seconds = verdict.good_seconds.min(pauses.quiet_seconds);
            if pauses.are_severe() {
                verdict.set_stage(Stage::LeftOut);
            }
            // A freeze makes every timing look bad, and a steadily slow disk seems to pause.
            if becomes_slow || !is_disk || verdict.pauses > 0 {
                (verdict.pauses, verdict.pause_us) = (pauses.count, pauses.typical_us());
                (verdict.disk_us, verdict.link_us, verdict.others_us) = (0, 0, usual_us);
                verdict.is_disk_pausing = is_disk;
            }
        }
    }

    fn is_slow(&self, broker: BrokerId) -> bool {
        self.verdicts.get(&broker).is_some_and(Slowness::is_slow)
    }

    fn observe(&mut self, delay: &Delay, others_us: u64, lateness_us: u64) {
        let history = self.histories.entry(delay.broker).or_default();
        history.0.truncate(WINDOW_SECONDS - 1);
        history.0.push_front(lateness_us);
        let Some(verdict) = self.verdicts.get_mut(&delay.broker) else {
            return;
        };
        verdict.age_seconds = verdict.age_seconds.saturating_add(1);
        if !verdict.is_slow() || history.seconds_over(0) < LATE_TO_STAY_SLOW {
            return verdict.pass_good_second();
        }
        verdict.enter(verdict.stage().max(history.stage()));
        if history.is_late_now() {
            (verdict.disk_us, verdict.link_us) = (delay.disk_us, delay.link_us);
            verdict.others_us = others_us;
            if history.seconds_over(0) == WINDOW_SECONDS {
                (verdict.pauses, verdict.pause_us) = (0, 0);
            }
        }
    }

    /// At the limit, the fastest of the slow brokers gives way. If that one is fast without load, it
    /// gives way only to a first offender, or two brokers could pass the load back and forth.
    fn make_room(&mut self, broker: BrokerId, ranking: &[Delay], limit: usize) -> bool {
        let slow = ranking.iter().map(|delay| delay.broker);
        let slow: Vec<_> = slow.filter(|id| self.is_slow(*id)).collect();
        let Some(fastest) = slow.last().filter(|_| slow.len() >= limit) else {
            return true;
        };
        let gives_way = !self.verdicts.contains_key(&broker)
            || self
                .histories
                .get(fastest)
                .is_some_and(History::is_late_now);
        if gives_way && let Some(verdict) = self.verdicts.get_mut(fastest) {
            verdict.enter(Stage::Returning);
        }
        gives_way
    }
}

#[cfg(test)]
mod tests;
