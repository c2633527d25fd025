//! Data types and pure decisions of replication. Nothing here does I/O.

pub(crate) mod election;
pub(crate) mod entry;
pub(crate) mod health;
pub(crate) mod leadership;
pub(crate) mod messages;
pub(crate) mod segment;
#[cfg(test)]
mod tests;
pub(crate) mod usage;
