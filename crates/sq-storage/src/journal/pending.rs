//! The journaled bytes of one file, held in memory until the file is synced.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use sq_sim::FileHandle;

use super::format::Write;
use crate::wal::segment::ZEROS;

const PAGE_LEN: u64 = 4096;
/// The most bytes per write, so that appends do not queue behind a long one.
const WRITE_LEN: u64 = 512 << 10;

/// A contiguous range of data, followed by padding.
#[derive(Clone, Debug)]
pub(super) struct Pending {
    /// Each with its position.
    pieces: VecDeque<(u64, Bytes)>,
    /// The file itself durably holds everything before this.
    synced: u64,
    end: u64,
    padded_end: u64,
}

pub(super) fn to_len(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

impl Pending {
    pub(super) fn new(position: u64) -> Self {
        Self {
            pieces: VecDeque::new(),
            synced: position,
            end: position,
            padded_end: position,
        }
    }

    /// Where the next write must start.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// The bytes held, including the padding.
    pub(super) fn range(&self) -> Range<u64> {
        self.pieces.front().map_or(self.end, |(at, _)| *at)..self.padded_end
    }

    /// The data that is not durable in the file.
    pub(super) fn unsynced(&self) -> Range<u64> {
        self.synced..self.end
    }

    /// The first boundary between writes at or after `position`, and at most [`end`](Self::end).
    pub(super) fn boundary(&self, position: u64) -> u64 {
        let next = self.pieces.partition_point(|(at, _)| *at < position);
        self.pieces.get(next).map_or(self.end, |(at, _)| *at)
    }

    /// Adds a write that starts at [`end`](Self::end).
    pub(super) fn push(&mut self, write: Write) {
        self.end += write.data.len() as u64;
        self.padded_end = self.padded_end.max(self.end + u64::from(write.padding));
        self.pieces.push_back((write.position, write.data));
    }

    pub(super) fn drop_padding(&mut self) {
        self.padded_end = self.end;
    }

    /// The held bytes that lie within `range`.
    pub(super) fn slice(&self, range: Range<u64>) -> Vec<Bytes> {
        let zeros = Bytes::from_static(&ZEROS).slice(..to_len(self.padded_end - self.end));
        let first = self.pieces.partition_point(|(at, _)| *at <= range.start);
        self.pieces
            .range(first.saturating_sub(1)..)
            .chain([&(self.end, zeros)])
            .take_while(|(at, _)| *at < range.end)
            .filter_map(|(at, piece)| {
                let from = to_len(range.start.saturating_sub(*at));
                let to = to_len(range.end - at).min(piece.len());
                (from < to).then(|| piece.slice(from..to))
            })
            .collect()
    }

    /// Frees the data before `end`, an earlier value of [`end`](Self::end). Keeps the partial last
    /// page, which the next direct write would otherwise read from the disk.
    pub(super) fn mark_synced(&mut self, end: u64) {
        let page = Bytes::from(self.slice(end - end % PAGE_LEN..end).concat());
        let count = self.pieces.partition_point(|(at, _)| *at < end);
        self.pieces.drain(..count);
        self.pieces.push_front((end - page.len() as u64, page));
        self.pieces.shrink_to(2 * count);
        self.synced = end;
    }

    /// The writes that put the held data within a range in the file. Repeating them after a failed sync is safe, because
    /// they dirty every page again.
    pub(super) fn writes(&self, Range { start, end }: Range<u64>) -> Vec<(Range<u64>, Vec<Bytes>)> {
        let mut left = self.range();
        left.start = left.start.max(start - start % PAGE_LEN);
        if end < self.end {
            // A direct write must end with a page.
            left.end = left.end.min(end.next_multiple_of(PAGE_LEN));
        }
        let mut writes = Vec::new();
        while !left.is_empty() {
            let stop = left.end.min(left.start - left.start % PAGE_LEN + WRITE_LEN);
            writes.push((left.start..stop, self.slice(left.start..stop)));
            left.start = stop;
        }
        writes
    }

    /// Writes everything held through the page cache, where a log's recovery then finds it. The caller syncs the file.
    pub(super) async fn write_unsynced(&self, file: &dyn FileHandle) -> io::Result<()> {
        for (range, data) in self.writes(0..self.end) {
            file.write_at(range.start, &data).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn slices_match_a_plain_file() {
        let mut rng = StdRng::seed_from_u64(1);
        let (mut pending, mut file) = (Pending::new(32), vec![0; 1 << 20]);
        for byte in 1..=255 {
            let (position, len) = (pending.end(), rng.random_range(1..3000));
            file[to_len(position)..][..len].fill(byte);
            let (data, padding) = (vec![byte; len].into(), rng.random_range(0..5000));
            pending.push(Write {
                position,
                data,
                padding,
            });
            if byte % 9 == 0 {
                pending.mark_synced(position);
                assert_eq!(pending.range().start, position - position % PAGE_LEN);
            }
            let held = pending.range();
            let start = rng.random_range(held.start - 32..held.end);
            let end = start + rng.random_range(32..9000);
            let expected = &file[to_len(start.max(held.start))..to_len(end.min(held.end))];
            assert_eq!(pending.slice(start..end).concat(), expected);
        }
    }
}
