//! The `[transaction]` section of `sq.toml`.

use super::ConfigType;
use super::key::{Key, key};
use super::value::{MAX_BYTES, boolean, whole};

pub(super) const KEYS: &[Key] = &[
    key!("transaction.max_timeout_ms" => transaction.max_timeout_ms = whole(1, i32::MAX.into()))
        .kafka("transaction.max.timeout.ms")
        .described(ConfigType::Int, "Longest allowed transaction timeout."),
    key!("transaction.id_expiry_ms" => transaction.id_expiry_ms = whole(1, i64::MAX))
        .kafka("transactional.id.expiration.ms")
        .described(
            ConfigType::Long,
            "How long an unused transactional id is kept.",
        ),
    key!("transaction.memory_bytes" => transaction.memory_bytes = whole(1024, MAX_BYTES)),
    key!("transaction.max_aborted_ranges" => transaction.max_aborted_ranges = whole(1, 500_000)),
    key!("transaction.log_partitions" => transaction.log_partitions = whole(1, 1_000))
        .kafka("transaction.state.log.num.partitions"),
    key!("transaction.skip_damaged_records" => transaction.skip_damaged_records = boolean()),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionSettings {
    /// The longest transaction timeout that a producer may request.
    pub max_timeout_ms: u64,
    /// How long an unused transactional id is kept.
    pub id_expiry_ms: u64,
    /// The limit on the estimated memory of all transactional ids on this broker. At the limit, the
    /// least recently used idle ones are evicted.
    pub memory_bytes: usize,
    /// How far stored data may raise a derived `memory_bytes`. Not a key.
    pub memory_ceiling_bytes: usize,
    /// A partition that remembers more aborted transactions moves them to its archive.
    pub max_aborted_ranges: usize,
    /// Partitions of the state log. Has no effect once the log exists.
    pub log_partitions: u32,
    /// Whether to load a damaged state log without the lost records.
    pub skip_damaged_records: bool,
}

impl Default for TransactionSettings {
    fn default() -> Self {
        Self {
            max_timeout_ms: 900_000,
            id_expiry_ms: 604_800_000,
            memory_bytes: 1 << 30,
            memory_ceiling_bytes: 0,
            max_aborted_ranges: 65_536,
            log_partitions: 8,
            skip_damaged_records: false,
        }
    }
}
