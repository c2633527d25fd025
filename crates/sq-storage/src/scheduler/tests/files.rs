//! Scheduled files and the journal above them, in virtual time.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_sim::{
    Clock, DiskLimits, DurableWriteError, Errno, Fault, FileHandle, FileSystem, InMemoryFileSystem,
    OpKind, OsFileSystem, SystemClock, task,
};

use crate::WalConfig;
use crate::journal::{Journal, JournalConfig, JournaledFileSystem};
use crate::log::Executor;
use crate::scheduler::{ClassStats, IoClass, Schedulers};

const MS: Duration = Duration::from_millis(1);
const MIB: usize = 1 << 20;

fn scheduled(inner: impl FileSystem, journal_dir: Option<&Path>) -> JournaledFileSystem {
    let fs = Journal::default().wrap(Arc::new(inner));
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let metadata = vec!["/data/@raft".into()];
    let dir = journal_dir.unwrap_or(Path::new("/data/@journal"));
    let schedulers = Schedulers::new(dir.into(), journal_dir.is_some(), metadata, &clock);
    fs.schedule(schedulers);
    fs
}

/// A disk of 5 ms and 5 MB/s, without a page cache.
async fn slow_disk() -> (InMemoryFileSystem, JournaledFileSystem) {
    let disk = InMemoryFileSystem::with_clock(1, Arc::new(SystemClock));
    for dir in ["/data/@raft", "/journal"] {
        disk.create_dir_all(Path::new(dir)).await.unwrap();
    }
    disk.set_limits(Some(DiskLimits {
        latency: 5 * MS,
        iops: 0,
        bytes_per_second: 5_000_000,
    }));
    disk.make_reads_cold();
    (disk.clone(), scheduled(disk, None))
}

async fn create(fs: &JournaledFileSystem, path: &str) -> Box<dyn FileHandle> {
    fs.create_new(Path::new(path)).await.unwrap()
}

fn stats(fs: &JournaledFileSystem, disk: usize, class: IoClass) -> ClassStats {
    fs.schedulers().unwrap().stats()[disk].classes[class as usize]
}

fn filled(len: usize) -> [Bytes; 1] {
    [vec![7; len].into()]
}

/// The longest of twenty appends of `len` bytes.
async fn longest_append(file: &dyn FileHandle, len: usize) -> Duration {
    let mut longest = Duration::ZERO;
    for number in 0..20 {
        SystemClock.sleep(17 * MS).await;
        let began = SystemClock.now();
        let offset = number * len as u64;
        file.write_and_sync_at(offset, &filled(len)).await.unwrap();
        longest = longest.max(SystemClock.now() - began);
    }
    longest
}

