//! Damage in the live log, the archive and the bucket, standalone and in a cluster.

use std::ops::{Range, RangeInclusive};

use sq_partition::{PartitionReader, ReadError};
use sq_protocol::admin::damage::{DamageCommand, DamageReport, SkipDamage};
use sq_protocol::batch::{self, BatchBuilder};
use sq_remote::{Faults, MemoryBucket};
use sq_sim::{FileSystem, Instant};

use super::*;
use crate::topics::Alteration;

type Config = &'static [(&'static str, &'static str)];

const SMALL: (&str, &str) = ("segment.bytes", "2048");
const PLAIN: Config = &[];
const COMPACT: Config = &[
    ("cleanup.policy", "compact"),
    ("min.cleanable.dirty.ratio", "0"),
    ("delete.retention.ms", "0"),
];
/// Without it, a topic that becomes compacted waits for the window.
const NO_WINDOW: (&str, &str) = ("undo.window.ms", "0");
const DOWN: Faults = Faults {
    errors: 1.0,
    lost_replies: 0.0,
    corrupt_reads: 0.0,
    max_delay: Duration::ZERO,
};
const SETTINGS: &str = "retention_check_interval_ms = 500
remote.upload_interval_ms = 1000
remote.cache_bytes = 2048";

/// Its wall time follows the virtual time, so that tombstones expire.
#[derive(Debug)]
pub(super) struct PausedClock(pub(super) Instant);

#[async_trait::async_trait]
impl Clock for PausedClock {
    fn now(&self) -> Instant {
        SystemClock.now()
    }

    fn wall_ms(&self) -> u64 {
        1_800_000_000_000 + u64::try_from((self.now() - self.0).as_millis()).unwrap()
    }

    async fn sleep(&self, duration: Duration) {
        SystemClock.sleep(duration).await;
    }
}

/// The number of brokers and the topic's settings. A quick run takes the first two.
fn setups() -> impl Iterator<Item = (u32, Config)> {
    let all = [(1, COMPACT), (2, PLAIN), (1, PLAIN), (2, COMPACT)];
    all.into_iter().take(sq_sim::test_scale(2, 4))
}

/// A quick run is standalone.
fn sizes() -> RangeInclusive<u32> {
    1..=sq_sim::test_scale(1, 2)
}

/// Partition 0 of topic `t`. A record's timestamp and value tell its offset.
struct Stores {
    cluster: Cluster,
    /// The offsets of the values that a consumer's table should have, by key.
    table: BTreeMap<u64, u64>,
    commands: u64,
}

fn tag(offset: u64) -> String {
    format!("value-{offset:05}")
}

fn position(bytes: &[u8], offset: u64) -> Option<usize> {
    let tag = tag(offset);
    bytes
        .windows(tag.len())
        .position(|part| part == tag.as_bytes())
}

impl Stores {
    async fn new(brokers: u32, has_bucket: bool, config: Config) -> Self {
        let mut cluster = Cluster {
            settings: if has_bucket { SETTINGS } else { "" },
            bucket: has_bucket.then(|| MemoryBucket::new(0, Arc::new(SystemClock))),
            is_standalone: brokers == 1,
            clock: Some(Arc::new(PausedClock(SystemClock.now()))),
            ..Cluster::default()
        };
        for id in 1..=brokers {
            cluster.boot(&[id]).await;
        }
        let pause = AdminCommand::PauseBalancing { paused: true };
        assert_eq!(cluster.admin::<()>(&pause).await.is_ok(), brokers > 1);
        cluster.create(1, 1, &[&[SMALL], config].concat()).await;
        Self {
            cluster,
            table: BTreeMap::new(),
            commands: 0,
        }
    }

    fn leader(&self) -> u32 {
        let leads = |id: &u32| self.cluster.partition(*id, 0).try_readable().is_ok();
        self.cluster.brokers.keys().copied().find(leads).unwrap()
    }

    fn reader(&self) -> PartitionReader {
        self.cluster
            .partition(self.leader(), 0)
            .try_readable()
            .unwrap()
    }

