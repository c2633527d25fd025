//! The file `@restoring`, which marks an unfinished restore. It holds the new cluster id.

use std::io;
use std::path::Path;

use sq_macros::boxed;
use sq_sim::{EntryKind, FileSystem, create_dir_durably};
use sq_util::atomic_file;
use uuid::Uuid;

use super::remove::remove_tree;
use super::{LOCK_FILE, STAMP_FILE, counts_as_data, layout};

pub(super) const FILE: &str = "@restoring";

/// Marks an empty directory, or empties a marked one. Returns the cluster id of the mark.
#[boxed]
pub async fn begin(fs: &dyn FileSystem, dir: &Path, new_id: Uuid) -> io::Result<Uuid> {
    create_dir_durably(fs, dir).await?;
    let _lock = fs
        .lock(&dir.join(LOCK_FILE))
        .await
        .map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => {
                io::Error::other("the directory is in use by another process")
            }
            _ => error,
        })?;
    let mut entries = layout::list_without_home(fs, dir).await?;
    entries.retain(|entry| counts_as_data(entry) || entry.name == STAMP_FILE);
    let Some(mark) = atomic_file::read_durably(fs, &dir.join(FILE), 16).await? else {
        if !entries.is_empty() {
            return Err(io::Error::other(
                "the directory is not empty; a restore needs a new one",
            ));
        }
        atomic_file::replace(fs, &dir.join(FILE), new_id.as_bytes().to_vec().into()).await?;
        return Ok(new_id);
    };
    for entry in entries.iter().filter(|entry| entry.name != STAMP_FILE) {
        match entry.kind {
            EntryKind::Directory => remove_tree(fs, &dir.join(&entry.name), None).await?,
            _ => fs.remove_file(&dir.join(&entry.name)).await?,
        }
    }
    fs.sync_dir(dir).await?;
    Uuid::from_slice(&mark).map_err(io::Error::other)
}

#[boxed]
pub async fn finish(fs: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    fs.sync_dir(dir).await?;
    fs.remove_file(&dir.join(FILE)).await?;
    fs.sync_dir(dir).await
}

/// Fails if a restore into `dir` has not finished.
#[boxed]
pub async fn refuse(fs: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    match fs.open_read_only(&dir.join(FILE)).await {
        Ok(_) => Err(io::Error::other(
            "a restore into this directory has not finished; run `sq restore` again",
        )),
        // Opening the directory reports any other error.
        Err(_) => Ok(()),
    }
}
