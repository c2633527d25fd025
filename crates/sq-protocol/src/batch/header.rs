//! The record batch header.

use bytes::{BufMut, Bytes};

use super::codec::Compression;

/// The base and maximum timestamps that tell an [unsynced gap](BatchHeader::is_unsynced_gap).
pub(super) const UNSYNCED_TIMESTAMPS: (i64, i64) = (-2, 0);

/// The header size in bytes.
pub const HEADER_LEN: usize = 61;

/// Bytes that the batch length does not count.
pub(super) const LENGTH_OVERHEAD: usize = 12;

/// Position of the magic byte.
pub(super) const MAGIC_AT: usize = 16;

/// Position of the first checksummed byte.
const CRC_FROM: usize = 21;

/// The timestamp type bit of the attributes.
const LOG_APPEND_TIME: i16 = 0x08;
pub(super) const TRANSACTIONAL: i16 = 0x10;
pub(super) const CONTROL: i16 = 0x20;

/// The header of a record batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// The first record's offset; 0 from a producer.
    pub base_offset: i64,
    /// The number of bytes after this field.
    pub batch_length: i32,
    /// The leader's epoch when it appended the batch; any from a producer.
    pub leader_epoch: i32,
    /// The format's version, 2.
    pub magic: i8,
    /// CRC-32C of everything from the attributes on.
    pub crc: u32,
    /// Codec and flags.
    pub attributes: Attributes,
    /// The last record's offset less the first one's.
    pub last_offset_delta: i32,
    /// The first record's timestamp, in ms.
    pub base_timestamp: i64,
    /// The greatest timestamp, in ms.
    pub max_timestamp: i64,
    /// The producer's id, −1 for none.
    pub producer_id: i64,
    /// The producer's epoch.
    pub producer_epoch: i16,
    /// The first record's sequence number.
    pub base_sequence: i32,
    /// How many records there are.
    pub record_count: i32,
}

/// A batch's attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attributes(pub i16);

impl Attributes {
    /// The codec, or `None` if it is unknown.
    pub fn compression(self) -> Option<Compression> {
        Compression::from_bits(self.0)
    }

    /// Whether every record has the broker's append time, stored as the max timestamp.
    pub fn is_log_append_time(self) -> bool {
        self.0 & LOG_APPEND_TIME != 0
    }

    /// Whether the batch is part of a transaction.
    pub fn is_transactional(self) -> bool {
        self.0 & TRANSACTIONAL != 0
    }

    /// Whether this is a control batch.
    pub fn is_control(self) -> bool {
        self.0 & CONTROL != 0
    }
}

impl BatchHeader {
    /// The header at the front of `bytes`; `None` if there are fewer than [`HEADER_LEN`].
    ///
    /// Nothing is checked: not even that the magic is 2.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes.get(..HEADER_LEN)?;
        Some(Self {
            base_offset: i64::from_be_bytes(take(&mut rest)?),
            batch_length: i32::from_be_bytes(take(&mut rest)?),
            leader_epoch: i32::from_be_bytes(take(&mut rest)?),
            magic: i8::from_be_bytes(take(&mut rest)?),
            crc: u32::from_be_bytes(take(&mut rest)?),
            attributes: Attributes(i16::from_be_bytes(take(&mut rest)?)),
            last_offset_delta: i32::from_be_bytes(take(&mut rest)?),
            base_timestamp: i64::from_be_bytes(take(&mut rest)?),
            max_timestamp: i64::from_be_bytes(take(&mut rest)?),
            producer_id: i64::from_be_bytes(take(&mut rest)?),
            producer_epoch: i16::from_be_bytes(take(&mut rest)?),
            base_sequence: i32::from_be_bytes(take(&mut rest)?),
            record_count: i32::from_be_bytes(take(&mut rest)?),
        })
    }

    /// Encodes the header with the checksum that it has when followed by `body`.
    pub(super) fn encode(&self, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_LEN);
        out.put_i64(self.base_offset);
        out.put_i32(self.batch_length);
        out.put_i32(self.leader_epoch);
        out.put_i8(self.magic);
        out.put_u32(0);
        out.put_i16(self.attributes.0);
        out.put_i32(self.last_offset_delta);
        out.put_i64(self.base_timestamp);
        out.put_i64(self.max_timestamp);
        out.put_i64(self.producer_id);
        out.put_i16(self.producer_epoch);
        out.put_i32(self.base_sequence);
        out.put_i32(self.record_count);
        let crc = crc32c::crc32c_append(checksum(&out), body);
        out.splice(MAGIC_AT + 1..CRC_FROM, crc.to_be_bytes());
        out
    }

    /// The declared size in bytes, or `None` if it is negative.
    pub fn size(&self) -> Option<usize> {
        usize::try_from(self.batch_length)
            .ok()?
            .checked_add(LENGTH_OVERHEAD)
    }

    /// Whether the max timestamp is plausible. Sarama up to 1.45.0 sends -1.
    pub fn tells_max_timestamp(&self) -> bool {
        self.max_timestamp >= self.base_timestamp
    }

    /// Whether the batch stands for lost records. The gaps that a mirror copies have a timestamp.
    pub fn is_loss(&self) -> bool {
        self.record_count == 0 && self.max_timestamp == -1
    }

    /// Whether the batch stands for cached writes that may be lost. No transaction had a part in those.
    pub fn is_unsynced_gap(&self) -> bool {
        self.record_count == 0 && (self.base_timestamp, self.max_timestamp) == UNSYNCED_TIMESTAMPS
    }

    /// Whether the batch has a producer id.
    pub fn is_idempotent(&self) -> bool {
        self.producer_id >= 0
    }

    /// The last record's sequence number, wrapping to 0 after `i32::MAX`.
    pub fn last_sequence(&self) -> i32 {
        let last = i64::from(self.base_sequence) + i64::from(self.last_offset_delta);
        let wrapped = last.rem_euclid(i64::from(i32::MAX) + 1);
        i32::try_from(wrapped).unwrap_or(i32::MAX)
    }

    /// The last record's offset, once the batch has been given a base offset.
    pub fn last_offset(&self) -> i64 {
        self.base_offset
            .saturating_add(self.last_offset_delta.into())
    }
}

