//! Keeps this broker's replicas in line with the metadata. There is no coordinator: **every broker**
//! derives the same plan from the metadata and broker health, and does its own part.
//!
//! Repair works on sealed segments, those of archives included. For a damaged active one, it asks the **leader** to roll first.
//!
//! 1. Find a segment whose replica here is damaged or missing, or whose next change of replicas
//!    falls to this broker.
//! 2. Unless the local replica is intact, copy the segment, each range from any replica that can
//!    read it. The copy replaces the old replica only when it is complete.
//! 3. If the replica set changes, commit `SetReplicas`. It is a compare-and-set, so a broker with a
//!    stale plan is rejected.
//!
//! A move that the controller's balancer asks for takes steps 2 and 3 too, and gives way to a repair.
//!
//! Garbage collection closes sealed replicas and deletes unlisted ones:
//!
//! 1. Find the replicas that the local metadata does not place on this broker.
//! 2. Catch up with the metadata log.
//! 3. Check each one again, and delete it.
//!
//! The scrub verifies checksums and marks damaged replicas for repair.
//!
//! Invariant: repair lists a replica only after its copy is durable, and garbage collection deletes
//! only what current metadata does not list.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sq_meta::{BrokerId, Link, LinkState, MetaState, Operation, PartitionId, SealedSegment};
use sq_sim::FileSystem;
use sq_storage::Scrub;

use super::ReplicatorConfig;
use super::registry::Registry;
use crate::context::Context;
use crate::membership::ProposeError;
use crate::model::balance::moved;
use crate::model::health::Condition;
use crate::model::leadership::partitions;
use crate::model::messages::{Call, ReplicaError};
use crate::model::placement::Demand;
use crate::model::repair::Step;
use crate::model::segment::{Location, SegmentKey};
use crate::model::usage::{Copying, Reason};
use crate::replica::Store;

const INTERVAL: Duration = Duration::from_secs(1);
/// How long a segment whose repair failed is left alone.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The same when every replica is damaged in one place.
const RETRY_DAMAGED_AFTER: Duration = Duration::from_hours(1);
/// After this long, a pass leaves copies that only move a replica to the next pass, so that hours of
/// them do not hold up the repair of a lost one.
const MOVES_PER_PASS: Duration = Duration::from_secs(10);
const COPY_BYTES: u64 = 1 << 20;
/// The longest wait for the first scrub, so that a broker restarted daily still runs one.
const FIRST_SCRUB_WITHIN: Duration = Duration::from_mins(10);

#[derive(Debug)]
pub(super) struct Repair<F: FileSystem> {
    context: Arc<Context>,
    pub(super) store: Arc<Store<F>>,
    pub(super) logs: Arc<Registry>,
    /// Replicas being copied or deleted. A new copy is unlisted until its update commits.
    busy: parking_lot::Mutex<BTreeSet<SegmentKey>>,
    /// The store takes one copy at a time.
    turn: tokio::sync::Mutex<()>,
    /// Makes a balancing copy give up its turn.
    is_repair_waiting: AtomicBool,
    pub(super) copying: parking_lot::Mutex<Option<Copying>>,
    /// Set once the sizes of the replicas that were found at start-up are known.
    pub(super) is_measured: AtomicBool,
    bytes_per_second: u64,
    balance_bytes_per_second: u64,
}

impl<F: FileSystem> Repair<F> {
    pub(super) fn new(
        context: Arc<Context>,
        store: Arc<Store<F>>,
        logs: Arc<Registry>,
        config: &ReplicatorConfig,
    ) -> Self {
        Self {
            context,
            store,
            logs,
            busy: parking_lot::Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            is_repair_waiting: AtomicBool::new(false),
            copying: parking_lot::Mutex::default(),
            is_measured: AtomicBool::new(false),
            bytes_per_second: config.repair_bytes_per_second,
            balance_bytes_per_second: config.balance_bytes_per_second,
        }
    }

