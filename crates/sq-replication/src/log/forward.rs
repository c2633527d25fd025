//! Passes appends from the **old leader** to the **new leader** after a handover, because most clients
//! back off after a refusal.
//!
//! 1. The old leader sends the appends that are queued, and waits for the answer before it sends more.
//! 2. The new leader appends them in order, and answers with their offsets.
//!
//! The first append that is not forwarded or not acknowledged ends the forwarding, as do its limits.
//! The client then gets `NotLeader`, and learns any other reason from the new leader.
//!
//! Invariant: no append is forwarded after an earlier call has failed, so none passes another.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sq_meta::{BrokerId, SegmentId};
use sq_roll::{Mark, RollRecord, Trigger};
use sq_sim::task::timeout;
use tokio::sync::mpsc::UnboundedReceiver;

use super::api::AppendError;
use super::shared::{Command, Proposal, Shared};
use super::{ENTRY_OVERHEAD_BYTES, ReplicatedLog};
use crate::model::handover::{Forward, Timeline};
use crate::model::messages::{Call, ReplicaError, Response};
use crate::model::segment::SegmentKey;

/// Shorter than the time for which a new leader excuses a gap in a producer's sequence.
const FORWARD_FOR: Duration = Duration::from_secs(3);
/// A producer that sends more gains little, and its calls would hold up others.
const FORWARD_BYTES: usize = 2 << 20;
/// An append is alone if the one before it is this much older.
const ALONE_AFTER: Duration = Duration::from_millis(100);

pub(super) fn micros(time: Duration) -> u64 {
    time.as_micros().try_into().unwrap_or(u64::MAX)
}

/// The old leader's side. Dropping it refuses the appends that it has taken.
pub(super) struct Forwarder {
    log: Arc<Shared>,
    to: BrokerId,
    /// The new leader's.
    epoch: u32,
    taken: Vec<Proposal>,
    left_bytes: usize,
    last_append: Duration,
    /// A command that ended the forwarding, and that the log's task must still handle.
    pub(super) left_over: Option<Command>,
    _counted: Arc<()>,
}

impl Forwarder {
    /// `last_append` is when the old leader last committed one.
    pub(super) fn new(log: Arc<Shared>, to: BrokerId, epoch: u32, last_append: Duration) -> Self {
        log.is_forwarding.store(true, Ordering::Release);
        Self {
            _counted: Arc::clone(&log.context.forwarding),
            log,
            to,
            epoch,
            taken: Vec::new(),
            left_bytes: FORWARD_BYTES,
            last_append,
            left_over: None,
        }
    }

    pub(super) async fn run(&mut self, inbox: &mut UnboundedReceiver<Command>, timeline: Timeline) {
        let context = Arc::clone(&self.log.context);
        let ends_at = context.node.now() + FORWARD_FOR;
        let (mut timeline, mut first) = (Some(timeline), None);
        loop {
            let queued = std::iter::from_fn(|| inbox.try_recv().ok());
            let mut commands = first.take().into_iter().chain(queued);
            let goes_on = commands.all(|command| self.take(command));
            let has_news = timeline.is_some() || !self.taken.is_empty();
            if has_news && !self.send(timeline.take()).await || !goes_on {
                return;
            }
            let left = ends_at.saturating_sub(context.node.now());
            first = timeout(&*context.clock, left, inbox.recv()).await.flatten();
            if first.is_none() || left.is_zero() || self.log.status().epoch != self.epoch {
                self.left_over = first;
                return;
            }
        }
    }

    /// Returns whether the forwarding goes on.
    fn take(&mut self, command: Command) -> bool {
        match command {
            Command::Append(proposal) if self.fits(&proposal) => {
                self.left_bytes -= proposal.entry.payload.len() + ENTRY_OVERHEAD_BYTES;
                self.taken.push(proposal);
                let forwarded = &self.log.context.forwarded_appends;
                forwarded.fetch_add(1, Ordering::Relaxed);
                true
            }
            // Only a leader acts on these.
            Command::StoreSnapshot(_)
            | Command::Sync(_)
            | Command::Roll(_)
            | Command::Transfer(_) => true,
            Command::Append(_) | Command::StopForwarding | Command::TakeOver(_) => {
                self.left_over = Some(command);
                false
            }
        }
    }

