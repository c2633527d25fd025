//! Topic lifecycle and broker registration.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use sq_storage::TopicName;

use super::{ActiveSegment, MetaState, Partition, SealedSegment, Segment};
use crate::ids::{BrokerId, MAX_BROKER_ID, PartitionId, SegmentId, TopicId};
use crate::state::command::{NewPartition, NewSegment, NewTopic};
use crate::state::outcome::{Outcome, Rejection};

/// The most partitions of one topic.
pub const MAX_PARTITIONS_PER_TOPIC: usize = 10_000;

/// The longest host or rack of a broker, and the longest name of a setting, in bytes.
pub(super) const MAX_ADDRESS_LEN: usize = 255;

/// The longest value of a setting, in bytes.
const MAX_SETTING_LEN: usize = 1 << 16;

/// A topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// Its durable id.
    pub id: TopicId,
    /// Its unique name.
    pub name: TopicName,
    /// Config overrides.
    pub configs: BTreeMap<String, String>,
    /// Its partitions, from 0 on.
    pub partitions: Vec<Arc<Partition>>,
}

/// A topic that was deleted and whose name is not free yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deleted {
    /// Its name.
    pub name: TopicName,
    /// The brokers that may still hold its files. Never empty.
    pub holders: BTreeSet<BrokerId>,
}

/// A broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broker {
    /// The broker id.
    pub id: BrokerId,
    /// A random value, new for each process start.
    pub incarnation: u64,
    /// The advertised host.
    pub host: String,
    /// The advertised port.
    pub port: u16,
    /// Its failure domain.
    pub rack: Option<String>,
}

impl MetaState {
    pub(super) fn register_broker(&mut self, broker: &Broker) -> Result<Outcome, Rejection> {
        if broker.id.0 > MAX_BROKER_ID {
            return Err(Rejection::BrokerId(broker.id.0));
        }
        let fits = |text: &str| (1..=MAX_ADDRESS_LEN).contains(&text.len());
        if !fits(&broker.host) {
            return Err(Rejection::BrokerAddress("host"));
        }
        if !broker.rack.as_deref().is_none_or(fits) {
            return Err(Rejection::BrokerAddress("rack"));
        }
        if self.brokers.get(&broker.id).is_none_or(|b| **b != *broker) {
            self.brokers.insert(broker.id, Arc::new(broker.clone()));
            self.revise_all();
        }
        Ok(Outcome::BrokerRegistered)
    }

    pub(super) fn create_topic(&mut self, new: &NewTopic) -> Result<Outcome, Rejection> {
        if let Some(present) = self.topic_named(&new.name) {
            return if present.id == new.id {
                Ok(Outcome::TopicCreated { repeated: true })
            } else {
                Err(Rejection::TopicExists {
                    name: new.name.clone(),
                    id: present.id,
                })
            };
        }
        if self.deleted.values().any(|d| d.name == new.name) {
            return Err(Rejection::BeingDeleted(new.name.clone()));
        }
        if self.topics.contains_key(&new.id) || self.deleted.contains_key(&new.id) {
            return Err(Rejection::TopicIdTaken(new.id));
        }
        if !(1..=MAX_PARTITIONS_PER_TOPIC).contains(&new.partitions.len()) {
            return Err(Rejection::Partitions(new.partitions.len()));
        }
        check_configs(&new.configs)?;
        let mut partitions = Vec::with_capacity(new.partitions.len());
        for partition in &new.partitions {
            partitions.push(Arc::new(self.new_partition(partition)?));
        }
        for partition in &partitions {
            self.loads.add(partition);
        }
        self.names.insert(new.name.clone(), new.id);
        let topic = Topic {
            id: new.id,
            name: new.name.clone(),
            configs: new.configs.clone(),
            partitions,
        };
        self.topics.insert(new.id, Arc::new(topic));
        self.revise_topic(new.id, new.partitions.len());
        Ok(Outcome::TopicCreated { repeated: false })
    }

    pub(super) fn add_partitions(
        &mut self,
        id: TopicId,
        first_index: u32,
        new: &[NewPartition],
    ) -> Result<(), Rejection> {
        let existing = &self
            .topic(id)
            .ok_or(Rejection::UnknownTopic(id))?
            .partitions;
        let first = first_index as usize;
        let total = first.saturating_add(new.len());
        // Segment ids are unique, so finding one identifies a retry.
        let mut pairs = existing
            .get(first..total)
            .unwrap_or_default()
            .iter()
            .zip(new);
        if pairs.any(|(partition, new)| partition.find(new.active.id).is_some()) {
            return Ok(());
        }
        if first != existing.len() {
            return Err(Rejection::PartitionCount {
                expected: first_index,
                current: u32::try_from(existing.len()).unwrap_or(u32::MAX),
            });
        }
        if total > MAX_PARTITIONS_PER_TOPIC {
            return Err(Rejection::Partitions(total));
        }
        let added = new.iter().map(|new| self.new_partition(new).map(Arc::new));
        let added = added.collect::<Result<Vec<_>, _>>()?;
        for partition in &added {
            self.loads.add(partition);
        }
        if !added.is_empty() {
            self.revise_topic(id, total);
        }
        self.topics
            .entry(id)
            .and_modify(|topic| Arc::make_mut(topic).partitions.extend(added));
        Ok(())
    }

