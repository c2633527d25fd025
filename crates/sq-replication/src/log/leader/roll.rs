//! The leader's side of a roll. `Roll` decides each step, the **leader** carries it out, the
//! **metadata log** records the chain, and the successor's **replicas** create its files.
//!
//! 1. Place. The leader picks the replicas and commits `PrepareSegment`. Appends continue.
//! 2. Prepare. Each replica stores a state snapshot and creates its files. A quiet partition's
//!    first appends are staged instead, unless it rolls by size. A roll by size first waits for one
//!    of the leader's permits, earliest deadline first. A failure roll waits in a pool of its own.
//! 3. Switch. The successor becomes the active segment, in memory only. It starts at the log end,
//!    or at the high watermark if a replica failed. The entries from there on are sent again.
//! 4. Seal. Once all of the old segment is committed, the leader commits `SealSegment`.
//!
//! A successor that fails before the switch is abandoned and another is placed. So is one whose
//! predecessor loses a replica between the switch and the seal request, which undoes the switch.
//!
//! Invariant: at most two segments are unsealed, and the metadata lists each before the leader
//! appends to it. A failover therefore knows every replica that may hold an acknowledged entry.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use sq_meta::{NewSegment, Operation, Partition, ReplicaSet};
use sq_roll::internal::{Forecast, LONGEST_TURN};
use sq_roll::{
    Action, Event, Mark, Mode, Node, PrepareFailure, SegmentId, State, Switch, Ticket, Trigger,
};
use sq_sim::task::timeout;

use super::planned::Change;
use super::{Acks, Completion, Leader, Stream};
use crate::log::shared::Shared;
use crate::model::health::Condition;
use crate::model::messages::{Call, Prepare, ReplicaError};
use crate::model::placement::Demand;
use crate::model::segment::{Location, SegmentKey};
use crate::replica::envelope::stored_bytes;

fn meta_id(id: SegmentId) -> sq_meta::SegmentId {
    sq_meta::SegmentId(id.0)
}

/// Fails if the successor was abandoned while its preparation was queued.
fn check_successor(log: &Shared, key: SegmentKey) -> Result<(), ReplicaError> {
    let successor = log.chain().and_then(|chain| chain.prepared.clone());
    let same = successor.filter(|segment| segment.id.0 == key.id);
    same.map(drop).ok_or(ReplicaError::Closed(()))
}

/// A metadata command of a roll.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Place(SegmentId),
    Seal(SegmentId),
    Abandon(SegmentId),
}

/// What a leader's rolls have queued, or are about to.
pub(super) struct Requests {
    forecast: Forecast,
    /// Each with a token that lives until its proposal returns.
    proposed: Vec<(Step, Weak<()>)>,
    /// Lives while a failure roll waits for its permit.
    queued: Weak<()>,
}

impl Requests {
    pub(super) fn new(node: &Node) -> Self {
        Self {
            forecast: Forecast::new(node),
            proposed: Vec::new(),
            queued: Weak::new(),
        }
    }

    pub(super) fn is_queued(&self) -> bool {
        self.queued.strong_count() > 0
    }

    /// The token for a proposal, or `None` if the last one for this step has not returned.
    fn begin(&mut self, step: Step) -> Option<Arc<()>> {
        self.proposed.retain(|(_, token)| token.strong_count() > 0);
        if self.proposed.iter().any(|(other, _)| *other == step) {
            return None;
        }
        let token = Arc::new(());
        self.proposed.push((step, Arc::downgrade(&token)));
        Some(token)
    }
}

impl Leader {
    pub(super) fn key(&self, segment: SegmentId) -> SegmentKey {
        SegmentKey::new(self.log.id, self.roll.epoch().0, meta_id(segment))
    }

    pub(super) fn update_limits(&mut self) {
        let limits = self.rolls.forecast.limits(&self.roll, &self.slack);
        self.roll
            .set_limits(if self.config.roll.mode == Mode::Reactive {
                limits.reactive()
            } else {
                limits
            });
    }

