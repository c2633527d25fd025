//! Where records are decompressed.

use std::sync::Arc;

use tokio::sync::Semaphore;

/// Batches that are taken apart at a time. Each may take as much memory as the greatest is allowed to hold.
const AT_A_TIME: usize = 4;

/// Threads for what takes batches apart. A batch of a few kilobytes can take milliseconds, and nobody else
/// is served meanwhile by the thread that does it.
#[derive(Clone, Debug)]
pub struct Decoding(Arc<Semaphore>);

impl Default for Decoding {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(AT_A_TIME)))
    }
}

impl Decoding {
    /// Does such work, in its turn. `None` if it panicked. Dropping this does not end what has begun.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        // The semaphore is never closed; should it be, the work goes on unbounded.
        let turn = Arc::clone(&self.0).acquire_owned().await;
        let work = move || {
            let _turn = turn;
            work()
        };
        tokio::task::spawn_blocking(work).await.ok()
    }
}
