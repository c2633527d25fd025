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
use std::time::Duration;

use sq_meta::{Link, LinkState, MetaState, Operation, PartitionId, SealedSegment};
use sq_sim::FileSystem;
use sq_storage::Scrub;

use super::registry::Registry;
use crate::context::Context;
use crate::membership::ProposeError;
use crate::model::health::Condition;
use crate::model::leadership::partitions;
use crate::model::messages::{Call, ReplicaError};
use crate::model::segment::{Location, SegmentKey};
use crate::replica::Store;

const INTERVAL: Duration = Duration::from_secs(1);
/// How long a segment whose repair failed is left alone.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The same when every replica is damaged in one place.
const RETRY_DAMAGED_AFTER: Duration = Duration::from_hours(1);
const COPY_BYTES: u64 = 1 << 20;
/// The longest wait for the first scrub, so that a broker restarted daily still runs one.
const FIRST_SCRUB_WITHIN: Duration = Duration::from_mins(10);

pub(super) struct Repair<F: FileSystem> {
    context: Arc<Context>,
    store: Arc<Store<F>>,
    logs: Arc<Registry>,
    /// Replicas being copied or deleted. A new copy is unlisted until its update commits.
    busy: parking_lot::Mutex<BTreeSet<SegmentKey>>,
}

impl<F: FileSystem> Repair<F> {
    pub(super) fn new(context: Arc<Context>, store: Arc<Store<F>>, logs: Arc<Registry>) -> Self {
        Self {
            context,
            store,
            logs,
            busy: parking_lot::Mutex::default(),
        }
    }

    /// Restores damaged replicas here, and adds the missing ones that fall to this broker.
    pub(super) async fn copy_replicas(self: Arc<Self>, bytes_per_second: u64) {
        let (mut failed, mut is_checked) = (BTreeMap::new(), false);
        loop {
            self.context.clock.sleep(INTERVAL).await;
            is_checked = is_checked || self.store.find_missing().await.is_ok();
            failed.retain(|_, retry_at| *retry_at > self.context.node.now());
            let state = self.context.cluster.state();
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
                    if let Err(error) = self.repair(&state, id, sealed, bytes_per_second).await {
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
        rate: u64,
    ) -> Result<(), ReplicaError> {
        let (context, segment) = (&self.context, &sealed.segment);
        let (me, health, key) = (
            context.cluster.id(),
            context.health(),
            SegmentKey::of(id, segment),
        );
        let step = self.logs.get(id).and_then(|log| {
            health.repair_step(
                state,
                state.partition(id)?.leader,
                segment,
                log.config().replicas.wanted,
            )
        });
        let step = step.filter(|(broker, _)| *broker == me);
        let is_listed = segment.replicas.contains(me);
        let is_intact =
            sealed.base == sealed.end || is_listed && self.store.is_damaged(key) == Some(false);
        // `state` ages while earlier segments are copied.
        let is_current = || {
            let now = context.cluster.state();
            now.archived(id).any(|listed| listed == sealed)
                || now
                    .partition(id)
                    .is_some_and(|chain| chain.sealed.contains(sealed))
        };
        let has_work = step.is_some() || is_listed && !is_intact;
        if !has_work || !health.in_session || !is_current() {
            return Ok(());
        }
        if !is_intact {
            if !segment
                .replicas
                .iter()
                .any(|b| b != me && health.is_alive(b))
            {
                return Ok(());
            }
            let location = &Location::sealed(id, sealed);
            let source = |offset| async move {
                let entries = context.read(location, offset, COPY_BYTES).await?;
                let bytes: u64 = entries.iter().map(|entry| entry.payload.len() as u64).sum();
                context
                    .clock
                    .sleep(Duration::from_micros(bytes * 1_000_000 / rate.max(1)))
                    .await;
                Ok(entries)
            };
            let copied = Box::pin(self.store.install(key, location.offsets.clone(), source)).await;
            if copied.is_err() {
                // The copy may be what filled the disk, and a full broker starts no other.
                let _ = self.store.discard_partial_copy().await;
            }
            copied?;
            tracing::info!(segment = %key, "copied replica from a peer");
        }
        if let Some((_, replicas)) = step {
            let update = Operation::SetReplicas {
                partition: id,
                segment: segment.id,
                expected: segment.replicas.clone(),
                replicas,
            };
            // The copy must stay until the outcome is known: the update may drop the only other one.
            while !matches!(
                context.cluster.propose(update.clone()).await,
                Ok(_) | Err(ProposeError::Rejected(_))
            ) {
                context.clock.sleep(INTERVAL).await;
            }
        }
        Ok(())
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
            .all(|broker| broker != me && health.of(broker) == Condition::Healthy)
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
