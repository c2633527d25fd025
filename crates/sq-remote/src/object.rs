//! The format of an object: blocks of entries, an index with one row for each block, and a footer.
//!
//! ```text
//!   entry    0  payload length    4
//!            4  offsets           4   that it spans; at least 1
//!            8  max timestamp     8
//!           16  append time       8
//!           24  payload               empty if the offsets are lost
//!   row      0  end offset        8
//!            8  length            4
//!           12  max timestamp     8
//!           20  CRC-32            4   of the block
//!   footer   0  object id         8
//!            8  base offset       8
//!           16  blocks            4
//!           20  version = 1       2
//!           22  magic "SQTO"      4
//!           26  CRC-32            4   of the index and the footer before it
//! ```

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use sq_meta::TierObject;
use sq_replication::Entry;

/// A block takes no further entry once it has this size. It is the unit of downloads.
pub(crate) const BLOCK_BYTES: usize = 8 << 20;
const HEADER_LEN: usize = 24;
const ROW_LEN: usize = 24;
const FOOTER_LEN: usize = 30;
const VERSION: u16 = 1;
const MAGIC: &[u8; 4] = b"SQTO";

/// Why bytes are not what the metadata describes.
pub(crate) type Damage = &'static str;

/// A row of the index, or a run of entries within one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Block {
    pub(crate) offsets: Range<u64>,
    /// Its position in the object.
    pub(crate) bytes: Range<u64>,
    pub(crate) max_timestamp_ms: i64,
    /// The block's running checksum before these bytes, and after them.
    crcs: (u32, u32),
}

/// A place between two entries of a block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Boundary {
    pub(crate) offset: u64,
    position: u64,
    crc: u32,
}

/// Encodes an object piece by piece.
pub(crate) struct Encoder {
    pub(crate) object: TierObject,
    block_bytes: usize,
    index: Vec<u8>,
    /// The length, largest timestamp and checksum of the open block.
    open: (usize, i64, crc32fast::Hasher),
}

impl Encoder {
    /// `object` is empty.
    pub(crate) fn new(object: TierObject, block_bytes: usize) -> Self {
        Self {
            object,
            block_bytes,
            index: Vec::new(),
            open: (0, -1, crc32fast::Hasher::new()),
        }
    }

    /// The next bytes of the object. The entries continue its offsets.
    pub(crate) fn encode(&mut self, entries: &[Entry]) -> Bytes {
        let sizes = entries.iter().map(|entry| HEADER_LEN + entry.payload.len());
        let mut out = Vec::with_capacity(sizes.sum());
        for entry in entries {
            let at = out.len();
            out.put_u32(length(entry.payload.len()));
            out.put_u32(entry.record_count);
            out.put_i64(entry.max_timestamp_ms);
            out.put_u64(entry.append_time_ms);
            out.put_slice(&entry.payload);
            let (len, max_timestamp_ms, crc) = &mut self.open;
            crc.update(out.get(at..).unwrap_or_default());
            *len += out.len() - at;
            *max_timestamp_ms = entry.max_timestamp_ms.max(*max_timestamp_ms);
            self.object.end += u64::from(entry.record_count);
            if *len >= self.block_bytes {
                self.close_block();
            }
        }
        self.object.bytes += out.len() as u64;
        out.into()
    }

    fn close_block(&mut self) {
        let empty = (0, -1, crc32fast::Hasher::new());
        let (len, max_timestamp_ms, crc) = std::mem::replace(&mut self.open, empty);
        self.index.put_u64(self.object.end);
        self.index.put_u32(length(len));
        self.index.put_i64(max_timestamp_ms);
        self.index.put_u32(crc.finalize());
        self.object.blocks += 1;
        self.object.max_timestamp_ms = self.object.max_timestamp_ms.max(max_timestamp_ms);
    }

    /// The last bytes of the object, and its description.
    pub(crate) fn finish(mut self) -> (Bytes, TierObject) {
        if self.open.0 > 0 {
            self.close_block();
        }
        let mut out = self.index;
        put_footer(&mut out, &self.object);
        self.object.bytes += out.len() as u64;
        (out.into(), self.object)
    }
}

fn length(len: usize) -> u32 {
    // Batches are far smaller.
    u32::try_from(len).unwrap_or(u32::MAX)
}

pub(crate) fn put_footer(index: &mut Vec<u8>, object: &TierObject) {
    index.put_u64(object.id);
    index.put_u64(object.base);
    index.put_u32(object.blocks);
    index.put_u16(VERSION);
    index.put_slice(MAGIC);
    index.put_u32(crc32fast::hash(index));
}

/// The size of the last row of the index and the footer.
pub(crate) const TAIL_BYTES: u64 = (ROW_LEN + FOOTER_LEN) as u64;

