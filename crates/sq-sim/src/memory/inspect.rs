//! Test controls that crash, damage and inspect the simulated file system.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::InMemoryFileSystem;
use super::changes::Node;
use super::content::{self, Content};
use super::fate::PowerLoss;
use super::fault::{Effect, Errno, Fault};
use super::names::View;
use super::state::{File, State};
use super::trace::{Op, OpKind};

impl State {
    fn at_path(&self, path: &Path, view: View) -> io::Result<&Content> {
        match self.names.resolve(path, view)? {
            Node::File(ino) => self.file(ino),
            Node::Directory(_) => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    fn at_path_mut(&mut self, path: &Path) -> io::Result<&mut Content> {
        match self.names.resolve(path, View::Now)? {
            Node::File(ino) => self.file_mut(ino),
            Node::Directory(_) => Err(io::ErrorKind::IsADirectory.into()),
        }
    }
}

impl InMemoryFileSystem {
    /// Ignores letter case from now on, by using every name in lower case.
    #[doc(hidden)]
    pub fn ignore_case(&self) {
        self.shared.lock().names.ignores_case = true;
    }
}

/// Crashes.
impl InMemoryFileSystem {
    /// Simulates a power loss. Applies `loss` to unsynced data, invalidates handles and releases locks.
    pub fn power_loss(&self, loss: impl Into<PowerLoss>) {
        let mut state = self.shared.lock();
        state.power_loss(&loss.into());
        state.record_event(OpKind::PowerLoss);
    }

    /// Simulates a process restart. Invalidates handles and releases locks, but keeps the page cache.
    pub fn process_crash(&self) {
        let mut state = self.shared.lock();
        state.next_process();
        state.record_event(OpKind::ProcessCrash);
    }

    /// After this many operations, fails all others with [`Crashed`](super::Crashed) until
    /// [`process_crash`](Self::process_crash) or [`power_loss`](Self::power_loss).
    pub fn crash_after(&self, operations: u64) {
        let mut state = self.shared.lock();
        state.crash_in = Some(operations);
        state.dead = operations == 0;
    }

    /// Whether the process has crashed and not yet restarted.
    pub fn is_crashed(&self) -> bool {
        self.shared.lock().dead
    }

    /// Drops clean pages, which exposes data lost by a failed sync.
    pub fn evict_clean_pages(&self) {
        for file in self.shared.lock().files.values_mut() {
            file.content.evict();
        }
    }
}

/// Faults.
impl InMemoryFileSystem {
    /// Adds a fault.
    pub fn inject(&self, fault: Fault) {
        self.shared.lock().faults.add(fault);
    }

    /// The next operation of this kind fails with `errno` and does nothing.
    pub fn fail_next(&self, kind: OpKind, errno: Errno) {
        self.inject(Fault::new(Effect::Fail(errno)).on(&[kind]));
    }

    /// Removes all faults, including delays.
    pub fn clear_faults(&self) {
        self.shared.lock().faults.clear();
    }

    /// The number of faults that have triggers left.
    pub fn faults_left(&self) -> usize {
        self.shared.lock().faults.count()
    }

    /// Sets the bytes available before `StorageFull`, or `None` for no limit. Overwrites need no space;
    /// deleting and truncating free it.
    pub fn set_free_space(&self, bytes: Option<u64>) {
        self.shared.lock().free_space = bytes;
    }

    /// The remaining free space.
    pub fn free_space(&self) -> Option<u64> {
        self.shared.lock().free_space
    }

    /// Sets the limit on open handles and locks, or `None` for no limit. Listing or syncing a directory
    /// also needs a free handle.
    pub fn set_max_open_files(&self, most: Option<usize>) {
        self.shared.lock().max_open_files = most;
    }

    /// How many handles and locks are open.
    pub fn open_files(&self) -> usize {
        self.shared.lock().open_files()
    }

    /// Flips a bit (0 is the lowest) of a byte, in the cache and on the disk.
    ///
    /// # Errors
    /// `NotFound` for a missing file, or `UnexpectedEof` for an offset beyond its end.
    pub fn flip_bit(&self, path: impl AsRef<Path>, offset: u64, bit: u8) -> io::Result<()> {
        let mut state = self.shared.lock();
        let content = state.at_path_mut(path.as_ref())?;
        let mask = 1_u8 << (bit % 8);
        let at = content::at(offset);
        *content
            .cached
            .get_mut(at)
            .ok_or(io::ErrorKind::UnexpectedEof)? ^= mask;
        match content.disk.get_mut(at) {
            Some(byte) => *byte ^= mask,
            // The sync that extends the file on disk must carry the flip.
            None => content.dirty.insert(offset..offset + 1),
        }
        Ok(())
    }
}

/// Direct access that bypasses the model and does not count as an operation.
impl InMemoryFileSystem {
    /// Returns a file's cached content.
    ///
    /// # Errors
    /// `NotFound` for a missing file.
    pub fn read_file(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        Ok(self
            .shared
            .lock()
            .at_path(path.as_ref(), View::Now)?
            .cached
            .clone())
    }

    /// Returns a file's durable content.
    ///
    /// # Errors
    /// `NotFound` if the file's name is not durable.
    pub fn read_durable(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        Ok(self
            .shared
            .lock()
            .at_path(path.as_ref(), View::Durable)?
            .disk
            .clone())
    }

    /// Durably creates or replaces a file, creating its directories.
    ///
    /// # Errors
    /// `NotADirectory` or `IsADirectory` if the path leads through a file or to a directory.
    pub fn write_file(&self, path: impl AsRef<Path>, bytes: impl Into<Vec<u8>>) -> io::Result<()> {
        let path = path.as_ref();
        let mut state = self.shared.lock();
        let state = &mut *state;
        let made = state.names.durably(|names| {
            if let Some(parent) = path.parent() {
                names.create_dir_all(parent)?;
            }
            names.create_file(path)
        });
        match made {
            Ok(ino) => {
                let content = Content::durable(bytes.into());
                state.files.insert(
                    ino,
                    File {
                        content,
                        ..File::default()
                    },
                );
            }
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                *state.at_path_mut(path)? = Content::durable(bytes.into());
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Durably deletes a file. Open handles keep working.
    ///
    /// # Errors
    /// `NotFound` for a missing file.
    pub fn delete_file(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let mut state = self.shared.lock();
        let ino = state
            .names
            .durably(|names| names.remove_file(path.as_ref()))?;
        state.unlinked(ino);
        Ok(())
    }

    /// Overwrites bytes in the cache and on the disk, growing both where needed.
    ///
    /// # Errors
    /// `NotFound` for a missing file.
    pub fn overwrite(&self, path: impl AsRef<Path>, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.shared.lock();
        let content = state.at_path_mut(path.as_ref())?;
        put(&mut content.cached, offset, bytes);
        put(&mut content.disk, offset, bytes);
        Ok(())
    }

    /// Overwrites or extends the durable content only. The change shows after eviction or power loss.
    ///
    /// # Errors
    /// `NotFound` for a missing file.
    pub fn overwrite_durable(
        &self,
        path: impl AsRef<Path>,
        offset: u64,
        bytes: &[u8],
    ) -> io::Result<()> {
        let mut state = self.shared.lock();
        let content = state.at_path_mut(path.as_ref())?;
        put(&mut content.disk, offset, bytes);
        content.lost.insert(offset..offset + bytes.len() as u64);
        Ok(())
    }

    /// The paths of all files, as a process sees them, sorted.
    pub fn files(&self) -> Vec<PathBuf> {
        self.shared
            .lock()
            .names
            .files(View::Now)
            .into_keys()
            .collect()
    }

    /// The paths of all files with durable names.
    pub fn durable_files(&self) -> Vec<PathBuf> {
        self.shared
            .lock()
            .names
            .files(View::Durable)
            .into_keys()
            .collect()
    }

    /// The number of unsynced directory changes; see `EntryFate::These`.
    pub fn unsynced_names(&self) -> usize {
        self.shared.lock().names.unsynced()
    }

    /// How many bytes of a file occupy space: what was written or allocated, without holes.
    ///
    /// # Errors
    /// `NotFound` for a missing file.
    pub fn allocated_bytes(&self, path: impl AsRef<Path>) -> io::Result<u64> {
        Ok(self
            .shared
            .lock()
            .at_path(path.as_ref(), View::Now)?
            .allocated
            .count())
    }
}

fn put(target: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let (start, end) = (content::at(offset), content::at(offset) + bytes.len());
    target.resize(target.len().max(end), 0);
    if let Some(target) = target.get_mut(start..end) {
        target.copy_from_slice(bytes);
    }
}

/// The trace.
impl InMemoryFileSystem {
    /// The number of operations so far.
    pub fn operations(&self) -> u64 {
        self.shared.lock().operations
    }

    /// The operations since the trace was last taken.
    pub fn trace(&self) -> Vec<Op> {
        self.shared.lock().trace.clone()
    }

    /// Returns and clears the trace. Numbering continues.
    pub fn take_trace(&self) -> Vec<Op> {
        std::mem::take(&mut self.shared.lock().trace)
    }

    /// The trace as text, a line for each operation.
    pub fn trace_text(&self) -> String {
        self.shared
            .lock()
            .trace
            .iter()
            .fold(String::new(), |mut text, op| {
                let _ = writeln!(text, "{op}");
                text
            })
    }

    /// Every path passed to an operation, including failed ones.
    pub fn paths_touched(&self) -> BTreeSet<PathBuf> {
        self.shared
            .lock()
            .touched
            .iter()
            .map(|path: &Arc<Path>| path.to_path_buf())
            .collect()
    }

    /// Drops the trace and the touched paths, and returns the memory that the files' contents take. A long test can then
    /// tell the simulated disk's memory from the program's.
    #[doc(hidden)]
    pub fn forget_history(&self) -> usize {
        let mut state = self.shared.lock();
        state.trace = Vec::new();
        state.touched.clear();
        let contents = state.files.values().map(|file| &file.content);
        contents
            .map(|content| content.cached.capacity() + content.disk.capacity())
            .sum()
    }
}
