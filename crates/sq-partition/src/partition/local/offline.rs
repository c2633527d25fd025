//! Lets an operator bring back a standalone partition whose log failed to open.
//!
//! 1. The **opener** publishes why it failed, and waits for its next attempt.
//! 2. The **operator** asks for that attempt now, and may accept the loss that it finds.
//! 3. The opener answers once the partition is served, or has failed again.
//!
//! Invariant: an acceptance is not stored and holds for one attempt, so it never covers a later loss.

use std::ops::Range;

use tokio::sync::{mpsc, oneshot};

use super::LocalPartition;
use crate::partition::Unavailable;

/// Acknowledged records that a log lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// Says which files or offsets are missing.
    pub reason: String,
    /// Empty if they are unknown.
    pub offsets: Range<u64>,
    /// The highest end offset that the log is known to have had.
    pub end_offset: u64,
    /// The files are there but end too early, as after a lost journal.
    pub(super) is_tail: bool,
}

/// The outcome of an attempt to open a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpenOutcome {
    /// The log is open, and nothing was given up.
    Online,
    /// The log is open without these records.
    GaveUp(Loss),
    /// The log opens only if this loss is accepted.
    Lost(Loss),
    /// Accepting a loss would not help.
    Failed(String),
    /// The first attempt has not ended.
    Opening,
}

/// Asks the opener for an attempt.
#[derive(Debug)]
pub(super) struct Retry {
    pub(super) accepts_loss: bool,
    pub(super) reply: oneshot::Sender<OpenOutcome>,
}

/// The last failed attempt, and the way to ask for another.
#[derive(Clone, Debug)]
pub(super) struct Offline {
    pub(super) outcome: OpenOutcome,
    pub(super) retries: mpsc::Sender<Retry>,
}

impl LocalPartition {
    pub(crate) async fn last_open(&self) -> OpenOutcome {
        let log = self.log_after_queue().await;
        match (log, &*self.offline.lock()) {
            (Ok(_), _) => OpenOutcome::Online,
            (Err(Unavailable::Opening), _) => OpenOutcome::Opening,
            (Err(Unavailable::Failed(_)), Some(offline)) => offline.outcome.clone(),
            (Err(error), _) => OpenOutcome::Failed(error.to_string()),
        }
    }

    pub(crate) async fn retry_open(&self, accepts_loss: bool) -> OpenOutcome {
        let last = self.last_open().await;
        let Some(offline) = self.offline.lock().clone() else {
            return last;
        };
        let (reply, outcome) = oneshot::channel();
        let retry = Retry {
            accepts_loss,
            reply,
        };
        // An opener that has ended drops the reply.
        drop(offline.retries.send(retry).await);
        match outcome.await {
            Ok(outcome) => outcome,
            Err(_) => self.last_open().await,
        }
    }
}
