//! Data types and pure decisions of replication. Nothing here does I/O.

pub(crate) mod balance;
pub(crate) mod committed;
pub(crate) mod delay;
pub(crate) mod disks;
pub(crate) mod election;
pub(crate) mod entry;
pub(crate) mod handover;
pub(crate) mod health;
pub(crate) mod leadership;
pub(crate) mod lowering;
pub(crate) mod messages;
pub(crate) mod meter;
pub(crate) mod pauses;
pub(crate) mod placement;
pub(crate) mod racks;
pub(crate) mod reassignment;
pub(crate) mod recovery;
pub(crate) mod repair;
pub(crate) mod room;
pub(crate) mod segment;
pub(crate) mod slow;
#[cfg(test)]
mod tests;
pub(crate) mod usage;
