//! Compaction on a simulated disk and clock.

mod fairness;

use std::sync::atomic::Ordering::Relaxed;

use rand::{RngExt, SeedableRng};
use sq_config::TopicOverrides;
use sq_protocol::batch::{self, BatchBuilder};
use sq_sim::{Effect, Errno, Fault, FileSystem, InMemoryFileSystem, PathPattern, VirtualClock};

use super::*;
use crate::testing::{
    DIR, TestBroker, block_on, cut_short_anywhere, disk, in_time, new_topic, pass, try_start_on,
};
use crate::topics::NewTopic;

const SECOND: Duration = Duration::from_secs(1);

/// By offset: a key, and whether the record is a tombstone. A value is its own offset.
type Records = BTreeMap<u64, (u16, bool)>;

struct Fixture {
    fs: InMemoryFileSystem,
    clock: VirtualClock,
    broker: TestBroker,
    written: Records,
}

/// The key map holds 51 keys, and the broker syncs by interval.
async fn start(fs: &InMemoryFileSystem, clock: &VirtualClock, seed: u64) -> TestBroker {
    let text = "reserve_bytes = 0\nsync_interval_ms = 600000\n\
        [compaction]\ncheck_interval_ms = 1000\nmemory_bytes = 1024\nbytes_per_second = 0";
    let mut settings = Settings::from_toml(text).unwrap();
    (settings.data_dir, settings.inline_decoding) = (DIR.into(), true);
    try_start_on(fs, seed, Arc::new(clock.clone()), settings)
        .await
        .unwrap()
}

impl Fixture {
    async fn new(seed: u64, settings: &[(&str, &str)]) -> Self {
        let (fs, clock) = (disk(seed).await, VirtualClock::new());
        let broker = start(&fs, &clock, 0).await;
        let base = [
            ("cleanup.policy", "compact"),
            ("segment.bytes", "2048"),
            ("min.cleanable.dirty.ratio", "0"),
        ];
        let pairs = base
            .iter()
            .chain(settings)
            .map(|(name, value)| (*name, Some(*value)));
        let overrides = TopicOverrides::from_pairs(pairs).unwrap();
        broker
            .topics
            .create(NewTopic {
                overrides,
                ..new_topic("t")
            })
            .await
            .unwrap();
        Self {
            fs,
            clock,
            broker,
            written: Records::new(),
        }
    }

    fn partition(&self) -> Partition {
        self.broker
            .topics
            .current()
            .by_name("t")
            .unwrap()
            .partitions()[0]
            .clone()
    }

    async fn append(&mut self, records: impl IntoIterator<Item = (u16, bool)>, padding: usize) {
        let mut builder = BatchBuilder::new();
        for (key, is_tombstone) in records {
            let offset = self.written.len() as u64;
            let value = [&offset.to_be_bytes()[..], &vec![0; padding]].concat();
            builder.push(
                0,
                Some(&key.to_be_bytes()),
                (!is_tombstone).then_some(&value),
                &[],
            );
            self.written.insert(offset, (key, is_tombstone));
        }
        in_time(&self.clock, self.partition().append(builder.finish()))
            .await
            .unwrap();
    }

    /// Appends a record that fills a segment, so that all earlier ones are sealed.
    async fn seal(&mut self) {
        let key = 10_000 + u16::try_from(self.written.len()).unwrap();
        self.append([(key, false)], 2048).await;
    }

    async fn restart(self, stop: sq_sim::Stop) -> Self {
        let Self {
            fs,
            clock,
            broker,
            written,
        } = self;
        drop(broker);
        stop.strike(&fs);
        let broker = start(&fs, &clock, clock.wall_ms()).await;
        Self {
            fs,
            clock,
            broker,
            written,
        }
    }

