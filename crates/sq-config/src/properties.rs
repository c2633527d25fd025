//! Recognizes a Kafka `server.properties`, and translates it into sq's keys.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use sq_util::properties::{self, Entry};
use sq_util::quote::quote;

use super::kafka_settings::{self, Equivalent};
use super::{ConfigError, advice, kafka_access, keys};

/// Prefixes of other names that identify a Kafka file.
const MARKERS: [&str; 8] = [
    "broker.id",
    "node.id",
    "process.roles",
    "controller.",
    "zookeeper.",
    "num.",
    "default.replication.",
    "listener.name.",
];

/// The settings that have a value, by name.
pub(super) type File<'a> = BTreeMap<&'a str, &'a str>;

#[derive(Default)]
pub(super) struct Translation {
    /// sq's key, its value, and where that is from.
    settings: Vec<(String, String, String)>,
    /// What the operator must know, by Kafka's name.
    notes: BTreeMap<String, String>,
}

/// The error for `text`, if it is a Kafka file.
pub(super) fn recognize(text: &str) -> Option<ConfigError> {
    let entries = properties::parse(text).ok()?;
    let is_kafka = |Entry { key, value, .. }: &Entry| {
        !value.starts_with(['"', '\'', '[', '{'])
            && (kafka_settings::rank(key).is_some()
                || MARKERS.iter().any(|marker| key.starts_with(marker)))
    };
    if entries.iter().any(|entry| entry.key.starts_with('[')) || !entries.iter().any(is_kafka) {
        return None;
    }
    let mut file: File<'_> = entries.iter().map(|e| (&*e.key, &*e.value)).collect();
    file.retain(|_, value| !value.is_empty());
    let text = match translate(&file) {
        Ok(translation) => format!(
            "sq reads TOML and has its own keys:{}\n`sq config show` lists every key.",
            translation.render(&file)
        ),
        Err(reason) => format!("It cannot be translated, because {reason}"),
    };
    let reason = format!("this looks like a Kafka server.properties file. {text}");
    Some(ConfigError::Syntax { reason })
}

fn equivalent(name: &str) -> Option<Equivalent> {
    let same = keys::find(name).filter(|_| name.starts_with("group."));
    let same = same.map(|key| Equivalent::Key(key.name));
    same.or_else(|| kafka_settings::find(name))
}

pub(super) fn shown(name: &str) -> String {
    quote(name).escape_debug().to_string()
}

/// Only the values of keys are repeated, because another may be a password.
fn translate(file: &File<'_>) -> Result<Translation, String> {
    let mut translation = kafka_access::translate(file)?;
    // Kafka prefers milliseconds to hours.
    let mut names: Vec<_> = file.iter().collect();
    names.sort_by_key(|(name, _)| kafka_settings::rank(name));
    for (name, value) in names {
        let Some(equivalent) = equivalent(name) else {
            continue;
        };
        let Some(key) = equivalent.key().filter(|key| !kafka_access::owns(key)) else {
            continue;
        };
        let mut earlier = translation.settings.iter();
        if let Some((.., winner)) = earlier.find(|(other, ..)| *other == key) {
            translation.note(name, format!("overridden by {winner}"));
        } else if key == "cluster.rack" && value.contains("${") {
            translation.note(name, "it comes from a config provider; set cluster.rack");
        } else {
            let (value, remark) = convert(equivalent, value);
            translation.set(key, value, format!("{}{remark}", shown(name)));
        }
    }
    let mut settings = translation.settings.iter();
    // In a mapping rule, `${name}` is a group of its pattern.
    let is_provided = |key: &str, value: &str| value.contains("${") && !key.ends_with("_rules");
    match settings.find(|(key, value, _)| is_provided(key, value) || value.contains('\u{fffd}')) {
        Some((.., source)) => Err(format!(
            "{source} refers to a config provider, or is not UTF-8; write the value itself, in UTF-8"
        )),
        None => Ok(translation),
    }
}

/// The value for sq, and a remark on it.
fn convert(equivalent: Equivalent, value: &str) -> (String, &'static str) {
    match (equivalent, value.split_once(',')) {
        (Equivalent::Key("data_dir"), Some((first, _))) => (first.to_owned(), ", first entry"),
        (Equivalent::Scaled(_, unit), _) if value != "-1" => (format!("{value} {unit}"), ""),
        _ => (value.to_owned(), ""),
    }
}

impl Translation {
    pub(super) fn set(
        &mut self,
        key: impl Into<String>,
        value: impl Into<String>,
        source: impl Into<String>,
    ) {
        self.settings
            .push((key.into(), value.into(), source.into()));
    }

    pub(super) fn note(&mut self, name: &str, text: impl Into<String>) {
        self.notes.insert(name.to_owned(), text.into());
    }

    fn render(mut self, file: &File<'_>) -> String {
        let (mut text, mut others) = (String::new(), Vec::new());
        for (key, value, source) in self.settings.drain(..) {
            // One line, whatever the value has.
            let value = toml::Value::from(value.replace(char::is_control, " "));
            let _ = write!(text, "\n  {key} = {value}  # {source}");
        }
        for name in file.keys().filter(|name| !kafka_access::reads(name)) {
            match equivalent(name) {
                None => others.push(shown(name)),
                Some(equivalent) if equivalent.key().is_none() => {
                    self.note(name, advice::explain(equivalent, str::to_owned).text);
                }
                Some(_) => {}
            }
        }
        for (name, note) in &self.notes {
            let _ = write!(text, "\n  # {}: {note}", shown(name));
        }
        if !others.is_empty() {
            let _ = write!(text, "\nNot translated: {}", others.join(", "));
        }
        text
    }
}
