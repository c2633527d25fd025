//! Resumes a segment scan at its recovery point.

use std::ffi::OsString;
use std::path::Path;

use sq_sim::{FileHandle, FileSystem};

use super::{Candidate, LogLocation, longest_write};
use crate::frame::FrameHeader;
use crate::wal::config::WalConfig;
use crate::wal::format::companion::Companion;
use crate::wal::format::recovery_point::RecoveryPointFile;
use crate::wal::manifest::ManifestContent;
use crate::wal::segment::SegmentName;

/// A verified recovery point and the frame that ends at it.
pub(crate) struct Resumed {
    pub(crate) point: RecoveryPointFile,
    pub(super) last: FrameHeader,
}

/// Whether the sorted listing `names` has this file for a segment.
pub(super) fn has_companion(
    names: &[(OsString, u64)],
    name: &SegmentName,
    companion: Companion,
) -> bool {
    let path = companion.path(Path::new(""), name);
    let found = names.binary_search_by(|(name, _)| name.as_os_str().cmp(path.as_os_str()));
    found.is_ok()
}

/// A segment's recovery point, if it is usable: intact, for this segment, matching its last frame, and not past a
/// truncation. Without it, the whole segment is scanned.
pub(super) async fn resumed<F: FileSystem>(
    fs: &F,
    config: &WalConfig,
    place: &LogLocation,
    file: &dyn FileHandle,
    found: &ManifestContent,
    candidate: &Candidate,
) -> Option<Resumed> {
    // The point needs a known segment id to check against. Prepared files have no point.
    let id = candidate.id().filter(|_| candidate.has_point)?;
    let name = &candidate.name;
    let written = Companion::RecoveryPoint.read(fs, &place.dir, name).await;
    let point = written.and_then(|file| RecoveryPointFile::decode(&file, id, name.base_offset));
    let resumed = match point {
        Some(point) => confirmed(config, file, found, candidate, point).await,
        None => None,
    };
    if resumed.is_none() {
        tracing::debug!(segment = %candidate.path.display(), "ignoring a recovery point that does not match its segment");
    }
    resumed
}

async fn confirmed(
    config: &WalConfig,
    file: &dyn FileHandle,
    found: &ManifestContent,
    candidate: &Candidate,
    point: RecoveryPointFile,
) -> Option<Resumed> {
    let len = file.len().await.ok()?;
    let last = point
        .confirm(file, len, longest_write(config))
        .await
        .ok()??;
    let ordinal = candidate.entry.map_or(last.ordinal, |entry| entry.ordinal);
    let is_cut = found.limit_of(ordinal) < point.subject.extent.end_offset;
    (!is_cut).then_some(Resumed { point, last })
}
