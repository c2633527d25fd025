//! The defaults of a topic's cleanup policy, codec and timestamp type.
//!
//! A topic follows the current codec and timestamp type, which affect only new records. A cleanup
//! policy deletes stored records, so a topic inherits it once, at its creation, and stores it beside
//! its overrides. A topic's policy therefore depends on the metadata alone.
//!
//! Rules:
//! - Read a topic's cleanup policy with `TopicOverrides::policy`, and parse stored configs with `from_stored`. A
//!   broker's default could start deleting records.
//!   Checked by `a_changed_default_starts_nothing_when_an_override_is_removed`.

use toml::Value;

use super::key::{Key, key};
use super::topic_options::{self, CLEANUP_POLICY, items};
use super::value::{list, string};
use super::{
    CompressionType, ConfigError, ConfigType, TimestampType, TopicConfigError, TopicOverrides,
};

/// The key under which a topic stores its default policy, unless that is `delete`. Clients cannot set it.
pub const INHERITED_POLICY: &str = "sq.default.cleanup.policy";

/// Describes an inherited policy that is no longer the default. Kafka has no config source for that, so
/// `sq topic describe` looks for this text.
pub const FORMER_DEFAULT_POLICY: &str =
    "The cleanup policy that the topic inherited at its creation. New topics get another.";

const BUILT_IN_POLICY: &str = "delete";

pub(super) const KEYS: &[Key] = &[
    key!("topic.cleanup.policy" => topic_defaults.cleanup_policy = option())
        .dynamic()
        .kafka("log.cleanup.policy")
        .described(
            ConfigType::List,
            "The cleanup policy of new topics. Existing topics keep theirs.",
        ),
    key!("topic.compression.type" => topic_defaults.compression = option())
        .dynamic()
        .kafka("compression.type")
        .described(ConfigType::String, "Default codec of stored batches."),
    key!("topic.message.timestamp.type" => topic_defaults.timestamp_type = option())
        .dynamic()
        .kafka("log.message.timestamp.type")
        .described(ConfigType::String, "Default timestamp type."),
];

/// Accepts what the topic setting does, and an array for a list.
fn option(key: &'static str, value: &Value) -> Result<String, ConfigError> {
    let text = list(key, value, string)?.join(",");
    let parsed = topic_options::parse(key.trim_start_matches("topic."), Some(&text));
    Ok(parsed.transpose()?.map_or(text, |(_, canonical)| canonical))
}

/// The values, in their canonical spelling.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicDefaults {
    pub cleanup_policy: String,
    compression: String,
    timestamp_type: String,
}

impl Default for TopicDefaults {
    fn default() -> Self {
        Self {
            cleanup_policy: BUILT_IN_POLICY.into(),
            compression: "producer".into(),
            timestamp_type: "CreateTime".into(),
        }
    }
}

impl TopicDefaults {
    /// The codec and the timestamp type of a topic with these overrides.
    pub fn batch_format(&self, overrides: &TopicOverrides) -> (CompressionType, TimestampType) {
        let codec = overrides.option("compression.type");
        let timestamps = overrides.option("message.timestamp.type");
        (
            CompressionType::named(codec.unwrap_or(&self.compression)),
            TimestampType::named(timestamps.unwrap_or(&self.timestamp_type)),
        )
    }
}

impl TopicOverrides {
    /// Parses what [`to_map`](Self::to_map) returned.
    pub fn from_stored<'a>(
        stored: impl IntoIterator<Item = (&'a String, &'a String)>,
    ) -> Result<Self, TopicConfigError> {
        let pairs = stored
            .into_iter()
            .map(|(name, value)| (&**name, Some(&**value)));
        let (inherited, own): (Vec<_>, Vec<_>) =
            pairs.partition(|(name, _)| *name == INHERITED_POLICY);
        let inherited = Self::from_pairs(
            inherited
                .into_iter()
                .map(|(_, value)| (CLEANUP_POLICY, value)),
        )?;
        Ok(Self::from_pairs(own)?.inheriting(inherited.policy()))
    }

    /// The `cleanup.policy` in force.
    pub fn policy(&self) -> &str {
        self.option(CLEANUP_POLICY)
            .unwrap_or(self.inherited_policy())
    }

    /// The policy that applies while the topic sets none.
    pub fn inherited_policy(&self) -> &str {
        self.option(INHERITED_POLICY).unwrap_or(BUILT_IN_POLICY)
    }

    /// Replaces the inherited policy.
    #[must_use]
    pub fn inheriting(mut self, policy: &str) -> Self {
        self.options.remove(INHERITED_POLICY);
        if policy != BUILT_IN_POLICY {
            self.options.insert(INHERITED_POLICY, policy.to_owned());
        }
        self
    }

    /// The policy once the topic's own is removed: the current `default` if that starts neither
    /// compaction nor retention, and otherwise the inherited one.
    pub fn fallback_policy<'a>(&'a self, default: &'a str) -> &'a str {
        let starts_nothing = items(default).all(|policy| self.has_policy(policy));
        if self.option(CLEANUP_POLICY).is_some() && starts_nothing {
            default
        } else {
            self.inherited_policy()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConfigEdit, EditKind};

    #[test]
    fn a_changed_default_starts_nothing_when_an_override_is_removed() {
        for (own, inherited, default, expected) in [
            (None, "compact", "delete", "compact"),
            (None, "delete", "compact", "delete"),
            (None, "compact,delete", "delete", "compact,delete"),
            (Some("compact"), "delete", "compact", "compact"),
            (Some("compact"), "compact", "delete", "compact"),
            (Some("delete"), "delete", "compact", "delete"),
            (Some("compact"), "delete", "delete", "delete"),
            (Some("delete"), "compact", "compact", "compact"),
        ] {
            let pairs = own.map(|own| (CLEANUP_POLICY, Some(own)));
            let topic = TopicOverrides::from_pairs(pairs)
                .unwrap()
                .inheriting(inherited);
            assert_eq!(topic.fallback_policy(default), expected, "{topic:?}");
            assert_eq!(TopicOverrides::from_stored(&topic.to_map()), Ok(topic));
        }
    }

    #[test]
    fn edits_build_on_the_inherited_policy_and_cannot_name_it() {
        let topic = TopicOverrides::default().inheriting("compact");
        let edited = |name: &str, kind| {
            topic.edited(&[ConfigEdit {
                name: name.into(),
                kind,
            }])
        };
        let both = edited(CLEANUP_POLICY, EditKind::Append("delete".into()));
        assert_eq!(both.unwrap().policy(), "compact,delete");
        assert_eq!(edited(CLEANUP_POLICY, EditKind::Delete).unwrap(), topic);
        edited(INHERITED_POLICY, EditKind::Delete).unwrap_err();
        TopicOverrides::from_pairs([(INHERITED_POLICY, Some("compact"))]).unwrap_err();
    }
}
