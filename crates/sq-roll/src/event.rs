//! Inputs of the roll state machine.

use crate::{Epoch, SegmentId, Ticket};

/// An input to [`Roll::on`](crate::Roll::on).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// Records are about to be written, as one frame or several that fit [`Roll::room`](crate::Roll::room).
    /// Yields [`Action::Write`](crate::Action::Write), possibly after a switch, or
    /// [`Action::Refuse`](crate::Action::Refuse).
    Append {
        /// The encoded size.
        bytes: u64,
        /// How many offsets it takes; at least one.
        records: u64,
    },
    /// A suffix of the last [`Action::Write`](crate::Action::Write) was neither written nor replicated.
    /// Its offsets will be reassigned.
    Withdrawn {
        /// The size of the suffix.
        bytes: u64,
        /// How many offsets it would have taken.
        records: u64,
    },
    /// Frames that need no new offsets (rewrites and sync markers) were added to the active segment.
    Accounted {
        /// Their total length.
        bytes: u64,
    },
    /// Time passed. Required at [`Roll::deadline`](crate::Roll::deadline), harmless otherwise.
    Tick,
    /// Every replica of `segment` confirmed, while unfenced, that all frames below `end` are durable.
    Durable {
        /// A segment that this leader wrote.
        segment: SegmentId,
        /// The first offset that is not durable on all of them.
        end: u64,
    },
    /// A replica of `segment` can't be written any more: a failed sync, a lost broker.
    ReplicaFailed {
        /// A segment that this leader writes.
        segment: SegmentId,
    },
    /// A successor is ready: its placement is committed, and every replica has its file, a tracker and
    /// a connection.
    Ready {
        /// From [`Action::Request`](crate::Action::Request).
        successor: Ticket,
    },
    /// A preparation failed.
    PrepareFailed {
        /// From [`Action::Request`](crate::Action::Request).
        successor: Ticket,
        /// Whether asking again can help.
        failure: PrepareFailure,
    },
    /// An abandonment is committed: no failover will find that successor.
    Abandoned {
        /// From [`Action::Abandon`](crate::Action::Abandon).
        successor: Ticket,
    },
    /// A seal is committed.
    Sealed {
        /// From [`Action::Seal`](crate::Action::Seal).
        segment: Ticket,
    },
    /// Close the active segment, for example because all its records expired.
    SealRequested,
    /// A newer leader epoch was observed.
    Fenced {
        /// The newer epoch.
        epoch: Epoch,
    },
    /// The partition is deleted.
    Deleted,
}

/// Why a preparation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PrepareFailure {
    /// The request failed or its outcome is unknown. It is retried after a backoff.
    Retry,
    /// The placement is committed but a replica is lost. The successor is abandoned and replaced.
    Final,
}
