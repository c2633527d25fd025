//! The coordinator's state machines, which do no I/O and read no clock.

#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod group;
pub mod lag;
pub mod pattern;
pub mod share;
pub mod transaction;
