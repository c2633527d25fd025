//! A partition's batches, as a response carries them.

use bytes::{Bytes, BytesMut};
use sq_partition::StoredBatch;
use sq_protocol::batch::assign;

use super::background::size_bytes;

/// Batches below this mean size are joined, because a copy costs less than their places in a vectored write. All or none
/// are: a single shared one would keep the memory of the whole read beside the copy.
const JOINED_BYTES: usize = 2 << 10;

#[derive(Debug, Default)]
pub(super) struct Records {
    pub(super) buffers: Vec<Bytes>,
    /// Without transaction markers.
    pub(super) count: u64,
}

impl Records {
    /// `client_epoch` gives the leader epoch that a client sees in place of a batch's own.
    pub(super) fn of(batches: &[StoredBatch], client_epoch: Option<&dyn Fn(i32) -> i32>) -> Self {
        let bytes = size_bytes(batches);
        let is_joined = bytes < JOINED_BYTES * batches.len();
        let prefix_bytes = || batches.iter().map(|batch| batch.parts().0.len()).sum();
        let mut copied = BytesMut::with_capacity(if is_joined { bytes } else { prefix_bytes() });
        let mut records = Self::default();
        for batch in batches {
            let changed = client_epoch.and_then(|client_epoch| {
                let header = batch.header()?;
                let epoch = Some(client_epoch(header.leader_epoch))
                    .filter(|e| *e != header.leader_epoch)?;
                Some(assign(&batch.to_bytes(), header.base_offset, epoch))
            });
            let (prefix, rest) = match &changed {
                Some([prefix, rest]) => (&**prefix, std::slice::from_ref(rest)),
                None => batch.parts(),
            };
            copied.extend_from_slice(prefix);
            if is_joined {
                for buffer in rest {
                    copied.extend_from_slice(buffer);
                }
            } else {
                records.flush(&mut copied);
                records.buffers.extend_from_slice(rest);
            }
        }
        records.flush(&mut copied);
        // Afterwards, when a copy has brought the headers into the CPU's cache.
        let headers = batches.iter().filter_map(StoredBatch::header);
        let counted = headers.filter(|header| !header.attributes.is_control());
        records.count = counted
            .map(|h| u64::try_from(h.record_count).unwrap_or(0))
            .sum();
        records
    }

    fn flush(&mut self, copied: &mut BytesMut) {
        if !copied.is_empty() {
            self.buffers.push(copied.split().freeze());
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.buffers.iter().map(Bytes::len).sum()
    }
}

#[test]
fn small_batches_are_joined_and_large_ones_shared() {
    use sq_partition::archive::entry::{gap, replace_bytes};
    use sq_protocol::batch::{Marker, empty_batch};

    use crate::testing::batch;

    let marker = Marker {
        producer_id: 1,
        producer_epoch: 0,
        is_commit: true,
        number: None,
    };
    for (large_bytes, buffers) in [(JOINED_BYTES, 1), (5 * JOINED_BYTES, 5)] {
        let large = batch(None, 20, large_bytes);
        let sent = [
            batch(None, 3, 9),
            marker.encode(0),
            large.clone(),
            batch(None, 1, 9),
            empty_batch(4, 9, 7),
        ];
        let batches = sent.clone().map(|bytes| {
            let mut stored = gap(0..1, 0, 0);
            replace_bytes(&mut stored, bytes);
            stored
        });
        let records = Records::of(&batches, None);
        assert_eq!((records.count, records.buffers.len()), (24, buffers));
        assert_eq!(records.buffers.concat(), sent.concat());
        let is_shared = records
            .buffers
            .iter()
            .any(|buffer| buffer.as_ptr() == large.as_ptr());
        assert_eq!(is_shared, buffers > 1);
        let changed = Records::of(&batches, Some(&|epoch| if epoch == 7 { -1 } else { epoch }));
        let expected = [&sent[..4], &[empty_batch(4, 9, -1)]].concat();
        assert_eq!(changed.buffers.concat(), expected.concat());
    }
}
