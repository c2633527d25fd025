//! Recent acknowledgement latencies of a bounded number of partitions.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sq_meta::PartitionId;

use super::micros;

/// How far back a timeline reaches.
const WINDOW: Duration = Duration::from_mins(1);
const BUCKET_US: u64 = 20_000;
const MAX_TIMELINES: usize = 64;

/// The batches acknowledged within [`BUCKET_US`] of the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bucket {
    pub(crate) at_us: u64,
    pub(crate) batches: u64,
    pub(crate) total_us: u64,
    pub(crate) max_us: u64,
}

/// The first partitions written get a timeline. Viewing another evicts the least recently viewed.
#[derive(Debug, Default)]
pub(super) struct Timelines(BTreeMap<PartitionId, Timeline>);

#[derive(Debug, Default)]
struct Timeline {
    buckets: VecDeque<Bucket>,
    viewed_at: Option<Duration>,
}

impl Timelines {
    pub(super) fn record(&mut self, partition: PartitionId, now: Duration, latency: Duration) {
        if self.0.len() < MAX_TIMELINES || self.0.contains_key(&partition) {
            self.0
                .entry(partition)
                .or_default()
                .record(now, micros(latency));
        }
    }

    pub(super) fn view(&mut self, partition: PartitionId, now: Duration) -> Vec<Bucket> {
        if self.0.len() >= MAX_TIMELINES
            && !self.0.contains_key(&partition)
            && let Some((&oldest, _)) = self.0.iter().min_by_key(|(_, timeline)| timeline.viewed_at)
        {
            self.0.remove(&oldest);
        }
        let timeline = self.0.entry(partition).or_default();
        timeline.viewed_at = Some(now);
        timeline.expire(now);
        timeline.buckets.iter().copied().collect()
    }
}

impl Timeline {
    fn record(&mut self, now: Duration, latency_us: u64) {
        let at_us = micros(now);
        if let Some(last) = self.buckets.back_mut()
            && at_us < last.at_us + BUCKET_US
        {
            last.batches += 1;
            last.total_us += latency_us;
            last.max_us = last.max_us.max(latency_us);
        } else {
            self.expire(now);
            self.buckets.push_back(Bucket {
                at_us,
                batches: 1,
                total_us: latency_us,
                max_us: latency_us,
            });
        }
    }

    fn expire(&mut self, now: Duration) {
        let oldest_us = micros(now.saturating_sub(WINDOW));
        while self
            .buckets
            .pop_front_if(|bucket| bucket.at_us < oldest_us)
            .is_some()
        {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn id(partition: u32) -> PartitionId {
        PartitionId {
            topic: sq_meta::TopicId::from_random(1),
            partition,
        }
    }

    #[test]
    fn keeps_one_window_of_buckets() {
        let mut timelines = Timelines::default();
        for step in 0..12_000 {
            timelines.record(id(0), step * 10 * MS, (3 - step % 2) * MS);
        }
        assert_eq!(timelines.0[&id(0)].buckets.len(), 3001);
        let first = Bucket {
            at_us: 60_000_000,
            batches: 2,
            total_us: 5000,
            max_us: 3000,
        };
        assert_eq!(timelines.view(id(0), 2 * WINDOW)[0], first);
        assert_eq!(timelines.view(id(0), 3 * WINDOW), []);
    }

    #[test]
    fn viewing_evicts_an_unviewed_partition() {
        let mut timelines = Timelines::default();
        (0..1000).for_each(|partition| timelines.record(id(partition), MS, MS));
        assert_eq!(timelines.view(id(0), MS).len(), 1);
        assert_eq!(timelines.view(id(999), MS), []);
        timelines.record(id(999), MS, MS);
        assert_eq!(timelines.view(id(999), MS).len(), 1);
        assert_eq!(timelines.view(id(0), MS).len(), 1);
        assert_eq!(timelines.0.len(), MAX_TIMELINES);
    }
}
