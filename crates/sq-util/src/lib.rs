//! Small utilities that depend on no other part of the broker.

pub mod accounts;
pub mod atomic_file;
pub mod budget;
pub mod listing_memory;
pub mod log_throttle;
pub mod properties;
pub mod quote;
pub mod read_retry;
pub mod request_memory;
#[cfg(any(test, feature = "test-support"))]
pub mod testing;
pub mod text;
pub mod throttle;
pub mod user_path;
pub mod words;
pub mod work_timer;
