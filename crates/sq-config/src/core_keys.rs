//! The keys of the core broker settings and the topic defaults.

use std::num::NonZeroU64;

use toml::Value;

use super::key::{Key, key};
use super::value::{
    Choice, MAX_BYTES, Show, address, boolean, choice, delay, integer, millis, path, whole,
    wrong_type,
};
use super::{ConfigError, ConfigType, MAX_SYNC_INTERVAL_MS, RollMode, SoftMark, TopicKey};

/// The largest frame length, in bytes.
const FRAME: i64 = i32::MAX as i64;
/// The smallest value of `limits.memory_bytes`.
pub(super) const MIN_MEMORY_BYTES: u64 = 64 << 20;
const PARTITIONS: i64 = (sq_meta::MAX_PARTITIONS_PER_TOPIC as u64).cast_signed();

pub(super) const KEYS: &[Key] = &[
    key!("listen" => listen = address()),
    key!("advertise" => advertise = Some(address())),
    key!("data_dir" => data_dir = path())
        .kafka("log.dirs")
        .described(ConfigType::List, "The data directory."),
    key!("auto_create_topics" => auto_create_topics = boolean())
        .dynamic()
        .kafka("auto.create.topics.enable")
        .described(ConfigType::Boolean, "Whether topics are created on first use."),
    key!("default_partitions" => default_partitions = whole(1, PARTITIONS))
        .dynamic()
        .kafka("num.partitions")
        .described(ConfigType::Int, "Default partition count."),
    key!("producer_id_expiry_ms" => producer_id_expiry = millis())
        .kafka("producer.id.expiration.ms")
        .described(ConfigType::Int, "How long an idle producer's state is kept."),
    key!("undo.window_ms" => undo_window_ms = whole(0, i64::MAX))
        .dynamic()
        .described(ConfigType::Long, "Default of undo.window.ms."),
    key!("idle_mark_ms" => idle_mark = millis()),
    Key::new(
        "sync_interval_ms",
        |s, key, v| {
            s
                .sync_every_ms(whole(key, v, 0, MAX_SYNC_INTERVAL_MS.cast_signed())?);
            Ok(())
        },
        |s| s.sync_interval.map_or(Some(0.into()), |interval| interval.show()),
    ),
    key!("direct_writes" => direct_writes = boolean()),
    key!("reserve_bytes" => reserve_bytes = whole(0, MAX_BYTES)),
    key!("spare_segment_bytes" => spare_segment_bytes = whole(0, MAX_BYTES)),
    key!("recovery_point_bytes" => recovery_point_bytes = whole(0, MAX_BYTES)),
    key!("retention_check_interval_ms" => retention_check_interval = millis())
        .kafka("log.retention.check.interval.ms")
        .described(ConfigType::Long, "Interval between retention checks."),
    Key::new(
        "scrub.bytes_per_second",
        |s, key, v| {
            s.scrub.bytes_per_second = NonZeroU64::new(whole(key, v, 0, MAX_BYTES)?);
            Ok(())
        },
        |s| {
            s
                .scrub
                .bytes_per_second
                .map_or(0, NonZeroU64::get)
                .show()
        },
    )
    .dynamic()
    .described(ConfigType::Long, "The rate at which segments are checked; 0 for never."),
    key!("scrub.pause_ms" => scrub.pause = millis()),
    key!("roll.mode" => roll.mode = choice()),
    key!("roll.soft_mark" => roll.soft_mark = soft_mark()),
    key!("roll.preparations" => roll.preparations = whole(1, 100_000)),
    key!("roll.longest_wait_ms" => roll.longest_wait = millis()),
    key!("roll.kept_records" => roll.kept_records = whole(1, 100_000)),
    key!("meta.commit_delay_ms" => meta.commit_delay = delay(60_000)),
    key!("limits.max_frame_bytes" => limits.max_frame_bytes = whole(1024, FRAME))
        .kafka("socket.request.max.bytes")
        .described(ConfigType::Int, "Largest request."),
    Key::new(
        "limits.max_connections",
        |s, key, v| {
            s.limits.max_connections = whole(key, v, 1, 1_000_000)?;
            s.derive_max_connections = false;
            Ok(())
        },
        |s| {
            (!s.derive_max_connections)
                .then_some(s.limits.max_connections)
                .show()
        },
    )
    .dynamic()
    .kafka("max.connections")
    .described(ConfigType::Int, "Maximum number of client connections.")
    .described_value(|s| s.limits.max_connections.to_string()),
    key!("limits.connection_in_flight_bytes" => limits.connection_in_flight_bytes = whole(1024, MAX_BYTES)),
    key!("limits.node_in_flight_bytes" => limits.node_in_flight_bytes = whole(1024, MAX_BYTES))
        .kafka("queued.max.request.bytes")
        .described(ConfigType::Long, "Request bytes in flight."),
    key!("limits.max_fetch_bytes" => limits.max_fetch_bytes = whole(1024, FRAME / 2))
        .kafka("fetch.max.bytes")
        .described(ConfigType::Int, "Largest fetch response."),
    key!("limits.fetch_memory_bytes" => limits.fetch_memory_bytes = whole(1024, MAX_BYTES)),
    key!("limits.tail_cache_bytes" => limits.tail_cache_bytes = whole(0, MAX_BYTES))
        .described(ConfigType::Long, "Maximum size of the cache of the newest batches."),
    key!("limits.memory_bytes" => memory_bytes = Some(whole(MIN_MEMORY_BYTES.cast_signed(), MAX_BYTES)))
        .described(ConfigType::Long, "The memory from which default sizes are derived."),
    key!("limits.partition_memory_bytes" => partition_memory_bytes = Some(whole(1024, MAX_BYTES))),
    key!("limits.fetch_session_bytes" => fetch_session_bytes = whole(1024, MAX_BYTES)),
    key!("limits.share_session_bytes" => share_session_bytes = whole(1024, MAX_BYTES)),
    key!("limits.max_decompressed_bytes" => limits.max_decompressed_bytes = whole(1024, MAX_BYTES)),
    key!("limits.producer_state_bytes" => producer_state_bytes = whole(1024, MAX_BYTES)),
];

macro_rules! topic_key {
    ($name:literal => $key:expr) => {
        Key::new(
            $name,
            |s, key, v| {
                s.topic.set($key, $key.check(integer(key, v)?)?);
                Ok(())
            },
            |s| s.topic.get($key).show(),
        )
    };
}

/// `DescribeConfigs` takes their types and descriptions from [`TopicKey`].
pub(super) const TOPIC_KEYS: &[Key; TopicKey::ALL.len()] = &[
    topic_key!("topic.max.message.bytes" => TopicKey::MaxMessageBytes)
        .dynamic()
        .kafka("message.max.bytes"),
    topic_key!("topic.message.timestamp.after.max.ms" => TopicKey::TimestampAfterMaxMs)
        .dynamic()
        .kafka("log.message.timestamp.after.max.ms"),
    topic_key!("topic.retention.bytes" => TopicKey::RetentionBytes)
        .dynamic()
        .kafka("log.retention.bytes"),
    topic_key!("topic.retention.ms" => TopicKey::RetentionMs)
        .dynamic()
        .kafka("log.retention.ms"),
    topic_key!("topic.segment.bytes" => TopicKey::SegmentBytes)
        .dynamic()
        .kafka("log.segment.bytes"),
    topic_key!("topic.segment.ms" => TopicKey::SegmentMs)
        .dynamic()
        .kafka("log.roll.ms"),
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
