//! The controller's tasks: failure detection and Raft membership changes.
//!
//! While this broker leads Raft, it probes every other broker, ticks the detector and publishes a
//! new view whenever the result changes. It also brings the Raft group in line with the member
//! table, one change at a time:
//!
//! 1. Finish a change that the previous controller left halfway.
//! 2. Add new members as learners, and remove decommissioned learners.
//! 3. Choose the voters.
//!
//! Invariant: it starts a change of voters only if a majority of the new set is alive and caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sq_meta::{BrokerId, Member, MemberState, QuorumChange, QuorumStatus};
use sq_sim::FileSystem;
use tokio_util::task::AbortOnDropHandle;

use super::detector::Detector;
use super::messages::{Request, View};
use super::service::Service;
use super::voters::{self, Candidate, Standing};
use super::{Cluster, PeerError, TICK};
use crate::peer::timeout;

/// How long the controller holds a heartbeat while its view is unchanged.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// How long a voter may be down before a learner replaces it.
const VOTER_GRACE: Duration = Duration::from_secs(30);
/// How many entries a learner may lag and still be promoted.
const MAX_PROMOTION_LAG: u64 = 64;

/// The delay before a retry. The first ones come quickly, to tell a dead process (which refuses
/// the next connection) from a broken connection.
pub(super) fn backoff(failures: u32) -> Duration {
    Duration::from_millis(1 << failures.min(10)).min(TICK)
}

impl<F: FileSystem> Service<F> {
    pub(super) async fn run_controller(self, voters: usize) {
        let cluster = &self.cluster;
        loop {
            let controller = cluster.controller();
            let is_controller = controller == Some(cluster.id());
            tokio::select! {
                biased;
                () = cluster.controller_changed(controller) => {}
                () = cluster.detect_failures(), if is_controller => {}
                () = self.manage_quorum(voters), if is_controller => {}
            }
            *cluster.inner.detector.lock() = None;
            cluster.inner.view.send_replace(None);
        }
    }

