//! Read-ahead, against a model of the page cache.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use sq_sim::{Clock, DurableWriteError, FileHandle, SystemClock};

use crate::scheduler::handle::ScheduledFile;
use crate::scheduler::{IoClass, Schedulers};

const MS: Duration = Duration::from_millis(1);
const MIB: u64 = 1 << 20;
const PAGE: u64 = 4096;
const LEN: u64 = 64 * MIB;

#[derive(Debug, Default)]
struct Cache {
    pages: BTreeSet<u64>,
    disk_reads: u64,
    prefetches: u64,
    /// The calls that returned data.
    copies: u64,
    copied_bytes: u64,
    /// As on overlayfs and tmpfs, which lack `RWF_NOWAIT`.
    is_unknown: bool,
    lacks_kernel_read_ahead: bool,
    has_direct_reads: bool,
    direct_bytes: u64,
    /// Added once to the next direct read.
    pause: Duration,
}

/// A file of zeros that can only be read.
#[derive(Debug)]
struct Cached {
    cache: Arc<Mutex<Cache>>,
    time_per_mib: Duration,
}

impl Cached {
    fn missing(&self, range: Range<u64>) -> Vec<u64> {
        let cache = self.cache.lock();
        let pages = range.start / PAGE..range.end.min(LEN).div_ceil(PAGE);
        pages.filter(|page| !cache.pages.contains(page)).collect()
    }

    async fn load(&self, range: Range<u64>) {
        let missing = self.missing(range);
        if !missing.is_empty() {
            let pages = u32::try_from(missing.len()).unwrap();
            SystemClock.sleep(self.time_per_mib * pages / 256).await;
            let mut cache = self.cache.lock();
            cache.disk_reads += 1;
            cache.pages.extend(missing);
        }
    }
}

#[async_trait]
impl FileHandle for Cached {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let end = offset + len as u64;
        self.load(offset..end).await;
        let mut cache = self.cache.lock();
        cache.copies += 1;
        cache.copied_bytes += len as u64;
        assert!(cache.lacks_kernel_read_ahead, "it would pass the scheduler");
        Ok(vec![0; len].into())
    }

    fn is_cached(&self, offset: u64, len: usize) -> bool {
        self.missing(offset..offset + len as u64).is_empty() && !self.cache.lock().is_unknown
    }

    fn has_direct_reads(&self) -> bool {
        self.cache.lock().has_direct_reads
    }

    async fn read_direct_at(&self, _: u64, len: usize) -> io::Result<Bytes> {
        let pages = u32::try_from(len as u64 / PAGE).unwrap();
        let pause = std::mem::take(&mut self.cache.lock().pause);
        let time = self.time_per_mib * pages / 256 + pause;
        // The paused clock rounds a sleep up to a millisecond.
        tokio::time::advance(time).await;
        self.cache.lock().direct_bytes += len as u64;
        Ok(vec![0; len].into())
    }

    fn disable_kernel_read_ahead(&self) {
        self.cache.lock().lacks_kernel_read_ahead = true;
    }

    async fn prefetch(&self, range: Range<u64>) {
        self.cache.lock().prefetches += 1;
        self.load(range).await;
    }

    async fn write_at(&self, _: u64, _: &[Bytes]) -> io::Result<()> {
        unreachable!()
    }

    async fn write_and_sync_at(&self, _: u64, _: &[Bytes]) -> Result<(), DurableWriteError> {
        unreachable!()
    }

    async fn sync_data(&self) -> io::Result<()> {
        unreachable!()
    }

    async fn sync_all(&self) -> io::Result<()> {
        unreachable!()
    }

    async fn allocate(&self, _: u64, _: u64) -> io::Result<()> {
        unreachable!()
    }

    async fn zero_range(&self, _: u64, _: u64) -> io::Result<()> {
        unreachable!()
    }

    async fn len(&self) -> io::Result<u64> {
        Ok(LEN)
    }

    async fn set_len(&self, _: u64) -> io::Result<()> {
        unreachable!()
    }
}

struct Reader {
    file: ScheduledFile,
    cache: Arc<Mutex<Cache>>,
    schedulers: Schedulers,
    has_appends: bool,
}

