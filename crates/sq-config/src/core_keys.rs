//! The keys of the core broker settings and the topic defaults.

use std::num::NonZeroU64;

use sq_storage::SyncPolicy;
use toml::Value;

use super::key::{Key, key};
use super::value::{
    Choice, MAX_BYTES, Show, address, boolean, choice, delay, integer, millis, path, whole,
    wrong_type,
};
use super::{ConfigError, MAX_SYNC_INTERVAL_MS, RollMode, SoftMark, TopicKey};

/// The largest frame length, in bytes.
const FRAME: i64 = i32::MAX as i64;
const PARTITIONS: i64 = (sq_meta::MAX_PARTITIONS_PER_TOPIC as u64).cast_signed();

pub(super) const KEYS: &[Key] = &[
    key!("listen" => config.listen = address()),
    key!("advertise" => config.advertise = Some(address())),
    key!("data_dir" => config.data_dir = path()),
    key!("auto_create_topics" => config.auto_create_topics = boolean()),
    key!("default_partitions" => config.default_partitions = whole(1, PARTITIONS)),
    key!("producer_id_expiry_ms" => config.producer_id_expiry = millis()),
    key!("idle_mark_ms" => config.idle_mark = millis()),
    Key {
        name: "sync_interval_ms",
        set: |s, key, v| {
            s.config
                .sync_every_ms(whole(key, v, 0, MAX_SYNC_INTERVAL_MS.cast_signed())?);
            Ok(())
        },
        get: |s| {
            let SyncPolicy::Every(interval) = s.config.sync else {
                return Some(0.into());
            };
            interval.show()
        },
    },
    key!("direct_writes" => config.direct_writes = boolean()),
    key!("reserve_bytes" => config.reserve_bytes = whole(0, MAX_BYTES)),
    key!("spare_segment_bytes" => config.spare_segment_bytes = whole(0, MAX_BYTES)),
    key!("recovery_point_bytes" => config.recovery_point_bytes = whole(0, MAX_BYTES)),
    key!("retention_check_interval_ms" => config.retention_check_interval = millis()),
    Key {
        name: "scrub.bytes_per_second",
        set: |s, key, v| {
            s.config.scrub.bytes_per_second = NonZeroU64::new(whole(key, v, 0, MAX_BYTES)?);
            Ok(())
        },
        get: |s| {
            s.config
                .scrub
                .bytes_per_second
                .map_or(0, NonZeroU64::get)
                .show()
        },
    },
    key!("scrub.pause_ms" => config.scrub.pause = millis()),
    key!("roll.mode" => config.roll.mode = choice()),
    key!("roll.soft_mark" => config.roll.soft_mark = soft_mark()),
    key!("roll.preparations" => config.roll.preparations = whole(1, 100_000)),
    key!("roll.longest_wait_ms" => config.roll.longest_wait = millis()),
    key!("roll.kept_records" => config.roll.kept_records = whole(1, 100_000)),
    key!("meta.commit_delay_ms" => config.meta.commit_delay = delay(60_000)),
    key!("limits.max_frame_bytes" => config.limits.max_frame_bytes = whole(1024, FRAME)),
    Key {
        name: "limits.max_connections",
        set: |s, key, v| {
            s.config.limits.max_connections = whole(key, v, 1, 1_000_000)?;
            s.derive_max_connections = false;
            Ok(())
        },
        get: |s| {
            (!s.derive_max_connections)
                .then_some(s.config.limits.max_connections)
                .show()
        },
    },
    key!("limits.connection_in_flight_bytes" => config.limits.connection_in_flight_bytes = whole(1024, MAX_BYTES)),
    key!("limits.node_in_flight_bytes" => config.limits.node_in_flight_bytes = whole(1024, MAX_BYTES)),
    key!("limits.max_fetch_bytes" => config.limits.max_fetch_bytes = whole(1024, FRAME / 2)),
    key!("limits.fetch_memory_bytes" => config.limits.fetch_memory_bytes = whole(1024, MAX_BYTES)),
    key!("limits.tail_cache_bytes" => config.limits.tail_cache_bytes = whole(0, MAX_BYTES)),
    key!("limits.max_decompressed_bytes" => config.limits.max_decompressed_bytes = whole(1024, MAX_BYTES)),
    key!("limits.producer_state_bytes" => producer_state_bytes = whole(1024, MAX_BYTES)),
];

macro_rules! topic_key {
    ($name:literal => $key:expr) => {
        Key {
            name: $name,
            set: |s, key, v| {
                s.config.topic.set($key, $key.check(integer(key, v)?)?);
                Ok(())
            },
            get: |s| s.config.topic.get($key).show(),
        }
    };
}

pub(super) const TOPIC_KEYS: &[Key; TopicKey::ALL.len()] = &[
    topic_key!("topic.max.message.bytes" => TopicKey::MaxMessageBytes),
    topic_key!("topic.message.timestamp.after.max.ms" => TopicKey::TimestampAfterMaxMs),
    topic_key!("topic.retention.bytes" => TopicKey::RetentionBytes),
    topic_key!("topic.retention.ms" => TopicKey::RetentionMs),
    topic_key!("topic.segment.bytes" => TopicKey::SegmentBytes),
    topic_key!("topic.segment.ms" => TopicKey::SegmentMs),
];

impl Choice for RollMode {
    const NAMES: &[(&str, Self)] = &[
        ("anticipatory", Self::Anticipatory),
        ("reactive", Self::Reactive),
    ];
    const EXPECTED: &str = "\"anticipatory\" nor \"reactive\"";
}

impl Show for SoftMark {
    fn show(&self) -> Option<Value> {
        Some(match *self {
            Self::Auto => "auto".into(),
            Self::Fraction(fraction) => fraction.into(),
        })
    }
}

fn soft_mark(key: &'static str, value: &Value) -> Result<SoftMark, ConfigError> {
    let text = match value {
        Value::String(text) => text.trim().to_ascii_lowercase(),
        Value::Float(_) | Value::Integer(_) => value.to_string(),
        other => return Err(wrong_type(key, "\"auto\" or a fraction", other)),
    };
    let percent = text
        .strip_suffix('%')
        .and_then(|number| format!("{}e-2", number.trim()).parse().ok());
    percent
        .map_or_else(|| text.parse(), Ok)
        .map_err(|source| ConfigError::SoftMark { key, source })
}