    /// Reads everything, and checks that each record is as it was written.
    async fn read(&self) -> Records {
        let reader = self.partition().wait_readable().await.unwrap();
        let (mut found, mut next) = (Records::new(), 0);
        while next < reader.high_watermark() {
            for stored in reader.read(next, 512).await.unwrap() {
                for record in batch::records(&stored.to_bytes(), 1 << 20)
                    .unwrap()
                    .map(Result::unwrap)
                {
                    let offset = record.offset.cast_unsigned();
                    let key = u16::from_be_bytes(record.key.unwrap()[..].try_into().unwrap());
                    assert!(
                        record
                            .value
                            .as_ref()
                            .is_none_or(|value| value[..8] == offset.to_be_bytes())
                    );
                    assert_eq!(self.written[&offset], (key, record.value.is_none()));
                    found.insert(offset, (key, record.value.is_none()));
                }
                next = stored.end_offset;
            }
        }
        found
    }

    fn backlog(&self) -> Backlog {
        self.broker
            .compaction
            .partitions
            .lock()
            .values()
            .next()
            .cloned()
            .unwrap()
    }

    fn archive(&self) -> Arc<sq_meta::Archive> {
        self.partition()
            .archive()
            .unwrap()
            .view
            .current()
            .unwrap_or_default()
    }

    fn stored_segments(&self) -> usize {
        let is_archived = |path: &str| {
            path.contains("@segments") && path.ends_with("0.wal") && !path.contains("catalog")
        };
        self.fs
            .files()
            .iter()
            .filter(|path| is_archived(&path.to_string_lossy()))
            .count()
    }
}

/// The last record of each key that is not deleted.
fn live_values(records: &Records) -> Records {
    let last: BTreeMap<_, _> = records
        .iter()
        .map(|(offset, (key, is_tombstone))| (*key, (*offset, *is_tombstone)))
        .collect();
    let live = last
        .into_iter()
        .filter(|(_, (_, is_tombstone))| !is_tombstone);
    live.map(|(key, (offset, _))| (offset, (key, false)))
        .collect()
}

#[test]
fn a_crash_at_any_step_loses_no_last_value_and_revives_no_deleted_key() {
    block_on(cut_short_anywhere(async |stop, at| {
        // Each case is slow, so a quick run samples fewer.
        let at = at * sq_sim::test_scale(4, 1);
        let mut f = Fixture::new(at, &[("delete.retention.ms", "0")]).await;
        let mut rng = StdRng::seed_from_u64(at);
        for round in 0..2 {
            pass(&f.clock, round * 2 * SECOND).await;
            for _ in 0..6 {
                let records: Vec<_> = (0..15)
                    .map(|_| (rng.random_range(0..120), rng.random_ratio(1, 4)))
                    .collect();
                f.append(records, 10).await;
            }
            f.seal().await;
        }
        f.partition().sync().await.unwrap();
        f.fs.crash_after(at);
        pass(&f.clock, 4 * SECOND).await;
        let has_crashed = f.fs.is_crashed();
        let f = f.restart(stop).await;
        assert_eq!(
            live_values(&f.read().await),
            live_values(&f.written),
            "{stop:?} at {at}"
        );
        pass(&f.clock, 10 * SECOND).await;
        assert_eq!(f.read().await, live_values(&f.written), "{stop:?} at {at}");
        assert_eq!(
            f.stored_segments(),
            f.archive().segments.len(),
            "{stop:?} at {at}"
        );
        has_crashed
    }));
}

#[test]
fn tombstones_outlast_restarts_and_merges_until_their_deadline() {
    block_on(async {
        let mut f = Fixture::new(1, &[("delete.retention.ms", "30000")]).await;
        f.append([(1, false), (1, true), (2, false)], 0).await;
        f.seal().await;
        pass(&f.clock, 10 * SECOND).await;
        let mut f = f.restart(sq_sim::Stop::Process).await;
        f.append([(2, false)], 0).await;
        f.seal().await;
        pass(&f.clock, 18 * SECOND).await;
        assert_eq!(f.read().await.into_keys().collect::<Vec<_>>(), [1, 3, 4, 5]);
        pass(&f.clock, 8 * SECOND).await;
        assert_eq!(f.read().await.into_keys().collect::<Vec<_>>(), [3, 4, 5]);
    });
}

