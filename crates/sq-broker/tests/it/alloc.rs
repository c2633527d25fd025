//! An allocator that tracks peak memory use per thread and for the whole process.

#![expect(unsafe_code, reason = "an allocator can't be written without it")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

struct Measured;

thread_local! {
    static LARGEST: Cell<usize> = const { Cell::new(0) };
    static LIVE: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

static PROCESS_LIVE: AtomicUsize = AtomicUsize::new(0);
static PROCESS_PEAK: AtomicUsize = AtomicUsize::new(0);

#[global_allocator]
static ALLOCATOR: Measured = Measured;

/// A thread's allocations during a measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asked {
    /// The largest single allocation, in bytes.
    pub(crate) largest: usize,
    /// The peak usage above the starting level, in bytes.
    pub(crate) peak: usize,
}

/// Runs `work` and measures its allocations.
pub(crate) fn measure<T>(work: impl FnOnce() -> T) -> (T, Asked) {
    LARGEST.set(0);
    LIVE.set(0);
    PEAK.set(0);
    let result = work();
    let peak = usize::try_from(PEAK.get()).unwrap_or(0);
    (
        result,
        Asked {
            largest: LARGEST.get(),
            peak,
        },
    )
}

/// The bytes that this thread has allocated and not freed.
pub(crate) fn live() -> isize {
    LIVE.get()
}

/// Resets the process-wide peak and returns the bytes now allocated.
pub(crate) fn begin() -> usize {
    let live = PROCESS_LIVE.load(Ordering::SeqCst);
    PROCESS_PEAK.store(live, Ordering::SeqCst);
    live
}

/// The process-wide peak since [`begin`], in bytes.
pub(crate) fn peak() -> usize {
    PROCESS_PEAK.load(Ordering::SeqCst)
}

fn note(taken: usize, given_back: usize) {
    if taken > 0 {
        let live = PROCESS_LIVE.fetch_add(taken, Ordering::SeqCst) + taken;
        PROCESS_PEAK.fetch_max(live, Ordering::SeqCst);
    }
    if given_back > 0 {
        PROCESS_LIVE.fetch_sub(given_back, Ordering::SeqCst);
    }
    // A thread that is being torn down has no counters any more, and needs none.
    let _ = LARGEST.try_with(|largest| largest.set(largest.get().max(taken)));
    let _ = LIVE.try_with(|live| {
        live.set(live.get() + taken.cast_signed() - given_back.cast_signed());
        let _ = PEAK.try_with(|peak| peak.set(peak.get().max(live.get())));
    });
}

// SAFETY: every call is handed to the system's allocator as it came.
unsafe impl GlobalAlloc for Measured {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note(layout.size(), 0);
        // SAFETY: as our caller promised.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        note(0, layout.size());
        // SAFETY: as our caller promised.
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        note(new_size, layout.size());
        // SAFETY: as our caller promised.
        unsafe { System.realloc(at, layout, new_size) }
    }
}

#[test]
fn measure_reports_the_largest_and_peak_allocation() {
    let (_, asked) = measure(|| {
        let first = vec![0_u8; 100_000];
        let second = vec![0_u8; 50_000];
        first.len() + second.len()
    });
    assert_eq!(asked.largest, 100_000);
    assert!((150_000..160_000).contains(&asked.peak), "{asked:?}");
}
