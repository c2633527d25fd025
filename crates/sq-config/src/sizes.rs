//! The defaults that follow the broker's memory and the journal's disk.

use sq_storage::TailCache;
use sq_storage::journal::JournalConfig;

use super::core_keys::MIN_MEMORY_BYTES;
use super::journal::MIN_JOURNAL_BYTES;
use super::{Limits, Settings, keys};

/// A larger journal would make the replay too long.
const MAX_DEFAULT_JOURNAL_BYTES: u64 = 1 << 30;
const TAIL_CACHE: &str = "limits.tail_cache_bytes";

/// What the machine offers a broker, as far as it is known.
#[derive(Clone, Copy, Debug, Default)]
pub struct Resources {
    pub memory_bytes: Option<u64>,
    /// Whether the memory is only a share of the machine, which nothing enforces.
    pub is_estimate: bool,
    /// The total and the available bytes of the journal's disk.
    pub disk_space: Option<(u64, u64)>,
}

fn whole_mib(bytes: u64) -> u64 {
    bytes >> 20 << 20
}

impl Settings {
    /// Derives the sizes that were not set. A second call changes none of them.
    pub fn derive_sizes(&mut self, resources: Resources) {
        if let Some(bytes) = resources.memory_bytes
            && self.derives("limits.memory_bytes")
        {
            self.memory_bytes = Some(whole_mib(bytes).max(MIN_MEMORY_BYTES));
            self.origins.is_memory_estimated = resources.is_estimate;
        }
        let Some(memory) = self.memory_bytes else {
            return;
        };
        if self.derives(TAIL_CACHE) {
            self.limits.tail_cache_bytes =
                usize::try_from(whole_mib(memory / 16)).unwrap_or(usize::MAX);
        }
        if self.derives("journal.max_bytes") {
            self.derive_journal(memory, resources.disk_space);
        }
        self.derive_pools(memory);
    }

    fn derive_journal(&mut self, memory: u64, disk_space: Option<(u64, u64)>) {
        // Checkpoints of a smaller journal cost too much, so a small broker gives it a larger share.
        let least = JournalConfig::DEFAULT_MAX_BYTES;
        let mut bytes = (memory / 16).max(least.min(memory / 8));
        if let Some((total, free)) = disk_space {
            let is_shared = self.journal.dir.is_none();
            let divisor = if is_shared { 16 } else { 4 };
            // A disk that is full now may be freed while the broker runs.
            let room = (free / divisor).max(least.min(total / divisor));
            if is_shared && room < MIN_JOURNAL_BYTES && self.derives("journal.enabled") {
                self.journal.enabled = false;
            }
            bytes = bytes.min(room);
        }
        self.journal.max_bytes =
            whole_mib(bytes).clamp(MIN_JOURNAL_BYTES, MAX_DEFAULT_JOURNAL_BYTES);
    }

    /// Marks a key as derived, unless it is set or already derived.
    pub(super) fn derives(&mut self, name: &'static str) -> bool {
        let is_default =
            keys::find(name).is_some_and(|key| key.text(self) == key.text(&Self::default()));
        is_default && !self.origins.given.contains(name) && self.origins.derived.insert(name)
    }

    /// The limit on the unsynced bytes of topics with `write.caching`. They are held twice, in memory and as dirty
    /// pages, for which the journal gives up half of its size.
    pub fn cached_bytes(&self) -> u64 {
        self.journal.max_bytes.min(MAX_DEFAULT_JOURNAL_BYTES) / 4
    }

    /// Whether the tail cache uses its full size only for consumers that lag.
    pub fn has_elastic_tail_cache(&self) -> bool {
        self.origins.derived.contains(TAIL_CACHE)
    }

    pub fn new_tail_cache(&self) -> TailCache {
        let bytes = self.limits.tail_cache_bytes;
        if self.has_elastic_tail_cache() {
            TailCache::elastic(Limits::default().tail_cache_bytes, bytes)
        } else {
            TailCache::new(bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sizes of the journal, or 0 if it is off, and of the tail cache. All numbers are MiB.
    fn sizes(text: &str, memory: u64, (total, free): (u64, u64)) -> (u64, usize) {
        let mut settings = Settings::from_toml(text).unwrap();
        settings.derive_sizes(Resources {
            memory_bytes: Some(memory << 20),
            is_estimate: false,
            disk_space: Some((total << 20, free << 20)),
        });
        settings.derive_sizes(Resources::default());
        let journal = settings.journal.max_bytes * u64::from(settings.journal.enabled);
        (journal >> 20, settings.new_tail_cache().max_bytes() >> 20)
    }

    const LARGE: (u64, u64) = (100_000, 100_000);

    #[test]
    fn sizes_follow_the_memory() {
        for (memory, expected) in [
            (1, (16, 4)),
            (512, (64, 32)),
            (1024, (128, 64)),
            (8192, (512, 512)),
            (65_536, (1024, 4096)),
        ] {
            assert_eq!(sizes("", memory, LARGE), expected);
        }
        let mut settings = Settings::default();
        settings.derive_sizes(Resources::default());
        assert_eq!(settings, Settings::default());
    }

    #[test]
    fn the_journal_fits_its_disk() {
        for (disk, expected) in [
            ((100_000, 4096), 256),
            ((100_000, 0), 128),
            ((400, 384), 25),
            ((100, 100), 0),
        ] {
            assert_eq!(sizes("", 8192, disk).0, expected);
        }
        assert_eq!(sizes("journal.dir = '/j'", 8192, (1024, 1024)).0, 256);
    }

    #[test]
    fn explicit_settings_win() {
        assert_eq!(
            sizes("limits.memory_bytes = '4GiB'", 512, LARGE),
            (256, 256)
        );
        let text = "journal.max_bytes = '128MiB'\nlimits.tail_cache_bytes = '64MiB'";
        assert_eq!(sizes(text, 8192, (100, 100)), (128, 64));
        assert_eq!(sizes("journal.enabled = true", 8192, (100, 100)).0, 16);
    }
}
