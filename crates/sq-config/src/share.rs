//! The settings of share groups, in the `[group]` section of `sq.toml`, and those that only a group has.

use std::net::IpAddr;
use std::sync::Arc;

use sq_meta::Values;
use sq_storage::TopicName;
use toml::Value;

use super::key::{Key, key};
use super::value::{Choice, Show, boolean, choice, neither, string, text, whole};
use super::{ConfigError, ConfigType};

pub(super) const KEYS: &[Key] = &[
    key!("group.share_session_timeout_ms" => group.share.session_timeout_ms = whole(100, i32::MAX.into()))
        .per_group()
        .kafka("group.share.session.timeout.ms")
        .described(ConfigType::Int, "Session timeout of share group members."),
    key!("group.share_heartbeat_interval_ms" => group.share.heartbeat_interval_ms = whole(1, i32::MAX.into()))
        .per_group()
        .kafka("group.share.heartbeat.interval.ms")
        .described(ConfigType::Int, "Heartbeat interval of share group members."),
    key!("group.share_record_lock_duration_ms" => group.share.record_lock_duration_ms = whole(1_000, 3_600_000))
        .per_group()
        .kafka("group.share.record.lock.duration.ms")
        .described(ConfigType::Int, "How long a share consumer may hold a record."),
    key!("group.share_delivery_count_limit" => group.share.delivery_count_limit = whole(2, 1_000))
        .per_group()
        .kafka("group.share.delivery.count.limit")
        .described(ConfigType::Int, "Deliveries after which a share group gives a record up."),
    key!("group.share_partition_max_record_locks" => group.share.partition_max_record_locks = whole(100, 10_000))
        .per_group()
        .kafka("group.share.partition.max.record.locks")
        .described(ConfigType::Int, "Records that a share group may have in flight in a partition."),
    key!("group.share_auto_offset_reset" => group.share.auto_offset_reset = offset_reset())
        .per_group()
        .kafka("group.share.auto.offset.reset")
        .described(ConfigType::String, "Where a share group starts in a partition."),
    key!("group.share_isolation_level" => group.share.isolation_level = choice())
        .per_group()
        .kafka("group.share.isolation.level")
        .described(ConfigType::String, "Whether a share group reads only committed transactions."),
    key!("group.share_renew_acknowledge_enable" => group.share.renew_acknowledge_enable = boolean())
        .per_group()
        .kafka("group.share.renew.acknowledge.enable")
        .described(ConfigType::Boolean, "Whether share consumers may renew their locks."),
    key!("group.dead_letter_topic_prefix" => group.share.dead_letter.topic_prefix = string())
        .dynamic()
        .kafka("errors.deadletterqueue.topic.name.prefix")
        .described(ConfigType::String, "What the name of a dead-letter topic must start with."),
    key!("group.dead_letter_auto_create" => group.share.dead_letter.auto_create = boolean())
        .dynamic()
        .kafka("errors.deadletterqueue.auto.create.topics.enable")
        .described(ConfigType::Boolean, "Whether a missing dead-letter topic is created."),
];

