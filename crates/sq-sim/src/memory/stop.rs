//! Crash modes for tests.

use super::{InMemoryFileSystem, Keep};

/// A way for a machine or process to crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The process dies; the page cache survives.
    Process,
    /// The power fails, and this unsynced data survives.
    Power(Keep),
    /// The process crashes, and then the power fails.
    ProcessThenPower(Keep),
}

impl Stop {
    /// Every crash mode, with every [`Keep`] preset.
    pub const ALL: [Self; 8] = [
        Self::Process,
        Self::Power(Keep::None),
        Self::Power(Keep::All),
        Self::Power(Keep::Prefix),
        Self::Power(Keep::Sectors),
        Self::Power(Keep::Mixed),
        Self::ProcessThenPower(Keep::None),
        Self::ProcessThenPower(Keep::Mixed),
    ];

    /// Applies the crash to `fs`, invalidating its handles.
    pub fn strike(self, fs: &InMemoryFileSystem) {
        match self {
            Self::Process => fs.process_crash(),
            Self::Power(keep) => fs.power_loss(keep),
            Self::ProcessThenPower(keep) => {
                fs.process_crash();
                fs.power_loss(keep);
            }
        }
    }
}