#[test]
fn the_dirty_ratio_and_the_minimum_lag_hold_a_pass_back() {
    block_on(async {
        let mut f = Fixture::new(
            1,
            &[
                ("min.compaction.lag.ms", "20000"),
                ("min.cleanable.dirty.ratio", "0.5"),
            ],
        )
        .await;
        f.append([(1, false), (1, false)], 2000).await;
        f.append([(2, false)], 9000).await;
        f.seal().await;
        pass(&f.clock, 15 * SECOND).await;
        assert_eq!(f.read().await, f.written);
        assert!(f.backlog().bytes > 13_000);
        pass(&f.clock, 10 * SECOND).await;
        assert_eq!((f.read().await.len(), f.backlog().bytes), (3, 0));

        f.append([(1, false)], 0).await;
        f.seal().await;
        pass(&f.clock, 30 * SECOND).await;
        assert!(f.read().await.contains_key(&1) && f.backlog().bytes > 2_000);
    });
}

#[test]
fn a_missing_archive_segment_is_reported_at_start_up() {
    block_on(async {
        let logged = crate::testing::Logged::begin();
        let mut f = Fixture::new(1, &[]).await;
        f.append([(1, false), (1, false)], 100).await;
        f.seal().await;
        pass(&f.clock, 5 * SECOND).await;
        let (fs, clock, archive) = (f.fs.clone(), f.clock.clone(), f.archive());
        drop(f);
        fs.process_crash();
        let (from, to) = (format!("{DIR}/@segments"), "/elsewhere");
        fs.rename(from.as_ref(), to.as_ref()).await.unwrap();
        let _broker = start(&fs, &clock, 2).await;
        pass(&clock, SECOND).await;
        let reported = logged.lines_with("an archive segment is missing");
        assert_eq!((reported.len(), archive.segments.len()), (1, 1));
    });
}

#[test]
fn segments_that_shrink_are_merged() {
    block_on(async {
        let mut f = Fixture::new(1, &[]).await;
        for n in 0..20 {
            f.append([(n, false)], 0).await;
            f.append([(99, false)], 1500).await;
        }
        f.append([(99, false)], 0).await;
        f.seal().await;
        pass(&f.clock, 5 * SECOND).await;
        assert_eq!(f.read().await, live_values(&f.written));
        assert!(
            (1..=4).contains(&f.archive().segments.len()),
            "{:?}",
            f.archive()
        );
    });
}

#[test]
fn a_failed_or_unreadable_archive_stops_the_pass_and_is_reported() {
    block_on(async {
        let mut f = Fixture::new(1, &[("delete.retention.ms", "0")]).await;
        let in_archive = PathPattern::Contains("@segments".into());
        f.fs.inject(
            Fault::new(Effect::Fail(Errno::Io))
                .path(in_archive)
                .always(),
        );
        f.append([(1, false), (2, false), (2, false)], 100).await;
        f.seal().await;
        pass(&f.clock, 5 * SECOND).await;
        assert_eq!(f.read().await, f.written);
        assert!(f.backlog().error.is_some() && f.broker.compaction.failures.load(Relaxed) > 0);
        f.fs.clear_faults();
        pass(&f.clock, 20 * SECOND).await;
        assert_eq!((f.read().await.len(), f.backlog().error), (3, None));

        // Skipping the damaged value would let it outlive its tombstone, once it is restored.
        let id = f.archive().segments[0].sealed.segment.id.to_string();
        let is_segment = |path: &std::path::PathBuf| {
            path.to_string_lossy()
                .ends_with(&format!("{id}/0/{:020}.wal", 0))
        };
        f.fs.flip_bit(f.fs.files().into_iter().find(is_segment).unwrap(), 300, 0)
            .unwrap();
        f.append([(1, true)], 0).await;
        f.seal().await;
        pass(&f.clock, 20 * SECOND).await;
        assert!(
            f.backlog()
                .error
                .is_some_and(|error| error.contains("damaged"))
        );
        let reader = f.partition().try_readable().unwrap();
        assert!(matches!(
            reader.read(0, 1).await,
            Err(ReadError::Damaged(_))
        ));
        assert_eq!(reader.read(4, 1).await.unwrap()[0].base_offset, 4);
    });
}
