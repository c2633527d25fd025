//! openraft's state machine: the metadata in memory, and its snapshots in the journal.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ::bytes::Bytes;
use openraft::storage::RaftStateMachine;
use openraft::{AsyncRuntime, EntryPayload, RaftSnapshotBuilder, Snapshot, StorageIOError};
use parking_lot::{Mutex, MutexGuard};
use sq_sim::Instant;
use tokio::sync::{oneshot, watch};

use super::runtime::{Runtime, now, run_blocking};
use super::{
    Entry, Journal, JournalError, LogId, Response, SnapshotMeta, StorageError, StoredMembership,
    Types, fatal,
};
use crate::codec::{Damage, snapshot};
use crate::state::MetaState;
use crate::state::operation::{Proposal, ProposalId};
use crate::state::outcome::{Outcome, Rejection};

/// Covers a piece on the slowest link, and after the last one the entries that follow the snapshot.
const POSTPONE_AFTER_PIECE: Duration = Duration::from_secs(30);
/// Bounds the log when a follower never finishes.
const MAX_POSTPONEMENT: Duration = Duration::from_mins(10);

/// The applied state. Cheap to clone: clones share it.
///
/// It outlives its storage: applied entries are committed, so a node that reopens its log keeps them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Machine {
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    state: watch::Sender<Arc<MetaState>>,
    position: Mutex<Position>,
    waiters: Mutex<BTreeMap<ProposalId, oneshot::Sender<Result<Outcome, Rejection>>>>,
    decoded: Mutex<Weak<Decoded>>,
    postponed_until: Mutex<Option<Instant>>,
}

/// A snapshot and its state.
#[derive(Debug)]
pub(super) struct Decoded {
    bytes: Bytes,
    state: Arc<MetaState>,
}

#[derive(Clone, Debug, Default)]
struct Position {
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl Machine {
    /// Subscribes to state changes.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<MetaState>> {
        self.inner.state.subscribe()
    }

    /// The last entry that was applied.
    #[cfg(test)]
    pub(crate) fn applied_index(&self) -> Option<u64> {
        self.position().applied.map(|id| id.index)
    }

