//! Codecs and scanners for segment files and their companion files.

pub(super) mod companion;
pub(super) mod index;
pub(super) mod payload;
pub(super) mod recovery_point;
pub(super) mod scan;
pub(super) mod snapshot;
pub(super) mod stored_frame;
