//! Segment rolls that do not stall appends.
//!
//! At a soft mark below the cap, a log requests its next segment and keeps writing. At the cap it
//! switches to that successor in memory. If the successor is late, the segment overruns its cap by a
//! bounded amount before appends are rejected.
//!
//! | Type | Use |
//! |---|---|
//! | [`RollingLog`] | A complete local log: open, append, tail, close |
//! | [`RollingWriter`], [`Driver`] | Your own file system, tasks or metadata ([`SuccessorSource`]) |
//! | [`Roll`] | The pure state machine, with your own storage and replication |
//!
//! # The state machine
//! ```text
//! Filling ──soft mark──▶ Preparing ──ready──▶ Armed ──cap, age or seal──▶ (switch) ──▶ Filling on N+1
//!    ▲                      │ failed: retried after a backoff, with the same id
//!    └──── abandoned ◀──────┘
//! Preparing at the cap: Overrun ──▶ Backpressure: a retriable error
//! ```
//!
//! [`Roll`] maps events to actions. Responses may be late, duplicated or lost: they are matched by
//! [`Ticket`], and requests are retried unchanged. In this example successors are ready at once:
//!
//! ```
//! use std::time::Duration;
//! use sq_roll::{Action, Epoch, Event, Limits, RetryPolicy, Roll, SegmentId, Start};
//!
//! let mut ids = (2..).map(SegmentId);
//! let mut draw = || ids.next().unwrap();
//! let now = Duration::ZERO;
//! let start = Start::empty(Epoch(1), SegmentId(1), 0);
//! let mut roll = Roll::new(start, Limits::bytes(1000), RetryPolicy::default(), now);
//!
//! let mut written = Vec::new();
//! for _ in 0..10 {
//!     let mut events = vec![Event::Append { bytes: 300, records: 1 }];
//!     while let Some(event) = events.pop() {
//!         for action in roll.on(now, event, &mut draw) {
//!             match action {
//!                 Action::Write { segment, offset } => {
//!                     written.push((segment.0, offset)); // ... and synced.
//!                     events.push(Event::Durable { segment, end: offset + 1 });
//!                 }
//!                 Action::Request { successor, .. } => events.push(Event::Ready { successor }),
//!                 Action::Seal { segment, .. } => events.push(Event::Sealed { segment }),
//!                 Action::Refuse(refusal) => panic!("{refusal}"),
//!                 _ => {}
//!             }
//!         }
//!     }
//! }
//! // Three of 300 bytes pass the soft mark at 900, and the fourth would pass the cap.
//! let segments: Vec<u64> = written.iter().map(|(segment, _)| *segment).collect();
//! assert_eq!(segments, [1, 1, 1, 2, 2, 2, 3, 3, 3, 4]);
//! assert!(written.iter().map(|(_, offset)| *offset).eq(0..10));
//! assert_eq!(roll.committed(), 10);
//! ```
//!
//! # Placing the soft mark
//! [`Slack`] places the soft mark from the write rate and the preparation [`Latencies`], or at a fixed
//! fraction ([`SoftMark`]). It also jitters each cap, so partitions that fill together roll apart.
//! Pass [`Slack::limits`] to [`Roll::set_limits`] before each append, and consult [`Preparations`]
//! before executing an [`Action::Request`].
//!
//! # Replication contract
//! This crate is not a consensus protocol: a metadata log elects leaders and decides what a failover
//! keeps. The leader guarantees:
//! 1. A segment is written in one epoch, and a deposed leader stops ([`Event::Fenced`], [`Fence`]).
//! 2. An offset is acknowledged once it is durable on every replica of its segment and all earlier
//!    offsets are acknowledged.
//! 3. It switches only to a successor whose placement is committed and that it never asked to abandon.
//!    The old segment ends at the log end or, after a replica failure, at the first unacknowledged
//!    offset. Later frames are rewritten on the successor at the same offsets.
//! 4. It requests the seal once the old segment is fully committed, and retries until the seal commits.
//!    From that request on, the successor is never abandoned.
//! 5. If a replica of the old segment fails earlier, it abandons the successor, reopens the old segment
//!    and requests another. Nothing past the old end is acknowledged until the abandonment commits.

#![warn(missing_docs, clippy::missing_errors_doc, clippy::missing_panics_doc)]

#[cfg(feature = "mutants")]
pub mod mutants;
#[cfg(not(feature = "mutants"))]
#[expect(dead_code, unreachable_pub, reason = "every guard is in place")]
mod mutants;

mod action;
mod embedded;
mod event;
mod expiry_clock;
mod fence;
mod forecast;
mod handover;
mod id;
mod limits;
mod node;
mod record;
mod roll;
mod rolling;
mod schedule;
mod slack;
mod source;

/// Items that the other sq crates share. They may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::expiry_clock::ExpiryClock;
    pub use crate::forecast::{Forecast, LONGEST_TURN};
    pub use crate::handover::handover_end;
    pub use crate::node::{PreparationPermit, expiry_clock, maintenance_permit};
}

pub use action::{Action, Refusal, Switch, Trigger};
pub use embedded::{Entry, LogError, LogOptions, RollingLog, Tail};
pub use event::{Event, PrepareFailure};
pub use fence::Fence;
pub use id::{Epoch, SegmentId, Ticket};
pub use limits::{Limits, RetryPolicy};
pub use node::Node;
pub use record::{Mark, RollRecord};
pub use roll::{Roll, Start, State};
pub use rolling::{Driver, Mode, RollHandle, RollHistory, RollSettings, RollingWriter};
pub use schedule::Preparations;
pub use slack::{InvalidSoftMark, Latencies, Slack, SlackSettings, SoftMark};
pub use source::{LocalSource, Request, Seal, SourceError, SuccessorSource};
