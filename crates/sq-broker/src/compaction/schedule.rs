//! Decides which partitions are compacted now, and how much memory each pass gets.
//!
//! A pass cannot be suspended without keeping its key map, so passes run side by side in **lanes**:
//!
//! 1. A partition's work falls into a lane by its size, and by whether it has reached
//!    `max.compaction.lag.ms`. A lane runs one partition at a time.
//! 2. A free lane takes the partition that has waited longest for its size. Small ones go first, and
//!    a large one gains on those that become due after it.
//! 3. The running passes share the rate in short slices, and the memory for key maps.
//!
//! Invariant: between 1 KiB and 16 GiB, work never waits for a pass of 16 times its size. Work that has
//! reached its maximum lag never waits for work that had not.

use std::collections::BTreeMap;
use std::time::Duration;

use sq_meta::PartitionId;
use sq_sim::CollectMap;

/// Sizes from 16 GiB on share a lane. Each running pass holds a few MiB of buffers.
const LARGEST_CLASS: u32 = 6;
/// Below this size, a pass costs its syncs rather than its bytes.
const MIN_BYTES: u64 = 1 << 10;
/// The least that `compaction.memory_bytes` may be.
const MIN_MEMORY_BYTES: usize = 1 << 10;

/// What a partition's next pass needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Demand {
    /// The size of its input.
    pub(super) bytes: u64,
    pub(super) has_reached_max_lag: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    class: u32,
    has_reached_max_lag: bool,
}

impl Demand {
    pub(super) fn lane(self) -> Lane {
        Lane {
            class: ((self.bytes / MIN_BYTES).max(1).ilog2() / 4).min(LARGEST_CLASS),
            has_reached_max_lag: self.has_reached_max_lag,
        }
    }

    /// Whether a partition that has the turn in `lane` may go on with this work there.
    pub(super) fn fits(self, lane: Lane) -> bool {
        self.lane().class <= lane.class
    }
}

/// The partition that each lane runs.
pub(super) type Running = BTreeMap<Lane, PartitionId>;

/// The partitions to start in the free lanes, given how long each has waited.
pub(super) fn choose(
    waiting: impl IntoIterator<Item = (PartitionId, Demand, Duration)>,
    running: &Running,
) -> Running {
    let mut best = BTreeMap::<Lane, (u128, PartitionId)>::new();
    for (id, demand, waited) in waiting {
        let lane = demand.lane();
        if running.contains_key(&lane) || running.values().any(|other| *other == id) {
            continue;
        }
        let priority = ((waited.as_millis() + 1) << 64) / u128::from(demand.bytes.max(MIN_BYTES));
        if best.get(&lane).is_none_or(|(known, _)| priority > *known) {
            best.insert(lane, (priority, id));
        }
    }
    best.into_iter()
        .map(|(lane, (_, id))| (lane, id))
        .collect_map()
}

/// The most that a new key map may take while others hold `used_bytes`. It leaves room for a pass that
/// starts later, and large passes that overlap tend to equal shares.
pub(super) fn memory_share(used_bytes: usize, limit_bytes: usize) -> usize {
    let free = limit_bytes.saturating_sub(used_bytes);
    let is_contended = used_bytes > limit_bytes / 32;
    (free - free / if is_contended { 2 } else { 8 }).max(MIN_MEMORY_BYTES)
}

#[cfg(test)]
mod tests {
    use sq_meta::TopicId;

    use super::*;

    fn id(partition: u32) -> PartitionId {
        let topic = TopicId::from_random(1);
        PartitionId { topic, partition }
    }

    fn demand(bytes: u64, has_reached_max_lag: bool) -> Demand {
        Demand {
            bytes,
            has_reached_max_lag,
        }
    }

    /// Each partition is a size, whether it has reached its maximum lag, and the seconds it has waited.
    fn chosen(partitions: &[(u64, bool, u64)], running: &Running) -> Vec<u32> {
        let waiting = (0..).zip(partitions).map(|(n, (bytes, has_lag, waited))| {
            (
                id(n),
                demand(*bytes, *has_lag),
                Duration::from_secs(*waited),
            )
        });
        let chosen = choose(waiting, running).into_values();
        chosen.map(|id| id.partition).collect()
    }

    #[test]
    fn small_and_overdue_work_starts_beside_a_large_pass() {
        let running = [(demand(1 << 30, false).lane(), id(3))].into();
        let partitions = [
            (1 << 30, false, 99),
            (1 << 30, true, 0),
            (100, false, 0),
            // It runs already, as other work.
            (1 << 20, true, 99),
        ];
        assert_eq!(chosen(&partitions, &running), [2, 1]);
    }

    #[test]
    fn a_lane_prefers_small_work_until_a_larger_one_has_waited_longer() {
        let first = |waited| {
            let partitions = [(3 << 20, false, waited), (1 << 20, false, 10)];
            chosen(&partitions, &Running::new())
        };
        assert_eq!((first(29), first(31)), (vec![1], vec![0]));
    }

    #[test]
    fn key_maps_stay_within_the_limit_and_even_out() {
        let (limit, mut held) = (96 << 20, [0; 3]);
        for pass in 0..12 {
            held[pass % 3] = 0;
            held[pass % 3] = memory_share(held.iter().sum(), limit);
            assert!(held.iter().sum::<usize>() <= limit);
            assert!(pass > 0 || held[0] == 84 << 20);
        }
        assert!(held.iter().all(|bytes| *bytes > limit / 5), "{held:?}");
    }
}
