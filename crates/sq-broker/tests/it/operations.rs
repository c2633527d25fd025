//! What operators do to a data directory: lose files, restore copies, link directories.
#![expect(clippy::disallowed_methods, reason = "these tests act as an operator")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::{DeleteTopicsRequest, InitProducerIdRequest};
use sq_sim::{Clock, OsFileSystem, SystemClock};
use sq_storage::{TopicName, WalConfig, WalWriter};
use tempfile::TempDir;

use crate::commands;
use crate::support::child::{RunToExit, Watched, wait_for};
use crate::support::{Batch, Client, PRODUCE, TestBroker, block_on, forged, name, produce};

const RECORDS: i64 = 20;

/// A stopped broker whose topic `t` has [`RECORDS`] records in several segments.
async fn filled() -> Arc<TempDir> {
    let broker = TestBroker::with(|config| config.reserve_bytes = 0).await;
    let mut client = broker.client().await;
    assert_eq!(
        client
            .create("t", 1, &[("segment.bytes", "4096"), ("retention.ms", "-1")])
            .await,
        0
    );
    for _ in 0..RECORDS {
        client.append("t", Batch::of(1).sized(500).bytes()).await;
    }
    broker.stop().await
}

fn copy(dir: &TempDir) -> Arc<TempDir> {
    let copy = TempDir::new().unwrap();
    let status = Command::new("cp")
        .arg("-a")
        .arg(dir.path().join("data"))
        .arg(copy.path())
        .status();
    assert!(status.unwrap().success());
    Arc::new(copy)
}

fn list(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();
    paths
}

fn segments(partition: &Path) -> Vec<PathBuf> {
    list(partition)
        .into_iter()
        .filter(|path| path.extension() == Some("wal".as_ref()))
        .collect()
}

