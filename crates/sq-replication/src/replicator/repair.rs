//! Keeps this broker's replicas in line with the metadata. There is no coordinator: **every broker**
//! derives the same plan from the metadata and broker health, and does its own part.
//!
//! Repair works on sealed segments, those of archives included. For a damaged active one, it asks the **leader** to roll first.
//!
//! 1. In the partitions that are due, find a segment whose replica here is damaged or missing, or
//!    whose next change of replicas falls to this broker.
//! 2. Unless the local replica is intact, copy the segment, each range from any replica that can
//!    read it. The copy replaces the old replica only when it is complete.
//! 3. If the replica set changes, commit `SetReplicas`. It is a compare-and-set, so a broker with a
//!    stale plan is rejected.
//!
//! A move that the controller's balancer asks for takes steps 2 and 3 too, and gives way to a repair.
//!
//! The scrub verifies checksums and marks damaged replicas for repair.
//!
//! Invariant: repair lists a replica only after its copy is durable.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sq_meta::{BrokerId, LinkState, MetaState, Operation, PartitionId, SealedSegment};
use sq_sim::FileSystem;
use sq_storage::Scrub;

use super::ReplicatorConfig;
use super::registry::Registry;
use crate::context::Context;
use crate::membership::ProposeError;
use crate::model::balance::moved;
use crate::model::leadership::partitions;
use crate::model::messages::{Call, ReplicaError};
use crate::model::placement::Demand;
use crate::model::repair::Step;
use crate::model::segment::{Location, SegmentKey};
use crate::model::usage::{Copying, Reason};
use crate::replica::Store;

pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// How often every partition is due, so that a missed event only delays its upkeep.
const FULL_SCAN_INTERVAL: Duration = Duration::from_mins(10);
/// How long a segment whose repair failed is left alone.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The same when every replica is damaged in one place.
const RETRY_DAMAGED_AFTER: Duration = Duration::from_hours(1);
/// After this long, a pass leaves copies that only move a replica to the next pass, so that hours of
/// them do not hold up the repair of a lost one.
const MOVES_PER_PASS: Duration = Duration::from_secs(10);
const COPY_BYTES: u64 = 1 << 20;
/// Smaller for a move, which is in no hurry: an append may have to wait for one such write.
const MOVE_BYTES: u64 = 128 << 10;
/// The longest wait for the first scrub, so that a broker restarted daily still runs one.
const FIRST_SCRUB_WITHIN: Duration = Duration::from_mins(10);

#[derive(Debug)]
pub(super) struct Repair<F: FileSystem> {
    pub(super) context: Arc<Context>,
    pub(super) store: Arc<Store<F>>,
    pub(super) logs: Arc<Registry>,
    /// Replicas being copied or deleted. A new copy is unlisted until its update commits.
    pub(super) busy: parking_lot::Mutex<BTreeSet<SegmentKey>>,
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

    pub(super) async fn schedule_full_scans(self: Arc<Self>) {
        loop {
            self.context.clock.sleep(FULL_SCAN_INTERVAL).await;
            self.context.work.add_all();
        }
    }

    /// Restores damaged replicas here, and adds the missing ones that fall to this broker.
    pub(super) async fn copy_replicas(self: Arc<Self>) {
        let (work, node) = (&self.context.work, &self.context.node);
        let mut failed = BTreeMap::new();
        loop {
            if !self.is_measured.load(Ordering::Relaxed) {
                let _turn = self.turn.lock().await;
                let is_checked = self.store.find_missing().await.is_ok();
                self.is_measured.store(is_checked, Ordering::Relaxed);
            }
            self.context.clock.sleep(INTERVAL).await;
            let now = node.now();
            let retries = failed.extract_if(.., |_, retry_at| *retry_at <= now);
            retries.for_each(|(key, _): (SegmentKey, _)| work.repair.add(key.partition()));
            let all = || {
                let state = self.context.cluster.state();
                partitions(&state).map(|(id, _)| id).collect()
            };
            for id in work.repair.take(all) {
                self.repair_partition(id, &mut failed, now + MOVES_PER_PASS)
                    .await;
                tokio::task::consume_budget().await;
            }
        }
    }

