//! The entries of [bypasses](super::bypass). Their bytes are pending before their commit, and all go into the next one.

use std::sync::Arc;

use bytes::Bytes;

use super::bypass::{BypassOwner, Receipt};
use super::file::{File, Name};
use super::format::{NewEntry, Write};
use super::handle::Handle;
use super::payload::Encoder;
use super::queue::{ENTRY_OVERHEAD, SMALL_BYTES};
use super::service::{Phase, Service, State};

/// Those of one commit. Drop them without a lock.
#[derive(Debug, Default)]
pub(super) struct Entries {
    pub(super) encoded: Vec<Bytes>,
    pub(super) receipts: Vec<(Arc<File>, Receipt)>,
    /// What they count against the journal's size, and the part of the large ones.
    pub(super) cost: u64,
    pub(super) large_cost: u64,
}

#[derive(Debug, Default)]
pub(super) struct Ahead {
    pub(super) entries: Entries,
    /// The limit on large appends that the last commit had.
    pub(super) max_large_bytes: u64,
    encoder: Encoder,
}

impl State {
    /// Takes the entries that will not be committed.
    pub(super) fn refuse_ahead(&mut self) -> Entries {
        let entries = std::mem::take(&mut self.ahead.entries);
        self.budget.used_bytes -= entries.cost;
        entries
    }

    /// An entry that would have to wait, or would pass one that does, goes through the queue.
    fn takes_ahead(&self, cost: u64, max_bytes: u64) -> bool {
        let (Phase::Open, Some(queue)) = (self.phase, &self.queue) else {
            return false;
        };
        let entries = &self.ahead.entries;
        let has_turn = cost <= SMALL_BYTES || entries.large_cost < self.ahead.max_large_bytes;
        has_turn && entries.cost < max_bytes && self.budget.room() > 0 && !queue.has_backlog()
    }
}

impl Service {
    /// Adds an append to the next commit, if it continues its file's lease. Returns its pending bytes.
    pub(super) fn commit_ahead(
        &self,
        handle: &Handle,
        position: u64,
        data: &[Bytes],
        padding: u16,
        owner: Arc<dyn BypassOwner>,
    ) -> Option<Bytes> {
        let file = &mut *handle.file.state.lock();
        // Whatever releases the file has first changed one of these.
        let is_clean = file.synced == file.changes && matches!(file.name, Name::Durable(_));
        let lease = file.lease.as_mut().filter(|lease| !lease.is_cached)?;
        let entry = NewEntry::write(&lease.name, position, data, padding);
        let end = position + entry.data_len() as u64;
        let has_space = file.allocated >= end + u64::from(padding);
        let (cost, mut state) = (entry.len() as u64 + ENTRY_OVERHEAD, self.state.lock());
        let is_taken = is_clean
            && has_space
            && handle.continues(lease, position)
            && state.takes_ahead(cost, self.max_commit_bytes())
            && (state.spread).record(handle.file.id, self.config.direct_files);
        if !is_taken {
            return None;
        }
        let (encoded, data) = state.ahead.encoder.encode_one(entry);
        let entries = &mut state.ahead.entries;
        let is_first = entries.encoded.is_empty();
        entries.encoded.push(encoded);
        (entries.receipts).push((Arc::clone(&handle.file), Receipt::new(owner, end)));
        entries.cost += cost;
        entries.large_cost += if cost > SMALL_BYTES { cost } else { 0 };
        state.budget.used_bytes += cost;
        let ends_linger = self.note_return(&mut state.linger, &mut file.history);
        self.announce(state, is_first, ends_linger);
        lease.pending.push(Write {
            position,
            data: data.clone(),
            padding,
        });
        (lease.last_entry, lease.direct_votes, file.end) = (u64::MAX, 0, Some(end));
        Some(data)
    }
}
