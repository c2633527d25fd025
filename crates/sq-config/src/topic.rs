//! Topic settings, with Kafka's names and meanings. Overrides are kept apart from broker defaults
//! because `DescribeConfigs` reports the source of each value.

use std::collections::BTreeMap;
use std::time::Duration;

use sq_meta::placement::ReplicaCount;
use sq_storage::Retention;
use sq_util::quote::quote;

use super::advice;
use super::topic_options::{
    self, CompressionType, MIN_INSYNC_REPLICAS, REPLICATION_FACTOR, TIMESTAMP_DIFFERENCE,
    TimestampType, WRITE_CACHING,
};

/// The sync interval of a topic that has `write.caching` and no `flush.ms`.
const CACHING_INTERVAL: Duration = Duration::from_secs(10);

/// A numeric topic setting with a broker-wide default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TopicKey {
    /// The largest accepted record batch (`max.message.bytes`).
    MaxMessageBytes,
    /// How far a timestamp may be ahead of the broker's clock (`message.timestamp.after.max.ms`).
    TimestampAfterMaxMs,
    /// `retention.bytes`: bytes of a partition to keep; −1 for all.
    RetentionBytes,
    /// `retention.ms`: how long to keep records, in ms; −1 is unlimited.
    RetentionMs,
    /// `segment.bytes`: bytes at which a segment is full.
    SegmentBytes,
    /// `segment.ms`: age at which a segment that is not full is closed, in ms.
    SegmentMs,
}

/// The type of a setting, by its number in `DescribeConfigs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum ConfigType {
    /// `true` or `false`.
    Boolean = 1,
    /// A string.
    String = 2,
    /// A 32-bit integer.
    Int = 3,
    /// A 64-bit integer.
    Long = 5,
    /// A comma-separated list.
    List = 7,
}

impl TopicKey {
    /// Every setting, by name.
    pub const ALL: [Self; 6] = [
        Self::MaxMessageBytes,
        Self::TimestampAfterMaxMs,
        Self::RetentionBytes,
        Self::RetentionMs,
        Self::SegmentBytes,
        Self::SegmentMs,
    ];

    /// The Kafka setting name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::MaxMessageBytes => "max.message.bytes",
            Self::TimestampAfterMaxMs => "message.timestamp.after.max.ms",
            Self::RetentionBytes => "retention.bytes",
            Self::RetentionMs => "retention.ms",
            Self::SegmentBytes => "segment.bytes",
            Self::SegmentMs => "segment.ms",
        }
    }

    /// The description reported by `DescribeConfigs`.
    pub const fn documentation(self) -> &'static str {
        match self {
            Self::MaxMessageBytes => "The largest accepted record batch, in bytes.",
            Self::TimestampAfterMaxMs => {
                "How far ahead of the broker's clock a record's timestamp may be, in milliseconds."
            }
            Self::RetentionBytes => "Bytes of a partition to keep; -1 keeps all.",
            Self::RetentionMs => "How long records are kept, in milliseconds; -1 is unlimited.",
            Self::SegmentBytes => "Bytes at which a segment is full.",
            Self::SegmentMs => {
                "Age at which a segment that is not full is closed, in milliseconds."
            }
        }
    }

    /// The type, as Kafka declares it.
    pub const fn config_type(self) -> ConfigType {
        match self {
            Self::MaxMessageBytes | Self::SegmentBytes => ConfigType::Int,
            Self::TimestampAfterMaxMs
            | Self::RetentionBytes
            | Self::RetentionMs
            | Self::SegmentMs => ConfigType::Long,
        }
    }

    /// The least and the greatest value.
    const fn range(self) -> (i64, i64) {
        match self {
            Self::MaxMessageBytes => (0, i32::MAX as i64),
            Self::TimestampAfterMaxMs => (0, i64::MAX),
            Self::RetentionBytes | Self::RetentionMs => (-1, i64::MAX),
            Self::SegmentBytes => (1024, i32::MAX as i64),
            Self::SegmentMs => (1, i64::MAX),
        }
    }

    /// The setting of this name.
    ///
    /// # Errors
    /// [`TopicConfigError::Unknown`], naming the one that was probably meant.
    pub fn from_name(name: &str) -> Result<Self, TopicConfigError> {
        Self::ALL
            .into_iter()
            .find(|key| key.name() == name)
            .ok_or_else(|| TopicConfigError::Unknown {
                name: quote(name),
                nearest: advice::for_topic(name).and_then(|advice| advice.setting),
            })
    }

    /// Checks a value against the setting's range.
    ///
    /// # Errors
    /// [`TopicConfigError::OutOfRange`].
    pub fn check(self, value: i64) -> Result<i64, TopicConfigError> {
        self.check_within(value, self.range())
    }

    /// Like [`check`](Self::check), but also accepts the lower values that Kafka does. They count
    /// as the least one.
    fn check_override(self, value: i64) -> Result<i64, TopicConfigError> {
        let (least, most) = self.range();
        let least = match self {
            Self::RetentionBytes => i64::MIN,
            Self::SegmentBytes => 14,
            _ => least,
        };
        self.check_within(value, (least, most))
    }

    fn check_within(self, value: i64, (least, most): (i64, i64)) -> Result<i64, TopicConfigError> {
        if (least..=most).contains(&value) {
            Ok(value)
        } else {
            Err(TopicConfigError::OutOfRange {
                key: self,
                value,
                least,
                most,
            })
        }
    }
}

