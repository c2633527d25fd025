//! Preallocation: sizing it, zero-filling ahead of appends, recycling deleted segment files, and tracking unused space.

mod demand;
pub(super) mod recycle;
pub(super) mod space;
pub(super) mod zero_fill;
