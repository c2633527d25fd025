//! Closes the replicas of sealed segments, and deletes those that the metadata does not list. Each
//! job has its own task, so that a backlog of one does not hold up another.
//!
//! For a deletion, **every broker**:
//!
//! 1. Finds the replicas that its metadata does not place on it, in the partitions that are due.
//! 2. Catches up with the metadata log.
//! 3. Checks each one again, and deletes it.
//!
//! After a quorum recovery, the replicas from before it stay until every survivor has started and
//! none pauses deletions. One with newer metadata does, and a second recovery may need them.
//!
//! Invariant: only what current metadata does not list is deleted. A broker does not start with
//! metadata that is older than its replicas, so the metadata has dropped them or can never list them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use sq_meta::{Link, LinkState, PartitionId, SealedSegment};
use sq_sim::CollectMap;
use sq_sim::task::isolate;

use super::repair::{INTERVAL, Repair};
use crate::model::health::Condition;
use crate::model::messages::ReplicaError;
use crate::model::segment::SegmentKey;
use crate::replica::unlisted::predates_recovery;
use crate::replica::work::{Due, due_segments};

/// Rounds for which a survivor that has started may still report that it pauses deletions.
const REPORT_ROUNDS: u32 = 30;
/// Rounds between the warnings of survivors that have not started.
const WARNING_ROUNDS: u32 = 60;
const CONCURRENT_REMOVALS: usize = 16;
/// Larger replicas are deleted one at a time, because freeing their space delays syncs.
const SMALL_BYTES: u64 = 1 << 20;

impl Repair {
    /// The segments of a partition that the metadata places on this broker.
    pub(super) fn assigned(&self, id: PartitionId) -> BTreeMap<SegmentKey, LinkState> {
        let (state, me) = (self.context.cluster.applied(), self.context.cluster.id());
        let live = state
            .partition(id)
            .into_iter()
            .flat_map(|chain| chain.chain());
        let links = state.archived(id).map(link).chain(live);
        links
            .filter(|link| link.segment.replicas.contains(me))
            .map(|link| (SegmentKey::of(id, link.segment), link.state))
            .collect_map()
    }

    pub(super) async fn mark_idle_replicas(self: Arc<Self>) {
        loop {
            self.context.clock.sleep(INTERVAL).await;
            if let Err(error) = Box::pin(self.store.mark_idle()).await {
                tracing::warn!(%error, "cannot write a sync marker to a replica");
            }
        }
    }

    pub(super) async fn seal_replicas(self: Arc<Self>) {
        let mut backlog = BTreeSet::new();
        loop {
            self.context.clock.sleep(INTERVAL).await;
            let mut open = Vec::new();
            for (id, from) in self.take_due(&self.context.work.sealing) {
                open.extend(self.unsealed(id, from));
                tokio::task::consume_budget().await;
            }
            Box::pin(self.store.seal_between_bursts(open, &mut backlog)).await;
        }
    }

    fn take_due(&self, due: &Due) -> BTreeMap<PartitionId, u64> {
        let (work, cluster) = (&self.context.work, &self.context.cluster);
        work.add_created(|| cluster.applied().keep(), cluster.id());
        due.take(|| self.store.partitions())
    }

    /// The replicas here that are still open although their segments are sealed.
    fn unsealed(&self, id: PartitionId, from: u64) -> BTreeSet<SegmentKey> {
        let (state, me) = (self.context.cluster.applied(), self.context.cluster.id());
        due_segments(&state, id, from)
            .filter(|sealed| sealed.segment.replicas.contains(me))
            .map(|sealed| SegmentKey::of(id, &sealed.segment))
            .filter(|key| self.store.is_open(*key))
            .collect()
    }

