//! Which of a source topic's settings a mirrored topic gets.

use std::collections::{BTreeMap, BTreeSet};

use sq_config::{
    CLEANUP_POLICY, ConfigEdit, EditKind, FixedSetting, INHERITED_POLICY, TopicKey, TopicOverrides,
};
use sq_util::quote::quote;

pub(crate) type Settings = BTreeMap<String, String>;

const DELETE_ON_DISABLE: &str = "remote.log.delete.on.disable";

/// A setting as the source describes it.
pub(crate) struct Described<'a> {
    pub(crate) name: &'a str,
    pub(crate) value: Option<&'a str>,
    /// Whether nobody has set it, for the topic or for the brokers.
    pub(crate) is_default: bool,
}

/// Whether a setting is about replication, durability, tiering, undo or Kafka's own files, which are sq's business.
pub(crate) fn is_local(name: &str) -> bool {
    let prefixes = ["remote.", "local.retention.", "internal.", "undo."];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with(".throttled.replicas")
        || matches!(
            name,
            "replication.factor"
                | "min.insync.replicas"
                | sq_config::WRITE_CACHING
                | "unclean.leader.election.enable"
                | "message.format.version"
                | "message.downconversion.enable"
        )
}

/// Refuses a client's change to a mirrored topic if the mirror would take it back, or if it could delete records.
pub fn check_edit(before: &TopicOverrides, after: &TopicOverrides) -> Result<(), String> {
    let [before, after] = [before, after].map(|overrides| without_defaults(overrides.to_map()));
    let names = before.keys().chain(after.keys());
    let mut changed = names.filter(|name| before.get(*name) != after.get(*name));
    let is_refused =
        |name: &&String| !is_local(name) || *name == DELETE_ON_DISABLE && after.contains_key(*name);
    match changed.find(is_refused) {
        Some(name) if name == DELETE_ON_DISABLE => {
            Err(format!("{name} would delete records that the source has"))
        }
        Some(name) => Err(format!("{name} follows the source, so change it there")),
        None => Ok(()),
    }
}

/// Keeps the settings whose defaults are in `sq.toml`, because those must not apply. The default
/// cleanup policy never applies to a copy.
fn without_defaults(mut all: Settings) -> Settings {
    all.retain(|name, value| {
        matches!(&**name, "compression.type" | "message.timestamp.type")
            || !FixedSetting::accepted().any(|s| (s.name, s.value) == (name, value))
    });
    all
}

/// The overrides that give a topic the source's effective settings. Adds those that sq refuses to `skipped`.
pub(crate) fn overrides<'a>(
    described: impl Iterator<Item = Described<'a>>,
    skipped: &mut BTreeSet<String>,
) -> Settings {
    let mut all = Settings::new();
    for setting in described.filter(|s| s.value.is_some() && !is_local(s.name)) {
        match TopicOverrides::from_pairs([(setting.name, setting.value)]) {
            Ok(parsed) => all.extend(parsed.to_map()),
            Err(_) if setting.is_default => {}
            Err(_) => drop(skipped.insert(quote(setting.name))),
        }
    }
    without_defaults(all)
}

/// The edits that turn a topic's `stored` overrides into the `wanted` ones.
pub(crate) fn edits(stored: &Settings, wanted: &Settings) -> Vec<ConfigEdit> {
    let mut wanted = wanted.clone();
    if stored.contains_key(INHERITED_POLICY) {
        // An adopted topic must not keep the default that it was created with.
        let policy = wanted.entry(CLEANUP_POLICY.to_owned());
        policy.or_insert_with(|| "delete".to_owned());
    }
    let changed = wanted.iter().filter(|(k, v)| stored.get(*k) != Some(*v));
    let changed = changed.map(|(name, value)| (name, EditKind::Set(value.clone())));
    // A retention that the source leaves out must not fall to this broker's default.
    let reset = stored.keys().filter(|name| {
        let is_option = FixedSetting::accepted().any(|option| option.name == **name);
        is_option && !is_local(name) && !wanted.contains_key(*name)
    });
    let all = changed.chain(reset.map(|name| (name, EditKind::Delete)));
    all.map(|(name, kind)| ConfigEdit {
        name: name.clone(),
        kind,
    })
    .collect()
}

/// Keeps everything unless the source says how long it does.
pub(crate) fn or_unlimited_retention(mut settings: Settings) -> Settings {
    for key in [TopicKey::RetentionMs, TopicKey::RetentionBytes] {
        let value = settings.entry(key.name().to_owned());
        value.or_insert_with(|| "-1".to_owned());
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        let owned = pairs.iter().map(|(k, v)| ((*k).into(), (*v).into()));
        owned.collect()
    }

    #[test]
    fn inherited_settings_are_kept_and_refused_ones_are_listed() {
        let described = [
            ("retention.ms", "604800000", true),
            ("cleanup.policy", "compact", false),
            ("compression.type", "producer", true),
            ("min.insync.replicas", "2", false),
            ("write.caching", "true", false),
            ("remote.storage.enable", "false", true),
            ("max.decompressed.message.bytes", "1", true),
            ("vendor.placement", "x", false),
        ];
        let described = described.map(|(name, value, is_default)| Described {
            name,
            value: Some(value),
            is_default,
        });
        let mut skipped = BTreeSet::new();
        let wanted = or_unlimited_retention(overrides(described.into_iter(), &mut skipped));
        let expected = [
            ("cleanup.policy", "compact"),
            ("compression.type", "producer"),
            ("retention.bytes", "-1"),
            ("retention.ms", "604800000"),
        ];
        assert_eq!(wanted, settings(&expected));
        assert_eq!(Vec::from_iter(skipped), ["vendor.placement"]);
    }

    #[test]
    fn edits_follow_the_source_and_keep_replication_and_tiering() {
        let own = [("local.retention.ms", "5"), ("replication.factor", "3")];
        let mut stored = settings(&own);
        stored.extend(settings(&[
            ("cleanup.policy", "compact"),
            ("retention.ms", "1"),
        ]));
        let pairs = stored.iter().map(|(k, v)| (&**k, Some(&**v)));
        let topic = TopicOverrides::from_pairs(pairs).unwrap();
        let wanted = settings(&[("retention.ms", "2")]);
        let after = topic.edited(&edits(&stored, &wanted)).unwrap().to_map();
        assert_eq!(after, settings(&[own[0], own[1], ("retention.ms", "2")]));
        assert!(edits(&after, &wanted).is_empty());
    }
}
