//! Divides the broker's memory among its pools.

use super::{Limits, Settings, keys};

const MIB: u64 = 1 << 20;
/// The program, its threads and its I/O buffers.
const PROCESS_BYTES: u64 = 64 * MIB;
/// This part of the memory is left for the pools' headroom and the allocator.
const RESERVE_DIVISOR: u64 = 16;
/// Smaller pools would be of no use, even if the memory is then exceeded.
const MIN_DIVIDED_BYTES: u64 = 128 * MIB;
/// The memory for each concurrent decompression, upload and verification.
const MEMORY_PER_JOB: u64 = 512 * MIB;
/// The parts and blocks of an upload.
const UPLOAD_BYTES: u64 = 32 * MIB;
/// Uploads past their first mebibyte.
pub const MAX_LARGE_UPLOADS: usize = 3;
/// A connection with TLS, without the requests and responses that a pool counts.
const CONNECTION_BYTES: u64 = 48 << 10;
const CONNECTIONS_PERCENT: u64 = 15;

const REQUESTS: &str = "limits.node_in_flight_bytes";
const CONNECTION_REQUESTS: &str = "limits.connection_in_flight_bytes";
const FETCHES: &str = "limits.fetch_memory_bytes";
const ONE_FETCH: &str = "limits.max_fetch_bytes";
const COMPACTION: &str = "compaction.memory_bytes";
const BUCKET_CACHE: &str = "remote.cache_bytes";
const PARTITIONS: &str = "limits.partition_memory_bytes";
const SHARE_SESSIONS: &str = "limits.share_session_bytes";
const GROUPS: &str = "group.memory_bytes";
const TRANSACTIONS: &str = "transaction.memory_bytes";
const PRODUCERS: &str = "limits.producer_state_bytes";

/// Each limit for one client, and its pool.
const SHARES_OF_ONE_CLIENT: [(&str, &str); 2] =
    [(CONNECTION_REQUESTS, REQUESTS), (ONE_FETCH, FETCHES)];

/// The pools that only slow their work down when they are full, each with its percentage.
const SLOWING: [(&str, u64); 5] = [
    (REQUESTS, 7),
    (FETCHES, 8),
    ("limits.fetch_session_bytes", 2),
    (COMPACTION, 2),
    (BUCKET_CACHE, 4),
];

/// The pools that refuse or evict. An estimate of the memory is no reason for that.
const REFUSING: [(&str, u64); 5] = [
    (PARTITIONS, 28),
    (GROUPS, 6),
    (TRANSACTIONS, 2),
    (PRODUCERS, 4),
    (SHARE_SESSIONS, 9),
];

/// The limit in force for a pool that has loaded `loaded_bytes`. It rises up to the ceiling, so that
/// stored state is not evicted and its clients can go on. It rises in steps, so that loading a
/// full pool again does not raise it further.
pub fn raised_limit(limit_bytes: usize, ceiling_bytes: usize, loaded_bytes: usize) -> usize {
    if loaded_bytes <= limit_bytes {
        return limit_bytes;
    }
    loaded_bytes
        .next_multiple_of((limit_bytes / 2).max(1))
        .min(ceiling_bytes)
        .max(limit_bytes)
}

impl Settings {
    /// The journal and the tail cache must have their sizes.
    pub(super) fn derive_pools(&mut self, memory: u64) {
        let fixed: u64 = self.fixed_parts().iter().map(|(_, bytes)| bytes).sum();
        let divided = (memory - memory / RESERVE_DIVISOR).saturating_sub(fixed);
        let share = |percent| divided.max(MIN_DIVIDED_BYTES) / 100 * percent / MIB * MIB;
        let is_limit = !self.origins.is_memory_estimated;
        for (key, percent) in SLOWING
            .into_iter()
            .chain(REFUSING.into_iter().filter(|_| is_limit))
        {
            self.lower(key, share(percent));
        }
        // One connection must leave room for the others.
        for (key, pool) in SHARES_OF_ONE_CLIENT {
            if let Some(bytes) = self.number(pool).filter(|bytes| {
                self.origins.derived.contains(pool) || Some(*bytes) < self.number(key)
            }) {
                self.lower(key, bytes / 4);
            }
        }
        let connections = usize::try_from(share(CONNECTIONS_PERCENT) / CONNECTION_BYTES);
        self.connections.by_memory = connections.ok().filter(|_| is_limit);
        let mirror_bytes = i32::try_from(memory / 512).unwrap_or(i32::MAX);
        self.mirror.fetch_bytes = self.mirror.fetch_bytes.min(mirror_bytes);
        self.group.memory_ceiling_bytes = self.ceiling(GROUPS);
        self.transaction.memory_ceiling_bytes = self.ceiling(TRANSACTIONS);
        self.compaction.memory_ceiling_bytes = self.ceiling(COMPACTION);
    }

