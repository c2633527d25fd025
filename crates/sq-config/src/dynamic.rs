//! The keys that can change while a broker runs, and the layers that give them their values.
//!
//! A broker's override beats the cluster's, which beats the value that the broker started with.
//! Overrides are stored under sq's names, as plain numbers.

use sq_meta::{Values, amount_kept};
use sq_util::quote::quote;

use super::kafka_settings::{self, Equivalent};
use super::key::{Key, variable_name};
use super::value::{unquote, whole};
use super::{ConfigError, GroupConfig, Settings, keys};

/// The heartbeat interval and the session timeout of each kind of group.
const GROUP_TIMEOUT_KEYS: [[&str; 2]; 2] = [
    [
        "group.consumer_heartbeat_interval_ms",
        "group.consumer_session_timeout_ms",
    ],
    [
        "group.share_heartbeat_interval_ms",
        "group.share_session_timeout_ms",
    ],
];

/// Their bounds when they are set at run time. Files and stored overrides may have any value that a release accepted.
const GROUP_TIMEOUT_BOUNDS_MS: [(i64, i64); 2] = [(500, 60_000), (3_000, 3_600_000)];

/// Kafka's name for a group's setting.
fn name_in_group(key: &Key) -> &'static str {
    key.kafka_name
        .unwrap_or(key.name)
        .trim_start_matches("group.")
}

fn group_names() -> String {
    let names = keys::of_groups().map(name_in_group);
    let mut names: Vec<_> = names.collect();
    names.sort_unstable();
    names.join(", ")
}

/// Low, because altering a group needs no right on the cluster.
pub const MAX_GROUPS_WITH_SETTINGS: usize = 10_000;

/// The keys whose values decide which records retention deletes.
pub const RETENTION_KEYS: [&str; 2] = ["topic.retention.bytes", "topic.retention.ms"];

/// The keys of which every broker applies the value that keeps the most in its cluster.
pub const LONGEST_KEYS: [&str; 4] = [
    "group.offsets_retention_ms",
    "topic.retention.bytes",
    "topic.retention.ms",
    "undo.window_ms",
];

/// A change that is refused.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum DynamicError {
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    #[error("{0} needs a restart; set it in sq.toml and restart the broker")]
    NeedsRestart(&'static str),
    #[error("a group has no setting {0:?}; it has {names}", names = group_names())]
    NotOfGroup(String),
    #[error("{0} is a setting of one group; add --group GROUP")]
    OnlyOfGroup(&'static str),
    #[error(
        "limits.max_connections: the open-file limit allows at most {0}; raise it with `ulimit -n` or systemd's LimitNOFILE, and restart the broker"
    )]
    TooManyConnections(usize),
    #[error(
        "group.min_session_timeout_ms ({0}) must not exceed group.max_session_timeout_ms ({1})"
    )]
    CrossedTimeouts(u64, u64),
    #[error("{0} ({1}) must be below the group's session timeout ({2})")]
    LateHeartbeat(&'static str, u64, u64),
}

/// sq's name for a broker setting that is named in sq's way or in Kafka's.
pub fn find(name: &str) -> Option<&'static str> {
    let kafka = || match kafka_settings::find(name)? {
        Equivalent::Key(key) => Some(key),
        _ => None,
    };
    keys::find(name).map(|key| key.name).or_else(kafka)
}

/// Like [`find`], for a setting that is to be changed.
pub fn broker_key(name: &str) -> Result<&'static str, DynamicError> {
    match find(&quote(name)) {
        Some(key) if keys::all().any(|known| known.name == key && known.is_dynamic) => Ok(key),
        Some(key) => Err(DynamicError::NeedsRestart(key)),
        None => Err(match find_of_group(name) {
            Ok(key) if keys::find(key.name).is_none() => {
                DynamicError::OnlyOfGroup(name_in_group(key))
            }
            _ => keys::unknown(name).into(),
        }),
    }
}

/// Whether sq's name `key` is that of a rule of the [`TopicPolicy`](super::TopicPolicy).
pub fn is_policy(key: &str) -> bool {
    super::policy::KEYS.iter().any(|known| known.name == key)
}

/// sq's name for a group's setting. Kafka's lacks the prefix.
pub fn group_key(name: &str) -> Result<&'static str, DynamicError> {
    find_of_group(name).map(|key| key.name)
}

fn find_of_group(name: &str) -> Result<&'static Key, DynamicError> {
    let name = quote(name);
    let spellings = [
        variable_name(&name),
        variable_name(&format!("group.{name}")),
    ];
    let is_meant = |known| spellings.contains(&variable_name(known));
    let found = keys::of_groups().find(|key| is_meant(key.name) || is_meant(name_in_group(key)));
    found.ok_or(DynamicError::NotOfGroup(name))
}

/// Checks a value that is about to be stored under sq's name `key`.
pub fn check_bounds(key: &str, text: &str) -> Result<(), DynamicError> {
    let all = GROUP_TIMEOUT_KEYS
        .into_iter()
        .flat_map(|keys| keys.into_iter().zip(GROUP_TIMEOUT_BOUNDS_MS));
    for (key, (least, most)) in all.filter(|(known, _)| *known == key) {
        whole::<i64>(key, &text.into(), least, most)?;
    }
    Ok(())
}

