//! Tracks whether a segment's file is safe to recycle.
//!
//! Rules:
//! - A cancelled I/O call may still run. Give up the file before any operation whose late execution could do harm, and
//!   taint its flag so that it is not recycled.
//!   Checked by `cancelled_io_does_not_reach_the_files_next_segment` and `tainted_file_is_not_recycled`.

use std::sync::atomic::{AtomicBool, Ordering};

/// Whether a segment's file can be recycled after the segment is purged.
#[derive(Debug, Default)]
pub(crate) struct ReuseFlag(AtomicBool);

impl ReuseFlag {
    /// Prevents recycling: I/O may still be in flight, or the content is unknown.
    pub(crate) fn taint(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub(crate) fn is_tainted(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// Starts an operation that taints the file unless it is marked [done](Operation::done), because a cancelled
    /// operation may complete at any later time.
    pub(crate) fn begin(&self) -> Operation<'_> {
        Operation(Some(self))
    }
}

/// A file operation in progress.
pub(crate) struct Operation<'a>(Option<&'a ReuseFlag>);

impl Operation<'_> {
    /// Marks the operation as successful.
    pub(crate) fn done(mut self) {
        self.0 = None;
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        if let Some(reuse) = self.0 {
            reuse.taint();
        }
    }
}
