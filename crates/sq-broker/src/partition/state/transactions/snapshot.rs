//! State snapshot version 3, which adds transactions around a version 2 snapshot. It is written
//! only for a partition that has any. Integers are big-endian.
//!
//! ```text
//!   0  magic "SQPR"        4
//!   4  version = 3         2
//!   6  zero                2
//!   8  length              8   then a version 2 snapshot
//!   …  pruned to           8
//!   …  producers           8   then for each, by id:
//!        producer id       8
//!        epoch             2
//!        first offset      8   of its open transaction; -1 for none
//!        begun, ms         8
//!        ended number      4   -1 for none
//!        last offset       8
//!        last append, ms   8
//!   …  aborted ranges          to the end, by marker offset: producer id 8, first offset 8, marker offset 8
//!   …  CRC-32              4   of all preceding bytes
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut, TryGetError};

use super::{AbortedRange, TransactionalProducer, Transactions};
use crate::partition::state::producers::SnapshotDamage;

const PREFIX: &[u8; 8] = b"SQPR\0\x03\0\0";
const CRC_LEN: usize = 4;

impl Transactions {
    /// Adds the committed transactions to a version 2 snapshot.
    pub(in crate::partition::state) fn wrap(&self, inner: Bytes) -> Bytes {
        if self.producers.is_empty() && self.aborted.is_empty() && self.pruned_to == 0 {
            return inner;
        }
        let mut out = BytesMut::from(&PREFIX[..]);
        out.put_u64(inner.len() as u64);
        out.put_slice(&inner);
        out.put_u64(self.pruned_to);
        out.put_u64(self.producers.len() as u64);
        for (id, producer) in &self.producers {
            let (first_offset, begun_ms) = producer.open.unwrap_or((u64::MAX, 0));
            out.put_i64(*id);
            out.put_i16(producer.epoch);
            out.put_u64(first_offset);
            out.put_u64(begun_ms);
            out.put_u32(producer.ended.unwrap_or(u32::MAX));
            out.put_u64(producer.last_offset);
            out.put_u64(producer.active_ms);
        }
        for range in &self.aborted {
            out.put_i64(range.producer_id);
            out.put_u64(range.first_offset);
            out.put_u64(range.marker_offset);
        }
        let crc = crc32fast::hash(&out);
        out.put_u32(crc);
        out.freeze()
    }

    /// Splits a snapshot of any version into its transactions and the rest.
    pub(in crate::partition::state) fn unwrap(
        file: &[u8],
    ) -> Result<(Self, &[u8]), SnapshotDamage> {
        if !file.starts_with(PREFIX) {
            return Ok((Self::default(), file));
        }
        let (content, crc) = file
            .split_last_chunk::<CRC_LEN>()
            .ok_or(SnapshotDamage::Header)?;
        if crc32fast::hash(content) != u32::from_be_bytes(*crc) {
            return Err(SnapshotDamage::Checksum);
        }
        let mut rest = content.get(PREFIX.len()..).unwrap_or_default();
        let length = rest
            .try_get_u64()
            .ok()
            .and_then(|length| usize::try_from(length).ok());
        let inner = length.and_then(|length| rest.split_off(..length));
        let decoded = decode(rest)
            .ok()
            .filter(|t| t.aborted.iter().is_sorted_by_key(|r| r.marker_offset));
        decoded.zip(inner).ok_or(SnapshotDamage::Content)
    }
}

fn decode(mut rest: &[u8]) -> Result<Transactions, TryGetError> {
    let mut all = Transactions {
        pruned_to: rest.try_get_u64()?,
        ..Transactions::default()
    };
    for _ in 0..rest.try_get_u64()? {
        let id = rest.try_get_i64()?;
        let producer = TransactionalProducer {
            epoch: rest.try_get_i16()?,
            open: Some((rest.try_get_u64()?, rest.try_get_u64()?))
                .filter(|open| open.0 != u64::MAX),
            ended: rest.try_get_i32()?.try_into().ok(),
            last_offset: rest.try_get_u64()?,
            active_ms: rest.try_get_u64()?,
        };
        all.open.extend(producer.open);
        all.producers.insert(id, producer);
    }
    while !rest.is_empty() {
        all.aborted.push_back(AbortedRange {
            producer_id: rest.try_get_i64()?,
            first_offset: rest.try_get_u64()?,
            marker_offset: rest.try_get_u64()?,
        });
    }
    Ok(all)
}
