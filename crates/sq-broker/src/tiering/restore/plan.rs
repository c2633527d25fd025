//! Derives from a manifest's metadata what a restore creates.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use sq_config::REPLICATION_FACTOR;
use sq_meta::{Cause, Hold, MetaState, Partition, PartitionId, Tier, Topic, TopicId, UndoChange};
use sq_partition::metadata::MAX_FACTOR_KEY;
use sq_protocol::admin::restore::PartitionOffsets;

use crate::topics::{GROUPS_KIND, INTERNAL_KEY};

/// The offsets that a partition has after a restore.
pub(crate) fn offsets(state: &MetaState, id: PartitionId, chain: &Partition) -> Range<u64> {
    if let Some(tier) = state.tier(id).filter(|tier| !tier.objects.is_empty()) {
        return state.hidden_end(id).clamp(tier.start, tier.end())..tier.end();
    }
    let end = state
        .archived_end(id)
        .max(chain.active.base)
        .max(chain.log_start);
    end..end
}

/// A topic as it is restored.
pub(super) struct Planned {
    pub(super) source: Arc<Topic>,
    /// The id of the restored topic.
    pub(super) id: TopicId,
    /// For each partition, the source's objects until they are copied, and then the copies.
    pub(super) tiers: Vec<Tier>,
}

impl Planned {
    pub(super) fn new(state: &MetaState, source: &Arc<Topic>) -> Self {
        let tiers = (0..).zip(&source.partitions).map(|(partition, chain)| {
            let id = PartitionId {
                topic: source.id,
                partition,
            };
            let mut tier = state.tier(id).map_or_default(|tier| Tier::clone(tier));
            // The group offsets are written to a new log.
            if is_internal(source) {
                tier.start = 0;
            } else if tier.objects.is_empty() {
                tier.start = offsets(state, id, chain).start;
            } else if let Some(hidden) = state.undo().ranges.get(&id) {
                tier.trim(hidden.released.min(tier.end()));
            }
            tier
        });
        Self {
            source: Arc::clone(source),
            id: source.id,
            tiers: tiers.collect(),
        }
    }

    /// Like [`new`](Self::new), without the records that the undo window holds.
    pub(super) fn visible(state: &MetaState, source: &Arc<Topic>) -> Self {
        let mut planned = Self::new(state, source);
        for (tier, partition) in planned.tiers.iter_mut().zip(0..) {
            let topic = source.id;
            tier.trim(
                state
                    .hidden_end(PartitionId { topic, partition })
                    .min(tier.end()),
            );
        }
        planned
    }

    /// What keeps the held records, or the held topic, hidden after the restore of a cluster. Their
    /// windows start again. A trim after the cut spares the records from `needed` on.
    pub(super) fn holds(
        &self,
        state: &MetaState,
        needed: &BTreeMap<PartitionId, u64>,
    ) -> Vec<UndoChange> {
        let mut changes = Vec::new();
        for (id, tier) in self.partitions() {
            let Some(hidden) = state.undo().ranges.get(&id) else {
                continue;
            };
            let released = hidden.released.clamp(tier.start, tier.end());
            let earlier = hidden
                .holds
                .iter()
                .rfind(|hold| !is_trim_after_cut(state, hold));
            let end = needed.get(&id).map_or(u64::MAX, |needed| {
                earlier.map_or(0, |hold| hold.end).max(*needed)
            });
            let holds = hidden.within(&(released..tier.end().min(end))).into_iter();
            changes.extend(holds.map(|hold| UndoChange::Hide(id, released, hold)));
        }
        changes.extend(
            state
                .undo()
                .topics
                .get(&self.id)
                .map(|held| UndoChange::HoldTopic {
                    topic: self.id,
                    name: held.name.clone(),
                    time_ms: held.time_ms,
                }),
        );
        changes
    }

    /// The clients' topics, held ones too, and the group offsets. Transactions are not restored.
    pub(super) fn all(state: &MetaState) -> Vec<Self> {
        let is_restored = |topic: &&Arc<Topic>| {
            let kind = topic.configs.get(INTERNAL_KEY);
            kind.is_none_or(|kind| kind == GROUPS_KIND)
        };
        let topics = state.topics().filter(is_restored);
        topics.map(|topic| Self::new(state, topic)).collect()
    }

    /// Each partition of the restored topic, with its tier.
    pub(super) fn partitions(&self) -> impl Iterator<Item = (PartitionId, &Tier)> {
        let topic = self.id;
        let ids = (0..).map(move |partition| PartitionId { topic, partition });
        ids.zip(&self.tiers)
    }

    pub(super) fn objects(&self) -> usize {
        self.tiers.iter().map(|tier| tier.objects.len()).sum()
    }

    pub(super) fn describe(&self, name: &str) -> Vec<PartitionOffsets> {
        let describe = |(id, tier): (PartitionId, &Tier)| PartitionOffsets {
            topic: name.to_owned(),
            partition: id.partition,
            start_offset: tier.start,
            end_offset: tier.end(),
            bytes: bytes(tier),
        };
        self.partitions().map(describe).collect()
    }

    /// The stored settings. There may be fewer brokers now, so the topic follows the cluster up to its factor.
    pub(super) fn configs(&self) -> BTreeMap<String, String> {
        let mut configs = self.source.configs.clone();
        if let Some(factor) = configs.remove(REPLICATION_FACTOR) {
            configs.entry(MAX_FACTOR_KEY.to_owned()).or_insert(factor);
        }
        configs
    }
}

pub(super) fn is_trim_after_cut(state: &MetaState, hold: &Hold) -> bool {
    let cut = state.cuts().complete.as_ref();
    hold.cause == Cause::Request && cut.is_some_and(|cut| hold.time_ms >= cut.time_ms)
}

pub(super) fn is_internal(topic: &Topic) -> bool {
    topic.configs.contains_key(INTERNAL_KEY)
}

pub(super) fn bytes(tier: &Tier) -> u64 {
    tier.objects.iter().map(|object| object.bytes).sum()
}
