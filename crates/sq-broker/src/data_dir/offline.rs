//! Access to the data directory of a stopped broker, for offline commands.

use std::io;
use std::path::Path;

use bytes::Bytes;
use sq_sim::{FileLock, FileSystem};
use sq_util::atomic_file;

use super::identity::STAMP_LEN;
use super::{DataDirError, DirectoryIdentity, LOCK_FILE, STAMP_FILE, write_stamp};

/// A locked data directory. Unlike [`DataDir`](super::DataDir), it is not created or upgraded.
pub(crate) struct OfflineDir<'a, F> {
    fs: &'a F,
    path: &'a Path,
    stamp: DirectoryIdentity,
    found: Bytes,
    _lock: Box<dyn FileLock>,
}

impl<'a, F: FileSystem> OfflineDir<'a, F> {
    pub(crate) async fn lock(fs: &'a F, path: &'a Path) -> Result<Self, DataDirError> {
        let io = |error: io::Error| match error.kind() {
            io::ErrorKind::WouldBlock => DataDirError::Locked(path.to_owned()),
            _ => DataDirError::Io {
                path: path.to_owned(),
                error,
            },
        };
        let stamp_path = path.join(STAMP_FILE);
        let found = atomic_file::read_whole(fs, &stamp_path, STAMP_LEN + 1).await;
        let missing = || io::Error::other("not a data directory; it has no @stamp file");
        let found = found
            .and_then(|found| found.ok_or_else(missing))
            .map_err(io)?;
        let stamp = DirectoryIdentity::decode(&found).map_err(|damage| DataDirError::Stamp {
            path: stamp_path,
            damage,
        })?;
        Ok(Self {
            fs,
            path,
            stamp,
            found,
            _lock: fs.lock(&path.join(LOCK_FILE)).await.map_err(io)?,
        })
    }

    /// Raises the directory version. Call it before writing any current format.
    pub(crate) async fn upgrade(&self) -> io::Result<()> {
        write_stamp(self.fs, self.path, self.stamp, Some(&self.found)).await
    }
}
