//! Expires producer and transaction state, and keeps it within the node-wide memory limit.

use std::sync::{Arc, Weak};
use std::time::Duration;

use sq_partition::Partition;
use sq_sim::Clock;
use sq_util::log_throttle::LogThrottle;

use crate::topics::{TopicMap, Topics};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An ended transaction is remembered for at least this long, against its late requests.
const MIN_TRANSACTION_MEMORY_MS: u64 = 900_000;

/// Estimated memory of one producer on one partition, including map and allocator overhead.
const ENTRY_BYTES: usize = 320;

/// The same for what a partition remembers of a producer's transactions.
const TRANSACTIONAL_BYTES: usize = 128;

/// Transactional producers get half of the limit, but at least this much, so that a low limit does
/// not stop transactions.
const MIN_TRANSACTIONAL_SHARE_BYTES: usize = 16 << 20;

/// At up to 100 bytes each, this many producers fit the 256 MiB limit of a state snapshot.
const MAX_PER_PARTITION: usize = 2_500_000;

/// The most producers of one partition, given `limits.producer_state_bytes`.
pub(crate) fn max_per_partition(limit_bytes: usize) -> usize {
    (limit_bytes / ENTRY_BYTES).min(MAX_PER_PARTITION)
}

/// The estimated memory of all producers on all partitions.
pub(crate) fn used_bytes(topics: &TopicMap) -> usize {
    let partitions = topics.all().flat_map(|topic| topic.partitions());
    let sizes = partitions.filter_map(|partition| {
        partition.with_state(|state, _| {
            let transactional = state.transactions.producers().len();
            state.producers.len() * ENTRY_BYTES + transactional * TRANSACTIONAL_BYTES
        })
    });
    sizes.sum()
}

pub(super) async fn run(
    topics: Weak<Topics>,
    clock: Arc<dyn Clock>,
    limit_bytes: usize,
    ceiling_bytes: usize,
    max_transaction_ms: u64,
) {
    let (throttle, mut evicted, mut last) = (LogThrottle::default(), 0, None);
    let crowding = LogThrottle::default();
    loop {
        clock.sleep(CHECK_INTERVAL).await;
        let Some((current, now_ms)) = topics
            .upgrade()
            .map(|topics| (topics.current(), topics.expiry_clock().earliest_ms()))
        else {
            return;
        };
        let mut loaded_bytes = 0;
        let mut expire = |partition: &Partition| {
            // Until then a replay may add more.
            let is_loaded = ceiling_bytes > limit_bytes && partition.try_readable().is_ok();
            partition.with_state(|state, live_start| {
                let (table, transactions) = (&mut state.producers, &mut state.transactions);
                transactions.prune_below(live_start);
                let idle_ms = max_transaction_ms.max(MIN_TRANSACTION_MEMORY_MS);
                transactions.expire(now_ms, idle_ms, |id| table.contains(id));
                table.expire(now_ms);
                table.shrink();
                let transactional = transactions.producers().len();
                let bytes = table.len() * ENTRY_BYTES + transactional * TRANSACTIONAL_BYTES;
                loaded_bytes += if is_loaded {
                    table.loaded_bytes(bytes)
                } else {
                    bytes
                };
                (table.len(), transactional)
            })
        };
        let partitions = current.all().flat_map(|topic| topic.partitions());
        let (partitions, sizes): (Vec<_>, Vec<_>) = partitions
            .map(|partition| (partition, expire(partition).unwrap_or_default()))
            .unzip();
        let limit_bytes = sq_config::raised_limit(limit_bytes, ceiling_bytes, loaded_bytes);
        let (cap, transactional_cap) = caps(&sizes, limit_bytes);
        for (partition, (size, transactional)) in partitions.into_iter().zip(sizes) {
            let is_crowded = transactional >= transactional_cap;
            partition.set_crowded(is_crowded);
            if is_crowded && transactional > 0 && crowding.should_log(clock.now()).is_some() {
                tracing::warn!(id = %partition.id(), producers = transactional, limit_bytes,
                    "new transactional producers wait until older ones expire; \
                     raise limits.producer_state_bytes or reuse transactional ids");
            }
            if size == 0 {
                continue;
            }
            partition.with_state(|state, _| {
                let table = &mut state.producers;
                table.evict_to(cap, |id| state.transactions.has_open(id));
                if let count @ 1.. = table.take_evicted() {
                    evicted += count;
                    last = Some(partition.id().clone());
                }
            });
        }
        if let Some(id) = last.take_if(|_| throttle.should_log(clock.now()).is_some()) {
            tracing::warn!(evicted, last_partition = %id, limit_bytes,
                "evicted idempotent producers, whose retries may now be stored twice; \
                 raise limits.producer_state_bytes or reuse producer instances");
            evicted = 0;
        }
    }
}

/// Given each partition's idempotent and transactional producers: how many of the former it may keep,
/// and with how many of the latter it takes no more.
fn caps(sizes: &[(usize, usize)], limit_bytes: usize) -> (usize, usize) {
    let (mut idempotent, mut transactional): (Vec<_>, Vec<_>) = sizes.iter().copied().unzip();
    idempotent.retain(|size| *size > 0);
    transactional.retain(|size| *size > 0);
    let used = transactional.iter().sum::<usize>() * TRANSACTIONAL_BYTES;
    let rest = limit_bytes - used.min(limit_bytes / 2);
    let share = (limit_bytes / 2).max(MIN_TRANSACTIONAL_SHARE_BYTES);
    // The large tables do not shrink while the small ones catch up.
    let transactional_cap = if used / 2 >= share {
        0
    } else {
        fair_cap(transactional, share / TRANSACTIONAL_BYTES)
    };
    (fair_cap(idempotent, rest / ENTRY_BYTES), transactional_cap)
}

