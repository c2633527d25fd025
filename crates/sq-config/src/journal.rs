//! Settings of the shared journal (`journal.*`).

use std::path::{Path, PathBuf};

use sq_storage::journal::JournalConfig;

use super::key::{Key, key};
use super::value::{boolean, path, whole};
use super::{ConfigError, ConfigType};

pub(super) const MIN_JOURNAL_BYTES: u64 = 16 << 20;

pub(super) const KEYS: &[Key] = &[
    key!("journal.enabled" => journal.enabled = boolean())
        .described(ConfigType::Boolean, "Whether small appends share syncs."),
    key!("journal.max_bytes" => journal.max_bytes = whole(MIN_JOURNAL_BYTES.cast_signed(), 16 << 30))
        .described(ConfigType::Long, "Maximum size of the journal."),
    key!("journal.dir" => journal.dir = Some(path()))
        .described(ConfigType::String, "The journal's own directory, if any."),
];

/// Settings of the journal that partitions share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JournalSettings {
    /// Whether small appends to many partitions share syncs. A journal left by a crash is replayed either way.
    pub enabled: bool,
    /// The bytes journaled, and held in memory, before appends wait for a checkpoint.
    pub max_bytes: u64,
    /// Journals small appends even to a single partition, for simulation. Not an `sq.toml` key.
    pub always: bool,
    /// A directory for the journal alone, usually on another disk.
    pub dir: Option<PathBuf>,
}

impl Default for JournalSettings {
    fn default() -> Self {
        Self {
            enabled: true,
            max_bytes: JournalConfig::DEFAULT_MAX_BYTES,
            always: false,
            dir: None,
        }
    }
}

impl JournalSettings {
    /// A broker would take a journal inside its data directory for a stray topic.
    pub(super) fn validate(&self, data_dir: &Path) -> Result<(), ConfigError> {
        if let Some(dir) = self.dir.as_deref().and_then(resolve)
            && let Some(data_dir) = resolve(data_dir)
            && (dir.starts_with(&data_dir) || data_dir.starts_with(&dir))
        {
            return Err(ConfigError::WrongType {
                key: "journal.dir",
                wanted: "a directory apart from data_dir",
                found: "one that is inside it or contains it",
            });
        }
        Ok(())
    }
}

/// Follows the links in the part of `path` that exists.
fn resolve(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    path.ancestors().find_map(|base| {
        Some(
            base.canonicalize()
                .ok()?
                .join(path.strip_prefix(base).ok()?),
        )
    })
}

#[test]
fn the_journal_directory_must_not_overlap_the_data_directory() {
    for (dir, is_valid) in [
        ("d", false),
        ("./d/j", false),
        ("src/../d/j", false),
        (".", false),
        ("d2", true),
    ] {
        let settings = JournalSettings {
            dir: Some(dir.into()),
            ..JournalSettings::default()
        };
        assert_eq!(settings.validate("d".as_ref()).is_ok(), is_valid, "{dir}");
    }
}
