//! Cluster-wide state: the metadata log and producer id allocation.

pub mod metadata;
pub mod producer_ids;
