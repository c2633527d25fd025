//! Keeps a copy of a survivor's metadata log before a quorum recovery replaces it. It may know
//! changes that the recovered metadata lacks.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_macros::boxed;
use sq_meta::MetaState;
use sq_sim::{CollectMap, EntryKind, FileSystem};
use tokio::sync::OnceCell;

const CHUNK_BYTES: u64 = 1 << 20;

/// A metadata log as it was stored when the process began.
#[derive(Debug)]
pub(super) struct OldLog {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    revision: u64,
    copied: OnceCell<()>,
}

impl OldLog {
    pub(super) fn new(fs: Arc<dyn FileSystem>, dir: &Path, revision: u64) -> Self {
        Self {
            fs,
            dir: dir.to_owned(),
            revision,
            copied: OnceCell::new(),
        }
    }

    /// Durably copies the log's directory to `{dir}-{revision}`, unless that exists. Safe to repeat.
    pub(super) async fn set_aside(&self) -> io::Result<()> {
        let copy = || Box::pin(self.copy());
        self.copied.get_or_try_init(copy).await.copied()
    }

    async fn copy(&self) -> io::Result<()> {
        let with_suffix = |suffix: &str| {
            let mut path = self.dir.clone().into_os_string();
            path.push(format!("-{}{suffix}", self.revision));
            PathBuf::from(path)
        };
        let (fs, done, temporary) = (&*self.fs, with_suffix(""), with_suffix("@tmp"));
        if fs.list_dir(&done).await.is_err() {
            fs.create_dir_all(&temporary).await?;
            // The log holds password hashes.
            fs.restrict_dir(&temporary).await?;
            copy_tree((fs, &self.dir), (fs, &temporary)).await?;
            fs.rename(&temporary, &done).await?;
            tracing::info!(path = %done.display(), "kept a copy of the metadata from before the quorum recovery");
        }
        fs.sync_dir(done.parent().unwrap_or(&done)).await
    }
}

/// The copies of the log in `dir` that have changes which a recovery of `state` gave up, the latest
/// first.
///
/// # Errors
/// The data directory cannot be listed.
#[boxed]
pub async fn newer_logs(
    fs: &dyn FileSystem,
    dir: &Path,
    state: &MetaState,
) -> io::Result<Vec<PathBuf>> {
    let Some(parent) = dir.parent().filter(|_| state.lineage().recovery.is_some()) else {
        return Ok(Vec::new());
    };
    let revision_of = |name: &str| {
        let suffix = name.strip_prefix(dir.file_name()?.to_str()?)?;
        suffix.strip_prefix('-')?.parse::<u64>().ok()
    };
    let entries = fs.list_dir(parent).await?.into_iter();
    let copies = entries.filter_map(|entry| Some((revision_of(entry.name.to_str()?)?, entry.name)));
    let newer: BTreeMap<_, _> = copies
        .filter(|(revision, _)| state.lacks_changes_of(*revision))
        .collect_map();
    Ok(newer.values().rev().map(|name| parent.join(name)).collect())
}

/// A path, and the file system that has it.
type Place<'a> = (&'a dyn FileSystem, &'a Path);

pub(super) async fn copy_tree((source, from): Place<'_>, (fs, to): Place<'_>) -> io::Result<()> {
    fs.create_dir_all(to).await?;
    for entry in source.list_dir(from).await? {
        let (from, to) = (from.join(&entry.name), to.join(&entry.name));
        if entry.kind == EntryKind::Directory {
            Box::pin(copy_tree((source, &from), (fs, &to))).await?;
        } else {
            copy_file((source, &from), (fs, &to)).await?;
        }
    }
    fs.sync_dir(to).await
}

async fn copy_file((source, from): Place<'_>, (fs, to): Place<'_>) -> io::Result<()> {
    match fs.remove_file(to).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        removed => removed?,
    }
    let (source, target) = (source.open_read_only(from).await?, fs.create_new(to).await?);
    let (mut offset, len) = (0, source.len().await?);
    while offset < len {
        let count = CHUNK_BYTES.min(len - offset);
        let chunk = source.read_at(offset, usize::try_from(count).unwrap_or(0));
        target.write_at(offset, &[chunk.await?]).await?;
        offset += count;
    }
    target.sync_all().await
}
