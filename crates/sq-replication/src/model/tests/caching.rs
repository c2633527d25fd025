//! Model checking of write caching, with rolls, handovers, failed write-backs, crashes, power cuts and a final election.
//!
//! The election's decisions are the real ones. The leader and the disks are modelled, and sq-roll's model checks the
//! rolls themselves. Broker 0 leads, and each segment has one more replica.

use sq_meta::{ActiveSegment, BrokerId, Partition, ReplicaSet, Segment, SegmentId};
use stateright::{Checker, Model, Property};

use crate::model::election::Ballot;
use crate::model::messages::{Extent, ReplicaError, Response};
use crate::model::recovery::{Answer, Plan, is_loss_accepted, silent_brokers};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    SealsUnsynced,
    HandsOverUnsynced,
    FenceDoesNotSync,
    TrustsMarkedReplica,
    RepeatsFailedSync,
    FailedReplicaAnswers,
}

#[derive(Clone, Copy, Debug)]
struct Bounds {
    offsets: u64,
    segments: usize,
    bug: Option<Bug>,
}

/// Its ends count from the segment's base.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Replica {
    written: u64,
    synced: u64,
    high_watermark: u64,
    has_restarted: bool,
    has_lost_power: bool,
    /// The pages after `synced` are clean, so no sync writes them. A reboot stands for their eviction.
    has_failed: bool,
}

impl Replica {
    /// Whether it confirms a sync of this much.
    fn confirms(&self, end: u64, bug: Option<Bug>) -> bool {
        let is_misled = self.has_failed && bug == Some(Bug::RepeatsFailedSync);
        !self.has_restarted && end == if is_misled { self.written } else { self.synced }
    }

