//! A log's life cycle on one broker. The metadata decides the role.
//!
//! - A **follower** refuses appends and waits for a change. Its replicas are written by the replica
//!   store, not by this task.
//! - A **candidate** is named in the metadata but not elected yet. It runs the failover in its turn,
//!   and retries with a backoff. Appends stay queued for a short while, and are then refused.
//!   If an operator asked for it, the candidate runs a recovery instead.
//! - The **leader** serves until it is deposed, resigns or hands over. In a [handover], a follower
//!   becomes the leader without a failover.
//!
//! Invariant: a broker leads at most once per epoch, so a segment has one writer.
//!
//! Rules:
//! - A restarted leader goes through a failover and starts a new segment, because the replicas of the old one may
//!   differ at their ends.
//!   Checked by `offsets_epochs_and_producer_state_survive_failovers`.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use sq_meta::{BrokerId, Operation, Partition};
use sq_roll::{Epoch, SegmentId, Start};
use sq_sim::task::timeout;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio_util::sync::CancellationToken;

use super::api::{AppendError, Role};
use super::forward::{Forwarder, micros};
use super::leader::{Departure, Drained, Leader, LeaderCell};
use super::shared::{Command, Shared, Succession};
use super::{handover, recovery};
use crate::model::handover::Timeline;
use crate::model::health::Condition;
use crate::model::messages::Call;
use crate::model::segment::SegmentKey;

/// How long requests wait for an election before they are refused.
const ELECTION_WAIT: Duration = Duration::from_secs(2);
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

struct Task {
    log: Arc<Shared>,
    cell: Arc<LeaderCell>,
    inbox: UnboundedReceiver<Command>,
    /// Consecutive failed elections.
    failures: u32,
    /// A command that was taken from the inbox while forwarding.
    left_over: Option<Command>,
}

pub(super) async fn run(
    log: Arc<Shared>,
    cell: Arc<LeaderCell>,
    inbox: UnboundedReceiver<Command>,
    is_new: bool,
    stop: CancellationToken,
) {
    let mut task = Task {
        log,
        cell,
        inbox,
        failures: 0,
        left_over: None,
    };
    // Not restarted: the state machine may hold half of an entry.
    let clock = Arc::clone(&task.log.context.clock);
    let running = sq_sim::task::once(&*clock, "replicated_log", task.run(is_new));
    stop.run_until_cancelled(running).await;
    task.log.publish(|view| view.status.role = Role::Follower);
}

/// Publishes the leader that the metadata names, and `role` if that is this broker.
pub(super) fn publish_role(log: &Shared, role: Role) -> Option<Arc<Partition>> {
    let (chain, health) = (log.chain()?, log.context.health());
    let is_me = chain.leader == log.context.cluster.id();
    let is_alive = if is_me {
        health.in_session
    } else {
        health.is_alive(chain.leader)
    };
    log.publish(|view| {
        view.status.role = if is_me && is_alive {
            role
        } else {
            Role::Follower
        };
        view.status.leader = is_alive.then_some(chain.leader);
        view.status.epoch = chain.epoch;
    });
    Some(chain)
}

impl Task {
    async fn run(&mut self, mut is_new: bool) {
        let log = Arc::clone(&self.log);
        let me = log.context.cluster.id();
        // After repeated failures, requests are refused at once instead of waiting for an election.
        while let Some(chain) = publish_role(
            &log,
            if self.failures < 3 {
                Role::Candidate
            } else {
                Role::Follower
            },
        ) {
            // A request that is not for this candidacy is dropped, which tells the operator.
            let request = log.recovery.lock().take_if(|r| r.epoch <= chain.epoch);
            let is_nominated = log.status().leader == Some(me) && !chain.elected;
            if let Some(request) = request.filter(|r| is_nominated && r.epoch == chain.epoch) {
                let recovering = Box::pin(recovery::run(&log, &chain, request));
                is_new = false;
                if let Some(start) = self.holding(recovering).await {
                    self.lead(start).await;
                }
            } else if log.status().leader != Some(me) {
                self.failures = 0;
                if let Some(succession) = self.follow().await {
                    // From here on, the metadata may name this broker for a log that is not empty.
                    is_new = false;
                    Box::pin(self.take_over(*succession)).await;
                }
            } else if std::mem::take(&mut is_new) && chain.elected {
                // Elected by the partition's creation, so nothing has been written.
                let active = &chain.active;
                self.lead(Start::empty(
                    Epoch(chain.epoch),
                    SegmentId(active.segment.id.0),
                    active.base,
                ))
                .await;
            } else if chain.elected {
                // A segment has one writer, so a leader that restarts or resigns needs a new epoch.
                self.nominate(chain.epoch, me).await;
            } else {
                self.campaign(&chain).await;
            }
        }
    }

