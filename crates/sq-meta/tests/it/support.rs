//! Small clusters.

use std::collections::BTreeMap;

use sq_meta::{
    Broker, BrokerId, Ends, Kept, MetaState, NewPartition, NewSegment, NewTopic, Operation,
    Outcome, Partition, PartitionId, Rejection, ReplicaSet, SegmentId, TopicId,
};
use sq_storage::TopicName;

pub(crate) fn broker(id: u32) -> Broker {
    Broker {
        id: BrokerId(id),
        incarnation: u64::from(id) + 100,
        host: format!("broker-{id}"),
        port: 9092,
        rack: None,
    }
}

pub(crate) fn replicas(ids: &[u32]) -> ReplicaSet {
    ReplicaSet::new(ids.iter().copied().map(BrokerId).collect::<Vec<_>>()).unwrap()
}

pub(crate) fn segment(id: u64, on: &[u32]) -> NewSegment {
    NewSegment {
        id: SegmentId(id),
        replicas: replicas(on),
    }
}

pub(crate) fn topic_id(n: u128) -> TopicId {
    TopicId::from_random(n)
}

pub(crate) fn new_topic(n: u128, name: &str, partitions: Vec<NewPartition>) -> NewTopic {
    NewTopic {
        id: topic_id(n),
        name: TopicName::new(name).unwrap(),
        configs: BTreeMap::from([("segment.bytes".to_owned(), "1048576".to_owned())]),
        partitions,
    }
}

/// Every topic and partition that differs must be in the feed, unless that gives up.
pub(crate) fn check_feed(before: &MetaState, after: &MetaState) {
    let Some(changes) = after.changes_since(before.revision()) else {
        return;
    };
    let whole: Vec<_> = changes.tails().filter(|(_, from)| *from == 0).collect();
    for (id, from) in changes.tails().filter(|(id, _)| !whole.contains(&(*id, 0))) {
        let [old, new] = [before, after].map(|state| state.partition(id).unwrap());
        let [old_head, new_head] = [old, new].map(|p| p.sealed.iter().filter(|s| s.base < from));
        assert!(old_head.eq(new_head) && before.archive(id) == after.archive(id));
        let kept = new.chain().take(old.chain().count());
        assert!(
            old.chain()
                .map(|link| link.segment)
                .eq(kept.map(|link| link.segment))
        );
    }
    for topic in before.topics().chain(after.topics()) {
        let [old, new] = [before, after].map(|state| {
            let topic = state.topic(topic.id);
            topic.map(|topic| (&topic.configs, topic.partitions.len()))
        });
        assert!(old == new || changes.topics().contains(&topic.id));
        for (partition, _) in (0..).zip(&topic.partitions) {
            let topic = topic.id;
            let id = PartitionId { topic, partition };
            let [old, new] = [before, after].map(|state| (state.partition(id), state.archive(id)));
            assert!(old == new || changes.partitions().any(|changed| changed == id));
        }
    }
}

/// A cluster with one partition, whose invariants are checked at every step.
pub(crate) struct Cluster {
    pub(crate) meta: MetaState,
    pub(crate) partition: PartitionId,
}

impl Cluster {
    /// Brokers 0 to 3; topic 1, led by broker 0, with segment 1 on brokers 0 and 1.
    pub(crate) fn new() -> Self {
        let mut cluster = Self::without_topic();
        let partitions = vec![NewPartition::empty(BrokerId(0), segment(1, &[0, 1]))];
        cluster.must(&Operation::CreateTopic(new_topic(1, "orders", partitions)));
        cluster
    }

    pub(crate) fn without_topic() -> Self {
        let mut cluster = Self {
            meta: MetaState::default(),
            partition: PartitionId {
                topic: topic_id(1),
                partition: 0,
            },
        };
        for id in 0..4 {
            cluster.must(&Operation::RegisterBroker(broker(id)));
        }
        cluster
    }

    pub(crate) fn apply(&mut self, command: &Operation) -> Result<Outcome, Rejection> {
        let before = self.meta.clone();
        let outcome = self.meta.execute(command);
        self.meta.validate().unwrap();
        check_feed(&before, &self.meta);
        if outcome.is_err() {
            assert_eq!(self.meta, before, "{command:?} was refused");
        }
        outcome
    }

    pub(crate) fn must(&mut self, command: &Operation) -> Outcome {
        self.apply(command)
            .unwrap_or_else(|e| panic!("{command:?}: {e}"))
    }

    pub(crate) fn state(&self) -> &Partition {
        self.meta.partition(self.partition).unwrap()
    }

    /// Prepares for the active segment, in the current epoch.
    pub(crate) fn prepare(&self, id: u64, on: &[u32]) -> Operation {
        Operation::PrepareSegment {
            partition: self.partition,
            epoch: self.state().epoch,
            predecessor: self.state().active.segment.id,
            attempt: self.state().attempt,
            successor: segment(id, on),
        }
    }

    /// Seals the active segment in favour of `successor`.
    pub(crate) fn seal(&self, end: u64, successor: u64) -> Operation {
        Operation::SealSegment {
            partition: self.partition,
            epoch: self.state().epoch,
            segment: self.state().active.segment.id,
            end,
            successor: SegmentId(successor),
        }
    }

    pub(crate) fn abandon(&self, id: u64) -> Operation {
        Operation::AbandonSegment {
            partition: self.partition,
            epoch: self.state().epoch,
            segment: SegmentId(id),
        }
    }

    pub(crate) fn begin(&self) -> Operation {
        Operation::BeginUncheckedFailover {
            partition: self.partition,
        }
    }

    pub(crate) fn elect(&self, leader: u32, ends: Ends, id: u64, on: &[u32]) -> Operation {
        Operation::ElectLeader {
            partition: self.partition,
            epoch: self.state().epoch,
            leader: BrokerId(leader),
            ends,
            segment: segment(id, on),
        }
    }

    pub(crate) fn advance(&self, log_start: u64) -> Operation {
        Operation::AdvanceLogStart {
            partition: self.partition,
            epoch: self.state().epoch,
            log_start,
        }
    }

    /// The chain's ids and offsets, the active segment's end given as `None`.
    pub(crate) fn chain(&self) -> Vec<(u64, u64, Option<u64>)> {
        let partition = self.state();
        let sealed = partition.sealed.iter();
        let sealed = sealed.map(|s| (s.segment.id.0, s.base, Some(s.end)));
        let active = (partition.active.segment.id.0, partition.active.base, None);
        sealed.chain([active]).collect()
    }
}

pub(crate) fn ends(active_end: u64) -> Ends {
    Ends {
        active_end,
        successor: None,
    }
}

pub(crate) fn ends_with(active_end: u64, end: u64) -> Ends {
    Ends {
        active_end,
        successor: Some(Kept {
            base: active_end,
            end,
        }),
    }
}

/// Runs a test on one thread with paused time.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap()
        .block_on(future)
}
