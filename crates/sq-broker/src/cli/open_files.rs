//! Divides the process's open-file limit between connections and log files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors outside both budgets: listeners, directory syncs and calls in progress.
const RESERVED: usize = 128;

/// The limit assumed when the real one is higher or absent.
const CEILING: usize = 1 << 20;

/// The most connections without a login that a full broker keeps.
const MAX_LOGINS: usize = 2_048;

#[derive(Debug)]
pub(super) struct DescriptorBudget {
    pub(super) connections: usize,
    pub(super) files: usize,
    /// The most that connections can get.
    pub(super) ceiling: usize,
}

impl DescriptorBudget {
    /// Connections get half, or the configured number as long as a quarter remains for files.
    pub(super) fn new(limit: usize, max_connections: Option<usize>) -> Self {
        let usable = limit - RESERVED.min(limit / 4);
        let ceiling = usable - usable / 4;
        let connections = max_connections.unwrap_or(usable / 2).min(ceiling);
        if max_connections.is_some_and(|configured| configured > connections) {
            tracing::warn!(
                limit,
                connections,
                "limits.max_connections lowered to fit the open-file limit; raise it with `ulimit -n` or systemd's LimitNOFILE"
            );
        }
        Self {
            connections,
            files: usable - connections,
            ceiling,
        }
    }

    /// Takes descriptors from the log files for the logins of a full broker, and returns their number.
    /// It does not depend on `limits.max_connections`, because the size of a flood does not.
    pub(super) fn set_aside_for_logins(&mut self, by_memory: Option<usize>) -> usize {
        let by_files = (self.connections + self.files) / 16;
        let by_memory = by_memory.map_or(usize::MAX, |connections| connections / 4);
        let logins = by_files.min(by_memory).min(MAX_LOGINS);
        self.files -= logins;
        logins
    }
}

/// Raises the soft limit, often only 1,024, to the hard limit. Returns the limit in effect.
pub(super) fn raise_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // macOS reports no hard limit, but may refuse a soft limit above OPEN_MAX.
    let current = maximum.or(current.map(|current| current.max(10_240)));
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current, maximum }) {
        tracing::warn!(%error, "cannot raise the open-file limit");
    }
    let limit = getrlimit(Resource::Nofile)
        .current
        .and_then(|limit| usize::try_from(limit).ok());
    limit.unwrap_or(CEILING).min(CEILING)
}

#[cfg(test)]
mod tests {
    use super::DescriptorBudget;

    #[test]
    fn logins_fit_the_open_file_limit_and_the_memory() {
        for (limit, configured, by_memory, expected) in [
            (1024, 5_000, None, (56, 168)),
            (65_536, 40, None, (2_048, 63_320)),
            (65_536, 40, Some(1_000), (250, 65_118)),
        ] {
            let mut budget = DescriptorBudget::new(limit, Some(configured));
            let logins = budget.set_aside_for_logins(by_memory);
            assert_eq!((logins, budget.files), expected);
        }
    }

    #[test]
    fn both_budgets_fit_the_open_file_limit() {
        for (limit, configured, expected) in [
            (64, None, (24, 24)),
            (1024, None, (448, 448)),
            (65_536, None, (32_704, 32_704)),
            (1024, Some(10), (10, 886)),
            (1024, Some(5000), (672, 224)),
        ] {
            let budget = DescriptorBudget::new(limit, configured);
            assert_eq!((budget.connections, budget.files), expected);
        }
    }
}
