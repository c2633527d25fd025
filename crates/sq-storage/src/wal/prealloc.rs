//! Preallocation: zero-filling ahead of appends and recycling deleted segment files.

pub(super) mod recycle;
mod tuner;
pub(super) mod zero_fill;
