//! A broker's partitions, and the data directory and metadata that they are stored in.
//!
//! - [`Partition`] and [`PartitionReader`] append and read, standalone or in a cluster.
//! - [`metadata`] holds the topics and their segment chains.
//! - [`data_dir`] locks and identifies the data directory.

pub mod data_dir;
pub mod metadata;
mod migrate;
mod partition;
#[cfg(any(test, feature = "test-support"))]
pub mod testing;

pub use partition::*;