/// An invalid topic setting. Clients receive it as `INVALID_CONFIG`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopicConfigError {
    /// There is no such setting.
    #[error("unknown topic setting {name}{}", advice::suffix(advice::for_topic(name), *nearest))]
    Unknown {
        /// The rejected input.
        name: String,
        /// The setting that was probably meant, if any. Its unit may differ.
        nearest: Option<&'static str>,
    },
    /// An unsupported value.
    #[error("{name}: unsupported value; expected {only}")]
    Fixed {
        /// The setting.
        name: &'static str,
        /// Its value.
        only: &'static str,
    },
    /// The value is not an integer.
    #[error("{}: {value:?} is not an integer", key.name())]
    NotANumber {
        /// The setting.
        key: TopicKey,
        /// The rejected input.
        value: String,
    },
    /// There is no value.
    #[error("{}: a value is required", key.name())]
    NoValue {
        /// The setting.
        key: TopicKey,
    },
    /// The value is out of range.
    #[error("{}: {value} is not between {least} and {most}", key.name())]
    OutOfRange {
        /// The setting.
        key: TopicKey,
        /// The rejected input.
        value: i64,
        /// The minimum.
        least: i64,
        /// The maximum.
        most: i64,
    },
}

/// The settings set explicitly on the topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicOverrides {
    values: BTreeMap<TopicKey, i64>,
    pub(super) options: BTreeMap<&'static str, String>,
}

