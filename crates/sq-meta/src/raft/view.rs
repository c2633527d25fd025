//! The in-memory Raft log, built by replaying the journal.

use std::collections::VecDeque;

use ::bytes::{Bytes, BytesMut};

use super::record::{Body, Piece, Record};
use super::{Entry, LogId, SnapshotMeta};
use crate::codec::Damage;

/// A complete snapshot.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct StoredSnapshot {
    pub(super) meta: SnapshotMeta,
    pub(super) bytes: Bytes,
    /// The journal offset of its first chunk.
    pub(super) first: u64,
}

/// The log state after the records replayed so far.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    purged: Option<LogId>,
    /// A pending purge. It is not written until a snapshot covers it.
    purging: Option<LogId>,
    pub(super) committed: Option<LogId>,
    pub(super) snapshot: Option<StoredSnapshot>,
    /// The unpurged entries, each with its journal offset.
    entries: VecDeque<(Entry, u64)>,
    /// The journal offset of the last purge record.
    purged_at: Option<u64>,
    /// A snapshot that is being written.
    partial: Option<Partial>,
}

/// An incomplete snapshot.
#[derive(Clone, Debug)]
struct Partial {
    meta: SnapshotMeta,
    first: u64,
    next_piece: u32,
    bytes: BytesMut,
}

impl View {
    /// Applies the record at journal offset `offset`.
    pub(super) fn follow(&mut self, record: Record, offset: u64) -> Result<(), Damage> {
        self.committed = self.committed.max(record.committed);
        match record.body {
            Body::Entry(entry) => self.add(entry, offset)?,
            Body::Truncated { since } => self.truncate(since),
            Body::Purged { upto } => self.purge(upto, offset),
            Body::Committed => {}
            Body::Snapshot(piece) => self.piece(piece, offset)?,
        }
        Ok(())
    }

    fn add(&mut self, entry: Entry, offset: u64) -> Result<(), Damage> {
        if self
            .purged
            .is_some_and(|purged| entry.log_id.index <= purged.index)
        {
            // The snapshot covers it.
            return Ok(());
        }
        // The first entry may have any index: replay can begin at an entry that was later truncated, and whose
        // predecessors' files are deleted.
        let last = self.entries.back().map(|(last, _)| last.log_id.index);
        if last.is_some_and(|last| last.checked_add(1) != Some(entry.log_id.index)) {
            return Err(Damage::Content("entry indexes are not consecutive"));
        }
        self.entries.push_back((entry, offset));
        Ok(())
    }

    /// Checks entries before they are written: a gap on disk would fail every later start.
    pub(super) fn check_append(&self, entries: &[Entry]) -> Result<(), Damage> {
        let purged = self.purged.map(|id| id.index);
        let mut last = self
            .entries
            .back()
            .map(|(last, _)| last.log_id.index)
            .or(purged);
        for index in entries
            .iter()
            .map(|entry| entry.log_id.index)
            .filter(|index| Some(*index) > purged)
        {
            if last
                .replace(index)
                .is_some_and(|last| last.checked_add(1) != Some(index))
            {
                return Err(Damage::Content("refused to append non-contiguous entries"));
            }
        }
        Ok(())
    }

    /// Checks that the first entry follows the purged prefix. This holds except during a replay.
    pub(super) fn check_begin(&self) -> Result<(), Damage> {
        let first = self.entries.front().map(|(first, _)| first.log_id.index);
        match (self.purged, first) {
            (Some(purged), Some(first)) if purged.index.checked_add(1) != Some(first) => {
                Err(Damage::Content("entry does not follow the purged prefix"))
            }
            _ => Ok(()),
        }
    }

    fn truncate(&mut self, since: u64) {
        let keep = self
            .entries
            .partition_point(|(e, _)| e.log_id.index < since);
        self.entries.truncate(keep);
    }

    fn purge(&mut self, upto: LogId, offset: u64) {
        let gone = self
            .entries
            .partition_point(|(e, _)| e.log_id.index <= upto.index);
        self.entries.drain(..gone);
        if self.purged <= Some(upto) {
            self.purged = Some(upto);
            self.purged_at = Some(offset);
        }
    }

    fn piece(&mut self, piece: Piece, offset: u64) -> Result<(), Damage> {
        if let Some(meta) = piece.meta {
            if piece.first != offset {
                return Err(Damage::Content("snapshot start offset mismatch"));
            }
            // Discards any earlier incomplete snapshot.
            self.partial = Some(Partial {
                meta,
                first: offset,
                next_piece: 0,
                bytes: BytesMut::new(),
            });
        }
        let Some(partial) = &mut self.partial else {
            return Ok(());
        };
        if partial.first != piece.first {
            return Ok(());
        }
        if partial.next_piece != piece.number {
            return Err(Damage::Content("a snapshot chunk is missing"));
        }
        partial.bytes.extend_from_slice(&piece.bytes);
        partial.next_piece += 1;
        if partial.next_piece == piece.of
            && let Some(whole) = self.partial.take()
            && self
                .snapshot
                .as_ref()
                .is_none_or(|s| s.meta.last_log_id <= whole.meta.last_log_id)
        {
            self.snapshot = Some(StoredSnapshot {
                meta: whole.meta,
                bytes: whole.bytes.freeze(),
                first: whole.first,
            });
        }
        Ok(())
    }

    /// The purge position, including a pending purge.
    pub(super) fn purged(&self) -> Option<LogId> {
        self.purged.max(self.purging)
    }

    /// Records a pending purge.
    pub(super) fn begin_to_purge(&mut self, upto: LogId) {
        self.purging = self.purging.max(Some(upto));
    }

    /// The pending purge, if a snapshot now covers it.
    pub(super) fn purge_due(&self) -> Option<LogId> {
        let held = self.snapshot.as_ref().and_then(|s| s.meta.last_log_id);
        self.purging
            .filter(|upto| self.purged < Some(*upto) && Some(*upto) <= held)
    }

    /// The pending purge, if it lies past the last entry and still awaits its snapshot.
    pub(super) fn awaits_snapshot(&self) -> Option<LogId> {
        let last = self.entries.back().map(|(last, _)| last.log_id.index);
        self.purging
            .filter(|upto| self.purged < Some(*upto) && last < Some(upto.index))
    }

    /// The id of the last entry, or else the purge position.
    pub(super) fn last_log_id(&self) -> Option<LogId> {
        let purged = self.purged();
        let last = self.entries.back().map(|(entry, _)| entry.log_id);
        let is_left = |last: &LogId| purged.is_none_or(|purged| purged.index < last.index);
        last.filter(is_left).or(purged)
    }

    /// The stored entries in this index range.
    pub(super) fn entries(&self, from: u64, to: Option<u64>) -> Vec<Entry> {
        let purged = self.purged().map(|id| id.index);
        let is_before = |e: &Entry| e.log_id.index < from || Some(e.log_id.index) <= purged;
        let from = self.entries.partition_point(|(e, _)| is_before(e));
        let entries = self.entries.iter().skip(from).map(|(entry, _)| entry);
        entries
            .take_while(|e| to.is_none_or(|to| e.log_id.index < to))
            .cloned()
            .collect()
    }

    /// The lowest journal offset still needed, or `end` if none is.
    pub(super) fn needed_from(&self, end: u64) -> u64 {
        let needed = [
            self.entries.front().map(|(_, offset)| *offset),
            self.snapshot.as_ref().map(|s| s.first),
            self.partial.as_ref().map(|p| p.first),
            self.purged_at,
        ];
        needed.into_iter().flatten().min().unwrap_or(end)
    }
}
