//! The `[mirror]` section of `sq.toml`.

use super::key::{Key, key};
use super::value::whole;

pub(super) const KEYS: &[Key] = &[
    key!("mirror.offsets_interval_ms" => mirror.offsets_interval_ms = whole(100, 3_600_000)),
    key!("mirror.quiet_ms" => mirror.quiet_ms = whole(0, 3_600_000)),
    key!("mirror.topics_interval_ms" => mirror.topics_interval_ms = whole(100, 3_600_000)),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorSettings {
    /// How often the groups' offsets are copied.
    pub offsets_interval_ms: u64,
    /// How long a partition of the source must not have grown before it can be promoted.
    pub quiet_ms: u64,
    /// How often new topics, partitions and settings are looked for.
    pub topics_interval_ms: u64,
    /// The size of a fetch. A broker holds one for each broker of the source. Not a key.
    pub fetch_bytes: i32,
}

impl Default for MirrorSettings {
    fn default() -> Self {
        Self {
            offsets_interval_ms: 5_000,
            quiet_ms: 10_000,
            topics_interval_ms: 10_000,
            fetch_bytes: 8 << 20,
        }
    }
}
