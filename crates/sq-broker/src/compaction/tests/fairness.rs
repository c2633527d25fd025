//! Partitions that compete for a low rate.

use super::*;
use crate::testing::Logged;

const RATE: u64 = 20_000;
const STEP: Duration = Duration::from_millis(50);

struct Busy {
    clock: VirtualClock,
    broker: TestBroker,
}

impl Busy {
    async fn start() -> Self {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let text = format!(
            "reserve_bytes = 0\n[compaction]\ncheck_interval_ms = 1000\nbytes_per_second = {RATE}"
        );
        let mut settings = Settings::from_toml(&text).unwrap();
        (settings.data_dir, settings.inline_decoding) = (DIR.into(), true);
        let broker = try_start_on(&fs, 0, Arc::new(clock.clone()), settings).await;
        let broker = broker.unwrap();
        Self { clock, broker }
    }

    /// Creates a topic whose partitions each have two values of one key, and an active segment if
    /// `max_lag_ms` is not set.
    async fn fill(&self, name: &str, partitions: u32, bytes: usize, max_lag_ms: Option<&str>) {
        let mut pairs = vec![("cleanup.policy", Some("compact"))];
        pairs.push(match max_lag_ms {
            Some(_) => ("max.compaction.lag.ms", max_lag_ms),
            None => ("segment.bytes", Some("2048")),
        });
        let topic = NewTopic {
            partitions,
            overrides: TopicOverrides::from_pairs(pairs).unwrap(),
            ..new_topic(name)
        };
        let topic = self.broker.topics.create(topic).await.unwrap();
        let sizes = [bytes, 1].into_iter();
        let sizes = sizes.chain(max_lag_ms.is_none().then_some(2048));
        for size in sizes {
            for partition in topic.partitions() {
                let mut builder = BatchBuilder::new();
                builder.push(0, Some(b"key"), Some(&vec![0; size]), &[]);
                let appended = partition.append(builder.finish());
                in_time(&self.clock, appended).await.unwrap();
            }
        }
    }

    fn is_compacted(&self, name: &str) -> bool {
        let current = self.broker.topics.current();
        let mut partitions = current.by_name(name).unwrap().partitions().iter();
        partitions.all(|partition| {
            let archive = partition.archive().unwrap().view.current();
            archive.is_some_and(|archive| archive.cleaned >= 2)
        })
    }

    /// Returns the seconds that pass until `is_done`.
    async fn until(&self, is_done: impl Fn() -> bool) -> u64 {
        let began = self.clock.elapsed();
        while !is_done() {
            assert!(self.clock.elapsed() < Duration::from_mins(2));
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
            self.clock.advance(STEP);
        }
        self.clock.elapsed().saturating_sub(began).as_secs()
    }

    fn moved_bytes(&self) -> u64 {
        let status = &self.broker.compaction;
        status.read_bytes.load(Relaxed) + status.written_bytes.load(Relaxed)
    }

    fn backlog(&self) -> Backlog {
        let partitions = self.broker.compaction.partitions.lock();
        partitions.values().next().cloned().unwrap_or_default()
    }
}

#[test]
fn a_small_partition_does_not_wait_for_busy_ones() {
    // One long pass, many shorter ones, and one that has a maximum lag too.
    let cases = [
        (1, 200_000, None),
        (10, 20_000, None),
        (1, 200_000, Some("1000")),
    ];
    for (partitions, bytes, max_lag_ms) in cases {
        block_on(async {
            let f = Busy::start().await;
            f.fill("busy", partitions, bytes, max_lag_ms).await;
            f.until(|| f.moved_bytes() > 0).await;
            f.fill("private", 1, 10, Some("2000")).await;
            f.fill("small", 1, 10, None).await;
            let both = || f.is_compacted("private") && f.is_compacted("small");
            assert!(f.until(both).await <= 5);
            assert!(!f.is_compacted("busy"));

            f.until(|| f.is_compacted("busy")).await;
            let seconds = f.clock.elapsed().as_secs();
            assert!(f.moved_bytes() > 400_000 && f.moved_bytes() <= RATE * seconds);
            assert!(seconds < 2 * f.moved_bytes() / RATE, "{seconds}");
        });
    }
}

#[test]
fn an_overdue_partition_is_reported_once_until_it_is_compacted() {
    block_on(async {
        let (logged, f) = (Logged::begin(), Busy::start().await);
        f.fill("late", 1, 300_000, Some("2000")).await;
        assert!((12..=14).contains(&f.until(|| f.backlog().overdue.is_some()).await));
        f.until(|| f.backlog().delay >= 25 * SECOND).await;
        f.until(|| f.backlog().delay.is_zero()).await;
        assert!(f.is_compacted("late") && f.backlog().overdue.is_none());
        let warnings = logged.lines_with("compaction is overdue");
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].contains("late") && warnings[0].contains("bytes_per_second"));
    });
}