    fn number(&self, key: &str) -> Option<u64> {
        self.text(key)?.parse().ok()
    }

    /// Lowers a key that is not set.
    fn lower(&mut self, name: &'static str, bytes: u64) {
        if let Some(key) = keys::find(name).filter(|_| self.derives(name)) {
            let bytes = bytes.min(self.number(name).unwrap_or(u64::MAX));
            // A size beyond the key's range leaves the default.
            let _ = (key.set)(self, name, &bytes.cast_signed().into());
        }
    }

    /// A key's value before it was derived.
    fn ceiling(&self, key: &str) -> usize {
        let bytes = if self.origins.derived.contains(key) {
            Self::default().number(key)
        } else {
            self.number(key)
        };
        bytes
            .and_then(|bytes| bytes.try_into().ok())
            .unwrap_or(usize::MAX)
    }

    /// How far stored producers may raise `producer_state_bytes`.
    pub fn producer_ceiling_bytes(&self) -> usize {
        self.ceiling(PRODUCERS)
    }

    /// The settings to validate. A request or batch that exceeds a derived pool has the pool to itself.
    pub(super) fn config_as_given(&self) -> Settings {
        let mut requests = self.ceiling(REQUESTS);
        if self.origins.derived.contains(CONNECTION_REQUESTS) {
            requests = requests.max(self.ceiling(CONNECTION_REQUESTS));
        }
        let limits = Limits {
            node_in_flight_bytes: requests,
            connection_in_flight_bytes: self.ceiling(CONNECTION_REQUESTS),
            fetch_memory_bytes: self.ceiling(FETCHES),
            ..self.limits
        };
        Settings {
            limits,
            ..self.clone()
        }
    }

    /// How many jobs with large buffers may run at once, from one to `most`.
    pub fn concurrent_jobs(&self, most: usize) -> usize {
        let jobs = self
            .memory_bytes
            .and_then(|bytes| usize::try_from(bytes / MEMORY_PER_JOB).ok());
        jobs.unwrap_or(most).min(most).max(1)
    }

    fn fixed_parts(&self) -> [(&'static str, u64); 4] {
        let uploads = self
            .remote
            .url
            .as_ref()
            .map_or(0, |_| self.concurrent_jobs(MAX_LARGE_UPLOADS));
        [
            ("process", PROCESS_BYTES),
            if self.journal.enabled {
                ("journal.max_bytes", self.journal.max_bytes)
            } else {
                ("cached writes", 2 * self.cached_bytes())
            },
            (
                "limits.tail_cache_bytes",
                self.limits.tail_cache_bytes as u64,
            ),
            ("uploads", uploads as u64 * UPLOAD_BYTES),
        ]
    }

    /// Each use of memory that has a limit, by its key if it has one.
    fn parts(&self) -> Vec<(&'static str, u64)> {
        let limits = &self.limits;
        let requests = limits.node_in_flight_bytes as u64;
        let connections = if self.derive_max_connections {
            self.connections.by_memory.unwrap_or(0)
        } else {
            limits.max_connections
        };
        let mut parts = Vec::from(self.fixed_parts());
        let pools = SLOWING.into_iter().chain(REFUSING);
        parts.extend(pools.filter_map(|(key, _)| Some((key, self.number(key)?))));
        parts.extend([
            ("listings", requests / 2),
            ("waiting fetches", requests / 4),
            // The copies for followers, and what other leaders have sent.
            ("replication", requests.saturating_mul(2)),
            (
                "limits.max_connections",
                connections as u64 * CONNECTION_BYTES,
            ),
        ]);
        parts.retain(|(name, bytes)| {
            *bytes > 0 && (*name != BUCKET_CACHE || self.remote.url.is_some())
        });
        parts
    }

    fn total_bytes(&self) -> u64 {
        let parts = self.parts().into_iter().map(|(_, bytes)| bytes);
        // A partition's estimate has room for the queue of one share group.
        let queues = self.number(PARTITIONS).unwrap_or(0) / 4;
        parts.fold(0, u64::saturating_add) - queues.min(self.share_session_bytes as u64)
    }

    /// The division of the memory, for the log.
    pub fn memory_division(&self) -> String {
        list(&self.parts())
    }

    /// A warning if the pools together exceed the memory limit.
    pub fn memory_warning(&self) -> Option<String> {
        let memory = self
            .memory_bytes
            .filter(|_| !self.origins.is_memory_estimated)?;
        let mut parts = self.parts();
        let total = self.total_bytes();
        // Left behind, these would let one client take a whole pool.
        for (key, pool) in SHARES_OF_ONE_CLIENT {
            if self.origins.given.contains(pool) {
                parts.extend(self.number(key).map(|bytes| (key, bytes)));
            }
        }
        parts.retain(|(key, _)| self.origins.given.contains(key));
        let advice = if parts.is_empty() {
            String::new()
        } else {
            format!(", or lower or remove these settings: {}", list(&parts))
        };
        (total > memory).then(|| {
            format!(
                "the memory pools add up to {} MiB, but limits.memory_bytes is {} MiB; give the broker more memory{advice}",
                total.div_ceil(MIB),
                memory / MIB
            )
        })
    }
}

fn list(parts: &[(&str, u64)]) -> String {
    let parts = parts
        .iter()
        .map(|(name, bytes)| format!("{name} ({} MiB)", bytes.div_ceil(MIB)));
    parts.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EXAMPLE, Resources};

