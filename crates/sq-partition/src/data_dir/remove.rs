//! Removes a deleted topic's directory tree.
//!
//! Links are followed only where the broker follows them: at the topic and partition directories.
//! A link's target is the operator's directory, so only the log's files are removed from it.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use sq_sim::{Clock, EntryKind, FileSystem};
use sq_storage::Reserve;
use sq_storage::wal::remove_file_in_steps;

use super::layout::{self, LOST_AND_FOUND};

/// Files of this size are truncated in steps before they are unlinked.
const LARGE: u64 = 1 << 20;

/// Paces deletion so that it does not delay appends, unless the disk is full.
#[derive(Clone, Copy)]
pub(super) struct Throttle<'a> {
    pub(super) clock: &'a dyn Clock,
    pub(super) reserve: Option<&'a Reserve>,
}

struct Directory {
    path: PathBuf,
    is_topic: bool,
    /// Whether it was reached through a symbolic link.
    is_external: bool,
}

/// Removes as much as possible and returns the first error.
pub(super) async fn remove_tree(
    fs: &dyn FileSystem,
    root: &Path,
    throttle: Option<Throttle<'_>>,
) -> io::Result<()> {
    let mut pending = vec![Directory {
        path: root.to_owned(),
        is_topic: true,
        is_external: is_symlink(fs, root).await,
    }];
    let (mut emptied, mut outcome) = (Vec::new(), Ok(()));
    while let Some(dir) = pending.pop() {
        outcome = outcome.and(remove_files(fs, &dir, throttle, &mut pending).await);
        emptied.push(dir);
    }
    for dir in emptied.iter().rev() {
        // After a failure, the retry needs the links to find the remaining files.
        if outcome.is_ok() || !dir.is_external {
            outcome = outcome.and(remove_dir(fs, &dir.path).await);
        }
    }
    outcome
}

/// Removes a directory's files and adds its subdirectories to `pending`.
async fn remove_files(
    fs: &dyn FileSystem,
    dir: &Directory,
    throttle: Option<Throttle<'_>>,
    pending: &mut Vec<Directory>,
) -> io::Result<()> {
    let entries = layout::list(fs, &dir.path).await?;
    let mut large = entries.iter().filter(|entry| entry.len >= LARGE).count();
    let mut outcome = Ok(());
    for entry in entries {
        let path = dir.path.join(&entry.name);
        let is_partition = dir.is_topic && layout::partition_number(&entry).is_some();
        let is_ours = is_partition || !dir.is_topic && layout::is_log_file(&entry);
        if entry.name == LOST_AND_FOUND || dir.is_external && !is_ours {
            continue;
        }
        let is_link = is_partition && is_symlink(fs, &path).await;
        if is_link || entry.kind == EntryKind::Directory {
            pending.push(Directory {
                path,
                is_topic: false,
                is_external: dir.is_external || is_link,
            });
        } else if let (Some(Throttle { clock, reserve }), EntryKind::File) = (throttle, entry.kind)
        {
            let waiting = || {
                if reserve.is_some_and(Reserve::is_given_back) {
                    usize::MAX
                } else {
                    large
                }
            };
            outcome = outcome.and(remove_file_in_steps(fs, clock, &path, waiting).await);
        } else {
            outcome = outcome.and(fs.remove_file(&path).await);
        }
        large -= usize::from(entry.len >= LARGE);
    }
    outcome
}

async fn remove_dir(fs: &dyn FileSystem, path: &Path) -> io::Result<()> {
    if is_symlink(fs, path).await {
        // The link may be dangling.
        let _ = fs.sync_dir(path).await;
        return fs.remove_file(path).await;
    }
    match fs.remove_dir(path).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::ResourceBusy | ErrorKind::DirectoryNotEmpty
            ) =>
        {
            tracing::warn!(%error, "keeping a deleted topic's directory: it is a mount point or holds other files");
            fs.sync_dir(path).await
        }
        removed => removed,
    }
}

async fn is_symlink(fs: &dyn FileSystem, path: &Path) -> bool {
    fs.path_info(path).await.is_ok_and(|info| info.is_symlink)
}