/// Checks a group's own heartbeat intervals in `values`, if they or their session timeouts are in `changed`.
pub fn check_heartbeats(
    defaults: &Settings,
    values: &Values,
    changed: &Values,
) -> Result<(), DynamicError> {
    let own = |key: &str| values.get(key)?.parse::<u64>().ok();
    for [heartbeat, session] in GROUP_TIMEOUT_KEYS {
        if (changed.contains_key(heartbeat) || changed.contains_key(session))
            && let Some(interval_ms) = own(heartbeat)
            && let Some(timeout_ms) = own(session).or_else(|| defaults.text(session)?.parse().ok())
            && interval_ms >= timeout_ms
        {
            return Err(DynamicError::LateHeartbeat(
                heartbeat,
                interval_ms,
                timeout_ms,
            ));
        }
    }
    Ok(())
}

impl Settings {
    /// A key's value as an override stores it; `None` if it is unset.
    pub fn text(&self, key: &str) -> Option<String> {
        keys::find(key)?.text(self)
    }

    /// Sets a dynamic key, and returns the text to store. A failure changes nothing.
    pub fn set_dynamic(&mut self, key: &str, text: &str) -> Result<String, DynamicError> {
        let key = keys::find(broker_key(key)?).ok_or_else(|| keys::unknown(key))?;
        let mut changed = self.clone();
        (key.set)(&mut changed, key.name, &unquote(text).into())?;
        let connections = changed.limits.max_connections;
        if let Some(ceiling) = changed.connections.ceiling.filter(|n| *n < connections) {
            return Err(DynamicError::TooManyConnections(ceiling));
        }
        *self = changed;
        Ok(self.text(key.name).unwrap_or_default())
    }

    /// Like [`set_dynamic`](Self::set_dynamic), for a setting of one group.
    pub fn set_for_group(&mut self, name: &str, text: &str) -> Result<String, DynamicError> {
        let key = find_of_group(name)?;
        (key.set)(self, key.name, &unquote(text).into())?;
        Ok(key.text(self).unwrap_or_default())
    }
}

impl GroupConfig {
    /// The settings of a group that has these overrides.
    #[must_use]
    pub fn overridden(&self, values: &Values) -> Self {
        let [consumer_keys, _] = GROUP_TIMEOUT_KEYS;
        let [heartbeat, session] = consumer_keys.map(|key| values.get(key)?.parse().ok());
        Self {
            consumer_heartbeat_interval_ms: heartbeat
                .unwrap_or(self.consumer_heartbeat_interval_ms),
            consumer_session_timeout_ms: session.unwrap_or(self.consumer_session_timeout_ms),
            share: self.share.overridden(values),
            ..self.clone()
        }
    }
}

/// One broker's settings, layer by layer.
#[derive(Clone, Debug)]
pub struct Layers {
    /// From the file, variables and flags, and the recorded defaults.
    pub configured: Settings,
    /// The cluster's overrides and the broker's, without those that were skipped.
    pub cluster: Values,
    pub broker: Values,
    /// The settings in force.
    pub effective: Settings,
    /// Stored overrides that this broker cannot accept.
    pub skipped: Vec<DynamicError>,
}

impl Layers {
    pub fn new(configured: Settings, cluster: &Values, broker: &Values) -> Self {
        let (mut effective, mut skipped) = (configured.clone(), Vec::new());
        let [cluster, broker] = [cluster, broker].map(|values| {
            let mut accepted = values.clone();
            accepted.retain(|key, text| {
                let set = effective.set_dynamic(key, text);
                set.map_err(|error| skipped.push(error)).is_ok()
            });
            accepted
        });
        Self {
            configured,
            cluster,
            broker,
            effective,
            skipped,
        }
    }