    /// Restores damaged replicas here, and adds the missing ones that fall to this broker.
    pub(super) async fn copy_replicas(self: Arc<Self>) {
        let mut failed = BTreeMap::new();
        loop {
            if !self.is_measured.load(Ordering::Relaxed) {
                let _turn = self.turn.lock().await;
                let is_checked = self.store.find_missing().await.is_ok();
                self.is_measured.store(is_checked, Ordering::Relaxed);
            }
            self.context.clock.sleep(INTERVAL).await;
            failed.retain(|_, retry_at| *retry_at > self.context.node.now());
            let state = self.context.cluster.state();
            let moves_until = self.context.node.now() + MOVES_PER_PASS;
            for (id, chain) in partitions(&state).collect::<Vec<_>>() {
                let active = SegmentKey::of(id, &chain.active.segment);
                if self.store.is_damaged(active) == Some(true) {
                    let _ = self
                        .context
                        .call(chain.leader, active, &Call::Roll(()))
                        .await;
                }
                for sealed in state.archived(id).chain(&chain.sealed) {
                    let key = SegmentKey::of(id, &sealed.segment);
                    if failed.contains_key(&key) || !self.busy.lock().insert(key) {
                        continue;
                    }
                    if let Err(error) = self.repair(&state, id, sealed, moves_until).await {
                        tracing::warn!(segment = %key, %error, "cannot repair segment; will retry");
                        let is_damaged = matches!(error, ReplicaError::Damaged(_));
                        failed.insert(
                            key,
                            self.context.node.now()
                                + if is_damaged {
                                    RETRY_DAMAGED_AFTER
                                } else {
                                    RETRY_AFTER
                                },
                        );
                    }
                    self.busy.lock().remove(&key);
                }
            }
        }
    }

    async fn repair(
        &self,
        state: &MetaState,
        id: PartitionId,
        sealed: &SealedSegment,
        moves_until: Duration,
    ) -> Result<(), ReplicaError> {
        let (context, segment) = (&self.context, &sealed.segment);
        let (me, health) = (context.cluster.id(), context.health());
        let key = SegmentKey::of(id, segment);
        let step = self.logs.get(id).and_then(|log| {
            let demand = Demand {
                leader: state.partition(id)?.leader,
                count: log.config().replicas,
                assignment: state.assignment(id),
            };
            health.repair_step(&context.disks(), segment, demand)
        });
        let is_due =
            |step: &Step| step.reason == Reason::Repair || context.node.now() < moves_until;
        let step = step.filter(|step| step.broker == me && is_due(step));
        let is_listed = segment.replicas.contains(me);
        let is_intact =
            sealed.base == sealed.end || is_listed && self.store.is_damaged(key) == Some(false);
        let has_work = step.is_some() || is_listed && !is_intact;
        // `state` ages while earlier segments are copied.
        let is_current = || key.find_sealed(&context.cluster.state()) == Some(sealed);
        if !has_work || !health.in_session || !is_current() {
            return Ok(());
        }
        if !is_intact {
            let is_source = |broker| broker != me && health.is_alive(broker);
            if !segment.replicas.iter().any(is_source) {
                return Ok(());
            }
            self.copy(id, sealed, step.as_ref()).await?;
        }
        if let Some(step) = step {
            self.commit(id, sealed, step).await;
        }
        Ok(())
    }

