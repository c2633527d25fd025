//! Preallocation: zero-filling ahead of appends and recycling deleted segment files.

pub(super) mod recycle;
pub(super) mod zero_fill;
