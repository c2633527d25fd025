//! A buffer pool for large reads and direct writes.
//!
//! A new large buffer costs a page fault and zeroing per page, which added a third to the CPU time of a
//! catch-up read.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use parking_lot::Mutex;

/// Smaller reads bypass the pool, since the allocator serves them cheaply.
pub(super) const LEAST_LEN: usize = 128 << 10;

/// The maximum bytes pooled.
const MAX_KEPT_LEN: usize = 32 << 20;

/// The maximum ratio of a reused buffer's length to the requested length.
const MAX_WASTE: usize = 2;

/// Free buffers, least recently used first.
static KEPT: Mutex<Kept> = Mutex::new(Kept {
    buffers: VecDeque::new(),
    len: 0,
});

struct Kept {
    buffers: VecDeque<Vec<u8>>,
    /// Their total length in bytes.
    len: usize,
}

/// An I/O buffer that returns to the pool on drop, even after conversion to [`Bytes`].
#[derive(Debug)]
pub(super) struct Buffer {
    /// Fully initialized, with zeros or a previous user's data.
    bytes: Vec<u8>,
    /// The number of bytes read.
    filled: usize,
}

impl Buffer {
    /// A buffer with room for `len` bytes.
    pub(super) fn with_room(len: usize) -> io::Result<Self> {
        let kept = KEPT.lock().take(len);
        let bytes = match kept {
            Some(bytes) => bytes,
            None => zeros(len)?,
        };
        Ok(Self { bytes, filled: 0 })
    }

    pub(super) fn room(&mut self) -> &mut [u8] {
        &mut self.bytes
    }

    /// The first `filled` bytes.
    pub(super) fn into_bytes(mut self, filled: usize) -> Bytes {
        self.filled = filled.min(self.bytes.len());
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self.bytes.get(..self.filled).unwrap_or_default()
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // Evicted buffers are freed after the lock is released.
        let _freed = KEPT
            .lock()
            .keep(std::mem::take(&mut self.bytes), MAX_KEPT_LEN);
    }
}

impl Kept {
    /// Takes the smallest buffer that fits `len` without much waste. Ties go to the most recently used, which may still
    /// be in the CPU cache.
    fn take(&mut self, len: usize) -> Option<Vec<u8>> {
        let fits = |buffer: &Vec<u8>| (len..=len.saturating_mul(MAX_WASTE)).contains(&buffer.len());
        let candidates = self.buffers.iter().enumerate().rev();
        let (at, _) = candidates
            .filter(|(_, buffer)| fits(buffer))
            .min_by_key(|(_, buffer)| buffer.len())?;
        let buffer = self.buffers.remove(at)?;
        self.len -= buffer.len();
        Some(buffer)
    }

    /// Pools a buffer and returns those evicted, least recently used first.
    fn keep(&mut self, buffer: Vec<u8>, most: usize) -> Vec<Vec<u8>> {
        self.len += buffer.len();
        self.buffers.push_back(buffer);
        let mut freed = Vec::new();
        while self.len > most
            && let Some(oldest) = self.buffers.pop_front()
        {
            self.len -= oldest.len();
            freed.push(oldest);
        }
        freed
    }
}

fn zeros(len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    bytes.try_reserve_exact(len)?;
    bytes.resize(len, 0);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::{Buffer, Kept, LEAST_LEN};
    use std::collections::VecDeque;

    fn kept(lengths: &[usize]) -> Kept {
        let buffers: VecDeque<_> = lengths.iter().map(|len| vec![0; *len]).collect();
        let len = lengths.iter().sum();
        Kept { buffers, len }
    }

    #[test]
    fn the_shortest_buffer_that_fits_is_taken() {
        let mut kept = kept(&[80, 30, 40]);
        assert_eq!(kept.take(30).unwrap().len(), 30);
        assert_eq!(kept.take(30).unwrap().len(), 40);
        assert!(kept.take(30).is_none(), "80 would waste 50");
        assert!(kept.take(90).is_none());
        assert_eq!(kept.len, 80);
    }

    #[test]
    fn pool_is_bounded_and_evicts_the_oldest_buffer() {
        let mut kept = kept(&[]);
        let mut keep = |len| -> Vec<usize> {
            let freed = kept.keep(vec![0; len], 10);
            freed.iter().map(Vec::len).collect()
        };
        assert!(keep(4).is_empty());
        assert!(keep(5).is_empty());
        assert_eq!(keep(6), [4, 5]);
        assert_eq!(
            keep(11),
            [6, 11],
            "one that is too large is not kept at all"
        );
        assert_eq!(kept.len, 0);
    }

    #[test]
    fn reused_buffer_exposes_no_stale_bytes() {
        let mut first = Buffer::with_room(LEAST_LEN).unwrap();
        first.room().fill(7);
        let all = first.into_bytes(LEAST_LEN);
        assert!(all.iter().all(|byte| *byte == 7) && all.len() == LEAST_LEN);
        drop(all);
        let mut second = Buffer::with_room(LEAST_LEN).unwrap();
        second.room()[..2].copy_from_slice(b"ab");
        assert_eq!(second.into_bytes(2), "ab");
        assert!(
            Buffer::with_room(LEAST_LEN)
                .unwrap()
                .into_bytes(0)
                .is_empty()
        );
    }
}
