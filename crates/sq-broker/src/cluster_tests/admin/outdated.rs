//! Metadata that is older than the files deletes nothing.

use std::path::{Path, PathBuf};

use sq_protocol::admin::damage::{DamageCommand, DamageReport};
use sq_protocol::batch::BatchBuilder;

use super::super::*;
use crate::topics::Alteration;

type Files = BTreeMap<PathBuf, Vec<u8>>;

const RAFT: &str = "/data/@raft";
const PAUSED: &str = "/data/@deletions-paused";
const COMPACTED: [(&str, &str); 3] = [
    ("cleanup.policy", "compact"),
    ("segment.bytes", "1024"),
    ("min.cleanable.dirty.ratio", "0"),
];

/// Occurs only in the record with this number.
fn value(number: u64) -> String {
    format!("record {number:04}").repeat(60)
}

impl Cluster {
    async fn alone(is_standalone: bool, config: &[(&str, &str)]) -> Self {
        let mut cluster = Self {
            is_standalone,
            ..Self::default()
        };
        cluster.boot(&[1]).await;
        cluster.create(1, 1, config).await;
        cluster
    }

    /// Appends records with distinct keys, each of which fills a small segment.
    async fn write(&self, partition: i32, numbers: std::ops::Range<u64>) {
        for number in numbers {
            let (mut batch, value) = (BatchBuilder::new(), value(number));
            batch.push(0, Some(&number.to_be_bytes()), Some(value.as_bytes()), &[]);
            self.append(1, partition, batch.finish()).await;
        }
        pass(3).await;
    }

    fn files(&self, id: u32, dir: &str) -> Files {
        let disk = &self.disks[&id];
        let files = disk.files().into_iter().filter(|f| f.starts_with(dir));
        let read = |file: PathBuf| (file.clone(), disk.read_file(file).unwrap());
        files.map(read).collect()
    }

    fn replace(&self, id: u32, dir: &str, files: &Files) {
        for file in self.files(id, dir).keys() {
            self.disks[&id].delete_file(file).unwrap();
        }
        for (file, content) in files {
            self.disks[&id].write_file(file, content.clone()).unwrap();
        }
    }

    fn accept_loss(&self, id: u32, dir: &str) {
        let file = Path::new(dir).join("accept-data-loss");
        self.disks[&id].write_file(file, []).unwrap();
    }

    /// Leaves the directory as an earlier release would have.
    fn remove_marks(&self) {
        for dir in ["/data/@revision", "/data/@segments/catalog/@revision"] {
            self.replace(1, dir, &Files::new());
        }
    }

    async fn assert_refused(&mut self, id: u32) {
        let error = self.try_boot(id, "").await.unwrap_err().to_string();
        assert!(error.contains("is older than the other files"), "{error}");
        self.disks[&id].process_crash();
    }

    fn assert_on_disk(&self, numbers: std::ops::Range<u64>) {
        let files = self.files(1, DIR);
        for number in numbers {
            let wanted = value(number);
            let has = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).contains(&wanted);
            assert!(files.values().any(has), "record {number} was deleted");
        }
    }

    async fn alter(&self, alteration: Alteration) {
        let topics = &self.brokers[&1].topics;
        let id = topics.current().by_name("t").unwrap().record.id;
        topics.alter(id, alteration, false).await.unwrap();
        pass(1).await;
    }

    async fn recreate(&self, config: &[(&str, &str)]) {
        let topics = &self.brokers[&1].topics;
        let id = topics.current().by_name("t").unwrap().record.id;
        topics.delete(id).await.unwrap();
        pass(3).await;
        self.create(1, 1, config).await;
    }

    /// Not counting a pause of deletions.
    async fn set_aside_count(&self) -> usize {
        let broker = &self.brokers[&1];
        broker.set_aside_count().await.unwrap() - usize::from(broker.topics.are_deletions_paused())
    }
}

#[derive(Clone, Copy, Debug)]
enum Lost {
    Topic,
    Partition,
    Compaction,
}