/// The largest per-partition size that keeps the total within `budget`. Only the largest tables
/// shrink, so producer churn on one partition does not evict the producers of another.
fn fair_cap(mut sizes: Vec<usize>, mut budget: usize) -> usize {
    sizes.sort_unstable();
    for (index, size) in sizes.iter().enumerate() {
        let share = budget / (sizes.len() - index);
        if *size > share {
            return share.max(1);
        }
        budget -= size;
    }
    usize::MAX
}

#[cfg(test)]
mod tests {
    use sq_partition::NewBatch;
    use sq_protocol::batch::BatchHeader;
    use sq_sim::VirtualClock;

    use super::*;
    use crate::testing::{self, Logged, batch, block_on, disk, new_topic, pass};
    use crate::topics::NewTopic;

    /// Sends the first batch of each producer and returns the last offset.
    async fn send(partition: &Partition, ids: std::ops::Range<i64>) -> u64 {
        let mut last = None;
        for id in ids {
            let bytes = batch(Some((id, 0, 0)), 1, 1);
            let header = BatchHeader::parse(&bytes).unwrap();
            last = partition.submit(NewBatch::new(bytes, &header)).await.ok();
        }
        last.unwrap().committed().await.unwrap().base_offset
    }

    #[test]
    fn transactional_producers_share_the_node_limit() {
        const ANY: usize = usize::MAX;
        // Room for a million idempotent producers, or half of them and 1,250,000 transactional ones.
        let caps = |sizes: &[_]| caps(sizes, 1_000_000 * ENTRY_BYTES);
        assert_eq!(caps(&[(1_000_000, 0)]), (ANY, ANY));
        assert_eq!(caps(&[(1_000_000, 250_000)]), (900_000, ANY));
        assert_eq!(caps(&[(600_000, 1_300_000), (0, 10)]), (500_000, 1_249_990));
        assert_eq!(caps(&[(0, 1_250_000), (0, 1_250_000)]), (ANY, 0));
        assert_eq!(super::caps(&[(1, 10_000)], 1024), (ANY, ANY));
    }

    #[test]
    fn producers_outlive_clock_jumps() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let broker = testing::broker(&fs, &clock, |_| {}).await;
            let topic = broker.topics.create(new_topic("t")).await.unwrap();
            let (partition, now_ms) = (topic.partition(0).unwrap(), clock.wall_ms());
            clock.set_wall_ms(now_ms / 2);
            assert_eq!(send(partition, 0..2).await, 1);
            for wall_ms in [now_ms, now_ms * 2] {
                clock.set_wall_ms(wall_ms);
                pass(&clock, Duration::from_secs(3)).await;
                assert_eq!(send(partition, 0..1).await, 0);
            }
            clock.advance(Duration::from_hours(48));
            assert_eq!(send(partition, 0..1).await, 2);
        });
    }

    #[test]
    fn a_large_table_deduplicates_and_survives_in_a_snapshot() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let broker = testing::broker(&fs, &clock, |_| {}).await;
            let topic = broker.topics.create(new_topic("t")).await.unwrap();
            let partition = topic.partition(0).unwrap();
            assert_eq!(send(partition, 0..20_000).await, 19_999);
            assert_eq!(send(partition, 0..1).await, 0);
            // With the segments gone, only a snapshot can restore the table.
            partition
                .delete_records(sq_partition::DeleteTo::End)
                .await
                .unwrap();
            pass(&clock, Duration::from_mins(6)).await;
            assert!(partition.reader_now().unwrap().segments().is_empty());
            broker.close().await;
            drop((topic, broker));
            fs.process_crash();
            let broker = testing::broker(&fs, &clock, |_| {}).await;
            let current = broker.topics.current();
            let partition = current.by_name("t").unwrap().partition(0).unwrap();
            assert_eq!(send(partition, 0..1).await, 0);
            assert_eq!(send(partition, 0..20_001).await, 20_000);
        });
    }

    #[test]
    fn the_node_limit_evicts_from_the_largest_tables_and_logs_it() {
        block_on(async {
            let logged = Logged::begin();
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let broker = testing::broker(&fs, &clock, |_| {}).await;
            let topic = NewTopic {
                partitions: 3,
                ..new_topic("t")
            };
            let topic = broker.topics.create(topic).await.unwrap();
            for (partition, producers) in topic.partitions().iter().zip([4, 60, 90]) {
                send(partition, 0..producers).await;
            }
            tokio::spawn(run(
                Arc::downgrade(&broker.topics),
                Arc::new(clock.clone()),
                100 * ENTRY_BYTES,
                0,
                0,
            ));
            pass(&clock, Duration::from_secs(3)).await;
            let sizes = topic
                .partitions()
                .iter()
                .filter_map(|p| p.with_producers(|table| table.len()));
            assert_eq!(sizes.collect::<Vec<_>>(), [4, 48, 48]);
            assert_eq!(send(topic.partition(2).unwrap(), 42..43).await, 42);
            assert_eq!(logged.lines_with("evicted=54").len(), 1);
            // As for a producer with an open transaction.
            topic.partition(0).unwrap().with_producers(|table| {
                table.evict_to(0, |id| id == 1);
                assert!(table.len() == 1 && table.contains(1));
            });
        });
    }
}
