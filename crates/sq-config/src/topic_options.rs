//! The topic settings that are not a [`TopicKey`](super::TopicKey), and the values sq accepts.

use std::collections::BTreeSet;

use super::topic::ConfigType::{self, Boolean, Int, List, Long};
use super::topic::TopicConfigError;

pub const REPLICATION_FACTOR: &str = "replication.factor";
pub const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";
pub const UNDO_WINDOW: &str = "undo.window.ms";
pub const WRITE_CACHING: &str = "write.caching";
pub const CLEANUP_POLICY: &str = "cleanup.policy";
pub(super) const TIMESTAMP_DIFFERENCE: &str = "message.timestamp.difference.max.ms";

/// The longest string that every version of `DescribeConfigs` can carry, and Kafka's limit.
const MAX_VALUE_BYTES: usize = i16::MAX as usize;

/// The source of record timestamps (`message.timestamp.type`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TimestampType {
    /// The producer's timestamp.
    #[default]
    CreateTime,
    /// The broker's clock at the append.
    LogAppendTime,
}

impl TimestampType {
    pub(super) fn named(canonical: &str) -> Self {
        match canonical {
            "LogAppendTime" => Self::LogAppendTime,
            _ => Self::CreateTime,
        }
    }
}

/// The codec of stored batches (`compression.type`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CompressionType {
    /// Keep the producer's codec.
    #[default]
    Producer,
    /// No compression.
    Uncompressed,
    /// gzip.
    Gzip,
    /// Snappy.
    Snappy,
    /// LZ4.
    Lz4,
    /// Zstandard.
    Zstd,
}

impl CompressionType {
    pub(super) fn named(canonical: &str) -> Self {
        match canonical {
            "uncompressed" => Self::Uncompressed,
            "gzip" => Self::Gzip,
            "snappy" => Self::Snappy,
            "lz4" => Self::Lz4,
            "zstd" => Self::Zstd,
            _ => Self::Producer,
        }
    }
}

/// A topic setting whose default is built in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FixedSetting {
    /// Kafka's name for it.
    pub name: &'static str,
    /// The default value.
    pub value: &'static str,
    /// The type reported by `DescribeConfigs`.
    pub config_type: ConfigType,
    /// The description reported by `DescribeConfigs`.
    pub documentation: &'static str,
}

impl FixedSetting {
    /// The most common settings. `DescribeConfigs` lists all that are accepted.
    pub const ALL: [Self; 8] = {
        let o = &OPTIONS;
        [
            o[0].0, o[1].0, o[2].0, o[3].0, o[4].0, o[5].0, o[6].0, o[7].0,
        ]
    };

    /// Every accepted setting, including those without effect.
    pub fn accepted() -> impl Iterator<Item = Self> {
        OPTIONS.iter().map(|(setting, _)| *setting)
    }

    /// The type's number in `DescribeConfigs`. [`ConfigType`] lacks Kafka's DOUBLE.
    pub fn type_code(self) -> i8 {
        match find(self.name) {
            Some((_, Ratio)) => 6,
            _ => self.config_type as i8,
        }
    }
}

