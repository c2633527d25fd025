//! Transaction markers: control batches with one record.
//!
//! ```text
//!   key     version 2, type 2                0 aborts and 1 commits
//!   value   version 2, coordinator epoch 4   sq stores the transaction number here
//!           cut 8                            in a commit, once the cluster's backup has a cut
//! ```

use bytes::{Buf, Bytes};

use super::builder::BatchBuilder;
use super::header::{BatchHeader, CONTROL, HEADER_LEN, TRANSACTIONAL};

/// The size of an encoded marker without a cut. [`Marker::parse`] needs no more of any.
pub const MARKER_LEN: usize = HEADER_LEN + 17;

/// The end of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    pub producer_id: i64,
    pub producer_epoch: i16,
    pub is_commit: bool,
    /// The transaction's number; `None` for an operator's abort.
    pub number: Option<u32>,
}

impl Marker {
    /// Transaction numbers have 31 bits, and wrap around.
    pub const MAX_NUMBER: u32 = i32::MAX.cast_unsigned();

    /// Whether transaction `number` comes after `other`.
    pub fn is_later(number: u32, other: u32) -> bool {
        (1..=Self::MAX_NUMBER / 2).contains(&(number.wrapping_sub(other) & Self::MAX_NUMBER))
    }

    pub fn encode(&self, timestamp_ms: i64) -> Bytes {
        self.encode_after(0, timestamp_ms)
    }

    /// Encodes the marker of a transaction that was decided after the backup's `cut` began, or with 0 before any.
    pub fn encode_after(&self, cut: u64, timestamp_ms: i64) -> Bytes {
        let mut builder = BatchBuilder::new();
        builder.set_producer(self.producer_id, self.producer_epoch, -1);
        builder.header_mut().attributes.0 = TRANSACTIONAL | CONTROL;
        let [a, b, c, d] = self.number.unwrap_or(u32::MAX).to_be_bytes();
        let (key, mut value) = ([0, 0, 0, self.is_commit.into()], vec![0, 0, a, b, c, d]);
        if cut > 0 {
            value.extend(cut.to_be_bytes());
        }
        builder.push(timestamp_ms, Some(&key), Some(&value), &[]);
        builder.finish()
    }

    /// The cut in a whole batch that [`encode_after`](Self::encode_after) wrote.
    pub fn after_cut(batch: &[u8]) -> u64 {
        // The record ends with the number of its headers.
        let cut = batch.get(MARKER_LEN - 1..).and_then(<[u8]>::first_chunk);
        cut.map_or(0, |cut| u64::from_be_bytes(*cut))
    }

    /// Parses a batch that [`encode`](Self::encode) wrote.
    pub fn parse(batch: &[u8]) -> Option<Self> {
        let header = BatchHeader::parse(batch).filter(|h| h.attributes.is_control())?;
        let mut record = batch.get(HEADER_LEN..MARKER_LEN)?;
        // The record's length, attributes and deltas, and the key's length and version.
        record.advance(7);
        let is_commit = record.get_u16() == 1;
        // The value's length and version.
        record.advance(3);
        Some(Self {
            producer_id: header.producer_id,
            producer_epoch: header.producer_epoch,
            is_commit,
            number: record.get_i32().try_into().ok(),
        })
    }
}

#[test]
fn markers_round_trip_and_numbers_wrap() {
    for (is_commit, number) in [
        (true, Some(0)),
        (false, Some(Marker::MAX_NUMBER)),
        (false, None),
    ] {
        let marker = Marker {
            producer_id: 1 << 50,
            producer_epoch: i16::MAX,
            is_commit,
            number,
        };
        let batch = marker.encode(1 << 40);
        assert_eq!(batch.len(), MARKER_LEN);
        super::verify(&batch, 0).unwrap();
        assert_eq!(Marker::parse(&batch), Some(marker));
        assert_eq!(Marker::parse(&batch[..MARKER_LEN - 1]), None);
        let later = marker.encode_after(u64::MAX - 1, 1 << 40);
        super::verify(&later, 0).unwrap();
        assert_eq!(Marker::parse(&later[..MARKER_LEN]), Some(marker));
        assert_eq!(
            [&batch, &later].map(|b| Marker::after_cut(b)),
            [0, u64::MAX - 1]
        );
    }
    assert!(Marker::is_later(0, Marker::MAX_NUMBER) && Marker::is_later(5, 4));
    assert!(!Marker::is_later(Marker::MAX_NUMBER, 0) && !Marker::is_later(4, 4));
}
