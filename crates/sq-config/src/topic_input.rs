//! Converts a topic setting as typed on the command line to the form that the Kafka APIs take.

use super::key::variable_name;
use super::value::{integer, parse_boolean, unquote};
use super::{ConfigError, ConfigType, FixedSetting, TopicKey};

/// The name of every topic setting.
pub fn names() -> impl Iterator<Item = &'static str> {
    let others = FixedSetting::accepted().map(|setting| setting.name);
    TopicKey::ALL.into_iter().map(TopicKey::name).chain(others)
}

fn find(name: &str) -> Option<(&'static str, ConfigType)> {
    let numeric = TopicKey::ALL.map(|key| (key.name(), key.config_type()));
    let others = FixedSetting::accepted().map(|setting| (setting.name, setting.config_type));
    let wanted = variable_name(name.trim());
    others
        .chain(numeric)
        .find(|(known, _)| variable_name(known) == wanted)
}

/// An unknown name is left for the broker to judge.
pub fn name(typed: &str) -> &str {
    find(typed).map_or(typed, |(name, _)| name)
}

pub fn value(name: &str, typed: &str) -> Result<String, ConfigError> {
    let text = unquote(typed);
    Ok(match (find(name), parse_boolean(text)) {
        (Some((name, ConfigType::Int | ConfigType::Long)), _) => {
            integer(name, &text.into())?.to_string()
        }
        (Some((_, ConfigType::Boolean)), Some(value)) => value.to_string(),
        _ => text.to_owned(),
    })
}

/// A warning if the settings that `value` finds keep compaction from meeting its maximum lag.
pub fn crossed_lags(value: impl Fn(&str) -> Option<String>) -> Option<String> {
    let lag_ms = |name| value(name)?.parse::<u64>().ok();
    let (min, max) = (
        lag_ms("min.compaction.lag.ms")?,
        lag_ms("max.compaction.lag.ms")?,
    );
    (min > max && value("cleanup.policy")?.contains("compact")).then(|| {
        format!(
            "min.compaction.lag.ms={min} is above max.compaction.lag.ms={max}, so old values outlive the \
             maximum; lower the minimum or raise the maximum"
        )
    })
}