impl TopicOverrides {
    /// Parses names and values. The last value of a repeated name wins.
    ///
    /// # Errors
    /// The first invalid pair.
    pub fn from_pairs<'a>(
        pairs: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
    ) -> Result<Self, TopicConfigError> {
        let mut values = BTreeMap::new();
        let mut options = BTreeMap::new();
        for (name, value) in pairs {
            if let Some(option) = topic_options::parse(name, value) {
                options.extend([option?]);
                continue;
            }
            let key = TopicKey::from_name(name)?;
            let text = value.ok_or(TopicConfigError::NoValue { key })?.trim();
            let number = text.parse().map_err(|_| TopicConfigError::NotANumber {
                key,
                value: quote(text),
            })?;
            values.insert(key, key.check_override(number)?);
        }
        Ok(Self { values, options })
    }

    /// All overrides as text, as the metadata log stores them.
    pub fn to_map(&self) -> BTreeMap<String, String> {
        let values = self
            .iter()
            .map(|(key, value)| (key.name(), value.to_string()));
        let all = values.chain(self.options.clone());
        all.map(|(name, value)| (name.to_owned(), value)).collect()
    }

    /// The override of a setting that is not a [`TopicKey`].
    pub fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    /// A numeric option, unless it is unset or unlimited (`i64::MAX`).
    pub fn limit(&self, name: &str) -> Option<u64> {
        let limit = self.option(name)?.parse::<i64>().ok()?;
        (limit < i64::MAX).then_some(limit.unsigned_abs())
    }

    /// The time within which a record is synced, if it may be acknowledged before that. `broker` is the interval of a
    /// standalone broker's `sync_interval_ms`, for topics that do not set `write.caching`.
    pub fn caching_interval(&self, broker: Option<Duration>) -> Option<Duration> {
        let flush = self.limit("flush.ms").map(Duration::from_millis);
        let interval = match self.option(WRITE_CACHING) {
            Some("true") => flush.unwrap_or(CACHING_INTERVAL),
            Some(_) => return None,
            None => broker.filter(|broker| flush.is_none_or(|flush| *broker <= flush))?,
        };
        let is_cached = !interval.is_zero() && self.limit("flush.messages").is_none();
        is_cached.then(|| interval.min(Duration::from_millis(super::MAX_SYNC_INTERVAL_MS)))
    }

    /// The replication factor and `min.insync.replicas`.
    pub fn replicas(&self) -> ReplicaCount {
        let number = |name| self.option(name)?.parse::<usize>().ok();
        let wanted = number(REPLICATION_FACTOR).unwrap_or(1);
        let least = number(MIN_INSYNC_REPLICAS).unwrap_or(if wanted >= 3 { 2 } else { 1 });
        ReplicaCount {
            wanted,
            least: least.min(wanted),
        }
    }

    /// How far a timestamp may precede the broker's clock, in ms; `None` is unlimited.
    pub fn timestamp_before_max_ms(&self) -> Option<u64> {
        self.limit("message.timestamp.before.max.ms")
            .or_else(|| self.limit(TIMESTAMP_DIFFERENCE))
    }

    /// Sets the replication factor unless one is set.
    #[must_use]
    pub fn or_factor(mut self, factor: usize) -> Self {
        if factor > 1 {
            self.options
                .entry(REPLICATION_FACTOR)
                .or_insert_with(|| factor.to_string());
        }
        self
    }

    /// The value of `message.timestamp.type`.
    pub fn timestamp_type(&self) -> TimestampType {
        TimestampType::named(self.option("message.timestamp.type").unwrap_or_default())
    }

    /// The value of `compression.type`.
    pub fn compression(&self) -> CompressionType {
        CompressionType::named(self.option("compression.type").unwrap_or_default())
    }

    /// The value that was set, if one was.
    pub fn get(&self, key: TopicKey) -> Option<i64> {
        self.values.get(&key).copied()
    }

    /// The overrides of [`TopicKey`] settings, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (TopicKey, i64)> + '_ {
        self.values.iter().map(|(key, value)| (*key, *value))
    }

    /// Applies the overrides to `defaults`.
    pub fn over(&self, defaults: &TopicConfig) -> TopicConfig {
        let mut config = defaults.clone();
        for (key, value) in self.iter() {
            config.set(key, value);
        }
        if let Some(difference) = self.limit(TIMESTAMP_DIFFERENCE)
            && (self.values.get(&TopicKey::TimestampAfterMaxMs)).is_none_or(|ms| *ms == i64::MAX)
        {
            config.timestamp_after_max_ms = difference;
        }
        if !self.has_policy("delete") {
            (config.retention_bytes, config.retention_ms) = (None, None);
        }
        config
    }
}

/// The effective values of a topic's [`TopicKey`] settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicConfig {
    /// The largest accepted record batch (`max.message.bytes`).
    pub max_message_bytes: u32,
    /// How far a timestamp may be ahead of the broker's clock (`message.timestamp.after.max.ms`).
    pub timestamp_after_max_ms: u64,
    /// Bytes of a partition to keep (`retention.bytes`); `None` for all.
    pub retention_bytes: Option<u64>,
    /// How long to keep records, in ms (`retention.ms`); `None` is unlimited.
    pub retention_ms: Option<u64>,
    /// Bytes at which a segment is full (`segment.bytes`).
    pub segment_bytes: u64,
    /// Age at which a segment is closed, in ms (`segment.ms`).
    pub segment_ms: u64,
}

impl Default for TopicConfig {
    fn default() -> Self {
        const DAY_MS: u64 = 24 * 60 * 60 * 1000;
        Self {
            max_message_bytes: 1024 * 1024 + 12,
            timestamp_after_max_ms: DAY_MS / 24,
            retention_bytes: None,
            retention_ms: Some(7 * DAY_MS),
            segment_bytes: 1024 * 1024 * 1024,
            segment_ms: 7 * DAY_MS,
        }
    }
}

impl TopicConfig {
    /// The retention policy.
    pub fn retention(&self) -> Retention {
        Retention {
            max_bytes: self.retention_bytes,
            max_age: self.retention_ms.map(Duration::from_millis),
        }
    }

