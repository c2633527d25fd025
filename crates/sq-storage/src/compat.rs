//! Aliases that keep the public paths of version 0.1.0 working.

use bytes::Bytes;
use sq_sim::FileSystem;

use crate::log::{AppendHook, Log, LogConfig, LogWriter};
use crate::wal::WalWriter;

pub(crate) mod log {
    pub use crate::log::{AppendHook as Intake, ChecksummedBytes as Summed, LogWriter as Head};
}

pub use crate::wal::StateSnapshot as Sidecar;

impl<F: FileSystem> WalWriter<F> {
    /// Former name of [`disable_auto_roll`](Self::disable_auto_roll).
    pub fn take_no_step_alone(&mut self) {
        self.disable_auto_roll();
    }

    /// Former name of [`set_snapshot_source`](Self::set_snapshot_source).
    pub fn set_sidecar_source(
        &mut self,
        source: impl FnMut(u64) -> Option<Bytes> + Send + Sync + 'static,
    ) {
        self.set_snapshot_source(source);
    }
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Log<F, I, H> {
    /// Former name of [`with_hook`](Self::with_hook).
    pub fn with_intake(head: H, hook: I, config: LogConfig) -> Self {
        Self::with_hook(head, hook, config)
    }
}
