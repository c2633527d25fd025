//! Test clients that track their topic's expected state.

use std::collections::{BTreeMap, BTreeSet};

use sq_storage::TopicName;

use super::runtime::Draws;
use crate::ids::{BrokerId, PartitionId, ReplicaSet, SegmentId, TopicId};
use crate::state::command::{Ends, Kept, NewPartition, NewSegment, NewTopic};
use crate::state::operation::Operation;
use crate::state::outcome::{Outcome, Rejection};
use crate::state::{Broker, MetaState, Partition};

/// A violated guarantee.
pub(super) type Violation = String;

pub(super) fn broker(id: u32) -> Broker {
    Broker {
        id: BrokerId(id),
        incarnation: 1,
        host: "here".to_owned(),
        port: 9092,
        rack: None,
    }
}

/// The only writer of a one-partition topic, with one command in flight.
#[derive(Debug)]
pub(super) struct Client {
    draws: Draws,
    topic: TopicId,
    name: TopicName,
    /// The state that the acknowledged commands alone produce.
    model: MetaState,
    /// The command in flight.
    pending: Option<Operation>,
    segments: u64,
    /// Counts of in-doubt commands found applied and not applied.
    pub(super) found: [u32; 2],
}

impl Client {
    pub(super) fn new(number: u8, seed: u64) -> Self {
        let mut model = MetaState::default();
        model
            .execute(&Operation::RegisterBroker(broker(0)))
            .unwrap();
        Self {
            draws: Draws::new(seed ^ (u64::from(number) << 56)),
            topic: TopicId::from_random(u128::from(number)),
            name: TopicName::new(&format!("t{number}")).unwrap(),
            model,
            pending: None,
            segments: 0,
            found: [0, 0],
        }
    }

    /// Draws the next command and marks it pending.
    pub(super) fn propose(&mut self) -> Operation {
        let command = self.draw();
        self.pending = Some(command.clone());
        command
    }

    /// Forgets a command known not to have been proposed.
    pub(super) fn withdraw(&mut self) {
        self.pending = None;
    }

    /// Checks the command's result against the model.
    pub(super) fn hear(&mut self, outcome: &Result<Outcome, Rejection>) -> Result<(), Violation> {
        let command = self.pending.take().unwrap();
        let expected = self.model.execute(&command);
        if *outcome == expected {
            return Ok(());
        }
        Err(format!("{command:?} gave {outcome:?}, not {expected:?}"))
    }

    /// Checks a state in which the pending command is either applied or never will be.
    pub(super) fn look(&mut self, state: &MetaState) -> Result<(), Violation> {
        let pending = self.pending.take();
        if self.is_as(state, &self.model) {
            self.found[1] += u32::from(pending.is_some());
            return Ok(());
        }
        let mut after = self.model.clone();
        if let Some(command) = &pending {
            let _ = after.execute(command);
            if self.is_as(state, &after) {
                self.model = after;
                self.found[0] += 1;
                return Ok(());
            }
        }
        Err(format!(
            "of topic {} there is {:?}; answered was {:?}, under way {pending:?}",
            self.name,
            state.topic(self.topic),
            self.model.topic(self.topic),
        ))
    }

    fn is_as(&self, state: &MetaState, model: &MetaState) -> bool {
        let deleted = |state: &MetaState| state.deleted.get(&self.topic).cloned();
        state.topic(self.topic) == model.topic(self.topic) && deleted(state) == deleted(model)
    }

    fn segment(&mut self) -> NewSegment {
        self.segments += 1;
        NewSegment {
            id: SegmentId(self.segments),
            replicas: ReplicaSet::new(vec![BrokerId(0)]).unwrap(),
        }
    }

    fn draw(&mut self) -> Operation {
        let (topic, partition) = (self.topic, 0);
        let id = PartitionId { topic, partition };
        if self.model.deleted.contains_key(&topic) {
            let broker = BrokerId(0);
            return Operation::ForgetDeleted { topic, broker };
        }
        let Some(partition) = self.model.partition(id).map(|p| (**p).clone()) else {
            return Operation::CreateTopic(NewTopic {
                id: topic,
                name: self.name.clone(),
                configs: BTreeMap::new(),
                partitions: vec![NewPartition::empty(BrokerId(0), self.segment())],
            });
        };
        if self.draws.one_in(100) {
            return Operation::DeleteTopic { topic };
        }
        self.draw_for(id, &partition)
    }

    fn draw_for(&mut self, id: PartitionId, p: &Partition) -> Operation {
        let (partition, epoch) = (id, p.epoch);
        let end = p.active.base + self.draws.below(8);
        if !p.elected {
            let successor = p.prepared.is_some().then_some(Kept { base: end, end });
            return Operation::ElectLeader {
                partition,
                epoch,
                leader: BrokerId(0),
                ends: Ends {
                    active_end: end,
                    successor,
                },
                segment: self.segment(),
            };
        }
        match (self.draws.below(16), &p.prepared) {
            (0, _) => Operation::BeginUncheckedFailover { partition },
            (1..=3, _) => Operation::AdvanceLogStart {
                partition,
                epoch,
                log_start: p.active.base,
            },
            (4, Some(prepared)) => Operation::AbandonSegment {
                partition,
                epoch,
                segment: prepared.id,
            },
            (_, Some(prepared)) => Operation::SealSegment {
                partition,
                epoch,
                segment: p.active.segment.id,
                end,
                successor: prepared.id,
            },
            (_, None) => Operation::PrepareSegment {
                partition,
                epoch,
                predecessor: p.active.segment.id,
                attempt: p.attempt,
                successor: self.segment(),
            },
        }
    }
}

/// The allocated producer ids.
#[derive(Debug, Default)]
pub(super) struct Ids(BTreeSet<i64>);

impl Ids {
    /// One past the highest allocated id.
    pub(super) fn end(&self) -> i64 {
        self.0.last().map_or(0, |last| last + 1)
    }

    /// Records an allocation that was requested when all ids below `floor` were taken.
    pub(super) fn take(&mut self, floor: i64, outcome: &Outcome) -> Result<(), Violation> {
        let Outcome::ProducerIds(ids) = outcome else {
            return Err(format!("{outcome:?} for producer ids"));
        };
        if ids.start >= floor && ids.clone().all(|id| self.0.insert(id)) {
            return Ok(());
        }
        Err(format!("producer ids {ids:?} were given before"))
    }

    pub(super) fn look(&self, state: &MetaState) -> Result<(), Violation> {
        if state.next_producer_id() >= self.end() {
            return Ok(());
        }
        let next = state.next_producer_id();
        Err(format!(
            "{next} is the next producer id, below {}",
            self.end()
        ))
    }
}
