//! The journal's files.
//!
//! | Name | Content |
//! |---|---|
//! | `@journal/log/0/` | An ordinary log with one frame per commit |
//! | `@journal/obsolete` | Exists while the log is created or deleted, which makes both atomic |
//! | `@journal-in-use` | Proves that this data directory has a log |

use std::io;
use std::path::Path;
use std::sync::Arc;

use sq_sim::{DirEntry, FileSystem, create_dir_durably};

use super::config::JournalConfig;
use super::format::VERSION;
use super::fs::JournaledFileSystem;
use super::log::{LOG, Store, to_io};

const OBSOLETE: &str = "obsolete";
const MARKER: &str = "@journal-in-use";

/// Whether the data directory's journal may hold records: its owner is running, or has crashed.
///
/// # Errors
/// An I/O error.
pub async fn is_in_use(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<bool> {
    Ok(found(fs.open_read_only(&data_dir.join(MARKER)).await)?.is_some())
}

pub(super) const FOREIGN: &str = "@journal-in-use is missing, so the journal may belong to another copy of the data \
    directory; if so, remove this copy's @journal link, and otherwise create an empty @journal-in-use";

/// The state of the journal's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Found {
    Nothing,
    Obsolete,
    InUse,
    /// A log without the marker, as a backup sees through a linked `@journal`.
    Foreign,
}

impl Found {
    pub(super) async fn on(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<Self> {
        let entries = list(fs, &config.dir()).await?;
        let has = |name: &str| entries.iter().any(|entry| entry.name == name);
        Ok(if has(OBSOLETE) {
            Self::Obsolete
        } else if is_in_use(fs, &config.data_dir).await? {
            Self::InUse
        } else if has(LOG) {
            Self::Foreign
        } else {
            Self::Nothing
        })
    }
}

/// Maps `NotFound` to `None`.
pub(super) fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub(super) async fn list(fs: &dyn FileSystem, dir: &Path) -> io::Result<Vec<DirEntry>> {
    Ok(found(fs.list_dir(dir).await)?.unwrap_or_default())
}

impl Store {
    pub(super) async fn create(
        fs: &Arc<JournaledFileSystem>,
        config: &JournalConfig,
    ) -> io::Result<Self> {
        let dir = config.dir();
        create_dir_durably(&**fs, &dir).await?;
        if Found::on(&**fs, config).await? == Found::Foreign {
            return Err(io::Error::other(FOREIGN));
        }
        if fs
            .disk_space(&dir)
            .await?
            .is_some_and(|(_, free)| free < 3 * config.max_bytes)
        {
            return Err(io::Error::other(
                "its disk has less free space than three times its maximum size",
            ));
        }
        clear(&**fs, config).await?;
        let mut store = Self::open(fs, config, false).await.map_err(to_io)?;
        // With this commit, a log that ends at offset 0 has lost its files.
        store.append(vec![VERSION.into()]).await?;
        store.log.maintenance().run().await.map_err(to_io)?;
        set_flag(&**fs, &config.data_dir, MARKER, true).await?;
        set_flag(&**fs, &dir, OBSOLETE, false).await?;
        Ok(store)
    }
}

/// Durably creates or deletes an empty file.
pub(super) async fn set_flag(
    fs: &dyn FileSystem,
    dir: &Path,
    name: &str,
    is_set: bool,
) -> io::Result<()> {
    let path = dir.join(name);
    if !is_set {
        found(fs.remove_file(&path).await)?;
    } else if let Err(error) = fs.create_new(&path).await
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(error);
    }
    fs.sync_dir(dir).await
}

/// Marks the log as obsolete, then deletes it.
async fn clear(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<()> {
    let dir = config.dir();
    set_flag(fs, &dir, OBSOLETE, true).await?;
    let files = dir.join(LOG).join("0");
    for entry in list(fs, &files).await? {
        found(fs.remove_file(&files.join(entry.name)).await)?;
    }
    for empty in [files, dir.join(LOG)] {
        // A directory's removal is durable only if that of its entries is.
        found(fs.sync_dir(&empty).await)?;
        found(fs.remove_dir(&empty).await)?;
    }
    fs.sync_dir(&dir).await
}

/// Atomically deletes a log whose entries are all synced to their files.
pub(super) async fn remove(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<()> {
    fs.create_dir_all(&config.dir()).await?;
    clear(fs, config).await?;
    set_flag(fs, &config.data_dir, MARKER, false).await?;
    set_flag(fs, &config.dir(), OBSOLETE, false).await
}
