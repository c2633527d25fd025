//! The settings of share groups, in the `[group]` section of `sq.toml`. Each group can override them all.

use std::sync::Arc;

use sq_meta::internal::Values;
use toml::Value;

use super::key::{Key, key};
use super::value::{Choice, Show, boolean, choice, neither, text, whole};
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
];

#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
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
    fn a_group_overrides_every_key() {
        let texts = "200 7 1500 3 101 by_duration:PT1H read_committed false".split(' ');
        let (mut settings, mut values) = (Settings::default(), Values::new());
        for (key, text) in KEYS.iter().zip(texts) {
            let stored = settings.set_dynamic(key.name, text).unwrap();
            assert_eq!(stored, text);
            values.insert(key.name.to_owned(), stored);
        }
        assert_eq!(values.len(), KEYS.len());
        let overridden = ShareConfig::default().overridden(&values);
        assert_eq!(overridden, settings.group.share);
    }
}