    /// Puts each of these retention values in force that keeps more. Returns those.
    pub fn keep_at_least<'a>(&mut self, retention: &'a Values) -> Vec<(&'a String, &'a String)> {
        let longer = retention.iter().filter(|(key, value)| {
            let own = self.effective.text(key).unwrap_or_default();
            amount_kept(value) > amount_kept(&own)
                && keys::find(key).is_some_and(|key| {
                    (key.set)(&mut self.effective, key.name, &value.as_str().into()).is_ok()
                })
        });
        longer.collect()
    }

    /// Checks constraints between keys. A conflict that `before` had too does not count.
    pub fn check_change(&self, before: &Self) -> Result<(), DynamicError> {
        if self.effective.policy.validate() != before.effective.policy.validate() {
            self.effective.policy.validate()?;
        }
        let bounds = |layers: &Self| {
            let group = &layers.effective.group;
            (group.min_session_timeout_ms, group.max_session_timeout_ms)
        };
        match bounds(self) {
            (min, max) if min > max && (min, max) != bounds(before) => {
                Err(DynamicError::CrossedTimeouts(min, max))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(pairs: &[(&str, &str)]) -> Values {
        let owned = pairs.iter().map(|(k, v)| ((*k).into(), (*v).into()));
        owned.collect()
    }

    #[test]
    fn names_of_kafka_and_of_sq_lead_to_the_same_key() {
        for key in keys::all().filter(|key| key.is_dynamic) {
            for name in key.kafka_name.into_iter().chain([key.name]) {
                assert_eq!(broker_key(name), Ok(key.name));
            }
        }
        for (name, key) in [
            ("log.retention.ms", "topic.retention.ms"),
            ("max.connections.per.ip", "limits.max_connections_per_ip"),
            ("group.max.size", "group.max_size"),
            ("log.level", "log_level"),
        ] {
            assert_eq!(broker_key(name), Ok(key));
        }
        for name in [
            "consumer.session.timeout.ms",
            "group.consumer_session_timeout_ms",
        ] {
            assert_eq!(group_key(name), Ok("group.consumer_session_timeout_ms"));
        }
    }

    #[test]
    fn a_refusal_gives_the_reason() {
        let mut settings = Settings::default();
        settings.connections.ceiling = Some(2000);
        let before = settings.clone();
        for (key, text, reason) in [
            ("log.dirs", "/x", "data_dir needs a restart"),
            ("log.retention.hours", "1", "use topic.retention.ms"),
            ("log.retention.ms", "-2", "-2 is not between -1 and"),
            ("log.retention.ms", "soon", "a duration such as"),
            ("max.connections", "2001", "allows at most 2000"),
            ("max.connections.per.ip.overrides", "host:1", "IP:COUNT"),
            ("errors.deadletterqueue.topic.name", "dlq.a", "add --group"),
            ("log.cleanup.policy", "shred", "delete, compact or both"),
            (
                "leader.replication.throttled.rate",
                "-1",
                "not between 0 and",
            ),
            ("log_level", "loud", "off, error, warn"),
            ("log_level", "a[b]=info", "a module path"),
        ] {
            let error = settings.set_dynamic(key, text).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        assert_eq!(settings, before);
    }

    #[test]
    fn only_new_values_have_bounds() {
        for [heartbeat, session] in GROUP_TIMEOUT_KEYS {
            let allowed = |key, texts: [&str; 4]| texts.map(|text| check_bounds(key, text).is_ok());
            let inner = [false, true, true, false];
            assert_eq!(allowed(heartbeat, ["499", "500", "60000", "60001"]), inner);
            assert_eq!(
                allowed(session, ["2999", "3000", "3600000", "3600001"]),
                inner
            );
            let late = values(&[(heartbeat, "45000")]);
            let check = |changed| check_heartbeats(&Settings::default(), &late, changed);
            assert_eq!(
                check(&late),
                Err(DynamicError::LateHeartbeat(heartbeat, 45_000, 45_000))
            );
            assert_eq!(check(&[].into()), Ok(()));
        }
        let stored = values(&[("group.share_heartbeat_interval_ms", "1")]);
        let layers = Layers::new(Settings::default(), &stored, &[].into());
        for group in [
            layers.effective.group,
            GroupConfig::default().overridden(&stored),
        ] {
            assert_eq!(group.share.heartbeat_interval_ms, 1);
        }
    }

    #[test]
    fn stored_text_is_canonical() {
        for (key, text, stored) in [
            ("log.retention.ms", "2d", "172800000"),
            ("log.retention.bytes", "unlimited", "-1"),
            ("auto.create.topics.enable", "off", "false"),
            ("log.cleanup.policy", "Compact, delete", "compact,delete"),
            ("log.cleanup.policy", "", ""),
            ("compression.type", "ZSTD", "zstd"),
            ("follower.replication.throttled.rate", "1MiB/s", "1048576"),
            ("log_level", "sq_meta=DEBUG", "info,sq_meta=debug"),
            (
                "max.connections.per.ip.overrides",
                "[::1]:0, ::ffff:10.0.0.1:5",
                "10.0.0.1:5,::1:0",
            ),
        ] {
            for text in [text, stored] {
                assert_eq!(Settings::default().set_dynamic(key, text).unwrap(), stored);
            }
        }
    }

    #[test]
    fn a_broker_beats_the_cluster_and_a_bad_value_is_skipped() {
        let configured = Settings::from_toml("default_partitions = 2\ngroup.max_size = 7").unwrap();
        let cluster = values(&[("default_partitions", "3"), ("topic.segment.ms", "5")]);
        let broker = values(&[
            ("default_partitions", "4"),
            ("topic.segment.ms", "0"),
            ("listen", "a:1"),
            ("of_a_later_release", "1"),
        ]);
        let layers = Layers::new(configured.clone(), &cluster, &broker);
        let mut expected = configured;
        (expected.default_partitions, expected.topic.segment_ms) = (4, 5);
        assert_eq!(layers.effective, expected);
        assert_eq!((layers.broker.len(), layers.skipped.len()), (1, 3));
    }
}
