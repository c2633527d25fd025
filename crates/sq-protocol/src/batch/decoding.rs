//! Runs CPU-heavy batch work off the network threads.

use std::sync::Arc;

use bytes::Bytes;
use sq_util::work_timer::WorkTimer;
use tokio::sync::Semaphore;

use super::codec::Compression;
use super::header::BatchHeader;
use super::record::{RecordError, RecordSummary, validate_records, validate_within};

/// Concurrent jobs. This bounds the memory used for decompression.
pub const MAX_JOBS: usize = 4;

/// Up to these sizes validation delays other requests by about a millisecond at most.
const INLINE_UNCOMPRESSED_BYTES: usize = 1 << 20;
const INLINE_COMPRESSED_BYTES: usize = 128 << 10;
const INLINE_DECOMPRESSED_BYTES: usize = 512 << 10;
const INLINE_RECORDS: i32 = 16 << 10;

/// An executor for decompression and validation. The default uses tokio's blocking pool.
#[derive(Clone, Debug)]
pub struct Decoding(Option<Arc<Semaphore>>);

impl Default for Decoding {
    fn default() -> Self {
        Self(Some(Arc::new(Semaphore::new(MAX_JOBS))))
    }
}

impl Decoding {
    /// Runs all work on the calling thread, as deterministic simulation requires.
    pub fn inline() -> Self {
        Self(None)
    }

    /// An executor of the same kind that runs up to `jobs` jobs, independently of this one.
    #[must_use]
    pub fn with_own_limit(&self, jobs: usize) -> Self {
        Self(self.0.as_ref().map(|_| Arc::new(Semaphore::new(jobs))))
    }

    /// Runs `work`. Returns `None` if it panicked on the pool. Work that has started cannot be
    /// cancelled.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let Some(jobs) = &self.0 else {
            return Some(work());
        };
        // The semaphore is never closed.
        let permit = Arc::clone(jobs).acquire_owned().await;
        let timer = WorkTimer::current();
        let work = move || {
            let _permit = permit;
            WorkTimer::time(timer.as_ref(), work)
        };
        let done = tokio::task::spawn_blocking(work).await;
        done.map_err(sq_sim::task::report_blocking).ok()
    }

    /// Runs [`validate_records`], on the calling thread if the batch is small.
    pub async fn validate(
        &self,
        batch: &Bytes,
        header: &BatchHeader,
        max_block_bytes: usize,
    ) -> Option<Result<RecordSummary, RecordError>> {
        let inline_bytes = match header.attributes.compression() {
            Some(Compression::None) => INLINE_UNCOMPRESSED_BYTES,
            _ => INLINE_COMPRESSED_BYTES,
        };
        if batch.len() <= inline_bytes && header.record_count <= INLINE_RECORDS {
            // One request can hold thousands of small batches.
            sq_sim::rounds::cooperate().await;
            let max = INLINE_DECOMPRESSED_BYTES;
            // A failure may be due to the tighter limit, so the full pass decides.
            if let Ok(summary) = validate_within(batch, max.min(max_block_bytes), max) {
                return Some(Ok(summary));
            }
        }
        let batch = batch.clone();
        self.run(move || validate_records(&batch, max_block_bytes))
            .await
    }
}
