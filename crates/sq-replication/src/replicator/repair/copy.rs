//! Copies a sealed segment to this broker, within its rate limit and its room, and lists the copy.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join;
use sq_meta::{BrokerId, Operation, SealedSegment};
use sq_sim::task::isolate;
use sq_storage::scheduler::IoClass;
use tokio::sync::{Notify, mpsc};

use super::survey::SIZES_TIMEOUT;
use super::window::Share;
use super::{INTERVAL, Repair};
use crate::membership::ProposeError;
use crate::model::balance::moved;
use crate::model::messages::{Query, ReplicaError};
use crate::model::repair::{Job, Step, Urgency};
use crate::model::segment::{Location, SegmentKey};
use crate::model::usage::{Copying, Headroom, Reason, Usage, space_for};
use crate::replicator::sizes;

const COPY_BYTES: u64 = 1 << 20;
/// Small jobs propose at multiples of this, so that they share an entry of the metadata log.
const COMMIT_TICK_MS: u32 = 25;

/// A job and its segment.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) key: SegmentKey,
    pub(super) sealed: SealedSegment,
    /// The segment's size, if it is known and the disk has yet to be checked for that much room.
    pub(super) bytes: Option<u64>,
    pub(super) job: Job,
}

impl Task {
    fn io_class(&self) -> IoClass {
        match self.job.urgency {
            Urgency::Missing(0 | 1) => IoClass::UrgentRepair,
            Urgency::Missing(_) | Urgency::Drain => IoClass::Repair,
            Urgency::Drop | Urgency::Move => IoClass::Balance,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error("the copy would leave too little of the disk free")]
    NoRoom,
    #[error("a replica that would stay is damaged or unverified")]
    KeptInDoubt,
    #[error(transparent)]
    Failed(#[from] ReplicaError),
}

impl Repair {
    /// Takes the place of the replica on `from`, unless that would cost a replica or a rack.
    pub(in crate::replicator) async fn replace(
        self: &Arc<Self>,
        key: SegmentKey,
        from: BrokerId,
    ) -> Result<(), ReplicaError> {
        let (me, health) = (self.context.cluster.id(), self.context.health());
        let sealed = key.find_sealed(&self.context.cluster.applied()).cloned();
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
        let location = Location::sealed(key.partition(), &sealed);
        let answer = self
            .context
            .query(&location, sealed.base, Query::Summary(()))
            .await;
        let bytes = answer.ok().and_then(|answer| Some(answer.summary?.bytes));
        let rate = self.rate(Reason::Balance);
        let yields = self.yields_to_appends(&job);
        let share = self
            .window
            .admit(bytes, rate, Headroom::Move, yields, self.measure())
            .await;
        let (report, mut outcome) = mpsc::unbounded_channel();
        // The controller gets no sizes of unverified replicas, and takes their space for free.
        if self.context.health().takes_moves(me) && self.store.unverified_count() == 0 {
            // The controller has checked the size.
            let task = Task {
                key,
                sealed,
                bytes: None,
                job,
            };
            self.start(task, share, move |done| drop(report.send(done)));
            if let Some(done) = outcome.recv().await {
                return done.map_err(ReplicaError::unavailable);
            }
        }
        Err(outdated())
    }

    /// Waits until a repair may begin. Moves give way to it.
    pub(super) async fn admit(&self, task: &Task) -> Share {
        let Some(headroom) = task.job.copy else {
            return Share::default();
        };
        self.is_repair_waiting.store(true, Ordering::Relaxed);
        let rate = self.rate(Reason::Repair);
        let yields = self.yields_to_appends(&task.job);
        let share = self
            .window
            .admit(task.bytes, rate, headroom, yields, self.measure())
            .await;
        self.is_repair_waiting.store(false, Ordering::Relaxed);
        share
    }

    /// Whether this broker takes appends, and the job restores no lost replica.
    pub(super) fn yields_to_appends(&self, job: &Job) -> bool {
        matches!(job.urgency, Urgency::Drain | Urgency::Move) && self.store.has_appends()
    }

    /// Runs a job in the background, unless its segment has changed or is busy. `report` gets the
    /// outcome, and before that an error if the copy hangs.
    pub(super) fn start(
        self: &Arc<Self>,
        task: Task,
        share: Share,
        report: impl Fn(Result<(), CopyError>) + Send + Sync + 'static,
    ) {
        let (repair, key) = (Arc::clone(self), task.key);
        let is_current = key.find_sealed(&self.context.cluster.applied()) == Some(&task.sealed);
        if !is_current || !self.busy.lock().insert(key) {
            return;
        }
        sq_sim::task::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            let mut share = share;
            let hung = || report(Err(ReplicaError::unavailable("the copy hangs").into()));
            let began = repair.context.node.now();
            let mut done = repair.copy_if_needed(&task, &mut share, hung).await;
            let took = repair.context.node.now().saturating_sub(began);
            if let Some(rest) = share.rest_after(took).filter(|_| done.is_ok()) {
                repair.context.clock.sleep(rest).await;
            }
            if done.is_ok() && repair.drops_too_early(&task).await {
                done = Err(CopyError::KeptInDoubt);
            }
            if let Some(step) = task.job.step.as_ref().filter(|_| done.is_ok()) {
                if !share.is_whole() {
                    drop(std::mem::take(&mut share));
                    repair.next_commit_tick().await;
                }
                repair.commit(key, &task.sealed, step).await;
            }
            // Not before the commit, or the others would see the room gone and copy the segment too.
            repair.end_copying(key);
            report(done);
            repair.busy.lock().remove(&key);
        }));
    }

    /// Whether the job only drops replicas, and a live broker that would keep its own cannot vouch for it.
    async fn drops_too_early(&self, task: &Task) -> bool {
        let context = &self.context;
        let old = &task.sealed.segment.replicas;
        let Some(kept) = task.job.step.as_ref().map(|step| &step.replicas) else {
            return false;
        };
        if task.sealed.base == task.sealed.end
            || kept.iter().any(|broker| !old.contains(broker))
            || old
                .iter()
                .all(|b| kept.contains(b) || context.cluster.applied().is_removed(b))
        {
            return false;
        }
        for broker in kept.iter() {
            if context.health().is_alive(broker) {
                let intact = sizes::ask(context, broker, &[task.key], SIZES_TIMEOUT).await;
                if !intact.is_ok_and(|intact| intact.iter().any(|size| size.key == task.key)) {
                    return true;
                }
            }
        }
        false
    }

    fn end_copying(&self, key: SegmentKey) {
        self.copying.lock().take_if(|copying| copying.key == key);
    }

    /// A copy that hangs gives up its `share`. It is not cancelled, because its I/O may still run.
    async fn copy_if_needed(
        &self,
        task: &Task,
        share: &mut Share,
        on_hung: impl FnOnce(),
    ) -> Result<(), CopyError> {
        let Some(headroom) = task.job.copy else {
            return Ok(());
        };
        if share.is_whole()
            && self.measure().await.room(headroom) < space_for(task.bytes.unwrap_or(0))
        {
            return Err(CopyError::NoRoom);
        }
        let progress = Notify::new();
        // A panic must not skip the release of the segment.
        let copy = self.copy(task, headroom, &progress);
        let mut copy = pin!(isolate(task.io_class().scope(copy)));
        let copied = tokio::select! {
            biased;
            copied = &mut copy => copied,
            _permit = self.window.until_hung(&self.context, &progress) => {
                *share = Share::default();
                self.end_copying(task.key);
                on_hung();
                copy.await
            }
        };
        if copied.is_none() {
            isolate(self.store.tidy_installs()).await;
        }
        copied.unwrap_or_else(|| Err(ReplicaError::unavailable("the copy panicked").into()))
    }

    async fn copy(
        &self,
        task: &Task,
        headroom: Headroom,
        progress: &Notify,
    ) -> Result<(), CopyError> {
        let (context, step) = (&self.context, task.job.step.as_ref());
        let location = &Location::sealed(task.key.partition(), &task.sealed);
        let reason = step.map_or(Reason::Repair, |step| step.reason);
        // Readiness waits for as long as any broker reports a repair.
        let reported = self.throttle(task).map_or(reason, |_| Reason::Assignment);
        let is_move = reason == Reason::Balance;
        let from = step.and_then(|step| {
            let mut replicas = location.replicas.iter();
            replicas.find(|b| !step.replicas.contains(*b))
        });
        let (copied, lacks_room) = (&AtomicU64::new(0), &AtomicBool::new(false));
        let announce = |bytes| {
            *self.copying.lock() = Some(Copying {
                key: task.key,
                from: from.map(|broker| broker.0),
                reason: reported.into(),
                bytes: copied.fetch_add(bytes, Ordering::Relaxed) + bytes,
            });
        };
        announce(0);
        let source = |offset| async move {
            let is_paused = || context.cluster.applied().is_balancing_paused();
            if is_move && (self.is_repair_waiting.load(Ordering::Relaxed) || is_paused()) {
                return Err(ReplicaError::unavailable(
                    "the move gave way to a repair or a pause",
                ));
            }
            let entries = context
                .read(location, offset, COPY_BYTES.min(self.rate(reason)))
                .await?;
            let bytes: u64 = entries.iter().map(|entry| entry.payload.len() as u64).sum();
            announce(bytes);
            let paced = self.window.pace(context, bytes, || self.rate(reason));
            join(paced, self.pace_throttled(task, bytes, progress)).await;
            progress.notify_one();
            if self.is_overruled(task.key, reason, from) {
                return Err(ReplicaError::unavailable(
                    "the partition's assignment has changed",
                ));
            }
            // Appends and other programs use the disk too.
            if self.measure().await.room(headroom) < bytes {
                lacks_room.store(true, Ordering::Relaxed);
                return Err(ReplicaError::unavailable(CopyError::NoRoom));
            }
            Ok(entries)
        };
        match Box::pin(
            self.store
                .install(task.key, location.offsets.clone(), source),
        )
        .await
        {
            Ok(()) => tracing::info!(segment = %task.key, %reason, "copied replica from a peer"),
            Err(_) if lacks_room.load(Ordering::Relaxed) => return Err(CopyError::NoRoom),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Whether a reassignment, a cancellation or an unpinning has made a move to this broker pointless.
    fn is_overruled(&self, key: SegmentKey, reason: Reason, from: Option<BrokerId>) -> bool {
        let (state, me) = (self.context.cluster.applied(), self.context.cluster.id());
        let pin = state.assignment(key.partition());
        let is_pinned = |broker| pin.is_some_and(|pin| pin.replicas.contains(broker));
        match reason {
            Reason::Assignment => !is_pinned(me) || from.is_some_and(is_pinned),
            Reason::Balance | Reason::Rack => from.is_some_and(is_pinned),
            Reason::Repair | Reason::Drain => false,
        }
    }

    fn rate(&self, reason: Reason) -> u64 {
        let rates = self.rates.borrow();
        if reason == Reason::Balance {
            rates.balance
        } else {
            rates.repair
        }
    }

    pub(super) async fn measure(&self) -> Usage {
        let (total_bytes, free_bytes) = self.store.space().await.unwrap_or_default();
        Usage {
            total_bytes,
            free_bytes,
            stored_bytes: self.store.totals.stored.load(Ordering::Relaxed),
            ..Usage::default()
        }
    }

    async fn next_commit_tick(&self) {
        let left_ms = COMMIT_TICK_MS - self.context.node.now().subsec_millis() % COMMIT_TICK_MS;
        self.context
            .clock
            .sleep(Duration::from_millis(left_ms.into()))
            .await;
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
