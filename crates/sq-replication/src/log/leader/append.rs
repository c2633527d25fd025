//! The leader's side of an append. The **leader** orders entries, and every **replica** of the
//! active segment stores them, the leader's own included.
//!
//! 1. Admit. The state machine rejects the entry, finds it a duplicate, or lets it take the next
//!    offset. A duplicate is acknowledged once its original is committed.
//! 2. Send. Entries go to all replicas with the high watermark, without waiting for earlier ones.
//! 3. Commit. The high watermark advances to the lowest offset that the replicas have synced. The
//!    entries below it are applied to the state machine, published to readers and acknowledged.
//! 4. Snapshot. The replicas periodically store a state snapshot, which bounds a failover's replay.
//!
//! A replica that fails or falls silent ends the segment, and a roll sends the uncommitted entries
//! again at the same offsets. One that reports a moving queue is not silent, however long that is.
//! Silence also proves nothing while the threads of either broker are busy, or for a few seconds after
//! such a report.
//!
//! Invariant: an entry is acknowledged only after all earlier ones, and only once every replica of
//! its segment has synced or [cached](super::caching) it. A failover can therefore rely on any one intact replica.
//!
//! Rules:
//! - Acknowledge nothing that a replica has yet to sync, a duplicate included, since a failover may choose that
//!   replica.
//!   Checked by the planted bug `EarlyDuplicateAck`.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use sq_meta::BrokerId;
use sq_roll::{Event, SegmentId};
use sq_sim::task::timeout;
use tokio::sync::oneshot;

use super::snapshots::{Due, LAZY_INTERVAL};
use super::{Completion, Leader, Stream};
use crate::context::BACKLOG_TIMEOUT;
use crate::log::api::{AppendError, LogError};
use crate::log::shared::Proposal;
use crate::model::entry::{Entry, StateSnapshot};
use crate::model::health::Condition;
use crate::model::messages::{Append, Call, Prepare, ReplicaError};
use crate::peer::Ticket;
use crate::replica::envelope::stored_bytes;

/// An append message takes no more entries beyond this size, so that slow links show progress.
const MESSAGE_BYTES: u64 = 512 << 10;
/// A follower is evicted after this long behind the leader's copy with no progress anywhere.
const SILENT_FOLLOWER: Duration = Duration::from_secs(1);
/// The same for a follower that still makes progress on other partitions, but not towards this append.
const BUSY_FOLLOWER: Duration = Duration::from_secs(10);

impl Leader {
    /// Gives waiting appends their offsets, until the segment is at its hard limit.
    pub(super) fn admit_waiting(&mut self) {
        if self.waiting.is_empty() || self.resigned {
            return;
        }
        if self.needs_review {
            self.review_placement();
        }
        self.update_limits();
        let now = self.now();
        while let Some(proposal) = self.waiting.pop_front() {
            if proposal
                .expected_offset
                .is_some_and(|offset| offset != self.roll.next_offset())
            {
                self.log.refuse(proposal, AppendError::NotLeader);
            } else if let Some(error) = self.replica_shortage() {
                self.log.refuse(proposal, error);
            } else if !self.may_append(&proposal.entry) {
                return self.waiting.push_front(proposal);
            } else if self.has_room(&proposal.entry, now) {
                self.end_wait(now);
                self.admit(proposal, now);
            } else if now.saturating_sub(proposal.arrived) >= self.config.roll.longest_wait {
                self.log.refuse(proposal, AppendError::NoSegment);
            } else {
                // The state machine refuses it too, and requests a successor if it has not yet.
                self.on(append_event(&proposal.entry));
                self.blocked_since.get_or_insert(now);
                self.waiting.push_front(proposal);
                return;
            }
        }
    }

    /// Charges the time that appends were blocked to the roll in progress.
    pub(super) fn end_wait(&mut self, now: Duration) {
        if let Some(since) = self.blocked_since.take() {
            self.log
                .history
                .lock()
                .waited(now.saturating_sub(since), false);
        }
    }

