//! Async, positional file system traits with explicit durability.

use std::any::Any;
use std::ffi::OsString;
use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::Path;

use async_trait::async_trait;
use bytes::Bytes;

/// The type of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EntryKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// Anything else: a link, a socket, a device.
    Other,
}

/// One entry of a directory, as [`FileSystem::list_dir`] gives it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirEntry {
    /// The entry's name, without its directory.
    pub name: OsString,
    /// The type of a directory entry.
    pub kind: EntryKind,
    /// A file's length in bytes; 0 for anything else.
    pub len: u64,
}

/// The links and identity of a path, from [`FileSystem::path_info`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PathInfo {
    /// Whether the path is a symbolic link.
    pub is_symlink: bool,
    /// Whether the data has another name: the path is a symbolic link, or a file with several hard links.
    pub is_shared: bool,
    /// An identifier that survives renames and differs in a copy, if the file system has one.
    pub id: Option<u128>,
    /// The device that holds it, if the file system has devices.
    #[doc(hidden)]
    pub device: Option<u64>,
}

/// The step at which [`FileHandle::write_and_sync_at`] failed. Each leaves the file in a different state.
#[derive(Debug)]
pub enum DurableWriteError {
    /// The write failed or was cut short: a prefix of the data may be in the file.
    Write(io::Error),
    /// The write succeeded but the sync failed. The disk's content is unknown, and a later successful sync proves
    /// nothing, because the kernel may have marked the pages clean.
    Sync(io::Error),
}

impl DurableWriteError {
    /// The error of the operating system.
    pub fn io(&self) -> &io::Error {
        match self {
            Self::Write(e) | Self::Sync(e) => e,
        }
    }
}

impl std::fmt::Display for DurableWriteError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Write(e) => write!(f, "write failed: {e}"),
            Self::Sync(e) => write!(f, "sync failed: {e}"),
        }
    }
}

/// For callers that treat both failures alike.
impl From<DurableWriteError> for io::Error {
    fn from(error: DurableWriteError) -> Self {
        match error {
            DurableWriteError::Write(e) | DurableWriteError::Sync(e) => e,
        }
    }
}

impl std::error::Error for DurableWriteError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(self.io())
    }
}

/// Files and directories.
///
/// Nothing is durable until it is synced: a file's bytes by [`FileHandle::sync_data`] or
/// [`FileHandle::sync_all`], a name (created, renamed, removed) by [`FileSystem::sync_dir`] of the
/// directory that holds it. Dropping a handle makes nothing durable.
///
/// Errors keep the operating system's kind: `NotFound`, `AlreadyExists`, `StorageFull`, `WouldBlock` (a held lock), and
/// so on.
#[async_trait]
pub trait FileSystem: Debug + Send + Sync + 'static {
    /// Creates a file and opens it for reading and writing; `AlreadyExists` if the name is taken.
    async fn create_new(&self, path: &Path) -> io::Result<Box<dyn FileHandle>>;

    /// Opens an existing file for reading and writing.
    async fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>>;

    /// Opens an existing file for reading; writes through the handle fail.
    async fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn FileHandle>>;

    /// Renames a file or directory, replacing a file that has the new name.
    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Unlinks a file. Handles that are open on it keep working.
    async fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory.
    async fn remove_dir(&self, path: &Path) -> io::Result<()>;

    /// The entries of a directory, sorted by name.
    async fn list_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>>;

    /// Creates a directory and its missing parents; one that exists is fine.
    async fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable (`fsync` of the directory).
    async fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Takes an exclusive lock on a file, creating it if missing; `WouldBlock` if it is held.
    ///
    /// The lock is released when the guard is dropped, and when the process dies.
    async fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>>;

    /// Leaves a directory accessible to its owner alone. Its parent must exist; a missing directory is created
    /// that way. The default does nothing, for file systems that have no permissions.
    async fn restrict_dir(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Ok(())
    }

    /// Describes a path without following a final symbolic link. The default reports no links and no id.
    async fn path_info(&self, path: &Path) -> io::Result<PathInfo> {
        let _ = path;
        Ok(PathInfo::default())
    }

    /// Returns the total and the available bytes of the volume that holds `path`, if known.
    async fn disk_space(&self, path: &Path) -> io::Result<Option<(u64, u64)>> {
        let _ = path;
        Ok(None)
    }

    /// A directory in the machine's memory. Its files outlast a process, but never a restart of the machine.
    #[doc(hidden)]
    fn shared_memory(&self) -> Option<&'static Path> {
        None
    }
}

/// An exclusive lock on a file, held until dropped. See [`FileSystem::lock`].
pub trait FileLock: Debug + Send + Sync {}

/// A range of a file that is read ahead. See [`FileHandle::read_ahead`].
#[async_trait]
pub trait ReadAhead: Debug + Send {
    /// Returns the next chunk. The last one may be short; after it, or after an error, chunks are empty.
    async fn next(&mut self) -> io::Result<Bytes>;
}

