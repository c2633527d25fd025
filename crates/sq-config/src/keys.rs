//! The registry of keys. Each area declares its own.
//!
//! Rules:
//! - A setting is one `key!`, which also gives its Kafka name and description. `SQ_UPDATE_DOCS=1 cargo test
//!   lists_the_dynamic_keys` updates the manual's list.
//! - A key that becomes dynamic needs a `Feature`, because the last release would ignore a change.

use sq_util::quote::quote;

use super::key::{Key, variable_name};
use super::{ConfigError, advice};

const AREAS: &[&[Key]] = &[
    super::core_keys::KEYS,
    super::core_keys::TOPIC_KEYS,
    super::topic_defaults::KEYS,
    super::policy::KEYS,
    super::connections::KEYS,
    super::log_level::KEYS,
    super::listeners::KEYS,
    super::cluster::KEYS,
    super::replication_rate::KEYS,
    super::group::KEYS,
    super::share::KEYS,
    super::transaction::KEYS,
    super::compaction::KEYS,
    super::remote::KEYS,
    super::mirror::KEYS,
    super::journal::KEYS,
    super::security::KEYS,
    super::oauth::KEYS,
    super::http::KEYS,
    super::schema_registry::KEYS,
];

pub(super) fn all() -> impl Iterator<Item = &'static Key> {
    AREAS.iter().copied().flatten()
}

/// The keys that one group can set.
pub(super) fn of_groups() -> impl Iterator<Item = &'static Key> {
    let inherited = all().filter(|key| key.is_per_group);
    inherited.chain(super::share::GROUP_ONLY_KEYS)
}

/// Ignores case and the difference between `.`, `_` and `-`.
pub(super) fn find(name: &str) -> Option<&'static Key> {
    let variable = variable_name(name);
    all().find(|key| variable_name(key.name) == variable)
}

pub(super) fn unknown(name: &str) -> ConfigError {
    ConfigError::UnknownKey {
        key: quote(name).escape_debug().to_string(),
        nearest: advice::for_key(name).and_then(|advice| advice.setting),
    }
}