/// The CRC-32C of a whole batch's covered part.
pub fn checksum(batch: &[u8]) -> u32 {
    crc32c::crc32c(batch.get(CRC_FROM..).unwrap_or_default())
}

/// Sets the base offset and leader epoch. Returns a new prefix and the unchanged rest, without
/// copying. The checksum stays valid. Input too short to hold the fields is returned unchanged.
pub fn assign(batch: &Bytes, base_offset: i64, leader_epoch: i32) -> [Bytes; 2] {
    match assigned_prefix(batch, base_offset, leader_epoch) {
        Some(prefix) => [Bytes::copy_from_slice(&prefix), batch.slice(PREFIX_LEN..)],
        None => [Bytes::new(), batch.clone()],
    }
}

/// The bytes of a batch up to the end of its leader epoch.
pub const PREFIX_LEN: usize = MAGIC_AT;

/// What [`assign`] puts in place of the first bytes. `None` if there are too few.
pub fn assigned_prefix(
    batch: &[u8],
    base_offset: i64,
    leader_epoch: i32,
) -> Option<[u8; PREFIX_LEN]> {
    let mut prefix = *batch.first_chunk()?;
    *<[u8]>::first_chunk_mut(&mut prefix)? = base_offset.to_be_bytes();
    *<[u8]>::last_chunk_mut(&mut prefix)? = leader_epoch.to_be_bytes();
    Some(prefix)
}

/// Returns the header that gives every record of `batch` the log append time `now_ms`.
pub fn stamp_append_time(batch: &[u8], now_ms: i64) -> Option<Bytes> {
    let mut header = BatchHeader::parse(batch)?;
    header.attributes.0 |= LOG_APPEND_TIME;
    header.max_timestamp = now_ms;
    Some(header.encode(batch.get(HEADER_LEN..)?).into())
}

/// Returns `batch` as its producer would have written it outside a transaction.
pub fn without_transaction(batch: &[u8]) -> Option<Bytes> {
    let (mut header, records) = (BatchHeader::parse(batch)?, batch.get(HEADER_LEN..)?);
    header.attributes.0 &= !TRANSACTIONAL;
    Some([&header.encode(records)[..], records].concat().into())
}

/// Splits concatenated batches, as in a fetch response. Ignores an incomplete last batch.
pub fn split(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let size = BatchHeader::parse(&bytes)?.size()?;
        (HEADER_LEN..=bytes.len())
            .contains(&size)
            .then(|| bytes.split_to(size))
    })
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (bytes, tail) = rest.split_first_chunk::<N>()?;
    *rest = tail;
    Some(*bytes)
}