    /// Feeds an event to the state machine and carries out its actions.
    pub(super) fn on(&mut self, event: Event) {
        let mark = Mark {
            at: self.now(),
            bytes: self.roll.active_bytes(),
        };
        let ids = &self.context.segment_ids;
        let mut reissued = 0;
        for action in self.roll.on(mark.at, event, &mut || SegmentId(ids.draw())) {
            match action {
                Action::Commit { end } => self.commit(end),
                Action::Request {
                    successor,
                    predecessor,
                    trigger,
                } => {
                    self.log.history.lock().requested(mark);
                    self.place(successor, predecessor, trigger);
                }
                Action::Switch(switch) => reissued += self.switch(&switch, mark),
                Action::Reopen { .. } => self.reopen(),
                Action::Abandon { successor } => self.abandon(successor),
                Action::Seal {
                    segment,
                    end,
                    successor,
                } => self.seal(segment, end, successor),
                Action::Finish { .. } => {
                    self.old = None;
                    self.log.history.lock().sealed(mark);
                    self.drop_deleted_segment();
                    self.publish_segments();
                }
                // Garbage collection removes its replicas.
                Action::Discard { .. } => self.successor = None,
                // Admission tracks offsets and room itself.
                Action::Write { .. } | Action::Refuse(_) | Action::Resume => {}
            }
        }
        if matches!(event, Event::Ready { .. }) && self.roll.state() == State::Armed {
            self.log.history.lock().ready(mark);
            self.rolls.forecast.ready();
        }
        self.rolls.forecast.hurry(&self.roll);
        if reissued > 0 {
            self.on(Event::Accounted { bytes: reissued });
        }
    }

    pub(super) fn is_misplaced(&self, replicas: &ReplicaSet, busy: bool) -> bool {
        let (context, id) = (&self.context, self.log.id);
        let assignment = context.cluster.applied().assignment(id).cloned();
        let demand = Demand {
            leader: context.cluster.id(),
            count: context.replica_count(id, self.config.replicas),
            assignment: assignment.as_ref(),
        };
        context.health().is_misplaced(replicas, demand, busy)
    }

    /// Rolls early if the open segments are not on the brokers they should be on.
    pub(super) fn review_placement(&mut self) {
        let (me, health) = (self.context.cluster.id(), self.context.health());
        let count = self
            .context
            .replica_count(self.log.id, self.config.replicas);
        let busy = self.is_busy();
        self.needs_review = !busy;
        if let Some((ticket, replicas)) = &self.successor
            && (replicas.len() < count.least || self.is_misplaced(replicas, true))
        {
            self.fail(ticket.segment);
        }
        let replicas = &self.active.location.replicas;
        let followers = || replicas.iter().filter(|b| *b != me);
        if busy && (replicas.len() < count.least || followers().any(|b| !health.is_alive(b))) {
            return self.fail(self.active.id());
        }
        let is_left = |b| health.of(b) == Condition::Stopping && health.can_roll_off(me, b, count);
        let must_leave = followers().any(is_left) && self.log.is_in_use();
        let is_empty = self.sent == self.active.location.offsets.start;
        // An idle partition turns caching on with its next append.
        let changes_mode =
            !is_empty && self.is_in_wrong_mode() && (busy || self.active.cache.is_some());
        if !self.is_misplaced(replicas, busy || must_leave) {
            if changes_mode && !self.roll.is_ending() {
                self.plan(Change::Roll, false);
            }
            return;
        }
        let holds_up_appends = |b| {
            (Condition::Suspect..=Condition::Failing).contains(&health.of(b))
                || health.is_slow_from(me, b)
        };
        if busy && replicas.iter().any(holds_up_appends) {
            self.roll_now();
        } else if !self.roll.is_ending() {
            let is_departure = followers().any(|b| health.of(b) != Condition::Healthy);
            self.plan(Change::Roll, is_departure);
        }
    }

