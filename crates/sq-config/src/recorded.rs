//! The settings that decide deletions. The metadata records them, so that a broker that lost its
//! configuration deletes nothing that it would have kept.
//!
//! Rules:
//! - A new broker setting that decides a deletion belongs here, or its default would apply after such a loss.
//!   Checked by `settings_that_nobody_gave_take_the_recorded_values_that_keep_more`.

use std::collections::{BTreeMap, BTreeSet};

use sq_meta::amount_kept;

use super::key::Key;
use super::{Settings, keys};

/// Local retention is not among them: it deletes no last copy, and by default keeps the most.
const RECORDED: [&str; 8] = [
    "group.offsets_retention_ms",
    "producer_id_expiry_ms",
    "remote.delete_delay_ms",
    TIMESTAMP_TYPE,
    "topic.retention.bytes",
    "topic.retention.ms",
    "transaction.id_expiry_ms",
    "undo.window_ms",
];

/// Retention goes by timestamps, and a producer's may be far older than the append.
const TIMESTAMP_TYPE: &str = "topic.message.timestamp.type";
/// Its values, and the numbers that stand for them in the record. The higher keeps more.
const TIMESTAMP_TYPES: [(&str, &str); 2] = [("CreateTime", "0"), ("LogAppendTime", "1")];

/// Where values came from. No part of the settings' own value.
#[derive(Clone, Debug, Default)]
pub struct Origins {
    /// The keys that a file, a variable or a flag named.
    pub(super) given: BTreeSet<&'static str>,
    /// The keys whose defaults were derived from the memory or the disk.
    pub(super) derived: BTreeSet<&'static str>,
    /// Whether the memory is only a share of the machine, which nothing enforces.
    pub(super) is_memory_estimated: bool,
    /// The values that were taken from the record.
    inherited: BTreeMap<&'static str, String>,
}

impl PartialEq for Origins {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

fn recorded_keys() -> impl Iterator<Item = &'static Key> {
    keys::all().filter(|key| RECORDED.contains(&key.name))
}

/// A recorded value as its key takes it.
pub fn spell_recorded<'a>(key: &str, recorded: &'a str) -> &'a str {
    let mut types = TIMESTAMP_TYPES.into_iter();
    let found = types.find(|(_, number)| key == TIMESTAMP_TYPE && *number == recorded);
    found.map_or(recorded, |(name, _)| name)
}

impl Settings {
    /// The values to record, by key, as plain numbers.
    pub fn values_to_record(&self) -> BTreeMap<String, String> {
        let values = recorded_keys().map(|key| (key.name.to_owned(), self.text_of(key)));
        values.collect()
    }

    /// Takes each recorded value that keeps more than a setting that nobody gave. Returns those.
    pub fn inherit(&mut self, record: &BTreeMap<String, String>) -> Vec<(&'static str, String)> {
        let mut taken = Vec::new();
        for key in recorded_keys() {
            if let Some(recorded) = record.get(key.name)
                && !self.is_explicit(key)
                && amount_kept(recorded) > amount_kept(&self.text_of(key))
                && (key.set)(self, key.name, &spell_recorded(key.name, recorded).into()).is_ok()
            {
                let value = self.text_of(key);
                taken.push((key.name, spell_recorded(key.name, &value).to_owned()));
                self.origins.inherited.insert(key.name, value);
            }
        }
        taken
    }

    /// A program that assigns a field leaves no trace but the value.
    fn is_explicit(&self, key: &Key) -> bool {
        let inherited = self.origins.inherited.get(key.name).cloned();
        self.origins.given.contains(key.name)
            || self.text_of(key) != inherited.unwrap_or_else(|| Self::default().text_of(key))
    }

    /// Only a value too large for the key has no text, and that is as good as unlimited.
    fn text_of(&self, key: &Key) -> String {
        let text = key.text(self).unwrap_or_else(|| i64::MAX.to_string());
        let found = TIMESTAMP_TYPES.into_iter().find(|(name, _)| *name == text);
        found.map_or(text, |(_, number)| number.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EXAMPLE, Loader, Settings};

    const LONG: &str = "topic.retention.ms = -1
        topic.retention.bytes = 1000
        topic.message.timestamp.type = 'LogAppendTime'
        group.offsets_retention_ms = '30d'
        transaction.id_expiry_ms = '30d'
        producer_id_expiry_ms = '30d'
        undo.window_ms = '30d'
        remote.delete_delay_ms = '30d'";

    fn record() -> BTreeMap<String, String> {
        Settings::from_toml(LONG).unwrap().values_to_record()
    }

    #[test]
    fn settings_that_nobody_gave_take_the_recorded_values_that_keep_more() {
        assert_eq!(record().len(), RECORDED.len());
        assert_eq!(record()["remote.delete_delay_ms"], "2592000000");
        let mut expected = Settings::from_toml(LONG).unwrap();
        expected.topic.retention_bytes = None;
        let example = Settings::from_toml(EXAMPLE).unwrap();
        for mut settings in [Settings::default(), example] {
            assert_eq!(settings.inherit(&record()).len(), 7);
            assert_eq!(settings, expected);
            assert_eq!(settings.inherit(&record()), []);
        }
    }

    #[test]
    fn an_explicit_setting_wins_even_at_the_built_in_value() {
        let mut loaders: [Loader; 3] = Default::default();
        loaders[0].file("topic.retention.ms = '7d'").unwrap();
        loaders[1].set("topic.retention.ms", "7d").unwrap();
        let variable = loaders[2].variable("SQ_TOPIC_RETENTION_MS", "7d".into());
        variable.unwrap();
        for Loader { mut settings, .. } in loaders {
            settings.inherit(&record());
            assert_eq!(settings.topic, Settings::default().topic);
        }
    }

    #[test]
    fn an_assigned_field_is_explicit_and_an_inherited_one_is_not() {
        let month = BTreeMap::from([("topic.retention.ms".into(), "2592000000".into())]);
        let mut inherited = Settings::default();
        inherited.inherit(&month);
        let mut assigned = inherited.clone();
        assigned.topic.retention_ms = Some(5);
        for (mut settings, expected) in [(inherited, None), (assigned, Some(5))] {
            settings.inherit(&record());
            assert_eq!(settings.topic.retention_ms, expected);
        }
    }
}
