//! Tiering, backup and restore of a standalone broker, on a simulated disk and bucket.

mod mistakes;
mod policies;
mod slow_bucket;
mod take_over;

use std::ops::Range;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_config::{HostPort, Settings, TopicOverrides};
use sq_meta::Tier;
use sq_partition::{DeleteTo, PartitionReader, ReadError};
use sq_protocol::batch::{self, BatchBuilder};
use sq_remote::{Faults, MemoryBucket};
use sq_sim::{InMemoryFileSystem, Stop, SystemClock};
use sq_storage::journal::unjournaled;

use super::restore::{Restore, Restored};
use sq_storage::wal::MAX_UNSYNCED_OFFSETS;

use super::*;
use crate::broker::{Broker, BrokerEnv, StartError};
use crate::testing::{DIR, TestBroker, broker_env, new_topic};
use crate::topics::{Alteration, NewTopic};

const SETTINGS: &str = "reserve_bytes = 0
sync_interval_ms = 600000
retention_check_interval_ms = 1000
topic.retention.ms = -1
topic.segment.bytes = 2048
compaction.check_interval_ms = 1000
compaction.memory_bytes = 4096
remote.upload_interval_ms = 2000
remote.manifest_interval_ms = 2000
remote.delete_delay_ms = 5000
remote.cache_bytes = 2048";
const POWER: Stop = Stop::Power(sq_sim::Keep::Mixed);
const EVICT: (&str, &str) = ("local.retention.bytes", "0");
const COMPACT: [(&str, &str); 3] = [
    ("cleanup.policy", "compact"),
    ("min.cleanable.dirty.ratio", "0"),
    ("delete.retention.ms", "0"),
];
const DOWN: Faults = Faults {
    errors: 1.0,
    lost_replies: 0.0,
    corrupt_reads: 0.0,
    max_delay: Duration::ZERO,
};

/// By offset: the key, the timestamp, and whether it is a tombstone.
type Records = BTreeMap<u64, (u8, i64, bool)>;

async fn pass(seconds: u64) {
    SystemClock.sleep(Duration::from_secs(seconds)).await;
}

fn new_disk(seed: u64) -> InMemoryFileSystem {
    InMemoryFileSystem::with_clock(seed, Arc::new(SystemClock))
}

fn new_bucket() -> MemoryBucket {
    MemoryBucket::new(0, Arc::new(SystemClock))
}

fn overrides(settings: &[(&str, &str)]) -> TopicOverrides {
    TopicOverrides::from_pairs(settings.iter().map(|(name, value)| (*name, Some(*value)))).unwrap()
}

async fn start(
    disk: &InMemoryFileSystem,
    bucket: Option<&MemoryBucket>,
    seed: u64,
) -> Result<TestBroker, StartError> {
    start_with(disk, bucket, seed, Arc::new(SystemClock), |_| {}).await
}

async fn start_with(
    disk: &InMemoryFileSystem,
    bucket: Option<&MemoryBucket>,
    seed: u64,
    clock: Arc<dyn Clock>,
    change: impl FnOnce(&mut Settings),
) -> Result<TestBroker, StartError> {
    let mut settings = Settings::from_toml(SETTINGS).unwrap();
    crate::testing::adjust(&mut settings);
    change(&mut settings);
    (settings.data_dir, settings.inline_decoding) = (DIR.into(), true);
    let env = broker_env(disk, seed, clock);
    let bucket = bucket.map(|bucket| Arc::new(bucket.clone()) as _);
    Broker::start(
        settings,
        HostPort::new("localhost", 9092),
        BrokerEnv { bucket, ..env },
    )
    .await
}

async fn restore(
    disk: &InMemoryFileSystem,
    bucket: &MemoryBucket,
    seed: u64,
) -> anyhow::Result<Restored> {
    restore_with(disk, bucket, seed, false).await
}

async fn restore_with(
    disk: &InMemoryFileSystem,
    bucket: &MemoryBucket,
    seed: u64,
    allows_missing: bool,
) -> anyhow::Result<Restored> {
    let restore = Restore {
        fs: unjournaled(Arc::new(disk.for_this_process())),
        clock: Arc::new(SystemClock),
        bucket: Arc::new(bucket.clone()),
        cluster_id: None,
        manifest: None,
        allows_missing,
    };
    Box::pin(restore.run(DIR.as_ref(), StdRng::seed_from_u64(seed), &|_, _| {})).await
}

