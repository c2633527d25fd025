//! The broker's data directory.
//!
//! Segments are stored under `{topic}/{partition}/`. The broker's own names start with `@`, which a
//! topic name cannot contain.
//!
//! | Name | Content |
//! |---|---|
//! | `@lock` | Locked by the running broker |
//! | `@stamp` | Directory version, cluster id, broker id |
//! | `@epoch-{n}` | The latest leader epoch |
//! | `@offsets` | The partitions' end offset records |
//! | `@reserve` | Space released when the disk is full |
//! | `@journal`, `@journal-in-use`, `@journal-dir` | The shared journal |
//! | `@cache` | Cached writes that are not synced yet |
//! | `@raft` | The metadata log |
//! | `@raft-{revision}` | The metadata log as it was before a quorum recovery |
//! | `@revision` | How far the metadata has come |
//! | `@deletions-paused` | Metadata was lost, and an operator has yet to check the settings |
//! | `@segments` | The replicas of a cluster member |
//! | `@unverified-{id}` | The replicas may lack acknowledged records |
//! | `@import-cleanup`, `@imported` | The standalone logs were imported as replicas |
//! | `@restoring` | A restore has not finished |
//! | `@meta` | Legacy metadata, until it is migrated |
//! | `@held-{id}` | A deleted topic that can be brought back |
//! | `@deleted-{id}` | A deleted topic that is being removed |
//! | `@orphans/{n}` | A quarantined topic or partition directory |

mod cleanup;
pub mod copies;
pub mod end_offset_record;
mod epoch;
mod held;
pub mod identity;
mod import;
pub mod layout;
pub mod offline;
mod remove;
pub mod restoring;
pub(crate) mod revision;
mod stamp;
mod unlisted;
mod unverified;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

use sq_macros::boxed;
use sq_meta::FEATURE_LEVEL;
use sq_sim::{DirEntry, EntryKind, FileLock, FileSystem, create_dir_durably};
use sq_storage::journal::{JOURNAL_DIR, JournaledFileSystem};
use uuid::Uuid;

pub use identity::{DirectoryIdentity, StampDamage};

use identity::{STAMP_LEN, Version};
use sq_util::atomic_file::{self, TEMPORARY_SUFFIX};
use stamp::Stamp;

const LOCK_FILE: &str = "@lock";
pub const STAMP_FILE: &str = "@stamp";
const RESERVE_FILE: &str = "@reserve";

/// An error opening a data directory. No topic data was changed.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process uses it.
    #[error("{0} is in use by another process (its lock is held)")]
    Locked(PathBuf),
    /// The stamp is damaged or too new.
    #[error("cannot read {path}: {damage}")]
    Stamp {
        /// The file.
        path: PathBuf,
        /// The damage found.
        damage: StampDamage,
    },
    /// It belongs to another broker.
    #[error("{path} belongs to broker {found}, and this is broker {expected}")]
    OtherBroker {
        /// The directory.
        path: PathBuf,
        /// The broker id in the stamp.
        found: i32,
        /// This broker's id.
        expected: i32,
    },
    /// It has no stamp but is not empty.
    #[error(
        "{path} contains {name} but no @stamp file; use an empty directory or restore the file"
    )]
    NotOurs {
        /// The directory.
        path: PathBuf,
        /// One of its entries.
        name: String,
    },
    /// An I/O error.
    #[error("{path}: {error}")]
    Io {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        #[source]
        error: io::Error,
    },
}

/// A data directory in use. Its lock is held until this is dropped.
#[derive(Debug)]
pub struct DataDir {
    fs: Arc<JournaledFileSystem>,
    path: PathBuf,
    stamp: Arc<Stamp>,
    leader_epoch: AtomicI32,
    holds_topics: bool,
    is_new: bool,
    pauses_deletions: AtomicBool,
    _lock: Box<dyn FileLock>,
    _journal_lock: Option<Box<dyn FileLock>>,
}

