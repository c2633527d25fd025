//! Runs CPU-heavy batch work off the network threads.

use std::sync::Arc;

use bytes::Bytes;
use sq_util::work_timer::WorkTimer;
use tokio::sync::Semaphore;

use super::builder::recompress;
use super::codec::Compression;
use super::header::BatchHeader;
use super::record::{MAX_RECORDS_BYTES, RecordError, RecordSummary, validate_within};

/// Concurrent jobs. This bounds the memory used for decompression.
pub const MAX_JOBS: usize = 4;

/// Up to these sizes the work on a batch delays other requests by about a millisecond at most.
const INLINE_UNCOMPRESSED_BYTES: usize = 1 << 20;
const INLINE_COMPRESSED_BYTES: usize = 128 << 10;
const INLINE_DECOMPRESSED_BYTES: usize = 512 << 10;
const INLINE_RECOMPRESSED_BYTES: usize = 32 << 10;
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

    /// Runs `work`, on the calling thread if the batch is small. It must fail if the batch decompresses to more bytes than it is given.
    pub async fn read<T: Send + 'static, E: Send + 'static>(
        &self,
        batch: &Bytes,
        max_bytes: usize,
        work: impl Fn(&Bytes, usize) -> Result<T, E> + Send + 'static,
    ) -> Option<Result<T, E>> {
        let is_small = BatchHeader::parse(batch).is_some_and(|header| {
            let inline_bytes = match header.attributes.compression() {
                Some(Compression::None) => INLINE_UNCOMPRESSED_BYTES,
                _ => INLINE_COMPRESSED_BYTES,
            };
            batch.len() <= inline_bytes && header.record_count <= INLINE_RECORDS
        });
        if is_small {
            // One request can hold thousands of small batches.
            sq_sim::rounds::cooperate().await;
            // A failure may be due to the tighter limit, so the full pass decides.
            if let Ok(output) = work(batch, INLINE_DECOMPRESSED_BYTES.min(max_bytes)) {
                return Some(Ok(output));
            }
        }
        let batch = batch.clone();
        self.run(move || work(&batch, max_bytes)).await
    }

    /// Runs [`validate_records`](super::validate_records).
    pub async fn validate(
        &self,
        batch: &Bytes,
        max_block_bytes: usize,
    ) -> Option<Result<RecordSummary, RecordError>> {
        let work =
            move |batch: &_, max: usize| validate_within(batch, max.min(max_block_bytes), max);
        self.read(batch, MAX_RECORDS_BYTES, work).await
    }

    /// Runs [`recompress`] on a batch that has been validated.
    pub async fn recompress(
        &self,
        (batch, summary): (Bytes, &RecordSummary),
        codec: Compression,
        max_bytes: usize,
    ) -> Option<Result<Bytes, RecordError>> {
        let work = move || recompress(&batch, codec, max_bytes);
        if summary.decompressed_bytes > INLINE_RECOMPRESSED_BYTES {
            return self.run(work).await;
        }
        Some(work())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::super::{BatchBuilder, lookup_timestamp, validate_records};
    use super::*;

    #[test]
    fn only_work_on_large_batches_waits_for_the_pool() {
        let without_room = Decoding::default().with_own_limit(0);
        // The size of the value, and whether it is read and recompressed at once.
        for (bytes, is_read, is_recompressed) in [
            (INLINE_RECOMPRESSED_BYTES / 2, true, true),
            (INLINE_RECOMPRESSED_BYTES, true, false),
            (INLINE_DECOMPRESSED_BYTES, false, false),
        ] {
            let mut builder = BatchBuilder::new();
            builder.push(5, None, Some(&vec![0; bytes][..]), &[]);
            let batch = recompress(&builder.finish(), Compression::Lz4, usize::MAX).unwrap();
            let look = |batch: &_, most| lookup_timestamp(batch, 5, 0, most);
            let found = without_room.read(&batch, usize::MAX, look).now_or_never();
            let found = found.map(|found| found.unwrap().unwrap());
            assert_eq!(found, is_read.then_some(Some((0, 5))));
            let summary = validate_records(&batch, usize::MAX).unwrap();
            let job = without_room.recompress((batch, &summary), Compression::Zstd, usize::MAX);
            assert_eq!(job.now_or_never().is_some(), is_recompressed);
        }
    }
}
