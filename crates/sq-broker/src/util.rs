//! Small utilities that depend on no other part of the broker.

/// Reads and atomically replaces small files.
pub mod atomic_file {
    pub use sq_util::atomic_file::{
        ReplaceError, TEMPORARY_SUFFIX, make_durable, read_durably, read_whole, remove_if_there,
        replace,
    };
}

/// Memory budgets.
pub mod budget {
    pub use sq_util::budget::{Budget, MemoryPermit};
}

/// Rate limiting of log lines.
pub mod log_throttle {
    pub use sq_util::log_throttle::LogThrottle;
}

/// The memory of requests in flight.
pub mod request_memory {
    pub use sq_util::request_memory::{RequestMemory, SMALL_BYTES};
}
