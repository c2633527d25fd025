//! Encodes the entries of a commit.
//!
//! Consecutive commits share one allocation, and a file's pending bytes are slices of it, so a
//! checkpoint frees it as a whole.

use bytes::{Bytes, BytesMut};

use super::format::{NewEntry, VERSION};

/// The size of an allocation, unless a single entry is larger.
const BUFFER_BYTES: usize = 1 << 20;

/// One commit.
#[derive(Debug)]
pub(super) struct Payload {
    /// The encoding, in consecutive parts.
    pub(super) parts: Vec<Bytes>,
    /// The data of each entry, as a slice of a part.
    pub(super) data: Vec<Bytes>,
}

#[derive(Debug, Default)]
pub(super) struct Encoder(BytesMut);

impl Encoder {
    /// Encodes one entry. Returns it, and the data within it.
    pub(super) fn encode_one(&mut self, entry: NewEntry<'_>) -> (Bytes, Bytes) {
        let len = entry.len();
        if self.0.capacity() < len {
            self.0 = BytesMut::with_capacity(len.max(BUFFER_BYTES));
        }
        entry.encode(&mut self.0);
        let encoded = self.0.split().freeze();
        let data = encoded.slice(len - entry.data_len()..);
        (encoded, data)
    }

    pub(super) fn encode<'a>(&mut self, entries: impl Iterator<Item = NewEntry<'a>>) -> Payload {
        let (mut parts, mut data) = (vec![Bytes::from_static(VERSION)], Vec::new());
        let (buffer, mut entries) = (&mut self.0, entries.peekable());
        let fits = |entry: &NewEntry<'_>, to: &BytesMut| entry.len() <= to.capacity() - to.len();
        while let Some(first) = entries.peek() {
            if !fits(first, buffer) {
                *buffer = BytesMut::with_capacity(first.len().max(BUFFER_BYTES));
            }
            let mut ranges = Vec::new();
            while let Some(entry) = entries.next_if(|entry| fits(entry, buffer)) {
                entry.encode(buffer);
                ranges.push(buffer.len() - entry.data_len()..buffer.len());
            }
            let part = buffer.split().freeze();
            data.extend(ranges.into_iter().map(|range| part.slice(range)));
            parts.push(part);
        }
        Payload { parts, data }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::super::format::decode;
    use super::*;

    #[test]
    fn payloads_keep_the_order_and_decode_to_their_entries() {
        let (mut rng, mut encoder) = (StdRng::seed_from_u64(1), Encoder::default());
        let name = "t/0/0.wal".into();
        for count in 1..20_u8 {
            let lens = [0, 1, 1_000, 60_000, BUFFER_BYTES];
            let sent: Vec<Bytes> = (0..count)
                .map(|n| vec![n; lens[rng.random_range(0..5)]].into())
                .collect();
            let payload = encoder.encode(sent.chunks(1).map(|data| match data[0].len() {
                0 => NewEntry::release(&name),
                _ => NewEntry::write(&name, 7, data, 0),
            }));
            let whole = payload.parts.concat().into();
            let decoded = decode(&whole).unwrap().into_iter();
            let decoded = decoded.map(|entry| entry.write.map_or_default(|w| w.data));
            assert!(payload.data == sent && decoded.eq(sent));
        }
    }
}