    /// A setting's value in Kafka's form: −1 is unlimited.
    pub fn get(&self, key: TopicKey) -> i64 {
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        match key {
            TopicKey::MaxMessageBytes => self.max_message_bytes.into(),
            TopicKey::TimestampAfterMaxMs => number(self.timestamp_after_max_ms),
            TopicKey::RetentionBytes => self.retention_bytes.map_or(-1, number),
            TopicKey::RetentionMs => self.retention_ms.map_or(-1, number),
            TopicKey::SegmentBytes => number(self.segment_bytes),
            TopicKey::SegmentMs => number(self.segment_ms),
        }
    }

    /// Sets a value, clamping it to the range that [`TopicKey::check`] accepts.
    pub(super) fn set(&mut self, key: TopicKey, value: i64) {
        let (least, most) = key.range();
        let value = value.clamp(least, most);
        let bound = u64::try_from(value).ok();
        let unsigned = value.unsigned_abs();
        match key {
            TopicKey::MaxMessageBytes => {
                self.max_message_bytes = u32::try_from(unsigned).unwrap_or(u32::MAX);
            }
            TopicKey::TimestampAfterMaxMs => self.timestamp_after_max_ms = unsigned,
            TopicKey::RetentionBytes => self.retention_bytes = bound,
            TopicKey::RetentionMs => self.retention_ms = bound,
            TopicKey::SegmentBytes => self.segment_bytes = unsigned,
            TopicKey::SegmentMs => self.segment_ms = unsigned,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FixedSetting;

    #[test]
    fn overrides_apply_over_defaults_and_are_stored_separately() {
        let overrides = TopicOverrides::from_pairs([
            ("segment.bytes", Some("1048576")),
            ("retention.ms", Some("-1")),
            ("segment.bytes", Some(" 2048 ")),
        ])
        .unwrap();
        let config = overrides.over(&TopicConfig::default());
        assert_eq!(config.segment_bytes, 2048);
        assert_eq!(config.retention_ms, None);
        assert_eq!(config.segment_ms, TopicConfig::default().segment_ms);
        assert_eq!(overrides.get(TopicKey::SegmentMs), None);
        let set: Vec<_> = overrides
            .iter()
            .map(|(key, value)| (key.name(), value))
            .collect();
        assert_eq!(set, [("retention.ms", -1), ("segment.bytes", 2048)]);
    }

    #[test]
    fn every_setting_round_trips() {
        for key in TopicKey::ALL {
            let (least, most) = key.range();
            for value in [least, 4096, most] {
                let text = value.to_string();
                let overrides =
                    TopicOverrides::from_pairs([(key.name(), Some(text.as_str()))]).unwrap();
                assert_eq!(
                    overrides.over(&TopicConfig::default()).get(key),
                    value,
                    "{key:?}"
                );
            }
            assert_eq!(TopicKey::from_name(key.name()), Ok(key));
        }
    }

    #[test]
    fn options_accept_their_default_and_reject_garbage() {
        for setting in FixedSetting::accepted() {
            let padded = format!(" {} ", setting.value);
            let overrides = TopicOverrides::from_pairs([(setting.name, Some(&*padded))]).unwrap();
            assert_eq!(overrides.option(setting.name), Some(setting.value));
            for bad in [None, Some("-2147483649"), Some("x")] {
                TopicOverrides::from_pairs([(setting.name, bad)]).unwrap_err();
            }
        }
    }

    fn parsed(pairs: &[(&str, &str)]) -> TopicOverrides {
        TopicOverrides::from_pairs(pairs.iter().map(|(name, value)| (*name, Some(*value)))).unwrap()
    }

    #[test]
    fn values_are_stored_in_their_canonical_spelling() {
        for (name, value, stored) in [
            ("cleanup.policy", "delete, delete", "delete"),
            ("compression.zstd.level", "+3", "3"),
            ("message.format.version", "3.9.0-rc3", "3.9"),
            ("message.format.version", "0.10.0-IV1", "0.10.0-IV1"),
            ("min.cleanable.dirty.ratio", "0.25d", "0.25"),
            ("min.insync.replicas", "1", "1"),
            ("unclean.leader.election.enable", "FALSE", "false"),
        ] {
            let overrides = parsed(&[(name, value)]);
            assert_eq!(overrides.option(name), Some(stored));
        }
    }

    #[test]
    fn values_take_effect_as_in_kafka() {
        let config = |pairs| parsed(pairs).over(&TopicConfig::default());
        assert_eq!(config(&[("segment.bytes", "14")]).segment_bytes, 1024);
        assert_eq!(config(&[("retention.bytes", "-7")]).retention_bytes, None);
        let kept = config(&[("cleanup.policy", ""), ("retention.bytes", "1")]);
        assert_eq!((kept.retention_bytes, kept.retention_ms), (None, None));
        let replicas = parsed(&[("min.insync.replicas", "99")])
            .or_factor(3)
            .replicas();
        assert_eq!((replicas.wanted, replicas.least), (3, 3));
        for (bound, expected) in [
            ("message.timestamp.before.max.ms", (Some(9), 5)),
            ("message.timestamp.after.max.ms", (Some(5), 9)),
        ] {
            let set = parsed(&[(TIMESTAMP_DIFFERENCE, "5"), (bound, "9")]);
            let after = set.over(&TopicConfig::default()).timestamp_after_max_ms;
            assert_eq!((set.timestamp_before_max_ms(), after), expected);
        }
    }

    #[test]
    fn options_are_stored_in_canonical_form() {
        let overrides = TopicOverrides::from_pairs([
            ("preallocate", Some("True")),
            ("compression.type", Some("ZSTD")),
            ("message.timestamp.type", Some("LogAppendTime")),
        ])
        .unwrap();
        assert_eq!(overrides.to_map()["preallocate"], "true");
        assert_eq!(overrides.compression(), CompressionType::Zstd);
        assert_eq!(overrides.timestamp_type(), TimestampType::LogAppendTime);
    }

    #[test]
    fn defaults_are_those_of_kafka() {
        let defaults = TopicConfig::default();
        let values = TopicKey::ALL.map(|key| (key.name(), defaults.get(key)));
        assert_eq!(
            values,
            [
                ("max.message.bytes", 1_048_588),
                ("message.timestamp.after.max.ms", 3_600_000),
                ("retention.bytes", -1),
                ("retention.ms", 604_800_000),
                ("segment.bytes", 1_073_741_824),
                ("segment.ms", 604_800_000),
            ]
        );
    }

    #[test]
    fn errors_name_the_setting_and_the_problem() {
        for (name, value, message) in [
            (
                "segment.byte",
                Some("1"),
                "unknown topic setting segment.byte; did you mean segment.bytes?",
            ),
            (
                "cleanup",
                Some("delete"),
                "unknown topic setting cleanup; did you mean cleanup.policy?",
            ),
            ("color", Some("red"), "unknown topic setting color"),
            (
                "cleanup.policy",
                Some("compact,shred"),
                "cleanup.policy: unsupported value; expected delete, compact or both",
            ),
            (
                "min.insync.replicas",
                None,
                "min.insync.replicas: unsupported value; expected a positive integer",
            ),
            (
                "segment.ms",
                Some("soon"),
                "segment.ms: \"soon\" is not an integer",
            ),
            ("segment.ms", None, "segment.ms: a value is required"),
            (
                "segment.ms",
                Some("0"),
                "segment.ms: 0 is not between 1 and 9223372036854775807",
            ),
            (
                "retention.ms",
                Some("-2"),
                "retention.ms: -2 is not between -1 and 9223372036854775807",
            ),
            (
                "segment.bytes",
                Some("2147483648"),
                "segment.bytes: 2147483648 is not between 14 and 2147483647",
            ),
            (
                "segment.bytes",
                Some("1e3"),
                "segment.bytes: \"1e3\" is not an integer",
            ),
        ] {
            let error = TopicOverrides::from_pairs([(name, value)]).unwrap_err();
            assert_eq!(error.to_string(), message);
        }
        assert!(matches!(
            TopicKey::from_name("xyz"),
            Err(TopicConfigError::Unknown { nearest: None, .. })
        ));
    }

    #[test]
    fn long_invalid_input_gets_a_short_error_and_no_suggestion() {
        // Regression: a 100 MB name was compared with every setting, blocking its thread for
        // seconds, and copied repeatedly to build a short message.
        let long = "s".repeat(10_000);
        let near = format!("segment.bytes{}", &long[..60]);
        assert!(matches!(
            TopicKey::from_name(&near),
            Err(TopicConfigError::Unknown { nearest: None, .. })
        ));
        for (name, value) in [(long.as_str(), "1"), ("segment.bytes", long.as_str())] {
            let error = TopicOverrides::from_pairs([(name, Some(value))]).unwrap_err();
            assert!(error.to_string().len() < 400, "{error}");
        }
    }
}
