//! Cluster membership, peer RPC and segment replication. Contains no Kafka types.

pub mod membership;
pub mod peer;
