//! Huge-page buffers for direct I/O.
//!
//! A huge page (`MADV_HUGEPAGE`) is physically contiguous, so the device needs fewer scatter-gather
//! entries and transfers it faster.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use memmap2::MmapMut;
use parking_lot::Mutex;

use super::buffers::Buffer;
use super::direct::PAGE;

/// The huge page size on systems with 4 KiB pages.
const HUGE: usize = 2 << 20;

/// The maximum number of huge pages for writes. A write holds one during the transfer, but not during the sync.
const MAX_HUGE: usize = 4;

/// Fits the 1 MiB that clients fetch of a partition, with its frame headers.
const READ_SLOT_LEN: usize = (9 << 17) + 2 * PAGE;

static WRITES: Pool = Pool::new(MAX_HUGE, HUGE);
/// Apart, because a read holds its slot until the client has the response. That has up to 50 MiB by default.
static READS: Pool = Pool::new(56, READ_SLOT_LEN);

/// The slots of one mapping. Only those that have been used take memory.
#[derive(Debug)]
struct Pool {
    count: usize,
    slot_len: usize,
    /// The most recently used, which may still be in the CPU cache, is last. `None` until the first use.
    free: Mutex<Option<Vec<&'static mut [u8]>>>,
}

/// Returns to its pool on drop.
#[derive(Debug)]
pub(super) struct Slot(&'static mut [u8], &'static Pool);

/// An aligned buffer for direct I/O.
#[derive(Debug)]
pub(super) enum Room {
    Huge(Slot),
    /// The fallback when all slots are in use.
    Ordinary(Buffer),
}

impl Room {
    /// A buffer for `len` bytes, capped at the size of one write.
    pub(super) fn for_pages(len: usize) -> io::Result<Self> {
        if let Some(slot) = WRITES.take() {
            return Ok(Self::Huge(slot));
        }
        let len = len.min(HUGE) + PAGE;
        Ok(Self::Ordinary(Buffer::with_room(len.next_power_of_two())?))
    }

    /// A buffer for `len` bytes. `None` if they are more than one read takes.
    pub(super) fn for_read(len: usize) -> Option<Self> {
        // The memory limit counts only the bytes that were read.
        if (READ_SLOT_LEN / 2..=READ_SLOT_LEN).contains(&len)
            && let Some(slot) = READS.take()
        {
            return Some(Self::Huge(slot));
        }
        let buffer = (len <= HUGE).then(|| Buffer::with_room(len + PAGE))?;
        buffer.ok().map(Self::Ordinary)
    }

    /// The aligned part of the buffer, in whole pages.
    pub(super) fn pages(&mut self) -> &mut [u8] {
        let room = match self {
            Self::Huge(slot) => &mut *slot.0,
            Self::Ordinary(buffer) => buffer.room(),
        };
        let pages = whole_pages(room);
        room.get_mut(pages).unwrap_or_default()
    }

    /// The same part. What was not filled has a previous user's data.
    pub(super) fn into_bytes(self) -> Bytes {
        let room = match self {
            Self::Huge(slot) => Bytes::from_owner(slot),
            Self::Ordinary(buffer) => buffer.into_bytes(usize::MAX),
        };
        room.slice(whole_pages(&room))
    }
}

fn whole_pages(room: &[u8]) -> Range<usize> {
    let start = room.as_ptr().align_offset(PAGE).min(room.len());
    let len = (room.len() - start).min(HUGE);
    start..start + len - len % PAGE
}

impl Pool {
    const fn new(count: usize, slot_len: usize) -> Self {
        Self {
            count,
            slot_len,
            free: Mutex::new(None),
        }
    }

    fn take(&'static self) -> Option<Slot> {
        let mut free = self.free.lock();
        if free.is_none() {
            *free = self.map();
        }
        Some(Slot(free.as_mut()?.pop()?, self))
    }

    fn map(&self) -> Option<Vec<&'static mut [u8]>> {
        let len = self.count * self.slot_len;
        let memory = MmapMut::map_anon(len.next_multiple_of(HUGE) + HUGE).ok()?;
        super::platform::prefer_huge_pages(&memory);
        let start = memory.as_ptr().align_offset(HUGE);
        let slots = Box::leak(Box::new(memory)).get_mut(start..start + len)?;
        Some(slots.rchunks_exact_mut(self.slot_len).collect())
    }
}

impl AsRef<[u8]> for Slot {
    fn as_ref(&self) -> &[u8] {
        self.0
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let slot = std::mem::take(&mut self.0);
        self.1.free.lock().get_or_insert_default().push(slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_that_are_held_together_share_no_bytes() {
        let lengths = [PAGE, 1 << 20, READ_SLOT_LEN, HUGE].into_iter().cycle();
        let read = |(at, len): (u8, usize)| {
            let mut room = Room::for_read(len).unwrap();
            assert_eq!(room.pages().as_ptr().align_offset(PAGE), 0);
            (room.pages()[0], room.pages()[len - 1]) = (at, at);
            (at, len, room.into_bytes())
        };
        // More than there are slots.
        for (at, len, bytes) in Vec::from_iter((0..120).zip(lengths).map(read)) {
            assert_eq!((bytes[0], bytes[len - 1]), (at, at));
        }
        assert!(Room::for_read(HUGE + PAGE).is_none());
    }

    #[test]
    fn huge_page_buffers_are_capped_and_the_rest_fall_back() {
        let lengths = [1, PAGE, HUGE, HUGE + 1, 8 * HUGE];
        let mut rooms: Vec<_> = lengths
            .iter()
            .cycle()
            .take(MAX_HUGE + lengths.len())
            .map(|len| (*len, Room::for_pages(*len).unwrap()))
            .collect();
        let is_huge = |(_, room): &&(usize, Room)| matches!(room, Room::Huge(_));
        assert!(rooms.iter().filter(is_huge).count() <= MAX_HUGE);
        for (at, (len, room)) in (0_u8..).zip(&mut rooms) {
            let pages = room.pages();
            assert!(pages.as_ptr().align_offset(PAGE) == 0 && pages.len().is_multiple_of(PAGE));
            assert!((*len).min(HUGE) <= pages.len() && pages.len() <= HUGE);
            pages.fill(at);
        }
        for (at, (_, room)) in (0_u8..).zip(&mut rooms) {
            assert!(
                room.pages().iter().all(|byte| *byte == at),
                "no two share any"
            );
        }
    }
}
