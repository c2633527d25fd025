//! The coordinator's state machines, which do no I/O and read no clock.
//!
//! This crate is internal. Only the items that `sq-broker` re-exports are stable.

#![expect(
    missing_docs,
    clippy::missing_errors_doc,
    reason = "most items are public only for other sq crates"
)]

#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod group;
pub mod pattern;
pub mod share;
pub mod transaction;