impl DataDir {
    /// Locks a directory, then checks and upgrades its stamp. An empty directory is initialized with
    /// `new_cluster_id`.
    ///
    /// # Errors
    /// The directory is locked, damaged or another broker's, or has data but no stamp.
    #[boxed]
    pub async fn open(
        fs: Arc<JournaledFileSystem>,
        path: &Path,
        broker_id: i32,
        new_cluster_id: Uuid,
    ) -> Result<Self, DataDirError> {
        Self::open_at(fs, path, broker_id, (new_cluster_id, FEATURE_LEVEL), 0).await
    }

    /// Like [`open`](Self::open), with the feature level of an empty directory, and the wall clock
    /// time that keeps a restored directory from reusing leader epochs.
    #[boxed]
    pub async fn open_at(
        fs: Arc<JournaledFileSystem>,
        path: &Path,
        broker_id: i32,
        (new_cluster_id, new_level): (Uuid, u32),
        now_ms: u64,
    ) -> Result<Self, DataDirError> {
        let io = |error| DataDirError::Io {
            path: path.to_owned(),
            error,
        };
        create_dir_durably(&*fs, path).await.map_err(io)?;
        let lock = fs
            .lock(&path.join(LOCK_FILE))
            .await
            .map_err(|error| match error.kind() {
                io::ErrorKind::WouldBlock => DataDirError::Locked(path.to_owned()),
                _ => io(error),
            })?;
        let entries = layout::list_without_home(&*fs, path).await.map_err(io)?;
        let journal_lock = lock_linked_journal(&*fs, path, &entries).await?;
        let ours: Vec<&DirEntry> = entries.iter().filter(|e| counts_as_data(e)).collect();

        let stamp_path = path.join(STAMP_FILE);
        let content = atomic_file::read_whole(&*fs, &stamp_path, STAMP_LEN + 1)
            .await
            .map_err(io)?;
        let (stamp, version) = if let Some(content) = &content {
            DirectoryIdentity::decode(content).map_err(|damage| DataDirError::Stamp {
                path: stamp_path.clone(),
                damage,
            })?
        } else {
            if let Some(entry) = ours.first() {
                let name = entry.name.to_string_lossy().into_owned();
                return Err(DataDirError::NotOurs {
                    path: path.to_owned(),
                    name,
                });
            }
            let identity = DirectoryIdentity {
                cluster_id: new_cluster_id,
                broker_id,
            };
            (identity, Version::at(new_level))
        };
        if stamp.broker_id != broker_id {
            let (path, found) = (path.to_owned(), stamp.broker_id);
            return Err(DataDirError::OtherBroker {
                path,
                found,
                expected: broker_id,
            });
        }
        // A new directory has no earlier epochs, so it starts at 1.
        let now_ms = content.is_some().then_some(now_ms);
        let leader_epoch = with_reserve(&*fs, path, || epoch::raise(&*fs, path, &entries, now_ms))
            .await
            .map_err(io)?;
        let stamp = Stamp::new(&fs, path, stamp, version);
        // Also syncs the directory, and with it the epoch file's name.
        stamp.store(content.as_deref()).await.map_err(io)?;
        let mut holds_topics = entries.iter().any(is_topics);
        for link in entries
            .iter()
            .filter(|e| e.kind == EntryKind::Other && layout::is_topic(e))
        {
            holds_topics |= matches!(
                layout::is_unused(&*fs, &path.join(&link.name)).await,
                Ok(false)
            );
        }
        Ok(Self {
            fs,
            path: path.to_owned(),
            stamp,
            leader_epoch: AtomicI32::new(leader_epoch),
            is_new: content.is_none(),
            pauses_deletions: AtomicBool::new(
                entries
                    .iter()
                    .any(|e| e.name == layout::DELETIONS_PAUSED_FILE),
            ),
            holds_topics,
            _lock: lock,
            _journal_lock: journal_lock,
        })
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The cluster and broker that own the directory.
    pub fn stamp(&self) -> DirectoryIdentity {
        self.stamp.identity
    }

    /// The leader epoch for logs opened now. The next one is reserved for logs that fail to open at
    /// first.
    pub fn leader_epoch(&self) -> i32 {
        self.leader_epoch.load(Ordering::Acquire)
    }

    /// Durably raises the leader epoch, before reopening a log that may have lost unsynced records.
    ///
    /// # Errors
    /// Any I/O error. The epoch is unchanged.
    #[boxed]
    pub async fn raise_leader_epoch(&self) -> io::Result<()> {
        let entries = self.fs.list_dir(&self.path).await?;
        let raised = epoch::raise(&*self.fs, &self.path, &entries, None).await?;
        self.fs.sync_dir(&self.path).await?;
        self.leader_epoch.store(raised, Ordering::Release);
        Ok(())
    }

    /// Makes the next start use leader epochs far above `highest`, and above those of any broker
    /// that has run until now.
    #[boxed]
    pub async fn skip_leader_epochs(&self, highest: u32, now_ms: u64) -> io::Result<()> {
        epoch::skip(
            &*self.fs,
            &self.path,
            self.leader_epoch() + 1,
            highest,
            now_ms,
        )
        .await?;
        self.fs.sync_dir(&self.path).await
    }

    /// Whether names that differ only in letter case are one file, as on a Mac.
    #[boxed]
    pub async fn ignores_case(&self) -> io::Result<bool> {
        let probe = self.path.join(STAMP_FILE.to_ascii_uppercase());
        match self.fs.open_read_only(&probe).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            opened => opened.map(|_| true),
        }
    }

