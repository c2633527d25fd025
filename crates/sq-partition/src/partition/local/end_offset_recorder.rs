//! Keeps a partition's end offset record up to date, so that lost files can be detected.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_roll::Node;
use sq_roll::internal::maintenance_permit;
use sq_sim::{Clock, FileSystem, Instant};
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{TopicName, WalWriter};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::data_dir::end_offset_record::EndOffsetRecord;
use crate::partition::PartitionEnv;

/// The interval at which Kafka stores its recovery points.
const INTERVAL: Duration = Duration::from_mins(1);

/// Keeps a background write away from the other I/O of a roll, and lets rapid rolls share one.
const WRITE_DELAY: Duration = Duration::from_millis(25);

/// Writes the record at open and close, after each segment's first append, and every [`INTERVAL`].
#[derive(Debug)]
pub(crate) struct EndOffsetRecorder {
    fs: Arc<JournaledFileSystem>,
    clock: Arc<dyn Clock>,
    runtime: Handle,
    node: Node,
    path: PathBuf,
    topic: TopicName,
    recorded: Option<u64>,
    due: Instant,
    writing: Option<JoinHandle<()>>,
    /// The newest record for the background task, which runs for as long as this is set.
    pending: Arc<Mutex<Option<EndOffsetRecord>>>,
    closing: CancellationToken,
}

impl EndOffsetRecorder {
    pub(super) async fn start(
        env: &PartitionEnv,
        path: PathBuf,
        recorded: Option<u64>,
        log: &WalWriter<JournaledFileSystem>,
    ) -> Self {
        let mut this = Self {
            fs: Arc::clone(&env.fs),
            clock: Arc::clone(&env.clock),
            runtime: env.runtime.clone(),
            node: env.node.clone(),
            path,
            topic: log.topic().clone(),
            recorded,
            due: env.clock.now() + INTERVAL,
            writing: None,
            pending: Arc::default(),
            closing: CancellationToken::new(),
        };
        if log.durable_offset() > recorded.unwrap_or(0) {
            write(this.advance(log.durable_offset()), &*this.fs, &this.path).await;
        }
        this
    }

    /// Called on each append, sync and retention check. Only a partition's very first append waits
    /// for the write: until then, a lost directory looks like a new partition.
    pub(super) async fn update(&mut self, log: &WalWriter<JournaledFileSystem>) {
        let end = log.durable_offset();
        let Some(recorded) = self.recorded else {
            if log.next_offset() > 0 {
                Box::pin(write(self.advance(end), &*self.fs, &self.path)).await;
            }
            return;
        };
        let has_rolled = log
            .active_segment()
            .is_some_and(|active| (recorded..end).contains(&active.base_offset));
        if has_rolled || end > recorded && self.clock.now() >= self.due {
            let record = self.advance(end);
            if self.pending.lock().replace(record).is_none() {
                self.writing = Some(self.write_in_background());
            }
        }
    }

    fn write_in_background(&self) -> JoinHandle<()> {
        let (fs, clock) = (Arc::clone(&self.fs), Arc::clone(&self.clock));
        let (pending, closing) = (Arc::clone(&self.pending), self.closing.clone());
        let (path, node) = (self.path.clone(), self.node.clone());
        let task = sq_sim::task::job(&*self.clock, "log_maintenance", async move {
            loop {
                closing.run_until_cancelled(clock.sleep(WRITE_DELAY)).await;
                let _permit = closing.run_until_cancelled(maintenance_permit(&node)).await;
                let Some(record) = pending.lock().clone() else {
                    return;
                };
                sq_sim::task::isolate(write(record.clone(), &*fs, &path)).await;
                if pending.lock().take_if(|p| *p == record).is_some() {
                    return;
                }
            }
        });
        self.runtime.spawn(task)
    }

    /// Waits for the background write, then records the end of a log that was closed cleanly.
    pub(super) async fn finish(mut self, end: Option<u64>) {
        self.closing.cancel();
        if let Some(writing) = self.writing.take() {
            let _ = writing.await;
        }
        if let Some(end) = end.filter(|end| *end > self.recorded.unwrap_or(0)) {
            write(self.advance(end), &*self.fs, &self.path).await;
        }
    }

    fn advance(&mut self, end_offset: u64) -> EndOffsetRecord {
        self.recorded = Some(end_offset);
        self.due = self.clock.now() + INTERVAL;
        EndOffsetRecord {
            topic: self.topic.clone(),
            end_offset,
        }
    }
}

pub(super) async fn write(record: EndOffsetRecord, fs: &dyn FileSystem, path: &Path) {
    if let Err(error) = record.write(fs, path).await {
        tracing::warn!(%error,
            "failed to write the end offset record; records are not affected");
    }
}
