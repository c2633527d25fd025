//! Tells the operator of partitions that miss their `max.compaction.lag.ms`.

use std::time::Duration;

use sq_partition::Partition;

use super::Env;

/// How often the warning about one partition is repeated.
const WARN_INTERVAL: Duration = Duration::from_mins(10);
const MIN_GRACE: Duration = Duration::from_secs(10);

/// Why a partition that has reached its maximum lag may not be compacted yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Paused,
    Transaction,
    Upload,
    Passes,
}

impl Cause {
    fn remedy(self) -> &'static str {
        match self {
            Self::Paused => {
                "check the topic settings, then delete @deletions-paused and restart its broker"
            }
            Self::Transaction => "end the open transaction that `sq transaction list` shows",
            Self::Upload => "records are compacted only once they are uploaded; check the bucket",
            Self::Passes => {
                "raise compaction.bytes_per_second, unless passes fail or wait for a broker that is down"
            }
        }
    }
}

/// The delay that is normal, because a pass starts only once the lag is reached.
pub(super) fn grace(max_lag_ms: u64, check_interval: Duration) -> Duration {
    Duration::from_millis(max_lag_ms / 10)
        .max(check_interval.saturating_mul(3))
        .max(MIN_GRACE)
}

impl Env {
    /// Warns of one partition at a time, so that each overdue one is named in turn.
    pub(super) fn warn_if_overdue(&self, id: sq_meta::PartitionId, partition: &Partition) {
        let now = self.clock.now();
        let warning = self.update(id, |backlog| {
            let is_new = backlog.warned_at.is_none_or(|at| now >= at + WARN_INTERVAL);
            let cause = backlog.overdue.filter(|_| is_new)?;
            self.overdue_warnings.should_log(now)?;
            backlog.warned_at = Some(now);
            Some((cause, backlog.delay))
        });
        if let Some((cause, delay)) = warning {
            tracing::warn!(id = %partition.id(), delay_seconds = delay.as_secs(), remedy = cause.remedy(),
                "compaction is overdue, so old values outlive max.compaction.lag.ms");
        }
    }
}
