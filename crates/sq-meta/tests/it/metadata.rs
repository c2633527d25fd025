//! Adapts the metadata state machine to the roll model.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use sq_meta::{
    Broker, BrokerId, Ends, Kept, LinkState, MetaState, NewPartition, NewSegment, NewTopic,
    Operation, Partition, PartitionId, ReplicaSet, SegmentId, TopicId,
};
use sq_storage::TopicName;

use crate::model::chain::{NONE, Placed, SLOTS, Stage, UNPLACED, Verdict};

const BROKERS: u8 = 4;

/// The state machine and the model's view of it. Slot numbers serve as segment ids.
#[derive(Clone, Debug)]
pub(crate) struct Meta {
    /// The model's first epoch is 1, and the state machine's is 0.
    pub(crate) epoch: u8,
    pub(crate) elected: bool,
    /// Each segment's state, or its last state if it has left the chain.
    pub(crate) chain: [Placed; SLOTS],
    state: Arc<MetaState>,
}

/// The kind of command applied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum How {
    Seal,
    Abandonment,
    Otherwise,
}

/// States with the same futures are equal. The only hidden state is the revision, which affects nothing.
impl PartialEq for Meta {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Meta {}

impl Hash for Meta {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.key().hash(hasher);
    }
}

fn id() -> PartitionId {
    PartitionId {
        topic: TopicId::from_random(1),
        partition: 0,
    }
}

fn replica_set(mask: u8) -> ReplicaSet {
    let brokers = (0..BROKERS).filter(|broker| mask & (1 << broker) != 0);
    ReplicaSet::new(brokers.map(|b| BrokerId(b.into())).collect::<Vec<_>>()).unwrap()
}

fn mask(replicas: &ReplicaSet) -> u8 {
    replicas
        .iter()
        .fold(0, |mask, broker| mask | (1 << broker.0))
}

fn segment(slot: u8) -> SegmentId {
    SegmentId(slot.into())
}

fn small(number: u64) -> u8 {
    u8::try_from(number).unwrap()
}

fn new_segment(slot: u8, replicas: u8) -> NewSegment {
    NewSegment {
        id: segment(slot),
        replicas: replica_set(replicas),
    }
}

impl Meta {
    pub(crate) fn new(replicas: u8) -> Self {
        let mut state = MetaState::default();
        for broker in 0..BROKERS {
            let broker = Broker {
                id: BrokerId(broker.into()),
                incarnation: 1,
                host: "localhost".into(),
                port: 9092,
                rack: None,
            };
            state.execute(&Operation::RegisterBroker(broker)).unwrap();
        }
        let topic = NewTopic {
            id: id().topic,
            name: TopicName::new("t").unwrap(),
            configs: BTreeMap::new(),
            partitions: vec![NewPartition::empty(BrokerId(0), new_segment(0, replicas))],
        };
        state.execute(&Operation::CreateTopic(topic)).unwrap();
        let mut meta = Self {
            epoch: 1,
            elected: true,
            chain: [UNPLACED; SLOTS],
            state: Arc::new(state),
        };
        meta.look(How::Otherwise);
        meta
    }

    fn key(&self) -> (u8, bool, u32, &[Placed; SLOTS]) {
        (self.epoch, self.elected, self.attempt(), &self.chain)
    }

    fn partition(&self) -> &Partition {
        self.state.partition(id()).unwrap()
    }

    /// Applies a command and returns whether it changed anything.
    fn apply(&mut self, command: &Operation, how: How) -> bool {
        let before = self.state.revision();
        let applied = Arc::make_mut(&mut self.state).execute(command);
        let changed = self.state.revision() != before;
        assert!(
            applied.is_ok() || !changed,
            "a refused command changed something"
        );
        if changed {
            self.state.validate().unwrap();
            self.look(how);
        }
        changed
    }

    /// Updates the model's view.
    fn look(&mut self, how: How) {
        let state = Arc::clone(&self.state);
        let partition = state.partition(id()).unwrap();
        self.epoch = small(partition.epoch.into()) + 1;
        self.elected = partition.elected;
        for (slot, seen) in (0..).zip(&mut self.chain) {
            match partition.find(segment(slot)) {
                Some(link) => see(seen, link.segment, link.state, how == How::Seal),
                None => forget(seen, how),
            }
        }
    }

