//! Methods and auto traits that only programs written against version 0.1.0 need.

use crate::partition::{AppendError, NewBatch, PendingAppend, WriteError};

impl<F: sq_sim::FileSystem> crate::partition::Partition<F> {
    /// Former name of [`should_log_read_error`](Self::should_log_read_error).
    pub fn say_unreadable(&self) -> Option<u64> {
        self.should_log_read_error()
    }

    /// Like [`enqueue`](Self::enqueue), but blocks this thread to write and sync if the log is idle.
    ///
    /// # Errors
    /// See [`enqueue`](Self::enqueue).
    pub async fn append_here(&self, batch: NewBatch) -> Result<PendingAppend<F>, AppendError> {
        self.submit_inline(batch)
            .await
            .map_err(WriteError::into_public)
    }

    /// Former name of [`wait_for_roll`](Self::wait_for_roll).
    pub async fn left(&self) {
        self.wait_for_roll().await;
    }
}

mod partition {
    use std::net::SocketAddr;
    use std::panic::{RefUnwindSafe, UnwindSafe};

    use crate::partition::WaitGuard;
    use crate::partition::local::inline_flush::{InlineFlushPermit, InlineFlushPolicy};

    impl InlineFlushPolicy {
        /// Former name of [`try_acquire`](Self::try_acquire).
        pub fn leave(
            &self,
            client: SocketAddr,
            now: sq_sim::Instant,
            waits: bool,
        ) -> Option<InlineFlushPermit<'_>> {
            self.try_acquire(client, now, waits)
        }
    }

    // Version 0.1.0 had these auto traits, which `parking_lot::Mutex` lacks.
    impl UnwindSafe for crate::server::Server {}
    impl RefUnwindSafe for crate::server::Server {}
    impl UnwindSafe for crate::handlers::ReadAhead {}
    impl RefUnwindSafe for crate::handlers::ReadAhead {}
    impl UnwindSafe for InlineFlushPolicy {}
    impl RefUnwindSafe for InlineFlushPolicy {}
    impl UnwindSafe for InlineFlushPermit<'_> {}
    impl RefUnwindSafe for InlineFlushPermit<'_> {}
    impl UnwindSafe for WaitGuard<'_> {}
    impl RefUnwindSafe for WaitGuard<'_> {}
}
