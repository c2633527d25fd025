//! Huge-page buffers for direct writes.
//!
//! A huge page (`MADV_HUGEPAGE`) is physically contiguous, so the device needs fewer scatter-gather
//! entries and writes it faster.

use std::io;

use memmap2::MmapMut;
use parking_lot::Mutex;

use super::buffers::Buffer;
use super::direct::PAGE;

/// The huge page size on systems with 4 KiB pages.
const HUGE: usize = 2 << 20;

/// The maximum number of huge pages. A write holds one during the transfer, but not during the sync.
const MAX_HUGE: usize = 4;

/// Free huge pages. The most recently used, which may still be in the CPU cache, is last.
static POOL: Mutex<Pool> = Mutex::new(Pool {
    free: Vec::new(),
    made: 0,
});

struct Pool {
    free: Vec<MmapMut>,
    made: usize,
}

/// An aligned buffer for direct writes.
#[derive(Debug)]
pub(super) enum Room {
    Huge(HugePage),
    /// The fallback when all huge pages are in use.
    Ordinary(Buffer),
}

/// A mapping of twice the huge page size, of which the aligned huge page is used. Returns to the pool on drop.
#[derive(Debug)]
pub(super) struct HugePage(Option<MmapMut>);

impl Room {
    /// A buffer for `len` bytes, capped at the size of one write.
    pub(super) fn for_pages(len: usize) -> io::Result<Self> {
        if let Some(page) = HugePage::take() {
            return Ok(Self::Huge(page));
        }
        let len = len.min(HUGE) + PAGE;
        Ok(Self::Ordinary(Buffer::with_room(len.next_power_of_two())?))
    }

    /// The aligned part of the buffer, in whole pages.
    pub(super) fn pages(&mut self) -> &mut [u8] {
        let (room, alignment) = match self {
            Self::Huge(page) => (page.0.as_deref_mut().unwrap_or_default(), HUGE),
            Self::Ordinary(buffer) => (buffer.room(), PAGE),
        };
        let skipped = room.as_ptr().align_offset(alignment);
        let aligned = room.get_mut(skipped..).unwrap_or_default();
        let len = aligned.len().min(HUGE);
        aligned.get_mut(..len - len % PAGE).unwrap_or_default()
    }
}

impl HugePage {
    fn take() -> Option<Self> {
        let mut pool = POOL.lock();
        if let Some(page) = pool.free.pop() {
            return Some(Self(Some(page)));
        }
        if pool.made >= MAX_HUGE {
            return None;
        }
        let memory = MmapMut::map_anon(2 * HUGE).ok()?;
        super::platform::prefer_huge_pages(&memory);
        pool.made += 1;
        Some(Self(Some(memory)))
    }
}

impl Drop for HugePage {
    fn drop(&mut self) {
        POOL.lock().free.extend(self.0.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
