//! Direct I/O (`O_DIRECT`) for synced writes and large reads.
//!
//! Direct writes avoid the page cache but must cover whole pages. The first page of a write is therefore
//! rewritten with its existing prefix.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::io::{Errno, retry_on_intr};

use super::pages::Room;
use super::{calls, platform};
use crate::error::is_out_of_handles;

/// The memory and file alignment for direct I/O. No device needs more.
pub(super) const PAGE: usize = 4096;

/// The maximum cached direct I/O descriptors, even with tens of thousands of idle files.
pub(super) const MAX_OPEN: usize = 512;

/// A file's second descriptor, for direct I/O, and a copy of its last page.
#[derive(Debug)]
pub(super) struct Direct(Arc<Slot>, &'static Mutex<Ring>);

#[derive(Debug, Default)]
struct Slot {
    access: Mutex<Access>,
    /// Whether it was used since the last eviction sweep.
    is_used: AtomicBool,
    /// Direct I/O is unsupported.
    is_refused: AtomicBool,
}

#[derive(Debug, Default)]
struct Access {
    /// If unset, it is opened on next use.
    descriptor: Option<Arc<OwnedFd>>,
    last: LastPage,
}

/// Files with an open descriptor, with second-chance (clock) eviction.
#[derive(Debug)]
pub(super) struct Ring {
    slots: VecDeque<Weak<Slot>>,
    most: usize,
}

/// The known content of the page where the next direct write begins, usually the last write's final page. Any other
/// write invalidates it.
#[derive(Debug, Default)]
struct LastPage {
    start: u64,
    bytes: Vec<u8>,
}

impl Ring {
    pub(super) const fn new(most: usize) -> Self {
        Self {
            slots: VecDeque::new(),
            most,
        }
    }

    /// Adds a newly opened slot. If all others are in use, the limit is exceeded temporarily.
    fn admit(&mut self, slot: &Arc<Slot>) {
        if self.slots.len() >= self.most {
            self.slots.retain(|slot| slot.strong_count() > 0);
        }
        // The first pass skips recently used slots.
        for _ in 0..2 * self.slots.len() {
            if self.slots.len() < self.most {
                break;
            }
            let next = self.slots.pop_front();
            if let Some(slot) = next.and_then(|slot| slot.upgrade())
                && !slot.let_go()
            {
                self.slots.push_back(Arc::downgrade(&slot));
            }
        }
        self.slots.push_back(Arc::downgrade(slot));
    }
}

impl Slot {
    /// Closes the descriptor unless it was used recently. Returns whether it did.
    fn let_go(&self) -> bool {
        if self.is_used.swap(false, Ordering::Relaxed) {
            return false;
        }
        // A locked slot is in use.
        let Some(mut access) = self.access.try_lock() else {
            return false;
        };
        *access = Access::default();
        true
    }
}

impl Access {
    /// Opens the descriptor if needed, through `file` and not by path, since the file may have been renamed.
    fn descriptor(&mut self, Direct(slot, ring): &Direct, file: impl AsFd) -> Option<Arc<OwnedFd>> {
        slot.is_used.store(true, Ordering::Relaxed);
        if self.descriptor.is_none() && !slot.is_refused.load(Ordering::Relaxed) {
            match retry_on_intr(|| platform::reopen_direct(&file)).map_err(io::Error::from) {
                Ok(fd) => {
                    ring.lock().admit(slot);
                    self.descriptor = Some(Arc::new(fd));
                }
                // Try again on the next use.
                Err(e) if is_out_of_handles(&e) => {}
                // `tmpfs` and others refuse direct access, and `/proc` may not be mounted.
                Err(_) => slot.is_refused.store(true, Ordering::Relaxed),
            }
        }
        self.descriptor.clone()
    }
}

impl Direct {
    pub(super) fn new(ring: &'static Mutex<Ring>) -> Self {
        Self(Arc::default(), ring)
    }

    /// The descriptor, which stays open while it is held.
    pub(super) fn fd(&self, file: impl AsFd) -> Option<Arc<OwnedFd>> {
        self.0.access.lock().descriptor(self, file)
    }

    /// Whether a call has found that the file system has no direct I/O.
    pub(super) fn is_refused(&self) -> bool {
        self.0.is_refused.load(Ordering::Relaxed)
    }

    /// Reads `len` bytes, or fewer at the end of the file. `None` if that fails, or they do not fit one buffer.
    pub(super) fn read(&self, file: impl AsFd, offset: u64, len: usize) -> Option<Bytes> {
        let before = usize::try_from(offset % PAGE as u64).ok()?;
        let end = before.checked_add(len)?;
        let span = end.checked_next_multiple_of(PAGE)?;
        let (fd, mut room) = (self.fd(file)?, Room::for_read(span)?);
        let (start, mut filled) = (offset - before as u64, 0);
        // A short read ends with the file, or before a bad sector.
        while filled < end && filled.is_multiple_of(PAGE) {
            let (rest, position) = (room.pages().get_mut(filled..span)?, start + filled as u64);
            match retry_on_intr(|| rustix::io::pread(&fd, &mut *rest, position)).ok()? {
                0 => break,
                read => filled += read,
            }
        }
        let is_whole = filled >= end || calls::len(&fd).ok()? <= start + filled as u64;
        is_whole.then(|| room.into_bytes().slice(before.min(filled)..end.min(filled)))
    }

    /// Invalidates the cached page when the file is written another way.
    pub(super) fn forget(&self) {
        self.0.access.lock().last.bytes = Vec::new();
    }

    /// Prepares a write at `offset`, in a page that begins with `before`.
    pub(super) fn expect(&self, file: impl AsFd, offset: u64, before: &[u8]) {
        let mut access = self.0.access.lock();
        if access.descriptor(self, file).is_some()
            && let Some(start) = offset.checked_sub(before.len() as u64)
        {
            let bytes = before.to_vec();
            access.last = LastPage { start, bytes };
        }
    }

    /// Writes all of `data`. Returns `false` if it does not end on a page boundary or direct I/O is refused; a buffered
    /// write can then safely redo it.
    pub(super) fn write(&self, file: impl AsFd, offset: u64, data: &[Bytes]) -> io::Result<bool> {
        let len: usize = data.iter().map(Bytes::len).sum();
        let before = usize::try_from(offset % PAGE as u64).unwrap_or(0);
        if len == 0 || !(before + len).is_multiple_of(PAGE) {
            return Ok(false);
        }
        let mut access = self.0.access.lock();
        let Some(fd) = access.descriptor(self, &file) else {
            return Ok(false);
        };
        let last = &mut access.last;
        let (mut start, mut left) = (offset - before as u64, before + len);
        let mut room = Room::for_pages(left)?;
        let mut parts = Parts::new(data);
        let mut head = before;
        while left > 0 {
            let pages = room.pages();
            let len = left.min(pages.len());
            let pages = pages.get_mut(..len).unwrap_or_default();
            let (known, new) = pages.split_at_mut_checked(head).unwrap_or_default();
            last.read(&file, start, known)?;
            parts.fill(new);
            // The page's content is unknown until the write succeeds.
            last.bytes.clear();
            if !write_pages(&fd, start, pages)? {
                return Ok(false);
            }
            (start, left, head) = (start + len as u64, left - len, 0);
            if left == 0
                && let Some((_, page)) = pages.split_last_chunk::<PAGE>()
            {
                last.bytes.extend_from_slice(page);
                last.start = start - PAGE as u64;
            }
        }
        Ok(true)
    }
}

impl LastPage {
    /// Fills `head` with the start of the page at `start`.
    fn read(&self, file: impl AsFd, start: u64, head: &mut [u8]) -> io::Result<()> {
        if head.is_empty() {
            return Ok(());
        }
        match self.bytes.get(..head.len()) {
            Some(known) if self.start == start => head.copy_from_slice(known),
            _ => {
                let known = calls::read(file, start, head.len())?;
                let (there, missing) = head.split_at_mut_checked(known.len()).unwrap_or_default();
                there.copy_from_slice(&known);
                // The file ends in this page.
                missing.fill(0);
            }
        }
        Ok(())
    }
}

/// A cursor over the buffers to write.
struct Parts<'a> {
    /// The rest of the current buffer.
    begun: &'a [u8],
    rest: std::slice::Iter<'a, Bytes>,
}

