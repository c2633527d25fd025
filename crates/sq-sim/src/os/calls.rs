//! System call wrappers that retry on `EINTR`.

use std::ffi::{OsStr, OsString};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;
use rustix::fs::{self, AtFlags, FileType, FlockOperation, Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};

use super::buffers::{self, Buffer};
use super::platform;
use crate::fs::{DirEntry, EntryKind, PathInfo};

/// The most buffers that one call takes: `IOV_MAX` on Linux and macOS, see writev(2).
const MAX_BUFFERS: usize = 1024;

pub(super) fn open(path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
    let mode = Mode::RUSR | Mode::WUSR;
    let fd = retry_on_intr(|| fs::open(path, flags | OFlags::CLOEXEC, mode))?;
    // A directory can be opened for reading, and would then fail at its first use.
    if !flags.contains(OFlags::DIRECTORY) && kind_of(&fs::fstat(&fd)?) == EntryKind::Directory {
        return Err(Errno::ISDIR.into());
    }
    Ok(fd)
}

pub(super) fn flock(fd: &OwnedFd, operation: FlockOperation) -> io::Result<()> {
    Ok(retry_on_intr(|| fs::flock(fd, operation))?)
}

pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    Ok(retry_on_intr(|| fs::rename(from, to))?)
}

pub(super) fn unlink(path: &Path) -> io::Result<()> {
    Ok(retry_on_intr(|| fs::unlink(path))?)
}

pub(super) fn rmdir(path: &Path) -> io::Result<()> {
    Ok(retry_on_intr(|| fs::rmdir(path))?)
}

pub(super) fn create_dir_all(path: &Path) -> io::Result<()> {
    if path.as_os_str().is_empty() {
        return Ok(());
    }
    match retry_on_intr(|| fs::mkdir(path, Mode::RWXU)) {
        Ok(()) => Ok(()),
        Err(Errno::NOENT) => {
            let parent = path.parent().ok_or(io::ErrorKind::NotFound)?;
            create_dir_all(parent)?;
            match retry_on_intr(|| fs::mkdir(path, Mode::RWXU)) {
                // Created concurrently.
                Err(Errno::EXIST) => Ok(()),
                made => Ok(made?),
            }
        }
        Err(Errno::EXIST)
            if kind_of(&retry_on_intr(|| fs::stat(path))?) == EntryKind::Directory =>
        {
            Ok(())
        }
        Err(e) => Err(e.into()),
    }
}

pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    let dir = open(path, OFlags::RDONLY | OFlags::DIRECTORY)?;
    fsync(dir)
}

pub(super) fn list(path: &Path) -> io::Result<Vec<DirEntry>> {
    let dir = open(path, OFlags::RDONLY | OFlags::DIRECTORY)?;
    let mut entries = Vec::new();
    for entry in fs::Dir::read_from(&dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        let stat = match retry_on_intr(|| fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW)) {
            // Removed concurrently.
            Err(Errno::NOENT) => continue,
            stat => stat?,
        };
        let kind = kind_of(&stat);
        let len = if kind == EntryKind::File {
            size_of(&stat)
        } else {
            0
        };
        entries.push(DirEntry {
            name: OsString::from(OsStr::from_bytes(name.to_bytes())),
            kind,
            len,
        });
    }
    entries.sort();
    Ok(entries)
}

pub(super) fn restrict_dir(path: &Path) -> io::Result<()> {
    let stat = match retry_on_intr(|| fs::stat(path)) {
        Err(Errno::NOENT) => return Ok(retry_on_intr(|| fs::mkdir(path, Mode::RWXU))?),
        stat => stat?,
    };
    let (mode, shared) = (Mode::from_raw_mode(stat.st_mode), Mode::RWXG | Mode::RWXO);
    if mode.intersects(shared) {
        retry_on_intr(|| fs::chmod(path, mode - shared))?;
    }
    Ok(())
}

pub(super) fn path_info(path: &Path) -> io::Result<PathInfo> {
    let stat = retry_on_intr(|| fs::lstat(path))?;
    let is_symlink = FileType::from_raw_mode(stat.st_mode) == FileType::Symlink;
    // Inode numbers are reused, so the id includes the creation time where there is one.
    let created =
        platform::created(path).map_or(0, |(seconds, nanos)| seconds << 30 | u64::from(nanos));
    Ok(PathInfo {
        is_symlink,
        is_shared: is_symlink || kind_of(&stat) == EntryKind::File && stat.st_nlink > 1,
        id: Some(u128::from(created) << 64 | u128::from(stat.st_ino)),
        device: i128::from(stat.st_dev).try_into().ok(),
    })
}

pub(super) fn allocated_bytes(fd: impl AsFd) -> io::Result<u64> {
    Ok(u64::try_from(fs::fstat(fd)?.st_blocks).unwrap_or(0) * 512)
}

fn kind_of(stat: &fs::Stat) -> EntryKind {
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => EntryKind::File,
        FileType::Directory => EntryKind::Directory,
        _ => EntryKind::Other,
    }
}

