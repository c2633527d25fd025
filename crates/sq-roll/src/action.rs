//! Outputs of the roll state machine.

use std::fmt;
use std::ops::Range;

use crate::{Epoch, SegmentId, Ticket};

/// An instruction to the caller of [`Roll::on`](crate::Roll::on). Start actions in order. Only those
/// that an append depends on must finish before the next call.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Write the proposed append.
    Write {
        /// The destination segment.
        segment: SegmentId,
        /// The offset of its first record.
        offset: u64,
    },
    /// Reject the proposed append.
    Refuse(Refusal),
    /// Appends that were refused for [`Refusal::Backpressure`] can be tried again.
    Resume,
    /// Prepare a successor: commit its placement, create its files and connect. Retried with the same ticket
    /// until it completes.
    Request {
        /// Identifies the request in its response.
        successor: Ticket,
        /// The segment that it will follow.
        predecessor: SegmentId,
        /// The cause of the first request.
        trigger: Trigger,
    },
    /// Send further frames to the successor. Needs no I/O.
    Switch(Switch),
    /// Undo the switch: send further frames to the old segment.
    Reopen {
        /// The segment that is active again.
        segment: SegmentId,
        /// The successor that was switched to.
        abandoned: SegmentId,
        /// Frames to rewrite there, with unchanged offsets and payloads.
        reissue: Range<u64>,
    },
    /// Remove a successor from the metadata. Retried until it completes.
    Abandon {
        /// Identifies the request in its response.
        successor: Ticket,
    },
    /// Delete a successor's files, including any still being created.
    Discard {
        /// The successor.
        segment: SegmentId,
    },
    /// Every record below `end` is acknowledged.
    Commit {
        /// The first unacknowledged offset.
        end: u64,
    },
    /// Ask the metadata to seal a segment. Retried unchanged until answered.
    Seal {
        /// Identifies the request in its response.
        segment: Ticket,
        /// The exclusive end offset, which is also the successor's base.
        end: u64,
        /// The segment that becomes active.
        successor: SegmentId,
    },
    /// A segment is sealed: write its index, release its handles.
    Finish {
        /// The sealed segment.
        segment: SegmentId,
    },
}

/// The change from one segment to the next.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Switch {
    /// The old segment.
    pub from: SegmentId,
    /// The new active segment.
    pub to: SegmentId,
    /// The first offset that `from` doesn't hold, and the base of `to`.
    pub end: u64,
    /// Frames to rewrite on `to`, with unchanged offsets and payloads. Empty unless a replica of `from`
    /// failed.
    pub reissue: Range<u64>,
    /// The cause of the roll.
    pub trigger: Trigger,
    /// Bytes written to `from` beyond its cap.
    pub overrun_bytes: u64,
}

/// The cause of a roll.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Trigger {
    /// The size limit.
    Size,
    /// The age limit.
    Age,
    /// An explicit seal request.
    Seal,
    /// A replica failure.
    Failure,
}

/// The reason an append was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// The segment is at its hard limit and no successor is ready. Nothing was written. Wait for
    /// [`Action::Resume`], or give the producer a retriable error.
    Backpressure,
    /// The partition has a newer leader epoch.
    Fenced {
        /// The highest known epoch.
        epoch: Epoch,
    },
    /// The partition is deleted.
    Deleted,
}

impl Refusal {
    /// Whether retrying on the same leader can succeed.
    pub fn is_retriable(self) -> bool {
        self == Self::Backpressure
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Backpressure => {
                f.write_str("the segment is full and its successor is not ready yet")
            }
            Self::Fenced { epoch } => {
                write!(f, "fenced by leader epoch {epoch}")
            }
            Self::Deleted => f.write_str("the partition is deleted"),
        }
    }
}

impl std::error::Error for Refusal {}