    fn replica_shortage(&self) -> Option<AppendError> {
        if self.is_out_of_space() {
            return Some(AppendError::DiskFull);
        }
        let count = self.config.replicas;
        let pool = self
            .active
            .broken
            .then(|| self.context.health().pool(self.context.cluster.id(), count))?;
        let available = pool.len().min(count.wanted);
        (available < count.least).then_some(AppendError::NotEnoughReplicas {
            required: count.least,
            available,
        })
    }

    /// Whether the state machine would accept the entry. Admission cannot be undone, so this asks a copy.
    fn has_room(&self, entry: &Entry, now: Duration) -> bool {
        stored_bytes(entry) <= self.roll.room() || {
            let mut trial = self.roll.clone();
            trial.on(now, append_event(entry), &mut || SegmentId(0));
            trial.next_offset() > self.roll.next_offset()
        }
    }

    fn admit(&mut self, mut proposal: Proposal, now: Duration) {
        let entry = &mut proposal.entry;
        entry.offset = self.roll.next_offset();
        entry.leader_epoch = self.roll.epoch().0;
        entry.append_time_ms = self.context.clock.wall_ms();
        let admitted = match proposal.expected_offset {
            Some(_) => self.log.machine.admit_expected(entry),
            None => self.log.machine.admit(entry),
        };
        match admitted {
            Err(error) => self.reject(proposal, AppendError::Rejected(error)),
            Ok(Some(original)) if original < self.roll.committed() => {
                drop(proposal.reply.send(Ok(original)));
            }
            #[cfg(feature = "mutants")]
            Ok(Some(original)) if crate::mutants::Mutant::EarlyDuplicateAck.is_planted() => {
                drop(proposal.reply.send(Ok(original)));
            }
            Ok(Some(original)) => self.duplicates.push((original, proposal.reply)),
            Ok(None) => {
                if self.uncommitted.is_empty() {
                    self.started_at = now;
                }
                self.slack.appended(now, stored_bytes(entry));
                self.on(append_event(entry));
                self.uncommitted.push_back(proposal);
            }
        }
    }

    /// A rejection is fatal to the producer, and a deposed leader's state is stale. So it is
    /// reported only once the replicas confirm that this leader has not been fenced.
    fn reject(&mut self, proposal: Proposal, error: AppendError) {
        let call = Call::Append(self.append_of(Vec::new()));
        let location = &self.active.location;
        let confirmed = self
            .context
            .write_all(&location.replicas, location.key, &call);
        let segment = self.active.id();
        self.calls.push(Box::pin(async move {
            // Moved as a whole, so that its memory permits bound these calls.
            let proposal = proposal;
            let is_leader = confirmed.await.is_ok();
            let _ = proposal.reply.send(Err(if is_leader {
                error
            } else {
                AppendError::NotLeader
            }));
            (!is_leader).then_some(Completion::Failed(segment))
        }));
    }

    /// Sends all unsent entries to the active segment's replicas, without waiting for earlier ones.
    pub(super) fn send(&mut self) {
        let mut next = self
            .uncommitted
            .partition_point(|proposal| proposal.entry.offset < self.sent);
        while next < self.uncommitted.len() && !self.active.broken {
            let (mut entries, mut bytes) = (Vec::new(), 0);
            while let Some(proposal) = self.uncommitted.get(next).filter(|_| bytes < MESSAGE_BYTES)
            {
                bytes += stored_bytes(&proposal.entry);
                entries.push(proposal.entry.clone());
                next += 1;
            }
            self.send_entries(entries);
        }
    }

    fn send_entries(&mut self, entries: Vec<Entry>) {
        let end = entries.last().map_or(self.sent, Entry::end);
        self.choose_mode_if_empty();
        let append = self.append_of(entries);
        self.sent = end;
        let (location, acks) = (&self.active.location, &self.active.acks);
        let ticket = |to| Ticket::new(to, Some(acks.clone()), end);
        self.context
            .append(location.key, append, location.replicas.iter().map(ticket));
    }

