//! The undo window, standalone and in a cluster.

mod returns;

use std::sync::atomic::Ordering::Relaxed;

use kafka_protocol::messages::DeleteRecordsRequest;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use sq_meta::Cause;
use sq_partition::{DeleteTo, PartitionReader, ReadError};
use sq_protocol::admin::undo::{Held, Leftover, Purged, UndoCommand, UndoRequest, Undone};
use sq_protocol::batch::BatchBuilder;
use sq_remote::MemoryBucket;
use sq_sim::Stop;

use super::*;
use crate::handlers::delete_records;
use crate::testing::{block_on, cut_short_anywhere, disk, try_start_on};
use crate::topics::Alteration;

const SMALL: (&str, &str) = ("segment.bytes", "4096");

/// A batch of one record whose value names `topic` and `offset`, and whose timestamp is the offset.
fn record(topic: &str, offset: u64) -> Bytes {
    let (mut builder, value) = (
        BatchBuilder::new(),
        format!("{topic}-{offset:05}-{}", "x".repeat(900)),
    );
    builder.push(
        offset.cast_signed(),
        Some(&offset.to_be_bytes()),
        Some(value.as_bytes()),
        &[],
    );
    builder.finish()
}

fn has(bytes: &[u8], text: &str) -> bool {
    bytes
        .windows(text.len())
        .any(|part| part == text.as_bytes())
}

fn request(name: Option<&str>) -> UndoRequest {
    UndoRequest {
        topic: "t".to_owned(),
        name: name.map(str::to_owned),
        ..UndoRequest::default()
    }
}

impl Cluster {
    /// Topic `t` has the 20 records `secret-OFFSET`.
    async fn with_secrets(brokers: u32, settings: &'static str, config: &[(&str, &str)]) -> Self {
        let mut cluster = Self {
            settings,
            is_standalone: brokers == 1,
            bucket: settings
                .contains("remote.")
                .then(|| MemoryBucket::new(0, Arc::new(SystemClock))),
            ..Self::default()
        };
        for id in 1..=brokers {
            cluster.boot(&[id]).await;
        }
        cluster.create(1, 1, &[&[SMALL], config].concat()).await;
        cluster.put("secret", 0..20).await;
        cluster
    }

    async fn alone_on(fs: &InMemoryFileSystem, seed: u64) -> Self {
        let text = format!("data_dir = '{DIR}'\nreserve_bytes = 0\ntopic.retention.ms = -1");
        let settings = Settings::from_toml(&text).unwrap();
        let broker = try_start_on(fs, seed, Arc::new(SystemClock), settings).await;
        Self {
            brokers: [(1, broker.unwrap())].into(),
            ..Self::default()
        }
    }

    fn led(&self, name: &str) -> Partition {
        let all = self.brokers.values();
        let mut all =
            all.filter_map(|broker| broker.topics.current().by_name(name)?.partition(0).cloned());
        all.find(|partition| partition.try_readable().is_ok())
            .unwrap()
    }

    async fn put(&self, text: &str, offsets: std::ops::Range<u64>) {
        for offset in offsets {
            assert_eq!(
                self.led("t")
                    .append(record(text, offset))
                    .await
                    .unwrap()
                    .base_offset,
                offset
            );
        }
    }

    fn reader_of(&self, name: &str) -> PartitionReader {
        self.led(name).try_readable().unwrap()
    }

    /// Checks that a topic has exactly these records.
    async fn expect(&self, name: &str, text: &str, offsets: std::ops::Range<u64>) {
        let reader = self.reader_of(name);
        assert_eq!(reader.start_offset()..reader.high_watermark(), offsets);
        for offset in offsets {
            let batch = reader.read(offset, 1).await.unwrap().remove(0);
            assert!(has(&batch.to_bytes(), &format!("{text}-{offset:05}")));
        }
    }

    async fn trim(&self, offset: u64) {
        let start = self
            .led("t")
            .hide_records(DeleteTo::Offset(offset), Cause::Request)
            .await;
        assert_eq!(start, Ok(offset));
    }

    async fn delete(&self) {
        let topics = &self.brokers[&1].topics;
        let id = topics.current().by_name("t").unwrap().record.id;
        topics.delete(id).await.unwrap();
    }

