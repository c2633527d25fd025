//! Restores from a manifest: a whole cluster into a new data directory ([`cluster`]), or one topic
//! into a running cluster ([`topic`], run by [`jobs`]).
//!
//! Both choose a manifest ([`points`]), work out the tiers to create ([`plan`]), and copy and check
//! their objects ([`copy`]), without the newest [`transactions`]. [`blocks`] reads what is intact of a damaged object.

mod blocks;
mod cluster;
mod copy;
mod directory;
mod jobs;
mod plan;
mod points;
#[cfg(test)]
mod tests;
mod topic;
mod transactions;

pub use cluster::{Restore, Restored};
pub(crate) use cluster::{Source, choose_cluster};
pub(crate) use jobs::Restores;
pub(super) use plan::offsets;
pub(crate) use points::Points;

/// Gets the work done so far, and its total.
type Report<'a> = &'a (dyn Fn(u64, u64) + Sync);

/// Data counts as damaged only after this many reads, since one can be corrupted on its way.
const READS: usize = 3;
