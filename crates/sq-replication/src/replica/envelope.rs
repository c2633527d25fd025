//! The header in front of each payload in a replica's WAL. The frame's CRC covers it.
//!
//! ```text
//!   0  version = 1       1
//!   1  partition offset  8   frames count offsets from zero in each replica
//!   9  high watermark    8   the leader's when it sent the entry
//!  17  append time       8   the leader's wall clock, milliseconds
//! ```

use bytes::{Buf, BufMut, Bytes};
use sq_storage::frame::FRAME_HEADER_LEN;
use sq_storage::{Batch, StoredFrame};

use crate::model::entry::Entry;

/// The bytes in front of each payload in a replica's frames.
pub const ENVELOPE_LEN: usize = 25;
const VERSION: u8 = 1;

/// The bytes that an entry takes in a segment.
pub(crate) fn stored_bytes(entry: &Entry) -> u64 {
    (FRAME_HEADER_LEN + ENVELOPE_LEN + entry.payload.len()) as u64
}

pub(super) fn encode(entry: Entry, high_watermark: u64) -> Batch {
    let mut envelope = Vec::with_capacity(ENVELOPE_LEN);
    envelope.put_u8(VERSION);
    envelope.put_u64(entry.offset);
    envelope.put_u64(high_watermark);
    envelope.put_u64(entry.append_time_ms);
    // With room for a frame's header.
    let mut payload = Vec::with_capacity(3);
    payload.extend([envelope.into(), entry.payload]);
    Batch {
        payload,
        record_count: entry.record_count,
        max_timestamp_ms: entry.max_timestamp_ms,
        leader_epoch: entry.leader_epoch,
    }
}

/// The inverse of [`encode`].
pub(super) fn decode_batch(batch: &Batch) -> Option<(Entry, u64)> {
    let [envelope, payload] = &*batch.payload else {
        return None;
    };
    let mut envelope = envelope.get(1..ENVELOPE_LEN)?;
    let (offset, high_watermark) = (envelope.get_u64(), envelope.get_u64());
    let entry = Entry {
        offset,
        append_time_ms: envelope.get_u64(),
        leader_epoch: batch.leader_epoch,
        ..Entry::new(payload.clone(), batch.record_count, batch.max_timestamp_ms)
    };
    Some((entry, high_watermark))
}

/// The entry in a replica's frame and the high watermark stored with it; `None` if it has none.
pub fn decode_envelope(frame: &StoredFrame) -> Option<(Entry, u64)> {
    let split = |whole: &Bytes| Some((*whole.first_chunk()?, whole.slice(ENVELOPE_LEN..)));
    let (envelope, payload): ([u8; ENVELOPE_LEN], _) = match frame.payload.parts() {
        [whole] => split(whole)?,
        [head, payload] if head.len() == ENVELOPE_LEN => (*head.first_chunk()?, payload.clone()),
        _ => split(&frame.payload.to_bytes())?,
    };
    let mut envelope = envelope.strip_prefix(&[VERSION])?;
    let (offset, high_watermark) = (envelope.get_u64(), envelope.get_u64());
    let entry = Entry {
        offset,
        append_time_ms: envelope.get_u64(),
        leader_epoch: frame.leader_epoch,
        ..Entry::new(payload, frame.record_count, frame.max_timestamp_ms)
    };
    Some((entry, high_watermark))
}
