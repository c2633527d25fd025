//! The `[group]` section of `sq.toml`.

use super::ConfigType;
use super::key::{Key, key};
use super::share::ShareConfig;
use super::value::{MAX_BYTES, boolean, whole};

pub(super) const KEYS: &[Key] = &[
    key!("group.initial_rebalance_delay_ms" => group.initial_rebalance_delay_ms = whole(0, i32::MAX.into()))
        .dynamic()
        .kafka("group.initial.rebalance.delay.ms")
        .described(ConfigType::Int, "How long a new group waits for more members."),
    key!("group.min_session_timeout_ms" => group.min_session_timeout_ms = whole(1, i32::MAX.into()))
        .dynamic()
        .kafka("group.min.session.timeout.ms")
        .described(ConfigType::Int, "Shortest allowed session timeout."),
    key!("group.max_session_timeout_ms" => group.max_session_timeout_ms = whole(1, i32::MAX.into()))
        .dynamic()
        .kafka("group.max.session.timeout.ms")
        .described(ConfigType::Int, "Longest allowed session timeout."),
    key!("group.consumer_session_timeout_ms" => group.consumer_session_timeout_ms = whole(100, i32::MAX.into()))
        .per_group()
        .kafka("group.consumer.session.timeout.ms")
        .described(ConfigType::Int, "Session timeout of KIP-848 members."),
    key!("group.consumer_heartbeat_interval_ms" => group.consumer_heartbeat_interval_ms = whole(1, i32::MAX.into()))
        .per_group()
        .kafka("group.consumer.heartbeat.interval.ms")
        .described(ConfigType::Int, "Heartbeat interval of KIP-848 members."),
    key!("group.offsets_retention_ms" => group.offsets_retention_ms = whole(1, i64::MAX)),
    key!("group.offset_metadata_max_bytes" => group.offset_metadata_max_bytes = whole(0, 32_767))
        .kafka("offset.metadata.max.bytes"),
    key!("group.max_size" => group.max_size = whole(1, i32::MAX.into()))
        .dynamic()
        .kafka("group.max.size")
        .described(ConfigType::Int, "Maximum members of a group."),
    key!("group.memory_bytes" => group.memory_bytes = whole(1024, MAX_BYTES)),
    key!("group.log_partitions" => group.log_partitions = whole(1, 1_000))
        .kafka("offsets.topic.num.partitions"),
    key!("group.skip_damaged_records" => group.skip_damaged_records = boolean()),
];

/// Group coordinator settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupConfig {
    /// How long the first rebalance of an empty classic group waits for another member.
    pub initial_rebalance_delay_ms: u64,
    /// The shortest session timeout that a classic member may request.
    pub min_session_timeout_ms: u64,
    /// The longest session timeout that a classic member may request.
    pub max_session_timeout_ms: u64,
    /// The session timeout of KIP-848 members.
    pub consumer_session_timeout_ms: u64,
    /// The heartbeat interval of KIP-848 members. At most a third of the session timeout is used.
    pub consumer_heartbeat_interval_ms: u64,
    /// How long unused offsets are kept.
    pub offsets_retention_ms: u64,
    /// Limit on the metadata committed with an offset.
    pub offset_metadata_max_bytes: usize,
    /// Limit on the members of one group.
    pub max_size: usize,
    /// Limit on the estimated memory of all groups, members and offsets on this broker.
    pub memory_bytes: usize,
    /// How far stored data may raise a derived `memory_bytes`. Not a key.
    pub memory_ceiling_bytes: usize,
    /// Partitions of the state log. Has no effect once the log exists.
    pub log_partitions: u32,
    /// Whether to load a damaged state log without the lost records, which may hold offsets.
    pub skip_damaged_records: bool,
    pub share: ShareConfig,
}

impl Default for GroupConfig {
    fn default() -> Self {
        Self {
            initial_rebalance_delay_ms: 300,
            min_session_timeout_ms: 6_000,
            max_session_timeout_ms: 1_800_000,
            consumer_session_timeout_ms: 45_000,
            consumer_heartbeat_interval_ms: 5_000,
            offsets_retention_ms: 604_800_000,
            offset_metadata_max_bytes: 4_096,
            max_size: 10_000,
            memory_bytes: 1 << 30,
            memory_ceiling_bytes: 0,
            log_partitions: 8,
            skip_damaged_records: false,
            share: ShareConfig::default(),
        }
    }
}