    /// Sends the last high watermark, so that the failover of an idle partition copies nothing.
    pub(super) fn announce(&mut self) {
        if self.announced < self.roll.committed() {
            let append = self.append_of(Vec::new());
            let location = &self.active.location;
            // The answers are not progress: a hung disk gives them too.
            let tickets = location.replicas.iter().map(|to| Ticket::new(to, None, 0));
            self.context.append(location.key, append, tickets);
        }
    }

    fn append_of(&mut self, entries: Vec<Entry>) -> Append {
        self.announced = self.roll.committed();
        Append {
            sync_interval_ms: self.cache(&entries),
            base: self.active.location.offsets.start,
            high_watermark: self.announced,
            segment_bytes: self.config.roll.limits.cap_bytes,
            entries,
            is_archive: false,
            is_only_copy: self.active.location.replicas.len() == 1,
        }
    }

    /// Acts on what the replicas of the open segments have answered.
    pub(super) fn take_answers(&mut self) {
        let old = self.old.as_ref().map(Stream::id);
        for segment in old.into_iter().chain([self.active.id()]) {
            let Some(stream) = self.stream(segment) else {
                continue;
            };
            let mut acks = stream.acks.state.lock();
            let (durable, failures) = (acks.durable(), std::mem::take(&mut acks.failures));
            drop(acks);
            if let Some(end) = durable {
                self.on(Event::Durable { segment, end });
            }
            for (broker, error) in failures {
                if matches!(error, ReplicaError::Fenced(_)) {
                    self.resigned = true;
                    return;
                }
                self.context.report_failure(broker, &error);
                self.fail(segment);
            }
        }
        #[cfg(feature = "mutants")]
        if crate::mutants::Mutant::ReadLocalEnd.is_planted()
            && let Some(end) = self
                .active
                .acks
                .state
                .lock()
                .synced_by(self.context.cluster.id())
        {
            self.log.publish(|view| view.status.high_watermark = end);
        }
    }

    /// Releases consumers and producers up to `end`.
    pub(super) fn commit(&mut self, end: u64) {
        self.committed_at = self.now();
        let count = self
            .uncommitted
            .partition_point(|proposal| proposal.entry.end() <= end);
        let mut bytes = 0;
        for proposal in self.uncommitted.range(..count) {
            self.log.machine.apply(&proposal.entry);
            bytes += stored_bytes(&proposal.entry);
        }
        self.log.written.lock().add(self.committed_at, bytes);
        self.log.publish(|view| view.status.high_watermark = end);
        let originals = self
            .uncommitted
            .drain(..count)
            .map(|proposal| (proposal.entry.offset, proposal.reply));
        for (offset, reply) in
            originals.chain(self.duplicates.extract_if(.., |(offset, _)| *offset < end))
        {
            let _ = reply.send(Ok(offset));
        }
        if end > self.active.location.offsets.start {
            let (mut history, now) = (self.log.history.lock(), self.now());
            history.acknowledged(now);
            history.seen(now, self.active.id());
        }
        match self.snapshots.committed(self.committed_at, bytes) {
            Some(Due::Required) => self.store_snapshot(None),
            Some(Due::Lazy) => self.store_lazy_snapshot(),
            None => {}
        }
    }

