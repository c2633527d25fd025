//! A file system wrapper that repeats the failed reads of a start.
//!
//! Rules:
//! - Retry below the code that judges what it reads, so that none takes a passing error for damage or a missing file.
//!   Checked by `a_broker_starts_whichever_read_fails`.
//! - Repeat no write or sync. After a failed sync, the next one succeeds without writing. Repeat nothing after the start,
//!   when another replica can serve the read sooner.
//!   Checked by `a_read_is_repeated_until_one_fails_for_good_or_the_start_ends`.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use sq_sim::{
    Clock, DirEntry, FileHandle, FileLock, FileSystem, OsFileSystem, PathInfo, ReadAhead,
    SystemClock,
};
use sq_util::read_retry;

/// The retries of one start.
#[derive(Debug)]
pub(crate) struct ReadRetries {
    clock: Arc<dyn Clock>,
    has_ended: AtomicBool,
}

impl ReadRetries {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let has_ended = AtomicBool::new(false);
        Arc::new(Self { clock, has_ended })
    }

    pub(crate) fn wrap(self: &Arc<Self>, inner: Box<dyn FileSystem>) -> RetryingFileSystem {
        RetryingFileSystem {
            inner,
            retries: Arc::clone(self),
        }
    }

    pub(crate) fn end(&self) {
        self.has_ended.store(true, Relaxed);
    }

    async fn run<'a, T>(&self, read: impl Fn() -> BoxFuture<'a, io::Result<T>>) -> io::Result<T> {
        let mut pauses = read_retry::pauses();
        loop {
            let error = match read().await {
                Err(error) if read_retry::may_pass(&error) && !self.has_ended.load(Relaxed) => {
                    error
                }
                outcome => return outcome,
            };
            let Some(pause) = pauses.next() else {
                // Otherwise a dead disk would delay the start once for each file.
                self.end();
                return Err(error);
            };
            tracing::warn!(%error, ?pause, "a read failed during the start; will retry");
            self.clock.sleep(pause).await;
        }
    }
}

/// For the files that a start reads beside the broker's own file system, such as certificates.
pub(crate) fn retrying(fs: OsFileSystem) -> RetryingFileSystem {
    ReadRetries::new(Arc::new(SystemClock)).wrap(Box::new(fs))
}

#[derive(Debug)]
pub(crate) struct RetryingFileSystem {
    inner: Box<dyn FileSystem>,
    retries: Arc<ReadRetries>,
}

impl RetryingFileSystem {
    fn wrap(&self, inner: Box<dyn FileHandle>) -> Box<dyn FileHandle> {
        if self.retries.has_ended.load(Relaxed) {
            return inner;
        }
        Box::new(File {
            inner: inner.into(),
            retries: Arc::clone(&self.retries),
        })
    }
}

#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl FileSystem for RetryingFileSystem {
    async fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(self.wrap(self.retries.run(|| self.inner.open(path)).await?))
    }

    async fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(self.wrap(self.retries.run(|| self.inner.open_read_only(path)).await?))
    }

    async fn list_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.retries.run(|| self.inner.list_dir(path)).await
    }

    async fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>> {
        self.retries.run(|| self.inner.lock(path)).await
    }

    async fn path_info(&self, path: &Path) -> io::Result<PathInfo> {
        self.retries.run(|| self.inner.path_info(path)).await
    }

    async fn disk_space(&self, path: &Path) -> io::Result<Option<(u64, u64)>> {
        self.retries.run(|| self.inner.disk_space(path)).await
    }

    async fn create_new(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(self.wrap(self.inner.create_new(path).await?))
    }

    sq_sim::forward! { inner:
        rename, remove_file, remove_dir, create_dir_all, restrict_dir, sync_dir, shared_memory
    }
}

#[derive(Clone, Debug)]
struct File {
    inner: Arc<dyn FileHandle>,
    retries: Arc<ReadRetries>,
}

#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl FileHandle for File {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.retries.run(|| self.inner.read_at(offset, len)).await
    }

    async fn read_direct_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let read = || self.inner.read_direct_at(offset, len);
        self.retries.run(read).await
    }

    async fn len(&self) -> io::Result<u64> {
        self.retries.run(|| self.inner.len()).await
    }

    async fn allocated_bytes(&self) -> io::Result<Option<u64>> {
        self.retries.run(|| self.inner.allocated_bytes()).await
    }

    fn read_ahead(&self, range: Range<u64>, piece_len: usize) -> Option<Box<dyn ReadAhead>> {
        Some(Box::new(Pieces {
            ahead: Some(self.inner.read_ahead(range.clone(), piece_len)?),
            file: self.clone(),
            rest: range,
            piece_len,
        }))
    }

    sq_sim::forward! { inner:
        is_cached, has_direct_reads, disable_kernel_read_ahead, prefetch, zeros_from, write_at,
        write_direct_at, write_and_sync_at, expect_write_at, sync_data, sync_data_in_background,
        as_any, set_write_caching, is_journaled, sync_all, allocate, zero_range, set_len
    }
}

/// A read-ahead ends at its first error, so plain reads fetch the rest.
#[derive(Debug)]
struct Pieces {
    ahead: Option<Box<dyn ReadAhead>>,
    file: File,
    rest: Range<u64>,
    piece_len: usize,
}

impl Pieces {
    async fn read(&mut self) -> io::Result<Bytes> {
        if let Some(ahead) = &mut self.ahead {
            match ahead.next().await {
                Err(_) if !self.file.retries.has_ended.load(Relaxed) => self.ahead = None,
                piece => return piece,
            }
        }
        let left = usize::try_from(self.rest.end.saturating_sub(self.rest.start));
        match self.piece_len.min(left.unwrap_or(usize::MAX)) {
            0 => Ok(Bytes::new()),
            len => self.file.read_at(self.rest.start, len).await,
        }
    }
}

