//! Reads what a segment's recovery point, state snapshot and index prove about its end.
//!
//! Each is written only after the records that it covers are durable, so a shorter segment has lost records.

use std::ffi::OsString;

use sq_sim::FileSystem;

use super::resumed::has_companion;
use super::{Candidate, LogLocation, present};
use crate::error::{Error, Result};
use crate::wal::format::companion::Companion;
use crate::wal::manifest::ManifestContent;

/// Sets [`Candidate::proven_end`] of each segment that the manifest has not sealed.
pub(super) async fn gather<F: FileSystem>(
    fs: &F,
    place: &LogLocation,
    names: &[(OsString, u64)],
    found: &ManifestContent,
    candidates: &mut [Candidate],
) {
    for candidate in candidates {
        if candidate.entry.is_some_and(|entry| entry.seal.is_some()) {
            continue;
        }
        let limit = candidate.ordinal().map_or(u64::MAX, |n| found.limit_of(n));
        let name = candidate.name;
        for companion in Companion::ALL {
            if has_companion(names, &name, companion)
                && let Some((id, end)) = companion.read_end(fs, &place.dir, &name).await
                && candidate.id().is_none_or(|own| own == id)
            {
                candidate.proven_end = candidate.proven_end.max(end.min(limit));
            }
        }
    }
}

/// Fails if a segment beyond `log_end` is gone, and only its companions show that it existed.
pub(super) async fn check_unlisted<F: FileSystem>(
    fs: &F,
    place: &LogLocation,
    names: &[(OsString, u64)],
    found: &ManifestContent,
    log_end: u64,
) -> Result<()> {
    // An intact manifest lists a segment before it has companions. Others are left over from a truncation.
    if found.is_intact() || !found.truncations.is_empty() {
        return Ok(());
    }
    let present = present(names);
    let companions = names.iter().filter_map(|(name, _)| Companion::parse(name));
    for (companion, name) in companions.filter(|(_, of)| !present.contains(of)) {
        let proven = companion.read_end(fs, &place.dir, &name).await;
        if proven.is_some_and(|(_, end)| end > log_end) {
            return Err(Error::MissingSegment {
                path: place.dir.join(name.file_name()),
                base_offset: name.base_offset,
            });
        }
    }
    Ok(())
}
