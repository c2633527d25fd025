//! Disables individual safety checks, to prove that the tests catch their absence.

use std::cell::Cell;

/// A safety check in recovery or the writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guard {
    /// A segment begins where the one before it ends.
    Continuity,
    /// A segment ends where its last good frame does, however long the file is.
    LastFrame,
    /// A file with data after its last valid frame is not appended to.
    Tail,
    /// A frame that is found by search carries the segment's id.
    SegmentId,
    /// A recovery point applies only to its own segment.
    PointsSegment,
    /// A recovery point covers only durable data.
    PointsSync,
    /// A segment is synced before the log rolls.
    SwitchSync,
    /// The write that follows a refused one is synced.
    RefusalSync,
}

thread_local! {
    static LACKING: Cell<Option<Guard>> = const { Cell::new(None) };
    static PLANTED: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// Runs a closure on this thread with a check disabled.
pub fn without<T>(guard: Guard, work: impl FnOnce() -> T) -> T {
    struct Restore;
    impl Drop for Restore {
        fn drop(&mut self) {
            LACKING.set(None);
        }
    }
    let _restore = Restore;
    LACKING.set(Some(guard));
    work()
}

pub(super) fn lacks(guard: Guard) -> bool {
    LACKING.get() == Some(guard)
}

/// A bug that a test can plant in the journal.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mutant {
    /// A full journal stops appends until its checkpoint ends.
    StopWhileFull,
}

impl Mutant {
    /// Runs a closure on this thread with the bug planted.
    pub fn planted<T>(self, work: impl FnOnce() -> T) -> T {
        struct Restore;
        impl Drop for Restore {
            fn drop(&mut self) {
                PLANTED.set(None);
            }
        }
        let _restore = Restore;
        PLANTED.set(Some(self));
        work()
    }

    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }
}
