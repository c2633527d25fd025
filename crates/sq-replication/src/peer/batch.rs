//! Many requests in one frame, and many acknowledgements in another.
//!
//! 1. The **client** joins the consecutive requests that wait for a connection. They take
//!    consecutive call ids, and the frame's id is the first one with the bit [`BATCH`].
//! 2. The **server** hands them to its handler in order, and each completes by itself.
//! 3. It lists those that have succeeded in a [`DONE`] frame, whichever batches they came in. Any
//!    other result is an ordinary response. A [`QUEUED`] frame lists those whose queue has moved.
//!
//! All numbers are varints.
//!
//! ```text
//!   batch   the count, the length of each request, then the requests
//!   list    for each run of ids: its distance from the end of the previous run, and its length
//! ```

use std::io;
use std::ops::Range;

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};

pub(super) const BATCH: u64 = 1 << 63;
pub(super) const DONE: u64 = u64::MAX;
pub(super) const QUEUED: u64 = u64::MAX - 1;

pub(super) const MAX_REQUESTS: usize = 512;
/// Unless it has one request. Nothing is answered until a batch has arrived, and slow links must show progress.
const MAX_BYTES: usize = 512 << 10;
/// The most that a batch adds to a lone request.
pub(super) const OVERHEAD_BYTES: usize = 6;
/// A request pins a buffer of at most this many times its size, in a queue or in the tail cache.
const MAX_PINNED: usize = 4;

#[derive(Default)]
pub(super) struct Builder {
    requests: Vec<Bytes>,
    bytes: usize,
}

impl Builder {
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.requests.len() < MAX_REQUESTS && self.bytes + bytes <= MAX_BYTES
    }

    pub(super) fn push(&mut self, request: Bytes) {
        self.bytes += request.len();
        self.requests.push(request);
    }

    /// The frame's id and payload, unless it is empty. `next_id` follows the id of the last request.
    pub(super) fn take(&mut self, next_id: u64) -> Option<(u64, Vec<Bytes>)> {
        let mut parts = std::mem::take(self).requests;
        let count = parts.len() as u64;
        if count == 0 {
            return None;
        }
        let mut lengths = Vec::with_capacity(OVERHEAD_BYTES * parts.len());
        encode_varint(count, &mut lengths);
        for request in &parts {
            encode_varint(request.len() as u64, &mut lengths);
        }
        parts.insert(0, lengths.into());
        Some(((next_id - count) | BATCH, parts))
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed batch from a peer")
}

pub(super) fn decode(payload: &Bytes) -> io::Result<Vec<Bytes>> {
    let mut rest = &**payload;
    let mut number = || usize::try_from(decode_varint(&mut rest).ok()?).ok();
    let count = number().filter(|count| *count <= MAX_REQUESTS);
    let lengths: Option<Vec<_>> = count.and_then(|count| (0..count).map(|_| number()).collect());
    let lengths = lengths.ok_or_else(malformed)?;
    let mut requests = Vec::with_capacity(lengths.len());
    for len in lengths {
        let request = rest.split_off(..len).ok_or_else(malformed)?;
        requests.push(payload.slice_ref(request));
    }
    rest.is_empty().then_some(requests).ok_or_else(malformed)
}

/// Whether keeping a request would pin too much of its batch.
pub(super) fn must_copy(request: &Bytes, payload: &Bytes) -> bool {
    request.len() < payload.len() / MAX_PINNED
}

pub(super) fn encode_ids(mut ids: Vec<u64>) -> Bytes {
    ids.sort_unstable();
    ids.dedup();
    let (mut list, mut end) = (Vec::new(), 0);
    for run in ids.chunk_by(|a, b| a + 1 == *b) {
        let first = run.first().copied().unwrap_or(end);
        encode_varint(first - end, &mut list);
        encode_varint(run.len() as u64, &mut list);
        end = first + run.len() as u64;
    }
    list.into()
}

/// Returns ascending runs that do not overlap.
pub(super) fn decode_ids(mut list: &[u8]) -> io::Result<Vec<Range<u64>>> {
    let (mut runs, mut end) = (Vec::new(), 0);
    while !list.is_empty() && runs.len() < MAX_REQUESTS {
        let mut after = |id: u64| id.checked_add(decode_varint(&mut list).ok()?);
        let first = after(end).ok_or_else(malformed)?;
        end = after(first).ok_or_else(malformed)?;
        runs.push(first..end);
    }
    list.is_empty().then_some(runs).ok_or_else(malformed)
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    fn encode(requests: &[Vec<u8>]) -> Bytes {
        let mut builder = Builder::default();
        for request in requests {
            builder.push(request.clone().into());
        }
        let (id, parts) = builder.take(7 + requests.len() as u64).unwrap();
        assert_eq!(id, BATCH + 7);
        parts.concat().into()
    }

    proptest! {
        #[test]
        fn a_batch_decodes_only_at_its_own_size(requests in vec(vec(any::<u8>(), 0..150), 1..5)) {
            let payload = encode(&requests);
            assert_eq!(decode(&payload).unwrap(), requests);
            assert!((0..payload.len()).all(|len| decode(&payload.slice(..len)).is_err()));
            assert!(decode(&[&*payload, &[0]].concat().into()).is_err());
        }

        #[test]
        fn ids_round_trip(ids in btree_set(0..200_u64, 0..50)) {
            let list = encode_ids(ids.iter().rev().chain(&ids).copied().collect());
            assert!(decode_ids(&list).unwrap().into_iter().flatten().eq(ids));
        }
    }

    #[test]
    fn sizes_are_bounded() {
        for (bytes, expected) in [(1, MAX_REQUESTS), (100 << 10, 5)] {
            let mut builder = Builder::default();
            while builder.has_room(bytes) {
                builder.push(vec![0; bytes].into());
            }
            assert_eq!(builder.requests.len(), expected);
        }
        assert!(decode(&encode(&vec![Vec::new(); MAX_REQUESTS + 1])).is_err());
        assert!(decode_ids(&[1; 2 * MAX_REQUESTS + 2]).is_err());
        assert!(decode_ids(&[&[0xff; 9][..], &[1, 1]].concat()).is_err());
        assert_eq!(encode_ids((1000..1500).collect()).len(), 4);
    }

    #[test]
    fn a_small_request_must_not_pin_its_batch() {
        let payload = encode(&[vec![1; 100], vec![2; 1000]]);
        let requests = decode(&payload).unwrap();
        let slices = requests.iter().map(|request| must_copy(request, &payload));
        assert!(slices.eq([true, false]));
    }
}
