//! Recent traffic of the broker and of a bounded number of topics, for the console's charts.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sq_meta::TopicId;

pub(crate) const STEP_SECONDS: u64 = 2;
const STEPS: u64 = 150;
const MAX_TOPICS: usize = 1000;

/// Records produced, bytes produced and bytes fetched.
pub(crate) type Traffic = [u64; 3];

/// The first topics written get a series. Viewing another evicts the one that is idle the longest.
#[derive(Debug, Default)]
pub(super) struct Throughput {
    total: Series,
    topics: BTreeMap<TopicId, Series>,
}

/// The steps that had traffic, oldest first.
#[derive(Debug, Default)]
struct Series(VecDeque<(u64, Traffic)>);

impl Throughput {
    pub(super) fn record(&mut self, topic: Option<TopicId>, now: Duration, traffic: Traffic) {
        let step = now.as_secs() / STEP_SECONDS;
        self.total.record(step, traffic);
        if let Some(topic) = topic
            && (self.topics.len() < MAX_TOPICS || self.topics.contains_key(&topic))
        {
            self.topics.entry(topic).or_default().record(step, traffic);
        }
    }

    /// The traffic of each completed step, newest first.
    pub(super) fn view(&mut self, topic: Option<TopicId>, now: Duration) -> Vec<Traffic> {
        let step = now.as_secs() / STEP_SECONDS;
        let Some(topic) = topic else {
            return self.total.view(step);
        };
        if self.topics.len() >= MAX_TOPICS
            && !self.topics.contains_key(&topic)
            && let Some((&idle, _)) = self.topics.iter().min_by_key(|(_, all)| all.0.back())
        {
            self.topics.remove(&idle);
        }
        self.topics.entry(topic).or_default().view(step)
    }
}

impl Series {
    fn record(&mut self, step: u64, traffic: Traffic) {
        match self.0.back_mut() {
            // Threads read the clock before they take the lock.
            Some((last, sums)) if *last >= step => add(sums, traffic),
            _ => {
                while self.0.pop_front_if(|(at, _)| *at + STEPS < step).is_some() {}
                self.0.push_back((step, traffic));
            }
        }
    }

    fn view(&self, step: u64) -> Vec<Traffic> {
        let at = |step| {
            let index = self.0.binary_search_by_key(&step, |(at, _)| *at).ok()?;
            Some(self.0.get(index)?.1)
        };
        let steps = (step.saturating_sub(STEPS)..step).rev();
        steps.map(|step| at(step).unwrap_or_default()).collect()
    }
}

pub(crate) fn add(sums: &mut Traffic, traffic: Traffic) {
    for (sum, value) in sums.iter_mut().zip(traffic) {
        *sum = sum.saturating_add(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn keeps_one_window_of_completed_steps() {
        let (mut throughput, topic) = (Throughput::default(), Some(TopicId::from_random(1)));
        for second in 0..=1000 {
            throughput.record(topic, second * SECOND, [1, 10, 0]);
            throughput.record(None, second * SECOND, [0, 0, 7]);
        }
        assert_eq!(throughput.total.0.len(), 151);
        assert_eq!(throughput.view(None, 1000 * SECOND), [[2, 20, 14]; 150]);
        let later = throughput.view(topic, 1004 * SECOND);
        assert_eq!(later[..3], [[0, 0, 0], [1, 10, 0], [2, 20, 0]]);
    }

    #[test]
    fn viewing_evicts_an_idle_topic() {
        let mut throughput = Throughput::default();
        let topic = |number: u32| Some(TopicId::from_random(number.into()));
        for number in 1..=2000 {
            throughput.record(topic(number), number * SECOND, [1, 1, 0]);
        }
        assert_eq!(throughput.view(topic(2000), 2002 * SECOND)[0], [0, 0, 0]);
        throughput.record(topic(2000), 2002 * SECOND, [1, 1, 0]);
        assert_eq!(throughput.view(topic(2000), 2004 * SECOND)[0], [1, 1, 0]);
        assert_eq!(throughput.topics.len(), MAX_TOPICS);
        assert!(!throughput.topics.contains_key(&TopicId::from_random(1)));
    }
}
