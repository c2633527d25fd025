//! The lookup by timestamp, within one batch, under every codec.

use bytes::Bytes;
use kafka_protocol::records::Compression as Codec;
use proptest::prelude::{ProptestConfig, Strategy, any, prop_assert, prop_assert_eq, proptest};
use sq_protocol::batch::{
    Compression, LookupError, assign, greatest_timestamp, lookup_greatest, lookup_timestamp,
    validate_produced,
};

use super::batches::{CODECS, MAX, NOW, batch_of, encode, record, with};
use crate::alloc::measure;

/// Offsets 10 to 13 are at 2, 4, 6 and 8 ms. A lookup between two finds the later record and its
/// own timestamp; one after the last finds nothing.
#[test]
fn a_lookup_finds_the_first_record_at_or_after_a_time() {
    for (codec, _) in CODECS {
        let stored = Bytes::from(assign(&batch_of(&[2, 4, 6, 8], codec), 10, 0).concat());
        for (timestamp, found) in [
            (i64::MIN, Some((10, 2))),
            (2, Some((10, 2))),
            (3, Some((11, 4))),
            (8, Some((13, 8))),
            (9, None),
            (i64::MAX, None),
        ] {
            let result = lookup_timestamp(&stored, timestamp, 0, MAX).unwrap();
            assert_eq!(result, found, "{codec:?} at {timestamp}");
        }
    }
}

#[test]
fn lookups_find_records_in_a_batch_without_a_max_timestamp() {
    for (codec, _) in CODECS {
        let batch = with(&batch_of(&[5, 9, 7], codec), 35, &(-1_i64).to_be_bytes());
        assert_eq!(greatest_timestamp(&batch, MAX).unwrap(), 9, "{codec:?}");
        assert_eq!(lookup_timestamp(&batch, 6, 0, MAX).unwrap(), Some((1, 9)));
        assert_eq!(lookup_timestamp(&batch, 10, 0, MAX).unwrap(), None);
        let cut = greatest_timestamp(&batch, 20);
        assert!(cut.is_err(), "{codec:?}: {cut:?}");
    }
}

/// With log append time, every record has the header's max timestamp, regardless of the base timestamp.
#[test]
fn log_append_time_overrides_a_later_base_timestamp() {
    let batch = batch_of(&[5, 9, 7], Codec::None);
    let batch = with(&with(&batch, 21, &[0, 8]), 35, &3_i64.to_be_bytes());
    assert_eq!(lookup_timestamp(&batch, 3, 0, MAX).unwrap(), Some((0, 3)));
    assert_eq!(lookup_timestamp(&batch, 4, 0, MAX).unwrap(), None);
}

fn timestamps() -> impl Strategy<Value = Vec<i64>> {
    proptest::collection::vec(-5_i64..1_000_000, 1..40)
}

proptest! {
    // Debug builds compress slowly, and each case does so five times.
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_lookup_matches_a_linear_scan(
        timestamps in timestamps(),
        asked in -10_i64..1_000_010,
        base in 0_i64..1 << 50,
        size in 0_usize..1000,
    ) {
        let value = Bytes::from(vec![b'x'; size]);
        let records: Vec<_> =
            timestamps.iter().enumerate().map(|(i, t)| record(i, *t, value.clone())).collect();
        let first = timestamps.iter().enumerate().find(|(_, t)| **t >= asked);
        let wanted = first.map(|(index, t)| (base + index as i64, *t));
        for (codec, _) in CODECS {
            let stored = Bytes::from(assign(&encode(&records, codec), base, 0).concat());
            prop_assert_eq!(lookup_timestamp(&stored, asked, 0, MAX).unwrap(), wanted, "{:?}", codec);
        }
    }

    #[test]
    fn a_lookup_in_corrupt_records_uses_bounded_memory(
        timestamps in timestamps(),
        flips in proptest::collection::vec(any::<u16>(), 1..6),
        cut in any::<u16>(),
    ) {
        for (codec, _) in CODECS {
            let mut noisy = batch_of(&timestamps, codec).to_vec();
            for flip in &flips {
                let at = 23 + usize::from(*flip) % (noisy.len() - 23);
                noisy[at] ^= 1 << (flip % 8);
            }
            let keep = if cut % 2 == 0 { noisy.len() } else { usize::from(cut) % noisy.len() };
            noisy.truncate(keep);
            let noisy = Bytes::from(noisy);
            let (_, asked) = measure(|| lookup_timestamp(&noisy, 500_000, 0, 1 << 16));
            // Only the codecs' fixed tables and windows, independent of the input.
            prop_assert!(asked.peak < 9 << 20, "{codec:?}: {asked:?}");
        }
    }
}

/// Regression: when the log started inside a batch, lookups returned deleted offsets, which were out of range.
#[test]
fn a_lookup_skips_records_below_the_start_offset() {
    for (codec, _) in CODECS {
        let stored = Bytes::from(assign(&batch_of(&[2, 8, 6, 4], codec), 10, 0).concat());
        for (from, timestamp, found) in [
            (10, 3, Some((11, 8))),
            (11, 0, Some((11, 8))),
            (12, 0, Some((12, 6))),
            (12, 7, None),
            (13, 3, Some((13, 4))),
            (14, 0, None),
        ] {
            let result = lookup_timestamp(&stored, timestamp, from, MAX).unwrap();
            assert_eq!(result, found, "{codec:?} from {from} at {timestamp}");
        }
        for (from, found) in [(0, (11, 8)), (12, (12, 6)), (13, (13, 4))] {
            let greatest = lookup_greatest(&stored, from, MAX).unwrap();
            assert_eq!(greatest, Some(found), "{codec:?} from {from}");
        }
        assert_eq!(lookup_greatest(&stored, 14, MAX).unwrap(), None);
    }
    let appended = with(&batch_of(&[2, 4, 6, 8], Codec::None), 21, &[0, 8]);
    let stored = Bytes::from(assign(&appended, 10, 0).concat());
    for (from, found) in [(9, Some((10, 8))), (13, Some((13, 8))), (14, None)] {
        assert_eq!(lookup_timestamp(&stored, 7, from, MAX).unwrap(), found);
        assert_eq!(lookup_greatest(&stored, from, MAX).unwrap(), found);
    }
}

