//! Access to the data directory of a stopped broker, for offline commands.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use sq_macros::boxed;
use sq_sim::FileSystem;
use sq_storage::journal::JournaledFileSystem;
use sq_util::atomic_file;

use super::identity::STAMP_LEN;
use super::layout::{self, ACCEPT_LOSS_FILE, DELETIONS_PAUSED_FILE, META_LOG_DIR};
use super::stamp::Stamp;
use super::{DataDir, DataDirError, DirectoryIdentity, LOCK_FILE, STAMP_FILE};

/// A locked data directory. Unlike an opened [`DataDir`], it is not created or upgraded.
pub struct OfflineDir {
    /// Has no leader epoch, and must not open logs.
    dir: DataDir,
    found: Bytes,
}

impl OfflineDir {
    #[boxed]
    pub async fn lock(fs: Arc<JournaledFileSystem>, path: &Path) -> Result<Self, DataDirError> {
        let io = |error: io::Error| match error.kind() {
            io::ErrorKind::WouldBlock => DataDirError::Locked(path.to_owned()),
            _ => DataDirError::Io {
                path: path.to_owned(),
                error,
            },
        };
        let stamp_path = path.join(STAMP_FILE);
        let found = atomic_file::read_whole(&*fs, &stamp_path, STAMP_LEN + 1).await;
        let missing = || {
            io::Error::new(
                io::ErrorKind::NotFound,
                "not a data directory; it has no @stamp file",
            )
        };
        let found = found
            .and_then(|found| found.ok_or_else(missing))
            .map_err(io)?;
        let (identity, version) =
            DirectoryIdentity::decode(&found).map_err(|damage| DataDirError::Stamp {
                path: stamp_path,
                damage,
            })?;
        let stamp = Stamp::new(&fs, path, identity, version);
        let dir = DataDir {
            _lock: fs.lock(&path.join(LOCK_FILE)).await.map_err(io)?,
            _journal_lock: None,
            fs,
            path: path.to_owned(),
            stamp,
            leader_epoch: 0.into(),
            holds_topics: false,
            is_new: false,
            pauses_deletions: false.into(),
        };
        Ok(Self { dir, found })
    }

    /// The feature level that a start would give the directory.
    pub fn level(&self) -> u32 {
        self.dir.level().level()
    }

    /// Whether metadata at `revision` is older than the other files, or its loss was accepted.
    #[boxed]
    pub async fn is_outdated(&self, revision: u64) -> io::Result<bool> {
        let marks = self.dir.revision_marks();
        Ok(marks.is_loss_accepted().await? || revision < marks.required().await?)
    }

    /// Makes the next start treat the metadata as outdated, whatever its revision is by then.
    #[boxed]
    pub async fn accept_loss(&self) -> io::Result<()> {
        let log_dir = self.dir.path.join(META_LOG_DIR);
        layout::create_marker(&*self.dir.fs, &log_dir, ACCEPT_LOSS_FILE).await
    }

    /// Pauses retention and compaction until the operator deletes the marker.
    #[boxed]
    pub async fn pause_deletions(&self) -> io::Result<()> {
        layout::create_marker(&*self.dir.fs, &self.dir.path, DELETIONS_PAUSED_FILE).await
    }

    /// Raises the directory version as a start does. Call it before writing any current format.
    #[boxed]
    pub async fn upgrade(&self) -> io::Result<()> {
        self.dir.stamp.store(Some(&self.found)).await
    }
}
