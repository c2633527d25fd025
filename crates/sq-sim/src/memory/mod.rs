//! An in-memory file system with fault injection.

mod changes;
mod content;
mod device;
mod failed_sync;
mod fate;
mod fault;
mod handle;
mod inspect;
mod names;
mod power_loss;
mod ranges;
mod state;
mod stop;
mod trace;
mod transfer;

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};

pub use self::device::DiskLimits;
pub use self::fate::{ContentFate, EntryFate, FileFate, Keep, LengthFate, PowerLoss, SectorFate};
pub use self::fault::{Effect, Errno, Fault, PathPattern, SyncFailure};
pub use self::state::Crashed;
pub use self::stop::Stop;
pub use self::trace::{Op, OpKind, Outcome};

use self::changes::Node;
use self::device::{Access, Device};
use self::handle::{MemoryFile, MemoryLock};
use self::state::{Request, State};
use crate::clock::Clock;
use crate::error::name_path;
use crate::fs::{DirEntry, EntryKind, FileHandle, FileLock, FileSystem};
use crate::step::yield_once;

/// A simulated disk and page cache. Clones share them.
///
/// Every operation yields before and after its effect. The same seed and calls give the same trace.
#[derive(Clone)]
pub struct InMemoryFileSystem {
    shared: Arc<Shared>,
    /// The process generation that this view is bound to, if any.
    process: Option<u64>,
}

// Its `parking_lot` locks lack these traits.
impl UnwindSafe for InMemoryFileSystem {}
impl RefUnwindSafe for InMemoryFileSystem {}

struct Shared {
    state: Mutex<State>,
    /// `None` for a disk without limits.
    device: Mutex<Option<Device>>,
    clock: Option<Arc<dyn Clock>>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InMemoryFileSystem")
    }
}

impl fmt::Debug for InMemoryFileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.shared.lock();
        f.debug_struct("InMemoryFileSystem")
            .field("files", &state.files.len())
            .field("operations", &state.operations)
            .finish_non_exhaustive()
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Performs an operation. The caller passes the returned delay to `finish`.
    async fn start<T>(
        &self,
        request: &Request,
        generation: u64,
        effect: impl FnOnce(&mut State, Option<Effect>) -> io::Result<T> + Send,
    ) -> (io::Result<T>, Duration) {
        yield_once().await;
        let (result, delay) = self.lock().perform(request, generation, effect);
        (
            result.map_err(|e| name_path(request.kind.verb(), &request.path, e)),
            delay,
        )
    }

    /// The delay follows the effect, so a sync covers only writes made before it was called.
    async fn finish(&self, delay: Duration) {
        if let Some(clock) = &self.clock
            && !delay.is_zero()
        {
            clock.sleep(delay).await;
        }
        yield_once().await;
    }

    async fn run<T>(
        &self,
        request: Request,
        generation: u64,
        effect: impl FnOnce(&mut State, Option<Effect>) -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let (result, delay) = self.start(&request, generation, effect).await;
        self.finish(delay).await;
        result
    }
}

impl InMemoryFileSystem {
    /// Creates an empty disk that ignores delays.
    pub fn new(seed: u64) -> Self {
        Self::with(seed, None)
    }

    /// Creates an empty disk that sleeps on `clock` for delays.
    pub fn with_clock(seed: u64, clock: Arc<dyn Clock>) -> Self {
        Self::with(seed, Some(clock))
    }

    fn with(seed: u64, clock: Option<Arc<dyn Clock>>) -> Self {
        let state = Mutex::new(State::new(seed));
        Self {
            shared: Arc::new(Shared {
                state,
                device: Mutex::default(),
                clock,
            }),
            process: None,
        }
    }

    /// Returns a view that fails permanently once the current process crashes.
    ///
    /// Pass it to the code under test, so that a task that outlives a crash cannot touch the next
    /// process's files.
    #[must_use]
    pub fn for_this_process(&self) -> Self {
        Self {
            shared: self.shared.clone(),
            process: Some(self.generation()),
        }
    }