    /// Ends the active segment as soon as a successor is ready.
    pub(super) fn roll_now(&mut self) {
        // Only a failure ends an empty segment. Appends go on there until the switch either way.
        let is_empty = self.roll.next_offset() == self.roll.active_base();
        self.on(if is_empty {
            Event::ReplicaFailed {
                segment: self.active.id(),
            }
        } else {
            Event::SealRequested
        });
    }

    /// Gives up on an open segment or on the successor.
    pub(super) fn fail(&mut self, segment: SegmentId) {
        if let Some(stream) = self.stream(segment) {
            if !std::mem::replace(&mut stream.broken, true) {
                // First drop a ready successor that includes the failed broker.
                self.review_placement();
                self.on(Event::ReplicaFailed { segment });
            }
        } else if let Some((successor, _)) = self
            .successor
            .take_if(|(ticket, _)| ticket.segment == segment)
        {
            self.on(Event::PrepareFailed {
                successor,
                failure: PrepareFailure::Final,
            });
        }
    }

    /// Proposes a command, then derives the completion from the metadata, since a retried
    /// proposal can be rejected although it took effect. `Roll` repeats a request on a timer, which
    /// must not queue a second copy.
    fn propose(
        &mut self,
        step: Step,
        command: Operation,
        outcome: impl FnOnce(&Partition) -> Option<Completion> + Send + 'static,
    ) {
        let Some(token) = self.rolls.begin(step) else {
            return;
        };
        let (log, epoch) = (Arc::clone(&self.log), self.roll.epoch().0);
        let is_seal = matches!(step, Step::Seal(_));
        let synced = is_seal.then(|| self.sync_before_seal()).flatten();
        self.calls.push(Box::pin(async move {
            if let Some(synced) = synced {
                synced.await.ok()?;
            }
            if let Err(error) = log.context.cluster.propose(command).await {
                tracing::debug!(partition = %log.id, %error, "metadata update for a roll failed");
            }
            drop(token);
            outcome(&*log.chain().filter(|chain| chain.epoch == epoch)?)
        }));
    }

    fn place(&mut self, ticket: Ticket, predecessor: SegmentId, trigger: Trigger) {
        // The placement is committed, and the replicas are still creating their files.
        if matches!(&self.successor, Some((placed, _)) if *placed == ticket) {
            return;
        }
        let (state, id) = (self.context.cluster.applied(), meta_id(ticket.segment));
        let placed = Some(Completion::Placed(ticket, trigger, self.now()));
        let replicas = self.log.place(id, self.config.replicas);
        let Some((replicas, chain)) = replicas.zip(state.partition(self.log.id)) else {
            return self.calls.push(Box::pin(async move { placed }));
        };
        let command = Operation::PrepareSegment {
            partition: self.log.id,
            epoch: ticket.epoch.0,
            predecessor: meta_id(predecessor),
            attempt: chain.attempt,
            successor: NewSegment { id, replicas },
        };
        self.propose(Step::Place(ticket.segment), command, move |_| placed);
    }

