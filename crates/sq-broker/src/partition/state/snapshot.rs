//! Recovers producer state and leader epochs from snapshots and log replay.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use sq_storage::frame::FrameKind;
use sq_storage::{RecoveryVisitor, StateSnapshot, StoredFrame};

use crate::batch::{BatchHeader, HEADER_LEN};
use crate::partition::state::leader_epochs::LeaderEpochs;
use crate::partition::state::producers::{ProducerLimits, ProducerStamp, ProducerTable};

/// Producer state and leader epochs as of `end_offset`.
#[derive(Clone, Debug)]
pub(crate) struct Producers {
    pub(crate) table: ProducerTable,
    pub(crate) epochs: LeaderEpochs,
    pub(crate) end_offset: u64,
}

/// Shared by the append path and the snapshot source.
pub(crate) type SharedProducers = Arc<Mutex<Producers>>;

/// The lock is held only briefly: snapshots are encoded between group commits.
pub(crate) fn lock(producers: &SharedProducers) -> MutexGuard<'_, Producers> {
    producers.lock()
}

impl Producers {
    fn none(limits: ProducerLimits) -> Self {
        Self {
            table: ProducerTable::new(limits),
            epochs: LeaderEpochs::default(),
            end_offset: 0,
        }
    }

    fn replay(&mut self, frame: &StoredFrame) {
        if frame.base_offset < self.end_offset {
            return;
        }
        self.end_offset = frame.end_offset();
        let epoch = frame.leader_epoch.cast_signed();
        self.epochs.see(epoch, frame.base_offset);
        if frame.kind != FrameKind::Batch {
            return;
        }
        let header = BatchHeader::parse(&frame.payload.head(HEADER_LEN));
        if let Some(stamp) = header.as_ref().and_then(ProducerStamp::of) {
            let (base_offset, append_ms) = (frame.base_offset, frame.append_time_ms);
            self.table.record(&stamp, base_offset, append_ms);
        }
    }

    /// Encodes a snapshot if the state is exactly at `end_offset`.
    fn sidecar(&self, end_offset: u64) -> Option<Bytes> {
        let is_there = self.end_offset == end_offset;
        is_there.then(|| self.table.encode_snapshot(&self.epochs, end_offset))
    }
}

/// The snapshot source for a log writer.
pub(crate) fn sidecars(
    producers: &SharedProducers,
) -> impl FnMut(u64) -> Option<Bytes> + Send + Sync + 'static {
    let producers = Arc::clone(producers);
    move |end_offset| lock(&producers).sidecar(end_offset)
}

/// Rebuilds the state during log recovery.
#[derive(Debug)]
pub(crate) struct ProducerStateLoader {
    limits: ProducerLimits,
    /// A legacy snapshot, used if the log has none.
    earlier: Option<(ProducerTable, u64)>,
    /// State replayed from the log's snapshot, or from its start.
    found: Producers,
    /// State replayed from the legacy snapshot.
    continued: Option<Producers>,
    /// Whether the log has a usable state snapshot.
    pub(crate) has_sidecar: bool,
}

impl ProducerStateLoader {
    pub(crate) fn new(limits: ProducerLimits, earlier: Option<(ProducerTable, u64)>) -> Self {
        Self {
            limits,
            earlier,
            found: Producers::none(limits),
            continued: None,
            has_sidecar: false,
        }
    }

    /// Returns the state of a log that ends at `end_offset`.
    pub(crate) fn finish(self, end_offset: u64) -> Producers {
        // A snapshot beyond the log end describes batches that were lost.
        let continued = self.continued.filter(|c| c.end_offset <= end_offset);
        let known = continued.unwrap_or(self.found);
        Producers {
            end_offset,
            ..known
        }
    }
}

impl RecoveryVisitor for ProducerStateLoader {
    fn begin(&mut self, sidecar: Option<&StateSnapshot>) -> Option<u64> {
        self.found = Producers::none(self.limits);
        self.continued = None;
        self.has_sidecar = false;
        let Some(StateSnapshot {
            end_offset,
            content,
        }) = sidecar
        else {
            let continued = self.earlier.clone();
            self.continued = continued.map(|(table, end_offset)| Producers {
                table,
                epochs: LeaderEpochs::before_any(),
                end_offset,
            });
            return Some(0);
        };
        let (table, epochs, stated) = ProducerTable::decode_snapshot(content, self.limits).ok()?;
        let end_offset = Some(*end_offset).filter(|end| *end == stated)?;
        self.found = Producers {
            table,
            epochs,
            end_offset,
        };
        self.has_sidecar = true;
        Some(end_offset)
    }

    fn frame(&mut self, frame: &StoredFrame) {
        self.found.replay(frame);
        if let Some(continued) = &mut self.continued {
            continued.replay(frame);
        }
    }

    fn sidecar(&mut self, end_offset: u64) -> Option<Bytes> {
        match &self.continued {
            Some(continued) if continued.end_offset <= end_offset => continued.sidecar(end_offset),
            _ => self.found.sidecar(end_offset),
        }
    }
}
