//! Settings of the shared journal (`journal.*`).

use sq_storage::journal::JournalConfig;

use super::key::{Key, key};
use super::value::{boolean, whole};

pub(super) const KEYS: &[Key] = &[
    key!("journal.enabled" => journal.enabled = boolean()),
    key!("journal.max_bytes" => journal.max_bytes = whole(16 << 20, 16 << 30)),
];

/// Settings of the journal that partitions share.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalSettings {
    /// Whether small appends to many partitions share syncs. A journal left by a crash is replayed either way.
    pub enabled: bool,
    /// The bytes journaled, and held in memory, before appends wait for a checkpoint.
    pub max_bytes: u64,
    /// Journals small appends even to a single partition, for simulation. Not an `sq.toml` key.
    pub always: bool,
}

impl Default for JournalSettings {
    fn default() -> Self {
        Self {
            enabled: true,
            max_bytes: JournalConfig::DEFAULT_MAX_BYTES,
            always: false,
        }
    }
}