fn verify(dir: &TempDir) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_sq"))
        .args(["segment", "verify"])
        .arg(dir.path().join("data"))
        .run_to_exit();
    (
        output.status.success(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

async fn append(broker: &TestBroker) -> (i16, i64) {
    let response = broker
        .client()
        .await
        .produce("t", Batch::of(1).bytes())
        .await;
    (response.error_code, response.base_offset)
}

#[test]
fn lost_files_are_reported_and_their_offsets_are_never_reused() {
    block_on(async {
        let original = filled().await;
        let last = segments(&original.path().join("data/t/0")).pop().unwrap();
        let last = format!("t/0/{}", last.file_name().unwrap().display());
        let cases: [&[&str]; 4] = [&["t"], &["t/0"], &[&last], &[&last, "t/0/manifest"]];
        for lost in cases {
            let dir = copy(&original);
            let data = dir.path().join("data");
            for (n, path) in lost.iter().enumerate() {
                fs::rename(data.join(path), dir.path().join(n.to_string())).unwrap();
            }
            assert!(verify(&dir).1.contains("DAMAGED"), "{lost:?}");
            let broker = TestBroker::again(dir).await;
            assert_ne!(append(&broker).await.0, 0, "{lost:?}");
            let dir = broker.stop().await;

            fs::create_dir_all(data.join("t/0")).unwrap();
            fs::write(data.join("t/0/accept-data-loss"), "").unwrap();
            let broker = TestBroker::again(dir).await;
            assert_eq!(append(&broker).await, (0, RECORDS), "{lost:?}");
            assert!(!data.join("t/0/accept-data-loss").exists());
            let broker = broker.restart().await;
            let mut client = broker.client().await;
            assert_eq!(client.fetch("t", RECORDS).await.1.len(), 1, "{lost:?}");
            let kept_records = !client.fetch("t", 0).await.1.is_empty();
            assert_eq!(kept_records, lost[0] == last, "{lost:?}");
            broker.stop().await;
        }
    });
}

#[test]
fn a_directory_lost_right_after_the_first_append_is_noticed() {
    block_on(async {
        let broker = TestBroker::with(|config| config.reserve_bytes = 0).await;
        broker.client_with("t").await;
        assert_eq!(append(&broker).await, (0, 0));
        // As after a kill, the copy has no clean shutdown.
        fs::rename(broker.data_dir().join("t"), broker.dir.path().join("t")).unwrap();
        let broker = TestBroker::again(copy(&broker.dir)).await;
        assert_ne!(append(&broker).await.0, 0);
        let dir = broker.stop().await;
        fs::create_dir_all(dir.path().join("data/t/0")).unwrap();
        fs::write(dir.path().join("data/t/0/accept-data-loss"), "1000\n").unwrap();
        assert_eq!(append(&TestBroker::again(dir).await).await, (0, 1000));
    });
}

#[test]
fn a_log_that_ends_before_its_recovery_point_stays_offline_until_the_loss_is_accepted() {
    block_on(async {
        let broker = TestBroker::with(|config| config.reserve_bytes = 0).await;
        let mut client = broker.client_with("t").await;
        for _ in 0..RECORDS {
            client
                .append("t", Batch::of(1).sized(100_000).bytes())
                .await;
        }
        // As after a kill, only the recovery point and its snapshot know the end.
        let dir = broker.stop().await;
        let partition = dir.path().join("data/t/0");
        fs::remove_file(partition.join("manifest")).unwrap();
        fs::remove_dir_all(dir.path().join("data/@offsets")).unwrap();
        let segment = fs::File::options()
            .write(true)
            .open(&segments(&partition)[0]);
        segment.unwrap().set_len(250_000).unwrap();
        let broker = TestBroker::again(dir).await;
        assert_ne!(append(&broker).await.0, 0);
        let broker = broker.restart().await;
        assert_ne!(append(&broker).await.0, 0);
        let dir = broker.stop().await;
        fs::write(partition.join("accept-data-loss"), "").unwrap();
        assert_eq!(append(&TestBroker::again(dir).await).await, (0, RECORDS));
    });
}

#[test]
fn a_shortened_log_continues_after_a_lost_journal_or_topic_recover() {
    block_on(async {
        let shorter = filled().await;
        let broker = TestBroker::again(copy(&shorter)).await;
        assert_eq!(append(&broker).await, (0, RECORDS));
        let longer = broker.stop().await;
        for has_lost_journal in [true, false] {
            let (dir, old) = (copy(&longer), copy(&shorter));
            let data = dir.path().join("data");
            fs::remove_dir_all(data.join("t")).unwrap();
            fs::rename(old.path().join("data/t"), data.join("t")).unwrap();
            fs::create_dir_all(data.join("@journal")).unwrap();
            fs::write(data.join("@journal/accept-data-loss"), "").unwrap();
            if has_lost_journal {
                fs::write(data.join("@journal-in-use"), "").unwrap();
            }
            let broker = TestBroker::again(dir).await;
            let sq = |line| commands::sq(broker.address, line, "").unwrap();
            for (line, verb) in [
                ("topic recover --all", "would recover"),
                ("topic recover --all --yes", "recovered"),
            ] {
                let shown = sq(line);
                assert_eq!(shown.starts_with(verb), !has_lost_journal, "{shown}");
            }
            assert_eq!(append(&broker).await, (0, RECORDS + 1));
            let damage = sq("topic skip-damage t --partition 0");
            assert!(damage.contains("can be read"), "{damage}");
            assert!(!data.join("@journal/accept-data-loss").exists());
            let (is_intact, report) = verify(&*broker.stop().await);
            assert!(is_intact, "{report}");
        }
    });
}

#[test]
fn a_lost_manifest_alone_loses_no_record() {
    block_on(async {
        let dir = filled().await;
        fs::remove_file(dir.path().join("data/t/0/manifest")).unwrap();
        let broker = TestBroker::again(dir).await;
        assert_eq!(append(&broker).await, (0, RECORDS));
        assert_eq!(broker.client().await.fetch("t", 0).await.1[0].0, 0);
    });
}

#[test]
fn linked_directories_are_served_verified_and_deleted() {
    block_on(async {
        let original = filled().await;
        for linked in ["data/t", "data/t/0"] {
            let dir = copy(&original);
            let disk = dir.path().join("disk");
            fs::rename(dir.path().join(linked), &disk).unwrap();
            symlink(&disk, dir.path().join(linked)).unwrap();
            let foreign = [disk.join("lost+found"), disk.join("notes.txt")];
            fs::create_dir(&foreign[0]).unwrap();
            fs::write(foreign[0].join("00000000000000000000.wal"), "junk").unwrap();
            fs::set_permissions(&foreign[0], fs::Permissions::from_mode(0o000)).unwrap();
            fs::write(&foreign[1], "kept").unwrap();
            fs::remove_dir_all(dir.path().join("data/@offsets")).unwrap();
            let (is_ok, output) = verify(&dir);
            assert!(is_ok && output.contains("t/0/0"), "{output}");

            let broker = TestBroker::again(dir).await;
            assert_eq!(append(&broker).await, (0, RECORDS));
            let request = DeleteTopicsRequest::default()
                .with_timeout_ms(30_000)
                .with_topic_names(vec![name("t")]);
            let sq = |line| commands::sq(broker.address, line, "").unwrap();
            sq("topic delete t");
            sq("topic undo t --yes");
            assert_eq!(append(&broker).await, (0, RECORDS + 1));
            assert_eq!(
                broker.client().await.call(4, &request).await.responses[0].error_code,
                0
            );
            sq("topic purge t --yes");
            while list(broker.data_dir())
                .iter()
                .any(|path| path.to_string_lossy().contains("@deleted"))
            {
                SystemClock.sleep(Duration::from_millis(10)).await;
            }
            assert_eq!(list(&disk), foreign);
            assert!(list(&broker.data_dir().join("@offsets")).is_empty());
            fs::set_permissions(&foreign[0], fs::Permissions::from_mode(0o700)).unwrap();
        }
    });
}

#[test]
fn a_new_topic_uses_an_empty_directory_that_was_linked_for_it() {
    block_on(async {
        let broker = TestBroker::start().await;
        let disk = broker.dir.path().join("disk");
        fs::create_dir_all(disk.join("lost+found")).unwrap();
        symlink(&disk, broker.data_dir().join("t")).unwrap();
        broker.client_with("t").await;
        assert_eq!(append(&broker).await, (0, 0));
        let _dir = broker.stop().await;
        assert_eq!(segments(&disk.join("0")).len(), 1);
    });
}

#[test]
fn verify_finds_malformed_records_under_a_valid_checksum() {
    block_on(async {
        let dir = TempDir::new().unwrap();
        let config = WalConfig::new(dir.path().join("data"));
        let mut log = WalWriter::new(
            Arc::new(OsFileSystem::inline()),
            config,
            TopicName::new("t").unwrap(),
            0,
        )
        .await
        .unwrap();
        // The attributes claim gzip.
        let payload = vec![forged(&Batch::of(1).bytes(), 22, &[1])];
        let batch = sq_storage::Batch {
            payload,
            record_count: 1,
            max_timestamp_ms: 0,
            leader_epoch: 0,
        };
        log.append_batches(&[batch]).await.unwrap();
        let (is_ok, output) = verify(&dir);
        assert!(!is_ok && output.contains("malformed"), "{output}");
    });
}

#[test]
fn a_restored_directory_reuses_no_producer_id_or_leader_epoch() {
    block_on(async {
        let original = filled().await;
        let backup = copy(&original);
        let mut last = (0, 0);
        for dir in [&original, &original, &original, &backup] {
            let broker = TestBroker::again(Arc::clone(dir)).await;
            let mut client = broker.client().await;
            let request = InitProducerIdRequest::default().with_transactional_id(None);
            let id = client.call(4, &request).await.producer_id.0;
            let epoch = client.describe("t").await.partitions[0].leader_epoch;
            assert!(
                id > last.0 && epoch > last.1,
                "{id}, {epoch} after {last:?}"
            );
            last = (id, epoch);
            broker.stop().await;
        }
    });
}

/// An `sq serve` process with a limit of 256 open files, killed when dropped.
struct Process(Watched);

impl Process {
    async fn start(dir: &TempDir, flags: &[&str]) -> (Self, Client) {
        let mut process = Self(Watched::spawn(
            Command::new("sh")
                .args([
                    "-c",
                    r#"ulimit -n 256 && exec "$0" "$@""#,
                    env!("CARGO_BIN_EXE_sq"),
                ])
                .args(["serve", "--listen", "127.0.0.1:0", "--data-dir", "data"])
                .args(flags)
                .current_dir(dir.path())
                .env("SQ_LOG", "error")
                .stdout(Stdio::piped()),
        ));
        let greeting = wait_for(&mut process.0, "start", |child| {
            let output = BufReader::new(child.stdout.as_mut().unwrap());
            output.lines().next()
        });
        let greeting = greeting.unwrap().unwrap();
        let address = greeting.split(' ').nth(3).unwrap().parse().unwrap();
        (process, Client::connect(address).await)
    }
}

/// Produces to topic `t`, retrying while the partition opens, and returns the base offset.
#[expect(clippy::panic, reason = "fails the calling test")]
async fn append_when_ready(client: &mut Client, partition: i32, batch: &Batch) -> i64 {
    for _ in 0..300 {
        let response = client
            .call(PRODUCE, &produce("t", partition, -1, batch.bytes()))
            .await;
        let result = &response.responses[0].partition_responses[0];
        if result.error_code == 0 {
            return result.base_offset;
        }
        SystemClock.sleep(Duration::from_millis(100)).await;
    }
    panic!("partition {partition} accepts no records");
}

#[test]
fn more_partitions_than_descriptors_keep_working() {
    block_on(async {
        let dir = TempDir::new().unwrap();
        let (_process, mut client) = Process::start(&dir, &[]).await;
        assert_eq!(
            client.create("t", 300, &[("segment.bytes", "65536")]).await,
            0
        );
        for offset in 0..2 {
            for partition in 0..300 {
                assert_eq!(
                    append_when_ready(&mut client, partition, &Batch::of(1)).await,
                    offset
                );
            }
        }
    });
}

#[test]
fn bootstrapping_a_cluster_keeps_records_producers_and_epochs() {
    block_on(async {
        let broker = TestBroker::again(filled().await).await;
        let mut client = broker.client().await;
        let batch = Batch::of(1).by(7, 0, 0);
        client.append("t", batch.bytes()).await;
        let (_, records) = client.fetch("t", 0).await;
        let epoch = client.describe("t").await.partitions[0].leader_epoch;
        let dir = broker.stop().await;
        for next in [RECORDS + 1, RECORDS + 2] {
            let (_process, mut client) = Process::start(&dir, &["--bootstrap-cluster"]).await;
            assert_eq!(append_when_ready(&mut client, 0, &batch).await, RECORDS);
            assert_eq!(append_when_ready(&mut client, 0, &Batch::of(1)).await, next);
            assert!(client.describe("t").await.partitions[0].leader_epoch > epoch);
            for record in &records {
                assert_eq!(client.poll("t", record.0).await.1[0], *record);
            }
        }
        assert!(!dir.path().join("data/t").exists());
        let (is_ok, output) = verify(&dir);
        assert!(is_ok && output.contains("@segments"), "{output}");
    });
}
