//! Changes that no failure forces: a roll to better replicas, and the leader's side of a
//! [handover](crate::log::handover).
//!
//! Each waits for a permit while appends go on, and holds it until the change is committed. More
//! partitions thus make an event longer, but not the wait of any client.

use std::time::Duration;

use sq_meta::BrokerId;
use sq_roll::internal::handover_end;
use tokio::sync::oneshot;

use super::{Completion, DRAIN_TIMEOUT, Leader};
use crate::log::api::LogError;
use crate::model::handover::{Offer, Placed, TakeOver, Timeline};
use crate::model::health::Condition;
use crate::model::messages::Call;
use crate::pools::Slot;

/// From this rate on, a new segment would soon outgrow the staging log.
const BUSY_BYTES_PER_SECOND: u64 = 16 << 10;

/// A later one makes the earlier ones unnecessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    Roll,
    /// This broker should not lead.
    Leave,
    Transfer(BrokerId),
}

#[derive(Default)]
pub(super) struct Plan {
    wanted: Option<Change>,
    pub(super) slot: Slot,
    /// Whether the slot is one of the departures.
    is_departure: bool,
    handover: Option<Handover>,
    /// The drained leader has asked for its last sync. If that fails, the drain times out.
    is_syncing: bool,
}

struct Handover {
    to: BrokerId,
    offered_at: Duration,
    has_files: bool,
    stage: Stage,
    /// A deletion waits for such a snapshot, which would not reach the next leader's replicas.
    held_snapshots: Vec<oneshot::Sender<Result<(), LogError>>>,
    #[cfg(feature = "mutants")]
    offered_end: u64,
}

enum Stage {
    Offered,
    Failed,
    Ready(Placed, Duration),
}

/// How a leader that gives up its partition has ended.
pub(in crate::log) struct Departure {
    pub(in crate::log) to: BrokerId,
    pub(in crate::log) was_offered: bool,
    /// `None` calls for a failover.
    pub(in crate::log) drained: Option<Box<Drained>>,
}

/// A leader that has stopped, with a target that is ready.
pub(in crate::log) struct Drained {
    pub(in crate::log) take_over: TakeOver,
    /// Without its times.
    pub(in crate::log) timeline: Timeline,
    pub(in crate::log) offered_at: Duration,
    pub(in crate::log) ready_at: Duration,
    pub(in crate::log) committed_at: Duration,
    /// Held until the commit.
    pub(in crate::log) slot: Slot,
}

impl Plan {
    /// Returns the reply unless a handover holds it. It then fails with the leader's end.
    pub(super) fn hold_snapshot(
        &mut self,
        reply: oneshot::Sender<Result<(), LogError>>,
    ) -> Option<oneshot::Sender<Result<(), LogError>>> {
        let Some(handover) = &mut self.handover else {
            return Some(reply);
        };
        handover.held_snapshots.push(reply);
        None
    }

    pub(super) fn release_if_hung(&mut self) {
        if let Slot::Admitted(permit) = &mut self.slot
            && permit.release_if_hung().is_none()
        {
            self.slot = Slot::None;
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        let handover = self.handover.as_ref();
        handover.is_some_and(|handover| matches!(handover.stage, Stage::Ready(..)))
    }
}

impl Leader {
    pub(super) fn plan(&mut self, change: Change, is_departure: bool) {
        let plan = &mut self.plan;
        plan.wanted = match change {
            Change::Transfer(_) => Some(change),
            _ => plan.wanted.max(Some(change)),
        };
        let was_departure = plan.is_departure;
        plan.is_departure |= is_departure;
        if plan.is_departure != was_departure && matches!(plan.slot, Slot::Queued(_)) {
            plan.slot = Slot::None;
        }
    }

