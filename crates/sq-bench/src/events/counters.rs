//! What sq's metrics have counted.

use anyhow::Result;

use crate::metrics::Metrics;

/// Of one broker, or of several and their earlier processes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Counters {
    pub(super) rolls: f64,
    pub(super) failure_rolls: f64,
    pub(super) expired_sessions: f64,
    /// With those of the steady load, which moves between the journal and the staging log.
    pub(super) syncs: f64,
    /// Every broker reports the same log, so this is no sum.
    pub(super) metadata_entries: f64,
    /// A gauge. It stays set for 30 s or until a restart, so a scrape after an event still sees it.
    pub(super) slow_brokers: f64,
}

impl Counters {
    pub(super) fn read(metrics: &Metrics, is_cluster: bool) -> Result<Self> {
        let of_member = |name| {
            if is_cluster {
                metrics.get(name)
            } else {
                Ok(0.0)
            }
        };
        Ok(Self {
            rolls: metrics.get("sq_rolls_total")?,
            failure_rolls: metrics.get("sq_rolls_total{trigger=\"failure\"}")?,
            expired_sessions: of_member("sq_session_expirations_total")?,
            syncs: metrics.get("sq_disk_sync_seconds_count")?,
            metadata_entries: metrics.get("sq_raft_committed_entries")?,
            slow_brokers: of_member("sq_broker_slow")?,
        })
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            rolls: self.rolls + other.rolls,
            failure_rolls: self.failure_rolls + other.failure_rolls,
            expired_sessions: self.expired_sessions + other.expired_sessions,
            syncs: self.syncs + other.syncs,
            metadata_entries: self.metadata_entries.max(other.metadata_entries),
            slow_brokers: self.slow_brokers + other.slow_brokers,
        }
    }

    pub(super) fn since(self, earlier: Self) -> Self {
        Self {
            rolls: self.rolls - earlier.rolls,
            failure_rolls: self.failure_rolls - earlier.failure_rolls,
            expired_sessions: self.expired_sessions - earlier.expired_sessions,
            syncs: self.syncs - earlier.syncs,
            metadata_entries: self.metadata_entries - earlier.metadata_entries,
            slow_brokers: self.slow_brokers,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Counters, Metrics};

    const STANDALONE: &str = "sq_rolls_total{trigger=\"age\"} 5\nsq_rolls_total{trigger=\"failure\"} 2\n\
        sq_disk_sync_seconds_count 40\nsq_raft_committed_entries 30\n";

    #[test]
    fn a_missing_series_is_an_error() {
        let metrics = Metrics(STANDALONE.to_owned());
        Counters::read(&metrics, false).unwrap();
        Counters::read(&metrics, true).unwrap_err();
    }

    #[test]
    fn a_restarted_broker_adds_to_its_earlier_process() {
        let text = format!("{STANDALONE}sq_session_expirations_total 1\nsq_broker_slow 1\n");
        let earlier = Counters::read(&Metrics(text), true).unwrap();
        let later = Counters {
            metadata_entries: 45.0,
            slow_brokers: 0.0,
            ..earlier
        };
        let expected = Counters {
            rolls: 7.0,
            failure_rolls: 2.0,
            expired_sessions: 1.0,
            syncs: 40.0,
            metadata_entries: 15.0,
            slow_brokers: 1.0,
        };
        assert_eq!(earlier.plus(later).since(earlier), expected);
    }
}
