//! Cluster-wide state: membership, the metadata log and producer id allocation.

pub(crate) mod coverage;
pub(crate) mod ids;
pub(crate) mod membership;
pub(crate) mod producer_ids;
pub(crate) mod replica_lists;
mod seeds;
pub(crate) mod sockets;