    /// Takes the place of the replica on `from`, unless that would cost a replica or a rack.
    pub(super) async fn replace(
        &self,
        key: SegmentKey,
        from: BrokerId,
    ) -> Result<(), ReplicaError> {
        let (me, health, id) = (
            self.context.cluster.id(),
            self.context.health(),
            key.partition(),
        );
        let sealed = key.find_sealed(&self.context.cluster.state()).cloned();
        let outdated = || ReplicaError::unavailable("the move no longer applies");
        let sealed = sealed.ok_or_else(outdated)?;
        let step = Step {
            broker: me,
            replicas: moved(&health.racks, &sealed.segment.replicas, from, me)
                .ok_or_else(outdated)?,
            reason: Reason::Balance,
        };
        let key = SegmentKey::of(id, &sealed.segment);
        if !health.with_room().any(|broker| broker == me) || !self.busy.lock().insert(key) {
            return Err(outdated());
        }
        let copied = self.copy(id, &sealed, Some(&step)).await;
        if copied.is_ok() {
            self.commit(id, &sealed, step).await;
        }
        self.busy.lock().remove(&key);
        copied
    }

    /// Copies a segment from its replicas, within the rate limit.
    async fn copy(
        &self,
        id: PartitionId,
        sealed: &SealedSegment,
        step: Option<&Step>,
    ) -> Result<(), ReplicaError> {
        let (context, location) = (&self.context, &Location::sealed(id, sealed));
        let reason = step.map_or(Reason::Repair, |step| step.reason);
        let is_move = reason == Reason::Balance;
        let rate = if is_move {
            self.balance_bytes_per_second
        } else {
            self.bytes_per_second
        };
        let from = step.and_then(|step| {
            location
                .replicas
                .iter()
                .find(|b| !step.replicas.contains(*b))
        });
        let _turn = self.take_turn(is_move).await;
        *self.copying.lock() = Some(Copying {
            key: location.key,
            from: from.map(|broker| broker.0),
            reason: reason.into(),
            bytes: 0,
        });
        let source = |offset| async move {
            let is_paused = || context.cluster.state().is_balancing_paused();
            if is_move && (self.is_repair_waiting.load(Ordering::Relaxed) || is_paused()) {
                return Err(ReplicaError::unavailable(
                    "the move gave way to a repair or a pause",
                ));
            }
            let entries = context.read(location, offset, COPY_BYTES.min(rate)).await?;
            let bytes: u64 = entries.iter().map(|entry| entry.payload.len() as u64).sum();
            if let Some(copying) = &mut *self.copying.lock() {
                copying.bytes += bytes;
            }
            let pause = Duration::from_micros(bytes * 1_000_000 / rate.max(1));
            context.clock.sleep(pause).await;
            Ok(entries)
        };
        let offsets = location.offsets.clone();
        let copied = Box::pin(self.store.install(location.key, offsets, source)).await;
        *self.copying.lock() = None;
        if copied.is_ok() {
            tracing::info!(segment = %location.key, %reason, "copied replica from a peer");
        } else {
            // The copy may be what filled the disk, and a full broker starts no other.
            let _ = self.store.discard_partial_copy().await;
        }
        copied
    }