    pub(super) fn set_topic_configs(
        &mut self,
        id: TopicId,
        configs: &BTreeMap<String, String>,
    ) -> Result<(), Rejection> {
        let topic = self
            .topics
            .get_mut(&id)
            .ok_or(Rejection::UnknownTopic(id))?;
        check_configs(configs)?;
        if topic.configs != *configs {
            Arc::make_mut(topic).configs.clone_from(configs);
            let partitions = topic.partitions.len();
            self.revise_topic(id, partitions);
        }
        Ok(())
    }

    fn new_partition(&self, new: &NewPartition) -> Result<Partition, Rejection> {
        self.check_placement(&new.active, new.leader)?;
        let epoch = self.features.first_epoch;
        let mut ids = BTreeSet::from([new.active.id]);
        let mut sealed = VecDeque::with_capacity(new.sealed.len());
        let mut predecessor = None;
        let mut at = new.sealed.first().map_or(new.active_base, |s| s.base);
        for before in &new.sealed {
            let (base, end) = (before.base, before.end);
            if base != at || end < base || end <= new.log_start {
                return Err(Rejection::Offsets { base, end });
            }
            self.check_known(&before.segment)?;
            if !ids.insert(before.segment.id) {
                return Err(Rejection::SegmentIdTaken(before.segment.id));
            }
            sealed.push_back(SealedSegment {
                segment: segment(&before.segment, predecessor, epoch),
                base,
                end,
            });
            predecessor = Some(before.segment.id);
            at = end;
        }
        let start = new.sealed.first().map_or(new.active_base, |s| s.base);
        if at != new.active_base || at > i64::MAX.unsigned_abs() {
            return Err(Rejection::Offsets {
                base: new.active_base,
                end: at,
            });
        }
        if new.log_start < start || new.log_start > new.active_base {
            return Err(Rejection::LogStart {
                log_start: new.log_start,
                active_base: new.active_base,
            });
        }
        Ok(Partition {
            epoch,
            elected: true,
            leader: new.leader,
            log_start: new.log_start,
            sealed,
            active: ActiveSegment {
                segment: segment(&new.active, predecessor, epoch),
                base: new.active_base,
            },
            prepared: None,
            attempt: 0,
        })
    }

    pub(super) fn delete_topic(&mut self, id: TopicId) -> Result<Outcome, Rejection> {
        if let Some(deleted) = self.deleted.get(&id) {
            let holders = deleted.holders.clone();
            return Ok(Outcome::TopicDeleted { holders });
        }
        let topic = self.topics.remove(&id).ok_or(Rejection::UnknownTopic(id))?;
        self.names.remove(&topic.name);
        self.retire_epochs(&topic);
        self.forget_assignments(id);
        self.forget_mirrored(&topic);
        self.undo.forget_topic(id);
        self.returns.remove(&id);
        for (chain, partition) in topic.partitions.iter().zip(0..) {
            self.loads.remove(chain);
            let id = PartitionId {
                topic: id,
                partition,
            };
            self.archives.remove(&id);
            self.tiers.remove(&id);
            self.forget_losses(id);
            self.undo.ranges.remove(&id);
        }
        // Any broker may still have files of a segment that has left the chain.
        let deleted = Deleted {
            name: topic.name.clone(),
            holders: self.broker_ids(),
        };
        let holders = deleted.holders.clone();
        self.deleted.insert(id, deleted);
        self.revise_topic(id, topic.partitions.len());
        Ok(Outcome::TopicDeleted { holders })
    }

    pub(super) fn forget_deleted(&mut self, id: TopicId, broker: BrokerId) -> Outcome {
        let mut name_is_free = true;
        if let Some(deleted) = self.deleted.get_mut(&id) {
            self.revision += u64::from(deleted.holders.remove(&broker));
            name_is_free = deleted.holders.is_empty();
        }
        if name_is_free {
            self.deleted.remove(&id);
        }
        Outcome::DeletedForgotten { name_is_free }
    }

    /// Validates the replicas of a segment that `leader` will write.
    pub(super) fn check_placement(
        &self,
        new: &NewSegment,
        leader: BrokerId,
    ) -> Result<(), Rejection> {
        if !new.replicas.contains(leader) {
            return Err(Rejection::LeaderNotReplica {
                leader,
                segment: new.id,
            });
        }
        self.check_known(new)
    }

    fn check_known(&self, new: &NewSegment) -> Result<(), Rejection> {
        new.replicas
            .iter()
            .try_for_each(|broker| self.check_broker(broker))
    }

    pub(super) fn check_broker(&self, broker: BrokerId) -> Result<(), Rejection> {
        if self.brokers.contains_key(&broker) && !self.is_removed(broker) {
            Ok(())
        } else {
            Err(Rejection::UnknownBroker(broker))
        }
    }
}

fn segment(new: &NewSegment, predecessor: Option<SegmentId>, writer_epoch: u32) -> Segment {
    Segment {
        id: new.id,
        replicas: new.replicas.clone(),
        predecessor,
        writer_epoch,
    }
}

pub(super) fn check_configs(configs: &BTreeMap<String, String>) -> Result<(), Rejection> {
    let too_long = |(name, value): &(&String, &String)| {
        name.len() > MAX_ADDRESS_LEN || value.len() > MAX_SETTING_LEN
    };
    match configs.iter().find(too_long) {
        None => Ok(()),
        Some((name, _)) => Err(Rejection::SettingTooLong {
            name: name.chars().take(64).collect(),
        }),
    }
}