    async fn manage_quorum(&self, voters: usize) {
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
    /// Updates the detector and publishes its view. A no-op unless this is the controller.
    pub(super) fn detect(&self, update: impl FnOnce(&mut Detector)) {
        let mut detector = self.inner.detector.lock();
        let Some(detector) = detector.as_mut() else {
            return;
        };
        update(detector);
        let alive: Vec<_> = detector.alive().map(|(id, _)| id.0).collect();
        let stopping: Vec<_> = detector
            .alive()
            .filter_map(|(id, stopping)| stopping.then_some(id.0))
            .collect();
        let stalled: Vec<_> = detector.stalled().map(|id| id.0).collect();
        self.inner.view.send_if_modified(|view| {
            let changed = view.as_ref().is_none_or(|old| {
                old.alive != alive || old.stopping != stopping || old.stalled != stalled
            });
            if changed {
                let version = view.as_ref().map_or(1, |old| old.version + 1);
                *view = Some(View {
                    version,
                    alive,
                    stopping,
                    stalled,
                    ..View::default()
                });
            }
            changed
        });
    }

    pub(super) async fn poll_view(&self, known_version: u64) -> Option<View> {
        let mut view = self.inner.view.subscribe();
        let changed = async {
            let _ = view
                .wait_for(|view| {
                    view.as_ref()
                        .is_none_or(|view| view.version != known_version)
                })
                .await;
        };
        timeout(self.clock(), HEARTBEAT_INTERVAL, changed).await;
        let view = self.inner.view.borrow().clone()?;
        Some(View {
            revision: self.state().revision(),
            usage: self.inner.usage.lock().last.clone(),
            ..view
        })
    }

    fn registered_members(&self) -> BTreeSet<BrokerId> {
        let state = self.inner.state.borrow();
        let ids = state.members().map(|member| member.id);
        ids.filter(|id| !state.is_removed(*id) && state.broker(*id).is_some())
            .collect()
    }

    async fn detect_failures(&self) {
        let previous = self
            .inner
            .contact
            .lock()
            .map(|(id, at)| (id, self.clock().now() - at));
        let inherited = self.inner.liveness.borrow().clone();
        let detector =
            Detector::take_over(self.id(), &self.registered_members(), &inherited, previous);
        *self.inner.detector.lock() = Some(detector);
        let mut probes = BTreeMap::new();
        loop {
            let members = self.registered_members();
            self.detect(|detector| {
                detector.set_members(&members);
                detector.tick();
            });
            probes.retain(|id, _| members.contains(id));
            for id in members.into_iter().filter(|id| *id != self.id()) {
                probes.entry(id).or_insert_with(|| {
                    AbortOnDropHandle::new(tokio::spawn(self.clone().probe(id)))
                });
            }
            self.clock().sleep(TICK).await;
        }
    }

    /// Keeps a request open to a broker, to learn at once when its process exits.
    async fn probe(self, id: BrokerId) {
        let mut failures = 0;
        loop {
            match self.ask(id, Request::Probe(failures == 0)).await {
                Ok(_) => {
                    failures = 0;
                    self.detect(|detector| detector.probed(id, false));
                }
                Err(error) => {
                    failures = u32::saturating_add(failures, 1);
                    if matches!(error, PeerError::Refused(_)) {
                        self.detect(|detector| detector.probed(id, true));
                    }
                }
            }
            self.clock().sleep(backoff(failures)).await;
        }
    }

    /// The next step that brings Raft's membership in line with the member table.
    fn next_change(&self, status: &QuorumStatus, target: usize) -> Option<QuorumChange> {
        if status.is_changing {
            // The previous controller stopped halfway through a joint consensus.
            return Some(QuorumChange::SetVoters(status.voters.clone()));
        }
        let state = self.state();
        let members = || {
            state
                .members()
                .filter(|member| member.state != MemberState::Removed)
        };
        let new: BTreeSet<_> = members()
            .map(|member| member.id)
            .filter(|id| !status.nodes.contains_key(id))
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
        // A new leader may not have applied the member table yet.
        if status.voters.iter().any(|id| state.member(*id).is_none()) {
            return None;
        }
        let detector = self.inner.detector.lock();
        let detector = detector.as_ref()?;
        let alive: BTreeMap<_, _> = detector.alive().collect();
        // A broker that joins at a voter's address replaces its disk. One that moves there does not.
        let moved = self.inner.moved.lock();
        let is_lost = |member: &Member| {
            detector.silence(member.id) >= VOTER_GRACE
                || members().any(|other| {
                    other.id > member.id
                        && other.peer_address == member.peer_address
                        && !moved.contains(&other.id)
                })
        };
        let has_caught_up = |id| matches!(status.nodes.get(&id), Some(Some(end)) if end + MAX_PROMOTION_LAG >= status.applied);
        let candidates = members().filter_map(|member| {
            let (id, is_active) = (member.id, member.state == MemberState::Active);
            let standing = match (status.voters.contains(&id), alive.get(&id)) {
                (true, None) if is_lost(member) => Standing::LostVoter,
                (true, _) if !is_active => Standing::DrainingVoter,
                (true, None) => Standing::AbsentVoter,
                (true, Some(_)) => Standing::Voter,
                (false, Some(false)) if is_active && has_caught_up(id) => Standing::ReadyLearner,
                (false, _) => return None,
            };
            let rack = state.broker(id).and_then(|broker| broker.rack.as_deref());
            Some(Candidate { id, standing, rack })
        });
        // Never shrinking to the target keeps controllers with different settings from alternating.
        let voters = voters::choose(
            candidates.collect(),
            self.id(),
            target.max(status.voters.len()),
        );
        let usable = voters
            .iter()
            .filter(|id| **id == self.id() || (alive.contains_key(id) && has_caught_up(**id)));
        (usable.count() * 2 > voters.len() && voters != status.voters)
            .then_some(QuorumChange::SetVoters(voters))
    }
}
