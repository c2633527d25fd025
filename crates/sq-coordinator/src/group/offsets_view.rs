//! Translates the group state log into the records of Kafka's `__consumer_offsets`.
//!
//! State record `n` owns the [`SLOTS`] offsets from `SLOTS * n` on, and its entries take the last of them. So every
//! leader gives an entry the same offset, and nothing is stored twice. To a reader it is a compacted topic.

use std::ops::ControlFlow;

use bytes::{BufMut, Bytes};
use sq_protocol::batch::{self, BatchBuilder, HEADER_LEN};

use super::context::Catalog;
use super::record::{Committed, Record, RecordError};

/// The offsets of the view for each state record.
pub const SLOTS: u64 = 1_024;
const _: () = assert!((super::offsets::OFFSETS_PER_RECORD as u64) < SLOTS);

/// The versions of Kafka's keys and values that every monitor reads.
const OFFSET_KEY: i16 = 1;
const GROUP_KEY: i16 = 2;
const OFFSET_VALUE: i16 = 3;

/// The most that an entry adds to a response besides its key and value.
const ENTRY_OVERHEAD_BYTES: usize = HEADER_LEN + 32;

/// The batches of one fetch.
#[derive(Debug)]
pub struct Translation {
    /// The lowest offset that may still be added.
    next: u64,
    max_bytes: usize,
    /// Ends just below `next`.
    open: BatchBuilder,
    closed: Vec<u8>,
    is_full: bool,
}

impl Translation {
    /// Begins at an offset of the view. Only the first entry may exceed `max_bytes`.
    pub fn new(offset: u64, max_bytes: usize) -> Self {
        Self {
            next: offset,
            max_bytes,
            open: BatchBuilder::new(),
            closed: Vec::new(),
            is_full: false,
        }
    }

    /// Adds the entries of a state record. Breaks once the response is full.
    pub fn add(
        &mut self,
        stored: &batch::Record,
        topics: &dyn Catalog,
    ) -> Result<ControlFlow<()>, RecordError> {
        let end = (stored.offset.cast_unsigned() + 1) * SLOTS;
        if end <= self.next {
            return Ok(ControlFlow::Continue(()));
        }
        let record = Record::from_value(stored.value.as_deref().unwrap_or_default())?;
        let (group, time_ms) = (&record.group_id, stored.timestamp);
        // Pending offsets are left out. The transaction's commit writes them again.
        let first = end.saturating_sub(record.offsets.len() as u64 + u64::from(record.deleted));
        for (offset, entry) in (first..).zip(&record.offsets) {
            if self.takes(offset)
                && let Some(topic) = topics.with_id(entry.topic.into())
            {
                let key = offset_key(group, topic.name, entry.partition);
                let value = entry.committed.as_ref().map(offset_value);
                self.push(offset, time_ms, &key, value.as_deref());
            }
        }
        if let Some(withdrawn) = &record.withdrawn {
            let first = end.saturating_sub(withdrawn.partitions.len() as u64);
            for (offset, partition) in (first..).zip(&withdrawn.partitions) {
                if self.takes(offset) {
                    let key = offset_key(group, &withdrawn.topic, *partition);
                    self.push(offset, time_ms, &key, None);
                }
            }
        }
        if record.deleted && self.takes(end - 1) {
            self.push(end - 1, time_ms, &key(GROUP_KEY, group), None);
        }
        Ok(if self.is_full {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        })
    }

    /// Returns the batches and the offset after them. The state log was read up to `state_end`.
    pub fn finish(mut self, state_end: u64, time_ms: i64) -> (Bytes, u64) {
        // kminion exports nothing until it has seen a record just below the high watermark.
        if let Some(last) = (state_end * SLOTS).checked_sub(1)
            && self.takes(last)
        {
            self.push(last, time_ms, &offset_key("", "", 0), None);
        }
        self.close_batch();
        (self.closed.into_boxed_slice().into(), self.next)
    }

    fn takes(&self, offset: u64) -> bool {
        offset >= self.next && !self.is_full
    }

    fn push(&mut self, offset: u64, time_ms: i64, key: &[u8], value: Option<&[u8]>) {
        let bytes = ENTRY_OVERHEAD_BYTES + key.len() + value.map_or(0, <[u8]>::len);
        let used = self.closed.len() + self.open.size_bytes();
        self.is_full = !self.open.is_empty() && used + bytes > self.max_bytes;
        if self.is_full {
            return;
        }
        if offset != self.next {
            self.close_batch();
        }
        self.open.push(time_ms, Some(key), value, &[]);
        self.next = offset + 1;
    }

    fn close_batch(&mut self) {
        let open = std::mem::take(&mut self.open);
        if !open.is_empty() {
            let base = (self.next - open.record_count() as u64).cast_signed();
            // Without a leader epoch, no client checks its position against epochs that a snapshot has trimmed.
            for part in batch::assign(&open.finish(), base, -1) {
                self.closed.put(part);
            }
        }
    }
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    let (text, _) = text.split_at(text.floor_char_boundary(i16::MAX as usize));
    out.put_i16(text.len().try_into().unwrap_or(i16::MAX));
    out.put(text.as_bytes());
}

