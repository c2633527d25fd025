//! The directory a broker keeps everything in.
//!
//! A topic's segments are under `{topic}/{partition}/`. The broker's own names all begin with `@`,
//! which no topic's name can hold:
//!
//! | name | what it is |
//! |---|---|
//! | `@lock` | locked by the process that uses the directory |
//! | `@stamp` | format version, cluster id, broker id |
//! | `@epoch-{n}` | the last epoch in which a log may have been written; holds nothing |
//! | `@reserve` | room for what must still work when the disk is full; holds nothing |
//! | `@raft` | the log of the metadata: topics, their segments, producer-id blocks |
//! | `@meta` | the metadata of an earlier version, until it is taken over |
//! | `@deleted-{id}` | what is left of a deleted topic, removed in the background |
//! | `@orphans/{n}/{topic}` | a directory that belonged to no topic, moved out of the way, kept |
//! | `@orphans/{n}/{topic}/{partition}` | one that belonged to no partition of its topic, the same |

mod cleanup;
mod epoch;
mod identity;
pub(crate) mod layout;
pub(crate) mod offset_checkpoint;
mod remove;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use sq_sim::{DirEntry, EntryKind, FileLock, FileSystem, create_dir_durably};
use uuid::Uuid;

pub use identity::{DirectoryIdentity, DirectoryIdentity as Stamp, StampDamage};

use crate::util::atomic_file::{self, TEMPORARY_SUFFIX};
use identity::STAMP_LEN;

const LOCK_FILE: &str = "@lock";
const STAMP_FILE: &str = "@stamp";
const RESERVE_FILE: &str = "@reserve";

/// Why a data directory is not used. Nothing in it was changed, but for its epoch and reserve perhaps.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process uses it.
    #[error("{0} is in use by another process (its lock is held)")]
    Locked(PathBuf),
    /// Its stamp cannot be trusted.
    #[error("{path} is not a stamp this version can read: {damage}")]
    Stamp {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        damage: StampDamage,
    },
    /// It is another broker's.
    #[error("{path} belongs to broker {found}, and this is broker {expected}")]
    OtherBroker {
        /// The directory.
        path: PathBuf,
        /// Whose it is.
        found: i32,
        /// Who we are.
        expected: i32,
    },
    /// It has no stamp, yet there is something in it that could be a topic, or a broker's.
    #[error("{path} has no stamp, yet it holds {name}: it is not an empty directory to begin in")]
    NotOurs {
        /// The directory.
        path: PathBuf,
        /// An entry that stands in the way.
        name: String,
    },
    /// The file system's error.
    #[error("{path}: {error}")]
    Io {
        /// The directory.
        path: PathBuf,
        /// The error.
        #[source]
        error: io::Error,
    },
}

/// A data directory in use. Its lock is held until this is dropped.
#[derive(Debug)]
pub struct DataDir<F: FileSystem> {
    fs: Arc<F>,
    path: PathBuf,
    stamp: DirectoryIdentity,
    leader_epoch: AtomicI32,
    holds_topics: bool,
    _lock: Box<dyn FileLock>,
}

impl<F: FileSystem> DataDir<F> {
    /// Takes a directory: locks it, and checks its stamp, or stamps it if it is empty.
    ///
    /// `new_cluster_id` is used for a new directory only.
    ///
    /// # Errors
    /// It is in use, another broker's, damaged, or not empty and not stamped.
    pub async fn open(
        fs: Arc<F>,
        path: &Path,
        broker_id: i32,
        new_cluster_id: Uuid,
    ) -> Result<Self, DataDirError> {
        Self::open_at(fs, path, broker_id, new_cluster_id, 0).await
    }

    /// Like [`open`](Self::open), with the wall clock time that keeps a restored directory from
    /// reusing leader epochs.
    pub(crate) async fn open_at(
        fs: Arc<F>,
        path: &Path,
        broker_id: i32,
        new_cluster_id: Uuid,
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
        let entries = fs.list_dir(path).await.map_err(io)?;
        let ours: Vec<&DirEntry> = entries.iter().filter(|e| counts_as_data(e)).collect();

        let stamp_path = path.join(STAMP_FILE);
        let content = atomic_file::read_whole(&*fs, &stamp_path, STAMP_LEN + 1)
            .await
            .map_err(io)?;
        let stamp = if let Some(content) = &content {
            Stamp::decode(content).map_err(|damage| DataDirError::Stamp {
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
            DirectoryIdentity {
                cluster_id: new_cluster_id,
                broker_id,
            }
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
        // Also syncs the directory, and with it the epoch file's name.
        write_stamp(&*fs, path, stamp, content.as_deref())
            .await
            .map_err(io)?;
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
            holds_topics,
            _lock: lock,
        })
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whose it is.
    pub fn stamp(&self) -> DirectoryIdentity {
        self.stamp
    }

    /// The epoch of the leader of logs that are opened now, above those of all that was opened before this start. The
    /// next one is for those of them that can't be opened at first.
    pub fn leader_epoch(&self) -> i32 {
        self.leader_epoch.load(Ordering::Acquire)
    }

    /// Raises it, durably, for a log that is opened again and may have lost what was read of it.
    ///
    /// # Errors
    /// The file system's own; it is as it was.
    pub async fn raise_leader_epoch(&self) -> io::Result<()> {
        let entries = self.fs.list_dir(&self.path).await?;
        let raised = epoch::raise(&*self.fs, &self.path, &entries, None).await?;
        self.fs.sync_dir(&self.path).await?;
        self.leader_epoch.store(raised, Ordering::Release);
        Ok(())
    }

    /// Where room is kept for what must work on a full disk.
    pub fn reserve_path(&self) -> PathBuf {
        self.path.join(RESERVE_FILE)
    }

    /// Whether there was a directory in it that could be a topic's: then there has to be metadata, too.
    pub fn holds_topics(&self) -> bool {
        self.holds_topics
    }
}

/// Makes the stamp durable in the current version. After that, older releases refuse the directory.
async fn write_stamp<F: FileSystem>(
    fs: &F,
    dir: &Path,
    stamp: DirectoryIdentity,
    found: Option<&[u8]>,
) -> io::Result<()> {
    let (path, content) = (dir.join(STAMP_FILE), stamp.encode());
    if found != Some(&content[..]) {
        let replace = || async { Ok(atomic_file::replace(fs, &path, content.clone()).await?) };
        match with_reserve(fs, dir, replace).await {
            // Overwriting needs no space, and the stamp lies within one sector.
            Err(error) if found.is_some() && is_full(&error) => {}
            replaced => return replaced,
        }
    }
    atomic_file::make_durable(fs, &path, &content).await
}

/// Runs a start-up step, releasing the reserve and retrying if the disk is full.
async fn with_reserve<F: FileSystem, T, S: Future<Output = io::Result<T>>>(
    fs: &F,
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

/// Whether an entry shows that the directory was used: by us, or by something that our topics would
/// collide with. A `lost+found` does not.
fn counts_as_data(entry: &DirEntry) -> bool {
    let Some(name) = entry.name.to_str() else {
        return false;
    };
    let is_ours_and_empty = [LOCK_FILE, STAMP_FILE, RESERVE_FILE].contains(&name);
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
