//! The snapshot format for producers and leader epochs, version 2. Integers are big-endian.
//!
//! ```text
//!   0  magic "SQPR"        4
//!   4  version = 2         2
//!   6  zero                2
//!   8  offset              8   the state is that of the log below this offset
//!  16  producers           4
//!  20  then for each, the one that wrote longest ago first:
//!        producer id       8
//!        last append, ms   8
//!        epoch             2
//!        may skip          1   1 if cached batches may be lost, from feature level 16; otherwise 0
//!        batches           1   then for each, oldest first:
//!          first sequence  4
//!          last sequence   4
//!          base offset     8
//!   …  leader epochs       4
//!      then for each, the oldest first:
//!        epoch             4
//!        first offset      8
//!   …  CRC-32              4   of all preceding bytes
//! ```
//!
//! Version 1, also used by legacy `{offset:020}.producers` files, has no leader epochs and implies
//! epoch 0. Snapshots of a newer version are ignored, and the segments are replayed.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::table::{BATCHES_PER_PRODUCER, BatchEntry, Producer, ProducerLimits, ProducerTable};
use crate::partition::state::leader_epochs::{EpochStart, LeaderEpochs};

const MAGIC: &[u8; 4] = b"SQPR";
const VERSION: u16 = 2;
const WITHOUT_EPOCHS: u16 = 1;
const HEADER_LEN: usize = 20;
const PRODUCER_LEN: usize = 20;
const BATCH_LEN: usize = 16;
const EPOCHS_LEN: usize = 4;
const EPOCH_LEN: usize = 12;
const CRC_LEN: usize = 4;

/// Why a snapshot is unusable. Recovery then uses an older one or replays the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotDamage {
    /// The header is missing or invalid.
    #[error("invalid producer snapshot header")]
    Header,
    /// A later version wrote it.
    #[error("unsupported snapshot version {0}; the newest supported is {VERSION}")]
    Version(u16),
    /// The checksum does not match.
    #[error("the checksum does not match")]
    Checksum,
    /// The checksum matches, but the content is invalid.
    #[error("malformed snapshot entries")]
    Content,
}

impl ProducerTable {
    /// Encodes this table and `epochs` as the state below `offset`.
    pub fn encode_snapshot(&self, epochs: &LeaderEpochs, offset: u64) -> Bytes {
        let worst = PRODUCER_LEN + BATCHES_PER_PRODUCER * BATCH_LEN;
        let most = HEADER_LEN + self.len() * worst + EPOCHS_LEN + epochs.iter().len() * EPOCH_LEN;
        let mut file = BytesMut::with_capacity(most + CRC_LEN);
        file.put_slice(MAGIC);
        file.put_u16(VERSION);
        file.put_u16(0);
        file.put_u64(offset);
        let stored: Vec<_> = self.iter().filter(|(_, p)| !p.batches.is_empty()).collect();
        file.put_u32(u32::try_from(stored.len()).unwrap_or(u32::MAX));
        for (id, producer) in stored {
            file.put_i64(id);
            file.put_u64(producer.last_append_ms);
            file.put_i16(producer.epoch);
            file.put_u8(self.may_skip.contains_key(&id).into());
            file.put_u8(u8::try_from(producer.batches.len()).unwrap_or(u8::MAX));
            for batch in &producer.batches {
                file.put_i32(batch.first_sequence);
                file.put_i32(batch.last_sequence);
                file.put_u64(batch.base_offset);
            }
        }
        file.put_u32(u32::try_from(epochs.iter().len()).unwrap_or(u32::MAX));
        for EpochStart { epoch, offset } in epochs.iter() {
            file.put_i32(*epoch);
            file.put_u64(*offset);
        }
        let crc = crc32fast::hash(&file);
        file.put_u32(crc);
        file.freeze()
    }

    /// The table and the epochs in a snapshot, and the offset below which they are the log's state.
    ///
    /// # Errors
    /// The snapshot is damaged.
    pub fn decode_snapshot(
        file: &[u8],
        limits: ProducerLimits,
    ) -> Result<(Self, LeaderEpochs, u64), SnapshotDamage> {
        let (content, crc) = file
            .split_last_chunk::<CRC_LEN>()
            .ok_or(SnapshotDamage::Header)?;
        let mut rest = content;
        if rest.len() < HEADER_LEN || !rest.starts_with(MAGIC) {
            return Err(SnapshotDamage::Header);
        }
        rest.advance(MAGIC.len());
        let version = rest.get_u16();
        if !matches!(version, WITHOUT_EPOCHS | VERSION) {
            return Err(SnapshotDamage::Version(version));
        }
        if crc32fast::hash(content) != u32::from_be_bytes(*crc) {
            return Err(SnapshotDamage::Checksum);
        }
        let _zero = rest.get_u16();
        let offset = rest.get_u64();
        let mut table = Self::new(limits);
        for _ in 0..rest.get_u32() {
            let (id, producer, may_skip) = decode_producer(&mut rest)?;
            table.put(id, producer);
            table.may_skip.extend(may_skip.then_some((id, None)));
        }
        let epochs = if version == WITHOUT_EPOCHS {
            LeaderEpochs::before_any()
        } else {
            decode_epochs(&mut rest)?
        };
        if rest.is_empty() {
            Ok((table, epochs, offset))
        } else {
            Err(SnapshotDamage::Content)
        }
    }
}

fn decode_epochs(rest: &mut &[u8]) -> Result<LeaderEpochs, SnapshotDamage> {
    let count = rest.try_get_u32().map_err(|_| SnapshotDamage::Content)?;
    // The remaining bytes must match the count, which bounds the allocation.
    if usize::try_from(count).ok() != Some(rest.len() / EPOCH_LEN) {
        return Err(SnapshotDamage::Content);
    }
    let mut starts = Vec::with_capacity(rest.len() / EPOCH_LEN);
    while rest.len() >= EPOCH_LEN {
        starts.push(EpochStart {
            epoch: rest.get_i32(),
            offset: rest.get_u64(),
        });
    }
    LeaderEpochs::from_starts(starts).ok_or(SnapshotDamage::Content)
}

fn decode_producer(rest: &mut &[u8]) -> Result<(i64, Producer, bool), SnapshotDamage> {
    if rest.len() < PRODUCER_LEN {
        return Err(SnapshotDamage::Content);
    }
    let id = rest.get_i64();
    let last_append_ms = rest.get_u64();
    let mut producer = Producer::new(rest.get_i16());
    producer.last_append_ms = last_append_ms;
    let (may_skip, batches) = (rest.get_u8(), usize::from(rest.get_u8()));
    if may_skip > 1 || batches > BATCHES_PER_PRODUCER || rest.len() < batches * BATCH_LEN {
        return Err(SnapshotDamage::Content);
    }
    for _ in 0..batches {
        producer.batches.push_back(BatchEntry {
            first_sequence: rest.get_i32(),
            last_sequence: rest.get_i32(),
            base_offset: rest.get_u64(),
        });
    }
    Ok((id, producer, may_skip == 1))
}