    async fn configure(&self, key: &str, value: &str) {
        let topics = &self.brokers[&1].topics;
        let id = topics.current().by_name("t").unwrap().record.id;
        let edit = sq_config::ConfigEdit {
            name: key.to_owned(),
            kind: sq_config::EditKind::Set(value.to_owned()),
        };
        topics
            .alter(id, Alteration::EditConfigs(vec![edit]), false)
            .await
            .unwrap();
        pass(1).await;
    }

    async fn held(&self) -> Vec<Held> {
        let list = UndoCommand::List {
            topic: None,
            waits: true,
        };
        self.admin(&AdminCommand::Undo(list)).await.unwrap()
    }

    async fn undo(&self, request: UndoRequest) -> Result<Undone, String> {
        let undone = self
            .admin(&AdminCommand::Undo(UndoCommand::Restore(request)))
            .await;
        pass(2).await;
        undone
    }

    /// Does what `sq topic purge t --yes` does, and returns what is left.
    async fn purge(&self) -> Vec<String> {
        let purge = UndoCommand::Purge {
            topic: "t".to_owned(),
            id: None,
            dry_run: false,
        };
        let purged: Purged = self.admin(&AdminCommand::Undo(purge)).await.unwrap();
        let ask = async |is_last| {
            let mut left: Vec<Leftover> = Vec::new();
            for broker in self.brokers.values() {
                let erased = crate::handlers::cluster_admin::erase::erase(
                    broker,
                    &purged.topics,
                    true,
                    is_last,
                    true,
                );
                left.extend(erased.await.unwrap());
            }
            left
        };
        for _ in 0..20 {
            if ask(false).await.iter().all(|left| left.progress.is_none()) {
                let left = ask(true).await;
                if left.iter().all(|left| left.progress.is_none()) {
                    return left.into_iter().map(|left| left.reason).collect();
                }
            }
            pass(1).await;
        }
        panic!("the purge does not end: {:?}", ask(true).await)
    }

    /// Whether any file of any broker has this text.
    fn stores(&self, text: &str) -> bool {
        let has_text = |disk: &InMemoryFileSystem| {
            disk.files()
                .iter()
                .any(|path| has(&disk.read_file(path).unwrap(), text))
        };
        self.disks.values().any(has_text)
    }

    async fn restart_all(&mut self) {
        let ids: Vec<_> = self.brokers.keys().copied().collect();
        self.kill(&ids).await;
        self.boot(&ids).await;
        pass(5).await;
    }
}

