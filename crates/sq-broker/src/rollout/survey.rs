//! A summary of the members, the voters and the segments' replicas, as one broker sees them.

use std::collections::{BTreeMap, BTreeSet};

use sq_meta::{BrokerId, MemberState, MetaState, PartitionId, ReplicaSet, Segment};
use sq_replication::membership::{Cluster, Liveness, Quorum};
use sq_replication::{Reason, Replicator, Stage};
use sq_sim::CollectMap;

use super::connections::Connections;
use crate::cluster::coverage::CoverageCache;
use crate::topics::TopicMap;

/// How many metadata entries a broker may lack and still count as current.
const MAX_LAG: u64 = 64;

/// The brokers that answered, and whether each has all its replicas.
pub(super) type Answers = BTreeMap<BrokerId, bool>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Up,
    /// The controller counts it as alive, but it did not answer this broker.
    Silent,
    Stopping,
    Down,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub(super) presence: Presence,
    pub(super) is_draining: bool,
    pub(super) is_repairing: bool,
    /// So slow that open segments do without it.
    pub(super) is_left_out: bool,
}

/// What segments have in common when they are counted together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Placement {
    pub(super) factor: usize,
    /// The factor without the replicas that a reassignment is adding, perhaps under a throttle.
    pub(super) repair_factor: usize,
    pub(super) min_insync: usize,
    /// Active or prepared. These get other replicas by a roll, not by a copy.
    pub(super) is_open: bool,
    pub(super) replicas: ReplicaSet,
}

#[derive(Clone, Debug)]
pub(super) struct Survey {
    pub(super) me: BrokerId,
    /// Those that have registered and are not decommissioned.
    pub(super) members: BTreeMap<BrokerId, Member>,
    /// Older members whose peer address this broker has taken.
    pub(super) superseded: BTreeSet<BrokerId>,
    pub(super) voters: BTreeSet<BrokerId>,
    /// The brokers whose metadata is up to date.
    pub(super) current: BTreeSet<BrokerId>,
    /// The brokers that have missing or damaged replicas, or have yet to check.
    pub(super) damaged: BTreeSet<BrokerId>,
    /// The number of replicas that may be short, on each broker that has any.
    pub(super) unverified: BTreeMap<BrokerId, usize>,
    pub(super) connections: Connections,
    pub(super) segments: BTreeMap<Placement, usize>,
    /// The segments that lack a replica because no disk has room for the copy.
    pub(super) without_room: usize,
    /// The number of partitions, by `min.insync.replicas`.
    pub(super) partitions: BTreeMap<usize, usize>,
}

impl Survey {
    /// Visits every partition, but only the segments of those that changed. `None` out of session.
    pub(super) fn take(
        replicator: &Replicator,
        topics: &TopicMap,
        coverage: &CoverageCache,
    ) -> Option<Self> {
        let cluster = replicator.cluster();
        let (state, liveness) = (cluster.applied(), cluster.liveness().borrow().clone());
        if !liveness.in_session {
            return None;
        }
        let me = cluster.id();
        let superseded = state
            .members()
            .filter(|member| member.id < me && member.peer_address == cluster.peer_address());
        let mut survey = Self {
            me,
            members: members(cluster, &state, &liveness),
            superseded: superseded.map(|member| member.id).collect(),
            voters: BTreeSet::new(),
            current: BTreeSet::new(),
            damaged: BTreeSet::new(),
            unverified: replicator.unverified_by_broker(),
            connections: Connections::default(),
            segments: BTreeMap::new(),
            without_room: replicator.shortfall().segments,
            partitions: BTreeMap::new(),
        };
        let counts = topics
            .all()
            .map(|t| (t.record.id, t.replicas))
            .collect_map();
        for topic in state.topics().filter(|topic| !topic.name.is_held()) {
            for (partition, chain) in (0..).zip(&topic.partitions) {
                // A topic that was just created has not been opened here yet.
                let (factor, min_insync) = match counts.get(&topic.id) {
                    Some(count) => (count.wanted, count.least),
                    None => (chain.active.segment.replicas.len(), 1),
                };
                let repair_factor = factor.min(state.former_factor(topic.id).unwrap_or(factor));
                *survey.partitions.entry(min_insync).or_default() += 1;
                let id = PartitionId {
                    topic: topic.id,
                    partition,
                };
                let sealed = coverage.get(id, chain, state.archive(id), &liveness);
                let sealed = sealed.placements().map(|(set, count)| (set, count, false));
                // Only `sq topic recover` replaces the open segments once one of them is lost.
                let is_lost = |s: &Segment| s.replicas.iter().all(|id| state.is_removed(id));
                let can_roll = !chain.open_segments().any(is_lost);
                let open = chain.open_segments().filter(|_| can_roll);
                for (replicas, count, is_open) in sealed.chain(open.map(|s| (&s.replicas, 1, true)))
                {
                    let placement = Placement {
                        factor,
                        repair_factor,
                        min_insync,
                        is_open,
                        replicas: replicas.clone(),
                    };
                    *survey.segments.entry(placement).or_default() += count;
                }
            }
        }
        Some(survey)
    }