    async fn alter(&self, config: &[(&str, &str)]) {
        let topics = &self.cluster.brokers[&self.leader()].topics;
        let pairs = [&SMALL, &NO_WINDOW]
            .into_iter()
            .chain(config)
            .map(|(k, v)| (*k, Some(*v)));
        let change = Alteration::ReplaceConfigs(TopicOverrides::from_pairs(pairs).unwrap());
        let id = topics.current().by_name("t").unwrap().record.id;
        topics.alter(id, change, false).await.unwrap();
    }

    async fn put(&mut self, keys: Range<u64>, is_tombstone: bool) {
        for key in keys {
            let (offset, mut builder) = (self.reader().high_watermark(), BatchBuilder::new());
            let value = format!("{}{}", tag(offset), "x".repeat(200));
            let value = (!is_tombstone).then_some(value.as_bytes());
            builder.push(offset.cast_signed(), Some(&key.to_be_bytes()), value, &[]);
            self.cluster
                .append(self.leader(), 0, builder.finish())
                .await;
            self.table.remove(&key);
            self.table.extend(value.map(|_| (key, offset)));
        }
    }

    /// Flips a bit of the record on `brokers`, or on all.
    fn damage(&self, offset: u64, brokers: &[u32]) {
        let mut count = 0;
        for (id, disk) in &self.cluster.disks {
            for path in disk.files() {
                if let Some(at) = position(&disk.read_file(&path).unwrap(), offset)
                    && (brokers.is_empty() || brokers.contains(id))
                {
                    disk.flip_bit(path, at as u64, 0).unwrap();
                    count += 1;
                }
            }
        }
        assert!(count > 0);
    }

    fn damage_object(&self, offset: u64) {
        self.cluster.bucket.as_ref().unwrap().with_objects(|all| {
            for object in all.values_mut() {
                if let Some(at) = position(object, offset) {
                    *object = [&object[..at], b"?", &object[at + 1..]].concat().into();
                }
            }
        });
    }

    /// Removes every replica of the archive segment that holds `offset`, and returns its offsets.
    async fn lose_segment(&mut self, offset: u64) -> Range<u64> {
        let sealed = self.reader().view().archive().from(offset)[0]
            .sealed
            .clone();
        let ids: Vec<_> = self.cluster.brokers.keys().copied().collect();
        self.cluster.kill(&ids).await;
        for disk in self.cluster.disks.values() {
            for path in disk.files() {
                let name = path.to_string_lossy();
                if name.contains(&sealed.segment.id.to_string()) && name.ends_with("0.wal") {
                    disk.remove_file(&path).await.unwrap();
                }
            }
        }
        self.cluster.boot(&ids).await;
        pass(5).await;
        sealed.base..sealed.end
    }

    /// The table that a consumer builds, and the number of tombstones that it sees.
    async fn consume(&self) -> Result<(BTreeMap<u64, u64>, usize), ReadError> {
        let (reader, mut table, mut tombstones) = (self.reader(), BTreeMap::new(), 0);
        let mut next = reader.start_offset();
        while next < reader.high_watermark() {
            for stored in reader.read(next, 1000).await? {
                for record in batch::records(&stored.to_bytes(), 1 << 20).unwrap() {
                    let record = record.unwrap();
                    let key = u64::from_be_bytes(record.key.unwrap()[..].try_into().unwrap());
                    tombstones += usize::from(record.value.is_none());
                    table.remove(&key);
                    table.extend(record.value.map(|_| (key, record.offset.cast_unsigned())));
                }
                next = stored.end_offset;
            }
        }
        Ok((table, tombstones))
    }

    /// Checks reads, and that a lookup by time finds each value.
    async fn assert_complete(&self) {
        let reader = self.reader();
        for offset in self.table.values() {
            let found = reader
                .find_by_timestamp(offset.cast_signed())
                .await
                .unwrap();
            assert_eq!(found.map(|batch| batch.base_offset), Some(*offset));
        }
        let last = reader.find_max_timestamp(0).await.unwrap();
        assert_eq!(
            last.map(|batch| batch.base_offset),
            self.table.values().copied().max()
        );
        assert_eq!(self.consume().await.unwrap().0, self.table);
    }