    /// The path of the disk reserve file.
    pub fn reserve_path(&self) -> PathBuf {
        self.path.join(RESERVE_FILE)
    }

    /// Whether topic directories existed at start-up, in which case metadata must exist too.
    pub fn holds_topics(&self) -> bool {
        self.holds_topics
    }
}

/// Runs a start-up step, releasing the reserve and retrying if the disk is full.
async fn with_reserve<T, S: Future<Output = io::Result<T>>>(
    fs: &dyn FileSystem,
    dir: &Path,
    step: impl Fn() -> S,
) -> io::Result<T> {
    let result = step().await;
    if result.as_ref().is_err_and(is_full)
        && let Ok(reserve) = fs.open(&dir.join(RESERVE_FILE)).await
    {
        reserve.set_len(0).await?;
        return step().await;
    }
    result
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Locks a linked `@journal`, which a copy of the directory would share, replay and delete.
async fn lock_linked_journal(
    fs: &dyn FileSystem,
    path: &Path,
    entries: &[DirEntry],
) -> Result<Option<Box<dyn FileLock>>, DataDirError> {
    if !entries
        .iter()
        .any(|entry| entry.name == JOURNAL_DIR && entry.kind == EntryKind::Other)
    {
        return Ok(None);
    }
    let dir = path.join(JOURNAL_DIR);
    match fs.lock(&dir.join(LOCK_FILE)).await {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(DataDirError::Locked(dir)),
        // The journal itself reports a missing or full disk.
        Err(error) if error.kind() == io::ErrorKind::NotFound || is_full(&error) => Ok(None),
        Err(error) => Err(DataDirError::Io { path: dir, error }),
        Ok(lock) => Ok(Some(lock)),
    }
}

/// Whether an entry is broker data or could collide with a topic. `lost+found` is neither.
fn counts_as_data(entry: &DirEntry) -> bool {
    let Some(name) = entry.name.to_str() else {
        return false;
    };
    let is_ours_and_empty = [
        LOCK_FILE,
        STAMP_FILE,
        RESERVE_FILE,
        JOURNAL_DIR,
        restoring::FILE,
    ]
    .contains(&name);
    if is_ours_and_empty || epoch::is_one(name) || name.ends_with(TEMPORARY_SUFFIX) {
        return false;
    }
    name.starts_with('@') || is_topics(entry)
}

/// Whether an entry could be a topic's directory.
fn is_topics(entry: &DirEntry) -> bool {
    entry.kind == EntryKind::Directory && layout::is_topic(entry)
}

#[cfg(test)]
mod tests;
