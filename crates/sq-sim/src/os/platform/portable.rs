//! Replacements for the Linux calls. On `EOPNOTSUPP`, callers fall back to buffered I/O.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::UNIX_EPOCH;

use memmap2::MmapMut;
use rustix::fs;
use rustix::io::{Errno, Result};

pub(crate) use self::sync_all as sync_data;

pub(crate) fn sync_all(fd: impl AsFd) -> Result<()> {
    // On macOS, `fsync` leaves data in the drive's cache. Fall back to it only if the file system
    // has no full sync: after an I/O error, a second sync could hide the loss.
    #[cfg(target_vendor = "apple")]
    match fs::fcntl_fullfsync(&fd) {
        Err(Errno::NOTSUP | Errno::OPNOTSUPP | Errno::NOTTY) => {}
        synced => return synced,
    }
    fs::fsync(fd)
}

pub(crate) fn read_cached(_fd: impl AsFd, _buffer: &mut [u8], _offset: u64) -> Result<usize> {
    Err(Errno::OPNOTSUPP)
}

pub(crate) fn disable_read_ahead(_fd: impl AsFd) {}

pub(crate) fn start_prefetch(_fd: impl AsFd, _range: std::ops::Range<u64>) {}

pub(crate) fn shared_memory() -> Option<&'static Path> {
    None
}

/// rustix has a `fallocate` for macOS, but it truncates a file that is longer than the range.
pub(crate) fn allocate(_fd: impl AsFd, _offset: u64, _len: u64) -> Result<()> {
    Err(Errno::OPNOTSUPP)
}

pub(crate) fn reopen_direct(_fd: impl AsFd) -> Result<OwnedFd> {
    Err(Errno::OPNOTSUPP)
}

pub(crate) fn prefer_huge_pages(_memory: &MmapMut) {}

pub(crate) fn created(path: &Path) -> Option<(u64, u32)> {
    let created = path.symlink_metadata().ok()?.created().ok()?;
    let time = created.duration_since(UNIX_EPOCH).ok()?;
    Some((time.as_secs(), time.subsec_nanos()))
}

pub(crate) fn zeros_from(_fd: impl AsFd) -> Option<u64> {
    None
}
