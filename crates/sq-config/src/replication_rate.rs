//! Kafka's replication throttles (KIP-73), which its tools set and remove around a reassignment.

use super::ConfigType::Long;
use super::key::{Key, key};
use super::value::whole;

pub(super) const KEYS: &[Key] = &[
    key!("cluster.reassign_bytes_per_second" => throttles.reassign = Some(whole(0, i64::MAX)))
        .dynamic()
        .kafka("follower.replication.throttled.rate")
        .described(Long, "The rate at which the broker copies replicas that a reassignment moves to it. Repair ignores it."),
    key!("leader.replication.throttled.rate" => throttles.leader = Some(whole(0, i64::MAX)))
        .dynamic()
        .kafka("leader.replication.throttled.rate")
        .described(Long, "Has no effect: only the receiver limits a move, by follower.replication.throttled.rate."),
    key!("replica.alter.log.dirs.io.max.bytes.per.second" => throttles.log_dirs = Some(whole(0, i64::MAX)))
        .dynamic()
        .kafka("replica.alter.log.dirs.io.max.bytes.per.second")
        .described(Long, "Has no effect: a broker has one data directory."),
];

/// In bytes per second. The private ones are only described.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Throttles {
    pub reassign: Option<u64>,
    leader: Option<u64>,
    log_dirs: Option<u64>,
}