    fn failure(&self) -> Option<String> {
        let all = self.cluster.brokers[&self.leader()]
            .compaction
            .partitions
            .lock();
        all.values().find_map(|backlog| backlog.error.clone())
    }

    async fn ask(&self, dry_run: bool) -> Result<DamageReport, String> {
        let command = AdminCommand::Damage(DamageCommand::Skip(SkipDamage {
            id: self.commands,
            topic: "t".into(),
            partition: 0,
            offsets: 0..u64::MAX,
            dry_run,
            drops_in_doubt: false,
        }));
        let broker = &self.cluster.brokers[&self.leader()];
        let response = cluster_admin::handle(
            broker,
            &sq_security::Principal::anonymous(),
            &ClusterAdminRequest::of(&command),
        )
        .await;
        response.result().map_err(|error| error.to_string())
    }

    /// Runs the command, and returns the start and end of each damaged range.
    async fn skip_damage(&mut self, dry_run: bool) -> Result<Vec<(u64, u64)>, String> {
        self.commands += 1;
        loop {
            let report = self.ask(dry_run).await?;
            if report.is_done {
                let is_kept = |at: &u64| dry_run || !report.damaged.iter().any(|d| d.contains(at));
                self.table.retain(|_, offset| is_kept(offset));
                return Ok(report.damaged.iter().map(|d| (d.start, d.end)).collect());
            }
            pass(1).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_bucket_serves_reads_and_lookups_for_damaged_files() {
    for (brokers, config) in setups() {
        let mut stores = Stores::new(brokers, true, config).await;
        stores.put(0..30, false).await;
        pass(5).await;
        for offset in [0, 9, 29] {
            stores.damage(offset, &[]);
        }
        stores.assert_complete().await;
        assert_eq!(stores.skip_damage(false).await, Ok(vec![]));
        // The archive is repaired, and needs the bucket no more.
        pass(5).await;
        // This takes the place of offset 0 in the cache.
        stores.reader().read(9, 1).await.unwrap();
        stores.cluster.bucket.as_ref().unwrap().set_faults(DOWN);
        let read = stores.reader().read(0, 1).await;
        assert_eq!(read.is_ok(), config == COMPACT, "{read:?}");
        assert!(!read.is_err_and(|error| error.is_damage()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_log_opens_without_a_lost_segment_only_if_the_bucket_has_it() {
    let _direct = crate::testing::without_forced_journal();
    for (lost, is_uploaded) in [(0, true), (10, true), (35, false)] {
        let mut stores = Stores::new(1, true, PLAIN).await;
        stores.put(0..30, false).await;
        pass(5).await;
        let bucket = stores.cluster.bucket.clone().unwrap();
        bucket.set_faults(DOWN);
        stores.put(30..50, false).await;
        // The manifest follows the rolls in the background.
        pass(2).await;
        stores.cluster.kill(&[1]).await;
        bucket.set_faults(Faults::default());
        let disk = &stores.cluster.disks[&1];
        for path in disk.files() {
            if position(&disk.read_file(&path).unwrap(), lost).is_some() {
                disk.remove_file(&path).await.unwrap();
            }
        }
        stores.cluster.boot(&[1]).await;
        assert_eq!(
            stores.cluster.partition(1, 0).try_readable().is_ok(),
            is_uploaded
        );
        if is_uploaded {
            stores.assert_complete().await;
            stores.alter(COMPACT).await;
            pass(5).await;
            assert!(stores.reader().view().archive().cleaned > 30);
            stores.assert_complete().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_bucket_fills_the_gap_of_a_recovery() {
    let mut stores = Stores::new(3, true, &[("replication.factor", "1")]).await;
    stores.cluster.transfer(0, 3).await;
    stores.put(0..3, false).await;
    pass(3).await;
    stores.cluster.kill(&[3]).await;
    let (topic, partition, dry_run) = ("t".to_owned(), 0, false);
    let remove = AdminCommand::Decommission {
        broker: 3,
        force: true,
    };
    stores.cluster.admin::<()>(&remove).await.unwrap();
    let recover = AdminCommand::Recover {
        topic,
        partition,
        dry_run,
    };
    stores
        .cluster
        .admin::<serde::de::IgnoredAny>(&recover)
        .await
        .unwrap();
    pass(2).await;
    stores.put(3..20, false).await;
    stores.assert_complete().await;
    stores.alter(COMPACT).await;
    pass(10).await;
    let view = stores.reader().view();
    assert!(view.archive().cleaned > 3 && view.copy(0, None).unwrap().is_exact);
    stores.assert_complete().await;
    let uploaded = stores.reader().read_uploaded(&(0..3), 1).await.unwrap();
    assert!(position(&uploaded[0].to_bytes(), 0).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_pass_reads_a_lost_segment_from_the_bucket() {
    for brokers in sizes() {
        let mut stores = Stores::new(brokers, true, COMPACT).await;
        stores.put(0..40, false).await;
        pass(10).await;
        let view = stores.reader().view();
        let begins_object = |at| view.tier().from(at)[0].base == at;
        let mut bases = view.archive().segments.iter().map(|s| s.sealed.base);
        let lost = stores
            .lose_segment(bases.find(|at| !begins_object(*at)).unwrap())
            .await;
        stores.put(0..10, false).await;
        stores.put(50..60, false).await;
        pass(10).await;
        let status = &stores.cluster.brokers[&stores.leader()].compaction;
        assert_eq!(
            status.failures.load(std::sync::atomic::Ordering::Relaxed),
            0,
            "{lost:?}"
        );
        assert!(stores.reader().view().archive().cleaned > 50);
        stores.assert_complete().await;
    }
}

/// Keys 0 to 4 are deleted, and only the bucket still has their values and tombstones.
async fn with_outdated_objects(brokers: u32) -> Stores {
    let mut stores = Stores::new(brokers, true, &[]).await;
    stores.put(0..20, false).await;
    stores.put(0..5, true).await;
    stores.put(20..40, false).await;
    pass(5).await;
    stores
        .alter(&[COMPACT, &[("remote.log.copy.disable", "true")]].concat())
        .await;
    pass(10).await;
    assert_eq!(stores.consume().await, Ok((stores.table.clone(), 0)));
    assert!(!stores.reader().view().copy(0, None).unwrap().is_exact);
    stores
}

#[tokio::test(start_paused = true)]
async fn an_outdated_object_brings_back_no_deleted_value() {
    for brokers in sizes() {
        let mut stores = with_outdated_objects(brokers).await;
        stores.lose_segment(0).await;
        assert_eq!(stores.consume().await, Ok((stores.table.clone(), 0)));
        stores.assert_complete().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_outdated_object_is_no_copy_if_its_tombstones_may_be_damaged() {
    let mut stores = with_outdated_objects(1).await;
    stores.damage_object(19);
    stores.damage(5, &[]);
    assert!(stores.consume().await.is_err());
    let failure = stores.failure().unwrap();
    assert!(
        failure.contains("`sq topic skip-damage t --partition 0`"),
        "{failure}"
    );
    assert_eq!(stores.skip_damage(false).await, Ok(vec![(0, 6)]));
    stores.assert_complete().await;
}

#[tokio::test(start_paused = true)]
async fn exactly_the_damaged_offsets_are_given_up() {
    let _direct = crate::testing::without_forced_journal();
    for (brokers, config) in setups() {
        let mut stores = Stores::new(brokers, false, config).await;
        stores.put(0..30, false).await;
        pass(2).await;
        for offset in [2, 4, 5, 29] {
            stores.damage(offset, &[]);
        }
        if brokers > 1 {
            // Each of these is intact on one replica.
            stores.damage(3, &[1]);
            stores.damage(6, &[2]);
        }
        let damaged = Ok(vec![(2, 3), (4, 6), (29, 30)]);
        assert_eq!(stores.skip_damage(true).await, damaged);
        assert!(stores.consume().await.unwrap_err().is_damage());
        assert_eq!(stores.skip_damage(false).await, damaged);
        assert_eq!(stores.skip_damage(false).await, Ok(vec![]));
        let ids: Vec<_> = (1..=brokers).collect();
        stores.cluster.kill(&ids).await;
        stores.cluster.boot(&ids).await;
        stores.put(30..50, false).await;
        pass(10).await;
        assert_eq!((stores.table.len(), stores.failure()), (46, None));
        stores.assert_complete().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_segment_stops_compaction_until_it_is_given_up() {
    for brokers in sizes() {
        let mut stores = Stores::new(brokers, false, COMPACT).await;
        stores.put(0..30, false).await;
        pass(2).await;
        let lost = stores.lose_segment(10).await;
        stores.put(30..50, false).await;
        pass(2).await;
        assert!(stores.failure().unwrap().contains("sq topic skip-damage"));
        assert_eq!(
            stores.skip_damage(false).await,
            Ok(vec![(lost.start, lost.end)])
        );
        pass(10).await;
        assert!(stores.failure().is_none() && stores.reader().view().archive().cleaned > 40);
        stores.assert_complete().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_object_is_given_up_and_the_download_goes_on() {
    for brokers in sizes() {
        let mut stores = Stores::new(brokers, true, &[("local.retention.bytes", "0")]).await;
        stores.put(0..30, false).await;
        pass(5).await;
        stores.damage_object(9);
        stores.alter(COMPACT).await;
        pass(5).await;
        assert!(stores.failure().unwrap().contains("sq topic skip-damage"));
        let damaged = stores.skip_damage(false).await.unwrap();
        assert!(matches!(damaged[..], [(8..=9, 10..=11)]), "{damaged:?}");
        pass(10).await;
        assert_eq!(
            (stores.failure(), stores.reader().local_start_offset()),
            (None, 0)
        );
        stores.assert_complete().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_or_wrong_store_is_no_evidence_of_damage() {
    let mut stores = Stores::new(1, true, &[]).await;
    stores.put(0..20, false).await;
    pass(5).await;
    stores.damage(3, &[]);
    let bucket = stores.cluster.bucket.clone().unwrap();
    bucket.set_faults(DOWN);
    let error = stores.skip_damage(false).await.unwrap_err();
    assert!(
        error.contains("cannot tell whether offset 3 is damaged"),
        "{error}"
    );
    bucket.set_faults(Faults::default());
    let objects = bucket.with_objects(std::mem::take);
    pass(2).await;
    assert!(stores.skip_damage(true).await.is_err());
    bucket.with_objects(|all| *all = objects);
    pass(2).await;
    stores.assert_complete().await;

    let mut stores = Stores::new(3, false, &[]).await;
    stores.put(0..20, false).await;
    stores.cluster.kill(&[3]).await;
    stores.damage(3, &[1, 2]);
    let error = stores.skip_damage(false).await.unwrap_err();
    assert!(
        error.contains("cannot tell whether offset 3 is damaged"),
        "{error}"
    );
    stores.cluster.boot(&[3]).await;
    stores.assert_complete().await;
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_job_loses_nothing_and_can_be_repeated() {
    let _direct = crate::testing::without_forced_journal();
    for at in sq_sim::test_sample(20, 0..80) {
        let mut stores = Stores::new(1, false, &[]).await;
        stores.put(0..20, false).await;
        stores.damage(3, &[]);
        stores.damage(15, &[]);
        stores.cluster.disks[&1].crash_after(at);
        stores.ask(false).await.unwrap();
        pass(1).await;
        stores.cluster.kill(&[1]).await;
        stores.cluster.boot(&[1]).await;
        stores.skip_damage(false).await.unwrap();
        stores.table.retain(|key, _| ![3, 15].contains(key));
        assert_eq!(stores.table.len(), 18);
        stores.assert_complete().await;
    }
}
