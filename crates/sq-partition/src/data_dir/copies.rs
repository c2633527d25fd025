//! Finds the traces of a copy that went to the wrong place.
//!
//! `cp -a FROM TO` copies *into* a `TO` that exists, and its next run writes over that inner copy.
//! Every file is intact then, but the outer directory has the old records.

use std::path::{Path, PathBuf};

use sq_macros::boxed;
use sq_sim::{EntryKind, FileSystem};

use super::cleanup::ORPHANS;
use super::{STAMP_FILE, epoch, layout};

/// Follows the path of a [`nested`] directory in a message.
pub const NESTED: &str = "is a data directory inside another one, as `cp` leaves it when its target exists, \
    so the outer one may have the wrong records. Move it out, check both with `sq segment verify`, and use \
    the one that you want";

/// Follows the path of an [`overwritten`] epoch file in a message.
pub const OVERWRITTEN: &str = "is left from another copy of the data directory: one was written over the \
    other, so files of different ages may be mixed. Copy again into an empty directory. To keep this one \
    as it is, delete this file";

#[boxed]
pub async fn is_data_dir(fs: &dyn FileSystem, dir: &Path) -> bool {
    fs.open_read_only(&dir.join(STAMP_FILE)).await.is_ok()
}

/// The data directories directly in `dir`. Opening or verifying `dir` reports any I/O error.
#[boxed]
pub async fn nested(fs: &dyn FileSystem, dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in layout::list(fs, dir).await.unwrap_or_default() {
        let path = dir.join(&entry.name);
        if entry.kind == EntryKind::Directory && is_data_dir(fs, &path).await {
            found.push(path);
        }
    }
    found
}

/// The [`nested`] directories that an earlier start took for unknown topics.
#[boxed]
pub async fn quarantined(fs: &dyn FileSystem, dir: &Path) -> Vec<PathBuf> {
    let (orphans, mut found) = (dir.join(ORPHANS), Vec::new());
    for entry in layout::list(fs, &orphans).await.unwrap_or_default() {
        found.extend(nested(fs, &orphans.join(entry.name)).await);
    }
    found
}

/// All epoch files but the latest. A broker only ever renames its one file.
#[boxed]
pub async fn overwritten(fs: &dyn FileSystem, dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in layout::list(fs, dir).await.unwrap_or_default() {
        let epoch = entry.name.to_str().and_then(epoch::decode);
        found.extend(epoch.map(|epoch| (epoch, dir.join(&entry.name))));
    }
    found.sort();
    found.pop();
    found.into_iter().map(|(_, path)| path).collect()
}
