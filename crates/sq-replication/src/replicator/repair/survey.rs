//! Finds the segments that need repair, and queues those that fall to this broker.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use sq_meta::{BrokerId, MetaState, PartitionId, SealedSegment};

use super::Repair;
use super::backlog::{Backlog, Waits};
use super::copy::Task;
use crate::model::leadership::partitions;
use crate::model::messages::Call;
use crate::model::placement::Demand;
use crate::model::repair::{Outcome, Planner, Urgency};
use crate::model::segment::SegmentKey;
use crate::replica::work::due_segments;
use crate::replicator::sizes;

/// Repair goes on without the sizes of a broker that takes longer.
pub(super) const SIZES_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_ROLL_CALLS: usize = 256;

type Segments = Vec<(SegmentKey, SealedSegment)>;
pub(super) type Queue = BTreeMap<Urgency, Vec<Task>>;

impl Repair {
    pub(super) async fn survey(&self, backlog: &mut Backlog) -> Queue {
        let (context, work) = (&self.context, &self.context.work.repair);
        for id in backlog.due(&context.disks(), context.node.now()) {
            work.add(id);
        }
        let due = work.take(|| {
            let state = context.cluster.applied();
            let all = partitions(&state).map(|(id, _)| id);
            all.chain(backlog.partitions()).collect()
        });
        let mut found = Vec::new();
        let mut rolls = Vec::new();
        for (id, from) in due {
            rolls.extend(self.damaged_active(id));
            // The backlog keeps only what a survey finds again.
            let from = if backlog.contains(id) { 0 } else { from };
            let segments = self.unsettled(id, from);
            backlog.track(id, segments.iter().map(|(key, _)| *key));
            found.extend((!segments.is_empty()).then_some((id, segments)));
            tokio::task::consume_budget().await;
        }
        let roll = |(leader, key): (BrokerId, SegmentKey)| async move {
            work.add(key.partition());
            let _ = context.call(leader, key, &Call::Roll(())).await;
        };
        stream::iter(rolls)
            .for_each_concurrent(CONCURRENT_ROLL_CALLS, roll)
            .await;
        self.ask_sizes(&found, backlog).await;
        let mut queue = Queue::new();
        for (id, segments) in found {
            let waits = self.sort_out(segments, backlog, &mut queue).await;
            backlog.set_waits(id, waits);
            tokio::task::consume_budget().await;
        }
        self.publish(backlog);
        queue
    }

    /// The partition's leader and active segment, if the replica of that here is damaged, or an open
    /// one is unverified.
    fn damaged_active(&self, id: PartitionId) -> Option<(BrokerId, SegmentKey)> {
        let state = self.context.cluster.applied();
        let chain = state.partition(id)?;
        let key = SegmentKey::of(id, &chain.active.segment);
        let is_unverified = |segment| self.store.is_unverified(SegmentKey::of(id, segment));
        let must_roll = self.store.is_damaged(key) == Some(true)
            || chain.elected && chain.open_segments().any(is_unverified);
        must_roll.then_some((chain.leader, key))
    }

    fn unsettled(&self, id: PartitionId, from: u64) -> Segments {
        let state = self.context.cluster.applied();
        let all = due_segments(&state, id, from);
        let all = all.map(|sealed| (SegmentKey::of(id, &sealed.segment), sealed));
        // No size makes the difference between a settled and an unsettled segment.
        let unsettled = all.filter(|(key, sealed)| {
            let damaged_bytes = self.is_damaged_here(*key, sealed).then_some(0);
            self.plan(&state, *key, sealed, (None, damaged_bytes)) != Outcome::Settled
        });
        unsettled.map(|(key, s)| (key, s.clone())).collect()
    }

    /// The metadata has no sizes.
    async fn ask_sizes(&self, found: &[(PartitionId, Segments)], backlog: &mut Backlog) {
        let (context, now) = (&self.context, self.context.node.now());
        let health = context.health();
        let mut sizes = BTreeMap::<_, Option<u64>>::new();
        let mut held = BTreeMap::<_, Vec<_>>::new();
        for (key, sealed) in found.iter().flat_map(|(_, segments)| segments) {
            if sealed.base < sealed.end && backlog.should_ask(*key, now) {
                sizes.insert(*key, None);
                for broker in sealed
                    .segment
                    .replicas
                    .iter()
                    .filter(|b| health.is_alive(*b))
                {
                    held.entry(broker).or_default().push(*key);
                }
            }
        }
        let calls = held.into_iter().map(|(broker, keys)| async move {
            sizes::ask(context, broker, &keys, SIZES_TIMEOUT).await
        });
        for amount in join_all(calls).await.into_iter().flatten().flatten() {
            // A replica may hold more than the segment: uncommitted entries, or zeros written ahead.
            if let Some(size) = sizes.get_mut(&amount.key).filter(|_| amount.value > 0) {
                *size = Some(size.map_or(amount.value, |other| other.min(amount.value)));
            }
        }
        for (key, bytes) in sizes {
            backlog.set_bytes(key, bytes, now);
        }
    }