    pub(super) async fn collect_garbage(self: Arc<Self>, is_restart: bool) {
        let due = &self.context.work.deletion;
        // The run that panicked may have been holding deletions.
        let mut held_rounds = if is_restart { REPORT_ROUNDS } else { 0 };
        for round in (1..=WARNING_ROUNDS).cycle() {
            self.context.clock.sleep(INTERVAL).await;
            if self.may_recover_again(round == WARNING_ROUNDS) {
                held_rounds = REPORT_ROUNDS;
            } else if held_rounds == 1 {
                self.context.work.add_all();
            }
            held_rounds = held_rounds.saturating_sub(1);
            let mut taken = self.take_due(due);
            // A change to a tail leaves no garbage.
            taken.retain(|id, from| {
                *from == 0 || self.context.cluster.applied().partition(*id).is_none()
            });
            let mut left = taken.into_keys().collect();
            let swept = Box::pin(self.sweep(&mut left, held_rounds > 0)).await;
            for id in left {
                due.add(id);
            }
            if let Err(error) = swept.and(self.store.compact_catalog().await) {
                tracing::warn!(%error, "replica clean-up failed; will retry");
            }
        }
    }

    fn may_recover_again(&self, warns: bool) -> bool {
        let state = self.context.cluster.applied();
        let is_paused = state.brokers_pausing_deletions().next().is_some();
        let brokers: Vec<_> = state.awaited_survivors().map(|id| id.0).collect();
        if warns && !brokers.is_empty() {
            tracing::warn!(
                ?brokers,
                "replicas from before the quorum recovery are not deleted until these brokers have started; if one will not return, run `sq cluster decommission ID --force`"
            );
        }
        state.lineage().recovery.is_some() && (is_paused || !brokers.is_empty())
    }

    /// Leaves in `partitions` those that had garbage, since some of it may remain. While `is_held`,
    /// replicas from before the last recovery are no garbage.
    async fn sweep(
        &self,
        partitions: &mut BTreeSet<PartitionId>,
        is_held: bool,
    ) -> Result<(), ReplicaError> {
        let cluster = &self.context.cluster;
        let is_deleted = |id: &PartitionId| cluster.applied().partition(*id).is_none();
        let mut garbage = Vec::new();
        for id in std::mem::take(partitions) {
            let (assigned, mut keys) = (self.assigned(id), self.store.keys_of(id));
            keys.retain(|key| !assigned.contains_key(key) && self.is_garbage(*key));
            keys.retain(|key| !(is_held && predates_recovery(&cluster.applied(), *key)));
            if !keys.is_empty() || self.store.has_snapshot(id) && is_deleted(&id) {
                partitions.insert(id);
            }
            garbage.append(&mut keys);
            tokio::task::consume_budget().await;
        }
        // This broker's metadata may lag behind the leader that created a replica.
        if partitions.is_empty() || cluster.catch_up().await.is_err() {
            return Ok(());
        }
        let deleted = partitions.iter().copied().filter(is_deleted);
        deleted.for_each(|id| self.store.forget(id));
        Ok(self.remove_all(garbage).await?)
    }

    async fn remove_all(&self, garbage: Vec<SegmentKey>) -> io::Result<()> {
        let (mut small, mut large) = (Vec::new(), Vec::new());
        for (index, key) in garbage.into_iter().enumerate().rev() {
            let is_large = self
                .store
                .intact_size(key)
                .is_some_and(|bytes| bytes > SMALL_BYTES);
            if is_large { &mut large } else { &mut small }.push((key, index + 1));
        }
        let remove = |(key, backlog)| self.remove_if_garbage(key, backlog);
        let small = stream::iter(small)
            .map(remove)
            .buffer_unordered(CONCURRENT_REMOVALS);
        let large = stream::iter(large).map(remove).buffer_unordered(1);
        let (mut removals, mut outcome) = (stream::select(small, large), Ok(()));
        while let Some(removed) = removals.next().await {
            outcome = outcome.and(removed);
        }
        outcome
    }

    async fn remove_if_garbage(&self, key: SegmentKey, backlog: usize) -> io::Result<()> {
        if !self.busy.lock().insert(key) {
            return Ok(());
        }
        let removal = isolate(async {
            if self.is_garbage(key) {
                self.store.remove(key, backlog).await
            } else {
                Ok(())
            }
        });
        let removed = removal.await;
        self.busy.lock().remove(&key);
        removed.unwrap_or_else(|| Err(io::Error::other("the removal panicked")))
    }

    fn is_garbage(&self, key: SegmentKey) -> bool {
        let (state, me) = (self.context.cluster.applied(), self.context.cluster.id());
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