    async fn take_turn(&self, is_move: bool) -> tokio::sync::MutexGuard<'_, ()> {
        if is_move {
            return self.turn.lock().await;
        }
        self.is_repair_waiting.store(true, Ordering::Relaxed);
        let turn = self.turn.lock().await;
        self.is_repair_waiting.store(false, Ordering::Relaxed);
        turn
    }

    async fn commit(&self, id: PartitionId, sealed: &SealedSegment, step: Step) {
        let update = Operation::SetReplicas {
            partition: id,
            segment: sealed.segment.id,
            expected: sealed.segment.replicas.clone(),
            replicas: step.replicas,
        };
        // The copy must stay until the outcome is known: the update may drop the only other one.
        while !matches!(
            self.context.cluster.propose(update.clone()).await,
            Ok(_) | Err(ProposeError::Rejected(_))
        ) {
            self.context.clock.sleep(INTERVAL).await;
        }
    }

    /// The segments that the metadata places on this broker.
    fn assigned(&self) -> BTreeMap<SegmentKey, LinkState> {
        let (state, me) = (self.context.cluster.state(), self.context.cluster.id());
        let links = partitions(&state).flat_map(|(id, chain)| {
            let archived = state.archived(id).map(link);
            archived.chain(chain.chain()).map(move |link| (id, link))
        });
        links
            .filter(|(_, link)| link.segment.replicas.contains(me))
            .map(|(id, link)| (SegmentKey::of(id, link.segment), link.state))
            .collect()
    }

    /// Closes sealed replicas and deletes those that the metadata does not list.
    pub(super) async fn collect_garbage(self: Arc<Self>) {
        loop {
            self.context.clock.sleep(INTERVAL).await;
            if let Err(error) = Box::pin(self.sweep()).await {
                tracing::warn!(%error, "replica clean-up failed; will retry");
            }
        }
    }

    async fn sweep(&self) -> Result<(), ReplicaError> {
        let (assigned, cluster) = (self.assigned(), &self.context.cluster);
        let (mut garbage, mut outcome) = (Vec::new(), Ok(()));
        for key in self.store.keys() {
            match assigned.get(&key) {
                Some(LinkState::Sealed { .. }) => {
                    outcome = outcome.and(self.store.seal(key).await.map(drop));
                }
                Some(LinkState::Active { .. }) => {
                    outcome = outcome.and(self.store.mark_if_idle(key).await);
                }
                None if self.is_garbage(key) => garbage.push(key),
                _ => {}
            }
        }
        let is_deleted = |id: &PartitionId| cluster.state().partition(*id).is_none();
        let deleted: Vec<_> = self
            .store
            .partitions_with_snapshots()
            .into_iter()
            .filter(is_deleted)
            .collect();
        // This broker's metadata may lag behind the leader that created a replica.
        if garbage.len() + deleted.len() > 0 && cluster.catch_up().await.is_ok() {
            deleted
                .into_iter()
                .filter(is_deleted)
                .for_each(|id| self.store.forget(id));
            while let Some(key) = garbage.pop() {
                if self.busy.lock().insert(key) {
                    if self.is_garbage(key) {
                        outcome = outcome.and(
                            self.store
                                .remove(key, garbage.len() + 1)
                                .await
                                .map_err(Into::into),
                        );
                    }
                    self.busy.lock().remove(&key);
                }
            }
        }
        outcome.and(self.store.compact_catalog().await)
    }

    fn is_garbage(&self, key: SegmentKey) -> bool {
        let (state, me) = (self.context.cluster.state(), self.context.cluster.id());
        let Some(chain) = state.partition(key.partition()) else {
            return true;
        };
        let (id, archive) = (sq_meta::SegmentId(key.id), state.archive(key.partition()));
        if archive
            .and_then(|a| a.pending_in(chain))
            .is_some_and(|pending| pending.id == id)
        {
            return false;
        }
        let Some(link) = chain.find(id).or_else(|| archive?.find(id).map(link)) else {
            // A failover writes its segment before the metadata lists it.
            return key.epoch < chain.epoch || key.epoch == chain.epoch && chain.elected;
        };
        // A displaced copy stays for as long as any listed one is in doubt.
        let health = self.context.health();
        link.segment
            .replicas
            .iter()
            .all(|b| b != me && matches!(health.of(b), Condition::Healthy | Condition::Full))
    }

    pub(super) async fn scrub(self: Arc<Self>, rate: NonZeroU64, pause: Duration) {
        let clock = &self.context.clock;
        let scrub = Scrub::new(Arc::clone(clock), rate);
        clock.sleep(pause.min(FIRST_SCRUB_WITHIN)).await;
        loop {
            for (key, state) in self.assigned() {
                let records = if let LinkState::Sealed { base, end } = state {
                    end - base
                } else {
                    0
                };
                self.store.scrub(&scrub, key, records).await;
            }
            clock.sleep(pause).await;
        }
    }
}

fn link(sealed: &SealedSegment) -> Link<'_> {
    Link {
        segment: &sealed.segment,
        state: LinkState::Sealed {
            base: sealed.base,
            end: sealed.end,
        },
    }
}
