//! The task that triggers heartbeats and elections, in place of openraft's own timer.

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use tokio::task::JoinSet;

use super::leadership::is_quorum;
use super::network::Network;
use super::runtime::{Runtime, now};
use super::{Journal, Membership, Raft, Types};

pub(super) struct Driver {
    pub(super) id: u64,
    pub(super) raft: Raft,
    pub(super) journal: Journal,
    pub(super) network: Network,
}

impl Driver {
    /// Runs until the node stops.
    pub(super) async fn run(self) {
        let signals = &self.network.signals;
        let mut metrics = self.raft.server_metrics();
        loop {
            let (leader, membership) = {
                let metrics = metrics.borrow_and_update();
                (
                    metrics.current_leader,
                    Arc::clone(&metrics.membership_config),
                )
            };
            let is_running = tokio::select! {
                biased;
                changed = metrics.changed() => changed.is_ok(),
                stepped = self.step(leader, membership.membership()) => stepped.is_ok(),
            };
            if !is_running {
                return signals.publish(None);
            }
        }
    }

    async fn step(&self, leader: Option<u64>, membership: &Membership) -> Result<(), Fatal<Types>> {
        let Network {
            signals, heartbeat, ..
        } = &self.network;
        if leader == Some(self.id) {
            let has_quorum = signals.leadership.lock().lead(membership, now());
            signals.publish(leader.filter(|_| has_quorum));
            self.raft.trigger().heartbeat().await?;
        } else {
            signals.leadership.lock().is_yielding = false;
            signals.publish(leader);
            let wants_election = || signals.leadership.lock().wants_election(now());
            let rank = membership
                .voter_ids()
                .zip(1..)
                .find(|(id, _)| *id == self.id);
            if let Some((_, rank)) = rank
                && wants_election()
            {
                // Staggered, so that one candidate usually wins before the next one starts.
                Runtime::sleep(*heartbeat * rank / 8).await;
                if self.pre_vote(membership).await && wants_election() {
                    signals.leadership.lock().accepted(self.id, false, now());
                    self.raft.trigger().elect(false).await?;
                }
                return Ok(());
            }
        }
        let _ = tokio::time::timeout(*heartbeat, signals.wake.notified()).await;
        Ok(())
    }

    /// Asks whether a quorum would vote for this node, without raising any term.
    async fn pre_vote(&self, membership: &Membership) -> bool {
        let last_log_id = self.journal.last_log_id();
        let mut requests = JoinSet::new();
        for id in membership.voter_ids().filter(|id| *id != self.id) {
            let peer = self.network.peer(id);
            requests.spawn(async move { peer.pre_vote(last_log_id).await.then_some(id) });
        }
        let mut granted = BTreeSet::from([self.id]);
        while !is_quorum(membership, |id| granted.contains(&id)) {
            match requests.join_next().await {
                Some(voter) => granted.extend(voter.ok().flatten()),
                None => return false,
            }
        }
        true
    }
}