    fn derived(text: &str, mib: u64, is_estimate: bool) -> Settings {
        let mut settings = Settings::from_toml(text).unwrap();
        settings.derive_sizes(Resources {
            memory_bytes: Some(mib * MIB),
            is_estimate,
            disk_space: None,
        });
        let first = settings.clone();
        settings.derive_sizes(Resources::default());
        assert_eq!(settings, first);
        settings
    }

    #[test]
    fn the_defaults_fit_the_memory() {
        for text in ["", EXAMPLE, "remote.url = 's3://bucket/sq'"] {
            for mib in [320, 512, 1_000, 1_024, 4_096, 65_536] {
                let settings = derived(text, mib, false);
                let total = settings.total_bytes();
                assert!(
                    total <= mib * MIB / 16 * 15,
                    "{}",
                    settings.memory_division()
                );
                assert_eq!(
                    (settings.validate(), settings.memory_warning()),
                    (Ok(()), None)
                );
                assert_eq!(settings.limits.max_frame_bytes, 100 << 20);
            }
        }
    }

    #[test]
    fn an_estimate_lowers_no_limit_that_refuses() {
        let settings = derived("", 512, true);
        for (key, _) in REFUSING {
            assert_eq!(settings.number(key), Settings::default().number(key));
        }
        assert_eq!(
            (settings.connections.by_memory, settings.memory_warning()),
            (None, None)
        );
        assert!(settings.limits.fetch_memory_bytes < 64 << 20);
        let set = derived("limits.memory_bytes = '1GiB'", 512, true);
        assert_eq!(set, derived("", 1_024, false));
    }

    #[test]
    fn explicit_settings_win_and_an_excess_is_reported() {
        for (key, value) in [
            (GROUPS, 1 << 30),
            (REQUESTS, 256 << 20),
            ("limits.max_connections", 20_000),
        ] {
            let settings = derived(&format!("{key} = {value}"), 1_024, false);
            assert_eq!(
                (settings.number(key), settings.validate()),
                (Some(value), Ok(()))
            );
            assert!(settings.memory_warning().unwrap().contains(key));
        }
        let text =
            "limits.max_fetch_bytes = '200MiB'\nlimits.connection_in_flight_bytes = '200MiB'";
        assert_eq!(derived(text, 512, false).validate(), Ok(()));
        let text = "limits.node_in_flight_bytes = '32MiB'\nlimits.fetch_memory_bytes = '32MiB'";
        assert_eq!(derived(text, 512, false).validate(), Ok(()));
        assert!(derived("", 64, false).memory_warning().is_some());
        let text = "limits.fetch_memory_bytes = '512MiB'\nlimits.max_fetch_bytes = '55MiB'";
        let warning = derived(text, 512, false).memory_warning().unwrap();
        assert!(warning.ends_with("(512 MiB), limits.max_fetch_bytes (55 MiB)"));
    }

    #[test]
    fn stored_state_raises_only_a_derived_limit() {
        let limit = |text, loaded_mib: usize| {
            let group = derived(text, 1_024, false).group;
            raised_limit(
                group.memory_bytes,
                group.memory_ceiling_bytes,
                loaded_mib << 20,
            ) >> 20
        };
        assert_eq!(
            [42, 100, 105, 2_000].map(|mib| limit("", mib)),
            [42, 105, 105, 1_024]
        );
        assert_eq!(limit("group.memory_bytes = '42MiB'", 100), 42);
    }
}
