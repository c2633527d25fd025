//! The manifest: an append-only list of a partition's segments.
//!
//! ```text
//! file:   "SQMF", u16 version (2), u16 zero, then lines of 64 bytes
//!
//!  0 1 2   4       8               16              24              32
//!  +-+-+---+-------+---------------+---------------+---------------+
//!  |k|f| 0 |ordinal|      id       |  base offset  |  end offset   |
//!  +-+-+---+-------+---------------+---------------+-------+-------+
//!  |    length     | max timestamp |  last append  | index | crc   |
//!  +---------------+---------------+---------------+-sum---+-------+
//!  32              40              48              56      60      64
//! ```
//!
//! | `k` | Line | Fields |
//! |---|---|---|
//! | 1 | created | ordinal, id, base offset; end offset at the last clean close, or 0 |
//! | 2 | sealed | also end offset, length, times if known, index checksum or 0 |
//! | 3 | removed | as sealed; the file is deleted or awaits deletion |
//! | 4 | log start | base offset: the log start offset; ordinal: the next segment's |
//! | 5 | truncated | segments below the ordinal are invalid from the base offset on |
//!
//! In `f`, bit 0 means that the file name includes the id, and bit 1 that the times are known. Unused
//! fields are 0. `crc` is the CRC-32 of the preceding 60 bytes. Integers are big-endian. Version 1, with
//! 48-byte lines, is read and upgraded.
//!
//! One damaged byte in a line is corrected from its checksum.
//!
//! Recovery scans any segment whose line is missing or unreadable, so a failed *created* or *sealed* line
//! blocks nothing; the next update replaces the whole file atomically. Only the manifest records the log
//! start and truncations. They are always written by atomic replacement, and a newer version is rejected
//! because ignoring it would undo them.

mod content;
mod line;
mod repair;

use std::io;
use std::path::Path;

use sq_sim::FileSystem;

pub use crate::versions::MANIFEST_VERSION;
pub use content::ManifestContent;
pub use line::{
    LogStart, MANIFEST_LINE_LEN, ManifestEntry, ManifestLine, Seal, SegmentTimes, Truncation,
};

/// The manifest's name in a partition's directory.
pub const MANIFEST_NAME: &str = "manifest";

/// The suffix of a manifest rewrite in progress.
pub(super) const TEMPORARY_SUFFIX: &str = ".manifest-tmp";

/// Reads a partition's manifest.
///
/// # Errors
/// Any I/O error other than a missing manifest.
pub async fn read_manifest<F: FileSystem + ?Sized>(
    fs: &F,
    dir: &Path,
) -> io::Result<ManifestContent> {
    let file = match fs.open_read_only(&dir.join(MANIFEST_NAME)).await {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            return Ok(ManifestContent {
                unreadable: true,
                ..ManifestContent::default()
            });
        }
        Err(e) => return Err(e),
    };
    let len = usize::try_from(file.len().await?).unwrap_or(usize::MAX);
    let content = ManifestContent::decode(&file.read_at(0, len).await?);
    if content.is_intact() {
        return Ok(content);
    }
    // Either read may suffer a transient bit flip.
    let again = ManifestContent::decode(&file.read_at(0, len).await?);
    let lost = |c: &ManifestContent| (c.unreadable, c.damaged_lines);
    Ok(if lost(&again) <= lost(&content) {
        again
    } else {
        content
    })
}

/// Whether the manifest still tells if the log was purged. The log start is its first line, which a crash cannot tear.
pub(crate) async fn knows_start<F: FileSystem + ?Sized>(fs: &F, dir: &Path) -> io::Result<bool> {
    let file = match fs.open_read_only(&dir.join(MANIFEST_NAME)).await {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
        opened => opened?,
    };
    let first = file.read_at(0, content::FIRST_LINE_END).await?;
    Ok(ManifestContent::decode(&first).says_something())
}

/// Rewrites the recovered manifest in place and syncs it. It may have been only in the page cache, or its sync may have
/// failed.
///
/// # Errors
/// An I/O error, or the manifest no longer matches `found`.
pub(super) async fn rewrite<F: FileSystem>(
    fs: &F,
    dir: &Path,
    found: &ManifestContent,
) -> io::Result<()> {
    let file = match fs.open(&dir.join(MANIFEST_NAME)).await {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    let len = usize::try_from(file.len().await?).unwrap_or(usize::MAX);
    let bytes = file.read_at(0, len).await?;
    if ManifestContent::decode(&bytes) != *found {
        return Err(io::Error::other(
            "the manifest changed while the log was being opened",
        ));
    }
    file.write_at(0, &[bytes]).await?;
    file.sync_data().await
}

/// Whether the name is that of an unfinished manifest rewrite.
pub(super) fn is_temporary(name: &std::ffi::OsStr) -> bool {
    name.to_str().is_some_and(|n| n.ends_with(TEMPORARY_SUFFIX))
}
