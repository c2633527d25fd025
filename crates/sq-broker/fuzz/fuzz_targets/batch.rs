//! Fuzzes batch validation, record decoding, recompression, thinning and timestamp lookups. Each
//! input runs as it is, with its checksum fixed, and as the records behind a valid header.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use sq_protocol::batch::{
    self, BatchBuilder, BatchHeader, Compression, assign, lookup_timestamp, validate_produced,
};

const MAX: usize = 1 << 20;

fuzz_target!(|input: &[u8]| {
    check(Bytes::copy_from_slice(input));
    if input.len() >= 21 {
        let mut mended = input.to_vec();
        let crc = crc32c::crc32c(&mended[21..]);
        mended[17..21].copy_from_slice(&crc.to_be_bytes());
        check(mended.into());
    }
    if let [codec, count, body @ ..] = input {
        let mut builder = BatchBuilder::new();
        for _ in 0..=count % 4 {
            builder.push(0, None, None, &[]);
        }
        let mut framed = [&builder.finish()[..batch::HEADER_LEN], body].concat();
        framed[8..12].copy_from_slice(&(49 + body.len() as u32).to_be_bytes());
        framed[22] = codec % 5;
        check_records(&framed.into());
    }
});

/// An accepted batch decodes, and keeps its records when it is recompressed.
fn check_records(bytes: &Bytes) {
    let decode = |bytes: &Bytes| batch::records(bytes, MAX)?.collect::<Result<Vec<_>, _>>();
    let decoded = decode(bytes);
    let unpacked = sq_protocol::batch::Unpacked::new(bytes.clone(), MAX);
    let thinned = unpacked.and_then(|batch| batch.retain(|record| record.offset % 2 == 0));
    if matches!(decoded, Err(batch::RecordError::TooLarge { .. })) {
        return;
    }
    let Ok(summary) = batch::validate_records(bytes, MAX) else {
        return;
    };
    // Validation allows a larger zstd window than decoding within `MAX`.
    if matches!(decoded, Err(batch::RecordError::Compression(_))) && bytes[22] & 7 == 4 {
        return;
    }
    let records = decoded.expect("a valid batch decodes");
    let shared = batch::shared_records(bytes, MAX).and_then(Iterator::collect);
    assert_eq!(shared.as_ref(), Ok(&records));
    let max = records.iter().map(|r| r.timestamp).fold(-1, i64::max);
    assert_eq!(summary.max_timestamp, max);
    let even: Vec<_> = records
        .iter()
        .filter(|r| r.offset % 2 == 0)
        .cloned()
        .collect();
    let kept = thinned.expect("a valid batch can be thinned");
    let kept = kept.map_or(Ok(Vec::new()), |kept| decode(&kept.batch));
    // Thinning raises an append time below -1. Only the broker sets append times, and none is negative.
    let has_negative_append_time = bytes[22] & 8 != 0 && records.iter().any(|r| r.timestamp < -1);
    // The encoder's zstd window may exceed `MAX`.
    assert!(kept == Ok(even) || bytes[22] & 7 == 4 || has_negative_append_time);
    for codec in [Compression::None, Compression::Snappy, Compression::Lz4] {
        let other = batch::recompress(bytes, codec, MAX).expect("a valid batch recompresses");
        assert_eq!(batch::validate_records(&other, MAX), Ok(summary));
        assert_eq!(decode(&other).as_ref(), Ok(&records));
    }
}

fn check(records: Bytes) {
    check_records(&records);
    let base = 1 << 40;
    let [front, rest] = assign(&records, base, 3);
    let stored = Bytes::from([front, rest].concat());
    assert_eq!(stored.len(), records.len());
    let header = BatchHeader::parse(&stored);
    if let Ok(produced) = validate_produced(&records, MAX, 12) {
        let stored = header.expect("what is valid has a header");
        assert_eq!(
            (
                produced.base_offset,
                stored.base_offset,
                stored.leader_epoch
            ),
            (0, base, 3)
        );
        assert_eq!(
            (produced.crc, produced.record_count),
            (stored.crc, stored.record_count)
        );
        assert_eq!(stored.size(), Some(records.len()));
        assert!(stored.last_offset() >= base && produced.last_sequence() >= -1);
    }
    for timestamp in [i64::MIN, 0, header.map_or(1, |header| header.max_timestamp)] {
        if let Ok(Some((offset, found))) = lookup_timestamp(&stored, timestamp, 0, MAX) {
            let header = header.expect("an answer comes from a batch");
            assert!(found >= timestamp);
            assert!(offset >= header.base_offset);
        }
    }
}
