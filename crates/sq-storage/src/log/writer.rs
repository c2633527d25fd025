//! The writer interface underneath group commit.

use sq_sim::FileSystem;

use super::append::Append;
use crate::error::Result;
use crate::wal::WalWriter;

/// The writer of a [`Log`](super::Log): a [`WalWriter`], or a wrapper that controls rolling.
///
/// Calls never overlap. A pending call frees its thread for other logs. A call may be cancelled at any
/// await when the log is dropped, which must not affect acknowledged records.
pub trait LogWriter<F: FileSystem>: Send + 'static {
    /// The underlying writer.
    fn writer(&self) -> &WalWriter<F>;

    /// The underlying writer. Do not append or roll through it.
    fn writer_mut(&mut self) -> &mut WalWriter<F>;

    /// Appends the prefix of `frames` that fits one segment and one write, under the writer's
    /// [`SyncPolicy`](crate::SyncPolicy). Returns its length: at least one, unless `frames` is empty.
    ///
    /// # Errors
    /// Nothing was appended; [`Error::action`](crate::Error::action) says what to do.
    fn append(&mut self, frames: &[Append]) -> impl Future<Output = Result<usize>> + Send;

    /// Makes all acknowledged records durable.
    ///
    /// # Errors
    /// As for [`WalWriter::sync`].
    fn sync(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Closes the log.
    ///
    /// # Errors
    /// As for [`WalWriter::close`].
    fn close(self) -> impl Future<Output = Result<()>> + Send;
}

impl<F: FileSystem> LogWriter<F> for WalWriter<F> {
    fn writer(&self) -> &WalWriter<F> {
        self
    }

    fn writer_mut(&mut self) -> &mut WalWriter<F> {
        self
    }

    async fn append(&mut self, frames: &[Append]) -> Result<usize> {
        self.append_frames(frames).await
    }

    async fn sync(&mut self) -> Result<()> {
        WalWriter::sync(self).await
    }

    async fn close(self) -> Result<()> {
        WalWriter::close(self).await
    }
}
