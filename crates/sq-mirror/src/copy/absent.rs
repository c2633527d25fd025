//! Finds committed transactions that a compacted copy has removed as aborted.
//!
//! Compaction may remove a committed value only if a later record has its key. A verification notes one value of each committed
//! batch that the copy lacks, and expects such a record before the end of the log.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use sq_protocol::batch::{self, Marker};

use super::batch::{Copied, MAX_PLAIN_BYTES};

/// While this many values wait for a later record, no more are noted.
const MAX_VALUES: usize = 100_000;

/// The offsets of the values that nothing has replaced so far, by the hash of their key.
#[derive(Debug, Default)]
pub(super) struct AbsentValues(BTreeMap<u64, u64>);

fn hash(key: Option<&Bytes>) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}

impl AbsentValues {
    /// Takes the source's next batch.
    pub(super) fn pass(&mut self, batch: &Copied, is_absent: bool) {
        let is_suspect = is_absent && batch.is_committed == Some(true);
        let is_data = batch.is_committed != Some(false) && Marker::parse(&batch.bytes).is_none();
        if !is_data || !is_suspect && self.0.is_empty() {
            return;
        }
        let records = batch::records(&batch.bytes, MAX_PLAIN_BYTES).into_iter();
        let mut last_value = None;
        for record in records.flatten().map_while(Result::ok) {
            let (key, offset) = (hash(record.key.as_ref()), record.offset.cast_unsigned());
            if record.key.is_some() && self.0.get(&key).is_some_and(|noted| *noted < offset) {
                self.0.remove(&key);
            }
            last_value = match record.value {
                Some(_) => Some((key, offset)),
                None => last_value.filter(|(other, _)| *other != key),
            };
        }
        if is_suspect && self.0.len() < MAX_VALUES {
            self.0.extend(last_value);
        }
    }

    /// The first of them in a log that starts at `start`.
    pub(super) fn first(&self, start: u64) -> Option<u64> {
        self.0.values().copied().filter(|at| *at >= start).min()
    }
}
