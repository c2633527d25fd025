//! The controller's failure detector, as a pure state machine.
//!
//! Its inputs are each **broker**'s heartbeats, and the **controller**'s probes and ticks. A broker
//! is down in three cases:
//!
//! - It has sent no heartbeat for `SILENCE_TIMEOUT`.
//! - It refuses a probe's connection, which shows at once that its process has exited.
//! - It has reported a stall for `STALL_GRACE`, unless most running brokers are stalled.
//!
//! Invariant: under one controller, only the broker's own heartbeat ends its silence. The detector is
//! not stored. A new controller starts from its last view, or presumes all brokers alive if that is stale.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sq_meta::BrokerId;

use super::{Liveness, TICK};

/// A broker is dead after this long without a heartbeat.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(2500);
/// Lets the others report a stall that has the same cause.
const STALL_GRACE: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
struct Peer {
    silence: Duration,
    refuses_connections: bool,
    stopping: bool,
    /// How long it has reported a stall.
    stalled: Option<Duration>,
}

impl Peer {
    fn dead() -> Self {
        Self {
            silence: SILENCE_TIMEOUT,
            ..Self::default()
        }
    }

    fn is_running(&self) -> bool {
        self.silence < SILENCE_TIMEOUT && !self.refuses_connections
    }
}

#[derive(Debug)]
pub(super) struct Detector {
    own_id: BrokerId,
    peers: BTreeMap<BrokerId, Peer>,
}

impl Detector {
    /// Continues from the previous controller's view, or presumes everyone alive if that is stale.
    /// Live brokers get a full timeout to find the new controller. `previous` is the old controller
    /// and its silence so far, of which at most half a timeout counts.
    pub(super) fn take_over(
        own_id: BrokerId,
        members: &BTreeSet<BrokerId>,
        inherited: &Liveness,
        previous: Option<(BrokerId, Duration)>,
    ) -> Self {
        let peer = |id: &BrokerId| {
            if !inherited.in_session {
                return Peer::default();
            }
            let stalled = inherited.stalled.contains(id);
            if !inherited.alive.contains(id) && !stalled && *id != own_id {
                return Peer::dead();
            }
            let silence = previous.filter(|(old, _)| old == id);
            Peer {
                silence: silence.map_or(Duration::ZERO, |(_, silence)| {
                    silence.min(SILENCE_TIMEOUT / 2)
                }),
                refuses_connections: false,
                stopping: inherited.stopping.contains(id),
                stalled: stalled.then_some(STALL_GRACE),
            }
        };
        Self {
            own_id,
            peers: members.iter().map(|id| (*id, peer(id))).collect(),
        }
    }

    /// A new member counts as alive from its first heartbeat.
    pub(super) fn set_members(&mut self, members: &BTreeSet<BrokerId>) {
        self.peers.retain(|id, _| members.contains(id));
        for id in members {
            self.peers.entry(*id).or_insert_with(Peer::dead);
        }
    }

    pub(super) fn heartbeat(&mut self, from: BrokerId, stopping: bool, stalled: bool) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.silence = Duration::ZERO;
            peer.stopping = stopping;
            peer.stalled = stalled.then(|| peer.stalled.unwrap_or_default());
        }
    }

    pub(super) fn probed(&mut self, id: BrokerId, refused: bool) {
        if let Some(peer) = self.peers.get_mut(&id) {
            // A restarted process must send a heartbeat of its own to count as alive.
            if refused {
                peer.silence = peer.silence.max(SILENCE_TIMEOUT);
            }
            peer.refuses_connections = refused;
        }
    }

    /// Counts one [`TICK`] however late it is: a stalled controller must not blame its peers.
    pub(super) fn tick(&mut self) {
        for (_, peer) in self.peers.iter_mut().filter(|(id, _)| **id != self.own_id) {
            peer.silence += TICK;
        }
        for stalled in self
            .peers
            .values_mut()
            .filter_map(|peer| peer.stalled.as_mut())
        {
            *stalled += TICK;
        }
    }

    pub(super) fn silence(&self, id: BrokerId) -> Duration {
        self.peers
            .get(&id)
            .map_or(Duration::MAX, |peer| peer.silence)
    }

    fn running(&self) -> impl Iterator<Item = (&BrokerId, &Peer)> {
        self.peers.iter().filter(|(_, peer)| peer.is_running())
    }

    pub(super) fn stalled(&self) -> impl Iterator<Item = BrokerId> {
        let stalled = self.running().filter(|(_, peer)| peer.stalled.is_some());
        stalled.map(|(id, _)| *id)
    }

    /// The live brokers, each with whether it is stopping. A stalled broker is down, unless most
    /// are stalled: they probably share their storage, and no failover would help.
    pub(super) fn alive(&self) -> impl Iterator<Item = (BrokerId, bool)> {
        let are_most_stalled = 2 * self.stalled().count() > self.running().count();
        self.running()
            .filter(move |(_, peer)| peer.stalled < Some(STALL_GRACE) || are_most_stalled)
            .map(|(id, peer)| (*id, peer.stopping))
    }
}