    #[expect(
        clippy::unnecessary_wraps,
        reason = "the model of it has worlds without one"
    )]
    pub(crate) fn active(&self) -> Option<u8> {
        Some(small(self.partition().active.segment.id.0))
    }

    pub(crate) fn prepared_after(&self, slot: u8) -> Option<u8> {
        let prepared = self.partition().prepared.as_ref()?;
        (prepared.predecessor == Some(segment(slot))).then(|| small(prepared.id.0))
    }

    /// The attempt number that invalidates late requests.
    pub(crate) fn attempt(&self) -> u32 {
        self.partition().attempt
    }

    /// `again` makes a late request carry the current attempt number.
    pub(crate) fn prepare(
        &mut self,
        slot: u8,
        predecessor: u8,
        replicas: u8,
        (epoch, attempt): (u8, u32),
        again: bool,
    ) -> bool {
        let attempt = if again { self.attempt() } else { attempt };
        let command = Operation::PrepareSegment {
            partition: id(),
            epoch: u32::from(epoch) - 1,
            predecessor: segment(predecessor),
            attempt,
            successor: new_segment(slot, replicas),
        };
        self.apply(&command, How::Otherwise)
    }

    /// `again` lets a sealed segment appear to change, as if its guard were missing.
    pub(crate) fn seal(
        &mut self,
        slot: u8,
        end: u8,
        successor: u8,
        epoch: u8,
        again: bool,
    ) -> bool {
        if again && self.at(slot).stage == Stage::Sealed {
            self.chain[usize::from(slot)].end = end;
            return true;
        }
        let command = Operation::SealSegment {
            partition: id(),
            epoch: u32::from(epoch) - 1,
            segment: segment(slot),
            end: end.into(),
            successor: segment(successor),
        };
        self.apply(&command, How::Seal)
    }

    pub(crate) fn abandon(&mut self, slot: u8, epoch: u8) -> bool {
        let command = Operation::AbandonSegment {
            partition: id(),
            epoch: u32::from(epoch) - 1,
            segment: segment(slot),
        };
        self.apply(&command, How::Abandonment)
    }

    pub(crate) fn begin_failover(&mut self) {
        self.apply(
            &Operation::BeginUncheckedFailover { partition: id() },
            How::Otherwise,
        );
    }

    /// `ends` is what the failover keeps and `known` its highest known commit; `fresh` takes the offsets between.
    pub(crate) fn elect(
        &mut self,
        epoch: u8,
        ends: Verdict,
        known: u8,
        fresh: u8,
        (leader, replicas): (u8, u8),
    ) -> bool {
        let bound = ends.successor_base.filter(|base| known > *base);
        let kept = bound.map(|base| Kept {
            base: base.into(),
            end: known.into(),
        });
        let command = Operation::ElectLeader {
            partition: id(),
            epoch: u32::from(epoch) - 1,
            leader: BrokerId(leader.into()),
            ends: Ends {
                active_end: bound.unwrap_or(known).into(),
                successor: kept,
            },
            segment: new_segment(fresh, replicas),
        };
        self.apply(&command, How::Otherwise)
    }
}

/// The model may have dropped a sealed segment's placement, which no longer matters.
fn see(seen: &mut Placed, segment: &sq_meta::Segment, state: LinkState, by_seal: bool) {
    let predecessor = segment.predecessor.map_or(NONE, |id| small(id.0));
    let replicas = mask(&segment.replicas);
    *seen = match state {
        LinkState::Sealed { base, end } if seen.stage == Stage::Sealed => Placed {
            base: small(base),
            end: small(end),
            ..*seen
        },
        LinkState::Sealed { base, end } => Placed {
            stage: Stage::Sealed,
            base: small(base),
            end: small(end),
            by_seal,
            ..*seen
        },
        LinkState::Active { base } => Placed {
            stage: Stage::Active,
            replicas,
            base: small(base),
            predecessor: match seen.stage {
                Stage::Prepared | Stage::Active => seen.predecessor,
                _ => NONE,
            },
            ..UNPLACED
        },
        LinkState::Prepared => Placed {
            stage: Stage::Prepared,
            replicas,
            predecessor,
            ..UNPLACED
        },
    };
}

/// Marks a segment that left the chain: an abandoned successor, or one that a failover found empty or unbound.
fn forget(seen: &mut Placed, how: How) {
    let (stage, end) = match (seen.stage, how) {
        (Stage::Prepared, How::Abandonment) => (Stage::Abandoned, seen.end),
        (Stage::Prepared, _) => (Stage::Dropped, seen.end),
        (Stage::Active, _) => (Stage::Dropped, seen.base),
        (stage, _) => (stage, seen.end),
    };
    (seen.stage, seen.end) = (stage, end);
}