    fn position(&self) -> MutexGuard<'_, Position> {
        self.inner.position.lock()
    }

    /// The last entry that was applied, and the membership then.
    pub(super) fn applied(&self) -> (Option<LogId>, StoredMembership) {
        let position = self.position();
        (position.applied, position.membership.clone())
    }

    /// The number of voters and learners in the applied membership.
    pub(crate) fn node_count(&self) -> usize {
        self.position().membership.nodes().count()
    }

    pub(crate) fn outcome_of(
        &self,
        id: ProposalId,
    ) -> oneshot::Receiver<Result<Outcome, Rejection>> {
        let (waiter, outcome) = oneshot::channel();
        let mut waiters = self.inner.waiters.lock();
        waiters.retain(|_, waiter| !waiter.is_closed());
        waiters.insert(id, waiter);
        outcome
    }

    fn execute(&self, state: &mut MetaState, proposal: &Proposal) -> Response {
        let Some(id) = proposal.id else {
            return Some(state.execute(&proposal.operation));
        };
        if !state.has_applied(id) {
            state.last_proposals.insert(id.broker, id);
            let result = state.execute(&proposal.operation);
            // The waiter cannot read the old state: the caller holds the watch's write lock.
            if let Some(waiter) = self.inner.waiters.lock().remove(&id) {
                let _ = waiter.send(result);
            }
        }
        None
    }

    /// Installs the journal's snapshot if it is ahead of the applied state.
    pub(super) fn restore(&self, journal: &Journal) -> Result<(), JournalError> {
        let Some(stored) = journal.snapshot() else {
            return Ok(());
        };
        if self.position().applied < stored.meta.last_log_id {
            let state =
                snapshot::decode(&stored.bytes).map_err(|damage| journal.damaged(damage))?;
            self.take(&stored.meta, Arc::new(state));
        }
        Ok(())
    }

    /// Applies every entry in the log. With one voter, a durable entry is committed, or will be before any other.
    pub(crate) fn apply_all(&self, journal: &Journal) {
        let applied = self.position().applied;
        self.apply(journal.entries(applied.map_or(0, |id| id.index.saturating_add(1)), None));
    }

    /// Decodes a snapshot. While the result is held, the same buffer is not decoded again.
    pub(super) async fn decode(&self, bytes: &Bytes) -> Result<Arc<Decoded>, Damage> {
        let known = self.inner.decoded.lock().upgrade();
        if let Some(known) =
            known.filter(|known| known.bytes.as_ptr_range() == bytes.as_ptr_range())
        {
            return Ok(known);
        }
        let bytes = bytes.clone();
        let decoded = run_blocking(move || {
            let state = Arc::new(snapshot::decode(&bytes)?);
            Ok::<_, Damage>(Arc::new(Decoded { bytes, state }))
        });
        let decoded = decoded.await?;
        *self.inner.decoded.lock() = Arc::downgrade(&decoded);
        Ok(decoded)
    }

    /// Delays the next snapshot while a follower receives this one. It would purge the entries that
    /// the follower needs next, so a slow transfer would have to be repeated without end.
    pub(super) fn postpone_snapshot(&self) {
        *self.inner.postponed_until.lock() = Some(now() + POSTPONE_AFTER_PIECE);
    }

    async fn await_transfers(&self) {
        let latest = now() + MAX_POSTPONEMENT;
        let until = || self.inner.postponed_until.lock().map(|at| at.min(latest));
        while let Some(until) = until().filter(|until| now() < *until) {
            Runtime::sleep_until(until).await;
        }
    }

    /// The position's lock keeps the two consistent.
    fn capture(&self) -> (Position, Arc<MetaState>) {
        let position = self.position();
        (position.clone(), Arc::clone(&self.inner.state.borrow()))
    }

    fn take(&self, meta: &SnapshotMeta, state: Arc<MetaState>) {
        let mut position = self.position();
        position.applied = meta.last_log_id;
        position.membership = meta.last_membership.clone();
        self.inner.state.send_replace(state);
    }

    fn apply(&self, entries: impl IntoIterator<Item = Entry>) -> Vec<Response> {
        let mut outcomes = Vec::new();
        let mut position = self.position();
        // The state is changed in place unless someone still holds an earlier one.
        self.inner.state.send_if_modified(|state| {
            let before = state.revision();
            for entry in entries {
                position.applied = Some(entry.log_id);
                outcomes.push(match entry.payload {
                    EntryPayload::Blank => None,
                    EntryPayload::Normal(proposal) => self.execute(Arc::make_mut(state), &proposal),
                    EntryPayload::Membership(membership) => {
                        position.membership = StoredMembership::new(Some(entry.log_id), membership);
                        None
                    }
                });
            }
            state.revision() != before
        });
        outcomes
    }

    /// Creates openraft's handle to the state machine.
    pub(crate) fn on(&self, journal: &Journal) -> Store {
        Store {
            machine: self.clone(),
            journal: journal.clone(),
        }
    }
}

/// The state machine and the journal that stores its snapshots.
#[derive(Debug)]
pub(crate) struct Store {
    machine: Machine,
    journal: Journal,
}

impl RaftSnapshotBuilder<Types> for Store {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        self.machine.await_transfers().await;
        // Captured after the wait, because every change copies from a state that is held.
        let (position, state) = self.machine.capture();
        let bytes = run_blocking(move || snapshot::encode(&state)).await;
        // Snapshots are deterministic, so the last log id identifies one.
        let last = position.applied;
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: position.membership,
            snapshot_id: last.map_or_else(|| "none".to_owned(), |id| id.to_string()),
        };
        let kept = self.journal.save_snapshot(&meta, &bytes).await;
        kept.map_err(|e| fatal(|e| StorageIOError::write_snapshot(None, e), &e))?;
        Ok(Snapshot {
            meta,
            snapshot: Box::new(bytes),
        })
    }
}

impl RaftStateMachine<Types> for Store {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        Ok(self.machine.applied())
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Response>, StorageError>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        Ok(self.machine.apply(entries))
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.machine.on(&self.journal)
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Bytes>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        bytes: Box<Bytes>,
    ) -> Result<(), StorageError> {
        // Validate before saving, or an unreadable snapshot would replace a good one.
        let bad = |damage| {
            fatal(
                |e| StorageIOError::read_snapshot(Some(meta.signature()), e),
                &damage,
            )
        };
        let decoded = self.machine.decode(&bytes).await.map_err(bad)?;
        let kept = self.journal.save_snapshot(meta, &bytes).await;
        kept.map_err(|e| {
            fatal(
                |e| StorageIOError::write_snapshot(Some(meta.signature()), e),
                &e,
            )
        })?;
        self.machine.take(meta, Arc::clone(&decoded.state));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        let stored = self.journal.snapshot();
        Ok(stored.map(|stored| Snapshot {
            meta: stored.meta,
            snapshot: Box::new(stored.bytes),
        }))
    }
}