impl Reader {
    fn new(time_per_mib: Duration) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let schedulers = Schedulers::new("/journal".into(), false, Vec::new(), &clock);
        let cache = Arc::default();
        let inner = Box::new(Cached {
            cache: Arc::clone(&cache),
            time_per_mib,
        });
        Self {
            file: ScheduledFile::new(inner, schedulers.route(Path::new("/a"))),
            cache,
            schedulers,
            has_appends: false,
        }
    }

    /// Works for 10 ms after each read. Returns how many reads waited for the disk.
    async fn read(&self, numbers: impl IntoIterator<Item = u64>, bytes: u64) -> usize {
        let mut waits = 0;
        for number in numbers {
            if self.has_appends {
                self.schedulers.journal().protect();
            }
            let began = SystemClock.now();
            let read = self.file.read_at(number * bytes, bytes.try_into().unwrap());
            IoClass::Upload.scope(read).await.unwrap();
            waits += usize::from(SystemClock.now() > began);
            SystemClock.sleep(10 * MS).await;
        }
        waits
    }

    fn counted_bytes(&self) -> u64 {
        self.schedulers.stats()[0].classes[IoClass::Upload as usize].bytes
    }

    fn loaded_bytes(&self) -> u64 {
        self.cache.lock().pages.len() as u64 * PAGE
    }
}

#[tokio::test(start_paused = true)]
async fn beside_appends_a_fast_disk_prefetches_for_a_sequential_reader_and_counts_it_once() {
    let mut reader = Reader::new(MS);
    reader.has_appends = true;
    assert_eq!(reader.read(0..32, MIB).await, 2);
    assert_eq!(reader.loaded_bytes(), 34 * MIB);
    assert_eq!(reader.counted_bytes(), 34 * MIB);
}

#[tokio::test(start_paused = true)]
async fn a_fast_disk_is_read_directly_even_through_pauses_of_the_cpu() {
    for has_appends in [false, true] {
        let mut reader = Reader::new(MS / 2);
        reader.has_appends = has_appends;
        reader.cache.lock().has_direct_reads = true;
        for first in (0..64).step_by(8) {
            reader.cache.lock().pause = 100 * MS;
            reader.read(first..first + 8, MIB).await;
        }
        assert_eq!(reader.loaded_bytes(), 0);
        assert_eq!(reader.cache.lock().direct_bytes, 64 * MIB);
        assert_eq!(reader.counted_bytes(), 64 * MIB);
    }
}

#[tokio::test(start_paused = true)]
async fn the_readers_of_a_slow_disk_share_the_page_cache() {
    let reader = Reader::new(8 * MS);
    reader.cache.lock().has_direct_reads = true;
    for _ in 0..8 {
        reader.read(0..32, MIB).await;
    }
    assert_eq!(reader.cache.lock().direct_bytes, 64 * MIB);
    assert!(reader.counted_bytes() <= (64 + 34) * MIB);
    // The disk may have become faster, or less busy.
    SystemClock.sleep(10_000 * MS).await;
    assert_eq!(reader.read(0..32, MIB).await, 2);
    assert_eq!(reader.cache.lock().direct_bytes, 66 * MIB);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_read_ahead_for_scattered_reads_or_on_a_slow_disk() {
    let scattered = Reader::new(MS);
    scattered.read((0..32).map(|n| n * 7 % 64), MIB).await;
    let slow = Reader::new(40 * MS);
    slow.read(0..32, MIB).await;
    for reader in [scattered, slow] {
        assert_eq!(reader.cache.lock().prefetches, 0);
        assert_eq!(reader.loaded_bytes(), 32 * MIB);
    }
}

#[tokio::test(start_paused = true)]
async fn small_sequential_reads_share_a_disk_read() {
    let reader = Reader::new(MS);
    reader.read(0..65, PAGE).await;
    // The first read, two of 128 KiB, and a chunk that was made small to measure the baseline.
    assert_eq!(reader.cache.lock().disk_reads, 4);
    assert_eq!(reader.counted_bytes(), 65 * PAGE);
}

#[tokio::test(start_paused = true)]
async fn small_reads_are_not_amplified_where_the_cache_is_unknown() {
    let reader = Reader::new(MS);
    reader.cache.lock().is_unknown = true;
    reader.read(0..65, PAGE).await;
    assert_eq!(reader.counted_bytes(), 65 * PAGE);
    // Once into the page cache, and once from there.
    assert!(reader.cache.lock().copied_bytes <= 2 * 65 * PAGE);
}

/// Regression: a batch of 100 MiB took a broker over its memory limit.
#[tokio::test(start_paused = true)]
async fn a_long_read_takes_the_disk_in_chunks_but_its_memory_only_once() {
    let reader = Reader::new(8 * MS);
    reader.read([0], 32 * MIB).await;
    assert!(reader.cache.lock().disk_reads >= 32);
    assert_eq!(reader.cache.lock().copies, 1);
    assert_eq!(reader.counted_bytes(), 32 * MIB);
}