impl<'a> Parts<'a> {
    fn new(data: &'a [Bytes]) -> Self {
        Self {
            begun: &[],
            rest: data.iter(),
        }
    }

    /// Copies the next bytes into `room` until either runs out.
    fn fill(&mut self, mut room: &mut [u8]) {
        while !room.is_empty() {
            if self.begun.is_empty() {
                let Some(next) = self.rest.next() else {
                    return;
                };
                self.begun = next;
            }
            let len = room.len().min(self.begun.len());
            let (bytes, left) = self.begun.split_at(len);
            let (to, behind) = room.split_at_mut(len);
            to.copy_from_slice(bytes);
            (self.begun, room) = (left, behind);
        }
    }
}

/// Writes whole pages; `false` if the file system refuses direct I/O.
fn write_pages(fd: &OwnedFd, mut start: u64, mut pages: &[u8]) -> io::Result<bool> {
    while !pages.is_empty() {
        let written = match retry_on_intr(|| rustix::io::pwrite(fd, pages, start)) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => written,
            Err(Errno::INVAL | Errno::OPNOTSUPP) => return Ok(false),
            Err(e) => return Err(e.into()),
        };
        // After a short write, rewrite the partial page.
        let whole = written - written % PAGE;
        if whole == 0 {
            return Ok(false);
        }
        pages = pages.get(whole..).unwrap_or_default();
        start += whole as u64;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use rustix::fs::OFlags;

    use super::*;

    impl Default for Direct {
        fn default() -> Self {
            Self::new(&crate::os::DEFAULT_CACHE.direct)
        }
    }

    fn of(byte: u8, len: usize) -> [Bytes; 1] {
        [Bytes::from(vec![byte; len])]
    }

    /// A silent fallback to buffered writes would only show in timings.
    #[test]
    fn page_aligned_end_uses_direct_io_even_after_a_rename() {
        let dir = tempfile::tempdir().unwrap();
        let (old, new) = (dir.path().join("a"), dir.path().join("b"));
        let file = calls::open(&old, OFlags::RDWR | OFlags::CREATE).unwrap();
        calls::rename(&old, &new).unwrap();
        let direct = Direct::default();
        let takes_it = direct.fd(&file).is_some();
        for (byte, offset) in [(1, 0), (2, 100_u16)] {
            let data = of(byte, PAGE - usize::from(offset));
            let written = direct.write(&file, offset.into(), &data);
            assert_eq!(written.unwrap(), takes_it);
        }
        for (offset, len) in [(0, 0), (0, 100), (100, PAGE)] {
            assert!(!direct.write(&file, offset, &of(3, len)).unwrap());
        }
        if takes_it {
            let content = calls::read(&file, 0, 64 << 20).unwrap();
            assert_eq!(content, [vec![1; 100], vec![2; PAGE - 100]].concat());
        }
    }

    #[test]
    fn a_direct_read_has_the_bytes_of_a_buffered_one() {
        let dir = tempfile::tempdir().unwrap();
        let file = calls::open(&dir.path().join("a"), OFlags::RDWR | OFlags::CREATE).unwrap();
        let direct = Direct::default();
        // The pages are dirty, and the last is partial.
        let content: Bytes = (0..20_000_u32).flat_map(u32::to_be_bytes).collect();
        calls::write(&file, 0, &[content]).unwrap();
        let mut held = Vec::new();
        let edges = [
            0,
            1,
            777,
            PAGE,
            3 * PAGE - 1,
            79_999,
            80_000,
            20 * PAGE,
            90_000,
        ];
        for (offset, len) in edges
            .iter()
            .flat_map(|at| edges.map(|len| (*at as u64, len)))
        {
            let read = direct.read(&file, offset, len);
            assert_eq!(read.is_none(), direct.is_refused());
            held.extend(read.zip(calls::read(&file, offset, len).ok()));
        }
        assert!(held.iter().all(|(direct, buffered)| direct == buffered));
        let whole = direct.read(&file, 1, 1 << 20);
        assert!(whole.is_none_or(|whole| whole == calls::read(&file, 1, 1 << 20).unwrap()));
        assert_eq!(direct.read(&file, 0, 3 << 20), None);
        assert_eq!(direct.read(&file, 1, usize::MAX), None);
    }

    #[test]
    fn write_larger_than_the_buffer_is_split_into_chunks() {
        let dir = tempfile::tempdir().unwrap();
        let file = calls::open(&dir.path().join("a"), OFlags::RDWR | OFlags::CREATE).unwrap();
        calls::write(&file, 0, &of(9, 100)).unwrap();
        let direct = Direct::default();
        let takes_it = direct.fd(&file).is_some();
        let bytes = |from: u32, to| (from..to).flat_map(u32::to_be_bytes);
        let numbers = |from, to| bytes(from, to).collect::<Bytes>();
        let parts = [
            numbers(0, 1),
            Bytes::new(),
            numbers(1, 1_250_000),
            numbers(1_250_000, 1_309_671),
        ];
        assert_eq!(direct.write(&file, 100, &parts).unwrap(), takes_it);
        // The next write begins in the last page of these.
        let more = of(3, PAGE + 1000);
        assert_eq!(direct.write(&file, 5_237_784, &more).unwrap(), takes_it);
        if takes_it {
            let content = calls::read(&file, 0, 64 << 20).unwrap();
            let whole = [&[9; 100][..], &numbers(0, 1_309_421), &more[0]].concat();
            assert!(content == whole);
        }
    }

    #[test]
    fn failed_write_clears_the_cached_last_page() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let file = calls::open(&path, OFlags::RDWR | OFlags::CREATE).unwrap();
        let refuses = calls::open(&path, OFlags::RDONLY).unwrap();
        let direct = Direct::default();
        *direct.0.access.lock() = Access {
            descriptor: Some(Arc::new(refuses)),
            last: LastPage {
                start: 0,
                bytes: vec![1; PAGE],
            },
        };
        let failed = direct.write(&file, 100, &of(2, PAGE - 100));
        assert!(failed.is_err());
        assert!(direct.0.access.lock().last.bytes.is_empty());
    }

    /// Regression: the first write to a prepared file reopened it and read back its first page, which delayed the
    /// crossing record.
    #[test]
    fn write_hint_avoids_reading_back_the_first_page() {
        let dir = tempfile::tempdir().unwrap();
        let file = calls::open(&dir.path().join("a"), OFlags::RDWR | OFlags::CREATE).unwrap();
        let expecting = |offset: u64, before: usize| {
            let direct = Direct::default();
            // Differs from the file's content, to show whether the file was read.
            direct.expect(&file, offset, &vec![2; before]);
            direct
        };
        let takes_it = Direct::default().fd(&file).is_some();
        // A hint with the wrong offset or prefix length is ignored.
        for (offset, before, byte) in [
            (PAGE + 100, 100, 2),
            (100, 100, 1),
            (PAGE + 100, 99, 1),
            (100, 200, 1),
        ] {
            calls::write(&file, 0, &of(1, 2 * PAGE)).unwrap();
            let direct = expecting(offset as u64, before);
            assert_eq!(is_open(&direct), takes_it);
            let written = direct.write(&file, PAGE as u64 + 100, &of(3, PAGE - 100));
            assert_eq!(written.unwrap(), takes_it);
            if takes_it {
                let content = calls::read(&file, 0, 64 << 20).unwrap();
                let parts = [vec![1; PAGE], vec![byte; 100], vec![3; PAGE - 100]];
                assert_eq!(content, parts.concat());
            }
        }
    }

    fn is_open(direct: &Direct) -> bool {
        direct.0.access.lock().descriptor.is_some()
    }

    /// An open descriptor that has not been used yet.
    fn open() -> Direct {
        let null = calls::open(std::path::Path::new("/dev/null"), OFlags::RDWR).unwrap();
        let direct = Direct::default();
        direct.0.access.lock().descriptor = Some(Arc::new(null));
        direct
    }

    /// Regression: 10,000 partitions, each written once, held 20,000 descriptors, above many systems' default limit.
    #[test]
    fn open_descriptors_are_bounded_and_busy_ones_stay_open() {
        let mut ring = Ring::new(3);
        let busy = open();
        ring.admit(&busy.0);
        let mut idle = Vec::new();
        for _ in 0..10 {
            busy.0.is_used.store(true, Ordering::Relaxed);
            idle.push(open());
            ring.admit(&idle.last().unwrap().0);
            assert!(is_open(&busy));
            assert!(idle.iter().filter(|direct| is_open(direct)).count() <= 2);
        }
        // A closed file's slot is reclaimed before any open one.
        drop(idle.pop());
        let next = open();
        ring.admit(&next.0);
        assert!(is_open(&busy) && is_open(&next) && is_open(&idle[8]));
        // A descriptor in use is never closed.
        let held: Vec<_> = [&busy, &next, &idle[8]]
            .into_iter()
            .map(|direct| direct.0.access.lock())
            .collect();
        ring.admit(&open().0);
        drop(held);
        assert!(is_open(&busy) && is_open(&next) && is_open(&idle[8]));
    }

    /// If recently used slots were always skipped, the ring would grow without bound while all files stay busy.
    #[test]
    fn oldest_descriptor_is_evicted_when_all_were_recently_used() {
        let mut ring = Ring::new(3);
        let mut busy: Vec<Direct> = Vec::new();
        for _ in 0..10 {
            for direct in &busy {
                direct.0.is_used.store(true, Ordering::Relaxed);
            }
            busy.push(open());
            ring.admit(&busy.last().unwrap().0);
            let newest_first: Vec<_> = busy.iter().rev().map(is_open).collect();
            assert!(newest_first.iter().take(3).all(|is_open| *is_open));
            assert!(newest_first.iter().skip(3).all(|is_open| !is_open));
        }
    }

    /// An untracked descriptor would escape the limit.
    #[test]
    fn a_descriptor_that_is_opened_is_counted() {
        let dir = tempfile::tempdir().unwrap();
        let file = calls::open(&dir.path().join("a"), OFlags::RDWR | OFlags::CREATE).unwrap();
        let direct = Direct::default();
        let takes_it = direct.fd(&file).is_some();
        let slot = Arc::downgrade(&direct.0);
        let is_counted = direct
            .1
            .lock()
            .slots
            .iter()
            .any(|known| known.ptr_eq(&slot));
        assert_eq!(is_counted, takes_it);
    }

    #[test]
    fn write_reopens_an_evicted_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let file = calls::open(&dir.path().join("a"), OFlags::RDWR | OFlags::CREATE).unwrap();
        let direct = Direct::default();
        let takes_it = direct.fd(&file).is_some();
        for (byte, offset) in [(1, 0), (2, 100_u16), (3, 200)] {
            let data = of(byte, PAGE - usize::from(offset));
            let written = direct.write(&file, offset.into(), &data);
            assert_eq!(written.unwrap(), takes_it);
            assert!(!direct.0.let_go(), "it was used");
            assert!(direct.0.let_go() && !is_open(&direct));
        }
        if takes_it {
            let content = calls::read(&file, 0, 64 << 20).unwrap();
            let parts = [vec![1; 100], vec![2; 100], vec![3; PAGE - 200]];
            assert_eq!(content, parts.concat());
        }
    }
}
