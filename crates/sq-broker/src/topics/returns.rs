//! Stores the return of a deleted topic in the metadata, and keeps its clients from mistaking it for another.
//!
//! - **Leaders** validate no position from the topic's absence, and let producers go on with any sequence number.
//! - **Group coordinators** remove the members that read the topic, and refuse commits of such positions.
//! - A **connection** that writes by id to a topic that has lost its name is closed.
//!
//! Rules:
//! - Everything that clients notice of a return follows from [`Returns`]. A broker may start or lead only later.
//!   Checked by `producers_go_on_after_a_return_and_no_retry_is_stored_twice`.

use std::sync::Arc;

use sq_meta::{Feature, Operation, Returns, UndoChange};
use sq_partition::metadata::TopicId;
use sq_storage::TopicName;

use super::{Topic, Topics};

/// Kafka's default `metadata.max.age.ms`.
const METADATA_MAX_AGE_MS: u64 = 300_000;

const NO_EPOCH: i32 = -1;

pub(crate) fn log_inherited(topic: &Topic) {
    let (name, partitions) = (&topic.record.name, topic.record.partitions);
    tracing::warn!(%name, partitions,
        "a deleted topic was created again automatically, with its partition count; `sq topic undo {name} --swap` can bring it back");
}

impl Topic {
    /// Whether a position with this leader epoch is from another topic of its name.
    pub(crate) fn was_absent_in(&self, epoch: i32) -> bool {
        let returns = self.returns.as_ref();
        returns.is_some_and(|returns| returns.was_absent_in(epoch))
    }

    /// The leader epoch of one of its offsets, as clients see it. Markers are also written during an absence.
    pub(crate) fn client_epoch(&self, epoch: i32) -> i32 {
        if self.was_absent_in(epoch) {
            NO_EPOCH
        } else {
            epoch
        }
    }

    /// Whether [`client_epoch`](Self::client_epoch) may change an epoch.
    pub(crate) fn has_returned(&self) -> bool {
        self.returns.is_some()
    }

    /// The number of its last return, which rises across all topics; 0 for none.
    pub(crate) fn last_return(&self) -> u64 {
        self.returns.as_ref().map_or(0, |returns| returns.revision)
    }

    /// Whether it has got another name by a return after number `seen`.
    pub(crate) fn is_renamed_after(&self, seen: u64) -> bool {
        self.renamed_ms().is_some() && self.last_return() > seen
    }

    fn renamed_ms(&self) -> Option<u64> {
        self.returns.as_ref()?.renamed_ms
    }
}

impl Topics {
    /// Whether clients may still know the topic by a name that another topic has now.
    pub(crate) fn was_just_renamed(&self, id: TopicId) -> bool {
        let renamed_ms = self.current().by_id(id).and_then(|t| t.renamed_ms());
        renamed_ms.is_some_and(|at_ms| {
            self.expiry_clock().latest_ms().saturating_sub(at_ms) < METADATA_MAX_AGE_MS
        })
    }

    pub(super) fn returns_of(&self, id: TopicId) -> Option<Arc<Returns>> {
        self.meta.applied().returns(id).cloned()
    }

    /// The held topics that had this name, in the order of their deletions.
    fn held_as(&self, name: &TopicName) -> Vec<TopicId> {
        let state = self.meta.applied();
        let all = state.undo().topics.iter();
        let mut held: Vec<_> = all.filter(|(_, held)| held.name == *name).collect();
        held.sort_by_key(|(_, held)| held.revision);
        held.into_iter().map(|(id, _)| *id).collect()
    }

    /// The partition count for a topic that is created automatically, and whether it is that of a held topic of its
    /// name. Running applications rely on it to send each key to the same partition.
    pub(crate) fn automatic_partitions(&self, name: &TopicName) -> (u32, bool) {
        let held = self.held_as(name).pop().and_then(|id| {
            let count = self.meta.applied().topic(id)?.partitions.len();
            u32::try_from(count).ok()
        });
        let default = || self.dynamic.get(|settings| settings.default_partitions);
        (held.unwrap_or_else(default), held.is_some())
    }

    /// The stored topics that have had a held topic's name since its deletion.
    pub(crate) fn successors(&self, id: TopicId) -> Vec<Arc<Topic>> {
        let name = self.meta.applied().former_name(&id.held_name()).cloned();
        let (Some(name), current) = (name, self.current()) else {
            return Vec::new();
        };
        let held = self.held_as(&name).into_iter();
        let later = held.skip_while(|other| *other != id).skip(1);
        let later = later.filter_map(|other| current.stored(other));
        let all = later.chain(current.by_name(name.as_str()));
        all.cloned().collect()
    }

    /// Extends a held topic's absence to the epoch with which a partition opens next. `None` below the feature's level.
    pub(super) fn mark_absence(&self, id: TopicId) -> Option<Operation> {
        // A standalone broker has reserved two epochs, and reserves new ones when it moves a topic.
        let next = self.data_dir.leader_epoch().cast_unsigned() + 2;
        let epoch = (!self.is_clustered()).then_some(next);
        let is_stored = self.meta.has(Feature::StoredSwaps);
        is_stored.then(|| UndoChange::MarkAbsence(id, epoch).into())
    }

    /// What must precede a held topic's restore in its commit.
    pub(super) async fn before_return(&self, id: TopicId) -> Vec<Operation> {
        let Some(end) = self.mark_absence(id) else {
            return Vec::new();
        };
        let mut epochs = Vec::new();
        // A deletion below the feature's level has no mark. Its successors' first epochs take the place of one.
        for topic in self.successors(id).iter().filter(|_| !self.is_clustered()) {
            for partition in topic.partitions() {
                let start = partition.readable().await.map(|r| r.start_offset());
                epochs.extend(start.ok().and_then(|start| partition.epoch_at(start)));
            }
        }
        let first = epochs.into_iter().min().map(i32::cast_unsigned);
        let start = first.map(|first| UndoChange::MarkAbsence(id, Some(first)).into());
        start.into_iter().chain([end]).collect()
    }
}
