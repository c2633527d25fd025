//! Copies a sealed segment to this broker, within its rate limit and its room, and lists the copy.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sq_meta::{BrokerId, Operation, SealedSegment};
use sq_sim::FileSystem;
use sq_sim::task::isolate;

use super::{INTERVAL, Repair};
use crate::membership::ProposeError;
use crate::model::balance::moved;
use crate::model::messages::ReplicaError;
use crate::model::repair::{Job, Step, Urgency};
use crate::model::segment::{Location, SegmentKey};
use crate::model::usage::{Copying, Headroom, Reason, Usage, space_for};

const COPY_BYTES: u64 = 1 << 20;
/// Smaller for a move, which is in no hurry: an append may have to wait for one such write.
const MOVE_BYTES: u64 = 128 << 10;

#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error("the copy would leave too little of the disk free")]
    NoRoom,
    #[error(transparent)]
    Failed(#[from] ReplicaError),
}

impl<F: FileSystem> Repair<F> {
    /// Takes the place of the replica on `from`, unless that would cost a replica or a rack.
    pub(in crate::replicator) async fn replace(
        &self,
        key: SegmentKey,
        from: BrokerId,
    ) -> Result<(), ReplicaError> {
        let (me, health) = (self.context.cluster.id(), self.context.health());
        let sealed = key.find_sealed(&self.context.cluster.state()).cloned();
        let outdated = || ReplicaError::unavailable("the move no longer applies");
        let sealed = sealed.ok_or_else(outdated)?;
        let step = Step {
            broker: me,
            replicas: moved(&health.racks, &sealed.segment.replicas, from, me)
                .ok_or_else(outdated)?,
            reason: Reason::Balance,
        };
        let job = Job {
            copy: Some(Headroom::Move),
            step: Some(step),
            urgency: Urgency::Move,
        };
        let key = SegmentKey::of(key.partition(), &sealed.segment);
        if !health.takes_moves(me) || !self.busy.lock().insert(key) {
            return Err(outdated());
        }
        // The controller has checked the size.
        let done = self.run(key, &sealed, None, &job).await;
        self.busy.lock().remove(&key);
        done.map_err(ReplicaError::unavailable)
    }

    /// Makes the job's copy and commits its step. `bytes` is the segment's size, if it is known.
    pub(super) async fn run(
        &self,
        key: SegmentKey,
        sealed: &SealedSegment,
        bytes: Option<u64>,
        job: &Job,
    ) -> Result<(), CopyError> {
        let step = job.step.as_ref();
        let mut done = Ok(());
        if let Some(headroom) = job.copy {
            let location = Location::sealed(key.partition(), sealed);
            // A panic must not skip the release of the segment, here and in the callers.
            let copied = isolate(self.copy(&location, bytes, headroom, step)).await;
            if copied.is_none() {
                let _turn = self.turn.lock().await;
                isolate(self.store.discard_partial_copy()).await;
            }
            done = copied
                .unwrap_or_else(|| Err(ReplicaError::unavailable("the copy panicked").into()));
        }
        if let Some(step) = step.filter(|_| done.is_ok()) {
            self.commit(key, sealed, step).await;
        }
        // Not before the commit, or the others would see the room gone and copy the segment too.
        self.copying.lock().take_if(|copying| copying.key == key);
        done
    }

    async fn copy(
        &self,
        location: &Location,
        bytes: Option<u64>,
        headroom: Headroom,
        step: Option<&Step>,
    ) -> Result<(), CopyError> {
        let context = &self.context;
        let reason = step.map_or(Reason::Repair, |step| step.reason);
        let is_move = reason == Reason::Balance;
        let from = step.and_then(|step| {
            let mut replicas = location.replicas.iter();
            replicas.find(|b| !step.replicas.contains(*b))
        });
        let _turn = self.take_turn(is_move).await;
        if self.room(headroom).await < space_for(bytes.unwrap_or(0)) {
            return Err(CopyError::NoRoom);
        }
        *self.copying.lock() = Some(Copying {
            key: location.key,
            from: from.map(|broker| broker.0),
            reason: reason.into(),
            bytes: 0,
        });
        let lacks_room = &AtomicBool::new(false);
        let source = |offset| async move {
            let is_paused = || context.cluster.state().is_balancing_paused();
            if is_move && (self.is_repair_waiting.load(Ordering::Relaxed) || is_paused()) {
                return Err(ReplicaError::unavailable(
                    "the move gave way to a repair or a pause",
                ));
            }
            let rates = *self.rates.borrow();
            let (rate, step_bytes) = if is_move {
                (rates.balance, MOVE_BYTES)
            } else {
                (rates.repair, COPY_BYTES)
            };
            let entries = context.read(location, offset, step_bytes.min(rate)).await?;
            let bytes: u64 = entries.iter().map(|entry| entry.payload.len() as u64).sum();
            if let Some(copying) = &mut *self.copying.lock() {
                copying.bytes += bytes;
            }
            let pause = Duration::from_micros(bytes * 1_000_000 / rate.max(1));
            context.clock.sleep(pause).await;
            // Appends and other programs use the disk too.
            if self.room(headroom).await < bytes {
                lacks_room.store(true, Ordering::Relaxed);
                return Err(ReplicaError::unavailable(CopyError::NoRoom));
            }
            Ok(entries)
        };
        let offsets = location.offsets.clone();
        let Err(error) = Box::pin(self.store.install(location.key, offsets, source)).await else {
            tracing::info!(segment = %location.key, %reason, "copied replica from a peer");
            return Ok(());
        };
        let _ = self.store.discard_partial_copy().await;
        Err(if lacks_room.load(Ordering::Relaxed) {
            CopyError::NoRoom
        } else {
            error.into()
        })
    }

    /// The space that a copy may take now.
    async fn room(&self, headroom: Headroom) -> u64 {
        let (total_bytes, free_bytes) = self.store.space().await.unwrap_or_default();
        let usage = Usage {
            total_bytes,
            free_bytes,
            stored_bytes: self.store.totals.stored.load(Ordering::Relaxed),
            ..Usage::default()
        };
        usage.room(headroom)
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

    async fn commit(&self, key: SegmentKey, sealed: &SealedSegment, step: &Step) {
        let update = Operation::SetReplicas {
            partition: key.partition(),
            segment: sealed.segment.id,
            expected: sealed.segment.replicas.clone(),
            replicas: step.replicas.clone(),
        };
        // The copy must stay until the outcome is known: the update may drop the only other one.
        while !matches!(
            isolate(self.context.cluster.propose(update.clone())).await,
            Some(Ok(_) | Err(ProposeError::Rejected(_)))
        ) {
            self.context.clock.sleep(INTERVAL).await;
        }
    }
}
