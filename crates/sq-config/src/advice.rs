//! What to tell an operator who names a setting that sq does not take in that place.
//!
//! A name with a known meaning gets its equivalent, or the reason why there is none. Only other
//! names are treated as misspelt.

use super::kafka_settings::{self, Equivalent};
use super::key::variable_name;
use super::nearest::{in_other_unit, nearest, normalize, only};
use super::{keys, topic_input};

/// The longest name that is compared, in bytes. Known names are much shorter, and comparing a
/// request-sized one is slow.
const MAX_NAME_BYTES: usize = 96;

const PARTITIONS: &str = "the partition count is not a setting; pass --partitions to `sq topic`";

#[derive(Debug)]
pub(super) struct Advice {
    /// The setting to use instead, if there is one in the same place.
    pub(super) setting: Option<&'static str>,
    pub(super) text: String,
}

impl Advice {
    fn note(text: impl Into<String>) -> Self {
        Self {
            setting: None,
            text: text.into(),
        }
    }

    fn misspelt(setting: &'static str, shown: &str) -> Self {
        Self {
            setting: Some(setting),
            text: format!("did you mean {shown}?"),
        }
    }

    /// `unit` is that of the name that was typed, if it differs.
    fn instead(setting: &'static str, shown: &str, unit: Option<&str>) -> Self {
        let text = match (unit, setting.ends_with("ms")) {
            (None, _) => format!("use {shown}"),
            (Some(unit), true) => format!("use {shown}, which is in milliseconds, not {unit}"),
            (Some(unit), false) => format!("use {shown}, which is in bytes, not {unit}"),
        };
        Self {
            setting: Some(setting),
            text,
        }
    }
}

/// The end of an error message. `nearest` is the error's own suggestion.
pub(super) fn suffix(advice: Option<Advice>, nearest: Option<&str>) -> String {
    let text = advice.map(|advice| advice.text);
    text.or_else(|| Some(format!("did you mean {}?", nearest?)))
        .map_or_else(String::new, |text| format!("; {text}"))
}

/// For a name in `sq.toml` or `--set`.
pub(super) fn for_key(name: &str) -> Option<Advice> {
    for_broker(name, str::to_owned)
}

/// For an environment variable, without its prefix.
pub(super) fn for_variable(name: &str) -> Option<Advice> {
    // `SQ_LOG` is a variable of its own, and no misspelling of `SQ_LOG_LEVEL`.
    for_broker(name, variable_name).filter(|_| name != "LOG")
}

/// Words `equivalent` for a broker's settings. `show` spells a key.
pub(super) fn explain(equivalent: Equivalent, show: fn(&str) -> String) -> Advice {
    match equivalent {
        Equivalent::Key(key) => Advice::instead(key, &show(key), None),
        Equivalent::Scaled(key, unit) => Advice::instead(key, &show(key), Some(unit)),
        Equivalent::PerTopic(name) => Advice::note(format!(
            "sq has no broker-wide default; set it on each topic, with `sq topic create|alter --config {name}=VALUE`"
        )),
        Equivalent::Note(text) => Advice::note(text),
    }
}

/// What a name of Kafka's, or of a topic setting, corresponds to among a broker's settings.
fn meaning(name: &str) -> Option<Equivalent> {
    if name == "replication.factor" {
        return kafka_settings::find("default.replication.factor");
    }
    kafka_settings::find(name).or_else(|| {
        let setting = topic_input::names().find(|setting| *setting == name)?;
        let default = keys::all().find(|key| key.name.strip_prefix("topic.") == Some(setting));
        Some(default.map_or(Equivalent::PerTopic(setting), |key| {
            Equivalent::Key(key.name)
        }))
    })
}