    async fn campaign(&mut self, chain: &Partition) {
        let log = Arc::clone(&self.log);
        let pool = match self.failures {
            0 => &log.context.pools.elections,
            _ => &log.context.pools.repeated_elections,
        };
        let electing = Box::pin(async {
            let permit = Arc::clone(pool).acquire(log.machine.is_urgent()).await;
            log.chain().filter(|now| now.epoch == chain.epoch)?;
            Some(permit.run(Box::pin(recovery::fail_over(&log, chain))).await)
        });
        let error = match self.holding(electing).await {
            Some(Ok(start)) => return self.lead(start).await,
            Some(Err(error)) => error,
            None => return,
        };
        if self.failures >= 4 && self.failures.is_power_of_two() {
            tracing::warn!(partition = %log.id, %error, "leader election failed; retrying until a replica of each open segment is readable. If none can be, see `sq topic recover`");
        }
        let (me, health) = (log.context.cluster.id(), log.context.health());
        let active = &chain.active.segment;
        let other = health
            .next_leader(me, active.id.0, &active.replicas)
            .filter(|_| health.should_hand_over(me, log.config.lock().replicas));
        self.back_off().await;
        // A new epoch now and then lets replicas delete the tail copies of failed attempts.
        if let Some(next) = other.or(self.failures.is_multiple_of(16).then_some(me)) {
            self.nominate(chain.epoch, next).await;
        }
    }

    /// Refuses appends until something changes, or the leader hands over.
    async fn follow(&mut self) -> Option<Box<Succession>> {
        loop {
            let command = tokio::select! {
                biased;
                Some(command) = async { self.left_over.take() } => command,
                () = self.log.wake.notified() => return None,
                Some(command) = self.inbox.recv() => command,
            };
            match command {
                Command::Append(proposal) => self.log.refuse(proposal, AppendError::NotLeader),
                Command::TakeOver(succession) => return Some(succession),
                _ => {}
            }
        }
    }

    async fn take_over(&mut self, succession: Succession) {
        let (log, take_over) = (Arc::clone(&self.log), succession.take_over);
        // Clients may hear of the election before this broker does.
        log.publish(|view| view.status.role = Role::Candidate);
        let electing = Box::pin(handover::elect(&log, succession.epoch, &take_over));
        let start = self.holding(electing).await;
        let Some(leader) = start.and_then(|start| self.begin(start)) else {
            log.machine.restore(&Bytes::new());
            return;
        };
        if take_over.is_in_use {
            log.written.lock().add(log.context.node.now(), 0);
        }
        let _ = succession.reply.send(());
        drop(take_over);
        self.serve(leader).await;
    }

    async fn lead(&mut self, start: Start) {
        if let Some(leader) = self.begin(start) {
            self.serve(leader).await;
        }
    }

    fn begin(&mut self, start: Start) -> Option<Box<Leader>> {
        self.failures = 0;
        let chain = self.log.chain()?;
        let is_current = chain.epoch == start.epoch.0;
        let (log, cell) = (Arc::clone(&self.log), Arc::clone(&self.cell));
        is_current.then(|| Box::new(Leader::new(log, cell, &chain, start)))
    }

