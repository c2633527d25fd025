//! Keeps this broker's replicas in line with the metadata. There is no coordinator: **every broker**
//! derives the same plan from the metadata and the heartbeats, and does its own part.
//!
//! Repair works on sealed segments, those of archives included. For a damaged active one, it asks the **leader** to roll first.
//!
//! 1. In the partitions that are due, find the segments whose replica here is damaged or missing,
//!    or whose replicas must change. Ask their **replicas** for their sizes.
//! 2. Plan each. Those that no disk has room for wait, and are due again when one reports room.
//! 3. Take the steps that fall to this broker, those with the fewest live replicas first. Unless the
//!    local replica is intact, copy the segment, each range from any replica that can read it. The
//!    copy replaces the old replica only when it is complete.
//! 4. If the replica set changes, commit `SetReplicas`. It is a compare-and-set, so a broker with a
//!    stale plan is rejected.
//!
//! Steps 3 and 4 run for many small segments at once, within the limits of `window`. They share
//! directory syncs and entries of the metadata log, but each succeeds or fails alone.
//!
//! A move that the controller's balancer asks for takes steps 3 and 4 too, and gives way to a repair.
//!
//! The scrub verifies checksums and marks damaged replicas for repair.
//!
//! Invariants: repair lists a replica only after its copy is durable, and drops a surplus one only if
//! the live ones that stay are intact. Reports may be stale, so a copy
//! measures the disk before each write, and stops short of its headroom.

mod backlog;
mod copy;
mod move_rate;
mod survey;
mod verify;
mod window;

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sq_meta::LinkState;
use sq_storage::Scrub;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::registry::Registry;
use super::{BackgroundRates, Replicator};
use crate::context::Context;
use crate::model::messages::ReplicaError;
use crate::model::repair::Outcome;
use crate::model::segment::SegmentKey;
use crate::model::usage::{Copying, Shortfall};
use crate::replica::Store;
use backlog::{Backlog, Failure};
use copy::{CopyError, Task};
use survey::Queue;
use window::{Share, Window};

pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// The interval for a while after the start and after each job, when more are likely to follow.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const BUSY_FOR: Duration = Duration::from_secs(2);
/// Up to [`INTERVAL`], the pause after a survey is at least this multiple of the time that it took.
const SURVEY_PAUSE_FACTOR: u32 = 2;
/// The jobs that copy or wait for their commit.
const MAX_JOBS: usize = 1024;
/// How often every partition is due, so that a missed event only delays its upkeep.
const FULL_SCAN_INTERVAL: Duration = Duration::from_mins(10);
/// How long a segment whose repair failed is left alone.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// The same when every replica is damaged in one place.
const RETRY_DAMAGED_AFTER: Duration = Duration::from_hours(1);
/// A pass ends after copying for this long, so that hours of copies do not hold up a more urgent one.
const COPYING_PER_PASS: Duration = Duration::from_secs(10);
/// The longest wait for the first scrub, so that a broker restarted daily still runs one.
const FIRST_SCRUB_WITHIN: Duration = Duration::from_mins(10);

impl Replicator {
    /// The cluster's segments that wait for room, as this broker last derived them.
    pub fn shortfall(&self) -> Shortfall {
        self.context.work.shortfall.lock().clone()
    }
}

#[derive(Debug)]
pub(super) struct Repair {
    pub(super) context: Arc<Context>,
    pub(super) store: Arc<Store>,
    pub(super) logs: Arc<Registry>,
    /// Replicas being copied or deleted. A new copy is unlisted until its update commits.
    pub(super) busy: parking_lot::Mutex<BTreeSet<SegmentKey>>,
    window: Window,
    debt: parking_lot::Mutex<move_rate::Debt>,
    jobs: Arc<Semaphore>,
    ended: parking_lot::Mutex<Ended>,
    /// Makes balancing copies leave the window, and lifts the throttle.
    is_repair_waiting: AtomicBool,
    /// The copy that the heartbeats name: the last to make progress.
    pub(super) copying: parking_lot::Mutex<Option<Copying>>,
    /// What the heartbeats report as a damaged replica that has no room here.
    pub(super) unreplaced: parking_lot::Mutex<Option<SegmentKey>>,
    /// Set once the sizes of the replicas that were found at start-up are known.
    pub(super) is_measured: AtomicBool,
    rates: watch::Receiver<BackgroundRates>,
    stop: CancellationToken,
}

/// What the jobs report to the passes.
#[derive(Debug, Default)]
struct Ended {
    failures: Vec<(SegmentKey, Failure)>,
    /// For how long this pass's copies have filled the window. Failures do not count, or a few slow
    /// ones could take up every pass.
    copying: Duration,
    /// When a job last succeeded, or repair started.
    active_at: Duration,
}

