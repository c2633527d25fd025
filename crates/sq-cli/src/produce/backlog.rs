//! The records that have been read and wait to be sent. Reading goes on while the broker stores the ones before them.

use std::collections::BTreeMap;

use parking_lot::{Condvar, Mutex, MutexGuard};
use sq_protocol::batch::BatchBuilder;
use tokio::sync::Notify;

use super::resume::Position;
use super::{READ_BYTES, Record};

/// With one more record that is not sent alone, a batch fits the default `max.message.bytes`.
const BATCH_BYTES: usize = (1 << 20) - READ_BYTES;
const CHUNK_BYTES: usize = 8 << 20;

#[derive(Default)]
pub(super) struct Batch {
    pub(super) records: BatchBuilder,
    /// The line of each.
    pub(super) lines: Vec<Position>,
}

/// Consecutive lines. None of the next chunk is sent before all of these are stored.
#[derive(Default)]
pub(super) struct Chunk {
    /// By partition, in order.
    pub(super) batches: BTreeMap<i32, Vec<Batch>>,
    bytes: usize,
    is_closed: bool,
}

#[derive(Default)]
pub(super) struct Backlog {
    chunk: Mutex<Chunk>,
    taken: Condvar,
    pub(super) ready: Notify,
}

pub(super) struct OpenChunk<'a> {
    backlog: &'a Backlog,
    chunk: MutexGuard<'a, Chunk>,
}

impl Backlog {
    /// Blocks until the chunk takes another record.
    pub(super) fn open(&self) -> OpenChunk<'_> {
        let mut chunk = self.chunk.lock();
        self.taken.wait_while(&mut chunk, |chunk| chunk.is_closed);
        OpenChunk {
            backlog: self,
            chunk,
        }
    }

    pub(super) fn take(&self) -> Chunk {
        let chunk = std::mem::take(&mut *self.chunk.lock());
        self.taken.notify_one();
        chunk
    }
}

impl OpenChunk<'_> {
    pub(super) fn is_empty(&self) -> bool {
        self.chunk.batches.is_empty()
    }

    pub(super) fn push(
        &mut self,
        partition: i32,
        line: Position,
        record: &Record<'_>,
        now_ms: i64,
    ) {
        let chunk = &mut *self.chunk;
        let batches = chunk.batches.entry(partition).or_default();
        let Batch { records, lines } = match batches.last_mut() {
            Some(last) if last.records.size_bytes() < BATCH_BYTES => last,
            _ => batches.push_mut(Batch::default()),
        };
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        let (before, timestamp_ms) = (records.size_bytes(), record.timestamp_ms.unwrap_or(now_ms));
        records.push(timestamp_ms, key, value, &record.headers);
        lines.push(line);
        chunk.bytes += records.size_bytes() - before;
        if chunk.bytes >= CHUNK_BYTES {
            self.close();
        }
    }

    /// Has the chunk sent as it is.
    pub(super) fn close(&mut self) {
        self.chunk.is_closed = !self.is_empty();
        self.backlog.ready.notify_one();
    }
}