    fn fits(&self, proposal: &Proposal) -> bool {
        proposal.expected_offset.is_none()
            && proposal.entry.payload.len() + ENTRY_OVERHEAD_BYTES <= self.left_bytes
            && self.log.machine.may_forward(&proposal.entry)
    }

    /// Returns whether the new leader has acknowledged every append.
    async fn send(&mut self, mut timeline: Option<Timeline>) -> bool {
        let (log, now) = (&self.log, self.log.context.node.now());
        if let Some(timeline) = &mut timeline {
            let refused = match &self.left_over {
                Some(Command::Append(proposal)) => Some(proposal),
                _ => None,
            };
            let first = self.taken.first().or(refused);
            timeline.waited_us = first.map_or(0, |first| micros(now.saturating_sub(first.arrived)));
        }
        let mut is_alone = false;
        for proposal in &self.taken {
            is_alone = proposal.arrived >= self.last_append + ALONE_AFTER && self.taken.len() == 1;
            self.last_append = proposal.arrived;
        }
        let with_state = |p: &Proposal| (p.entry.clone(), log.machine.state_to_forward(&p.entry));
        let (entries, states) = self.taken.iter().map(with_state).unzip();
        let key = SegmentKey::new(log.id, self.epoch, SegmentId(0));
        let call = Call::Forward(Forward {
            entries,
            timeline,
            states,
        });
        let offsets = log.context.call(self.to, key, &call).await;
        let mut is_whole = offsets.is_ok();
        let mut offsets = offsets.into_iter().flat_map(|response| response.offsets);
        log.has_forwarded_alone.store(is_alone, Ordering::Release);
        for proposal in self.taken.drain(..) {
            if let Some(Ok(offset)) = offsets.next().map(u64::try_from) {
                // The memory goes first, because it shows whether another append is queued.
                let _ = proposal.into_reply().send(Ok(offset));
            } else {
                is_whole = false;
                log.refuse(proposal, AppendError::NotLeader);
            }
        }
        is_whole
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.log.is_forwarding.store(false, Ordering::Release);
        self.log.has_forwarded_alone.store(false, Ordering::Release);
        for proposal in self.taken.drain(..) {
            self.log.refuse(proposal, AppendError::NotLeader);
        }
    }
}

impl ReplicatedLog {
    /// The new leader's side.
    pub(crate) async fn append_forwarded(self, forward: Forward) -> Result<Response, ReplicaError> {
        if let Some(timeline) = forward.timeline {
            self.record_handover(timeline);
        }
        let (mut pending, mut offsets) = (Vec::new(), Vec::new());
        let mut states = forward.states.into_iter();
        for entry in forward.entries {
            if entry.record_count == 0 || !self.shared.machine.may_forward(&entry) {
                break;
            }
            if let Some(state) = states.next().filter(|bytes| !bytes.is_empty()) {
                self.shared.machine.apply_forwarded_state(&entry, &state);
            }
            pending.push(self.append(entry, None, ()).await);
        }
        for append in pending {
            let offset = append.committed().await.ok();
            offsets.push(offset.map_or(-1, u64::cast_signed));
        }
        Ok(Response {
            offsets,
            ..Response::default()
        })
    }

    fn record_handover(&self, timeline: Timeline) {
        let (log, now) = (&self.shared, self.shared.context.node.now());
        let mark = |ago_us| Mark {
            at: now.saturating_sub(Duration::from_micros(ago_us)),
            bytes: timeline.bytes,
        };
        let record = RollRecord {
            topic: log.topic.clone(),
            partition: log.id.partition,
            from: sq_roll::SegmentId(timeline.from),
            to: sq_roll::SegmentId(timeline.to),
            end: timeline.end,
            trigger: Trigger::Seal,
            soft_mark: mark(timeline.offered_us),
            request: mark(timeline.offered_us),
            ready: mark(timeline.ready_us),
            switch: mark(0),
            switch_wall_ms: log.context.clock.wall_ms(),
            sealed: Some(mark(0)),
            overrun_bytes: 0,
            waited: Duration::from_micros(timeline.waited_us),
            producer_gap: None,
            tail_gap: None,
            usual_gap: None,
        };
        let kept = self.config().roll.kept_records;
        let mut handovers = log.handovers.lock();
        handovers.push_back(Arc::new(record));
        let excess = handovers.len().saturating_sub(kept);
        handovers.drain(..excess);
    }
}
