//! The file system wrapper, which gives each file its disk's scheduler.

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use sq_sim::{FileHandle, FileSystem};

use super::disk::Schedulers;
use super::handle::ScheduledFile;

/// Passes all I/O through until `schedulers` is set. Changes of names only touch memory, so their sync waits instead.
#[derive(Debug)]
pub(crate) struct ScheduledFileSystem {
    pub(crate) inner: Arc<dyn FileSystem>,
    pub(crate) schedulers: Arc<OnceLock<Schedulers>>,
}

impl ScheduledFileSystem {
    fn wrap(&self, path: &Path, file: Box<dyn FileHandle>) -> Box<dyn FileHandle> {
        match self.schedulers.get() {
            Some(schedulers) => Box::new(ScheduledFile::new(file, schedulers.route(path))),
            None => file,
        }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl FileSystem for ScheduledFileSystem {
    async fn create_new(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(self.wrap(path, self.inner.create_new(path).await?))
    }

    async fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(self.wrap(path, self.inner.open(path).await?))
    }

    async fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(self.wrap(path, self.inner.open_read_only(path).await?))
    }

    async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let sync = || self.inner.sync_dir(path);
        match self.schedulers.get() {
            Some(schedulers) => schedulers.route(path).sync(0, sync).await,
            None => sync().await,
        }
    }

    sq_sim::forward! { inner:
        rename, remove_file, remove_dir, list_dir, create_dir_all, restrict_dir, lock,
        path_info, disk_space, shared_memory
    }
}