impl Repair {
    pub(super) fn new(
        context: Arc<Context>,
        store: Arc<Store>,
        logs: Arc<Registry>,
        rates: watch::Receiver<BackgroundRates>,
        stop: CancellationToken,
    ) -> Self {
        Self {
            context,
            store,
            logs,
            busy: parking_lot::Mutex::default(),
            window: Window::new(),
            debt: parking_lot::Mutex::default(),
            jobs: Arc::new(Semaphore::new(MAX_JOBS)),
            ended: parking_lot::Mutex::default(),
            is_repair_waiting: AtomicBool::new(false),
            copying: parking_lot::Mutex::default(),
            unreplaced: parking_lot::Mutex::default(),
            is_measured: AtomicBool::new(false),
            rates,
            stop,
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
        let (mut backlog, mut pause) = (Backlog::default(), BUSY_INTERVAL);
        let now = || self.context.node.now();
        self.ended.lock().active_at = now();
        loop {
            if !self.is_measured.load(Ordering::Relaxed) {
                let is_checked = self.store.find_missing().await.is_ok();
                self.is_measured.store(is_checked, Ordering::Relaxed);
            }
            self.context.clock.sleep(pause).await;
            self.note_failures(&mut backlog);
            let began = now();
            let queue = Box::pin(self.survey(&mut backlog)).await;
            let rest = now().saturating_sub(began) * SURVEY_PAUSE_FACTOR;
            let is_behind = Box::pin(self.work_off(queue, &mut backlog)).await;
            pause = if is_behind {
                Duration::ZERO
            } else if now() < self.ended.lock().active_at + BUSY_FOR {
                // Without their sizes, segments would be copied one at a time.
                let until = began + rest;
                until.saturating_sub(now()).clamp(BUSY_INTERVAL, INTERVAL)
            } else {
                INTERVAL
            };
        }
    }

    fn note_failures(&self, backlog: &mut Backlog) {
        for (key, failure) in self.ended.lock().failures.drain(..) {
            backlog.fail(key, failure);
        }
    }

    /// Starts the queued jobs. Returns whether the pass ended before the queue did.
    async fn work_off(self: &Arc<Self>, queue: Queue, backlog: &mut Backlog) -> bool {
        self.ended.lock().copying = Duration::ZERO;
        let mut is_throttled = false;
        let mut tasks: Vec<_> = queue.into_values().flatten().collect();
        tasks.sort_by_cached_key(|task| self.throttle(task).is_some());
        for mut task in tasks {
            let (key, context) = (task.key, &self.context);
            let slot = Arc::clone(&self.jobs).acquire_owned().await;
            let share = match self.throttle(&task) {
                None => Some(self.admit(&task).await),
                Some(_) if is_throttled => None,
                Some(rate) => self.admit_throttled(&task, rate).await,
            };
            let Some(share) = share else {
                is_throttled = true;
                continue;
            };
            if self.ended.lock().copying >= COPYING_PER_PASS {
                return true;
            }
            // The queue ages while earlier segments are copied.
            match self.outcome(key, &task.sealed, task.bytes).await {
                Outcome::Here(job) if job.copy == task.job.copy => task.job = job,
                _ => continue,
            }
            self.note_failures(backlog);
            let failure = backlog.failure(key, &task.job);
            if context.health().in_session
                && failure.is_none_or(|failure| failure.retry_at <= context.node.now())
            {
                self.start_repair(task, share, slot);
            }
        }
        false
    }

    /// Holds `slot` until the job ends.
    fn start_repair(self: &Arc<Self>, task: Task, share: Share, slot: impl Send + Sync + 'static) {
        let (repair, key, job) = (Arc::clone(self), task.key, task.job.clone());
        let (began, fraction) = (self.context.node.now(), share.fraction());
        self.start(task, share, move |done| {
            let (_slot, now) = (&slot, repair.context.node.now());
            let (took, mut ended) = (now.saturating_sub(began), repair.ended.lock());
            let pause = match &done {
                Ok(()) => {
                    ended.copying += took.mul_f64(fraction);
                    ended.active_at = now;
                    return;
                }
                Err(CopyError::NoRoom) => RETRY_AFTER + took,
                Err(CopyError::KeptInDoubt) => RETRY_AFTER,
                Err(CopyError::Failed(error)) => {
                    tracing::warn!(segment = %key, %error, "cannot repair segment; will retry");
                    match error {
                        ReplicaError::Damaged(_) => RETRY_DAMAGED_AFTER,
                        _ => RETRY_AFTER,
                    }
                }
            };
            let failure = Failure {
                job: job.clone(),
                retry_at: now + pause,
                lacked_room: matches!(done, Err(CopyError::NoRoom)),
            };
            ended.failures.push((key, failure));
        });
    }

    /// Starts again whenever the scrub's settings change.
    pub(super) async fn scrub(self: Arc<Self>) {
        let mut rates = self.rates.clone();
        loop {
            let scrub = rates.borrow_and_update().scrub;
            let (rate, pause) = scrub.unwrap_or((NonZeroU64::MAX, Duration::ZERO));
            let changed = async { rates.wait_for(|new| new.scrub != scrub).await.is_ok() };
            tokio::select! {
                biased;
                is_changed = changed => if !is_changed { return },
                () = self.scrub_at(rate, pause), if scrub.is_some() => {}
            }
        }
    }

    async fn scrub_at(&self, rate: NonZeroU64, pause: Duration) {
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