/// These have no default for all groups.
pub(super) const GROUP_ONLY_KEYS: &[Key] = &[
    key!("group.dead_letter_topic" => group.share.dead_letter.topic = dead_letter_topic())
        .per_group()
        .kafka("errors.deadletterqueue.topic.name")
        .described(
            ConfigType::String,
            "The topic for the records that a share group gives up.",
        ),
    key!("group.dead_letter_copy_record" => group.share.dead_letter.copy_record = true_or_false())
        .per_group()
        .kafka("errors.deadletterqueue.copy.record.enable")
        .described(
            ConfigType::Boolean,
            "Whether a dead letter has the record's key and value.",
        ),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterConfig {
    /// Empty if the group has none.
    pub topic: String,
    pub copy_record: bool,
    /// The principal and address that chose those two, whose ACLs apply. `None` if authorization was off.
    pub set_by: Option<(String, IpAddr)>,
    pub topic_prefix: String,
    pub auto_create: bool,
}

impl DeadLetterConfig {
    pub const TOPIC_KEY: &str = "group.dead_letter_topic";
    pub const COPY_KEY: &str = "group.dead_letter_copy_record";
    /// Stored beside a group's settings, as an address, a space and a principal. No client can set it.
    pub const SET_BY_KEY: &str = "group.dead_letter_set_by";

    fn take_overrides(&mut self, values: &Values) {
        self.topic = values.get(Self::TOPIC_KEY).cloned().unwrap_or_default();
        self.copy_record = values
            .get(Self::COPY_KEY)
            .is_some_and(|text| text == "true");
        self.set_by = values.get(Self::SET_BY_KEY).map(|text| {
            let (address, principal) = text.split_once(' ').unwrap_or_default();
            let address = address.parse().unwrap_or(IpAddr::from([0; 4]));
            (principal.to_owned(), address)
        });
    }
}

/// Kafka takes no other spelling.
fn true_or_false(key: &'static str, value: &Value) -> Result<bool, ConfigError> {
    let text = text(key, value)?;
    let parsed = text.to_ascii_lowercase().parse();
    parsed.map_err(|_| neither(key, text, "true nor false"))
}

/// As in Kafka, the topic itself is checked only when a dead letter is due.
fn dead_letter_topic(key: &'static str, value: &Value) -> Result<String, ConfigError> {
    let name = string(key, value)?;
    if name.starts_with("__") || !name.is_empty() && TopicName::new(&name).is_err() {
        let known = "empty nor a valid topic name that does not start with __";
        return Err(neither(key, &name, known));
    }
    Ok(name)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareConfig {
    pub session_timeout_ms: u64,
    /// At most a third of the session timeout is used.
    pub heartbeat_interval_ms: u64,
    pub record_lock_duration_ms: u64,
    pub delivery_count_limit: u32,
    pub partition_max_record_locks: u64,
    pub auto_offset_reset: OffsetReset,
    pub isolation_level: IsolationLevel,
    pub renew_acknowledge_enable: bool,
    pub dead_letter: DeadLetterConfig,
}

impl Default for ShareConfig {
    fn default() -> Self {
        Self {
            session_timeout_ms: 45_000,
            heartbeat_interval_ms: 5_000,
            record_lock_duration_ms: 30_000,
            delivery_count_limit: 5,
            partition_max_record_locks: 2_000,
            auto_offset_reset: OffsetReset::Latest,
            isolation_level: IsolationLevel::ReadUncommitted,
            renew_acknowledge_enable: true,
            dead_letter: DeadLetterConfig {
                topic: String::new(),
                copy_record: false,
                set_by: None,
                topic_prefix: "dlq.".to_owned(),
                auto_create: false,
            },
        }
    }
}

impl ShareConfig {
    /// The settings of a group that has these overrides. They were checked when they were stored.
    pub(super) fn overridden(&self, values: &Values) -> Self {
        let mut config = self.clone();
        macro_rules! take {
            ($parse:expr => $($field:ident),+) => {$(
                let text = values.get(concat!("group.share_", stringify!($field)));
                if let Some(value) = text.map(String::as_str).and_then($parse) {
                    config.$field = value;
                }
            )+};
        }
        take!(|text| text.parse().ok() => session_timeout_ms, heartbeat_interval_ms, record_lock_duration_ms,
            delivery_count_limit, partition_max_record_locks, renew_acknowledge_enable);
        take!(OffsetReset::parse => auto_offset_reset);
        take!(|text| choice("", &text.into()).ok() => isolation_level);
        config.dead_letter.take_overrides(values);
        config
    }
}

/// Where a share group starts in a partition that it has not read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OffsetReset {
    Latest,
    Earliest,
    /// At the first record of the last `ms` milliseconds. `text` is the duration as it was written.
    ByDuration {
        ms: u64,
        text: Arc<str>,
    },
}

impl OffsetReset {
    fn parse(value: &str) -> Option<Self> {
        Some(match value {
            "latest" => Self::Latest,
            "earliest" => Self::Earliest,
            _ => {
                let text = value.strip_prefix("by_duration:")?;
                let (ms, text) = (duration_ms(&text.to_ascii_uppercase())?, text.into());
                Self::ByDuration { ms, text }
            }
        })
    }
}

/// Parses ISO 8601's `PnDTnHnMn.nS`.
fn duration_ms(text: &str) -> Option<u64> {
    let text = text.strip_prefix('P').filter(|_| text.len() <= 64)?;
    let (days, time) = text.split_once('T').unwrap_or((text, ""));
    let date_units = [('D', 86_400_000)].as_slice();
    let time_units = [('H', 3_600_000), ('M', 60_000), ('S', 1_000)].as_slice();
    let mut total = 0_u64;
    for (mut rest, units) in [(days, date_units), (time, time_units)] {
        for &(letter, unit_ms) in units {
            let Some((number, later)) = rest.split_once(letter) else {
                continue;
            };
            let seconds = number.split_once('.').filter(|_| letter == 'S');
            let (count, fraction) = seconds.unwrap_or((number, ""));
            let millis = format!("{fraction:0<3.3}");
            if !count
                .chars()
                .chain(fraction.chars())
                .all(|c| c.is_ascii_digit())
            {
                return None;
            }
            let part = count.parse::<u64>().ok()?.checked_mul(unit_ms)?;
            total = total.checked_add(part)?.checked_add(millis.parse().ok()?)?;
            rest = later;
        }
        if !rest.is_empty() {
            return None;
        }
    }
    (!text.is_empty() && !text.ends_with('T')).then_some(total)
}

fn offset_reset(key: &'static str, value: &Value) -> Result<OffsetReset, ConfigError> {
    let text = text(key, value)?;
    let known = "latest, earliest nor a duration such as by_duration:PT1H30M";
    OffsetReset::parse(text).ok_or_else(|| neither(key, text, known))
}

impl Show for OffsetReset {
    fn show(&self) -> Option<Value> {
        Some(match self {
            Self::Latest => "latest".into(),
            Self::Earliest => "earliest".into(),
            Self::ByDuration { text, .. } => format!("by_duration:{text}").into(),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IsolationLevel {
    ReadUncommitted,
    ReadCommitted,
}

impl Choice for IsolationLevel {
    const NAMES: &[(&str, Self)] = &[
        ("read_uncommitted", Self::ReadUncommitted),
        ("read_committed", Self::ReadCommitted),
    ];
    const EXPECTED: &str = "read_uncommitted nor read_committed";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;

    #[test]
    fn durations_follow_iso_8601() {
        let valid = ["P1D", "PT1H30M", "P2DT0.5S", "PT0S", "PT1.23456S"];
        let expected = [86_400_000, 5_400_000, 172_800_500, 0, 1_234];
        assert_eq!(valid.map(duration_ms), expected.map(Some));
        for invalid in
            "P PT 1H P1H P1DT PT1M1H PT-1S PT+1S PT1.5H P99999999999999999D PTS PT1.éS".split(' ')
        {
            assert_eq!(duration_ms(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn dead_letter_settings_that_cannot_work_are_refused() {
        let is_valid = |key, text| Settings::default().set_for_group(key, text).is_ok();
        let names =
            ["", "dlq.a", "__a", "dlq.a b"].map(|text| is_valid(DeadLetterConfig::TOPIC_KEY, text));
        assert_eq!(names, [true, true, false, false]);
        let flags = ["TRUE", "yes"].map(|text| is_valid(DeadLetterConfig::COPY_KEY, text));
        assert_eq!(flags, [true, false]);
    }

    #[test]
    fn a_group_overrides_every_key() {
        let texts =
            "7000 700 1500 3 101 by_duration:PT1H read_committed false dlq.a true".split(' ');
        let (mut settings, mut values) = (Settings::default(), Values::new());
        let keys = KEYS.iter().chain(GROUP_ONLY_KEYS);
        let keys: Vec<_> = keys.filter(|key| key.is_per_group).collect();
        for (key, text) in keys.iter().zip(texts) {
            let stored = settings.set_for_group(key.name, text).unwrap();
            assert_eq!(stored, text);
            values.insert(key.name.to_owned(), stored);
        }
        assert_eq!(values.len(), keys.len());
        let overridden = ShareConfig::default().overridden(&values);
        assert_eq!(overridden, settings.group.share);
    }
}
