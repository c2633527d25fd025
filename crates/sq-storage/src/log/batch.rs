//! Hands journaled logs to their threads in batches.
//!
//! A request stages an append in many logs, and a journal commit completes one in many. The logs that
//! become ready in one such sweep are queued under one lock, with one wake-up. A lone append is a batch of one.

use std::cell::RefCell;
use std::pin::Pin;

use super::threads::{AppendThreads, Task};

/// A batch is handed over at this size, so that another core works on it during the sweep.
const MAX_LOGS: usize = 64;

thread_local! {
    /// `Some` during a sweep.
    static BATCH: RefCell<Option<Batch>> = const { RefCell::new(None) };
}

/// Dropping it hands it over.
#[derive(Default)]
struct Batch {
    threads: Option<AppendThreads>,
    tasks: Vec<Task>,
}

impl Drop for Batch {
    fn drop(&mut self) {
        if let Some(threads) = &self.threads {
            threads.push_all(self.tasks.drain(..));
        }
    }
}

/// Runs a sweep, which must not wait for the logs that it makes ready.
pub(crate) fn in_batch<T>(sweep: impl FnOnce() -> T) -> T {
    struct Restore(Option<Batch>);
    impl Drop for Restore {
        fn drop(&mut self) {
            drop(BATCH.replace(self.0.take()));
        }
    }
    let _outer = Restore(BATCH.replace(Some(Batch::default())));
    sweep()
}

/// Batches the appends that `future` submits. They start at the latest when it waits or ends.
#[doc(hidden)]
pub async fn batched<T>(mut future: Pin<&mut impl Future<Output = T>>) -> T {
    std::future::poll_fn(|context| in_batch(|| future.as_mut().poll(context))).await
}

/// Adds a task to this thread's batch, or else queues it at once.
pub(super) fn schedule(threads: &AppendThreads, task: Task) {
    let mut task = Some(task);
    // Thread-locals may already be destroyed while the thread exits.
    let _ = BATCH.try_with(|batch| {
        if let Some(batch) = &mut *batch.borrow_mut()
            && (batch.threads.get_or_insert_with(|| threads.clone())).is_same(threads)
        {
            batch.tasks.extend(task.take_if(|task| task.is_cpu_bound()));
            if batch.tasks.len() >= MAX_LOGS {
                threads.push_all(batch.tasks.drain(..));
            }
        }
    });
    threads.push_all(task.into_iter());
}
