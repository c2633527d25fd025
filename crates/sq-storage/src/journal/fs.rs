//! The file system wrapper: tracks segment files, and releases them before their names change.
//!
//! Rules:
//! - Reach segment files only through the broker's file system. Their newest bytes may be in the journal, which must
//!   release a file before anything else changes it.
//!   Checked by `replay_skips_released_files` and `crash_at_every_step_of_a_journaled_switch`.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use parking_lot::Mutex;
use sq_sim::{Clock, FileHandle, FileSystem};
use tokio::sync::OwnedSemaphorePermit;

use super::file::{File, FileTable, Name, NewName};
use super::handle::Handle;
use super::service::Service;
use crate::scheduler::{ScheduledFileSystem, Schedulers};
use crate::topic::TopicName;
use crate::wal::{RecoveryVisitor, WalConfig, WalWriter};

/// The journal of one data directory. It passes all I/O through until it is
/// [started](JournaledFileSystem::start).
#[derive(Clone, Debug, Default)]
pub struct Journal(pub(super) Arc<Shared>);

#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) files: Mutex<FileTable>,
    pub(super) service: OnceLock<Arc<Service>>,
    pub(super) schedulers: Arc<OnceLock<Schedulers>>,
    /// Keeps the files of [`inspect`](super::inspect) alive.
    pub(super) inspected: Mutex<Vec<Arc<File>>>,
}

impl Journal {
    /// Wraps a file system. All access to the logs must go through wrappers of the same journal, and
    /// spell the data directory alike.
    pub fn wrap(&self, inner: Arc<dyn FileSystem>) -> JournaledFileSystem {
        let schedulers = Arc::clone(&self.0.schedulers);
        JournaledFileSystem {
            journal: self.clone(),
            inner: Arc::new(ScheduledFileSystem { inner, schedulers }),
        }
    }

    pub(super) fn service(&self) -> Option<&Arc<Service>> {
        self.0.service.get()
    }

    fn entry_name(&self, path: &Path) -> Option<Arc<str>> {
        self.service()?.config.entry_name(path)
    }

    /// Successors are tracked too, because their handles stay open when they become segments.
    pub(super) fn track(&self, path: &Path) -> Option<Arc<File>> {
        let extension = path.extension()?;
        (extension == "wal" || extension == "prepared")
            .then(|| self.0.files.lock().get_or_add(path, self.entry_name(path)))
    }

    /// See [`Service::release_turn`]. A file without a lease needs none.
    pub(super) async fn release_turn(&self, file: &File) -> Option<OwnedSemaphorePermit> {
        let service = self.service().filter(|_| file.is_leased())?;
        service.release_turn().await
    }

    /// Releases the files at or under `path` and keeps them out of the journal.
    async fn detach(&self, path: &Path) -> io::Result<Vec<(PathBuf, Arc<File>)>> {
        self.detach_unless(path, false).await
    }

    /// The cache knows a successor by both of its names, so it may keep one that `gets_its_name`.
    async fn detach_unless(
        &self,
        path: &Path,
        gets_its_name: bool,
    ) -> io::Result<Vec<(PathBuf, Arc<File>)>> {
        let files = self.0.files.lock().under(path);
        let mut releases = Vec::new();
        for (_, file) in &files {
            let may_stay = || gets_its_name && file.with_lease(|l| l.is_cached) != Some(false);
            let turn = if may_stay() {
                None
            } else {
                self.release_turn(file).await
            };
            let gate = file.enter().await;
            {
                let state = &mut *file.state.lock();
                state.name = Name::Unusable;
                if let Some(cached) = state.cached.as_mut().filter(|_| !gets_its_name) {
                    cached.interval = None;
                }
            }
            if let Some(service) = self.service().filter(|_| !may_stay() && file.is_leased()) {
                releases.push(service.release(file, gate, turn));
            }
        }
        for release in releases {
            release.await?;
        }
        Ok(files)
    }
}

