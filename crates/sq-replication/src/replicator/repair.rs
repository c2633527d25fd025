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
//! A move that the controller's balancer asks for takes steps 3 and 4 too, and gives way to a repair.
//!
//! The scrub verifies checksums and marks damaged replicas for repair.
//!
//! Invariants: repair lists a replica only after its copy is durable. Reports may be stale, so a copy
//! measures the disk before each write, and stops short of its headroom.

mod backlog;
mod copy;
mod survey;

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sq_meta::LinkState;
use sq_sim::FileSystem;
use sq_storage::Scrub;
use tokio::sync::watch;

use super::registry::Registry;
use super::{BackgroundRates, Replicator};
use crate::context::Context;
use crate::model::messages::ReplicaError;
use crate::model::repair::Outcome;
use crate::model::segment::SegmentKey;
use crate::model::usage::{Copying, Shortfall};
use crate::replica::Store;
use backlog::{Backlog, Failure};
use copy::CopyError;
use survey::Queue;

pub(super) const INTERVAL: Duration = Duration::from_secs(1);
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

impl<F: FileSystem> Replicator<F> {
    /// The cluster's segments that wait for room, as this broker last derived them.
    #[doc(hidden)]
    pub fn shortfall(&self) -> Shortfall {
        self.context.work.shortfall.lock().clone()
    }
}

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
    /// What the heartbeats report as a damaged replica that has no room here.
    pub(super) unreplaced: parking_lot::Mutex<Option<SegmentKey>>,
    /// Set once the sizes of the replicas that were found at start-up are known.
    pub(super) is_measured: AtomicBool,
    rates: watch::Receiver<BackgroundRates>,
}

impl<F: FileSystem> Repair<F> {
    pub(super) fn new(
        context: Arc<Context>,
        store: Arc<Store<F>>,
        logs: Arc<Registry>,
        rates: watch::Receiver<BackgroundRates>,
    ) -> Self {
        Self {
            context,
            store,
            logs,
            busy: parking_lot::Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            is_repair_waiting: AtomicBool::new(false),
            copying: parking_lot::Mutex::default(),
            unreplaced: parking_lot::Mutex::default(),
            is_measured: AtomicBool::new(false),
            rates,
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
        let (mut backlog, mut is_behind) = (Backlog::default(), false);
        loop {
            if !self.is_measured.load(Ordering::Relaxed) {
                let _turn = self.turn.lock().await;
                let is_checked = self.store.find_missing().await.is_ok();
                self.is_measured.store(is_checked, Ordering::Relaxed);
            }
            if !is_behind {
                self.context.clock.sleep(INTERVAL).await;
            }
            let queue = Box::pin(self.survey(&mut backlog)).await;
            is_behind = Box::pin(self.work_off(queue, &mut backlog)).await;
        }
    }

    /// Returns whether the pass ended before the queue did.
    async fn work_off(&self, queue: Queue, backlog: &mut Backlog) -> bool {
        let (context, mut copying) = (&self.context, Duration::ZERO);
        for (key, sealed) in queue.into_values().flatten() {
            tokio::task::consume_budget().await;
            if copying >= COPYING_PER_PASS {
                return true;
            }
            // The queue ages while earlier segments are copied.
            let (bytes, began) = (backlog.bytes(key), context.node.now());
            let Outcome::Here(job) = self.outcome(key, &sealed, bytes).await else {
                continue;
            };
            let is_current = key.find_sealed(&context.cluster.state()) == Some(&sealed);
            if !is_current || !context.health().in_session || !self.busy.lock().insert(key) {
                continue;
            }
            let done = Box::pin(self.run(key, &sealed, bytes, &job)).await;
            self.busy.lock().remove(&key);
            let now = context.node.now();
            let took = now.saturating_sub(began);
            let Err(error) = done else {
                // Failures do not count, or a few slow ones could take up every pass.
                copying += took;
                continue;
            };
            let pause = match &error {
                CopyError::NoRoom => RETRY_AFTER + took,
                CopyError::Failed(error) => {
                    tracing::warn!(segment = %key, %error, "cannot repair segment; will retry");
                    match error {
                        ReplicaError::Damaged(_) => RETRY_DAMAGED_AFTER,
                        _ => RETRY_AFTER,
                    }
                }
            };
            let failure = Failure {
                job,
                retry_at: now + pause,
                lacked_room: matches!(error, CopyError::NoRoom),
            };
            backlog.fail(key, failure);
        }
        false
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
