//! Small utilities that depend on no other part of the broker.

pub mod atomic_file;
pub mod budget;
pub mod log_throttle;
pub(crate) mod quote;
pub mod request_memory;