fn size_of(stat: &fs::Stat) -> u64 {
    u64::try_from(stat.st_size).unwrap_or(0)
}

pub(super) fn len(fd: impl AsFd) -> io::Result<u64> {
    Ok(size_of(&fs::fstat(fd)?))
}

/// Reads up to `wanted` bytes. It allocates them all.
pub(super) fn read(fd: impl AsFd, offset: u64, wanted: usize) -> io::Result<Bytes> {
    read_by(offset, wanted, |room, position| {
        rustix::io::pread(&fd, room, position)
    })
}

/// Reads from the page cache only; `None` if that would block or is unsupported. See `RWF_NOWAIT` in preadv2(2).
pub(super) fn read_cached(fd: impl AsFd, offset: u64, wanted: usize) -> Option<Bytes> {
    read_by(offset, wanted, |room, position| {
        platform::read_cached(&fd, room, position)
    })
    .ok()
}

/// Looks at a range's last and middle byte. Newer kernels start to read what such a call misses, so it asks for no more.
pub(super) fn is_cached(fd: impl AsFd, offset: u64, wanted: usize) -> bool {
    let end = offset.saturating_add(wanted as u64);
    let has = |position| platform::read_cached(&fd, &mut [0], position).is_ok();
    wanted == 0 || has(end - 1) && has(offset.midpoint(end))
}

/// Loads a range into the page cache, and waits for its last byte.
pub(super) fn prefetch(fd: impl AsFd, range: std::ops::Range<u64>) -> io::Result<()> {
    let end = range.end.min(len(&fd)?);
    if range.start < end {
        platform::start_prefetch(&fd, range.start..end);
        rustix::io::pread(&fd, &mut [0], end - 1)?;
    }
    Ok(())
}

fn read_by(
    offset: u64,
    wanted: usize,
    read: impl Fn(&mut [u8], u64) -> Result<usize, Errno>,
) -> io::Result<Bytes> {
    if wanted >= buffers::LEAST_LEN {
        let mut buffer = Buffer::with_room(wanted)?;
        let room = buffer.room().get_mut(..wanted).unwrap_or_default();
        let filled = fill(offset, room, read)?;
        return Ok(buffer.into_bytes(filled));
    }
    let mut bytes = vec![0; wanted];
    let filled = fill(offset, &mut bytes, read)?;
    bytes.truncate(filled);
    Ok(bytes.into())
}

/// Reads until `room` is full or the file ends. Returns the bytes read.
fn fill(
    offset: u64,
    room: &mut [u8],
    read: impl Fn(&mut [u8], u64) -> Result<usize, Errno>,
) -> io::Result<usize> {
    let mut filled = 0;
    while let Some(rest) = room.get_mut(filled..).filter(|rest| !rest.is_empty()) {
        // EINTR means that nothing was read, so it's safe to call again.
        match read(rest, offset + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(filled)
}

/// Writes all of `data`, continuing after short writes.
pub(super) fn write(fd: impl AsFd, offset: u64, data: &[Bytes]) -> io::Result<()> {
    let mut position = offset;
    for group in data.chunks(MAX_BUFFERS) {
        let mut buffers: Vec<_> = group
            .iter()
            .filter(|b| !b.is_empty())
            .map(|b| IoSlice::new(b))
            .collect();
        let mut left = buffers.as_mut_slice();
        while !left.is_empty() {
            let written = retry_on_intr(|| rustix::io::pwritev(&fd, left, position))?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            position = position.saturating_add(written as u64);
            IoSlice::advance_slices(&mut left, written);
        }
    }
    Ok(())
}

pub(super) fn fdatasync(fd: impl AsFd) -> io::Result<()> {
    Ok(retry_on_intr(|| platform::sync_data(&fd))?)
}

pub(super) fn fsync(fd: impl AsFd) -> io::Result<()> {
    Ok(retry_on_intr(|| platform::sync_all(&fd))?)
}

pub(super) fn set_len(fd: impl AsFd, len: u64) -> io::Result<()> {
    Ok(retry_on_intr(|| fs::ftruncate(&fd, len))?)
}

/// Allocates a range. If that is unsupported, only extends the file, so a later write may run out of space.
pub(super) fn allocate(fd: impl AsFd, offset: u64, wanted: u64) -> io::Result<()> {
    if wanted == 0 {
        return Ok(());
    }
    match retry_on_intr(|| platform::allocate(&fd, offset, wanted)) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            // As `fallocate` does, even if the file is long enough.
            if !fs::fcntl_getfl(&fd)?.intersects(OFlags::RDWR | OFlags::WRONLY) {
                return Err(Errno::BADF.into());
            }
            let end = offset
                .checked_add(wanted)
                .ok_or(io::ErrorKind::FileTooLarge)?;
            if len(&fd)? < end {
                set_len(&fd, end)
            } else {
                Ok(())
            }
        }
        done => Ok(done?),
    }
}