    /// Prepares the successor on every replica, if its placement is committed.
    pub(super) fn prepare(&mut self, successor: Ticket, trigger: Trigger, requested: Duration) {
        if self.roll.successor() != Some(successor.segment) || self.successor.is_some() {
            return;
        }
        let prepared = self.log.chain().and_then(|chain| chain.prepared.clone());
        let Some(segment) = prepared else {
            return self.on(Event::PrepareFailed {
                successor,
                failure: PrepareFailure::Retry,
            });
        };
        if segment.id != meta_id(successor.segment) {
            // A successor that this leader gave up on has committed late; a failover drops it.
            self.resigned = true;
            return;
        }
        let is_planned = matches!(trigger, Trigger::Size | Trigger::Age);
        let is_out_of_space = self.is_out_of_space();
        let needs_files = if is_out_of_space {
            // Deletion depends on an empty roll. One with entries must fail here, or it would repeat without a pause.
            !self.uncommitted.is_empty()
        } else {
            trigger == Trigger::Size || self.needs_files()
        };
        let size = needs_files.then_some(self.config.roll.limits.cap_bytes);
        self.successor_has_files = size.is_some();
        // The trigger does not tell: a review of the placement may request the roll before the failure does.
        let health = self.context.health();
        let is_gone = |broker| health.of(broker) == Condition::Failing || !health.is_alive(broker);
        let is_urgent = trigger == Trigger::Failure
            || self.active.broken
            || self.active.location.replicas.iter().any(is_gone);
        let call = Call::Prepare(Prepare {
            segment_bytes: size,
            background: size.is_some()
                && !is_urgent
                && matches!(trigger, Trigger::Age | Trigger::Seal),
            is_urgent: is_urgent && !is_out_of_space,
            sync_interval_ms: self.config.sync_interval_ms(segment.replicas.len()),
            ..self.prepare_call()
        });
        let (replicas, key) = (&segment.replicas, self.key(successor.segment));
        let written = if size.is_some() && trigger == Trigger::Size && !is_urgent {
            let written = self.write_in_turn(replicas.clone(), key, call);
            self.when_synced(|| written)
        } else if size.is_some() && is_urgent {
            let written = self.write_in_pool(replicas.clone(), key, call);
            self.when_synced(|| written)
        } else {
            let (context, replicas) = (Arc::clone(&self.context), replicas.clone());
            self.when_synced(move || context.write_all(&replicas, key, &call))
        };
        self.successor = Some((successor, segment.replicas));
        let node = self.context.node.clone();
        self.calls.push(Box::pin(async move {
            if written.await.is_err() {
                return Some(Completion::Failed(successor.segment));
            }
            if is_planned && !is_urgent && size.is_some() {
                node.prepared_in(node.now().saturating_sub(requested));
            }
            Some(Completion::Event(Event::Ready { successor }))
        }));
        self.review_placement();
    }

