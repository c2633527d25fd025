//! Broker settings under Kafka's names, for `DescribeConfigs`.

use std::sync::LazyLock;

use super::ConfigType::{self, Boolean, Int, Long};
use super::core_keys::TOPIC_KEYS;
use super::key::Key;
use super::{Settings, TopicKey, keys, replication_rate, topic_defaults};

/// The Kafka release that sq stands in for, as Kafka names its metadata version.
const RELEASE: &str = "4.4-IV2";
/// The same release, as a level of the feature `metadata.version`.
pub const METADATA_VERSION: i16 = 33;

/// A broker setting as `DescribeConfigs` lists it.
#[derive(Debug)]
pub struct Row {
    pub name: &'static str,
    pub config_type: ConfigType,
    pub documentation: &'static str,
    pub value: String,
    pub built_in: String,
    /// The name under which overrides are stored, if the setting is dynamic.
    pub dynamic_key: Option<&'static str>,
}

/// Name, type, description and value.
type Derived = (
    &'static str,
    ConfigType,
    &'static str,
    fn(&Settings) -> String,
);

const TEXT: ConfigType = ConfigType::String;

/// Kafka's settings that have no key with the same meaning and values.
#[rustfmt::skip]
const DERIVED: &[Derived] = &[
    ("inter.broker.protocol.version", TEXT, "The Kafka release that sq stands in for.", |_| RELEASE.into()),
    ("log.flush.interval.ms", Long, "Maximum time from acknowledgement to sync.", flush_interval_ms),
    ("log.retention.hours", Int, "log.retention.ms in whole hours.", |s| s.topic.retention_ms.map_or("-1".into(), |ms| (ms / 3_600_000).to_string())),
    ("offsets.retention.minutes", Int, "How long unused offsets are kept.", |s| (s.group.offsets_retention_ms / 60_000).to_string()),
    ("remote.log.storage.system.enable", Boolean, "Whether the broker has a bucket.", |s| s.remote.url.is_some().to_string()),
    ("unclean.leader.election.enable", Boolean, "Whether a lagging replica may become leader.", |_| "false".into()),
];

/// A broker's settings, except for the defaults of each [`TopicKey`] and of `min.insync.replicas`.
pub fn broker(settings: &Settings) -> Vec<Row> {
    let built_in = Settings::default();
    let derived = DERIVED
        .iter()
        .map(|&(name, config_type, documentation, value)| Row {
            name,
            config_type,
            documentation,
            value: value(settings),
            built_in: value(&built_in),
            dynamic_key: None,
        });
    let declared = keys::all().filter_map(|key| row(key, settings, &built_in));
    declared.chain(derived).collect()
}

/// The defaults of a group's settings, by name. The group's own names lack the prefix.
pub fn group(settings: &Settings) -> Vec<Row> {
    let built_in = Settings::default();
    let mut rows: Vec<_> = keys::of_groups()
        .filter_map(|key| row(key, settings, &built_in))
        .collect();
    rows.sort_by_key(|row| row.name.trim_start_matches("group."));
    rows
}

/// Kafka's name for the broker setting that supplies a topic setting's default.
pub fn topic_default(setting: TopicKey) -> &'static str {
    let is_default = |key: &&Key| key.name.strip_prefix("topic.") == Some(setting.name());
    let key = TOPIC_KEYS.iter().find(is_default);
    key.and_then(|key| key.kafka_name).unwrap_or(setting.name())
}

/// The broker setting that supplies the default of a topic's cleanup policy, codec or timestamp type.
pub fn option_default(option: &str, settings: &Settings) -> Option<Row> {
    static BUILT_IN: LazyLock<Settings> = LazyLock::new(Settings::default);
    let is_default = |key: &&Key| key.name.strip_prefix("topic.") == Some(option);
    row(
        topic_defaults::KEYS.iter().find(is_default)?,
        settings,
        &BUILT_IN,
    )
}

/// Whether this is Kafka's name of a replication throttle.
pub fn is_throttle(name: &str) -> bool {
    replication_rate::KEYS
        .iter()
        .any(|key| key.kafka_name == Some(name))
}

fn row(key: &Key, settings: &Settings, built_in: &Settings) -> Option<Row> {
    let (config_type, documentation) = key.description?;
    // Kafka shows a missing limit as the largest number.
    let unset = || match config_type {
        Int => i32::MAX.to_string(),
        Long => i64::MAX.to_string(),
        _ => String::new(),
    };
    let value = |settings| match key.described_value {
        Some(value) => value(settings),
        None => key.text(settings).unwrap_or_else(unset),
    };
    let is_derived = settings.origins.derived.contains(key.name);
    Some(Row {
        name: key.kafka_name.unwrap_or(key.name),
        config_type,
        documentation,
        value: value(settings),
        built_in: value(if is_derived { settings } else { built_in }),
        dynamic_key: key.is_dynamic.then_some(key.name),
    })
}

fn flush_interval_ms(settings: &Settings) -> String {
    let interval = settings.sync_interval.unwrap_or_default();
    interval.as_millis().to_string()
}

#[test]
fn the_protocol_map_lists_every_listener() {
    let map = |text| {
        let mut rows = broker(&Settings::from_toml(text).unwrap()).into_iter();
        rows.find(|row| row.name == "listener.security.protocol.map")
            .unwrap()
            .value
    };
    assert_eq!(map(""), "PLAINTEXT:PLAINTEXT");
    let two = "listeners = 'IN://a:1,SSL://a:2'\nlistener_protocols = 'IN:SASL_SSL'";
    assert_eq!(map(two), "IN:SASL_SSL,SSL:SSL");
}

/// `sq config list` and Kafka's tools would not show an override of any other key.
#[test]
fn every_dynamic_key_is_described_once() {
    let mut names = Vec::from(TopicKey::ALL.map(topic_default));
    names.push(super::MIN_INSYNC_REPLICAS);
    names.extend(broker(&Settings::default()).iter().map(|row| row.name));
    for key in keys::all().filter(|key| key.is_dynamic) {
        let rows = names
            .iter()
            .filter(|name| **name == key.kafka_name.unwrap_or(key.name));
        assert_eq!(rows.count(), 1, "{}", key.name);
    }
}
