//! openraft's state machine: the metadata in memory, and its snapshots in the journal.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ::bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{AsyncRuntime, EntryPayload, RaftSnapshotBuilder};
use parking_lot::{Mutex, MutexGuard};
use sq_sim::Instant;
use tokio::sync::{oneshot, watch};

use super::runtime::{Runtime, now, run_blocking};
use super::{
    Entry, Journal, JournalError, LogId, Response, Snapshot, SnapshotMeta, StoredMembership, Types,
    fatal,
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
            Runtime::sleep(until - now()).await;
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
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.machine.await_transfers().await;
        // Captured after the wait, because every change copies from a state that is held.
        let (position, state) = self.machine.capture();
        let snapshot = run_blocking(move || snapshot::encode(&state)).await;
        let meta = SnapshotMeta {
            last_log_id: position.applied,
            last_membership: position.membership,
        };
        let kept = self.journal.save_snapshot(&meta, &snapshot).await;
        kept.map_err(fatal)?;
        Ok(Snapshot { meta, snapshot })
    }
}

impl RaftStateMachine<Types> for Store {
    type SnapshotBuilder = Self;
    type SnapshotData = Bytes;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok(self.machine.applied())
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        for (response, responder) in self.machine.apply(entries).into_iter().zip(responders) {
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.machine.on(&self.journal)
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, bytes: Bytes) -> io::Result<()> {
        // Validate before saving, or an unreadable snapshot would replace a good one.
        let decoded = self.machine.decode(&bytes).await.map_err(fatal)?;
        let kept = self.journal.save_snapshot(meta, &bytes).await;
        kept.map_err(fatal)?;
        self.machine.take(meta, Arc::clone(&decoded.state));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let stored = self.journal.snapshot();
        Ok(stored.map(|stored| Snapshot {
            meta: stored.meta,
            snapshot: stored.bytes,
        }))
    }
}