    /// Sends a preparation under a permit. A burst thus queues here, without a time limit, instead
    /// of on the replicas, where it would delay appends and time out.
    fn write_in_turn(
        &mut self,
        replicas: ReplicaSet,
        key: SegmentKey,
        call: Call,
    ) -> BoxFuture<'static, Result<(), ReplicaError>> {
        let (now, roll, log) = (self.now(), &self.roll, Arc::clone(&self.log));
        let (bytes, age) = (roll.active_bytes(), roll.active_age(now));
        let due = self.slack.due(now, roll.limits(), bytes, age);
        let turn = self.rolls.forecast.turn(due);
        self.rolls.forecast.hurry(roll);
        Box::pin(async move {
            let permit = turn.await;
            check_successor(&log, key)?;
            let mut written = std::pin::pin!(log.context.write_all(&replicas, key, &call));
            // A replica that hangs must not hold up the rolls that do not need it.
            let early = timeout(&*log.context.clock, LONGEST_TURN, &mut written).await;
            early.clone().transpose()?;
            permit.finish(Duration::ZERO);
            match early {
                Some(result) => result,
                None => written.await,
            }
        })
    }

    /// The same for a failure roll.
    fn write_in_pool(
        &mut self,
        replicas: ReplicaSet,
        key: SegmentKey,
        call: Call,
    ) -> BoxFuture<'static, Result<(), ReplicaError>> {
        let (log, queued) = (Arc::clone(&self.log), Arc::new(()));
        self.rolls.queued = Arc::downgrade(&queued);
        Box::pin(async move {
            let pool = Arc::clone(&log.context.pools.failure_rolls);
            let permit = pool.acquire(log.machine.is_urgent()).await;
            drop(queued);
            check_successor(&log, key)?;
            let written = log.context.write_all(&replicas, key, &call);
            permit.run(written).await
        })
    }

    /// Returns the bytes that go out again on the new segment.
    fn switch(&mut self, switch: &Switch, mark: Mark) -> u64 {
        // The time that the preparation spent in a queue does not count against the new segment.
        if self.active.broken && self.is_behind_others() {
            self.started_at = mark.at;
        }
        let Some((_, replicas)) = self.successor.take() else {
            self.resigned = true;
            return 0;
        };
        // Entries admitted before the switch still belong to the old segment.
        if switch.reissue.is_empty() {
            self.send();
        }
        // `roll_now` ends an empty segment as if a replica had failed.
        let mut reported = switch.clone();
        if switch.trigger == Trigger::Failure && !self.active.broken {
            reported.trigger = Trigger::Seal;
        }
        self.sent = switch.end;
        self.active.location.offsets.end = switch.end;
        let acks = Acks::new(&self.context, &self.cell, &replicas, switch.end);
        let cache = self.new_cache(replicas.len());
        let location = Location {
            key: self.key(switch.to),
            offsets: switch.end..u64::MAX,
            replicas,
        };
        self.old = Some(std::mem::replace(
            &mut self.active,
            Stream::new(location, acks, self.successor_has_files, cache),
        ));
        self.slack.switched(switch.to);
        self.update_limits();
        self.end_wait(mark.at);
        self.log.history.lock().switched(&reported, mark);
        self.publish_segments();
        let entries = self.uncommitted.iter().map(|proposal| &proposal.entry);
        entries
            .filter(|entry| entry.offset >= switch.end)
            .map(stored_bytes)
            .sum()
    }

    /// Undoes a switch. The old segment is broken, so the next switch does the reissuing.
    fn reopen(&mut self) {
        if let Some(old) = self.old.take() {
            self.active = old;
        }
        self.log.history.lock().reopened();
        self.publish_segments();
    }

    fn abandon(&mut self, successor: Ticket) {
        self.successor = None;
        self.log.history.lock().abandoned();
        let segment = meta_id(successor.segment);
        let command = Operation::AbandonSegment {
            partition: self.log.id,
            epoch: successor.epoch.0,
            segment,
        };
        self.propose(Step::Abandon(successor.segment), command, move |chain| {
            chain
                .find(segment)
                .is_none()
                .then_some(Completion::Event(Event::Abandoned { successor }))
        });
    }

    fn seal(&mut self, segment: Ticket, end: u64, successor: SegmentId) {
        let successor = meta_id(successor);
        let command = Operation::SealSegment {
            partition: self.log.id,
            epoch: segment.epoch.0,
            segment: meta_id(segment.segment),
            end,
            successor,
        };
        self.propose(Step::Seal(segment.segment), command, move |chain| {
            (chain.active.segment.id == successor)
                .then_some(Completion::Event(Event::Sealed { segment }))
        });
    }

    /// Drops a segment whose records were all deleted before it was sealed.
    fn drop_deleted_segment(&mut self) {
        let Some(chain) = self.log.chain().filter(|chain| {
            let first = chain.sealed.front();
            first.is_some_and(|sealed| sealed.base < sealed.end && sealed.end <= chain.log_start)
        }) else {
            return;
        };
        let operation = Operation::SetLogStart {
            partition: self.log.id,
            epoch: self.roll.epoch().0,
            log_start: chain.log_start,
        };
        let context = Arc::clone(&self.context);
        self.calls.push(Box::pin(async move {
            // The next retention check repeats it.
            let _ = context.cluster.propose(operation).await;
            None
        }));
    }

    fn publish_segments(&self) {
        let open = self
            .old
            .iter()
            .chain([&self.active])
            .map(|stream| stream.location.clone());
        self.log.view.send_modify(|view| view.open = open.collect());
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::VirtualClock;

    use super::*;

    #[test]
    fn a_step_is_proposed_again_only_after_its_proposal_has_returned() {
        let mut requests = Requests::new(&Node::new(Arc::new(VirtualClock::new()), 1));
        let (seal, place) = (Step::Seal(SegmentId(1)), Step::Place(SegmentId(1)));
        let first = requests.begin(seal).unwrap();
        assert!(requests.begin(seal).is_none() && requests.begin(place).is_some());
        drop(first);
        assert!(requests.begin(seal).is_some());
    }
}
