//! The scrub's reads, which are rate-limited and outlast a passing error.

use std::io;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use sq_sim::{Clock, DurableWriteError, FileHandle, Instant};

/// The pauses between the attempts of a failed call, because its error may pass.
const RETRY_PAUSES: [Duration; 3] = [
    Duration::from_secs(1),
    Duration::from_secs(5),
    Duration::from_secs(25),
];

/// A shared read rate limiter.
#[derive(Debug)]
pub(super) struct Pace {
    clock: Arc<dyn Clock>,
    bytes_per_second: NonZeroU64,
    /// When the next read may start. Idle time earns no credit.
    ready_at: Mutex<Instant>,
    /// No read has succeeded since a call failed for good. Pauses would delay the findings on a dead disk.
    is_failing: AtomicBool,
}

impl Pace {
    pub(super) fn new(clock: Arc<dyn Clock>, bytes_per_second: NonZeroU64) -> Self {
        Self {
            ready_at: Mutex::new(clock.now()),
            clock,
            bytes_per_second,
            is_failing: AtomicBool::new(false),
        }
    }

    pub(super) async fn retry<T, C: Future<Output = io::Result<T>>>(
        &self,
        call: impl Fn() -> C,
    ) -> io::Result<T> {
        let mut pauses = RETRY_PAUSES.into_iter();
        loop {
            let error = match call().await {
                Err(error) if error.kind() != io::ErrorKind::NotFound => error,
                result => return result,
            };
            let Some(pause) = pauses.next().filter(|_| !self.is_failing.load(Relaxed)) else {
                self.is_failing.store(true, Relaxed);
                return Err(error);
            };
            self.clock.sleep(pause).await;
        }
    }

    pub(super) async fn wait(&self) {
        let left = self
            .ready_at
            .lock()
            .saturating_duration_since(self.clock.now());
        if !left.is_zero() {
            self.clock.sleep(left).await;
        }
    }

    pub(super) fn took(&self, bytes: usize) {
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(self.bytes_per_second.get());
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        let mut ready_at = self.ready_at.lock();
        *ready_at = (*ready_at).max(self.clock.now()) + cost;
    }
}

/// A rate-limited, read-only file.
#[derive(Debug)]
pub(super) struct PacedFile {
    pub(super) file: Box<dyn FileHandle>,
    pub(super) pace: Arc<Pace>,
}

fn read_only<T>() -> io::Result<T> {
    Err(io::ErrorKind::PermissionDenied.into())
}

#[async_trait]
impl FileHandle for PacedFile {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.pace.wait().await;
        let bytes = self.pace.retry(|| self.file.read_at(offset, len)).await?;
        self.pace.is_failing.store(false, Relaxed);
        self.pace.took(bytes.len());
        Ok(bytes)
    }

    async fn write_at(&self, _: u64, _: &[Bytes]) -> io::Result<()> {
        read_only()
    }

    async fn write_and_sync_at(&self, _: u64, _: &[Bytes]) -> Result<(), DurableWriteError> {
        read_only().map_err(DurableWriteError::Write)
    }

    async fn sync_data(&self) -> io::Result<()> {
        read_only()
    }

    async fn sync_all(&self) -> io::Result<()> {
        read_only()
    }

    async fn allocate(&self, _: u64, _: u64) -> io::Result<()> {
        read_only()
    }

    async fn zero_range(&self, _: u64, _: u64) -> io::Result<()> {
        read_only()
    }

    async fn len(&self) -> io::Result<u64> {
        self.file.len().await
    }

    async fn set_len(&self, _: u64) -> io::Result<()> {
        read_only()
    }
}