#[tokio::test(start_paused = true)]
async fn trimmed_records_are_hidden_from_every_read_and_return() {
    let tiered = "remote.upload_interval_ms = 500\nretention_check_interval_ms = 500";
    let compacted = [
        ("cleanup.policy", "compact,delete"),
        ("min.cleanable.dirty.ratio", "0.01"),
    ];
    let setups = [
        (1, "", &[][..]),
        (2, "", &[]),
        (1, "", &compacted),
        (2, tiered, &[("local.retention.bytes", "0")]),
    ];
    for (brokers, settings, config) in setups {
        let mut cluster = Cluster::with_secrets(brokers, settings, config).await;
        let size = cluster.reader_of("t").size_bytes();
        cluster.trim(13).await;
        // Compaction and uploads go on meanwhile.
        cluster.put("secret", 20..30).await;
        cluster.restart_all().await;
        cluster.expect("t", "secret", 13..30).await;
        let reader = cluster.reader_of("t");
        assert_eq!(
            reader.read(12, 1).await.unwrap_err(),
            ReadError::OutOfRange(12)
        );
        assert_eq!(
            reader
                .find_by_timestamp(0)
                .await
                .unwrap()
                .unwrap()
                .base_offset,
            13
        );
        assert!(reader.size_bytes() <= size);
        drop(reader);
        let held = cluster.held().await.remove(0);
        assert_eq!(
            (held.cause.as_str(), held.offsets, held.is_deleted),
            ("trimmed", 13, false)
        );
        assert!((12_000..16_000).contains(&held.bytes), "{held:?}");

        cluster
            .undo(UndoRequest {
                dry_run: true,
                ..request(None)
            })
            .await
            .unwrap();
        cluster
            .undo(UndoRequest {
                from_offset: Some(5),
                ..request(None)
            })
            .await
            .unwrap();
        cluster.expect("t", "secret", 5..30).await;
        let undone = cluster.undo(request(None)).await.unwrap();
        assert_eq!(
            (undone.partitions[0].offsets, &*undone.lifted),
            (Some(5), &[][..])
        );
        cluster.expect("t", "secret", 0..30).await;
        assert!(
            cluster
                .undo(request(None))
                .await
                .unwrap_err()
                .contains("nothing of t is held")
        );
        assert!(cluster.brokers[&1].meta.state().undo().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_mistyped_retention_raises_the_alert_and_is_lifted_by_the_undo() {
    for brokers in [1, 2] {
        let cluster =
            Cluster::with_secrets(brokers, "retention_check_interval_ms = 500", &[]).await;
        let alerts = || {
            let all = cluster.brokers.values();
            all.flat_map(|broker| crate::undo::sudden_expiries(&broker.topics, SystemClock.now()))
                .count()
        };
        cluster.configure("retention.bytes", "16000").await;
        assert!(cluster.reader_of("t").start_offset() > 0 && alerts() == 0);
        cluster.undo(request(None)).await.unwrap();
        cluster.configure("retention.ms", "30").await;
        cluster.expect("t", "secret", 20..20).await;
        assert_eq!(alerts(), 1);
        // A broker that has handed the partition over cannot tell how much is left.
        for broker in cluster.brokers.values() {
            let id = broker.topics.current().by_name("t").unwrap().record.id;
            let expired = [(id, [(0, 1 << 20)].into())].into();
            let topics = Arc::downgrade(&broker.topics);
            crate::undo::judge_expiry(&topics, &SystemClock, expired).await;
        }
        assert_eq!(alerts(), 1);
        assert_eq!(cluster.held().await[0].cause, "expired by retention.ms=30");
        let lifted = cluster.undo(request(None)).await.unwrap().lifted;
        assert_eq!(
            (
                lifted.len(),
                lifted[0].setting.as_str(),
                lifted[0].old_value
            ),
            (1, "retention.ms", 30)
        );
        cluster.put("secret", 20..21).await;
        cluster.expect("t", "secret", 0..21).await;
        assert_eq!(alerts(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_topic_returns_beside_a_new_one_of_its_name() {
    for brokers in [1, 2] {
        let mut cluster =
            Cluster::with_secrets(brokers, "", &[("max.message.bytes", "7777")]).await;
        let before = cluster.led("t");
        cluster.delete().await;
        assert!(before.is_closed() && before.append(record("late", 20)).await.is_err());
        drop(before);
        assert_eq!(cluster.brokers[&1].topics.current().iter().count(), 0);
        cluster.create(1, 1, &[]).await;
        cluster.put("new", 0..2).await;
        cluster.restart_all().await;
        cluster.expect("t", "new", 0..2).await;
        let held = cluster.held().await.remove(0);
        assert_eq!(
            (held.topic.as_str(), held.offsets, held.is_deleted),
            ("t", 20, true)
        );
        assert!(
            cluster
                .undo(request(None))
                .await
                .unwrap_err()
                .contains("--as")
        );
        assert!(
            cluster
                .undo(request(Some("t")))
                .await
                .unwrap_err()
                .contains("exists")
        );
        cluster.undo(request(Some("old"))).await.unwrap();
        for _ in 0..2 {
            cluster.expect("old", "secret", 0..20).await;
            cluster.expect("t", "new", 0..2).await;
            assert_eq!(cluster.led("old").id().topic.as_str(), "old");
            cluster.restart_all().await;
        }
        let topic = cluster.brokers[&1]
            .topics
            .current()
            .by_name("old")
            .cloned()
            .unwrap();
        assert_eq!(topic.config.max_message_bytes, 7777);
        cluster
            .led("old")
            .append(record("secret", 20))
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_returning_topic_gets_an_epoch_above_that_of_its_successor() {
    let cluster = Cluster::with_secrets(2, "", &[]).await;
    cluster.delete().await;
    let first = cluster.held().await.remove(0).id;
    cluster.create(1, 2, &[]).await;
    let seen = cluster.led("t").leader_epoch();
    cluster.delete().await;
    cluster
        .undo(UndoRequest {
            id: Some(first),
            ..request(None)
        })
        .await
        .unwrap();
    assert!(cluster.led("t").leader_epoch() > seen);
    cluster.expect("t", "secret", 0..20).await;
}

#[tokio::test(start_paused = true)]
async fn only_running_time_ends_a_hold() {
    let _direct = crate::testing::without_forced_journal();
    for (brokers, is_whole) in [(1, false), (1, true), (2, false), (2, true)] {
        let mut cluster = Cluster::with_secrets(
            brokers,
            "undo.window_ms = 30000\nspare_segment_bytes = 0",
            &[],
        )
        .await;
        if is_whole {
            cluster.delete().await;
        } else {
            cluster.trim(20).await;
        }
        let ids: Vec<_> = (1..=brokers).collect();
        cluster.kill(&ids).await;
        pass(600).await;
        cluster.boot(&ids).await;
        pass(18).await;
        assert!((1..12_000).contains(&cluster.held().await[0].remaining_ms));
        assert!(cluster.stores("secret-00000"));
        pass(20).await;
        assert!(cluster.brokers[&1].meta.state().undo().is_empty());
        assert!(!cluster.stores("secret"));
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_window_nothing_is_held() {
    let _direct = crate::testing::without_forced_journal();
    let setups = [
        (1, "undo.window_ms = 0", &[][..]),
        (2, "", &[("undo.window.ms", "0")]),
    ];
    for (brokers, settings, config) in setups {
        let cluster = Cluster::with_secrets(brokers, settings, config).await;
        cluster.trim(10).await;
        assert_eq!(cluster.led("t").try_stored().unwrap().start_offset(), 10);
        cluster.delete().await;
        pass(5).await;
        assert!(cluster.held().await.is_empty() && !cluster.stores("secret"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_purge_erases_the_deleted_records_and_no_others() {
    for brokers in [1, 2] {
        let cluster = Cluster::with_secrets(brokers, "", &[]).await;
        cluster.trim(10).await;
        assert_eq!(cluster.purge().await, [""; 0]);
        assert!(!cluster.stores("secret-0000") && cluster.undo(request(None)).await.is_err());
        cluster.expect("t", "secret", 10..20).await;
        // This cuts the segment that the purge has written, and the next the active one.
        for start in [11, 19] {
            cluster.trim(start).await;
            assert_eq!(cluster.purge().await, [""; 0]);
            assert!(!cluster.stores(&format!("secret-{:05}", start - 1)));
            cluster.expect("t", "secret", start..20).await;
        }
        cluster.trim(20).await;
        assert_eq!(cluster.purge().await, [""; 0]);
        assert!(!cluster.stores("secret"));
        cluster.put("later", 20..22).await;
        cluster.delete().await;
        assert_eq!(cluster.purge().await, [""; 0]);
        assert!(!cluster.stores("later"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_purge_waits_for_the_buckets_restore_points() {
    let settings = "remote.upload_interval_ms = 500\nremote.manifest_interval_ms = 500\nremote.delete_delay_ms = 20000";
    let cluster = Cluster::with_secrets(1, settings, &[]).await;
    pass(3).await;
    cluster.delete().await;
    assert!(cluster.purge().await[0].contains("objects in the bucket"));
    pass(60).await;
    assert_eq!(cluster.purge().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_purge_waits_for_the_copies_that_the_bucket_keeps() {
    let settings = "remote.upload_interval_ms = 500\nremote.manifest_interval_ms = 500\nremote.delete_delay_ms = 20000";
    let cluster = Cluster::with_secrets(1, settings, &[]).await;
    cluster
        .bucket
        .as_ref()
        .unwrap()
        .set_policy(sq_remote::Policy {
            soft_delete: Duration::from_secs(100),
            ..Default::default()
        });
    pass(3).await;
    cluster.delete().await;
    cluster.purge().await;
    pass(60).await;
    assert!(cluster.purge().await[0].contains("can still bring back"));
    pass(100).await;
    assert_eq!(cluster.purge().await, [""; 0]);
}

/// One batch with the records `TEXT-OFFSET`, whose keys are all the same.
fn records(text: &str, offsets: std::ops::Range<u64>) -> Bytes {
    let mut builder = BatchBuilder::new();
    for offset in offsets {
        let value = format!("{text}-{offset:05}");
        builder.push(0, Some(b"key"), Some(value.as_bytes()), &[]);
    }
    builder.finish()
}

#[tokio::test(start_paused = true)]
async fn a_purge_rewrites_the_batch_and_the_object_that_a_trim_has_cut() {
    let settings = "remote.upload_interval_ms = 500\nremote.manifest_interval_ms = 500\nremote.delete_delay_ms = 20000\n\
                    retention_check_interval_ms = 500";
    for (brokers, local_bytes) in [(1, "-2"), (2, "0")] {
        let config = [("local.retention.bytes", local_bytes)];
        let cluster = Cluster::with_secrets(brokers, settings, &config).await;
        cluster
            .led("t")
            .append(records("cut", 20..24))
            .await
            .unwrap();
        cluster.put("later", 24..34).await;
        pass(5).await;
        cluster.trim(22).await;
        assert!(cluster.purge().await[0].contains("objects in the bucket"));
        // Each change writes a restore point, and the newest few always stay.
        for offset in 34..40 {
            cluster.put("later", offset..offset + 1).await;
            pass(15).await;
        }
        assert_eq!(cluster.purge().await, [""; 0]);
        let batch = cluster
            .reader_of("t")
            .read(22, 1)
            .await
            .unwrap()
            .remove(0)
            .to_bytes();
        assert!(has(&batch, "cut-00022") && !has(&batch, "cut-00021"));
        assert!(!cluster.stores("cut-00021") && !cluster.stores("secret"));
    }
}

#[tokio::test(start_paused = true)]
async fn compaction_waits_for_the_window_or_a_purge_which_also_erases_what_it_removed() {
    let settings = "undo.window_ms = 60000";
    for (brokers, purges) in [(1, false), (1, true), (2, false), (2, true)] {
        let mut cluster = Cluster::with_secrets(brokers, settings, &[]).await;
        cluster
            .led("t")
            .append(records("old", 20..24))
            .await
            .unwrap();
        cluster.put("later", 24..34).await;
        cluster.configure("cleanup.policy", "compact").await;
        cluster.restart_all().await;
        let is_compacted = async || {
            let batch = cluster.reader_of("t").read(20, 1).await.unwrap().remove(0);
            !has(&batch.to_bytes(), "old-00020")
        };
        pass(20).await;
        assert!(!is_compacted().await);
        if purges {
            cluster.purge().await;
        }
        pass(if purges { 5 } else { 50 }).await;
        assert!(is_compacted().await && cluster.brokers[&1].meta.state().undo().is_empty());
        assert_eq!(cluster.purge().await, [""; 0]);
        assert!(!cluster.stores("old-00020") && cluster.stores("old-00023"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_runs_short_gives_up_records_before_a_topic() {
    let _direct = crate::testing::without_forced_journal();
    for brokers in [1, 2] {
        let cluster = Cluster::with_secrets(brokers, "", &[]).await;
        cluster.delete().await;
        cluster.create(1, 1, &[SMALL]).await;
        cluster.put("later", 0..40).await;
        cluster.trim(36).await;
        pass(2).await;
        // Only the last broker is short of space, and in a cluster it does not lead.
        let (disk, status) = (
            &cluster.disks[&brokers],
            &cluster.brokers[&brokers].topics.undo,
        );
        let leave_free = async |missing: u64| {
            disk.set_free_space(Some(0));
            let (used, _) = sq_sim::FileSystem::disk_space(disk, DIR.as_ref())
                .await
                .unwrap()
                .unwrap();
            disk.set_free_space(Some(used / 7 - missing));
            pass(4).await;
            disk.set_free_space(None);
            pass(6).await;
        };
        leave_free(4000).await;
        let held = cluster.held().await;
        assert!(
            held.len() == 2 && (1..36).contains(&held[0].offsets),
            "{held:?}"
        );
        assert!(!cluster.stores("later-00000") && status.disk_releases.load(Relaxed) > 0);
        // What the records give is used up at once.
        for _ in 0..15 {
            disk.set_free_space(Some(2000));
            pass(1).await;
        }
        disk.set_free_space(None);
        pass(30).await;
        assert!(!cluster.stores("secret"));
    }
}

/// Allocates a topic's first segment in full, as version 0.1.3 did, and lets it open slowly. Returns its path.
fn fill_with_preallocation(disk: &InMemoryFileSystem, topic: &str, free_bytes: u64) -> String {
    let path = format!("{DIR}/{topic}/0/{:020}.wal", 0);
    let mut content = disk.read_file(&path).unwrap();
    content.resize(8 << 20, 0);
    disk.write_file(&path, content).unwrap();
    disk.set_free_space(Some(free_bytes + (64 << 10)));
    let slow_open = sq_sim::Fault::delay(Duration::from_secs(2));
    disk.inject(slow_open.path_ends_with(&path).times(2));
    path
}

#[tokio::test(start_paused = true)]
async fn a_deletion_is_held_on_a_disk_that_is_full_of_preallocated_space() {
    let _direct = crate::testing::without_forced_journal();
    for deletion in ["topic", "trim", "expiry"] {
        let mut cluster = Cluster::with_secrets(1, "", &[]).await;
        let topic = cluster.brokers[&1]
            .topics
            .create(new_topic("u"))
            .await
            .unwrap();
        topic.partitions()[0]
            .append(record("other", 0))
            .await
            .unwrap();
        cluster.kill(&[1]).await;
        fill_with_preallocation(&cluster.disks[&1], "u", 0);
        cluster.launch(&[1]).await;
        match deletion {
            "topic" => cluster.delete().await,
            "trim" => {
                let partition = DeleteRecordsPartition::default().with_offset(10);
                let topic = DeleteRecordsTopic::default()
                    .with_name(WireName(text("t")))
                    .with_partitions(vec![partition]);
                let request = DeleteRecordsRequest::default().with_topics(vec![topic]);
                delete_records::handle(&cluster.brokers[&1], request).await;
            }
            _ => cluster.configure("retention.ms", "1").await,
        }
        pass(10).await;
        assert_eq!(cluster.held().await.len(), 1, "{deletion}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_is_full_of_preallocated_space_keeps_its_holds() {
    let _direct = crate::testing::without_forced_journal();
    for free_bytes in [0, 1 << 20] {
        let mut cluster = Cluster::with_secrets(1, "", &[]).await;
        cluster.delete().await;
        cluster.create(1, 1, &[]).await;
        cluster.put("later", 0..2).await;
        cluster.kill(&[1]).await;
        let disk = cluster.disks[&1].clone();
        let path = fill_with_preallocation(&disk, "t", free_bytes);
        cluster.boot(&[1]).await;
        pass(10).await;
        assert!(disk.allocated_bytes(&path).unwrap() < 64 << 10);
        assert_eq!(cluster.held().await.len(), 1);
        cluster.put("later", 2..4).await;
        cluster.expect("t", "later", 0..4).await;
    }
}

#[tokio::test(start_paused = true)]
async fn space_ahead_of_appends_goes_before_a_hold() {
    // A journaled file this small has too little unused space to give any back.
    let _direct = crate::testing::without_forced_journal();
    for brokers in [1, 2] {
        let cluster = Cluster::with_secrets(brokers, "", &[]).await;
        cluster.delete().await;
        cluster.create(1, 1, &[]).await;
        cluster.put("later", 0..80).await;
        pass(15).await;
        let disk = &cluster.disks[&brokers];
        disk.set_free_space(Some(0));
        let space = sq_sim::FileSystem::disk_space(disk, DIR.as_ref()).await;
        let (used, _) = space.unwrap().unwrap();
        disk.set_free_space(Some(used / 7 - 4000));
        pass(15).await;
        assert!(disk.free_space() > Some(used / 7));
        assert_eq!(cluster.held().await.len(), 1);
        cluster.put("later", 80..82).await;
        cluster.expect("t", "later", 0..82).await;
    }
}

#[tokio::test(start_paused = true)]
async fn hiding_all_records_allocates_no_segment() {
    let mut cluster = Cluster::with_secrets(1, "", &[]).await;
    cluster.delete().await;
    cluster.create(1, 1, &[("segment.bytes", "1048576")]).await;
    cluster.put("later", 0..2).await;
    cluster.trim(2).await;
    pass(2).await;
    let is_prepared = |path: &std::path::PathBuf| {
        path.starts_with("/data/t") && path.extension().is_some_and(|e| e == "prepared")
    };
    assert!(!cluster.disks[&1].files().iter().any(is_prepared));
    cluster.put("later", 2..3).await;
    assert_eq!(
        cluster
            .led("t")
            .try_stored()
            .unwrap()
            .pieces()
            .await
            .unwrap()
            .len(),
        2
    );
    cluster.trim(3).await;
    pass(2).await;
    cluster.restart_all().await;
    cluster.put("later", 3..4).await;
    cluster.undo(request(None)).await.unwrap();
    cluster.expect("t", "later", 0..4).await;
}

#[tokio::test(start_paused = true)]
async fn records_that_were_deleted_outright_are_no_longer_listed() {
    let cluster = Cluster::with_secrets(1, "", &[]).await;
    cluster.trim(5).await;
    pass(1).await;
    cluster
        .led("t")
        .delete_records(DeleteTo::Offset(8))
        .await
        .unwrap();
    pass(1).await;
    assert_eq!(cluster.held().await, []);
}

#[tokio::test(start_paused = true)]
async fn a_held_topic_blocks_neither_a_new_one_nor_a_drain() {
    let cluster = Cluster::with_secrets(1, "limits.partition_memory_bytes = 65536", &[]).await;
    cluster.delete().await;
    cluster.create(1, 1, &[]).await;
    assert_eq!(cluster.held().await.len(), 1);
    cluster.brokers[&1]
        .topics
        .create(new_topic("u"))
        .await
        .unwrap();
    pass(1).await;
    assert_eq!(cluster.held().await, []);

    let cluster = Cluster::with_secrets(3, "", &[("replication.factor", "3")]).await;
    cluster.delete().await;
    cluster
        .admin::<()>(&AdminCommand::Drain {
            broker: 3,
            cancel: false,
        })
        .await
        .unwrap();
    pass(30).await;
    cluster
        .admin::<()>(&AdminCommand::Decommission {
            broker: 3,
            force: false,
        })
        .await
        .unwrap();
    cluster.undo(request(None)).await.unwrap();
    cluster.expect("t", "secret", 0..20).await;
}

#[tokio::test(start_paused = true)]
async fn a_trim_past_damage_lets_compaction_go_on() {
    let _direct = crate::testing::without_forced_journal();
    let cluster = Cluster::with_secrets(1, "", &[]).await;
    cluster.disks[&1]
        .flip_bit(format!("{DIR}/t/0/{:020}.wal", 0), 300, 0)
        .unwrap();
    cluster.configure("cleanup.policy", "compact").await;
    // Ends the wait for the window.
    cluster.purge().await;
    let cleaned = || cluster.reader_of("t").view().archive().cleaned;
    assert_eq!(cleaned(), 0);
    cluster.trim(2).await;
    pass(10).await;
    assert!(cleaned() > 10 && cluster.held().await.is_empty());
    cluster.expect("t", "secret", 2..20).await;
}

#[test]
fn a_crash_at_any_step_of_a_deletion_and_its_undo_keeps_both_topics() {
    block_on(cut_short_anywhere(async |stop: Stop, at| {
        let fs = disk(at).await;
        let cluster = Cluster::alone_on(&fs, 1).await;
        let topics = &cluster.brokers[&1].topics;
        let old = topics.create(new_topic("t")).await.unwrap();
        old.partitions()[0].append(record("old", 0)).await.unwrap();
        let id = old.record.id;
        fs.crash_after(at);
        let mut is_stored = false;
        let life = async {
            topics.delete(id).await.ok()?;
            let new = topics.create(new_topic("t")).await.ok()?;
            new.partitions()[0].append(record("new", 0)).await.ok()?;
            is_stored = true;
            topics
                .restore_held(id, "old".parse().unwrap(), BTreeMap::new())
                .await
                .ok()
        };
        life.await;
        let has_crashed = fs.is_crashed();
        drop((cluster, old));
        stop.strike(&fs);

        let cluster = Cluster::alone_on(&fs, 2).await;
        let topics = &cluster.brokers[&1].topics;
        if topics.current().is_held(id) {
            topics
                .restore_held(id, "old".parse().unwrap(), BTreeMap::new())
                .await
                .unwrap();
        }
        let current = topics.current();
        for topic in current.iter() {
            topic.partitions()[0].wait_readable().await.unwrap();
        }
        cluster
            .expect(current.by_id(id).unwrap().record.name.as_str(), "old", 0..1)
            .await;
        if is_stored {
            cluster.expect("t", "new", 0..1).await;
        }
        assert_eq!(
            cluster.brokers[&1].set_aside_count().await,
            Some(0),
            "{stop:?} at {at}"
        );
        cluster.brokers[&1].close().await;
        has_crashed
    }));
}

#[tokio::test(start_paused = true)]
async fn a_swap_returns_the_name_and_keeps_the_new_topic() {
    for brokers in [1, 3] {
        let cluster = Cluster::with_secrets(brokers, "", &[]).await;
        cluster.delete().await;
        cluster.create(1, 1, &[]).await;
        cluster.put("later", 0..5).await;
        let epoch = cluster.led("t").leader_epoch();
        cluster.undo(request(None)).await.unwrap_err();
        let swap = UndoRequest {
            swaps: true,
            ..request(None)
        };
        let undone = cluster.undo(swap.clone()).await.unwrap();
        assert_eq!(undone.newcomer.as_deref(), Some("t-new"));
        cluster.undo(swap).await.unwrap_err();
        cluster.put("secret", 20..22).await;
        cluster.expect("t", "secret", 0..22).await;
        cluster.expect("t-new", "later", 0..5).await;
        assert!(cluster.led("t").leader_epoch() > epoch && cluster.held().await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_renamed_topic_gets_no_leader_hints_until_clients_know_its_name() {
    for (brokers, swaps) in [(1, true), (1, false), (3, true)] {
        let cluster = Cluster::with_secrets(brokers, "", &[]).await;
        cluster.delete().await;
        cluster.create(1, 1, &[]).await;
        let undo = UndoRequest {
            swaps,
            ..request((!swaps).then_some("t-new"))
        };
        cluster.undo(undo).await.unwrap();
        // Clients knew this topic as `t`.
        let topics = cluster.brokers[&1].topics.current();
        let partition = FetchPartition::default().with_current_leader_epoch(0);
        let topic = FetchTopic::default()
            .with_topic_id(topics.by_name("t-new").unwrap().record.id.uuid())
            .with_partitions(vec![partition]);
        let request = FetchRequest::default().with_topics(vec![topic]);
        let consumer = cluster.connect(1);
        // Five minutes of a cluster's heartbeats take seconds.
        for has_hint in [false].into_iter().chain((brokers == 1).then_some(true)) {
            pass(300 * u64::from(has_hint)).await;
            let client = (&consumer.caller, fetch::Client::default());
            let (request, memory) = ((16, request.clone()), MemoryPermit::nothing());
            let (answer, _) = fetch::handle(&consumer.broker, client, request, memory).await;
            assert_ne!(answer.topics[0].partitions[0].error_code, 0);
            assert_eq!(
                answer.topics[0].partitions[0].current_leader.is_some(),
                has_hint
            );
        }
    }
}

#[test]
fn a_crash_at_any_step_of_a_swap_keeps_both_topics() {
    block_on(cut_short_anywhere(async |stop: Stop, at| {
        let fs = disk(at).await;
        let cluster = Cluster::alone_on(&fs, 1).await;
        let (topics, mut ids) = (&cluster.brokers[&1].topics, Vec::new());
        for text in ["old", "new"] {
            let topic = topics.create(new_topic("t")).await.unwrap();
            topic.partitions()[0].append(record(text, 0)).await.unwrap();
            ids.push(topic.record.id);
            if text == "old" {
                cluster.delete().await;
            }
        }
        fs.crash_after(at);
        let swap = || crate::topics::swap::Swap {
            returning: ids[0],
            configs: BTreeMap::new(),
            newcomer: ids[1],
            new_name: "t-new".parse().unwrap(),
        };
        let _ = topics.swap(swap()).await;
        let has_crashed = fs.is_crashed();
        drop(cluster);
        stop.strike(&fs);

        let cluster = Cluster::alone_on(&fs, 2).await;
        let broker = &cluster.brokers[&1];
        if broker.topics.current().is_held(ids[0]) {
            broker.topics.swap(swap()).await.unwrap();
        }
        for topic in broker.topics.current().iter() {
            topic.partitions()[0].wait_readable().await.unwrap();
        }
        cluster.expect("t", "old", 0..1).await;
        cluster.expect("t-new", "new", 0..1).await;
        assert_eq!(broker.set_aside_count().await, Some(0), "{stop:?} at {at}");
        broker.close().await;
        has_crashed
    }));
}