    /// Queues the jobs of one partition that can begin, and returns what the others wait for.
    async fn sort_out(&self, segments: Segments, backlog: &Backlog, queue: &mut Queue) -> Waits {
        let (context, mut waits) = (&self.context, Waits::default());
        let (health, now) = (context.health(), context.node.now());
        for (key, sealed) in segments {
            let size = backlog.bytes(key);
            let outcome = self.outcome(key, &sealed, size).await;
            let (bytes, replicas) = (size.unwrap_or(1), sealed.segment.replicas.clone());
            let leaving = replicas.iter().filter(|broker| health.is_leaving(*broker));
            let is_running = self.busy.lock().contains(&key);
            match outcome {
                Outcome::Settled => {}
                // The step may fall to this broker as disk use changes.
                Outcome::Elsewhere => waits.until(now),
                // The copy itself may have taken the room.
                Outcome::NoRoom(_) if is_running => waits.until(now),
                Outcome::NoRoom(wait) => {
                    waits.for_room(&wait, bytes);
                    waits.count(wait.urgency, bytes, leaving);
                    let is_damaged = self.is_damaged_here(key, &sealed);
                    waits.unreplaced.extend(is_damaged.then_some(key));
                }
                Outcome::Here(job) => {
                    let failure = backlog.failure(key, &job);
                    if failure.is_some_and(|failure| failure.lacked_room) {
                        waits.count(job.urgency, bytes, leaving);
                    }
                    let begin_at = failure.map_or(now, |failure| failure.retry_at);
                    waits.until(begin_at);
                    if begin_at <= now && !is_running {
                        queue.entry(job.urgency).or_default().push(Task {
                            key,
                            sealed,
                            bytes: size,
                            job,
                        });
                    }
                }
            }
        }
        waits
    }

    fn publish(&self, backlog: &Backlog) {
        let (context, shortfall) = (&self.context, backlog.shortfall());
        *self.unreplaced.lock() = backlog.offer(context.node.now());
        *context.work.room_waits.lock() = backlog.room_waits();
        let (segments, bytes) = (shortfall.segments, shortfall.bytes);
        let before = std::mem::replace(&mut *context.work.shortfall.lock(), shortfall);
        if before.segments == 0 && segments > 0 {
            tracing::warn!(
                segments,
                bytes,
                "no disk has room for the copies that repair or a drain needs; add a broker or disk space, or delete records"
            );
        } else if before.segments > 0 && segments == 0 {
            tracing::info!("no copy waits for room any more");
        }
    }

    /// Whether the segment lists this broker, whose replica is damaged or missing.
    fn is_damaged_here(&self, key: SegmentKey, sealed: &SealedSegment) -> bool {
        sealed.base < sealed.end
            && sealed.segment.replicas.contains(self.context.cluster.id())
            && self.store.is_damaged(key) != Some(false)
    }

    /// What the segment needs of this broker now. `bytes` is its size, if that is known.
    pub(super) async fn outcome(
        &self,
        key: SegmentKey,
        sealed: &SealedSegment,
        bytes: Option<u64>,
    ) -> Outcome {
        let mut damaged_bytes = None;
        if self.is_damaged_here(key, sealed) {
            damaged_bytes = Some(self.store.size(key).await);
        }
        let state = self.context.cluster.applied();
        self.plan(&state, key, sealed, (bytes, damaged_bytes))
    }

    fn plan(
        &self,
        state: &MetaState,
        key: SegmentKey,
        sealed: &SealedSegment,
        (bytes, damaged_bytes): (Option<u64>, Option<u64>),
    ) -> Outcome {
        let (context, id) = (&self.context, key.partition());
        let Some((chain, log)) = state.partition(id).zip(self.logs.get(id)) else {
            return Outcome::Settled;
        };
        let health = &context.health();
        let floor = context.lowering.lock().floor(state, health, id);
        let kept = floor.min(sealed.segment.replicas.len());
        let mut count = log.config().replicas;
        let has_spares = kept > count.wanted;
        count.wanted = count.wanted.max(kept);
        let planner = Planner {
            health,
            disks: &context.disks(),
            demand: Demand {
                leader: chain.leader,
                count,
                assignment: state.assignment(id),
            },
            key,
            segment: &sealed.segment,
            bytes: if sealed.base < sealed.end {
                bytes.unwrap_or(1)
            } else {
                0
            },
        };
        match planner.outcome(context.cluster.id(), damaged_bytes) {
            // Its spare replicas wait for other segments, whose arrival would not make this one due.
            Outcome::Settled if has_spares => Outcome::Elsewhere,
            outcome => outcome,
        }
    }
}