    pub(super) fn add_quorum(&mut self, quorum: &Quorum) {
        for node in &quorum.nodes {
            let id = BrokerId(node.id);
            let is_current = node.id == quorum.leader
                || node
                    .log_end
                    .is_some_and(|end| end + MAX_LAG >= quorum.high_watermark);
            self.voters.extend(node.is_voter.then_some(id));
            self.current.extend(is_current.then_some(id));
        }
    }

    /// Marks the live brokers that have not `answered` as silent, and records the damaged ones.
    pub(super) fn add_answers(&mut self, answered: &Answers) {
        let damaged = answered.iter().filter(|(_, is_intact)| !**is_intact);
        self.damaged = damaged.map(|(id, _)| *id).collect();
        for (id, member) in &mut self.members {
            if member.presence == Presence::Up && !answered.contains_key(id) {
                member.presence = Presence::Silent;
            }
        }
    }

    pub(super) fn with(&self, presence: Presence) -> BTreeSet<BrokerId> {
        let all = self.members.iter();
        let found = all.filter(|(_, member)| member.presence == presence);
        found.map(|(id, _)| *id).collect()
    }

    pub(super) fn is_up(&self, id: BrokerId) -> bool {
        self.members
            .get(&id)
            .is_some_and(|member| member.presence == Presence::Up)
    }

    /// Whether the controller counts it as alive, and it is not stopping.
    pub(super) fn is_running(&self, id: BrokerId) -> bool {
        let member = self.members.get(&id);
        member.is_some_and(|member| matches!(member.presence, Presence::Up | Presence::Silent))
    }

    /// The brokers that can be given replicas and votes.
    pub(super) fn targets(&self) -> impl Iterator<Item = (BrokerId, &Member)> {
        let all = self.members.iter().map(|(id, member)| (*id, member));
        all.filter(|(_, member)| member.presence == Presence::Up && !member.is_draining)
    }

    /// The voters that can commit an entry now.
    pub(super) fn working_voters(&self) -> impl Iterator<Item = BrokerId> {
        let current = self.voters.intersection(&self.current).copied();
        current.filter(|id| self.is_up(*id))
    }

    pub(super) fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// What keeps these segments from their replication factor, if more can be done for them.
    pub(super) fn need(&self, placement: &Placement) -> Option<Need> {
        let replicas = &placement.replicas;
        let live = replicas.iter().filter(|id| self.is_up(*id)).count();
        if live == 0 {
            let may_return = replicas.iter().any(|id| self.members.contains_key(&id));
            return may_return.then_some(Need::Source);
        }
        if live >= placement.repair_factor {
            return None;
        }
        let mut targets = self.targets().filter(|(id, _)| !replicas.contains(*id));
        let is_possible = if placement.is_open {
            targets.any(|(_, member)| !member.is_left_out)
                && self.with(Presence::Up).len() >= placement.min_insync
        } else {
            targets.next().is_some()
        };
        is_possible.then_some(Need::Repair)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// A copy or a roll, which needs no operator.
    Repair,
    /// Every replica is on a broker that is down.
    Source,
}

fn members(
    cluster: &Cluster,
    state: &MetaState,
    liveness: &Liveness,
) -> BTreeMap<BrokerId, Member> {
    let (usage, slow) = (cluster.usage(), cluster.slow_brokers());
    let registered = state
        .members()
        .filter(|member| state.broker(member.id).is_some() && !state.is_removed(member.id));
    let described = registered.map(|member| {
        let presence = if !liveness.alive.contains(&member.id) {
            Presence::Down
        } else if liveness.stopping.contains(&member.id) {
            Presence::Stopping
        } else {
            Presence::Up
        };
        let copying = usage.get(&member.id).and_then(|usage| usage.copying);
        let described = Member {
            presence,
            is_draining: member.state == MemberState::Draining,
            is_left_out: slow
                .get(&member.id)
                .is_some_and(|slow| slow.stage() == Stage::LeftOut),
            is_repairing: copying.is_some_and(|copy| copy.reason() == Reason::Repair),
        };
        (member.id, described)
    });
    described.collect_map()
}
