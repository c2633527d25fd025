//! Small utilities that depend on no other part of the broker.
//!
//! This crate is internal. Only the items that `sq-broker` re-exports are stable.

#[doc(hidden)]
pub mod accounts;
pub mod atomic_file;
pub mod budget;
mod compat;
pub mod listing_memory;
pub mod log_throttle;
#[doc(hidden)]
pub mod properties;
pub mod quote;
#[doc(hidden)]
pub mod read_retry;
pub mod request_memory;
#[cfg(any(test, feature = "test-support"))]
pub mod testing;
#[doc(hidden)]
pub mod text;
#[doc(hidden)]
pub mod throttle;
#[doc(hidden)]
pub mod user_path;
pub mod work_timer;