#[async_trait]
impl ReadAhead for Pieces {
    async fn next(&mut self) -> io::Result<Bytes> {
        let piece = self.read().await;
        self.rest.start = match &piece {
            Ok(piece) => self.rest.start + piece.len() as u64,
            Err(_) => self.rest.end,
        };
        piece
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use sq_config::{HostPort, Settings};
    use sq_sim::test_network::TestNetwork;
    use sq_sim::{Effect, Errno, Fault, InMemoryFileSystem, OpKind};

    use super::*;
    use crate::broker::{Broker, BrokerEnv, StartError};
    use crate::testing::{DIR, TestBroker, batch, disk, new_topic};

    /// Starts a broker as `sq serve` does.
    async fn start(
        disk: &InMemoryFileSystem,
        is_member: bool,
        seed: u64,
    ) -> Result<TestBroker, StartError> {
        let text = format!("data_dir = '{DIR}'\nreserve_bytes = 0\ntopic.retention.ms = -1");
        let mut settings = Settings::from_toml(&text).unwrap();
        crate::testing::adjust(&mut settings);
        settings.inline_decoding = true;
        settings.cluster.bootstrap = is_member;
        settings.cluster.peer_listen = is_member.then(|| HostPort::new("127.0.0.1", 9101));
        let retries = ReadRetries::new(Arc::new(SystemClock));
        let fs = Arc::new(retries.wrap(Box::new(disk.for_this_process())));
        let rng = rand::rngs::StdRng::seed_from_u64(seed);
        let env = BrokerEnv {
            network: TestNetwork::default().host(1),
            ..BrokerEnv::new(fs, Arc::new(SystemClock), rng)
        };
        let started = Broker::start(settings, HostPort::new("localhost", 9092), env).await;
        retries.end();
        started
    }

    #[tokio::test(start_paused = true)]
    async fn a_broker_starts_whichever_read_fails() {
        const READS: [OpKind; 5] = [
            OpKind::Open,
            OpKind::OpenReadOnly,
            OpKind::ListDir,
            OpKind::ReadAt,
            OpKind::Len,
        ];
        let partition = async |broker: &TestBroker| {
            SystemClock.sleep(std::time::Duration::from_secs(5)).await;
            broker.topics.current().by_name("t").unwrap().partitions()[0].clone()
        };
        for (is_member, crashes) in [(false, false), (false, true), (true, false), (true, true)] {
            for skipped in (0..).step_by(sq_sim::test_scale(13, 1)) {
                let disk = InMemoryFileSystem::with_clock(1, Arc::new(SystemClock));
                let broker = start(&disk, is_member, 1).await.unwrap();
                broker.topics.create(new_topic("t")).await.unwrap();
                partition(&broker)
                    .await
                    .append(batch(None, 3, 10))
                    .await
                    .unwrap();
                if crashes {
                    disk.process_crash();
                }
                broker.close().await;
                disk.process_crash();
                disk.inject(Fault::new(Effect::Fail(Errno::Io)).on(&READS).skip(skipped));
                let case = format!("member: {is_member}, crash: {crashes}, read {skipped}");
                let broker = start(&disk, is_member, 2).await.expect(&case);
                let has_failed = disk.faults_left() == 0;
                disk.clear_faults();
                let reader = partition(&broker).await.wait_readable().await.expect(&case);
                assert_eq!(
                    reader.read(0, 1000).await.expect(&case)[0].end_offset,
                    3,
                    "{case}"
                );
                broker.close().await;
                if !has_failed {
                    assert!(skipped > 0);
                    break;
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_is_repeated_until_one_fails_for_good_or_the_start_ends() {
        for fails_for_good in [false, true] {
            let (disk, retries) = (disk(1).await, ReadRetries::new(Arc::new(SystemClock)));
            let fail = |times| disk.inject(Fault::new(Effect::Fail(Errno::Io)).times(times));
            disk.write_file("/data/a", "abc").unwrap();
            let fs = retries.wrap(Box::new(disk.for_this_process()));
            let file = fs.open("/data/a".as_ref()).await.unwrap();
            fail(6);
            assert_eq!(file.read_at(0, 3).await.unwrap(), "abc");
            fail(1);
            file.sync_data().await.unwrap_err();
            if fails_for_good {
                fail(7);
                file.read_at(0, 3).await.unwrap_err();
            } else {
                retries.end();
            }
            fail(1);
            file.read_at(0, 3).await.unwrap_err();
        }
    }

    #[derive(Debug)]
    struct FailsAfter(Option<Bytes>);

    #[async_trait]
    impl ReadAhead for FailsAfter {
        async fn next(&mut self) -> io::Result<Bytes> {
            self.0.take().ok_or(io::ErrorKind::TimedOut.into())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_read_ahead_skips_no_byte() {
        let disk = disk(1).await;
        disk.write_file("/data/a", "abcdefgh").unwrap();
        let mut pieces = Pieces {
            ahead: Some(Box::new(FailsAfter(Some("bc".into())))),
            file: File {
                inner: disk.open("/data/a".as_ref()).await.unwrap().into(),
                retries: ReadRetries::new(Arc::new(SystemClock)),
            },
            rest: 1..6,
            piece_len: 2,
        };
        for expected in ["bc", "de", "f", ""] {
            assert_eq!(pieces.next().await.unwrap(), expected);
        }
    }
}