#[test]
fn with_log_append_time_every_record_has_the_time_of_the_batch() {
    let batch = with(&batch_of(&[2, 4, 6, 8], Codec::None), 21, &[0, 8]);
    let stored = Bytes::from(assign(&batch, 10, 0).concat());
    assert_eq!(lookup_timestamp(&stored, 7, 0, MAX).unwrap(), Some((10, 8)));
    assert_eq!(lookup_timestamp(&stored, 9, 0, MAX).unwrap(), None);
}

/// Ten million zeros compress to ten thousand bytes. A lookup past them must neither buffer them
/// nor exceed the decompression limit.
#[test]
fn a_lookup_stops_at_the_decompression_limit() {
    let zeros = Bytes::from(vec![0; 10_000_000]);
    let records = [record(0, 1, zeros.clone()), record(1, 2, zeros)];
    for (codec, compression) in CODECS {
        let batch = encode(&records, codec);
        assert_eq!(
            lookup_timestamp(&batch, 2, 0, 30_000_000).unwrap(),
            Some((1, 2)),
            "{codec:?}"
        );
        let (result, asked) = measure(|| lookup_timestamp(&batch, 2, 0, 1_000_000));
        match result {
            // A raw Snappy block has to be decompressed whole, so it is rejected up front.
            Err(LookupError::Corrupt(_)) if compression == Compression::Snappy => {}
            Err(LookupError::TooLarge { max: 1_000_000 }) => {}
            other => panic!("{codec:?}: {other:?}"),
        }
        // LZ4 has a window of twice its largest block.
        let most = if compression == Compression::Lz4 {
            9 << 20
        } else {
            1_000_000
        };
        assert!(asked.peak < most, "{codec:?}: {asked:?}");
    }
}

/// Java producers send Snappy in the snappy-java framing.
#[test]
fn framed_snappy_is_read() {
    let plain = batch_of(&[2, 4, 6, 8], Codec::None).slice(61..);
    let framing = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
    let block = |plain: &[u8]| {
        let block = snap::raw::Encoder::new().compress_vec(plain).unwrap();
        [&(block.len() as u32).to_be_bytes()[..], &block].concat()
    };
    let blocks: Vec<u8> = plain.chunks(7).flat_map(block).collect();
    let framed = |blocks: &[u8]| {
        let header = batch_of(&[2, 4, 6, 8], Codec::None).slice(..61);
        let batch = Bytes::from([&header[..], &framing[..], blocks].concat());
        let batch = with(&batch, 8, &(batch.len() as u32 - 12).to_be_bytes());
        with(&batch, 21, &[0, 2])
    };
    assert!(validate_produced(&framed(&blocks), MAX, NOW).is_ok());
    assert_eq!(
        lookup_timestamp(&framed(&blocks), 5, 0, MAX).unwrap(),
        Some((2, 6))
    );

    // Two concatenated streams.
    let two: Vec<u8> = plain
        .chunks(plain.len() / 2 + 1)
        .flat_map(|half| [&framing[..], &block(half)].concat())
        .collect();
    assert_eq!(
        lookup_timestamp(&framed(&two[framing.len()..]), 8, 0, MAX).unwrap(),
        Some((3, 8))
    );

    for lie in [-1_i32, i32::MAX, 1000] {
        let lying = [&lie.to_be_bytes()[..], &blocks[4..]].concat();
        assert!(lookup_timestamp(&framed(&lying), 5, 0, MAX).is_err());
    }
    // A block that claims 4 GiB.
    let claim = [0xff, 0xff, 0xff, 0xff, 0x0f];
    let lying = [&5_u32.to_be_bytes()[..], &claim].concat();
    let (result, asked) = measure(|| lookup_timestamp(&framed(&lying), 5, 0, usize::MAX));
    assert!(result.is_err() && asked.peak < 100_000, "{asked:?}");
}

#[test]
fn a_lookup_in_a_malformed_batch_fails() {
    let batch = batch_of(&[1, 2], Codec::None);
    for end in 0..61 {
        let result = lookup_timestamp(&batch.slice(..end), 1, 0, MAX);
        assert!(matches!(result, Err(LookupError::NoBatch)));
    }
    let old = with(&batch, 16, &[1]);
    assert!(matches!(
        lookup_timestamp(&old, 1, 0, MAX),
        Err(LookupError::NoBatch)
    ));
    let codec = with(&batch, 21, &[0, 6]);
    assert!(matches!(
        lookup_timestamp(&codec, 1, 0, MAX),
        Err(LookupError::Codec)
    ));
    let more = with(&batch, 57, &i32::MAX.to_be_bytes());
    let late = with(&more, 35, &i64::MAX.to_be_bytes());
    assert!(matches!(
        lookup_timestamp(&late, 3, 0, MAX),
        Err(LookupError::Corrupt(_))
    ));
}
