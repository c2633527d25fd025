//! What a backup holds: committed offsets and the progress of share groups, without members and transactions.

use std::ops::Bound;

use uuid::Uuid;

use super::{Groups, Record};

/// A page takes no further group once it has this many bytes.
const PAGE_BYTES: usize = 256 << 10;

impl Groups {
    /// The record values with the offsets of the next groups after `after`, and the last one's id.
    pub fn offsets_page(&self, after: Option<&str>) -> Option<(String, Vec<Vec<u8>>)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let (mut last, mut values, mut bytes) = (None, Vec::new(), 0);
        for (id, group) in self.by_id.range::<str, _>((from, Bound::Unbounded)) {
            for value in group.position_records(id).map(|record| record.to_value()) {
                bytes += value.len();
                values.push(value);
            }
            last = Some(id);
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        Some((last?.clone(), values))
    }
}

impl Record {
    /// Prepares a record of a backup for a restore at `now_ms`: no offset lies beyond the end of its
    /// partition, and retention starts anew. Returns how many offsets it has, and how many it lowered.
    #[doc(hidden)]
    pub fn restore(
        &mut self,
        now_ms: u64,
        end_of: impl Fn(Uuid, i32) -> Option<i64>,
    ) -> (u64, u64) {
        let mut lowered = 0;
        self.offsets.retain_mut(|record| {
            let end = end_of(record.topic.into(), record.partition);
            let Some((committed, end)) = record.committed.as_mut().zip(end) else {
                return false;
            };
            committed.timestamp_ms = now_ms;
            if committed.offset > end {
                (committed.offset, committed.leader_epoch) = (end, -1);
                lowered += 1;
            }
            true
        });
        self.share_state = self.share_state.take().and_then(|mut record| {
            let end = end_of(record.topic.into(), record.partition)?;
            let state = record.state.as_mut()?;
            (state.token, state.sequence) = (None, 0);
            if let Some(progress) = &mut state.progress {
                lowered += u64::from(progress.truncate(end.try_into().ok()?));
                progress.leader_epoch = None;
            }
            Some(record)
        });
        let count = self.offsets.len() + usize::from(self.share_state.is_some());
        (count as u64, lowered)
    }
}
