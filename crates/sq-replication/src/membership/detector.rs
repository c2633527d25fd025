//! The controller's failure detector, as a pure state machine.
//!
//! Its inputs are each **broker**'s heartbeats, and the **controller**'s probes and ticks. A broker
//! is down in four cases:
//!
//! - It has sent no heartbeat for `SILENCE_TIMEOUT`.
//! - It refuses a probe's connection, which shows at once that its process has exited.
//! - It has reported a stall for `STALL_GRACE`, unless most running brokers are stalled.
//! - It is [cut off in one direction](super::one_way), and has confirmed that its session has ended.
//!
//! Invariant: under one controller, only the broker's own heartbeat ends its silence. The detector is
//! not stored. A new controller starts from its last view, or presumes all brokers alive if that is stale.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sq_meta::BrokerId;
use sq_sim::CollectMap;

use super::one_way::{Link, cut_off};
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
    /// A new member has joined since it went down.
    is_succeeded: bool,
    link: Link,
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
                stopping: inherited.stopping.contains(id),
                stalled: stalled.then_some(STALL_GRACE),
                ..Peer::default()
            }
        };
        Self {
            own_id,
            peers: members.iter().map(|id| (*id, peer(id))).collect_map(),
        }
    }

    /// A new member counts as alive from its first heartbeat.
    pub(super) fn set_members(&mut self, members: &BTreeSet<BrokerId>) {
        self.peers.retain(|id, _| members.contains(id));
        if self.peers.len() < members.len() {
            for peer in self.peers.values_mut() {
                peer.is_succeeded = !peer.is_running();
            }
        }
        for id in members {
            self.peers.entry(*id).or_insert_with(Peer::dead);
        }
    }

    pub(super) fn heartbeat(&mut self, from: BrokerId, stopping: bool, stalled: bool) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.link.heard(peer.silence);
            (peer.silence, peer.is_succeeded) = (Duration::ZERO, false);
            peer.stopping = stopping;
            peer.stalled = stalled.then(|| peer.stalled.unwrap_or_default());
        }
        if stalled {
            self.session_ended(from);
        }
    }

    /// A broker that was told that it is cut off has confirmed it.
    pub(super) fn session_ended(&mut self, id: BrokerId) {
        if self.cut_off().contains(&id)
            && let Some(peer) = self.peers.get_mut(&id)
        {
            peer.stalled = Some(STALL_GRACE);
        }
    }

    /// The brokers that must end their sessions. It may be the controller itself.
    pub(super) fn cut_off(&self) -> Vec<BrokerId> {
        let others = self.running().filter(|(id, _)| **id != self.own_id);
        let links: Vec<_> = others.map(|(id, peer)| (*id, peer.link)).collect();
        cut_off(self.own_id, &links)
    }

    /// Whether a broker that is down had announced its shutdown, or a new member has joined since.
    pub(super) fn has_left(&self, id: BrokerId) -> bool {
        let peer = self.peers.get(&id);
        peer.is_some_and(|peer| peer.stopping || peer.is_succeeded)
    }

    /// A broker has answered a probe. It `follows` if it knows this one as its controller.
    pub(super) fn answered(&mut self, id: BrokerId, follows: bool) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.refuses_connections = false;
            peer.link.reached(follows);
        }
    }

    pub(super) fn refused(&mut self, id: BrokerId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            // A restarted process must send a heartbeat of its own to count as alive.
            peer.silence = peer.silence.max(SILENCE_TIMEOUT);
            (peer.refuses_connections, peer.link) = (true, Link::default());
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
        // One that is cut off has ended its session, whatever the others do.
        let cut_off = self.cut_off();
        let hung = self.stalled().filter(|id| !cut_off.contains(id));
        let are_most_stalled = 2 * hung.count() > self.running().count();
        self.running()
            .filter(move |(id, peer)| {
                peer.stalled < Some(STALL_GRACE) || (are_most_stalled && !cut_off.contains(id))
            })
            .map(|(id, peer)| (*id, peer.stopping))
    }
}
