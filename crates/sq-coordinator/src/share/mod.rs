//! Delivery to share groups (KIP-932), in which consumers share a partition and acknowledge single records.
//!
//! The group's **coordinator** stores each partition's [`Progress`]. The partition's **leader** holds the
//! locks, in a [`SharePartition`].
//!
//! 1. At the first fetch the leader loads the progress. The coordinator stores a new token with it, which
//!    fences every earlier copy. Unless the last leader said that it has stopped, the new one waits until
//!    that one's read lease is over.
//! 2. The leader locks records for a consumer, lowest offsets first. Locks are not stored.
//! 3. An acknowledgement changes the leader's copy at once, and is confirmed once the coordinator has
//!    stored the whole progress under that token.
//! 4. A release, an expired lock or a closed session makes a record available again, until its last delivery.
//! 5. A reset removes the token. The leader's next write or check fails, and it loads again.
//! 6. In a group with a dead-letter topic, a rejected or exhausted record is stored as given up. It is finished
//!    once the leader has written its dead letter.
//!
//! Invariants: a record has at most one lock under a token. A record whose acceptance was confirmed is not
//! delivered again. Every finished offset is counted once. A new leader delivers the locked records again,
//! and does not count the interrupted delivery.

mod acknowledgement;
mod call;
mod partition;
mod progress;
mod status;
#[cfg(test)]
mod tests;

pub use acknowledgement::{Acknowledgement, Verdict};
pub use call::{Answer, Call, Key, Probe, Reading, Request, Store};
pub use partition::{Acquired, Content, Demand, GivenUp, Moment, Owner, SharePartition, Span};
pub use progress::{Counts, Exhausted, Progress};
pub use status::{Backlog, PartitionStatus, Totals, exhausted};
