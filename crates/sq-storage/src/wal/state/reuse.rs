//! Tracks whether a segment's file is safe to recycle.

use std::sync::atomic::{AtomicBool, Ordering};

/// Whether a segment's file can become another's once the segment is gone.
#[derive(Debug, Default)]
pub(crate) struct ReuseFlag(AtomicBool);

impl ReuseFlag {
    /// It can't: something may still be done to it, or what it holds is not known.
    pub(crate) fn taint(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub(crate) fn is_tainted(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// An operation on the file begins. It spoils the file unless it is [done](Operation::done): one that
    /// was dropped may take place at any time from then on.
    pub(crate) fn begin(&self) -> Operation<'_> {
        Operation(Some(self))
    }
}

/// An operation on a file, under way.
pub(crate) struct Operation<'a>(Option<&'a ReuseFlag>);

impl Operation<'_> {
    /// It took place, and did not fail.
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
