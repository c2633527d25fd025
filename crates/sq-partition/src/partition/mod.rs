//! Partitions: appends, reads, and the state derived from their records.
//!
//! [`Partition`] and [`PartitionReader`] are the interface for request handlers. [`local`]
//! implements them for a standalone broker and `replicated` for a cluster. Both use the pure
//! deduplication and leader epoch logic in [`state`].

mod append;
pub mod archive;
mod deletion;
mod entries;
mod env;
mod error;
mod followed;
pub mod follower;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod handle;
mod live;
pub mod local;
pub mod outdated;
mod reader;
mod replicated;
mod returned;
pub mod state;
mod streak;
mod types;
pub mod view;
mod waiters;

pub use append::Committed;
pub use append::NewBatch;
pub use deletion::{Piece, Remains};
pub use env::{PartitionEnv, PartitionLimits};
pub use error::{AppendError, DeleteError, ReadError, TransactionError, Unavailable};
pub use handle::Watch;
pub use handle::{Closing, Partition, PendingAppend};
pub use reader::{PartitionReader, StoredReader};
pub use types::{DeleteTo, Leadership, PartitionId, StoredBatch};
pub use waiters::WaitGuard;
pub use waiters::Wakeups;

#[cfg(test)]
mod bypass_tests;
#[cfg(test)]
mod epoch_tests;
#[cfg(test)]
mod model;
#[cfg(test)]
mod opening_tests;
#[cfg(test)]
mod tests;
