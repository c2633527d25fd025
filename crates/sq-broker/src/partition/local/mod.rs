//! The write path of a partition stored on this broker alone.

pub(super) mod append;
pub(crate) mod backoff;
pub mod inline_flush;
pub(super) mod maintenance;
pub(super) mod open;
pub(super) mod timers;
pub(super) mod writer;
