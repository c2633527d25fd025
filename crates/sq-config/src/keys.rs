//! The registry of keys. Each area declares its own.

use sq_util::quote::quote;

use super::ConfigError;
use super::key::{Key, variable_name};
use super::nearest::nearest;

const AREAS: &[&[Key]] = &[
    super::core_keys::KEYS,
    super::core_keys::TOPIC_KEYS,
    super::listeners::KEYS,
    super::cluster::KEYS,
    super::group::KEYS,
    super::transaction::KEYS,
    super::compaction::KEYS,
    super::remote::KEYS,
    super::journal::KEYS,
    super::security::KEYS,
    super::http::KEYS,
];

pub(super) fn all() -> impl Iterator<Item = &'static Key> {
    AREAS.iter().copied().flatten()
}

/// Ignores case and the difference between `.`, `_` and `-`.
pub(super) fn find(name: &str) -> Option<&'static Key> {
    let variable = variable_name(name);
    all().find(|key| variable_name(key.name) == variable)
}

pub(super) fn unknown(name: &str) -> ConfigError {
    let names = || all().map(|key| key.name);
    // A key that is missing its table, or is below the header of another.
    let is_suffix = |long: &str, short| long.split_once('.').is_some_and(|(_, rest)| rest == short);
    let misplaced = names().find(|key| is_suffix(key, name) || is_suffix(name, key));
    let kafka = super::properties::equivalent(name).map(|(key, _)| key);
    ConfigError::UnknownKey {
        key: quote(name).escape_debug().to_string(),
        nearest: kafka.or(misplaced).or_else(|| nearest(name, names())),
    }
}
