//! Kafka topic settings that have no broker-wide default in `sq.toml`, and the values sq accepts.

use super::topic::ConfigType::{self, Boolean, Int, List, Long};
use super::topic::TopicConfigError;

pub(crate) const REPLICATION_FACTOR: &str = "replication.factor";
pub(crate) const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";

/// The source of record timestamps (`message.timestamp.type`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum TimestampType {
    /// The producer's timestamp.
    #[default]
    CreateTime,
    /// The broker's clock at the append.
    LogAppendTime,
}

/// The codec of stored batches (`compression.type`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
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
    /// The settings described for every topic. Others are described only where they are set.
    pub const ALL: [Self; 8] = {
        let o = &OPTIONS;
        [
            o[0].0, o[1].0, o[2].0, o[3].0, o[4].0, o[5].0, o[6].0, o[7].0,
        ]
    };

    /// Every accepted setting, including those without effect.
    pub(crate) fn accepted() -> impl Iterator<Item = Self> {
        OPTIONS.iter().map(|(setting, _)| *setting)
    }
}

/// The values a setting accepts besides its default.
#[derive(Clone, Copy)]
enum Accepts {
    DefaultOnly,
    /// Alternatives separated by `" or "`.
    OneOf(&'static str),
    NonNegative,
    /// Applies only to tiered storage, in Kafka too.
    LocalRetention,
    Ratio,
    Replicas,
    KafkaVersion,
}

use Accepts::{DefaultOnly, KafkaVersion, LocalRetention, NonNegative, OneOf, Ratio, Replicas};

const TEXT: ConfigType = ConfigType::String;
const EITHER: Accepts = OneOf("true or false");
const MAX: &str = "9223372036854775807";
const IGNORED: &str = "Accepted for compatibility; has no effect.";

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

/// A value is accepted if sq implements it or if ignoring it breaks no guarantee to clients.
#[rustfmt::skip]
const OPTIONS: [(FixedSetting, Accepts); 31] = [
    option("cleanup.policy", "delete", List, DefaultOnly, "Old segments are deleted. Compaction is unsupported."),
    option("compression.type", "producer", TEXT, OneOf("producer or uncompressed or gzip or snappy or lz4 or zstd"), "The codec of stored batches."),
    option("message.downconversion.enable", "false", Boolean, EITHER, IGNORED),
    option("message.timestamp.before.max.ms", MAX, Long, NonNegative, "How far a record's timestamp may precede the broker's clock, in milliseconds."),
    option("message.timestamp.type", "CreateTime", TEXT, OneOf("CreateTime or LogAppendTime"), "Whether the producer or the broker sets record timestamps."),
    option(MIN_INSYNC_REPLICAS, "1", Int, Replicas, "Replicas that must store a write with acks=all."),
    option("remote.storage.enable", "false", Boolean, DefaultOnly, "Tiered storage is unsupported."),
    option("unclean.leader.election.enable", "false", Boolean, DefaultOnly, "A replica that lacks acknowledged records never becomes leader."),
    option(REPLICATION_FACTOR, "1", Int, Replicas, "Replicas of each segment."),
    option("flush.messages", MAX, Long, NonNegative, "Maximum number of records between syncs."),
    option("flush.ms", MAX, Long, NonNegative, "Maximum time until a record is synced, in milliseconds."),
    option("compression.gzip.level", "-1", Int, DefaultOnly, IGNORED),
    option("compression.lz4.level", "9", Int, DefaultOnly, IGNORED),
    option("compression.zstd.level", "3", Int, DefaultOnly, IGNORED),
    option("delete.retention.ms", "86400000", Long, NonNegative, IGNORED),
    option("file.delete.delay.ms", "60000", Long, NonNegative, IGNORED),
    option("follower.replication.throttled.replicas", "", List, DefaultOnly, IGNORED),
    option("index.interval.bytes", "4096", Int, NonNegative, IGNORED),
    option("leader.replication.throttled.replicas", "", List, DefaultOnly, IGNORED),
    option("local.retention.bytes", "-2", Long, LocalRetention, IGNORED),
    option("local.retention.ms", "-2", Long, LocalRetention, IGNORED),
    option("max.compaction.lag.ms", MAX, Long, NonNegative, IGNORED),
    option("message.format.version", "3.0-IV1", TEXT, KafkaVersion, IGNORED),
    option("message.timestamp.difference.max.ms", MAX, Long, DefaultOnly, IGNORED),
    option("min.cleanable.dirty.ratio", "0.5", TEXT, Ratio, IGNORED),
    option("min.compaction.lag.ms", "0", Long, NonNegative, IGNORED),
    option("preallocate", "false", Boolean, EITHER, IGNORED),
    option("remote.log.copy.disable", "false", Boolean, EITHER, IGNORED),
    option("remote.log.delete.on.disable", "false", Boolean, EITHER, IGNORED),
    option("segment.index.bytes", "10485760", Int, NonNegative, IGNORED),
    option("segment.jitter.ms", "0", Long, NonNegative, IGNORED),
];

/// Validates a value and returns its canonical spelling, or `None` if `name` is not in the table.
pub(super) fn parse(
    name: &str,
    value: Option<&str>,
) -> Option<Result<(&'static str, String), TopicConfigError>> {
    let &(setting, accepts) = OPTIONS.iter().find(|(setting, _)| setting.name == name)?;
    let name = setting.name;
    let only = match accepts {
        _ if name == "cleanup.policy" => "delete (compaction is unsupported)",
        DefaultOnly if setting.value.is_empty() => "an empty list",
        DefaultOnly => setting.value,
        OneOf(values) => values,
        NonNegative => "a non-negative integer",
        LocalRetention => "an integer of at least -2",
        Replicas => "an integer from 1 to 15",
        Ratio => "a number from 0 to 1",
        KafkaVersion => "a Kafka version such as 3.0-IV1",
    };
    let value = value.and_then(|value| canonical(setting, accepts, value.trim()));
    Some(
        value
            .map(|value| (name, value))
            .ok_or(TopicConfigError::Fixed { name, only }),
    )
}

fn canonical(setting: FixedSetting, accepts: Accepts, value: &str) -> Option<String> {
    let one_of = |values: &str| {
        let found = values
            .split(" or ")
            .find(|known| known.eq_ignore_ascii_case(value));
        found.map(str::to_owned)
    };
    let is_valid = match accepts {
        DefaultOnly => return one_of(setting.value),
        OneOf(values) => return one_of(values),
        NonNegative if setting.config_type == Int => value.parse().is_ok_and(|n: i32| n >= 0),
        NonNegative => value.parse().is_ok_and(|n: i64| n >= 0),
        LocalRetention => value.parse().is_ok_and(|n: i64| n >= -2),
        Replicas => value
            .parse()
            .is_ok_and(|n: usize| (1..=sq_meta::MAX_REPLICAS).contains(&n)),
        Ratio => value.parse().is_ok_and(|n: f64| (0.0..=1.0).contains(&n)),
        KafkaVersion => {
            let mut parts = value.split("-IV").flat_map(|part| part.split('.'));
            value.contains('.') && parts.all(|part| part.parse::<u8>().is_ok())
        }
    };
    // Values are stored in the metadata log, so padded numbers are bounded too.
    (is_valid && value.len() <= 32).then(|| value.to_owned())
}