    /// `failed` has the time at which each segment whose repair has failed is tried again.
    async fn repair_partition(
        &self,
        id: PartitionId,
        failed: &mut BTreeMap<SegmentKey, Duration>,
        moves_until: Duration,
    ) {
        let (context, state) = (&self.context, self.context.cluster.state());
        let Some(chain) = state.partition(id) else {
            return;
        };
        let (leader, active) = (chain.leader, SegmentKey::of(id, &chain.active.segment));
        let all = state.archived(id).chain(&chain.sealed);
        let unsettled = all.filter(|sealed| {
            let is_listed = sealed.segment.replicas.contains(context.cluster.id());
            (is_listed && !self.is_intact(id, sealed) || self.step(&state, id, sealed).is_some())
                && !failed.contains_key(&SegmentKey::of(id, &sealed.segment))
        });
        let unsettled: Vec<_> = unsettled.cloned().collect();
        drop(state);

        let must_roll = self.store.is_damaged(active) == Some(true);
        // Even for another broker's step, which may fall to this one as disk use changes.
        if must_roll || !unsettled.is_empty() {
            context.work.repair.add(id);
        }
        if must_roll {
            let _ = context.call(leader, active, &Call::Roll(())).await;
        }
        for sealed in &unsettled {
            let key = SegmentKey::of(id, &sealed.segment);
            if !self.busy.lock().insert(key) {
                continue;
            }
            if let Err(error) = self.repair(id, sealed, moves_until).await {
                tracing::warn!(segment = %key, %error, "cannot repair segment; will retry");
                let pause = match error {
                    ReplicaError::Damaged(_) => RETRY_DAMAGED_AFTER,
                    _ => RETRY_AFTER,
                };
                failed.insert(key, context.node.now() + pause);
            }
            self.busy.lock().remove(&key);
        }
    }

    /// The next change of a segment's replicas, whichever broker makes it.
    fn step(&self, state: &MetaState, id: PartitionId, sealed: &SealedSegment) -> Option<Step> {
        let demand = Demand {
            leader: state.partition(id)?.leader,
            count: self.logs.get(id)?.config().replicas,
            assignment: state.assignment(id),
        };
        let (health, disks) = (self.context.health(), self.context.disks());
        health.repair_step(&disks, &sealed.segment, demand)
    }

    /// Whether this broker needs no copy to serve as a replica.
    fn is_intact(&self, id: PartitionId, sealed: &SealedSegment) -> bool {
        let segment = &sealed.segment;
        sealed.base == sealed.end
            || segment.replicas.contains(self.context.cluster.id())
                && self.store.is_damaged(SegmentKey::of(id, segment)) == Some(false)
    }

    async fn repair(
        &self,
        id: PartitionId,
        sealed: &SealedSegment,
        moves_until: Duration,
    ) -> Result<(), ReplicaError> {
        let (context, segment) = (&self.context, &sealed.segment);
        let (me, health) = (context.cluster.id(), context.health());
        let key = SegmentKey::of(id, segment);
        let is_due =
            |step: &Step| step.reason == Reason::Repair || context.node.now() < moves_until;
        let step = self.step(&context.cluster.state(), id, sealed);
        let step = step.filter(|step| step.broker == me && is_due(step));
        let is_intact = self.is_intact(id, sealed);
        let has_work = step.is_some() || segment.replicas.contains(me) && !is_intact;
        // `sealed` ages while earlier segments are copied.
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
        let (rate, step_bytes) = if is_move {
            (self.balance_bytes_per_second, MOVE_BYTES)
        } else {
            (self.bytes_per_second, COPY_BYTES)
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
            let entries = context.read(location, offset, step_bytes.min(rate)).await?;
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

    pub(super) async fn scrub(self: Arc<Self>, rate: NonZeroU64, pause: Duration) {
        let clock = &self.context.clock;
        let scrub = Scrub::new(Arc::clone(clock), rate);
        clock.sleep(pause.min(FIRST_SCRUB_WITHIN)).await;
        loop {
            for id in self.store.partitions() {
                for (key, state) in self.assigned(id) {
                    let records = match state {
                        LinkState::Sealed { base, end } => end - base,
                        _ => 0,
                    };
                    self.store.scrub(&scrub, key, records).await;
                }
            }
            clock.sleep(pause).await;
        }
    }
}