/// An open file. Positions are bytes from its start.
///
/// Data is passed as [`Bytes`] so that it can move to another thread without a copy. A cancelled call may still take
/// effect, wholly or in part.
#[async_trait]
#[expect(
    clippy::len_without_is_empty,
    reason = "a fallible file length, not a collection's"
)]
pub trait FileHandle: Debug + Send + Sync {
    /// Reads `len` bytes, or fewer at the end of the file. Allocates no more than the file holds after
    /// `offset`.
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes>;

    /// Whether a read of the range is likely to need no disk. Does not block.
    #[doc(hidden)]
    fn is_cached(&self, offset: u64, len: usize) -> bool {
        let _ = (offset, len);
        true
    }

    /// Whether [`read_direct_at`](Self::read_direct_at) is likely to bypass the page cache. Does not block.
    #[doc(hidden)]
    fn has_direct_reads(&self) -> bool {
        false
    }

    /// Like [`read_at`](Self::read_at), with direct I/O if possible.
    #[doc(hidden)]
    async fn read_direct_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.read_at(offset, len).await
    }

    /// Turns off the kernel's read-ahead for this handle.
    #[doc(hidden)]
    fn disable_kernel_read_ahead(&self) {}

    /// Loads a range into the page cache. Errors are left to the read that follows.
    #[doc(hidden)]
    async fn prefetch(&self, range: Range<u64>) {
        let _ = range;
    }

    /// Reads a range in chunks of `piece_len`, prefetching the next ones. Returns `None` if that would
    /// not help.
    fn read_ahead(&self, range: Range<u64>, piece_len: usize) -> Option<Box<dyn ReadAhead>> {
        let _ = (range, piece_len);
        None
    }

    /// Writes all buffers consecutively, extending the file if needed. On an error, a prefix may have
    /// been written.
    async fn write_at(&self, offset: u64, data: &[Bytes]) -> io::Result<()>;

    /// Like [`write_at`](Self::write_at), but sends the data to the disk now, so that the sync that must follow has
    /// little left to do. After an error, the range's content is unknown, as after a failed sync. If it had to sync
    /// and that failed, the error wraps a [`DurableWriteError::Sync`].
    #[doc(hidden)]
    async fn write_direct_at(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        self.write_at(offset, data).await
    }

    /// [`write_at`](Self::write_at) and then [`sync_data`](Self::sync_data), as one call.
    async fn write_and_sync_at(&self, offset: u64, data: &[Bytes])
    -> Result<(), DurableWriteError>;

    /// Hints that the next [`write_and_sync_at`](Self::write_and_sync_at) starts at `offset`, in a page
    /// that begins with `before`. Writes nothing, but lets the handle do its setup early.
    async fn expect_write_at(&self, offset: u64, before: Bytes) {
        let _ = (offset, before);
    }

    /// Makes the file's bytes and its length durable (`fdatasync`).
    async fn sync_data(&self) -> io::Result<()>;

    /// Like [`sync_data`](Self::sync_data), but leaves an async runtime's thread free even if this
    /// handle's other calls block it.
    async fn sync_data_in_background(&self) -> io::Result<()> {
        self.sync_data().await
    }

    /// Hints that the file is never synced, so that its writes need only the CPU.
    #[doc(hidden)]
    fn set_write_caching(&self) {}

    /// Lets the file system that made this handle recognize it.
    #[doc(hidden)]
    fn as_any(&self) -> Option<&dyn Any> {
        None
    }

    /// Whether synced writes currently go to a shared journal, so that zero-filling ahead of them gains
    /// nothing.
    fn is_journaled(&self) -> bool {
        false
    }

    /// Makes the file's bytes and all its metadata durable (`fsync`).
    async fn sync_all(&self) -> io::Result<()>;

    /// Allocates space for a range, extending the file with zeros. On an error, the file may be partly
    /// extended (ext4). Without `fallocate`, the range may stay sparse.
    async fn allocate(&self, offset: u64, len: u64) -> io::Result<()>;

    /// Writes zeros over a range, with direct I/O if possible, extending the file if needed. Does not
    /// sync.
    async fn zero_range(&self, offset: u64, len: u64) -> io::Result<()>;

    /// The file's length in bytes.
    async fn len(&self) -> io::Result<u64>;

    /// Returns the disk space that the file occupies, if known. A sparse file occupies less than its length.
    async fn allocated_bytes(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Returns a position from which the file holds only zeros, if known without reading it.
    #[doc(hidden)]
    async fn zeros_from(&self) -> Option<u64> {
        None
    }

    /// Truncates the file, or extends it with zeros.
    async fn set_len(&self, len: u64) -> io::Result<()>;
}