struct Fixture {
    disk: InMemoryFileSystem,
    bucket: MemoryBucket,
    broker: TestBroker,
    written: Records,
    rng: StdRng,
}

impl Fixture {
    async fn new(seed: u64, settings: &[(&str, &str)]) -> Self {
        Self::on(new_bucket(), seed, settings).await
    }

    async fn on(bucket: MemoryBucket, seed: u64, settings: &[(&str, &str)]) -> Self {
        let disk = new_disk(seed);
        let broker = start(&disk, Some(&bucket), seed).await.unwrap();
        let topic = NewTopic {
            overrides: overrides(settings),
            ..new_topic("t")
        };
        broker.topics.create(topic).await.unwrap();
        Self {
            disk,
            bucket,
            broker,
            written: Records::new(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    fn topic(&self) -> Arc<Topic> {
        Arc::clone(self.broker.topics.current().by_name("t").unwrap())
    }

    fn partition(&self) -> Partition {
        self.topic().partitions()[0].clone()
    }

    async fn reader(&self) -> PartitionReader {
        self.partition().wait_readable().await.unwrap()
    }

    fn tier(&self) -> Arc<Tier> {
        self.partition()
            .archive()
            .unwrap()
            .view
            .tier()
            .unwrap_or_default()
    }

    fn tiering(&self) -> &Tiering {
        self.broker.tiering.as_ref().unwrap()
    }

    async fn alter(&self, settings: &[(&str, &str)]) {
        let replace = Alteration::ReplaceConfigs(overrides(settings));
        self.broker
            .topics
            .alter(self.topic().record.id, replace, false)
            .await
            .unwrap();
    }

    /// Appends batches of two records of ten keys. A value holds its offset.
    async fn append(&mut self, batches: usize) {
        for _ in 0..batches {
            let (mut builder, mut records) = (BatchBuilder::new(), Records::new());
            for offset in (self.reader().await.high_watermark()..).take(2) {
                let (key, is_tombstone) =
                    (self.rng.random_range(0..10), self.rng.random_ratio(1, 5));
                let time_ms = offset.cast_signed() * 10 + self.rng.random_range(0..300);
                let value = offset.to_be_bytes().repeat(12);
                builder.push(
                    time_ms,
                    Some(&[key]),
                    (!is_tombstone).then_some(&value),
                    &[],
                );
                records.insert(offset, (key, time_ms, is_tombstone));
            }
            self.partition().append(builder.finish()).await.unwrap();
            self.written.extend(records);
        }
    }

    async fn restart(&mut self, stop: Stop) {
        stop.strike(&self.disk);
        let started = start(&self.disk, Some(&self.bucket), self.rng.random()).await;
        self.broker = started.unwrap();
        self.reader().await;
        let skipped = self.broker.topics.metadata().possible_losses() * MAX_UNSYNCED_OFFSETS;
        let end = self.reader().await.high_watermark() - skipped;
        self.written.retain(|offset, _| *offset < end);
    }

    /// Replaces the broker by one that is restored from the bucket as it is now.
    async fn lose_everything(&mut self) -> Restored {
        self.disk.process_crash();
        self.disk = new_disk(0);
        let restored = restore(&self.disk, &self.bucket, self.rng.random())
            .await
            .unwrap();
        self.restart(POWER).await;
        restored
    }

    async fn try_read(&self) -> Result<Records, ReadError> {
        let (reader, mut found) = (self.reader().await, Records::new());
        let mut next = reader.start_offset();
        while next < reader.high_watermark() {
            for stored in reader.read(next, 700).await? {
                for record in batch::records(&stored.to_bytes(), 1 << 20)
                    .unwrap()
                    .map(Result::unwrap)
                {
                    let offset = record.offset.cast_unsigned();
                    assert!(
                        record
                            .value
                            .as_ref()
                            .is_none_or(|value| value[..8] == offset.to_be_bytes())
                    );
                    assert_eq!(self.written[&offset].0, record.key.unwrap()[0]);
                    found.extend((offset >= next).then(|| (offset, self.written[&offset])));
                }
                next = stored.end_offset;
            }
        }
        Ok(found)
    }

    /// Checks reads and lookups against what was written from `start` on.
    async fn assert_holds(&self, start: u64) {
        let (reader, mut expected) = (self.reader().await, self.written.clone());
        let expected = expected.split_off(&start);
        assert_eq!(reader.start_offset(), start);
        assert_eq!(self.try_read().await.unwrap(), expected);
        let times = || {
            self.written
                .range(start / 2 * 2..)
                .map(|(offset, record)| (offset / 2 * 2, record.1))
        };
        let first_since = |time_ms| {
            times()
                .find(|(_, own)| *own >= time_ms)
                .map(|(base, _)| base)
        };
        let largest = times().map(|(_, time_ms)| time_ms).max().unwrap();
        // Offsets, and with them the times, jump by a million after a power cut.
        let near_records = times().step_by(17).flat_map(|(_, own)| [own, own + 1]);
        for time_ms in near_records.chain([0, largest + 1]) {
            let found = reader.find_by_timestamp(time_ms).await.unwrap();
            assert_eq!(found.map(|batch| batch.base_offset), first_since(time_ms));
        }
        let found = reader.find_max_timestamp(0).await.unwrap();
        assert_eq!(found.map(|batch| batch.base_offset), first_since(largest));
    }

    /// The keys that a consumer's table has, with their offsets.
    fn table(records: &Records) -> BTreeMap<u8, u64> {
        let last: BTreeMap<_, _> = records
            .iter()
            .map(|(offset, r)| (r.0, (*offset, r.2)))
            .collect();
        last.into_iter()
            .filter(|(_, last)| !last.1)
            .map(|(key, last)| (key, last.0))
            .collect()
    }

    fn keys(&self, part: &str) -> Vec<String> {
        let own =
            |key: &&String| key.starts_with(&self.broker.identity.cluster_id) && key.contains(part);
        self.bucket
            .with_objects(|all| all.keys().filter(own).cloned().collect())
    }

    async fn local(&self) -> Range<u64> {
        let reader = self.reader().await;
        reader.local_start_offset()..reader.high_watermark()
    }
}

#[tokio::test(start_paused = true)]
async fn reads_lookups_and_deletions_span_both_tiers() {
    let _no_undo = crate::testing::without_undo_window();
    let mut fixture = Fixture::new(1, &[EVICT]).await;
    fixture.append(60).await;
    pass(5).await;
    fixture.append(3).await;
    assert!(fixture.local().await.start > 100);
    assert!(
        fixture
            .tier()
            .objects
            .iter()
            .any(|object| object.blocks > 1)
    );
    fixture.assert_holds(0).await;
    for start in [31, 122] {
        assert_eq!(
            fixture
                .partition()
                .delete_records(DeleteTo::Offset(start))
                .await,
            Ok(start)
        );
        fixture.assert_holds(start).await;
        fixture.restart(POWER).await;
        pass(5).await;
        fixture.assert_holds(start).await;
        let below = fixture.reader().await.read(start - 2, 1).await;
        assert_eq!(below.unwrap_err(), ReadError::OutOfRange(start - 2));
    }
}

#[tokio::test(start_paused = true)]
async fn while_the_bucket_is_down_appends_go_on_and_nothing_is_deleted() {
    let _no_undo = crate::testing::without_undo_window();
    let mut fixture = Fixture::new(2, &[EVICT, ("retention.bytes", "6000")]).await;
    pass(1).await;
    fixture.bucket.set_faults(DOWN);
    fixture.append(60).await;
    pass(20).await;
    let summary = fixture.tiering().summary();
    assert!(
        summary.lag.as_secs() >= 19
            && summary.failing_partitions == 1
            && summary.is_manifest_failing
    );
    assert_eq!(fixture.local().await, 0..120);

    fixture.bucket.set_faults(Faults::default());
    pass(10).await;
    let (summary, start) = (fixture.tiering().summary(), fixture.tier().start);
    assert!(
        summary.lag.is_zero() && summary.failing_partitions == 0 && !summary.is_manifest_failing
    );
    assert!((6000..9000).contains(&summary.stored_bytes), "{summary:?}");
    assert!(start > 0 && fixture.local().await.start > start);
    fixture.assert_holds(start).await;
}

#[tokio::test(start_paused = true)]
async fn small_objects_are_merged_garbage_is_collected_and_then_writes_stop() {
    let _no_undo = crate::testing::without_undo_window();
    let mut fixture = Fixture::new(3, &[("segment.bytes", "1000000")]).await;
    let mut neighbour = Fixture::on(fixture.bucket.clone(), 4, &[EVICT]).await;
    neighbour.append(20).await;
    let foreign = format!("{}/data/notes.txt", fixture.broker.identity.cluster_id);
    fixture
        .bucket
        .with_objects(|all| all.insert(foreign.clone(), Bytes::new()));
    fixture.bucket.set_faults(Faults {
        lost_replies: 0.3,
        ..Faults::default()
    });
    for _ in 0..20 {
        fixture.append(1).await;
        pass(3).await;
    }
    fixture.bucket.set_faults(Faults::default());
    pass(45).await;
    let objects = fixture.tier().objects.len();
    assert!(objects < 8 && fixture.tier().end() == 40);
    assert_eq!(
        (
            fixture.keys("/data/").len(),
            fixture.keys("/manifests/").len()
        ),
        (objects + 1, manifests::COPIES)
    );
    let keys = fixture.keys("");
    pass(60).await;
    assert_eq!(fixture.keys(""), keys);

    fixture
        .broker
        .topics
        .delete(fixture.topic().record.id)
        .await
        .unwrap();
    pass(20).await;
    assert_eq!(fixture.keys("/data/"), [foreign]);
    neighbour.assert_holds(0).await;
}

#[tokio::test(start_paused = true)]
async fn crashes_and_faults_lose_nothing_that_was_uploaded() {
    for seed in 0..sq_sim::test_scale(3, 100) {
        let mut fixture = Fixture::new(seed, &[EVICT]).await;
        let faults = Faults {
            errors: 0.1,
            lost_replies: 0.1,
            corrupt_reads: 0.1,
            max_delay: Duration::from_millis(100),
        };
        for _ in 0..8 {
            fixture.bucket.set_faults(faults);
            fixture.append(10).await;
            SystemClock
                .sleep(Duration::from_millis(fixture.rng.random_range(0..2500)))
                .await;
            let uploaded = ..fixture.tier().end();
            let count = fixture.written.range(uploaded).count();
            fixture.restart(POWER).await;
            assert_eq!(fixture.written.range(uploaded).count(), count);
        }
        fixture.bucket.set_faults(Faults::default());
        pass(45).await;
        assert_eq!(fixture.keys("/data/").len(), fixture.tier().objects.len());
        fixture.assert_holds(0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn turning_tiering_off_deletes_records_only_on_request() {
    let off = ("remote.storage.enable", "false");
    let mut fixture = Fixture::new(6, &[]).await;
    fixture.append(20).await;
    pass(5).await;
    let uploaded = fixture.keys("/data/");
    for pause in [off, ("remote.log.copy.disable", "true")] {
        fixture.alter(&[pause]).await;
        fixture.append(1).await;
        pass(30).await;
        assert_eq!(fixture.keys("/data/"), uploaded);
        assert_eq!(fixture.tiering().summary().paused_partitions, 1);
    }

    fixture.alter(&[EVICT]).await;
    pass(5).await;
    fixture.alter(&[EVICT, off]).await;
    fixture.append(20).await;
    pass(20).await;
    assert_eq!(fixture.tier().end(), 44);
    fixture.assert_holds(0).await;
    let local = fixture.local().await;
    fixture
        .alter(&[off, ("remote.log.delete.on.disable", "true")])
        .await;
    pass(30).await;
    assert_eq!(fixture.keys("/data/"), [""; 0]);
    fixture.assert_holds(local.start).await;
}

#[tokio::test(start_paused = true)]
async fn a_broker_with_another_bucket_or_none_deletes_nothing_and_says_why() {
    let _no_undo = crate::testing::without_undo_window();
    let mut fixture = Fixture::new(7, &[EVICT]).await;
    fixture.append(20).await;
    pass(5).await;
    let (right, local) = (
        std::mem::replace(&mut fixture.bucket, new_bucket()),
        fixture.local().await,
    );
    fixture.restart(Stop::Process).await;
    fixture.append(20).await;
    pass(20).await;
    let error = fixture
        .tiering()
        .flush(0, false)
        .led
        .remove(0)
        .error
        .unwrap();
    assert!(
        error.contains("not the bucket that the cluster has been using"),
        "{error}"
    );
    assert_eq!(
        (fixture.keys("").len(), fixture.local().await.start),
        (0, local.start)
    );

    fixture.disk.process_crash();
    fixture.broker = start(&fixture.disk, None, 0).await.unwrap();
    pass(20).await;
    assert!(
        fixture
            .try_read()
            .await
            .unwrap_err()
            .to_string()
            .contains("no remote.url")
    );
    fixture.bucket = right;
    fixture.restart(Stop::Process).await;
    fixture.assert_holds(0).await;
}

#[tokio::test(start_paused = true)]
async fn an_old_copy_of_a_broker_leaves_the_bucket_alone_until_it_takes_over() {
    let mut fixture = Fixture::new(8, &[]).await;
    fixture.append(20).await;
    pass(5).await;
    let (keys, next) = (
        &fixture.tiering().remote.keys,
        fixture.broker.meta.state().backups().manifest + 9,
    );
    let later = keys.manifest(next);
    fixture
        .bucket
        .with_objects(|all| all.insert(later, Bytes::new()));
    fixture.restart(Stop::Process).await;
    pass(3).await;
    let before = fixture.keys("");
    fixture.alter(&[EVICT]).await;
    pass(5).await;
    assert_eq!(fixture.local().await, 0..40);
    fixture
        .partition()
        .delete_records(DeleteTo::End)
        .await
        .unwrap();
    fixture.append(20).await;
    pass(30).await;
    assert_eq!(fixture.keys(""), before);
    let back_up = async |takes_over| fixture.tiering().back_up(takes_over, "").await;
    assert!(
        back_up(false)
            .await
            .unwrap_err()
            .to_string()
            .contains("--take-over")
    );
    assert_eq!(back_up(true).await.unwrap().manifest, next + 1);
    pass(30).await;
    assert_eq!((fixture.tier().start, fixture.tier().end()), (40, 80));
}

#[tokio::test(start_paused = true)]
async fn a_restore_has_every_uploaded_record_and_reuses_no_epoch_or_producer_id() {
    let mut fixture = Fixture::new(9, &[EVICT]).await;
    fixture.append(40).await;
    fixture
        .partition()
        .delete_records(DeleteTo::Offset(7))
        .await
        .unwrap();
    pass(6).await;
    fixture.append(1).await;
    let (epoch, producer) = (
        fixture.partition().leader_epoch(),
        fixture.broker.producer_ids.next().await.unwrap(),
    );
    let source = fixture.keys("");
    let restored = fixture.lose_everything().await;
    assert_eq!(fixture.broker.identity.cluster_id, restored.cluster_id);
    assert_ne!(restored.cluster_id, restored.source_cluster_id);
    assert_eq!(fixture.local().await, 80..80);
    assert!(fixture.partition().leader_epoch() > epoch + 1_000_000);
    assert!(fixture.broker.producer_ids.next().await.unwrap() > producer + 1000);
    let end = fixture
        .partition()
        .end_of_epoch(epoch)
        .await
        .unwrap()
        .unwrap();
    assert_eq!((end.epoch, end.offset), (epoch, 80));
    fixture.append(20).await;
    pass(30).await;
    fixture.assert_holds(7).await;
    assert!(
        fixture
            .bucket
            .with_objects(|all| source.iter().all(|key| all.contains_key(key)))
    );
    let error = restore(&new_disk(0), &fixture.bucket, 0)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("--cluster") && error.contains(&restored.cluster_id),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_restore_starts_no_broker_and_can_be_repeated() {
    let mut fixture = Fixture::new(10, &[EVICT]).await;
    fixture.append(40).await;
    pass(6).await;
    fixture.disk.process_crash();
    let error = restore(&fixture.disk, &fixture.bucket, 0)
        .await
        .unwrap_err();
    assert!(format!("{error:#}").contains("not empty"), "{error:#}");
    fixture.disk = new_disk(0);
    fixture.bucket.set_faults(Faults {
        errors: 0.06,
        ..Faults::default()
    });
    let (mut refusals, mut seed) = (0, 0);
    while restore(&fixture.disk, &fixture.bucket, seed).await.is_err() {
        POWER.strike(&fixture.disk);
        if fixture.disk.list_dir(DIR.as_ref()).await.is_ok() {
            let error = start(&fixture.disk, None, 0).await.unwrap_err().to_string();
            assert!(error.contains("run `sq restore` again"), "{error}");
            refusals += 1;
        }
        seed += 1;
    }
    assert!(refusals > 0);
    fixture.bucket.set_faults(Faults::default());
    fixture.restart(POWER).await;
    fixture.assert_holds(0).await;
}

#[tokio::test(start_paused = true)]
async fn the_bucket_follows_compaction_and_a_restore_at_any_time_gives_the_right_table() {
    for seed in 0..sq_sim::test_scale(4, 100) {
        let mut fixture = Fixture::new(seed, &COMPACT).await;
        fixture.append(10).await;
        pass(5).await;
        fixture.bucket.set_faults(Faults {
            errors: 0.3,
            max_delay: Duration::from_millis(300),
            ..Faults::default()
        });
        for _ in 0..10 {
            fixture.append(10).await;
            SystemClock
                .sleep(Duration::from_millis(fixture.rng.random_range(0..3000)))
                .await;
        }
        fixture.bucket.set_faults(Faults::default());
        fixture.lose_everything().await;
        assert_eq!(
            Fixture::table(&fixture.try_read().await.unwrap()),
            Fixture::table(&fixture.written)
        );

        for _ in 0..3 {
            fixture.append(15).await;
            pass(8).await;
        }
        let found = fixture.try_read().await.unwrap();
        assert_eq!(Fixture::table(&found), Fixture::table(&fixture.written));
        assert!(
            found.len() < 40 && fixture.local().await.start == 0,
            "{found:?}"
        );
        assert!(fixture.tiering().summary().stored_bytes < 6000);
    }
}

#[tokio::test(start_paused = true)]
async fn an_emptied_bucket_fails_the_backup_until_the_records_are_uploaded_again() {
    let mut fixture = Fixture::new(11, &[]).await;
    fixture.append(20).await;
    pass(5).await;
    fixture.bucket.with_objects(BTreeMap::clear);
    let error = fixture.tiering().back_up(false, "").await.unwrap_err();
    assert!(error.to_string().contains("emptied"), "{error}");
    fixture.alter(&[EVICT]).await;
    pass(5).await;
    assert_eq!(fixture.local().await, 0..40);
    fixture.tiering().back_up(true, "").await.unwrap();
    pass(5).await;
    assert!(fixture.local().await.start > 0);
    fixture.lose_everything().await;
    fixture.assert_holds(0).await;

    fixture.bucket.with_objects(BTreeMap::clear);
    for (takes_over, reason) in [(false, "emptied"), (true, "lacks objects of t/0")] {
        let error = fixture.tiering().back_up(takes_over, "").await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_passes_a_missing_object_only_on_request_and_compaction_goes_on() {
    let mut fixture = Fixture::new(12, &[]).await;
    fixture.append(40).await;
    pass(6).await;
    let (lost, key) = (
        fixture.tier().objects[1].clone(),
        fixture.keys("/data/").remove(1),
    );
    fixture.disk.process_crash();
    fixture.bucket.with_objects(|all| all.remove(&key));
    fixture.disk = new_disk(0);
    let error = restore(&fixture.disk, &fixture.bucket, 0)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains(&key) && error.contains("--allow-missing"),
        "{error}"
    );
    let restored = restore_with(&fixture.disk, &fixture.bucket, 1, true)
        .await
        .unwrap();
    assert_eq!(restored.missing_objects, [key]);
    fixture.restart(POWER).await;
    fixture
        .written
        .retain(|offset, _| !(lost.base..lost.end).contains(offset));
    assert_eq!(fixture.try_read().await.unwrap(), fixture.written);
    let no_window = [("undo.window.ms", "0")];
    fixture.alter(&[&COMPACT[..], &no_window].concat()).await;
    pass(10).await;
    let found = fixture.try_read().await.unwrap();
    assert!(found.len() <= 10 && Fixture::table(&found) == Fixture::table(&fixture.written));
}

#[tokio::test(start_paused = true)]
async fn retention_expires_the_old_keys_of_a_compacted_topic() {
    let settings = [
        ("cleanup.policy", "compact,delete"),
        ("min.cleanable.dirty.ratio", "0"),
        ("segment.bytes", "20000"),
        ("retention.ms", "10000"),
    ];
    let fixture = Fixture::new(13, &settings).await;
    // The wall clock stands still in virtual time, so the records carry their age.
    for key in 0..20_u8 {
        let (mut builder, age_ms) = (
            BatchBuilder::new(),
            if key < 10 { 3_600_000 } else { -3_600_000 },
        );
        builder.push(
            SystemClock.wall_ms().cast_signed() - age_ms,
            Some(&[key]),
            Some(b"v"),
            &[],
        );
        fixture.partition().append(builder.finish()).await.unwrap();
    }
    pass(2).await;
    fixture
        .partition()
        .append(crate::testing::batch(None, 1, 20_000))
        .await
        .unwrap();
    pass(10).await;
    assert_eq!(fixture.reader().await.start_offset(), 10);
}