    fn generation(&self) -> u64 {
        self.process
            .unwrap_or_else(|| self.shared.lock().generation)
    }

    /// Runs an operation as the current process.
    async fn run<T>(
        &self,
        request: Request,
        effect: impl FnOnce(&mut State) -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let generation = self.generation();
        self.shared
            .run(request, generation, |state, _| effect(state))
            .await
    }

    async fn run_open(
        &self,
        kind: OpKind,
        path: &Path,
        writable: bool,
        effect: impl FnOnce(&mut State) -> io::Result<changes::Ino> + Send,
    ) -> io::Result<Box<dyn FileHandle>> {
        let request = Request::on(kind, path);
        let generation = self.generation();
        let (opened, delay) = self
            .shared
            .start(&request, generation, |state, _| effect(state))
            .await;
        // Create the handle before the next yield, so that cancellation there closes it.
        let file =
            opened.map(|ino| MemoryFile::new(self.shared.clone(), ino, generation, path, writable));
        self.shared.finish(delay).await;
        Ok(Box::new(file?))
    }
}

#[async_trait]
impl FileSystem for InMemoryFileSystem {
    async fn create_new(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        self.run_open(OpKind::CreateNew, path, true, |state| state.create(path))
            .await
    }

    async fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        self.run_open(OpKind::Open, path, true, |state| state.open(path))
            .await
    }

    async fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        self.run_open(OpKind::OpenReadOnly, path, false, |state| state.open(path))
            .await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let request = Request {
            to: Some(to.into()),
            ..Request::on(OpKind::Rename, from)
        };
        self.run(request, |state| {
            if let Some(replaced) = state.names.rename(from, to)? {
                state.unlinked(replaced);
            }
            Ok(())
        })
        .await
    }

    async fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.run(Request::on(OpKind::RemoveFile, path), |state| {
            let ino = state.names.remove_file(path)?;
            state.unlinked(ino);
            Ok(())
        })
        .await
    }

    async fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.run(Request::on(OpKind::RemoveDir, path), |state| {
            state.names.remove_dir(path)
        })
        .await
    }

    async fn list_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.run(Request::on(OpKind::ListDir, path), |state| {
            state.check_open_files()?;
            let entries = state.names.list(path)?;
            let entry = |(name, node)| match node {
                Node::Directory(_) => DirEntry {
                    name,
                    kind: EntryKind::Directory,
                    len: 0,
                },
                Node::File(ino) => {
                    let len = state.file(ino).map_or(0, content::Content::len);
                    DirEntry {
                        name,
                        kind: EntryKind::File,
                        len,
                    }
                }
            };
            Ok(entries.into_iter().map(entry).collect())
        })
        .await
    }

    async fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let request = Request::on(OpKind::CreateDirAll, path);
        self.run(request, |state| state.names.create_dir_all(path))
            .await
    }

    async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let request = Request::on(OpKind::SyncDir, path);
        let effect =
            |state: &mut State, fault: Option<Effect>| state.sync_dir(path, fault.as_ref());
        self.shared.run(request, self.generation(), effect).await?;
        self.shared.charge(Access::SyncDir).await;
        Ok(())
    }

    /// Known only with a limit on the free space. It counts as no operation, and no fault hits it.
    async fn disk_space(&self, _path: &Path) -> io::Result<Option<(u64, u64)>> {
        let state = self.shared.lock();
        let with_total = |free: u64| (free.saturating_add(state.used_space()), free);
        Ok(state.free_space.map(with_total))
    }

    fn shared_memory(&self) -> Option<&'static Path> {
        Some(Path::new(names::SHARED_MEMORY))
    }

    async fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>> {
        let request = Request::on(OpKind::Lock, path);
        let generation = self.generation();
        let (taken, delay) = self
            .shared
            .start(&request, generation, |state, _| state.lock(path))
            .await;
        let lock = taken.map(|ino| MemoryLock::new(self.shared.clone(), ino, generation));
        self.shared.finish(delay).await;
        Ok(Box::new(lock?))
    }
}
