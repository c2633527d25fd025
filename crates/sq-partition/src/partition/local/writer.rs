//! A partition's rolling writer and its roll driver task.

use std::sync::Arc;
use std::time::Duration;

use sq_roll::{RollHandle, RollingWriter, Start, SuccessorSource};
use sq_storage::journal::JournaledFileSystem;
use sq_storage::log::{Append, LogWriter};
use sq_storage::{Result, Retention, WalWriter};
use tokio::task::JoinHandle;

use super::end_offset_recorder::EndOffsetRecorder;
use crate::partition::PartitionEnv;
use crate::partition::env::roll_settings;

/// A partition's log writer, which prepares each successor before it is needed.
#[derive(Debug)]
pub(crate) struct PartitionHead {
    writer: RollingWriter<JournaledFileSystem>,
    /// The background task that drives rolls.
    driver: JoinHandle<()>,
    pub(super) recorder: Option<EndOffsetRecorder>,
}

impl PartitionHead {
    /// Wraps `writer` so that it rolls to successors from `source`.
    pub(crate) fn new<S: SuccessorSource>(
        env: &PartitionEnv,
        writer: WalWriter<JournaledFileSystem>,
        start: Start,
        source: S,
    ) -> Self {
        let mut settings = roll_settings(&env.roll, writer.config());
        // The metadata log is local and loses no request, so a second copy would only queue behind the first.
        settings.patience.answer = Duration::MAX;
        let fs = Arc::clone(&env.fs);
        let source = Arc::new(source);
        let (writer, driver) = RollingWriter::new(writer, start, source, &env.node, settings, fs);
        let driver = sq_sim::task::once(&*env.clock, "segment_roll", driver.run());
        let driver = env.runtime.spawn(driver);
        Self {
            writer,
            driver,
            recorder: None,
        }
    }

    async fn record_end_offset(&mut self) {
        if let Some(recorder) = &mut self.recorder {
            recorder.update(self.writer.writer()).await;
        }
    }

    /// A handle for observing and requesting rolls.
    pub(crate) fn rolls(&self) -> RollHandle<JournaledFileSystem> {
        self.writer.handle()
    }

    /// Removes expired segments from the log.
    pub(crate) async fn apply_retention(
        &mut self,
        retention: &Retention,
        may_end: bool,
    ) -> Result<()> {
        // An idle partition has no later append to record its end offset.
        self.record_end_offset().await;
        self.writer.apply_retention(retention, may_end).await
    }

    /// Completes a requested roll with a new file, since the prepared one may be recycled. After a failure, the next append does.
    pub(crate) async fn finish_roll(&mut self) {
        self.writer.drop_successor_file();
        let _ = self.writer.settle().await;
    }

    /// Stops all I/O on a log that will be deleted.
    pub(crate) async fn abandon(self) {
        let Self {
            mut writer,
            driver,
            recorder,
        } = self;
        if let Some(recorder) = recorder {
            recorder.finish(None).await;
        }
        writer.handle().delete();
        writer.writer_mut().let_go().await;
        drop(writer);
        // A driver panic has already been reported.
        let _ = driver.await;
    }
}

impl LogWriter<JournaledFileSystem> for PartitionHead {
    fn writer(&self) -> &WalWriter<JournaledFileSystem> {
        self.writer.writer()
    }

    fn writer_mut(&mut self) -> &mut WalWriter<JournaledFileSystem> {
        self.writer.writer_mut()
    }

    async fn append(&mut self, frames: &[Append]) -> Result<usize> {
        let count = self.writer.append(frames).await?;
        self.record_end_offset().await;
        Ok(count)
    }

    async fn sync(&mut self) -> Result<()> {
        self.writer.sync().await?;
        self.record_end_offset().await;
        Ok(())
    }

    async fn close(self) -> Result<()> {
        let end = self.writer().next_offset();
        let closed = self.writer.close().await;
        if let Some(recorder) = self.recorder {
            recorder.finish(closed.is_ok().then_some(end)).await;
        }
        // A driver panic has already been reported.
        let _ = self.driver.await;
        closed
    }
}