    /// Whether a new segment should have its files before its first append.
    pub(super) fn needs_files(&self) -> bool {
        let can_stage = self.context.has_staging && self.config.replicas.wanted > 1;
        let is_in_use = || self.is_busy() || self.log.is_in_use();
        let rate = self.log.written.lock().bytes_per_second(self.now());
        // A staged append waits for a sync.
        let is_cached = self.config.sync_interval.is_some();
        rate >= BUSY_BYTES_PER_SECOND || (!can_stage || is_cached) && is_in_use()
    }

    /// Takes the next step of the planned change, if there is one.
    pub(super) fn advance_plan(&mut self) {
        if self.resigned {
            return;
        }
        if self.transfer.is_some() {
            return self.sync_once_drained();
        }
        if self.plan.handover.is_some() {
            return self.advance_handover();
        }
        while let Some(change) = self.plan.wanted {
            if matches!(self.plan.slot, Slot::None) {
                self.plan.slot = self.request_slot();
            }
            if matches!(self.plan.slot, Slot::Queued(_)) {
                return;
            }
            self.plan.wanted = None;
            if self.begin(change) {
                return;
            }
            // It may have taken the place of a change that is still needed.
            if change != Change::Roll {
                self.refresh();
            }
        }
        if !self.roll.is_ending() && self.roll.unsealed().is_none() {
            self.plan.slot.finish();
            self.plan.is_departure = false;
        }
    }

    /// The election seals the segment without a fence, so nothing else would sync its end.
    fn sync_once_drained(&mut self) {
        let is_due = self.plan.is_ready() && !self.is_busy() && self.has_unsynced();
        if is_due && !std::mem::replace(&mut self.plan.is_syncing, true) {
            self.hasten_sync();
        }
    }

    fn request_slot(&self) -> Slot {
        let (pools, health) = (&self.context.pools, self.context.health());
        let pool = match (self.plan.is_departure, self.log.is_in_use()) {
            (true, true) => &pools.departures,
            (true, false) => &pools.idle_departures,
            (false, _) => &pools.moves,
        };
        let replicas = self.active.location.replicas.iter();
        let mut brokers = replicas.chain([self.context.cluster.id()]);
        if brokers.any(|broker| health.of(broker) == Condition::Stopping) {
            pools.request_before_exit(pool, self.log.machine.is_urgent())
        } else if self.only_adds_replicas() {
            pools.request_staged_roll(self.log.machine.is_urgent())
        } else {
            Slot::request(pool, self.log.machine.is_urgent())
        }
    }

    /// Whether the change is a roll that gives a quiet partition the replicas that it lacks.
    fn only_adds_replicas(&self) -> bool {
        let is_roll = self.plan.wanted == Some(Change::Roll) && !self.plan.is_departure;
        let lacks_replicas = self.active.location.replicas.len() < self.config.replicas.wanted;
        is_roll && lacks_replicas && !self.needs_files()
    }

    /// Returns `false` if the change has become unnecessary or impossible while it was queued.
    fn begin(&mut self, change: Change) -> bool {
        let is_misplaced = |busy| self.is_misplaced(&self.active.location.replicas, busy);
        let to = match change {
            Change::Roll
                if is_misplaced(true) || is_misplaced(false) || self.is_in_wrong_mode() =>
            {
                self.roll_now();
                return true;
            }
            Change::Roll => None,
            Change::Leave => self.better_leader(),
            Change::Transfer(to) => Some(to).filter(|to| self.can_lead(*to)),
        };
        to.map(|to| self.offer(to)).is_some()
    }

    /// The broker that should take over because this one is unfit.
    pub(super) fn better_leader(&self) -> Option<BrokerId> {
        let (me, health) = (self.context.cluster.id(), self.context.health());
        let next = || health.next_leader(me, self.active.id().0, &self.active.location.replicas);
        let should_leave = health.should_hand_over(me, self.config.replicas);
        should_leave.then(next).flatten()
    }

