//! The **controller** brings the Raft group in line with the member table, one change at a time:
//!
//! 1. Finish a change that the previous controller left halfway.
//! 2. Add new members as learners, and remove decommissioned learners.
//! 3. Choose the voters.
//!
//! A **stopping voter** gives way to a learner, since nobody knows whether it will return. It asks
//! the controller until the change is made, because the old voters must commit it.
//!
//! Invariant: the controller starts a change of voters only if a majority of the new set is alive
//! and caught up.

use std::collections::BTreeSet;
use std::time::Duration;

use sq_meta::{BrokerId, MemberState, QuorumChange, QuorumStatus};
use sq_sim::CollectMap;
use sq_sim::task::timeout;

use super::detector::Detector;
use super::messages::{Request, Response};
use super::service::Service;
use super::voters::{self, Candidate, Standing};
use super::{Cluster, SESSION_TIMEOUT, TICK};

/// How long a voter may be down before a learner replaces it.
const VOTER_GRACE: Duration = Duration::from_secs(30);
/// How many entries a learner may lag and still be promoted.
const MAX_PROMOTION_LAG: u64 = 64;
const HANDOVER_POLL: Duration = Duration::from_millis(20);

impl Service {
    pub(super) async fn manage_quorum(&self, voters: usize) {
        loop {
            if let Ok(status) = self.log.quorum().await
                && let Some(change) = self.cluster.next_change(&status, voters)
            {
                match self.log.reconfigure(change.clone()).await {
                    Ok(()) => tracing::info!(?change, "changed the metadata quorum"),
                    Err(error) => {
                        tracing::debug!(?change, %error, "quorum change failed; retrying");
                    }
                }
            }
            self.cluster.clock().sleep(TICK).await;
        }
    }
}

impl Cluster {
    /// The next step that brings Raft's membership in line with the member table.
    fn next_change(&self, status: &QuorumStatus, target: usize) -> Option<QuorumChange> {
        if status.is_changing {
            // The previous controller stopped halfway through a joint consensus.
            return Some(QuorumChange::SetVoters(status.voters.clone()));
        }
        let state = self.state();
        let new: BTreeSet<_> = state
            .members()
            .map(|member| member.id)
            .filter(|id| !state.is_removed(*id) && !status.nodes.contains_key(id))
            .collect();
        if !new.is_empty() {
            return Some(QuorumChange::AddLearners(new));
        }
        let gone = status
            .nodes
            .keys()
            .copied()
            .filter(|id| state.is_removed(*id) && !status.voters.contains(id));
        let gone: BTreeSet<_> = gone.collect();
        if !gone.is_empty() {
            return Some(QuorumChange::RemoveLearners(gone));
        }
        let has_caught_up = |id| {
            status
                .nodes
                .get(&id)
                .is_some_and(|end| is_current(status, *end))
        };
        let mut voters = self.best_voters(status, target, has_caught_up)?;
        // If the controller should go, it resigns and its successor removes it.
        voters.insert(self.id());
        let alive = self.inner.detector.lock().as_ref()?.alive().collect_map();
        let usable = voters
            .iter()
            .filter(|id| **id == self.id() || (alive.contains_key(id) && has_caught_up(**id)));
        (usable.count() * 2 > voters.len() && voters != status.voters)
            .then_some(QuorumChange::SetVoters(voters))
    }

    /// `None` until this broker has taken over as controller.
    fn best_voters(
        &self,
        status: &QuorumStatus,
        target: usize,
        has_caught_up: impl Fn(BrokerId) -> bool,
    ) -> Option<BTreeSet<BrokerId>> {
        let state = self.state();
        // A new leader may not have applied the member table yet.
        if status.voters.iter().any(|id| state.member(*id).is_none()) {
            return None;
        }
        let detector = self.inner.detector.lock();
        let detector = detector.as_ref()?;
        let alive = detector.alive().collect_map();
        let is_lost = |id| {
            detector.silence(id) >= VOTER_GRACE || detector.has_left(id) || self.is_replaced(id)
        };
        let members = state.members().filter(|m| m.state != MemberState::Removed);
        let candidates = members.filter_map(|member| {
            let (id, is_active) = (member.id, member.state == MemberState::Active);
            let standing = match (status.voters.contains(&id), alive.get(&id)) {
                (true, None) if !is_active || is_lost(id) => Standing::LostVoter,
                (true, None) => Standing::AbsentVoter,
                (true, Some(true)) => Standing::StoppingVoter,
                (true, Some(false)) if !is_active => Standing::DrainingVoter,
                (true, Some(false)) => Standing::Voter,
                (false, Some(false)) if is_active && has_caught_up(id) => Standing::ReadyLearner,
                (false, _) => return None,
            };
            let rack = state.broker(id).and_then(|broker| broker.rack.as_deref());
            Some(Candidate { id, standing, rack })
        });
        // Never shrinking to the target keeps controllers with different settings from alternating.
        let target = target.max(status.voters.len());
        Some(voters::choose(candidates.collect(), self.id(), target))
    }

    /// Whether a stopping broker should wait, because a change of voters may need its vote. Only
    /// the controller can say no.
    pub(super) fn needs_vote(&self, status: &QuorumStatus, of: BrokerId) -> bool {
        let is_stopping = |detector: &Detector| !detector.alive().any(|one| one == (of, false));
        if status.is_changing || !self.inner.detector.lock().as_ref().is_some_and(is_stopping) {
            return true;
        }
        // A new controller does not know yet how far the learners are.
        let may_have_caught_up = |id| {
            let end = status.nodes.get(&id).copied().flatten();
            end.is_none() || is_current(status, end)
        };
        let best = || self.best_voters(status, 0, may_have_caught_up);
        status.voters.contains(&of) && best().is_none_or(|best| best != status.voters)
    }

    /// Waits until this broker, which has announced its shutdown, is no voter or no learner can
    /// take its place. The caller sets the time limit.
    pub(crate) async fn hand_over_vote(&self) {
        while self.has_successors() {
            if let Some(controller) = self.controller() {
                let answer = tokio::select! {
                    biased;
                    () = self.controller_changed(Some(controller)) => continue,
                    answer = timeout(self.clock(), SESSION_TIMEOUT, self.ask(controller, Request::NeedsVote(()))) => answer,
                };
                if matches!(answer, Some(Ok(answer)) if !matches!(answer, Response::NeedsVote(true)))
                {
                    return;
                }
            }
            self.clock().sleep(HANDOVER_POLL).await;
        }
    }

    /// Whether another broker stays, as far as this one can tell.
    fn has_successors(&self) -> bool {
        let liveness = self.inner.liveness.borrow();
        let mut staying = liveness.alive.difference(&liveness.stopping);
        liveness.in_session && staying.any(|id| *id != self.id())
    }
}

/// Whether a node that has acknowledged the log up to `end` can be promoted.
fn is_current(status: &QuorumStatus, end: Option<u64>) -> bool {
    end.is_some_and(|end| end + MAX_PROMOTION_LAG >= status.applied)
}
