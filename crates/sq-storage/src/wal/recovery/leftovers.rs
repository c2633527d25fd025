//! Sets aside or deletes leftover files after recovery.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_sim::FileSystem;

use super::{LogLocation, Recovered, RecoveryReport};
use crate::error::{Error, Result};
use crate::wal::format::companion::Companion;
use crate::wal::format::snapshot;
use crate::wal::maintenance::removal::remove_file_unthrottled;
use crate::wal::manifest::{self, ManifestContent};

/// Renames a segment that does not continue the log, so that recovery ignores it from now on.
pub(super) async fn set_aside<F: FileSystem>(
    fs: &F,
    path: &Path,
    names: &[(OsString, u64)],
) -> Result<PathBuf> {
    let taken = |p: &Path| names.iter().any(|(name, _)| p.file_name() == Some(name));
    let extension = path.extension().unwrap_or_default().to_string_lossy();
    let mut aside = path.with_extension(format!("{extension}.aside"));
    let mut attempt = 1u32;
    while taken(&aside) {
        aside = path.with_extension(format!("{extension}.aside-{attempt}"));
        attempt += 1;
    }
    fs.rename(path, &aside)
        .await
        .map_err(Error::io("rename", path))?;
    tracing::warn!(segment = %path.display(), aside = %aside.display(),
        "set aside an unacknowledged segment that does not continue the log");
    Ok(aside)
}

/// Preserves the last purged segment's snapshot, in case its deletion stopped before that step.
pub(super) async fn keep_last_sidecar<F: FileSystem>(
    fs: &F,
    place: &LogLocation,
    names: &[(OsString, u64)],
    found: &ManifestContent,
) {
    let Some((entry, end_offset)) = found.last_purged() else {
        return;
    };
    let path = Companion::StateSnapshot.path(&place.dir, &entry.name);
    if !names.iter().any(|(name, _)| path.file_name() == Some(name)) {
        return;
    }
    let kept = snapshot::keep(fs, &path, entry.id, end_offset).await;
    // Sync before the manifest can drop the segment.
    if let Err(error) = kept.and(fs.sync_dir(&place.dir).await) {
        tracing::warn!(%error, "failed to keep the state snapshot of a deleted segment");
    }
}

/// Deletes prepared files that were never switched to. A failure only leaves the file in place.
pub(super) async fn remove_prepared<F: FileSystem>(
    fs: &F,
    place: &LogLocation,
    empty: Vec<PathBuf>,
    report: &mut RecoveryReport,
) {
    if empty.is_empty() {
        return;
    }
    for path in empty {
        if remove_file_unthrottled(fs, &path).await.is_ok() {
            report.removed_empty.push(path);
        }
    }
    let _ = fs.sync_dir(&place.dir).await;
}

/// Deletes temporary files, companions of deleted segments, recovery points of sealed segments, and empty segments. A
/// failure only leaves the file in place.
///
/// The manifest first durably records that those segments are empty, because a power loss can undo an unlink and the
/// restored file must not be misread.
pub(super) async fn remove_leftovers<F: FileSystem>(
    fs: &Arc<F>,
    place: &LogLocation,
    names: &[(OsString, u64)],
    found: &ManifestContent,
    recovered: &mut Recovered,
) {
    let segments: HashSet<_> = recovered.segments.iter().map(|s| s.name).collect();
    let active = recovered.active.as_ref().map(|active| active.segment.name);
    let sealed = found.entries.iter().filter(|e| e.seal.is_some());
    let sealed: HashSet<_> = sealed.map(|e| e.name).collect();
    let is_leftover = |name: &OsString| {
        let of = Companion::parse(name);
        manifest::is_temporary(name)
            || Companion::is_unfinished(name)
            || of.is_some_and(|(companion, of)| {
                let is_outdated = sealed.contains(&of) && active != Some(of);
                !segments.contains(&of) || companion == Companion::RecoveryPoint && is_outdated
            })
    };
    for (name, _) in names.iter().filter(|(name, _)| is_leftover(name)) {
        let _ = fs.remove_file(&place.dir.join(name)).await;
    }
    let empty = std::mem::take(&mut recovered.report.removed_empty);
    if empty.is_empty() || recovered.manifest.make_durable(fs).await.is_err() {
        return;
    }
    for path in empty {
        if fs.remove_file(&path).await.is_ok() {
            recovered.report.removed_empty.push(path);
        }
    }
    let _ = fs.sync_dir(&place.dir).await;
}