fn for_broker(name: &str, show: fn(&str) -> String) -> Option<Advice> {
    let name = &*(name.len() <= MAX_NAME_BYTES).then(|| normalize(name))?;
    let keys: Vec<_> = keys::all().map(|key| key.name).collect();
    let tables = || {
        keys.iter()
            .filter_map(|key| Some((*key, key.split_once('.')?)))
    };
    // A line below the header of a table gets the table's name in front.
    let bare = name
        .split_once('.')
        .filter(|(first, _)| tables().any(|(_, (table, _))| table == *first))
        .map_or(name, |(_, rest)| rest);
    let misspelt = |key| Advice::misspelt(key, &show(key));
    let scaled = |(key, unit): (&'static str, &str)| Advice::instead(key, &show(key), Some(unit));
    if let Some(equivalent) = meaning(name) {
        return Some(explain(equivalent, show));
    }
    if let Some(found) = in_other_unit(name, &keys) {
        return Some(scaled(found));
    }
    // `http.port` and `cluster.port` are not the port of `listen`.
    if let Some(equivalent) = meaning(bare).filter(|_| bare != "port") {
        return Some(explain(equivalent, show));
    }
    let lacks_table = tables().filter(|(_, (_, rest))| normalize(rest) == name);
    let misplaced = keys::find(bare).map(|key| key.name);
    if let Some(key) = misplaced.or_else(|| only(lacks_table).map(|(key, _)| key)) {
        return Some(misspelt(key));
    }
    let as_default = format!("topic.{}", bare.strip_prefix("log.").unwrap_or(bare));
    if let Some(found) = in_other_unit(&as_default, &keys) {
        return Some(scaled(found));
    }
    nearest(name, &keys).map(misspelt).or_else(|| {
        let kafka = nearest_of_kafka(name).or_else(|| nearest_of_kafka(bare))?;
        Some(if_meant(kafka, explain(meaning(kafka)?, show)))
    })
}

/// For a name in a topic's settings.
pub(super) fn for_topic(name: &str) -> Option<Advice> {
    let name = &*(name.len() <= MAX_NAME_BYTES).then(|| normalize(name))?;
    let settings: Vec<_> = topic_input::names().collect();
    let bare = ["topic.", "log."]
        .iter()
        .find_map(|prefix| name.strip_prefix(prefix))
        .unwrap_or(name);
    if let Some(setting) = settings.iter().find(|setting| **setting == bare) {
        return Some(Advice::instead(setting, setting, None));
    }
    if let Some((setting, unit)) = in_other_unit(bare, &settings) {
        return Some(Advice::instead(setting, setting, Some(unit)));
    }
    if let Some(advice) = broker_setting_on_topic(name) {
        return Some(advice);
    }
    let misspelt = nearest(bare, &settings).map(|setting| Advice::misspelt(setting, setting));
    misspelt.or_else(|| {
        let kafka = nearest_of_kafka(name)?;
        Some(if_meant(kafka, broker_setting_on_topic(kafka)?))
    })
}

fn broker_setting_on_topic(name: &str) -> Option<Advice> {
    let own = || keys::find(name).map(|key| Equivalent::Key(key.name));
    let equivalent = match name {
        "partitions" | "num.partitions" => Equivalent::Note(PARTITIONS),
        "default.replication.factor" | "replicas" => Equivalent::PerTopic("replication.factor"),
        "log.flush.interval.ms" => Equivalent::PerTopic("flush.ms"),
        "log.flush.interval.messages" => Equivalent::PerTopic("flush.messages"),
        _ => kafka_settings::find(name).or_else(own)?,
    };
    let (key, unit) = match equivalent {
        Equivalent::Key(key) => (key, None),
        Equivalent::Scaled(key, unit) => (key, Some(unit)),
        Equivalent::PerTopic(setting) => return Some(Advice::instead(setting, setting, None)),
        Equivalent::Note(text) => return Some(Advice::note(text)),
    };
    Some(match key.strip_prefix("topic.") {
        Some(setting) => Advice::instead(setting, setting, unit),
        None => Advice::note(format!(
            "it is a broker setting; in sq.toml, {}",
            Advice::instead(key, key, unit).text
        )),
    })
}

fn nearest_of_kafka(name: &str) -> Option<&'static str> {
    let broker = kafka_settings::all().map(|(name, _)| name);
    let mut known: Vec<_> = broker.chain(topic_input::names()).collect();
    known.sort_unstable();
    known.dedup();
    // A short name resembles too many other words.
    nearest(name, &known).filter(|kafka| kafka.contains('.'))
}

fn if_meant(kafka: &str, mut advice: Advice) -> Advice {
    advice.text = format!("if you mean Kafka's {kafka}: {}", advice.text);
    advice
}

#[cfg(test)]
mod tests;
