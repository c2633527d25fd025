//! Takes a broker out of service sooner than silence would, if its connections work in only one
//! direction.
//!
//! A **broker** sends heartbeats on a connection that it opens, and the **controller** sends probes
//! on one that it opens. Both are answered at the same pace.
//!
//! 1. The controller counts the exchanges on one connection since the last on the other. A pause of
//!    either process stops both counts, and a slow network slows both.
//! 2. After too many, it tells the broker that it is cut off, on the connection that works. If that
//!    is true of all the others, the controller itself is cut off.
//! 3. The broker ends its session and read lease, and confirms that. It is then down as stalled. A
//!    controller that is down is replaced without an election timeout.
//! 4. The broker returns once it has had ordinary probes for a while.
//!
//! Invariant: a broker is replaced before its silence timeout only after it has ended its lease.
//! One that neither answers nor calls cannot be told, and looks like a paused process.

use std::time::Duration;

use sq_meta::BrokerId;
use sq_sim::Instant;

use super::messages::View;
use super::service::Service;
use super::{Cluster, TICK};

/// Exchanges in one direction only, after which a broker is cut off.
const ONE_WAY_EXCHANGES: u32 = 5;
/// Fewer, so that the controller blames itself before it blames any one of the others.
const OWN_ONE_WAY_EXCHANGES: u32 = ONE_WAY_EXCHANGES - 1;
/// Closer heartbeats count as one. They follow each other at once while the view changes.
const MIN_SPACING: Duration = TICK.saturating_mul(2);
/// After this much silence a broker may have moved, or the probe's connection may be dead.
const ABSENCE: Duration = Duration::from_secs(1);
/// The heartbeats that the controller may then need to time out and connect again.
const RECONNECT_HEARTBEATS: u32 = 20;
/// Ordinary probes after which a broker that was cut off returns.
const PROBATION_PROBES: u32 = 8;

/// The two directions between the controller and one broker.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Link {
    /// Answered probes since the last heartbeat.
    probes: u32,
    /// Heartbeats since the last answered probe.
    heartbeats: u32,
    /// Heartbeats that do not count yet.
    excused: u32,
}

impl Link {
    /// A heartbeat has arrived after `silence`.
    pub(super) fn heard(&mut self, silence: Duration) {
        self.probes = 0;
        if silence >= ABSENCE {
            (self.heartbeats, self.excused) = (0, RECONNECT_HEARTBEATS);
        } else if silence >= MIN_SPACING {
            match self.excused.checked_sub(1) {
                Some(excused) => self.excused = excused,
                None => self.heartbeats = self.heartbeats.saturating_add(1),
            }
        }
    }

    /// A probe was answered. A broker that `follows` another controller owes no heartbeats.
    pub(super) fn reached(&mut self, follows: bool) {
        (self.heartbeats, self.excused) = (0, 0);
        self.probes = if follows {
            self.probes.saturating_add(1)
        } else {
            0
        };
    }

    fn one_way_exchanges(self) -> u32 {
        self.probes.max(self.heartbeats)
    }
}

/// Who is cut off, given the controller's links to the other running brokers.
pub(super) fn cut_off(controller: BrokerId, links: &[(BrokerId, Link)]) -> Vec<BrokerId> {
    let at_least = |count| {
        let broken = links
            .iter()
            .filter(move |(_, link)| link.one_way_exchanges() >= count);
        broken.map(|(id, _)| *id)
    };
    if links.len() > 1 && at_least(OWN_ONE_WAY_EXCHANGES).count() == links.len() {
        vec![controller]
    } else {
        at_least(ONE_WAY_EXCHANGES).collect()
    }
}

impl Cluster {
    /// Ends the session and the read lease until the probation is over.
    pub(super) fn cut_off(&self) {
        let left = std::mem::replace(&mut self.inner.stall.lock().probes_left, PROBATION_PROBES);
        if left == 0 {
            tracing::error!(
                "the connections between this broker and the controller work in only one direction; giving up its leaderships"
            );
        }
        let mut contact = self.inner.contact.lock();
        *contact = None;
        self.end_session();
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.inner.stall.lock().probes_left > 0
    }

    /// Counts an ordinary probe toward the probation.
    pub(super) fn probed_by(&self, from: BrokerId) {
        if self.controller() == Some(from) {
            let left = &mut self.inner.stall.lock().probes_left;
            *left = left.saturating_sub(1);
        }
    }
}

impl Service {
    /// Acts on what a controller's view says about cuts.
    pub(super) fn follow_cuts(&self, controller: BrokerId, view: &View) {
        let me = self.cluster.id();
        if view.cut_off.contains(&me.0) {
            self.cluster.cut_off();
        } else if controller == me {
            // Nobody probes the controller.
            self.cluster.inner.stall.lock().probes_left = 0;
        } else if view.cut_off.contains(&controller.0) && !view.alive.contains(&controller.0) {
            self.log.report_down(controller);
        }
    }

    /// Dates the controller's answer to itself back to when it last heard a majority of the voters.
    /// Its lease would otherwise outlast the election of its successor.
    pub(super) async fn last_heard_by_quorum(&self, answered: Instant) -> Instant {
        let (inner, status) = (&self.cluster.inner, self.log.quorum().await);
        let voters = status.map_or_default(|status| status.voters);
        let mut silences: Vec<_> = match &*inner.detector.lock() {
            Some(detector) => voters.iter().map(|id| detector.silence(*id)).collect(),
            None => Vec::new(),
        };
        // A decommissioned voter is not tracked.
        silences.retain(|silence| *silence < Duration::MAX);
        silences.sort();
        let silence = silences
            .get(silences.len() / 2)
            .copied()
            .unwrap_or_default();
        let heard = answered.checked_sub(silence.min(super::SESSION_TIMEOUT));
        let known = inner.contact.lock().map(|(_, at)| at);
        heard.max(known).unwrap_or(answered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each of brokers 1 and up has this many probes (positive) or heartbeats (negative) in a row.
    fn blamed(exchanges: &[i32]) -> Vec<u32> {
        let link = |count: &i32| {
            let mut link = Link::default();
            (0..*count).for_each(|_| link.reached(true));
            (*count..0).for_each(|_| link.heard(MIN_SPACING));
            link
        };
        let links: Vec<_> = (1..)
            .map(BrokerId)
            .zip(exchanges.iter().map(link))
            .collect();
        cut_off(BrokerId(0), &links).iter().map(|id| id.0).collect()
    }

    #[test]
    fn a_change_of_controller_or_a_return_is_no_cut() {
        let mut link = Link::default();
        (0..20).for_each(|_| link.reached(false));
        assert_eq!(link.one_way_exchanges(), 0);
        link.heard(ABSENCE);
        (0..=RECONNECT_HEARTBEATS).for_each(|_| link.heard(MIN_SPACING));
        assert_eq!(link.one_way_exchanges(), 1);
    }

    #[test]
    fn blames_one_broker_or_the_controller() {
        assert!(blamed(&[4, 1]).is_empty() && blamed(&[]).is_empty());
        assert_eq!(blamed(&[5, 1, -5]), [1, 3]);
        assert_eq!(blamed(&[5, 4]), [0]);
        assert_eq!(blamed(&[-4, -4, -5]), [0]);
        // The controller of two brokers is the only voter.
        assert_eq!(blamed(&[5]), [1]);
    }
}
