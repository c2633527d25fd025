//! The `[compaction]` section of `sq.toml`, and a topic's compaction settings.

use super::key::{Key, key};
use super::value::{MAX_BYTES, whole};
use super::{ConfigType, FixedSetting, TopicOverrides};

pub(super) const KEYS: &[Key] = &[
    key!("compaction.bytes_per_second" => compaction.bytes_per_second = whole(0, MAX_BYTES))
        .dynamic()
        .kafka("log.cleaner.io.max.bytes.per.second")
        .described(ConfigType::Long, "Bytes that compaction reads and writes; 0 for no limit."),
    key!("compaction.check_interval_ms" => compaction.check_interval_ms = whole(10, i32::MAX.into()))
        .kafka("log.cleaner.backoff.ms"),
    key!("compaction.memory_bytes" => compaction.memory_bytes = whole(1024, 16 << 30))
        .kafka("log.cleaner.dedupe.buffer.size"),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompactionSettings {
    /// The limit on bytes read and written; 0 for none.
    pub bytes_per_second: u64,
    pub check_interval_ms: u64,
    /// The limit on the key map of a pass.
    pub memory_bytes: usize,
    /// How far stored data may raise a derived `memory_bytes`. Not a key.
    pub memory_ceiling_bytes: usize,
}

impl Default for CompactionSettings {
    fn default() -> Self {
        Self {
            bytes_per_second: 64 << 20,
            check_interval_ms: 5_000,
            memory_bytes: 96 << 20,
            memory_ceiling_bytes: 0,
        }
    }
}

/// The settings of a compacted topic.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CompactionPolicy {
    pub min_dirty_ratio: f64,
    pub min_lag_ms: u64,
    pub max_lag_ms: Option<u64>,
    pub delete_retention_ms: u64,
}

impl TopicOverrides {
    /// Whether `cleanup.policy` lists `policy`.
    pub fn has_policy(&self, policy: &str) -> bool {
        let mut policies = self.policy().split(',');
        policies.any(|listed| listed == policy)
    }

    /// `None` unless the topic is compacted.
    pub fn compaction(&self) -> Option<CompactionPolicy> {
        let number = |name| self.or_default(name).parse().unwrap_or(0);
        self.has_policy("compact").then(|| CompactionPolicy {
            min_dirty_ratio: self
                .or_default("min.cleanable.dirty.ratio")
                .parse()
                .unwrap_or(0.0),
            min_lag_ms: number("min.compaction.lag.ms"),
            max_lag_ms: self.limit("max.compaction.lag.ms"),
            delete_retention_ms: number("delete.retention.ms"),
        })
    }

    fn or_default(&self, name: &str) -> &str {
        let default = || FixedSetting::accepted().find(|setting| setting.name == name);
        self.option(name)
            .or_else(|| Some(default()?.value))
            .unwrap_or_default()
    }
}
