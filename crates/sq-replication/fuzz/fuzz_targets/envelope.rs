//! Decodes arbitrary bytes, split at an arbitrary point, as the payload of a replica's frame.

#![no_main]

use bytes::Bytes;
use sq_replication::{ENVELOPE_LEN, decode_envelope};
use sq_storage::StoredFrame;
use sq_storage::frame::FrameKind;

libfuzzer_sys::fuzz_target!(|input: (u8, &[u8])| {
    let (split, data) = input;
    let (head, rest) = data.split_at(data.len().min(split.into()));
    let frame = StoredFrame {
        base_offset: 0,
        record_count: 1,
        max_timestamp_ms: 0,
        append_time_ms: 0,
        leader_epoch: 0,
        kind: FrameKind::Batch,
        payload: [head, rest].map(Bytes::copy_from_slice).as_slice().into(),
    };
    let payload = decode_envelope(&frame).map(|(entry, _)| entry.payload);
    assert_eq!(
        payload.as_deref(),
        data.get(ENVELOPE_LEN..).filter(|_| data[0] == 1)
    );
});