    async fn serve(&mut self, leader: Box<Leader>) {
        let epoch = self.log.status().epoch;
        let departure = Box::pin(leader.run(&mut self.inbox)).await;
        // Requests wait until the metadata names the next leader, so that clients find it at once.
        publish_role(&self.log, Role::Candidate);
        self.log.machine.restore(&Bytes::new());
        let Some(Departure {
            mut to,
            was_offered,
            drained,
        }) = departure
        else {
            return;
        };
        if let Some(drained) = drained
            && Box::pin(self.hand_over(epoch, to, *drained)).await
        {
            return;
        }
        if was_offered {
            let context = &self.log.context;
            tracing::info!(partition = %self.log.id, %to, "handover failed; starting a failover");
            context
                .cluster
                .count_incident(|counts| counts.handover_fallbacks += 1);
            if context.health().of(to) != Condition::Healthy {
                to = context.cluster.id();
            }
        }
        self.nominate(epoch, to).await;
    }

    /// Has `to` take over, and forwards appends to it. Returns `false` unless it is known to lead.
    async fn hand_over(&mut self, epoch: u32, to: BrokerId, mut drained: Drained) -> bool {
        let (log, context) = (Arc::clone(&self.log), Arc::clone(&self.log.context));
        let key = SegmentKey::new(log.id, epoch, sq_meta::SegmentId(drained.timeline.from));
        let elected = async {
            let call = Call::TakeOver(drained.take_over);
            context.call(to, key, &call).await.ok()?;
            let mut metadata = context.cluster.watch();
            let is_past = |chain: &Arc<Partition>| chain.epoch > epoch;
            let applied = metadata.wait_for(|state| state.partition(log.id).is_none_or(is_past));
            applied.await.ok().map(drop)
        };
        let outcome = timeout(&*context.clock, ELECTION_WAIT, elected).await;
        drained.slot.finish();
        match outcome {
            Some(Some(())) => {}
            Some(None) => return false,
            None => {
                publish_role(&log, Role::Follower);
                return false;
            }
        }
        let mut forwarder = Forwarder::new(log.clone(), to, epoch + 1, drained.committed_at);
        publish_role(&log, Role::Candidate);
        context.handovers.fetch_add(1, Ordering::Relaxed);
        let since = |at| micros(context.node.now().saturating_sub(at));
        let timeline = Timeline {
            offered_us: since(drained.offered_at),
            ready_us: since(drained.ready_at),
            ..drained.timeline
        };
        // A call to a leader that has died must not hold up this broker's own candidacy.
        let is_needed = async {
            while log
                .status()
                .leader
                .is_some_and(|id| id != context.cluster.id())
            {
                log.wake.notified().await;
                publish_role(&log, Role::Candidate);
            }
        };
        tokio::select! {
            biased;
            () = is_needed => {}
            () = forwarder.run(&mut self.inbox, timeline) => {}
        }
        match forwarder.left_over.take() {
            Some(Command::Append(proposal)) => log.refuse(proposal, AppendError::NotLeader),
            other => self.left_over = other,
        }
        true
    }

    async fn nominate(&mut self, expected_epoch: u32, candidate: BrokerId) {
        let log = Arc::clone(&self.log);
        let operation = Operation::BeginFailover {
            partition: log.id,
            expected_epoch,
            candidate,
        };
        let _ = self
            .holding(Box::pin(log.context.cluster.propose(operation)))
            .await;
        if log
            .chain()
            .is_some_and(|chain| chain.epoch == expected_epoch)
        {
            self.back_off().await;
        }
    }

    async fn back_off(&mut self) {
        let log = Arc::clone(&self.log);
        let pause = MIN_BACKOFF
            .saturating_mul(2_u32.saturating_pow(self.failures))
            .min(MAX_BACKOFF);
        self.failures = self.failures.saturating_add(1);
        self.holding(timeout(&*log.context.clock, pause, log.wake.notified()))
            .await;
    }

    /// Runs `work`. A candidate leaves requests queued for a while before it refuses them.
    async fn holding<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if self.log.status().role == Role::Candidate {
            if let Some(output) = timeout(&*self.log.context.clock, ELECTION_WAIT, &mut work).await
            {
                return output;
            }
            publish_role(&self.log, Role::Follower);
        }
        self.refusing(work).await
    }

    /// Runs `work` while refusing every request.
    async fn refusing<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                output = &mut work => return output,
                () = self.log.wake.notified() => drop(publish_role(&self.log, Role::Follower)),
                Some(command) = self.inbox.recv() => {
                    if let Command::Append(proposal) = command {
                        self.log.refuse(proposal, AppendError::NotLeader);
                    }
                }
            }
        }
    }
}
