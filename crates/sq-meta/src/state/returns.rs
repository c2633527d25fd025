//! The returns of deleted topics. Their clients may have used another topic of the same name meanwhile.
//!
//! 1. A **broker** commits `MarkAbsence` together with a restore. Standalone, it also does that with a hold.
//! 2. The restore ends the absence with a leader epoch above all that clients have seen.
//!
//! Rules:
//! - No client gets an epoch of an absence from the topic itself. So a position with one is from another topic.
//!   Checked by `a_position_from_the_other_topic_is_not_validated`.

use std::ops::Range;
use std::sync::Arc;

use sq_storage::TopicName;

use super::undo::HeldTopic;
use super::{MetaState, Topic};
use crate::ids::TopicId;

/// The oldest absence makes way for a further one.
pub(crate) const MAX_ABSENCES: usize = 8;

/// How a topic has left and returned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Returns {
    /// The revision of the last return; 0 before the first.
    pub revision: u64,
    /// The leader epochs from each deletion to its return, oldest first.
    pub absences: Vec<Range<u32>>,
    /// Set if the last return was under another name: the wall clock time at which the topic lost its former one.
    pub renamed_ms: Option<u64>,
    /// The absence that has yet to end.
    pub(crate) pending: Option<Range<u32>>,
}

impl Returns {
    /// The leader epoch with which the topic last returned.
    pub fn epoch(&self) -> Option<u32> {
        self.absences.last().map(|epochs| epochs.end)
    }

    /// Whether the topic was deleted during this leader epoch.
    pub fn was_absent_in(&self, epoch: i32) -> bool {
        u32::try_from(epoch).is_ok_and(|epoch| self.absences.iter().any(|a| a.contains(&epoch)))
    }
}

impl MetaState {
    /// The returns of a topic, from feature level 17 on.
    pub fn returns(&self, id: TopicId) -> Option<&Arc<Returns>> {
        self.returns.get(&id)
    }

    pub(super) fn mark_absence(&mut self, id: TopicId, epoch: Option<u32>) {
        let Some(held) = self.undo.topics.get(&id) else {
            return;
        };
        let epoch = epoch.unwrap_or(held.first_epoch);
        let returns = Arc::make_mut(self.returns.entry(id).or_default());
        let before = returns.pending.clone();
        let epochs = returns.pending.get_or_insert(epoch..epoch);
        epochs.end = epochs.end.max(epoch);
        if returns.pending != before {
            self.revise_topic(id, 0);
        }
    }

    /// Records the return of a topic whose absence is marked. Returns whether it is.
    pub(super) fn end_absence(
        &mut self,
        topic: &Topic,
        held: &HeldTopic,
        name: &TopicName,
    ) -> bool {
        let Some(mut epochs) = self.returns(topic.id).and_then(|r| r.pending.clone()) else {
            return false;
        };
        if !self.members.is_empty() {
            self.retire_epochs(topic);
            epochs.end = epochs.end.max(self.features.first_epoch);
        }
        let returns = Arc::make_mut(self.returns.entry(topic.id).or_default());
        returns.pending = None;
        returns.revision = self.revision;
        returns.renamed_ms = (held.name != *name).then_some(held.time_ms);
        returns.absences.push(epochs);
        let excess = returns.absences.len().saturating_sub(MAX_ABSENCES);
        returns.absences.drain(..excess);
        true
    }
}