    /// The controller does not know whose writes fail.
    pub(super) fn can_lead(&self, broker: BrokerId) -> bool {
        self.context.health().of(broker) == Condition::Healthy
    }

    fn offer(&mut self, to: BrokerId) {
        if !self.context.has_handovers() || to == self.context.cluster.id() {
            return self.drain(to, DRAIN_TIMEOUT);
        }
        let offer = Offer {
            snapshot: self.prepare_call().snapshot,
            needs_files: self.needs_files(),
            committed: self.log.view.borrow().committed(),
        };
        self.plan.handover = Some(Handover {
            to,
            offered_at: self.now(),
            has_files: offer.needs_files,
            stage: Stage::Offered,
            held_snapshots: Vec::new(),
            #[cfg(feature = "mutants")]
            offered_end: offer.snapshot.offset,
        });
        let key = self.active.location.key;
        let context = self.context.clone();
        let answer = self.when_synced(move || context.call(to, key, &Call::Offer(offer)));
        self.calls.push(Box::pin(async {
            let placed = answer.await.ok().and_then(|answer| answer.placed);
            Some(Completion::Offered(placed))
        }));
    }

    pub(super) fn offered(&mut self, placed: Option<Placed>) {
        let now = self.now();
        if let Some(handover) = &mut self.plan.handover {
            handover.stage = placed.map_or(Stage::Failed, |placed| Stage::Ready(placed, now));
        }
    }

    fn advance_handover(&mut self) {
        let Some(mut handover) = self.plan.handover.take() else {
            return;
        };
        let to = handover.to;
        match handover.stage {
            Stage::Offered => {}
            // With no files to delete, the epoch need not end.
            _ if !self.can_lead(to) && !handover.has_files => {
                for reply in handover.held_snapshots {
                    self.store_snapshot(Some(reply));
                }
                self.refresh();
                return self.advance_plan();
            }
            // The drain would have to wait for this seal.
            Stage::Ready(..) if self.can_lead(to) && self.roll.unsealed().is_some() => {}
            Stage::Ready(..) if self.can_lead(to) => self.drain(to, DRAIN_TIMEOUT),
            Stage::Ready(..) | Stage::Failed => {
                handover.stage = Stage::Failed;
                self.drain(to, DRAIN_TIMEOUT);
            }
        }
        self.plan.handover = Some(handover);
    }

    /// `None` unless the leader has ended in order to give up the partition.
    pub(super) fn departure(&mut self) -> Option<Departure> {
        let (to, _) = self.transfer?;
        let handover = self.plan.handover.take();
        let was_offered = handover.is_some();
        let handover = handover.filter(|handover| handover.to == to && !self.resigned);
        let drained = handover.and_then(|handover| self.drained(handover));
        Some(Departure {
            to,
            was_offered,
            drained: drained.map(Box::new),
        })
    }

    fn drained(&mut self, handover: Handover) -> Option<Drained> {
        let end = handover_end(&self.roll).filter(|_| !self.is_busy() && !self.has_unsynced())?;
        let Stage::Ready(segment, ready_at) = handover.stage else {
            return None;
        };
        let timeline = Timeline {
            from: self.active.id().0,
            to: segment.id,
            end,
            bytes: self.roll.active_bytes(),
            ..Timeline::default()
        };
        let snapshot = self.prepare_call().snapshot;
        #[cfg(feature = "mutants")]
        let snapshot = crate::model::entry::StateSnapshot {
            offset: if crate::mutants::Mutant::HandOverEarlyEnd.is_planted() {
                handover.offered_end.max(self.roll.active_base())
            } else {
                end
            },
            ..snapshot
        };
        Some(Drained {
            take_over: TakeOver {
                snapshot,
                segment,
                is_in_use: self.log.is_in_use(),
            },
            timeline,
            offered_at: handover.offered_at,
            ready_at,
            committed_at: self.committed_at,
            slot: std::mem::take(&mut self.plan.slot),
        })
    }
}