#[tokio::test(start_paused = true)]
async fn appends_and_the_metadata_wait_for_no_backlog_of_reads_or_writes() {
    for is_reading in [true, false] {
        let (disk, fs) = slow_disk().await;
        for number in 0..8 {
            let path = format!("/data/{number}");
            disk.write_file(&path, vec![0; MIB]).unwrap();
            let file = fs.open(Path::new(&path)).await.unwrap();
            task::spawn(async move {
                for _ in 0..4 {
                    if is_reading {
                        file.read_at(0, MIB).await.unwrap();
                    } else {
                        file.write_and_sync_at(0, &filled(MIB)).await.unwrap();
                    }
                }
            });
        }
        let small = create(&fs, "/data/small").await;
        SystemClock.sleep(1500 * MS).await;
        longest_append(&*small, 100).await;
        let longest = longest_append(&*small, 100).await;
        // The backlog would take 1.6 s.
        assert!(longest <= 50 * MS, "{longest:?}");
        longest_append(&*create(&fs, "/data/@raft/log").await, 100_000).await;
        let metadata = stats(&fs, 0, IoClass::Metadata);
        assert_eq!((metadata.bytes, metadata.wait), (2_000_000, Duration::ZERO));
        let class = [IoClass::BulkAppend, IoClass::ColdRead][usize::from(is_reading)];
        let backlog = stats(&fs, 0, class);
        assert!(backlog.queued > 0 && backlog.wait > Duration::from_secs(8));
        assert!(backlog.bytes > 10_000_000, "{backlog:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_append_passes_the_large_ones_in_the_journal() {
    let (_, fs) = slow_disk().await;
    let mut config = JournalConfig::new(&WalConfig::new("/data"), Arc::new(SystemClock));
    config.direct_files = 0;
    let executor = Executor::Runtime(tokio::runtime::Handle::current());
    let journal = fs.start(config, executor).await.unwrap();
    let small = create(&fs, "/data/small.wal").await;
    let mut files = Vec::new();
    for number in 0..60 {
        files.push(create(&fs, &format!("/data/{number}.wal")).await);
    }
    fs.sync_dir(Path::new("/data")).await.unwrap();
    for file in files {
        task::spawn(async move {
            for number in 0..20 {
                let data = filled(50_000);
                let written = file.write_and_sync_at(number * 50_000, &data).await;
                written.unwrap();
            }
        });
    }
    longest_append(&*small, 100).await;
    let other = create(&fs, "/data/other.wal").await;
    fs.sync_dir(Path::new("/data")).await.unwrap();
    let before = journal.stats().entries;
    let longest = longest_append(&*other, 100).await;
    // The large appends that wait would take 600 ms.
    assert!(longest <= 300 * MS, "{longest:?}");
    assert!(journal.stats().entries - before > 80);
}

async fn check_chunks(fs: &JournaledFileSystem, path: &Path, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let file = fs.create_new(path).await.unwrap();
    let mut content = Vec::new();
    for byte in 1..=sq_sim::test_scale(6_u8, 60) {
        let offset = rng.random_range(0..=content.len().min(MIB));
        let part = |n: u8| Bytes::from(vec![byte + n; rng.random_range(0..2 * MIB) >> (4 * n)]);
        let mut data: Vec<_> = (0..4).map(part).collect();
        let len = data.iter().map(Bytes::len).sum::<usize>();
        match byte % 3 {
            0 => file.write_direct_at(offset as u64, &data).await.unwrap(),
            1 => file.write_and_sync_at(offset as u64, &data).await.unwrap(),
            _ => {
                data = vec![vec![0; len].into()];
                file.zero_range(offset as u64, len as u64).await.unwrap();
            }
        }
        content.resize(content.len().max(offset + len), 0);
        content[offset..offset + len].copy_from_slice(&data.concat());
        let mut from = rng.random_range(0..=content.len());
        for len in [0, 1000, 5000, 700_000, usize::MAX, 10] {
            let end = from.saturating_add(len).min(content.len());
            assert!(file.read_at(from as u64, len).await.unwrap() == content[from..end]);
            from = end;
        }
    }
    assert!(file.read_at(0, usize::MAX).await.unwrap() == content);
    assert!(file.read_at(u64::MAX, 10).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn chunks_read_and_write_the_same_bytes_as_whole_calls() {
    let (_, fs) = slow_disk().await;
    check_chunks(&fs, Path::new("/data/a"), 1).await;
    let dir = tempfile::tempdir().unwrap();
    let real = scheduled(OsFileSystem::inline().with_direct_writes(), None);
    check_chunks(&real, &dir.path().join("a"), 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_chunked_append_is_durable_and_says_which_step_failed() {
    let (disk, fs) = slow_disk().await;
    let file = create(&fs, "/data/a").await;
    for dir in ["/", "/data"] {
        fs.sync_dir(Path::new(dir)).await.unwrap();
    }
    let data = filled(4 * MIB);
    disk.fail_next(OpKind::WriteAt, Errno::NoSpace);
    let failed = file.write_and_sync_at(0, &data).await;
    assert!(matches!(failed, Err(DurableWriteError::Write(_))));
    disk.take_trace();
    file.write_and_sync_at(0, &data).await.unwrap();
    assert!(disk.read_durable("/data/a").unwrap() == data[0]);
    let count = |kind| disk.trace().iter().filter(|op| op.kind == kind).count();
    assert!(count(OpKind::WriteAt) > 4 && count(OpKind::SyncData) == 1);
    disk.fail_next(OpKind::SyncData, Errno::NoSpace);
    let failed = file.write_and_sync_at(0, &data).await;
    assert!(matches!(failed, Err(DurableWriteError::Sync(_))));
}

#[tokio::test(start_paused = true)]
async fn a_hung_file_delays_other_work_only_briefly() {
    let (disk, fs) = slow_disk().await;
    let hung = create(&fs, "/data/hung").await;
    hung.write_at(0, &filled(3 * MIB)).await.unwrap();
    disk.inject(Fault::delay(Duration::from_hours(1)).path_ends_with("hung"));
    task::spawn(IoClass::Files.scope(async move { hung.sync_data().await }));
    let other = create(&fs, "/data/other").await;
    SystemClock.sleep(MS).await;
    other.write_and_sync_at(0, &filled(70_000)).await.unwrap();
    let wait = stats(&fs, 0, IoClass::BulkAppend).wait;
    assert!((99 * MS..200 * MS).contains(&wait), "{wait:?}");
}

#[tokio::test(start_paused = true)]
async fn a_bad_sector_ahead_fails_no_read_before_it() {
    let (disk, fs) = slow_disk().await;
    disk.write_file("/data/a", vec![7; MIB]).unwrap();
    let bad = Fault::new(sq_sim::Effect::Fail(Errno::Io)).bytes(50_000..50_001);
    disk.inject(bad.on(&[OpKind::ReadAt]).always());
    let file = fs.open(Path::new("/data/a")).await.unwrap();
    for offset in [0, 1000, 2000] {
        assert_eq!(file.read_at(offset, 1000).await.unwrap().len(), 1000);
    }
    file.read_at(49_500, 1000).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn io_counts_for_its_disk_and_class_and_cached_reads_for_none() {
    let (disk, _) = slow_disk().await;
    let fs = scheduled(disk.clone(), Some(Path::new("/journal")));
    for path in ["/journal/a", "/data/a"] {
        let file = create(&fs, path).await;
        file.write_and_sync_at(0, &filled(100_000)).await.unwrap();
    }
    assert_eq!(stats(&fs, 1, IoClass::Journal).bytes, 100_000);
    assert_eq!(stats(&fs, 0, IoClass::BulkAppend).bytes, 100_000);
    let file = fs.open(Path::new("/data/a")).await.unwrap();
    let read = || IoClass::Upload.scope(file.read_at(0, 100_000));
    read().await.unwrap();
    disk.set_limits(None);
    read().await.unwrap();
    assert_eq!(stats(&fs, 0, IoClass::Upload).bytes, 100_000);
    assert_eq!(stats(&fs, 1, IoClass::Upload).bytes, 0);
}
