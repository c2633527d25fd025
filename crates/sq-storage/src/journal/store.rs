//! The journal's files.
//!
//! | Name | Content |
//! |---|---|
//! | `@journal/log/0/` | An ordinary log with one frame per commit |
//! | `@journal/done/` | A log that is no longer needed, until it is deleted |
//! | `@journal-in-use` | Proves that a log existed, if `@journal` goes missing |

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use sq_sim::{DirEntry, FileSystem};

use super::config::JournalConfig;
use super::format::VERSION;
use super::fs::JournaledFileSystem;
use crate::error::Error;
use crate::topic::TopicName;
use crate::wal::{Batch, MaintenanceMode, Spares, TailCache, WalConfig, WalWriter};

pub(super) const LOG: &str = "log";
const DONE: &str = "done";
const MARKER: &str = "@journal-in-use";

#[derive(Debug)]
pub(super) struct Store {
    pub(super) log: WalWriter<JournaledFileSystem>,
    /// The cost of the entries written, or failed, since the log's start offset.
    pub(super) charged_bytes: u64,
}

pub(super) fn to_io(error: Error) -> io::Error {
    let kind = if error.is_out_of_space() {
        io::ErrorKind::StorageFull
    } else {
        io::ErrorKind::Other
    };
    io::Error::new(kind, error)
}

/// Whether the data directory's journal may hold records: its owner is running, or has crashed.
///
/// # Errors
/// An I/O error.
pub async fn is_in_use(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<bool> {
    Ok(found(fs.open_read_only(&data_dir.join(MARKER)).await)?.is_some())
}

fn marker(config: &JournalConfig) -> PathBuf {
    config.data_dir.join(MARKER)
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
    pub(super) async fn open(
        fs: &Arc<JournaledFileSystem>,
        config: &JournalConfig,
        accepts_loss: bool,
    ) -> Result<Self, Error> {
        let wal = WalConfig {
            max_segment_bytes: config.max_bytes / 8,
            tail_cache: TailCache::off(),
            segment_ids: config.segment_ids.clone(),
            maintenance: MaintenanceMode::Handed,
            recovery_point_bytes: 0,
            spares: Spares::new(config.max_bytes + config.max_bytes / 4),
            serve_around_missing: accepts_loss,
            ..WalConfig::new(config.dir())
        };
        let name = TopicName::new(LOG)
            .map_err(|error| Error::io("open", config.dir())(io::Error::other(error)))?;
        let log =
            WalWriter::with_clock(Arc::clone(fs), wal, name, 0, Arc::clone(&config.clock)).await?;
        Ok(Self {
            log,
            charged_bytes: 0,
        })
    }

    pub(super) async fn create(
        fs: &Arc<JournaledFileSystem>,
        config: &JournalConfig,
    ) -> io::Result<Self> {
        let mut store = Self::open(fs, config, false).await.map_err(to_io)?;
        // With this commit, a log that ends at offset 0 has lost its files.
        store.append(VERSION.into(), config).await?;
        store.log.maintenance().run().await.map_err(to_io)?;
        match fs.create_new(&marker(config)).await {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => fs.sync_dir(&config.data_dir).await?,
        }
        Ok(store)
    }

    /// Commits one frame. Retries once, because a failure makes every waiting log roll.
    pub(super) async fn append(
        &mut self,
        payload: Bytes,
        config: &JournalConfig,
    ) -> io::Result<()> {
        let batch = [Batch {
            payload: vec![payload],
            record_count: 1,
            max_timestamp_ms: -1,
            leader_epoch: 0,
        }];
        self.log.take_closed();
        self.log.allow_writes();
        if let Err(error) = self.log.append_batches(&batch).await {
            if let Some(reserve) = config.reserve.as_ref().filter(|_| error.is_out_of_space()) {
                reserve.give_back().await;
            }
            self.log.append_batches(&batch).await.map_err(to_io)?;
            tracing::warn!(%error, "a journal write failed and succeeded on retry");
        }
        Ok(())
    }

    pub(super) fn needs_successor(&self) -> bool {
        let soft_mark = self.log.config().max_segment_bytes / 4;
        self.log.armed().is_none()
            && self
                .log
                .active_segment()
                .is_some_and(|active| active.bytes > soft_mark)
    }
}

/// Atomically retires a log whose entries are all synced to their files, then deletes it.
pub(super) async fn remove(fs: &dyn FileSystem, config: &JournalConfig) -> io::Result<()> {
    let dir = config.dir();
    delete_retired(fs, &dir).await?;
    found(fs.remove_file(&marker(config)).await)?;
    fs.sync_dir(&config.data_dir).await?;
    found(fs.rename(&dir.join(LOG), &dir.join(DONE)).await)?;
    delete_retired(fs, &dir).await
}

pub(super) async fn delete_retired(fs: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    let (done, files) = (dir.join(DONE), dir.join(DONE).join("0"));
    if found(fs.list_dir(&done).await)?.is_none() {
        return Ok(());
    }
    // Otherwise a power loss could bring the log back, to be replayed over newer data.
    fs.sync_dir(dir).await?;
    for entry in list(fs, &files).await? {
        found(fs.remove_file(&files.join(entry.name)).await)?;
    }
    found(fs.remove_dir(&files).await)?;
    fs.remove_dir(&done).await
}
