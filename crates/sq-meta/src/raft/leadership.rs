//! Decides when to campaign: pre-vote, check-quorum and leadership handoff, in messages that every
//! release knows. This affects only availability; openraft's own voting rules provide safety.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::Instant;
use tokio::sync::{Notify, watch};

use super::Membership;
use crate::ids::BrokerId;

/// Heartbeats without a leader before a voter campaigns or supports a campaign.
const ELECTION_TIMEOUT: u32 = 8;
/// Heartbeats without a quorum's responses before a leader stops serving.
const QUORUM_TIMEOUT: u32 = 10;
/// Heartbeats for which a resigning leader refuses writes, so that a successor can catch up.
const HANDOFF_PAUSE: u32 = 3;

/// Election state shared by a node's tasks. It outlives restarts of the node.
#[derive(Debug)]
pub(crate) struct Signals {
    pub(crate) leadership: Mutex<Leadership>,
    /// Wakes the election driver.
    pub(crate) wake: Notify,
    /// The known leader. Never this node unless it has a quorum.
    pub(crate) leader: watch::Sender<Option<BrokerId>>,
}

impl Signals {
    pub(crate) fn new(id: u64, heartbeat: Duration) -> Self {
        Self {
            leadership: Mutex::new(Leadership {
                id,
                heartbeat,
                following: None,
                last_contact: super::runtime::now(),
                vacated_by: None,
                responses: BTreeMap::new(),
                resigning_since: None,
                is_yielding: false,
            }),
            wake: Notify::new(),
            leader: watch::Sender::default(),
        }
    }

    pub(crate) fn report_down(&self, node: u64) {
        self.leadership.lock().vacated_by = Some(node);
        self.wake.notify_one();
    }

    pub(crate) fn set_resigning(&self, resigning: bool) {
        let since = &mut self.leadership.lock().resigning_since;
        if since.is_some() != resigning {
            *since = resigning.then(super::runtime::now);
            self.wake.notify_one();
        }
    }

    pub(super) fn publish(&self, leader: Option<u64>) {
        let leader = leader.and_then(super::broker_id);
        self.leader
            .send_if_modified(|known| std::mem::replace(known, leader) != leader);
    }
}

#[derive(Debug)]
pub(crate) struct Leadership {
    id: u64,
    heartbeat: Duration,
    /// The leader or candidate that this node last accepted, possibly itself.
    following: Option<u64>,
    last_contact: Instant,
    /// A leader that is down or has asked to be replaced.
    vacated_by: Option<u64>,
    /// When each peer last accepted this node as leader or candidate.
    responses: BTreeMap<u64, Instant>,
    resigning_since: Option<Instant>,
    /// Whether this node leads but wants a successor: it is resigning or has no quorum.
    pub(super) is_yielding: bool,
}

impl Leadership {
    pub(super) fn accepted(&mut self, from: u64, is_yielding: bool, now: Instant) {
        self.following = Some(from);
        self.last_contact = now;
        self.vacated_by = is_yielding.then_some(from);
    }

    pub(super) fn accepted_by(&mut self, peer: u64, now: Instant) {
        self.responses.insert(peer, now);
    }

    /// Updates the state of a leader. Returns whether it has a quorum.
    pub(super) fn lead(&mut self, membership: &Membership, now: Instant) -> bool {
        let has_quorum = self.has_quorum(membership, now);
        self.is_yielding = !has_quorum || self.resigning_since.is_some();
        self.accepted(self.id, self.is_yielding, now);
        has_quorum
    }

    fn has_quorum(&self, membership: &Membership, now: Instant) -> bool {
        let is_recent = |at: &Instant| now - *at < self.heartbeat * QUORUM_TIMEOUT;
        is_quorum(membership, |id| {
            id == self.id || self.responses.get(&id).is_some_and(is_recent)
        })
    }

    pub(super) fn accepts_writes(&self, membership: &Membership, now: Instant) -> bool {
        let is_handing_off = membership.voter_ids().count() > 1
            && self
                .resigning_since
                .is_some_and(|since| now - since < self.heartbeat * HANDOFF_PAUSE);
        !is_handing_off && self.has_quorum(membership, now)
    }

    fn is_leaderless(&self, now: Instant) -> bool {
        (self.vacated_by.is_some() && self.vacated_by == self.following)
            || now - self.last_contact >= self.heartbeat * ELECTION_TIMEOUT
    }

    pub(super) fn wants_election(&self, now: Instant) -> bool {
        match self.resigning_since {
            // A last resort: this node may have the only complete log.
            Some(_) => now - self.last_contact >= self.heartbeat * 2 * ELECTION_TIMEOUT,
            None => self.is_leaderless(now),
        }
    }

    /// `log` compares the candidate's log with this node's.
    pub(super) fn grants_pre_vote(&self, log: Ordering, now: Instant) -> bool {
        let beats_own_campaign = log.is_gt() && self.following == Some(self.id);
        beats_own_campaign || (log.is_ge() && self.is_leaderless(now))
    }
}

/// Whether a majority agrees, in both voter sets during a membership change.
pub(super) fn is_quorum(membership: &Membership, agrees: impl Fn(u64) -> bool) -> bool {
    let mut configs = membership.get_joint_config().iter();
    configs.all(|voters| voters.iter().filter(|id| agrees(**id)).count() * 2 > voters.len())
}