/// The end offset and the number of blocks, from the last [`TAIL_BYTES`]. [`decode_index`] checks them.
pub(crate) fn decode_tail(tail: &[u8]) -> Option<(u64, u32)> {
    let end = u64::from_be_bytes(*tail.first_chunk()?);
    Some((end, tail.get(ROW_LEN + 16..)?.try_get_u32().ok()?))
}

/// The position of the index and the footer.
pub(crate) fn index_bytes(object: &TierObject) -> Range<u64> {
    let len = u64::from(object.blocks) * ROW_LEN as u64 + FOOTER_LEN as u64;
    object.bytes.saturating_sub(len)..object.bytes
}

/// Decodes the index from bytes that end where the object does.
pub(crate) fn decode_index(object: &TierObject, tail: &[u8]) -> Result<Vec<Block>, Damage> {
    let rows_len = (object.blocks as usize).saturating_mul(ROW_LEN);
    let at = tail.len().checked_sub(rows_len.saturating_add(FOOTER_LEN));
    let stored = at.and_then(|at| tail.get(at..)).ok_or("it is truncated")?;
    let rows = stored.get(..rows_len).unwrap_or_default();
    let mut expected = rows.to_vec();
    put_footer(&mut expected, object);
    if expected != stored {
        return Err("its index does not match its checksum or the metadata");
    }
    let (mut blocks, mut offset, mut position) = (Vec::new(), object.base, 0);
    for row in rows.as_chunks::<ROW_LEN>().0 {
        let mut row = row.as_slice();
        let block = Block {
            offsets: offset..row.get_u64(),
            bytes: position..position + u64::from(row.get_u32()),
            max_timestamp_ms: row.get_i64(),
            crcs: (0, row.get_u32()),
        };
        (offset, position) = (block.offsets.end, block.bytes.end);
        blocks.push(block);
    }
    let is_valid = (offset, position) == (object.end, index_bytes(object).start)
        && !blocks.iter().any(|block| block.offsets.is_empty());
    is_valid
        .then_some(blocks)
        .ok_or("its index does not cover it")
}

fn continue_crc(crc: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(crc);
    hasher.update(bytes);
    hasher.finalize()
}

impl Block {
    /// Both ends of the verified `content`, and boundaries between them at least `spacing_bytes` apart.
    pub(crate) fn boundaries(&self, content: &Bytes, spacing_bytes: u64) -> Vec<Boundary> {
        let mut last = Boundary {
            offset: self.offsets.start,
            position: self.bytes.start,
            crc: self.crcs.0,
        };
        let (mut all, mut rest, mut len) = (vec![last], content.clone(), 0);
        for entry in self.entries(content.clone()) {
            len += HEADER_LEN + entry.payload.len();
            if len as u64 >= spacing_bytes || len == rest.len() {
                last = Boundary {
                    offset: entry.end(),
                    position: last.position + len as u64,
                    crc: continue_crc(last.crc, &rest.split_to(len)),
                };
                all.push(last);
                len = 0;
            }
        }
        all
    }

    pub(crate) fn between(&self, start: &Boundary, end: &Boundary) -> Self {
        Self {
            offsets: start.offset..end.offset,
            bytes: start.position..end.position,
            max_timestamp_ms: self.max_timestamp_ms,
            crcs: (start.crc, end.crc),
        }
    }

    pub(crate) fn verify(&self, bytes: &Bytes) -> Result<(), Damage> {
        if continue_crc(self.crcs.0, bytes) != self.crcs.1 {
            return Err("a block does not match its checksum");
        }
        let mut entries = self.entries(bytes.clone());
        let end = entries.by_ref().last().map(|entry| entry.end());
        (end == Some(self.offsets.end) && entries.rest.is_empty())
            .then_some(())
            .ok_or("a block does not hold its offsets")
    }

    /// The entries in this block's bytes, which they share.
    pub(crate) fn entries(&self, bytes: Bytes) -> Entries {
        Entries {
            rest: bytes,
            offset: self.offsets.start,
        }
    }
}

/// Ends at the first malformed entry.
pub(crate) struct Entries {
    rest: Bytes,
    offset: u64,
}

impl Iterator for Entries {
    type Item = Entry;

    fn next(&mut self) -> Option<Entry> {
        let mut header = self.rest.get(..HEADER_LEN)?;
        let (len, count) = (header.get_u32() as usize, header.get_u32());
        let (max_timestamp_ms, append_time_ms) = (header.get_i64(), header.get_u64());
        let end = self.offset.checked_add(count.into())?;
        if count == 0 || len > self.rest.len() - HEADER_LEN {
            return None;
        }
        self.rest.advance(HEADER_LEN);
        let mut entry = Entry::new(self.rest.split_to(len), count, max_timestamp_ms);
        entry.offset = std::mem::replace(&mut self.offset, end);
        entry.append_time_ms = append_time_ms;
        Some(entry)
    }
}
