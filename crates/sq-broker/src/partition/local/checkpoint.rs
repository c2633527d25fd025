//! Keeps a partition's offset checkpoint up to date, so that lost files can be detected.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sq_sim::{Clock, FileSystem, Instant};
use sq_storage::{TopicName, WalWriter};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::data_dir::offset_checkpoint::OffsetCheckpoint;
use crate::partition::PartitionEnv;

/// The interval at which Kafka checkpoints its recovery points.
const INTERVAL: Duration = Duration::from_mins(1);

/// Writes the checkpoint at open and close, after each segment's first append, and every [`INTERVAL`].
#[derive(Debug)]
pub(crate) struct Checkpointer<F: FileSystem> {
    fs: Arc<F>,
    append_fs: Arc<F>,
    clock: Arc<dyn Clock>,
    runtime: Handle,
    path: PathBuf,
    topic: TopicName,
    recorded: Option<u64>,
    due: Instant,
    writing: Option<JoinHandle<()>>,
}

impl<F: FileSystem> Checkpointer<F> {
    pub(super) async fn start(
        env: &PartitionEnv<F>,
        path: PathBuf,
        recorded: Option<u64>,
        log: &WalWriter<F>,
    ) -> Self {
        let mut this = Self {
            fs: Arc::clone(&env.fs),
            append_fs: Arc::clone(&env.appends.fs),
            clock: Arc::clone(&env.clock),
            runtime: env.runtime.clone(),
            path,
            topic: log.topic().clone(),
            recorded,
            due: env.clock.now() + INTERVAL,
            writing: None,
        };
        if log.durable_offset() > recorded.unwrap_or(0) {
            write(this.advance(log.durable_offset()), &*this.fs, &this.path).await;
        }
        this
    }

    /// Called on each append, sync and retention check. Only a partition's very first append waits
    /// for the write: until then, a lost directory looks like a new partition.
    pub(super) async fn update(&mut self, log: &WalWriter<F>) {
        let end = log.durable_offset();
        let Some(recorded) = self.recorded else {
            if log.next_offset() > 0 {
                write(self.advance(end), &*self.append_fs, &self.path).await;
            }
            return;
        };
        let has_rolled = log
            .active_segment()
            .is_some_and(|active| (recorded..end).contains(&active.base_offset));
        let is_due = has_rolled || end > recorded && self.clock.now() >= self.due;
        if is_due && self.writing.as_ref().is_none_or(JoinHandle::is_finished) {
            let (checkpoint, fs, path) =
                (self.advance(end), Arc::clone(&self.fs), self.path.clone());
            self.writing = Some(
                self.runtime
                    .spawn(async move { write(checkpoint, &*fs, &path).await }),
            );
        }
    }

    /// Waits for the background write, then records the end of a log that was closed cleanly.
    pub(super) async fn finish(mut self, end: Option<u64>) {
        if let Some(writing) = self.writing.take() {
            let _ = writing.await;
        }
        if let Some(end) = end.filter(|end| *end > self.recorded.unwrap_or(0)) {
            write(self.advance(end), &*self.append_fs, &self.path).await;
        }
    }

    fn advance(&mut self, end_offset: u64) -> OffsetCheckpoint {
        self.recorded = Some(end_offset);
        self.due = self.clock.now() + INTERVAL;
        OffsetCheckpoint {
            topic: self.topic.clone(),
            end_offset,
        }
    }
}

async fn write<F: FileSystem>(checkpoint: OffsetCheckpoint, fs: &F, path: &Path) {
    if let Err(error) = checkpoint.write(fs, path).await {
        tracing::warn!(%error, "failed to write the offset checkpoint; records are not affected");
    }
}
