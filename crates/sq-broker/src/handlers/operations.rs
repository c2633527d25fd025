//! Authorized-operation bit sets (KIP-430). The authorization layer clears the denied ones.

const READ: i32 = 1 << 3;
const WRITE: i32 = 1 << 4;
const CREATE: i32 = 1 << 5;
const DELETE: i32 = 1 << 6;
const ALTER: i32 = 1 << 7;
const DESCRIBE: i32 = 1 << 8;
const CLUSTER_ACTION: i32 = 1 << 9;
const DESCRIBE_CONFIGS: i32 = 1 << 10;
const ALTER_CONFIGS: i32 = 1 << 11;
const IDEMPOTENT_WRITE: i32 = 1 << 12;

/// Operations common to topics and the cluster.
const WITH_ANY: i32 = CREATE | ALTER | DESCRIBE | DESCRIBE_CONFIGS | ALTER_CONFIGS;

/// The value returned if the client did not request the operations.
pub(super) const NOT_ASKED: i32 = i32::MIN;

/// The operations allowed on a topic, if requested.
pub(super) const fn with_topic(is_asked: bool) -> i32 {
    if is_asked {
        WITH_ANY | READ | WRITE | DELETE
    } else {
        NOT_ASKED
    }
}

/// The operations allowed on the cluster, if requested.
pub(super) const fn with_cluster(is_asked: bool) -> i32 {
    if is_asked {
        WITH_ANY | CLUSTER_ACTION | IDEMPOTENT_WRITE
    } else {
        NOT_ASKED
    }
}

/// The operations allowed on a group, if requested.
pub(super) const fn with_group(is_asked: bool) -> i32 {
    if is_asked {
        READ | DELETE | DESCRIBE | DESCRIBE_CONFIGS | ALTER_CONFIGS
    } else {
        NOT_ASKED
    }
}
