//! A hook for decisions that depend on an entry's offset, such as deduplication.

use std::sync::Arc;

use sq_sim::FileSystem;
use sq_sim::task::Boxed;

use super::append::Append;
use super::error::AppendError;
use crate::error::Error;
use crate::wal::WalWriter;

/// Inspects each entry just before it is written, when its offset is known and no other write is in
/// flight.
///
/// A group commit calls [`begin`](Self::begin), then [`stage`](Self::stage) for each entry in queue
/// order. After the write and sync it calls [`settle`](Self::settle) in the same order, then
/// [`end`](Self::end). Frames that did not fit the segment are committed before anything else is staged.
///
/// None of these methods may block.
pub trait AppendHook<F: FileSystem>: Send + 'static {
    /// A submitted entry.
    type Entry: Send + 'static;
    /// The state kept for an entry while it is written.
    type Staged: Send + 'static;
    /// The result returned to the caller.
    type Answer: Send + 'static;

    /// The entry's size for [`LogConfig::queue_bytes`](super::LogConfig::queue_bytes) and
    /// [`LogConfig::turn_bytes`](super::LogConfig::turn_bytes).
    fn bytes(entry: &Self::Entry) -> usize;

    /// Called at the start of a group commit.
    fn begin(&mut self, writer: &mut WalWriter<F>) {
        let _ = writer;
    }

    /// Decides on an entry whose first record would get `offset`, and pushes any frames to write.
    fn stage(
        &mut self,
        entry: Self::Entry,
        offset: u64,
        frames: &mut Vec<Append>,
    ) -> Stage<Self::Staged, Self::Answer>;

    /// Produces the result of a staged entry.
    fn settle(&mut self, staged: Self::Staged, outcome: Outcome<'_>) -> Self::Answer;

    /// Called at the end of a group commit.
    fn end(&mut self, writer: &mut WalWriter<F>, outcome: Outcome<'_>) {
        let _ = (writer, outcome);
    }

    /// Called after [`end`](Self::end) if nothing is queued. The hook may then keep the log to itself.
    #[doc(hidden)]
    fn borrow_log(&mut self, writer: &mut WalWriter<F>) {
        let _ = writer;
    }

    /// Whether [`return_log`](Self::return_log) must come before anything else, and be followed by [`end`](Self::end).
    #[doc(hidden)]
    fn has_log(&self) -> bool {
        false
    }

    #[doc(hidden)]
    fn return_log<'a>(&'a mut self, writer: &'a mut WalWriter<F>) -> Boxed<'a, ()> {
        let _ = writer;
        Box::pin(async {})
    }

    /// The result for entries still queued when the log closes or a commit panics.
    fn closed() -> Self::Answer;
}

/// The decision of [`AppendHook::stage`].
#[derive(Debug)]
pub enum Stage<S, A> {
    /// Settle the entry once its frames and all earlier ones are durable or have failed.
    Settle(S),
    /// Write nothing, and return this result at the end of the group commit.
    Answer(A),
}

/// The result of a group commit.
#[derive(Clone, Copy, Debug)]
pub struct Outcome<'a> {
    /// Everything below this offset is durable.
    pub end_offset: u64,
    /// The error, if the write failed.
    pub failure: Option<&'a Arc<Error>>,
}

/// The default hook, which appends every entry unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct Direct;

/// The frames of one call to a [`Direct`] log.
#[derive(Debug)]
pub enum DirectEntry {
    /// One frame.
    One(Append),
    /// Consecutive frames.
    Many(Vec<Append>),
}

impl DirectEntry {
    fn appends(&self) -> &[Append] {
        match self {
            Self::One(one) => std::slice::from_ref(one),
            Self::Many(many) => many,
        }
    }
}

impl<F: FileSystem> AppendHook<F> for Direct {
    type Entry = DirectEntry;
    type Staged = std::ops::Range<u64>;
    type Answer = Result<u64, AppendError>;

    fn bytes(entry: &DirectEntry) -> usize {
        entry.appends().iter().map(Append::frame_len).sum()
    }

    fn stage(
        &mut self,
        entry: DirectEntry,
        offset: u64,
        frames: &mut Vec<Append>,
    ) -> Stage<Self::Staged, Self::Answer> {
        let records = entry.appends().iter();
        let records: u64 = records.map(|a| u64::from(a.record_count())).sum();
        match entry {
            DirectEntry::One(one) => frames.push(one),
            DirectEntry::Many(many) => frames.extend(many),
        }
        // On offset overflow, the writer rejects the frame.
        Stage::Settle(offset..offset.saturating_add(records))
    }

    fn settle(&mut self, staged: Self::Staged, outcome: Outcome<'_>) -> Self::Answer {
        let failure = match outcome.failure {
            // No record has offset `u64::MAX`, so that range was saturated.
            Some(failure) if staged.end > outcome.end_offset || staged.start == u64::MAX => failure,
            _ => return Ok(staged.start),
        };
        Err(AppendError::Failed {
            stored: staged.start..outcome.end_offset.max(staged.start),
            error: Arc::clone(failure),
        })
    }

    fn closed() -> Self::Answer {
        Err(AppendError::Closed)
    }
}
