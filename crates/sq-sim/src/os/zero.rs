//! Zero-filling with direct I/O.
//!
//! A buffered fill would accumulate dirty pages, and flushing them would stall every other sync.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use bytes::Bytes;
use rustix::io::{Errno, retry_on_intr};

use super::calls;
use super::direct::{self, Direct};
use super::pages::Room;

const PAGE: u64 = direct::PAGE as u64;

/// The largest zeroing write: one huge page. To delay foreground syncs less, callers zero smaller ranges.
const PIECE: usize = 2 << 20;

static ZEROS: [u8; PIECE] = [0; PIECE];

/// Zeroes a range: whole pages with direct I/O if supported, and the rest through the page cache.
pub(super) fn zero_range(fd: impl AsFd, direct: &Direct, offset: u64, len: u64) -> io::Result<()> {
    let end = offset.checked_add(len).ok_or(io::ErrorKind::FileTooLarge)?;
    let start = offset.checked_next_multiple_of(PAGE).unwrap_or(end);
    if start >= end - end % PAGE {
        return zero_buffered(fd, offset, end);
    }
    zero_around(&fd, direct.fd(&fd).as_deref(), offset, end)
}

fn zero_around(fd: impl AsFd, direct: Option<&OwnedFd>, offset: u64, end: u64) -> io::Result<()> {
    let Some(direct) = direct else {
        return zero_buffered(fd, offset, end);
    };
    let (start, stop) = (offset.next_multiple_of(PAGE), end - end % PAGE);
    zero_buffered(&fd, offset, start)?;
    let reached = zero_direct(direct, start, stop)?;
    zero_buffered(&fd, reached, end)
}

/// Zeroes whole pages until direct I/O is refused. Returns the position reached.
fn zero_direct(direct: &OwnedFd, start: u64, end: u64) -> io::Result<u64> {
    let len = piece(end - start).len();
    let mut room = Room::for_pages(len)?;
    let zeros = room.pages().get_mut(..len).unwrap_or_default();
    zeros.fill(0);
    let mut position = start;
    while position < end && position.is_multiple_of(PAGE) {
        let piece = zeros.get(..piece(end - position).len()).unwrap_or(zeros);
        match retry_on_intr(|| rustix::io::pwrite(direct, piece, position)) {
            Ok(0) | Err(Errno::INVAL | Errno::OPNOTSUPP) => break,
            Ok(written) => position += written as u64,
            Err(e) => return Err(e.into()),
        }
    }
    Ok(position)
}

fn zero_buffered(fd: impl AsFd, start: u64, end: u64) -> io::Result<()> {
    let mut position = start;
    while position < end {
        let piece = Bytes::from_static(piece(end - position));
        let len = piece.len() as u64;
        calls::write(&fd, position, &[piece])?;
        position += len;
    }
    Ok(())
}

fn piece(wanted: u64) -> &'static [u8] {
    let len = usize::try_from(wanted).unwrap_or(PIECE).min(PIECE);
    ZEROS.get(..len).unwrap_or(&ZEROS)
}

#[cfg(test)]
mod tests {
    use rustix::fs::OFlags;

    use super::*;

    /// If the kernel refuses a direct write midway, buffered I/O does the rest.
    #[test]
    fn falls_back_where_direct_writes_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let fd = calls::open(&path, OFlags::RDWR | OFlags::CREATE).unwrap();
        calls::write(&fd, 0, &[Bytes::from(vec![7; 20_000])]).unwrap();
        zero_around(&fd, None, 100, 19_000).unwrap();
        let bytes = calls::read(&fd, 0, 64 << 20).unwrap();
        assert_eq!(bytes.iter().position(|&b| b == 0), Some(100));
        assert!(bytes[100..19_000].iter().all(|&b| b == 0));
        assert!(bytes[19_000..].iter().all(|&b| b == 7));
    }

    /// Regression: opening the direct descriptor by path missed a renamed file, and could zero a new file with the old
    /// name.
    #[test]
    fn a_renamed_file_is_still_the_one_that_is_zeroed() {
        let dir = tempfile::tempdir().unwrap();
        let (old, new) = (dir.path().join("a"), dir.path().join("b"));
        let fd = calls::open(&old, OFlags::RDWR | OFlags::CREATE).unwrap();
        calls::write(&fd, 0, &[Bytes::from(vec![7; 8192])]).unwrap();
        calls::rename(&old, &new).unwrap();
        let other = calls::open(&old, OFlags::RDWR | OFlags::CREATE).unwrap();
        zero_range(&fd, &Direct::default(), 0, 8192).unwrap();
        assert_eq!(calls::read(&fd, 0, 64 << 20).unwrap(), vec![0; 8192]);
        assert_eq!(calls::len(&other).unwrap(), 0);
    }

    /// Zeros are written from buffers that other writes have used.
    #[test]
    fn zero_fill_writes_no_stale_buffer_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let fd = calls::open(&dir.path().join("a"), OFlags::RDWR | OFlags::CREATE).unwrap();
        let direct = Direct::default();
        for _ in 0..8 {
            let sevens = Bytes::from(vec![7; 2 * PIECE]);
            let _ = direct.write(&fd, 0, &[sevens]).unwrap();
            zero_range(&fd, &direct, 0, 2 * PIECE as u64).unwrap();
            let bytes = calls::read(&fd, 0, 64 << 20).unwrap();
            assert!(bytes.iter().all(|byte| *byte == 0));
        }
    }
}
