//! The interface to a broker's metadata and placement.

use std::error::Error;
use std::fmt;

use async_trait::async_trait;

use crate::{Epoch, SegmentId, Ticket, Trigger};

/// A request to prepare a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// Its id, and the leader's epoch.
    pub successor: Ticket,
    /// The segment that it will follow.
    pub predecessor: SegmentId,
    /// The cause of the roll.
    pub trigger: Trigger,
}

/// A request to seal a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seal {
    /// Its id, and the leader's epoch.
    pub segment: Ticket,
    /// The exclusive end offset, which is also the successor's base.
    pub end: u64,
    /// The segment that becomes active.
    pub successor: SegmentId,
}

/// A failed [`SuccessorSource`] call.
#[derive(Debug)]
pub enum SourceError {
    /// The call failed or its outcome is unknown. It is retried after a backoff.
    Retry(Box<dyn Error + Send + Sync>),
    /// The call can never succeed. A failed `prepare` abandons the successor and requests another. Seals
    /// and abandonments are still retried, because the log cannot continue without them.
    Final(Box<dyn Error + Send + Sync>),
    /// A newer leader holds this epoch. The log stops accepting appends.
    Fenced(Epoch),
    /// The partition is deleted. The log stops accepting appends.
    Deleted,
}

impl fmt::Display for SourceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Retry(error) | Self::Final(error) => error.fmt(f),
            Self::Fenced(epoch) => write!(f, "fenced by leader epoch {epoch}"),
            Self::Deleted => f.write_str("the partition is deleted"),
        }
    }
}

impl Error for SourceError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            Self::Retry(error) | Self::Final(error) => Some(&**error),
            Self::Fenced(_) | Self::Deleted => None,
        }
    }
}

/// Records a log's segment placements and seals in external metadata. The driver prepares the local file
/// concurrently.
///
/// Calls run off the append path, and must be idempotent and cancel-safe. They are retried after an
/// error, and after [`RetryPolicy::answer`](crate::RetryPolicy::answer) while the first attempt may
/// still be running.
#[async_trait]
pub trait SuccessorSource: Send + Sync + 'static {
    /// Commits a successor's placement. Once this returns and the file exists, the successor may be written to.
    async fn prepare(&self, request: Request) -> Result<(), SourceError>;

    /// Commits a segment's end offset. Everything below it is durable on all replicas.
    async fn sealed(&self, seal: Seal) -> Result<(), SourceError>;

    /// Commits that a successor will never be used. Nothing acknowledged was written to it.
    async fn abandon(&self, successor: Ticket) -> Result<(), SourceError>;
}

/// A source for a standalone log with no external metadata.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalSource;

#[async_trait]
impl SuccessorSource for LocalSource {
    async fn prepare(&self, _: Request) -> Result<(), SourceError> {
        Ok(())
    }

    async fn sealed(&self, _: Seal) -> Result<(), SourceError> {
        Ok(())
    }

    async fn abandon(&self, _: Ticket) -> Result<(), SourceError> {
        Ok(())
    }
}
