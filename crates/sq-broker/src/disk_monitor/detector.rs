//! Decides when to probe one disk and whether it is hung, as a pure state machine.

use std::time::Duration;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A disk that has completed nothing for this long gets a probe.
const PROBE_AFTER: Duration = Duration::from_secs(5);
/// The time that the probe then has, unless a write completes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Applies while probes complete, because a link in the directory may lead to another disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub(super) has_pending_writes: bool,
    pub(super) completed_writes: u64,
    pub(super) has_completed_probe: bool,
}

#[derive(Debug, Default)]
pub(super) struct Detector {
    completed_writes: u64,
    /// The time since a write or a probe completed.
    silence: Duration,
    /// How long writes have been pending while none completed.
    write_wait: Duration,
}

impl Detector {
    /// Counts one [`CHECK_INTERVAL`] however late it is, so that a paused process does not blame its disk.
    pub(super) fn observe(&mut self, now: Observation) {
        let has_written = now.completed_writes != self.completed_writes;
        self.completed_writes = now.completed_writes;
        self.silence += CHECK_INTERVAL;
        self.write_wait += CHECK_INTERVAL;
        if has_written || now.has_completed_probe {
            self.silence = Duration::ZERO;
        }
        if has_written || !now.has_pending_writes {
            self.write_wait = Duration::ZERO;
        }
    }

    pub(super) fn needs_probe(&self) -> bool {
        self.silence >= PROBE_AFTER
    }

    pub(super) fn is_hung(&self) -> bool {
        self.silence >= PROBE_AFTER + PROBE_TIMEOUT || self.write_wait >= WRITE_TIMEOUT
    }
}
