//! Options of an embedded log.

use std::path::Path;
use std::time::Duration;

use sq_storage::{MaintenanceMode, Retention, SyncPolicy, WalConfig};

use super::LogError;
use crate::{Limits, RollSettings};

/// Options for [`RollingLog::open_with`](crate::RollingLog::open_with). They may differ between opens.
#[derive(Clone, Debug)]
#[must_use]
pub struct LogOptions {
    segment_bytes: u64,
    segment_age: Duration,
    sync: SyncPolicy,
    pub(super) retention: Retention,
    pub(super) retention_check_interval: Duration,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            segment_age: Duration::from_hours(7 * 24),
            sync: SyncPolicy::Always,
            retention: Retention::default(),
            retention_check_interval: Duration::from_mins(1),
        }
    }
}

impl LogOptions {
    /// The size at which a segment rolls. Default 64 MiB, minimum 4 KiB.
    pub fn segment_bytes(mut self, bytes: u64) -> Self {
        self.segment_bytes = bytes;
        self
    }

    /// The age at which a segment rolls. Default 7 days.
    pub fn segment_age(mut self, age: Duration) -> Self {
        self.segment_age = age;
        self
    }

    /// Acknowledges appends before syncing them, so a power failure can lose the last `interval`.
    /// Zero, the default, syncs before every acknowledgement.
    pub fn sync_interval(mut self, interval: Duration) -> Self {
        self.sync = if interval.is_zero() {
            SyncPolicy::Always
        } else {
            SyncPolicy::Every(interval)
        };
        self
    }

    /// Deletes the oldest segments while at least `bytes` remain. Unlimited by default.
    pub fn retention_bytes(mut self, bytes: u64) -> Self {
        self.retention.max_bytes = Some(bytes);
        self
    }

    /// Deletes segments whose newest record is older than `age`. Unlimited by default.
    pub fn retention_age(mut self, age: Duration) -> Self {
        self.retention.max_age = Some(age);
        self
    }

    /// The time between retention checks. Default one minute. The first check follows the open.
    pub fn retention_check_interval(mut self, interval: Duration) -> Self {
        self.retention_check_interval = interval;
        self
    }

    pub(super) fn validate(&self) -> Result<(), LogError> {
        let problem = if self.segment_bytes < 4096 {
            "segment_bytes must be at least 4096"
        } else if self.segment_age.is_zero() {
            "segment_age must be positive"
        } else if self.retention_check_interval.is_zero() {
            "retention_check_interval must be positive"
        } else {
            return Ok(());
        };
        Err(LogError::InvalidOption(problem))
    }

    pub(super) fn wal_config(&self, dir: &Path) -> WalConfig {
        WalConfig {
            max_segment_bytes: self.segment_bytes,
            max_segment_age: self.segment_age,
            sync: self.sync,
            maintenance: MaintenanceMode::Handed,
            ..WalConfig::new(dir)
        }
    }

    pub(super) fn roll_settings(&self) -> RollSettings {
        RollSettings::new(Limits::bytes(self.segment_bytes).with_age(self.segment_age))
    }
}
