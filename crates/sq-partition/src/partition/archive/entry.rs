//! The payload of an archive entry: annotations, then a batch as consumers receive it.
//!
//! ```text
//!   0  version = 1       1
//!   1  aborted from      8   the first offset of the batch's transaction if that aborted; else -1, or
//!                            -2 minus its corrected time, which older releases read as -1
//!   9  delete deadline   8   Unix milliseconds, or -1
//!  17  batch                 with its base offset and leader epoch
//! ```
//!
//! An entry spans its batch and the gap before it, so a read inside a gap finds the next batch.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use sq_protocol::batch::{BatchHeader, RecordError, Unpacked, empty_batch};
use sq_replication::Entry;

use crate::partition::StoredBatch;
pub use crate::partition::types::Annotations;

/// The bytes in front of the batch.
pub const ANNOTATIONS_LEN: usize = 17;
const VERSION: u8 = 1;
const MAX_CORRECTED_MS: u64 = i64::MAX as u64 - 1;

/// The most offsets that one empty batch covers.
pub const MAX_GAP: u64 = i32::MAX as u64;

/// The entry for `batch` and the offsets from `from` up to it, of which there are at most [`MAX_GAP`].
pub fn encode(from: u64, batch: &StoredBatch) -> Entry {
    let annotations = batch.archived.unwrap_or_default();
    let mut payload = Vec::with_capacity(ANNOTATIONS_LEN + batch.size_bytes());
    payload.put_u8(VERSION);
    let corrected = annotations
        .corrected_ms
        .map(|ms| !(ms.min(MAX_CORRECTED_MS) + 1));
    payload.put_u64(annotations.aborted_from.or(corrected).unwrap_or(u64::MAX));
    payload.put_u64(annotations.deadline_ms.unwrap_or(u64::MAX));
    batch.copy_to(&mut payload);
    let count = u32::try_from(batch.end_offset - from).unwrap_or(u32::MAX);
    let mut entry = Entry::new(payload.into(), count, batch.max_timestamp_ms);
    entry.offset = from;
    entry.append_time_ms = batch.append_time_ms;
    entry.leader_epoch = batch
        .header()
        .map_or(0, |header| header.leader_epoch.max(0).cast_unsigned());
    entry
}

/// The batch in an archive entry; `None` if it is not one.
pub fn decode(entry: &Entry) -> Option<StoredBatch> {
    let mut front = entry
        .payload
        .get(..ANNOTATIONS_LEN)?
        .strip_prefix(&[VERSION])?;
    let first = front.get_i64();
    let annotations = Annotations {
        aborted_from: first.try_into().ok(),
        corrected_ms: (-2_i64)
            .checked_sub(first)
            .and_then(|ms| ms.try_into().ok()),
        deadline_ms: front.get_i64().try_into().ok(),
    };
    let batch = entry.payload.slice(ANNOTATIONS_LEN..);
    let header = BatchHeader::parse(&batch).filter(|header| header.size() == Some(batch.len()))?;
    let base_offset = header.base_offset.try_into().ok();
    Some(StoredBatch {
        base_offset: base_offset.filter(|base| *base < entry.end())?,
        end_offset: entry.end(),
        max_timestamp_ms: entry.max_timestamp_ms,
        prefix: None,
        payload: batch.into(),
        append_time_ms: entry.append_time_ms,
        archived: Some(annotations),
    })
}

/// An empty batch over the start of `offsets`.
pub fn gap(offsets: Range<u64>, leader_epoch: i32, append_time_ms: u64) -> StoredBatch {
    let count = i32::try_from(offsets.end - offsets.start).unwrap_or(i32::MAX);
    StoredBatch {
        base_offset: offsets.start,
        end_offset: offsets.start + u64::from(count.unsigned_abs()),
        max_timestamp_ms: -1,
        prefix: None,
        payload: empty_batch(offsets.start.cast_signed(), count, leader_epoch).into(),
        append_time_ms,
        archived: Some(Annotations::default()),
    }
}

/// Replaces the bytes of `batch` with those of a thinned copy.
pub fn replace_bytes(batch: &mut StoredBatch, bytes: Bytes) {
    (batch.prefix, batch.payload) = (None, bytes.into());
}

/// Removes the records below `start` from a batch that a trim has cut. `None` if none is left.
pub fn without_deleted(
    mut batch: StoredBatch,
    start: u64,
    max_decompressed_bytes: usize,
) -> Result<Option<StoredBatch>, RecordError> {
    if batch.base_offset < start {
        let all = Unpacked::new(batch.to_bytes(), max_decompressed_bytes)?;
        let Some(thinned) = all.retain(|record| record.offset.cast_unsigned() >= start)? else {
            return Ok(None);
        };
        batch.max_timestamp_ms = thinned.max_timestamp;
        replace_bytes(&mut batch, thinned.batch);
    }
    Ok(Some(batch))
}

/// Whether compaction or a recovery may have left `batch` without a record at or after `offset`.
pub(crate) fn may_lack_records_from(batch: &StoredBatch, offset: u64) -> bool {
    let is_thinned = |header: BatchHeader| header.record_count <= header.last_offset_delta;
    batch.is_empty() || batch.base_offset < offset && batch.header().is_some_and(is_thinned)
}

#[test]
fn entries_round_trip_and_a_wrong_size_is_refused() {
    let mut batch = gap(10..15, 3, 77);
    batch.archived = Some(Annotations {
        aborted_from: Some(0),
        deadline_ms: Some(1 << 41),
        corrected_ms: None,
    });
    let entry = encode(4, &batch);
    assert_eq!((entry.offset, entry.end(), entry.leader_epoch), (4, 15, 3));
    assert_eq!(
        format!("{:?}", decode(&entry).unwrap()),
        format!("{batch:?}")
    );
    for length in 0..entry.payload.len() {
        let mut short = entry.clone();
        short.payload.truncate(length);
        assert!(decode(&short).is_none());
    }
}

#[test]
fn a_corrected_time_is_stored_as_a_negative_offset() {
    for corrected_ms in [None, Some(0), Some(1 << 41), Some(MAX_CORRECTED_MS)] {
        let mut batch = gap(10..15, 3, 77);
        batch.archived = Some(Annotations {
            corrected_ms,
            ..Annotations::default()
        });
        let entry = encode(4, &batch);
        assert!((&entry.payload[1..]).get_i64() < 0);
        assert_eq!(decode(&entry).unwrap().archived, batch.archived);
    }
}