    /// Its answer to a fence, in a segment with this base. After a restart, recovery writes all that it can read again.
    fn answer(&mut self, base: Option<u64>, bug: Option<Bug>) -> Result<Extent, ReplicaError> {
        if self.has_failed && bug != Some(Bug::FailedReplicaAnswers) {
            return Err(ReplicaError::unavailable("the disk fails"));
        }
        if self.has_restarted || !self.has_failed && bug != Some(Bug::FenceDoesNotSync) {
            self.synced = self.written;
        }
        let base = base.filter(|_| self.written > 0);
        let extent = Extent {
            base,
            end: base.map_or(0, |base| base + self.written),
            high_watermark: self.high_watermark,
            is_exact: !self.has_restarted,
            ..Extent::default()
        };
        let is_marked = self.has_restarted && bug != Some(Bug::TrustsMarkedReplica);
        Ok(if is_marked || self.has_failed {
            extent.into_unsynced()
        } else {
            extent
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Open {
    follower: u32,
    /// `None` until the switch.
    base: Option<u64>,
    sent: u64,
    /// The leader's and the follower's.
    replicas: [Replica; 2],
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    open: Vec<Open>,
    segments: usize,
    acknowledged: u64,
    is_leading: bool,
    has_ended: bool,
    has_gap: bool,
    broken: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Append,
    Write(usize, usize),
    WriteBack(usize, usize),
    FailWriteBack(usize, usize),
    Rewrite(usize, usize),
    Prepare(u32),
    Switch,
    Seal,
    HandOver(u32),
    Crash {
        broker: u32,
        loses_power: bool,
    },
    /// With a mask of the brokers that answer.
    Elect(u32),
}

const DURABLE: &str = "a sealed segment is synced on some replica";
const KEPT: &str = "a record is kept unless all its replicas lost power before a sync";
const ONCE: &str = "no acknowledged offset is used again";
const RETURNS: &str = "the partition returns once all replicas answer, and no disk fails";

impl Open {
    fn new(follower: u32, base: Option<u64>) -> Self {
        Self {
            follower,
            base,
            sent: 0,
            replicas: Default::default(),
        }
    }

    fn brokers(&self) -> [u32; 2] {
        [0, self.follower]
    }

    fn end(&self) -> Option<u64> {
        Some(self.base? + self.sent)
    }

    fn is_synced_to(&self, end: u64) -> bool {
        let base = self.base.unwrap_or(end);
        self.replicas.iter().any(|r| base + r.synced >= end)
    }

    fn describe(&self, id: usize) -> Segment {
        Segment {
            id: SegmentId(id as u64),
            replicas: ReplicaSet::new(self.brokers().map(BrokerId)).unwrap(),
            predecessor: None,
            writer_epoch: 0,
        }
    }
}

impl World {
    fn check(&mut self, holds: bool, property: &'static str) {
        self.broken = self.broken.or((!holds).then_some(property));
    }

    fn writing(&mut self) -> &mut Open {
        self.open.iter_mut().rfind(|o| o.base.is_some()).unwrap()
    }

    fn commit(&mut self) {
        for open in self.open.iter().filter(|_| self.is_leading) {
            let written = open.replicas.iter().map(|r| r.written).min().unwrap();
            if let Some(base) = open.base.filter(|base| *base <= self.acknowledged) {
                self.acknowledged = self.acknowledged.max(base + written);
            }
        }
    }

    /// Seals the first open segment once it is committed, and a running replica has synced it.
    fn seal(&mut self, waits_for_sync: bool, bug: Option<Bug>) -> Option<()> {
        let open = self.open.remove(0);
        let is_synced = |r: &Replica| r.confirms(open.sent, bug);
        let is_ready = !waits_for_sync || open.replicas.iter().any(is_synced);
        let end = open
            .end()
            .filter(|end| is_ready && *end <= self.acknowledged)?;
        self.check(open.is_synced_to(end), DURABLE);
        Some(())
    }

    fn fence(&mut self, answering: u32, bug: Option<Bug>) -> Vec<Answer> {
        let mut answers = Vec::new();
        for (segment, open) in (0..).zip(&mut self.open) {
            for (broker, replica) in open.brokers().into_iter().zip(&mut open.replicas) {
                if answering & 1 << broker == 0 {
                    continue;
                }
                let reply = replica.answer(open.base, bug).map(|extent| Response {
                    extent: Some(extent),
                    ..Response::default()
                });
                let broker = BrokerId(broker);
                answers.push(Answer {
                    segment,
                    broker,
                    reply,
                });
            }
        }
        answers
    }

    fn chain(&self) -> Partition {
        Partition {
            epoch: 1,
            elected: false,
            leader: BrokerId(0),
            log_start: 0,
            sealed: [].into(),
            active: ActiveSegment {
                segment: self.open[0].describe(0),
                base: self.open[0].base.unwrap(),
            },
            prepared: self.open.get(1).map(|open| open.describe(1)),
            attempt: 0,
        }
    }

    /// The acknowledged offsets of the open segments that may not be lost.
    fn protected(&self) -> Vec<u64> {
        let of = |open: &Open| {
            let kept = |r: &Replica| {
                if r.has_lost_power {
                    r.synced
                } else {
                    open.sent
                }
            };
            let count = open.replicas.iter().map(kept).max().unwrap();
            open.base.map_or(0..0, |base| base..base + count)
        };
        let all = self.open.iter().flat_map(of);
        all.filter(|offset| *offset < self.acknowledged).collect()
    }

    fn elect(&mut self, answering: u32, bug: Option<Bug>) -> Option<()> {
        let (chain, protected) = (self.chain(), self.protected());
        let (answers, mut ballot) = (self.fence(answering, bug), Ballot::default());
        for answer in &answers {
            if let Ok(response) = answer.reply.clone() {
                ballot.record(&chain, answer.segment, answer.broker, response);
            }
        }
        let (ends, kept, next) = if let Ok(decision) = ballot.decide(&chain) {
            let kept = std::iter::once(0..decision.tail.end).collect();
            (decision.ends, kept, decision.tail.end)
        } else if answering == 0b111 && silent_brokers(&answers).is_empty() {
            self.check(is_loss_accepted(&chain, &answers), RETURNS);
            self.has_gap = true;
            let plan = Plan::new(&chain, 0, &answers);
            let kept: Vec<_> = plan.remains.iter().map(|(_, held)| held.clone()).collect();
            (plan.decision().ends, kept, plan.next)
        } else {
            return None;
        };
        let is_kept = |offset| kept.iter().any(|range| range.contains(offset));
        self.check(protected.iter().all(is_kept), KEPT);
        self.check(next >= self.acknowledged, ONCE);
        let successor = ends.successor.map(|kept| (1, kept.end));
        for (index, end) in successor.into_iter().chain([(0, ends.active_end)]) {
            self.check(self.open[index].is_synced_to(end), DURABLE);
        }
        self.open.clear();
        self.has_ended = true;
        Some(())
    }

    fn crash(&mut self, broker: u32, loses_power: bool) {
        self.is_leading &= broker != 0;
        for open in &mut self.open {
            let all = open.brokers().into_iter().zip(&mut open.replicas);
            for (_, replica) in all.filter(|(id, _)| *id == broker) {
                (replica.has_restarted, replica.has_failed) = (true, false);
                if loses_power {
                    (replica.written, replica.has_lost_power) = (replica.synced, true);
                    let end = open.base.unwrap_or(0) + replica.synced;
                    replica.high_watermark = replica.high_watermark.min(end.saturating_sub(1));
                }
            }
        }
    }
}

impl Model for Bounds {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            open: vec![Open::new(1, Some(0))],
            segments: 1,
            acknowledged: 0,
            is_leading: true,
            has_ended: false,
            has_gap: false,
            broken: None,
        }]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        if world.has_ended {
            return;
        }
        for (index, side) in (0..world.open.len()).flat_map(|index| [(index, 0), (index, 1)]) {
            let kinds = [
                Step::Write,
                Step::WriteBack,
                Step::FailWriteBack,
                Step::Rewrite,
            ];
            steps.extend(kinds.map(|kind| kind(index, side)));
        }
        for (broker, loses_power) in (0..3).flat_map(|id| [(id, false), (id, true)]) {
            steps.push(Step::Crash {
                broker,
                loses_power,
            });
        }
        steps.extend((1..8).map(Step::Elect));
        match world.open.get(1) {
            _ if !world.is_leading => return,
            Some(Open { base: None, .. }) => steps.push(Step::Switch),
            Some(_) => steps.push(Step::Seal),
            None if world.segments < self.segments => {
                steps.extend([Step::Prepare(1), Step::Prepare(2), Step::HandOver(2)]);
            }
            None => {}
        }
        steps.push(Step::Append);
    }

    fn next_state(&self, before: &World, step: Step) -> Option<World> {
        let mut world = before.clone();
        match step {
            Step::Append => {
                let open = world.writing();
                open.end().filter(|end| *end < self.offsets)?;
                open.sent += 1;
            }
            Step::Write(index, side) => {
                let open = &mut world.open[index];
                let (end, replica) = (open.base?, &mut open.replicas[side]);
                (!replica.has_restarted && replica.written < open.sent).then_some(())?;
                replica.high_watermark = before.acknowledged.min(end + replica.written);
                replica.written += 1;
                world.commit();
            }
            Step::WriteBack(index, side) => {
                let replica = &mut world.open[index].replicas[side];
                (!replica.has_failed).then_some(())?;
                replica.synced = replica.written.min(replica.synced + 1);
            }
            Step::FailWriteBack(index, side) => {
                let replica = &mut world.open[index].replicas[side];
                replica.has_failed = !replica.has_restarted && replica.synced < replica.written;
            }
            Step::Rewrite(index, side) => {
                let replica = &mut world.open[index].replicas[side];
                std::mem::take(&mut replica.has_failed).then_some(())?;
                replica.synced = replica.written;
            }
            Step::Prepare(follower) => {
                world.open.push(Open::new(follower, None));
                world.segments += 1;
            }
            Step::Switch => world.open[1].base = world.open[0].end(),
            Step::Seal => world.seal(self.bug != Some(Bug::SealsUnsynced), self.bug)?,
            Step::HandOver(follower) => {
                world.seal(self.bug != Some(Bug::HandsOverUnsynced), self.bug)?;
                world.open.push(Open::new(follower, before.open[0].end()));
                world.segments += 1;
            }
            Step::Crash {
                broker,
                loses_power,
            } => world.crash(broker, loses_power),
            Step::Elect(answering) => world.elect(answering, self.bug)?,
        }
        (world != *before).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(DURABLE, |_, w: &World| w.broken != Some(DURABLE)),
            Property::always(KEPT, |_, w: &World| w.broken != Some(KEPT)),
            Property::always(ONCE, |_, w: &World| w.broken != Some(ONCE)),
            Property::always(RETURNS, |_, w: &World| w.broken != Some(RETURNS)),
            Property::sometimes("a gap follows every record", |bounds: &Self, w: &World| {
                w.has_gap && w.acknowledged == bounds.offsets
            }),
        ]
    }
}

#[test]
fn cached_writes_keep_their_guarantee_in_every_world() {
    let bounds = Bounds {
        offsets: sq_sim::test_scale(2, 3),
        segments: sq_sim::test_scale(2, 3),
        bug: None,
    };
    bounds.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_missing_sync_and_a_trusted_mark_are_noticed() {
    for (bug, segments, property) in [
        (Bug::SealsUnsynced, 2, DURABLE),
        (Bug::HandsOverUnsynced, 2, DURABLE),
        (Bug::FenceDoesNotSync, 1, DURABLE),
        (Bug::TrustsMarkedReplica, 1, ONCE),
        (Bug::RepeatsFailedSync, 2, DURABLE),
        (Bug::FailedReplicaAnswers, 1, DURABLE),
    ] {
        let bounds = Bounds {
            offsets: 3 - segments as u64,
            segments,
            bug: Some(bug),
        };
        let found = bounds.checker().spawn_bfs().join().discovery(property);
        assert!(found.is_some(), "{bug:?}");
    }
}