    pub(super) fn evict_slow_followers(&mut self) {
        let (me, now) = (self.context.cluster.id(), self.now());
        // A very large entry gets a second for every 4 MiB.
        let oldest = self
            .uncommitted
            .front()
            .map_or(0, |proposal| stored_bytes(&proposal.entry));
        let transfer = Duration::from_secs(oldest >> 22);
        let mut slow = Vec::new();
        for stream in self
            .old
            .iter()
            .chain([&self.active])
            .filter(|stream| !stream.broken)
        {
            let mut acks = stream.acks.state.lock();
            let own = acks.synced_by(me);
            for replica in acks.replicas.iter_mut().filter(|r| Some(r.synced) < own) {
                let since = *replica.lagging_since.get_or_insert(now);
                let silent_since = since.max(replica.progress.last());
                // Under a backlog, one sync can take seconds, and an append may still be on its way.
                let has_backlog = replica.progress.has_backlog(now);
                let busy = if has_backlog || stream.is_creating(replica.synced) {
                    BACKLOG_TIMEOUT
                } else {
                    BUSY_FOLLOWER
                };
                let is_silent = now >= silent_since + SILENT_FOLLOWER + transfer
                    && !has_backlog
                    && self.context.since_busy(replica.broker) >= SILENT_FOLLOWER;
                if is_silent || now >= since + busy + transfer {
                    slow.push((stream.id(), replica.broker, is_silent));
                }
            }
        }
        if slow.is_empty() {
            return;
        }
        // Eviction gains nothing if too few brokers would remain; a dead one fails by itself.
        let health = self.context.health();
        let is_usable = |broker: &&BrokerId| {
            health.of(**broker) <= Condition::Suspect
                && slow.iter().all(|(_, slow, _)| slow != *broker)
        };
        if health.brokers.keys().filter(is_usable).count() < self.config.replicas.least {
            return;
        }
        for (_, broker, is_silent) in &slow {
            let error = ReplicaError::unavailable(if *is_silent {
                "the follower is not acknowledging appends"
            } else {
                "the follower is not acknowledging appends to one of its segments"
            });
            self.context.report_failure(*broker, &error);
        }
        for (segment, ..) in slow {
            self.fail(segment);
        }
    }

    pub(super) fn prepare_call(&self) -> Prepare {
        let offset = self.roll.committed();
        Prepare {
            snapshot: StateSnapshot {
                offset,
                state: self.log.machine.snapshot(offset),
            },
            ..Prepare::default()
        }
    }

    fn store_lazy_snapshot(&mut self) {
        let prepare = Prepare {
            is_lazy: true,
            ..self.prepare_call()
        };
        self.snapshots
            .stored(Due::Lazy, prepare.snapshot.state.len());
        let (context, location) = (self.context.clone(), self.active.location.clone());
        let replies = self.when_synced(move || {
            let call = Call::Prepare(prepare);
            let replies = context.broadcast(&location.replicas, location.key, &call);
            join_all(replies.into_iter().map(|(_, reply)| reply)).map(Ok)
        });
        let context = self.context.clone();
        self.calls.push(Box::pin(async move {
            timeout(&*context.clock, LAZY_INTERVAL, replies).await;
            None
        }));
    }

    /// Stores the committed state on every broker that a failover may ask for it.
    pub(super) fn store_snapshot(&mut self, reply: Option<oneshot::Sender<Result<(), LogError>>>) {
        let prepare = self.prepare_call();
        self.snapshots
            .stored(Due::Required, prepare.snapshot.state.len());
        let call = Call::Prepare(prepare);
        let successor = self
            .successor
            .iter()
            .map(|(ticket, replicas)| (ticket.segment, replicas));
        let (context, active) = (self.context.clone(), self.active.id());
        let targets: Vec<_> = successor
            .chain([(active, &self.active.location.replicas)])
            .map(|(segment, replicas)| (segment, self.key(segment), replicas.clone()))
            .collect();
        let writes = self.when_synced(move || {
            let writes = targets.into_iter().map(|(segment, key, replicas)| {
                let write = context.write_all(&replicas, key, &call);
                async move { write.await.map_err(|error| (segment, error)) }
            });
            join_all(writes.collect::<Vec<_>>()).map(Ok)
        });
        self.calls.push(Box::pin(async move {
            let (segment, error) = match writes.await {
                Ok(writes) => writes.into_iter().find_map(Result::err).unzip(),
                Err(unsynced) => (Some(active), Some(unsynced)),
            };
            if let Some(reply) = reply {
                let _ = reply.send(error.map_or(Ok(()), |error| Err(error.into())));
            }
            segment.map(Completion::Failed)
        }));
    }
}

fn append_event(entry: &Entry) -> Event {
    Event::Append {
        bytes: stored_bytes(entry),
        records: entry.record_count.into(),
    }
}