/// [`WalWriter::open_as`], boxed so that recovery compiles once, in this crate.
#[doc(hidden)]
pub fn open_wal(
    fs: Arc<JournaledFileSystem>,
    config: WalConfig,
    names: (TopicName, Option<TopicName>),
    partition: u32,
    clock: Arc<dyn Clock>,
    visitor: Option<&mut dyn RecoveryVisitor>,
) -> Pin<Box<dyn Future<Output = crate::Result<WalWriter<JournaledFileSystem>>> + Send + '_>> {
    Box::pin(WalWriter::open_as(
        fs, config, names, partition, clock, visitor,
    ))
}

/// Passes all I/O through, for code that takes the broker's file system type and has no journal.
#[doc(hidden)]
pub fn unjournaled(inner: Arc<dyn FileSystem>) -> Arc<JournaledFileSystem> {
    Arc::new(Journal::default().wrap(inner))
}

/// A file system whose small appends to segment files may go through a [`Journal`].
#[derive(Clone, Debug)]
pub struct JournaledFileSystem {
    pub(super) journal: Journal,
    pub(super) inner: Arc<dyn FileSystem>,
}

impl JournaledFileSystem {
    /// Schedules the I/O of the files that any wrapper of this journal opens from now on. Later calls do nothing.
    #[doc(hidden)]
    pub fn schedule(&self, schedulers: Schedulers) {
        let _ = self.journal.0.schedulers.set(schedulers);
    }

    /// See [`schedule`](Self::schedule).
    #[doc(hidden)]
    pub fn schedulers(&self) -> Option<&Schedulers> {
        self.journal.0.schedulers.get()
    }

    async fn open_tracked(&self, path: &Path, writable: bool) -> io::Result<Box<dyn FileHandle>> {
        loop {
            let file = self.journal.track(path);
            let inner = if writable {
                self.inner.open(path).await?
            } else {
                self.inner.open_read_only(path).await?
            };
            let Some(file) = file else { return Ok(inner) };
            // A rename may have put another file here meanwhile.
            let current = self.journal.0.files.lock().get(path);
            if current.is_none_or(|current| current.id == file.id) {
                return Ok(Box::new(Handle::new(&self.journal, file, inner)));
            }
        }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl FileSystem for JournaledFileSystem {
    async fn create_new(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        let Some(file) = self.journal.track(path) else {
            return self.inner.create_new(path).await;
        };
        // A leased file of this name may have been deleted by another process.
        self.journal.detach(path).await?;
        let inner = self.inner.create_new(path).await?;
        {
            // With a known end, zero-filling does not push the first append out of the journal.
            let mut state = file.state.lock();
            (state.allocated, state.end) = (0, Some(0));
        }
        let name = self.journal.entry_name(path);
        self.journal.0.files.lock().add_name(path, &file, name);
        Ok(Box::new(Handle::new(&self.journal, file, inner)))
    }

    async fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        self.open_tracked(path, true).await
    }

    async fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        self.open_tracked(path, false).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let table = &self.journal.0.files;
        let file = self.journal.track(from);
        let is = |path: &Path, kind| path.extension().is_some_and(|found| found == kind);
        let gets_its_name = is(from, "prepared") && is(to, "wal");
        let moved = self.journal.detach_unless(from, gets_its_name).await?;
        self.journal.detach(to).await?;
        // Until the outcome is known, the file may be opened under either name.
        if let Some(file) = &file {
            table.lock().insert(to, file);
        }
        self.inner.rename(from, to).await?;
        let mut table = table.lock();
        for (path, file) in moved {
            table.remove(&path, &file);
        }
        if let Some(file) = &file {
            table.insert(to, file);
            table.add_name(to, file, self.journal.entry_name(to));
        }
        Ok(())
    }

    async fn remove_file(&self, path: &Path) -> io::Result<()> {
        let removed = self.journal.detach(path).await?;
        self.inner.remove_file(path).await?;
        for (path, file) in removed {
            self.journal.0.files.lock().remove(&path, &file);
        }
        Ok(())
    }

    async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let names = self.journal.0.files.lock().take_new_names(path);
        self.inner.sync_dir(path).await?;
        names.into_iter().for_each(NewName::mark_durable);
        Ok(())
    }

    sq_sim::forward! { inner:
        remove_dir, list_dir, create_dir_all, restrict_dir, lock, path_info, disk_space, shared_memory
    }
}
