//! The Linux calls.

use std::io::IoSliceMut;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use memmap2::{Advice, MmapMut};
use rustix::fs::{self, AtFlags, FallocateFlags, Mode, OFlags, SeekFrom, StatxFlags};
pub(crate) use rustix::fs::{fdatasync as sync_data, fsync as sync_all};
use rustix::io::{Errno, ReadWriteFlags, Result};

/// Reads from the page cache, and fails rather than wait for the disk.
pub(crate) fn read_cached(fd: impl AsFd, buffer: &mut [u8], offset: u64) -> Result<usize> {
    match rustix::io::preadv2(
        fd,
        &mut [IoSliceMut::new(buffer)],
        offset,
        ReadWriteFlags::NOWAIT,
    ) {
        // Linux 5.9 and 5.10 return 0 instead of `EAGAIN`: preadv2(2), BUGS.
        Ok(0) => Err(Errno::AGAIN),
        read => read,
    }
}

pub(crate) fn disable_read_ahead(fd: impl AsFd) {
    let _ = fs::fadvise(fd, 0, None, fs::Advice::Random);
}

/// Starts to read a range into the page cache.
pub(crate) fn start_prefetch(fd: impl AsFd, range: Range<u64>) {
    // One call reads no more than the device's read-ahead, which is this much by default.
    const STEP_BYTES: usize = 128 << 10;
    for offset in range.clone().step_by(STEP_BYTES) {
        let len = NonZeroU64::new((range.end - offset).min(STEP_BYTES as u64));
        let _ = fs::fadvise(&fd, offset, len, fs::Advice::WillNeed);
    }
}

/// The usual directory, unless something other than memory is mounted there.
pub(crate) fn shared_memory() -> Option<&'static Path> {
    const TMPFS_MAGIC: fs::FsWord = 0x0102_1994;
    let dir = Path::new("/dev/shm");
    (fs::statfs(dir).ok()?.f_type == TMPFS_MAGIC).then_some(dir)
}

pub(crate) fn allocate(fd: impl AsFd, offset: u64, len: u64) -> Result<()> {
    fs::fallocate(fd, FallocateFlags::empty(), offset, len)
}

/// Opens a second descriptor with `O_DIRECT`, even if the file was renamed.
pub(crate) fn reopen_direct(fd: impl AsFd) -> Result<OwnedFd> {
    let path = format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd());
    // This path would also grant write access through a read-only descriptor.
    let access = fs::fcntl_getfl(&fd)? & OFlags::RWMODE;
    fs::open(
        path,
        access | OFlags::DIRECT | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

pub(crate) fn prefer_huge_pages(memory: &MmapMut) {
    let _ = memory.advise(Advice::HugePage);
}

/// A file's creation time in Unix seconds and nanoseconds.
pub(crate) fn created(path: &Path) -> Option<(u64, u32)> {
    let stat = fs::statx(fs::CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::BTIME).ok()?;
    Some((
        stat.stx_btime.tv_sec.cast_unsigned(),
        stat.stx_btime.tv_nsec,
    ))
}

/// The start of the hole at the end of the file. Preallocated space counts as a hole until it is
/// written or cached.
pub(crate) fn zeros_from(fd: impl AsFd) -> Option<u64> {
    let mut hole = 0;
    loop {
        match fs::seek(&fd, SeekFrom::Data(hole)) {
            Ok(data) => {
                let next = fs::seek(&fd, SeekFrom::Hole(data)).ok();
                hole = next.filter(|next| *next > hole)?;
            }
            Err(Errno::NXIO) => return Some(hole),
            Err(_) => return None,
        }
    }
}
