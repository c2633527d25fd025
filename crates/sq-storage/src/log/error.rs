//! The error of an append through a [`Log`](super::Log).

use std::ops::Range;
use std::sync::Arc;

use crate::error::{Action, Error};

/// The error of an append through a [`Log`](super::Log).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AppendError {
    /// The append was rejected, or its write or sync failed. A whole group commit shares one error.
    #[error("{error}")]
    Failed {
        /// The part stored before the failure. Empty unless the call's frames spanned a segment roll.
        stored: Range<u64>,
        /// The log's error.
        error: Arc<Error>,
    },
    /// The log was closed, or a group commit panicked. After a panic, as after a crash, the record may
    /// or may not be stored.
    #[error("the log is closed")]
    Closed,
}

impl AppendError {
    /// Returns the action that the caller should take.
    pub fn action(&self) -> Action {
        match self {
            Self::Failed { error, .. } => error.action(),
            Self::Closed => Action::Reopen,
        }
    }
}

impl From<Error> for AppendError {
    fn from(error: Error) -> Self {
        Self::Failed {
            stored: 0..0,
            error: Arc::new(error),
        }
    }
}
