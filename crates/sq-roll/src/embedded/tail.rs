//! A cursor that follows an embedded log.

use std::collections::VecDeque;

use sq_sim::OsFileSystem;
use sq_storage::{LogReader, Record, StoredFrame};
use tokio::sync::watch;

use super::LogError;

const READ_BYTES: usize = 1 << 20;

/// A record and its position in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The record's offset.
    pub offset: u64,
    /// The append time in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The key, value and headers.
    pub record: Record,
}

/// Reads a log in offset order. Created by [`RollingLog::tail`](crate::RollingLog::tail).
#[derive(Debug)]
pub struct Tail {
    reader: LogReader<OsFileSystem>,
    offset: u64,
    buffered: VecDeque<StoredFrame>,
    closed: watch::Receiver<()>,
}

impl Tail {
    pub(super) fn new(
        reader: LogReader<OsFileSystem>,
        offset: u64,
        closed: watch::Receiver<()>,
    ) -> Self {
        Self {
            reader,
            offset,
            buffered: VecDeque::new(),
            closed,
        }
    }

    /// Waits for the next record. Returns `None` at the end of a closed log. Cancel-safe.
    ///
    /// # Errors
    /// The offset is beyond the log end, deleted by retention, or unreadable. The cursor does not advance.
    pub async fn next(&mut self) -> Result<Option<Entry>, LogError> {
        while self.buffered.is_empty() {
            // Checked before the read, so that records appended just before the close are returned.
            let is_closed = self.closed.has_changed().is_err();
            self.buffered = self.reader.read(self.offset, READ_BYTES).await?.into();
            if is_closed || !self.buffered.is_empty() {
                break;
            }
            tokio::select! {
                biased;
                () = self.reader.wait_for(self.offset) => {}
                _ = self.closed.changed() => {}
            }
        }
        let Some(frame) = self.buffered.front() else {
            return Ok(None);
        };
        let (offset, timestamp_ms) = (frame.base_offset, frame.max_timestamp_ms);
        let record = Record::decode(frame.payload.clone())
            .map_err(|source| LogError::Decode { offset, source })?;
        self.offset = frame.end_offset();
        self.buffered.pop_front();
        Ok(Some(Entry {
            offset,
            timestamp_ms,
            record,
        }))
    }
}
