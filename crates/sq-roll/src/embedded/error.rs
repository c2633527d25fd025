//! Errors of an embedded log.

use std::io;
use std::path::{Path, PathBuf};

use sq_storage::ReadError;
use sq_storage::log::AppendError;
use sq_storage::record::RecordError;

/// A failed [`RollingLog`](crate::RollingLog) operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// An option is out of range.
    #[error("invalid log option: {0}")]
    InvalidOption(&'static str),
    /// Another log or broker has this directory open.
    #[error("{0:?} is locked by another log or broker; close that first")]
    Locked(PathBuf),
    /// The directory, its lock file or the writer thread could not be created.
    #[error("cannot open the log in {dir:?}: {source}")]
    Open {
        /// The log directory.
        dir: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Recovery failed, or a record could not be encoded.
    #[error(transparent)]
    Storage(#[from] sq_storage::Error),
    /// An append, sync or close failed. [`AppendError::action`] says whether to retry.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// The offset is out of range, or its data is damaged or unreadable.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// An intact frame holds something other than a record.
    #[error("cannot decode the record at offset {offset}: {source}")]
    Decode {
        /// The frame's offset.
        offset: u64,
        /// The decoder's error.
        source: RecordError,
    },
    /// The log's task panicked, or its runtime shut down.
    #[error("the log's background task stopped: {0}")]
    Task(#[from] tokio::task::JoinError),
}

impl LogError {
    pub(super) fn open(dir: &Path, source: io::Error) -> Self {
        let dir = dir.to_path_buf();
        Self::Open { dir, source }
    }

    pub(super) fn lock(dir: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::WouldBlock => Self::Locked(dir.to_path_buf()),
            _ => Self::open(dir, source),
        }
    }
}