/// The values a setting accepts.
#[derive(Clone, Copy)]
enum Accepts {
    /// Alternatives separated by `" or "`.
    OneOf(&'static str),
    /// An inclusive range, and its description.
    Integer(i64, i64, &'static str),
    Ratio,
    KafkaVersion,
    CleanupPolicy,
    ThrottledReplicas,
}

use Accepts::{CleanupPolicy, Integer, KafkaVersion, OneOf, Ratio, ThrottledReplicas};

const NON_NEGATIVE: Accepts = Integer(0, i64::MAX, "a non-negative integer");
const FROM_MINUS_1: Accepts = Integer(-1, i64::MAX, "an integer of at least -1");
const FROM_MINUS_2: Accepts = Integer(-2, i64::MAX, "an integer of at least -2");
const TEXT: ConfigType = ConfigType::String;
const EITHER: Accepts = OneOf("true or false");
const MAX: &str = "9223372036854775807";
const IGNORED: &str = "Accepted for compatibility; has no effect.";
const ALL_THROTTLED: &str =
    "Has no effect: follower.replication.throttled.rate limits the moves of every topic.";

const fn option(
    name: &'static str,
    value: &'static str,
    config_type: ConfigType,
    accepts: Accepts,
    documentation: &'static str,
) -> (FixedSetting, Accepts) {
    (
        FixedSetting {
            name,
            value,
            config_type,
            documentation,
        },
        accepts,
    )
}

/// The topic settings of Kafka 3.9 and 4. One is ignored only if that breaks no guarantee to clients.
#[rustfmt::skip]
const OPTIONS: [(FixedSetting, Accepts); 37] = [
    option(CLEANUP_POLICY, "delete", List, CleanupPolicy, "With delete, retention deletes old segments. With compact, the last value of each key is kept."),
    option("compression.type", "producer", TEXT, OneOf("producer or uncompressed or gzip or snappy or lz4 or zstd"), "The codec of stored batches."),
    option("message.downconversion.enable", "false", Boolean, EITHER, IGNORED),
    option("message.timestamp.before.max.ms", MAX, Long, NON_NEGATIVE, "How far a record's timestamp may precede the broker's clock, in milliseconds."),
    option("message.timestamp.type", "CreateTime", TEXT, OneOf("CreateTime or LogAppendTime"), "Whether the producer or the broker sets record timestamps."),
    option(MIN_INSYNC_REPLICAS, "1", Int, Integer(1, i64::MAX, "a positive integer"), "Replicas that must store a write. A value above the replication factor counts as the factor."),
    option("remote.storage.enable", "false", Boolean, EITHER, "Whether records are uploaded to the bucket, if the broker has one."),
    option("unclean.leader.election.enable", "false", Boolean, EITHER, "Has no effect: a replica that lacks acknowledged records never becomes leader."),
    option(REPLICATION_FACTOR, "1", Int, Integer(1, 15, "an integer from 1 to 15"), "Replicas of each segment."),
    option("flush.messages", MAX, Long, NON_NEGATIVE, "Maximum number of records between syncs."),
    option("flush.ms", MAX, Long, NON_NEGATIVE, "Maximum time until a record is synced, in milliseconds."),
    option(TIMESTAMP_DIFFERENCE, MAX, Long, NON_NEGATIVE, "Replaces message.timestamp.before.max.ms and message.timestamp.after.max.ms where the topic sets no such limit."),
    option("compression.gzip.level", "-1", Int, Integer(-1, 9, "an integer from -1 to 9"), IGNORED),
    option("compression.lz4.level", "9", Int, Integer(1, 17, "an integer from 1 to 17"), IGNORED),
    option("compression.zstd.level", "3", Int, Integer(-131_072, 22, "an integer from -131072 to 22"), IGNORED),
    option("delete.retention.ms", "86400000", Long, NON_NEGATIVE, "How long compaction keeps a tombstone, in milliseconds."),
    option("errors.deadletterqueue.group.enable", "false", Boolean, EITHER, "Whether share groups may write dead letters to the topic."),
    option("file.delete.delay.ms", "60000", Long, NON_NEGATIVE, IGNORED),
    option("follower.replication.throttled.replicas", "", List, ThrottledReplicas, ALL_THROTTLED),
    option("index.interval.bytes", "4096", Int, NON_NEGATIVE, IGNORED),
    option("internal.segment.bytes", "1073741824", Int, Integer(i64::MIN, i64::MAX, "an integer"), IGNORED),
    option("leader.replication.throttled.replicas", "", List, ThrottledReplicas, ALL_THROTTLED),
    option("local.retention.bytes", "-2", Long, FROM_MINUS_2, "Bytes of a tiered partition that the brokers keep; -2 follows retention.bytes."),
    option("local.retention.ms", "-2", Long, FROM_MINUS_2, "How long the brokers keep uploaded records, in milliseconds; -2 follows retention.ms."),
    option("max.compaction.lag.ms", MAX, Long, NON_NEGATIVE, "Time after which a record is compacted whatever the dirty ratio, in milliseconds."),
    option("message.format.version", "3.0-IV1", TEXT, KafkaVersion, IGNORED),
    option("min.cleanable.dirty.ratio", "0.5", TEXT, Ratio, "The share of uncompacted bytes at which compaction starts."),
    option("min.compaction.lag.ms", "0", Long, NON_NEGATIVE, "Time for which a record is not compacted, in milliseconds."),
    option("preallocate", "false", Boolean, EITHER, IGNORED),
    option("remote.copy.lag.bytes", "-1", Long, FROM_MINUS_1, IGNORED),
    option("remote.copy.lag.ms", "0", Long, FROM_MINUS_1, IGNORED),
    option("remote.log.copy.disable", "false", Boolean, EITHER, "Stops uploads. Records that only the bucket has stay readable."),
    option("remote.log.delete.on.disable", "false", Boolean, EITHER, "Whether remote.storage.enable=false deletes the records that only the bucket has."),
    option("segment.index.bytes", "10485760", Int, NON_NEGATIVE, IGNORED),
    option("segment.jitter.ms", "0", Long, NON_NEGATIVE, IGNORED),
    option(UNDO_WINDOW, "86400000", Long, NON_NEGATIVE, "How long deleted records can be brought back, in milliseconds of running time; 0 deletes at once."),
    option(WRITE_CACHING, "false", Boolean, EITHER, "Whether a record is acknowledged before it is synced. If all replicas lose power, the last records may be lost."),
];

const _: () = assert!(sq_meta::MAX_REPLICAS == 15);

fn find(name: &str) -> Option<(FixedSetting, Accepts)> {
    OPTIONS
        .iter()
        .find(|(setting, _)| setting.name == name)
        .copied()
}

/// Validates a value and returns its canonical spelling, or `None` if `name` is not in the table.
pub(super) fn parse(
    name: &str,
    value: Option<&str>,
) -> Option<Result<(&'static str, String), TopicConfigError>> {
    let (setting, accepts) = find(name)?;
    let name = setting.name;
    let only = match accepts {
        OneOf(expected) | Integer(.., expected) => expected,
        Ratio => "a number from 0 to 1",
        KafkaVersion => "a Kafka version such as 3.0-IV1",
        CleanupPolicy => "delete, compact or both",
        ThrottledReplicas => "* or a list of PARTITION:BROKER of at most 32767 bytes",
    };
    let value = value.filter(|value| value.len() <= MAX_VALUE_BYTES);
    let value = value.and_then(|value| canonical(setting, accepts, value.trim()));
    Some(
        value
            .map(|value| (name, value))
            .ok_or(TopicConfigError::Fixed { name, only }),
    )
}

fn canonical(setting: FixedSetting, accepts: Accepts, value: &str) -> Option<String> {
    let short = |value: &str| (value.len() <= 32).then(|| value.to_owned());
    match accepts {
        OneOf(values) => {
            let mut known = values.split(" or ");
            known
                .find(|known| known.eq_ignore_ascii_case(value))
                .map(str::to_owned)
        }
        Integer(least, most, _) => {
            let number = value.parse().ok().filter(|n| (least..=most).contains(n))?;
            let fits = setting.config_type != Int || i32::try_from(number).is_ok();
            fits.then(|| number.to_string())
        }
        Ratio => {
            // Java allows a type suffix.
            let value = value.strip_suffix(['d', 'D', 'f', 'F']).unwrap_or(value);
            let ratio: f64 = value.parse().ok().filter(|n| (0.0..=1.0).contains(n))?;
            short(value).or_else(|| Some(format!("{ratio:?}")))
        }
        KafkaVersion => {
            // Kafka ignores what follows the minor version, as in 3.9.0-rc3.
            let minor = value
                .rmatch_indices('.')
                .filter_map(|(at, _)| value.get(..at));
            std::iter::once(value)
                .chain(minor)
                .filter_map(short)
                .find(|version| {
                    let mut parts = version.split("-IV").flat_map(|part| part.split('.'));
                    version.contains('.') && parts.all(|part| part.parse::<u8>().is_ok())
                })
        }
        CleanupPolicy if value.is_empty() => Some(String::new()),
        CleanupPolicy => {
            let value = value.to_ascii_lowercase();
            let is_known = |policy: &str| matches!(policy.trim(), "delete" | "compact");
            let policies: Vec<_> = items(&value).collect();
            value.split(',').all(is_known).then(|| policies.join(","))
        }
        ThrottledReplicas => {
            let is_id = |id: &str| !id.is_empty() && id.bytes().all(|b| b.is_ascii_digit());
            let is_pair = |item: &str| {
                item.split_once(':')
                    .is_some_and(|(p, b)| is_id(p) && is_id(b))
            };
            (value == "*" || items(value).all(is_pair)).then(|| value.to_owned())
        }
    }
}

/// The distinct items of a comma-separated list, in order.
pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    let mut seen = BTreeSet::new();
    let all = list.split(',').map(str::trim);
    all.filter(move |item| !item.is_empty() && seen.insert(*item))
}