#[tokio::test(start_paused = true)]
async fn outdated_metadata_is_refused_and_accepting_the_loss_keeps_the_records() {
    let _direct = crate::testing::without_forced_journal();
    let changes = [Lost::Topic, Lost::Partition, Lost::Compaction];
    for (lost, is_standalone) in changes.into_iter().flat_map(|l| [(l, true), (l, false)]) {
        let mut cluster = Cluster::alone(is_standalone, &COMPACTED).await;
        cluster.write(0, 0..3).await;
        let (old, mut partition) = (cluster.files(1, RAFT), 0);
        match lost {
            Lost::Topic => cluster.recreate(&COMPACTED).await,
            Lost::Partition => {
                cluster
                    .alter(Alteration::PartitionCount(2, Vec::new()))
                    .await;
                partition = 1;
            }
            Lost::Compaction => {}
        }
        cluster.write(partition, 10..16).await;
        cluster.kill(&[1]).await;
        cluster.replace(1, RAFT, &old);
        let crashed = cluster.files(1, "/data/@segments");
        // The first attempt replays the journal into these files.
        cluster.assert_refused(1).await;
        let segments = cluster.files(1, "/data/@segments");
        assert!(segments.keys().eq(crashed.keys()));
        cluster.assert_refused(1).await;
        assert!(cluster.files(1, "/data/@segments") == segments);

        cluster.accept_loss(1, RAFT);
        for _ in 0..2 {
            cluster.boot(&[1]).await;
            assert!(cluster.set_aside_count().await > 0, "{lost:?}");
            cluster.assert_on_disk(10..16);
            cluster.kill(&[1]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_change_of_retention_deletes_nothing_with_either_remedy() {
    for (is_standalone, accepts) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut cluster = Cluster::alone(is_standalone, &[("retention.ms", "1")]).await;
        let old = cluster.files(1, RAFT);
        let unlimited = Alteration::ReplaceConfigs(TopicOverrides::default());
        cluster.alter(unlimited).await;
        cluster.write(0, 0..1).await;
        cluster.kill(&[1]).await;
        let current = cluster.files(1, RAFT);
        cluster.replace(1, RAFT, &old);
        cluster.assert_refused(1).await;
        if accepts {
            cluster.accept_loss(1, RAFT);
        } else {
            cluster.replace(1, RAFT, &current);
        }
        for _ in 0..2 {
            cluster.try_boot(1, "").await.unwrap();
            assert_eq!(cluster.consumer().fetch(0, &[(0, 0)]).await, [[1]]);
            let count = cluster.brokers[&1].set_aside_count().await.unwrap();
            assert_eq!(
                count - cluster.set_aside_count().await,
                usize::from(accepts)
            );
            cluster.kill(&[1]).await;
        }
        assert_eq!(cluster.disks[&1].delete_file(PAUSED).is_ok(), accepts);
        cluster.try_boot(1, "").await.unwrap();
        let reader = cluster.partition(1, 0).try_readable().unwrap();
        assert_eq!(reader.start_offset(), u64::from(accepts));
    }
}

#[tokio::test(start_paused = true)]
async fn one_broker_pauses_the_deletions_of_all_even_while_it_is_down() {
    let mut cluster = Cluster {
        settings: "retention_check_interval_ms = 500",
        ..Cluster::default()
    };
    for id in 1..=3 {
        cluster.boot(&[id]).await;
    }
    cluster.kill(&[3]).await;
    cluster.accept_loss(3, RAFT);
    cluster.boot(&[3]).await;
    let config = [("segment.bytes", "1024"), ("retention.bytes", "1")];
    cluster.create(1, 1, &config).await;
    cluster.write(0, 0..4).await;
    cluster.kill(&[3]).await;
    let start = |c: &Cluster| c.partition(1, 0).try_readable().unwrap().start_offset();
    assert_eq!(start(&cluster), 0);
    assert_eq!(cluster.brokers[&1].set_aside_count().await, Some(1));

    cluster.disks[&3].delete_file(PAUSED).unwrap();
    cluster.boot(&[3]).await;
    assert!(start(&cluster) > 0);
    assert_eq!(cluster.brokers[&1].set_aside_count().await, Some(0));
}

#[tokio::test(start_paused = true)]
async fn a_pause_stops_compaction_but_not_the_other_work_on_archives() {
    for is_standalone in [true, false] {
        let mut cluster = Cluster::alone(is_standalone, &COMPACTED).await;
        cluster.kill(&[1]).await;
        cluster.accept_loss(1, RAFT);
        cluster.boot(&[1]).await;
        cluster.write(0, 0..4).await;
        let cleaned = |c: &Cluster| {
            let reader = c.partition(1, 0).try_readable().unwrap();
            reader.view().archive().cleaned
        };
        assert_eq!(cleaned(&cluster), 0);
        let skip = serde_json::json!({
            "id": 1, "topic": "t", "partition": 0, "offsets": 0..u64::MAX,
            "dry_run": false, "drops_in_doubt": false
        });
        let skip = AdminCommand::Damage(DamageCommand::Skip(serde_json::from_value(skip).unwrap()));
        cluster.admin::<DamageReport>(&skip).await.unwrap();
        pass(3).await;
        assert!(cluster.admin::<DamageReport>(&skip).await.unwrap().is_done);

        cluster.kill(&[1]).await;
        cluster.disks[&1].delete_file(PAUSED).unwrap();
        cluster.boot(&[1]).await;
        assert!(cleaned(&cluster) > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_standalone_broker_rebuilds_lost_rolls() {
    let mut cluster = Cluster::alone(true, &[("segment.bytes", "1024")]).await;
    let old = cluster.files(1, RAFT);
    cluster.write(0, 0..4).await;
    cluster.kill(&[1]).await;
    cluster.replace(1, RAFT, &old);
    cluster.boot(&[1]).await;
    assert_eq!(cluster.consumer().fetch(0, &[(0, 3)]).await, [[4]]);
}

#[tokio::test(start_paused = true)]
async fn members_that_all_lost_rolls_refuse_even_if_only_their_replicas_are_newer() {
    let mut cluster = Cluster::start().await;
    cluster.create(1, 1, &[("segment.bytes", "1024")]).await;
    let dirs = [RAFT, "/data/@revision"];
    let old = [1, 2, 3].map(|id| (id, dirs.map(|dir| (dir, cluster.files(id, dir)))));
    cluster.write(0, 0..4).await;
    cluster.kill(&[1, 2, 3]).await;
    for (id, copies) in old {
        for (dir, files) in copies {
            cluster.replace(id, dir, &files);
        }
        cluster.assert_refused(id).await;
        cluster.accept_loss(id, RAFT);
    }
    cluster.boot(&[1, 2, 3]).await;
    assert!(cluster.set_aside_count().await > 0);
    cluster.assert_on_disk(0..4);
}

#[tokio::test(start_paused = true)]
async fn without_marks_unlisted_segments_are_set_aside_and_a_hole_is_an_error() {
    let mut cluster = Cluster::alone(true, &COMPACTED).await;
    cluster.write(0, 0..3).await;
    let old = cluster.files(1, RAFT);
    cluster.write(0, 3..9).await;
    cluster.kill(&[1]).await;
    cluster.replace(1, RAFT, &old);
    cluster.remove_marks();
    for _ in 0..2 {
        cluster.boot(&[1]).await;
        assert!(cluster.partition(1, 0).try_readable().is_err());
        assert!(cluster.set_aside_count().await > 0);
        cluster.kill(&[1]).await;
    }
    cluster.accept_loss(1, "/data/t/0");
    for _ in 0..2 {
        cluster.boot(&[1]).await;
        assert_eq!(cluster.consumer().fetch(0, &[(0, 8)]).await, [[9]]);
        cluster.assert_on_disk(0..9);
        cluster.kill(&[1]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn current_metadata_sets_nothing_aside() {
    for is_standalone in [true, false] {
        let config = [&COMPACTED[..], &[("undo.window.ms", "0")]].concat();
        let mut cluster = Cluster::alone(is_standalone, &config).await;
        cluster.write(0, 0..4).await;
        cluster.kill(&[1]).await;
        cluster.remove_marks();
        cluster.boot(&[1]).await;
        // The broker dies before it has deleted the topic's replicas.
        let topics = Arc::clone(&cluster.brokers[&1].topics);
        let id = topics.current().by_name("t").unwrap().record.id;
        topics.delete(id).await.unwrap();
        drop(topics);
        cluster.kill(&[1]).await;
        cluster.boot(&[1]).await;
        assert_eq!(cluster.set_aside_count().await, 0);
        let is_left = |file: &PathBuf| file.to_string_lossy().contains(&id.to_string());
        assert!(!cluster.files(1, "/data/@segments").keys().any(is_left));
    }
}
