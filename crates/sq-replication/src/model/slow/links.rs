//! Decides which links between two brokers are slow, as a pure state machine.
//!
//! A link is slow if its round trip is steadily much longer than a detour through a third broker.
//! Distance cannot cause that, and neither can a busy broker, because both lengthen the detour too.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use prost::Message;
use sq_meta::BrokerId;

use super::{MIN_PROBATION_SECONDS, Sample, Slowness, Stage, WINDOW_SECONDS, are_most_busy};

/// Two brokers, the lower id first.
pub(crate) type Link = (BrokerId, BrokerId);
/// In each verdict, `link_us` is the round trip and `others_us` the shortest detour.
pub(crate) type LinkVerdicts = BTreeMap<Link, Slowness>;

pub(crate) fn link(a: BrokerId, b: BrokerId) -> Link {
    (a.min(b), a.max(b))
}

/// An entry of [`LinkVerdicts`] in the controller's view.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct LinkVerdict {
    #[prost(uint32, tag = "1")]
    pub(crate) low: u32,
    #[prost(uint32, tag = "2")]
    pub(crate) high: u32,
    #[prost(message, required, tag = "3")]
    pub(crate) verdict: Slowness,
}

#[derive(Debug)]
pub(crate) struct LinkJudge {
    threshold_us: u64,
    round_trips_us: BTreeMap<Link, VecDeque<u64>>,
    pub(crate) verdicts: LinkVerdicts,
}

/// A link's round trips in the window, in microseconds, without the two extremes.
#[derive(Clone, Copy)]
struct Spread {
    low: u64,
    median: u64,
    high: u64,
}

impl Spread {
    /// What a link with this much jitter may take by chance.
    fn ceiling(&self) -> u64 {
        self.high
            .saturating_add((self.high - self.low).saturating_mul(2))
    }
}

impl LinkJudge {
    pub(crate) fn new(threshold: Duration, verdicts: LinkVerdicts) -> Self {
        Self {
            threshold_us: threshold.as_micros().try_into().unwrap_or(u64::MAX),
            round_trips_us: BTreeMap::new(),
            verdicts,
        }
    }

    /// Counts one second. A restart of either broker clears a verdict.
    pub(crate) fn tick(&mut self, samples: &BTreeMap<BrokerId, Sample>) {
        let ends = |(a, b): Link| Some([samples.get(&a)?, samples.get(&b)?]);
        let incarnation = |[a, b]: [&Sample; 2]| a.incarnation.wrapping_add(b.incarnation);
        self.verdicts.retain(|link, verdict| {
            verdict.probation_seconds >= MIN_PROBATION_SECONDS
                && ends(*link).is_none_or(|ends| incarnation(ends) == verdict.incarnation)
        });
        let spreads = self.measure(samples);
        for (&(a, b), spread) in &spreads {
            let Some(ends) = ends((a, b)) else { continue };
            let before = self.verdicts.get(&(a, b)).copied();
            let slow = before.filter(Slowness::is_slow);
            // A new verdict needs the link at its best to lose against the detour at its worst.
            let (link_us, load_us) = match slow {
                Some(_) => (spread.median, 0),
                None => (spread.low, ends[0].load_us().max(ends[1].load_us())),
            };
            let leg = |from, to| {
                spreads
                    .get(&link(from, to))
                    .map(|leg| slow.map_or(leg.ceiling(), |_| leg.median))
            };
            let detours = samples
                .keys()
                .filter_map(|&via| Some(leg(a, via)?.saturating_add(leg(via, b)?)));
            let detour_us = link_us
                .checked_sub(self.threshold_us.saturating_add(load_us))
                .and_then(|excess| {
                    detours
                        .min()
                        .filter(|us| excess > us.saturating_add(us / 2))
                });
            let mut verdict = match (detour_us, before) {
                (Some(others_us), _) if slow.is_some() || self.may_add(ends, samples) => {
                    let first = Slowness::after(before.as_ref(), Stage::Slow, incarnation(ends));
                    Slowness {
                        link_us,
                        others_us,
                        good_seconds: 0,
                        ..slow.unwrap_or(first)
                    }
                }
                (_, Some(mut verdict)) => {
                    verdict.pass_good_second();
                    verdict
                }
                (_, None) => continue,
            };
            verdict.age_seconds = verdict.age_seconds.saturating_add(1);
            self.verdicts.insert((a, b), verdict);
        }
    }

    fn may_add(&self, ends: [&Sample; 2], samples: &BTreeMap<BrokerId, Sample>) -> bool {
        // Regular freezes can hit every call of one peer, and none of another.
        let freezes = |end: &Sample| {
            end.timings
                .freezes
                .is_some_and(|own| own.count > 1 && own.quiet_seconds < 2)
        };
        !ends.into_iter().any(freezes)
            && self.verdicts.values().filter(|v| v.is_slow()).count() < samples.len()
            && !are_most_busy(samples)
    }

    /// Records the samples, and returns the links that have a full window.
    fn measure(&mut self, samples: &BTreeMap<BrokerId, Sample>) -> BTreeMap<Link, Spread> {
        let (mut old, mut spreads) = (std::mem::take(&mut self.round_trips_us), BTreeMap::new());
        for (&a, first) in samples {
            for (&b, second) in samples.range(a..).skip(1) {
                let there = first.timings.round_trips_us.get(&b.0);
                let Some(us) = there.max(second.timings.round_trips_us.get(&a.0)) else {
                    continue;
                };
                let mut window = old.remove(&(a, b)).unwrap_or_default();
                window.truncate(WINDOW_SECONDS - 1);
                window.push_front(*us);
                if let Ok(mut sorted) = <[u64; WINDOW_SECONDS]>::try_from(window.make_contiguous())
                {
                    sorted.sort_unstable();
                    let [_, low, _, median, .., high, _] = sorted;
                    spreads.insert((a, b), Spread { low, median, high });
                }
                self.round_trips_us.insert((a, b), window);
            }
        }
        spreads
    }
}