fn key(version: i16, group: &str) -> Vec<u8> {
    let mut key = version.to_be_bytes().to_vec();
    put_string(&mut key, group);
    key
}

fn offset_key(group: &str, topic: &str, partition: i32) -> Vec<u8> {
    let mut key = key(OFFSET_KEY, group);
    put_string(&mut key, topic);
    key.put_i32(partition);
    key
}

fn offset_value(committed: &Committed) -> Vec<u8> {
    let mut value = OFFSET_VALUE.to_be_bytes().to_vec();
    value.put_i64(committed.offset);
    value.put_i32(committed.leader_epoch);
    put_string(&mut value, &committed.metadata);
    value.put_u64(committed.timestamp_ms);
    value
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::super::TopicInfo;
    use super::super::record::{OffsetRecord, TransactionRecord};
    use super::*;

    /// Has only the topic with the id 1.
    struct OneTopic;

    impl Catalog for OneTopic {
        fn named(&self, _: &str) -> Option<TopicInfo<'_>> {
            None
        }

        fn with_id(&self, id: Uuid) -> Option<TopicInfo<'_>> {
            let (name, partitions) = ("t", 1);
            (id.as_u128() == 1).then_some(TopicInfo {
                id,
                name,
                partitions,
            })
        }

        fn all(&self) -> Vec<TopicInfo<'_>> {
            Vec::new()
        }
    }

    fn record(topics: &[u128], offset: Option<i64>) -> Record {
        let offsets = (0..).zip(topics).map(|(partition, topic)| OffsetRecord {
            topic: Uuid::from_u128(*topic).into(),
            partition,
            committed: offset.map(|offset| Committed {
                offset,
                leader_epoch: 2,
                metadata: "m".into(),
                timestamp_ms: 7,
                ..Committed::default()
            }),
        });
        Record {
            offsets: offsets.collect(),
            ..Record::new("g")
        }
    }

    /// Reads the whole view in fetches of `max_bytes`.
    fn read(log: &[Record], max_bytes: usize) -> Vec<batch::Record> {
        let mut builder = BatchBuilder::new();
        for record in log {
            builder.push(9, None, Some(&record.to_value()), &[]);
        }
        let (stored, mut offset, mut all) = (builder.finish(), 0, Vec::new());
        while offset < log.len() as u64 * SLOTS {
            let mut translation = Translation::new(offset, max_bytes);
            for record in batch::records(&stored, usize::MAX).unwrap() {
                let _ = translation.add(&record.unwrap(), &OneTopic).unwrap();
            }
            let (bytes, next) = translation.finish(log.len() as u64, 9);
            let (size, before) = (bytes.len(), all.len());
            for one in batch::split(bytes) {
                batch::verify(&one, usize::MAX).unwrap();
                all.extend(
                    batch::records(&one, usize::MAX)
                        .unwrap()
                        .map(Result::unwrap),
                );
            }
            assert!(next > offset && (size <= max_bytes || all.len() == before + 1));
            offset = next;
        }
        all
    }

    #[test]
    fn commits_and_deletions_have_kafkas_format_and_pending_offsets_are_left_out() {
        let transaction = Some(TransactionRecord {
            pending: record(&[1], Some(6)).offsets,
            ..TransactionRecord::default()
        });
        let log = [
            record(&[1], Some(5)),
            Record {
                deleted: true,
                ..record(&[1], None)
            },
            Record {
                transaction,
                ..Record::new("g")
            },
        ];
        let all = read(&log, usize::MAX);
        let entries = all
            .iter()
            .map(|r| (r.offset, r.key.as_deref().unwrap(), r.value.as_deref()));
        let key = &b"\0\x01\0\x01g\0\x01t\0\0\0\0"[..];
        let value = &b"\0\x03\0\0\0\0\0\0\0\x05\0\0\0\x02\0\x01m\0\0\0\0\0\0\0\x07"[..];
        let expected = [
            (1_023, key, Some(value)),
            (2_046, key, None),
            (2_047, b"\0\x02\0\x01g", None),
            (3_071, b"\0\x01\0\0\0\0\0\0\0\0", None),
        ];
        assert_eq!(entries.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn offsets_depend_neither_on_the_fetch_size_nor_on_deleted_topics() {
        let log = [&[1, 2, 1][..], &[], &[1, 1, 1, 2]].map(|topics| record(topics, Some(5)));
        for max_bytes in (0..800).step_by(7) {
            let offsets: Vec<_> = read(&log, max_bytes).iter().map(|r| r.offset).collect();
            assert_eq!(offsets, [1_021, 1_023, 3_068, 3_069, 3_070, 3_071]);
        }
    }
}
