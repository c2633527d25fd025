//! The undo window: records and topics that clients can no longer see, but that are still stored.
//!
//! 1. A partition's **leader** commits `Hide` in place of a deletion. **Any broker** commits `HoldTopic` in place of
//!    a topic's deletion, which renames the topic.
//! 2. The **controller** counts the running time with `Tick`, which also dates the new holds.
//! 3. Either the **operator** restores what is held, or a **broker** releases it.
//! 4. The **leader** deletes the released records, and commits `Forget` once no hold is left.
//!
//! Invariants:
//! - Nothing is deleted before its release is committed, and nothing released returns.
//! - To repair, compaction and tiering, what is held is live.
//!
//! Rules:
//! - `Hide` carries the stored start, not the visible one. A start above the hidden end releases every earlier hold.
//!   Checked by `no_window_shrinks_and_nothing_released_returns`.
//! - Only running time ends a window. A hold's wall clock time decides nothing, because clocks jump and clusters stand
//!   still.
//!   Checked by `only_running_time_ends_a_hold`.

use std::collections::BTreeMap;
use std::sync::Arc;

use sq_storage::TopicName;

use super::MetaState;
use super::failover::MAX_EPOCH;
use super::holds::{Hidden, Hold};
use super::topic::check_configs;
use super::undo_change::{Contents, Note, UndoChange};
use crate::ids::{PartitionId, TopicId};
use crate::state::outcome::Rejection;

/// Everything that is held.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Undo {
    /// The running time. It stands still while nothing is held.
    pub elapsed_ms: u64,
    /// The partitions whose first records are hidden.
    pub ranges: BTreeMap<PartitionId, Arc<Hidden>>,
    /// The deleted topics. Each is among the topics under its [held name](TopicName::held).
    pub topics: BTreeMap<TopicId, Arc<HeldTopic>>,
    /// The principal that deleted a held topic.
    pub deleted_by: BTreeMap<TopicId, String>,
    /// The principal of a topic's last trim.
    pub trimmed_by: BTreeMap<TopicId, String>,
    /// The topics that have become compacted within their window.
    pub delays: BTreeMap<TopicId, Delay>,
}

/// The wait of a topic's earlier records for their first compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delay {
    /// The wall clock time of the change. A partition without older records does not wait.
    pub time_ms: u64,
    /// The running time at the first tick after the change.
    pub at_ms: Option<u64>,
}

/// A deleted topic that can return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldTopic {
    /// The name that it had.
    pub name: TopicName,
    /// The wall clock time of the deletion. It decides nothing.
    pub time_ms: u64,
    /// The running time at the first tick after the deletion.
    pub at_ms: Option<u64>,
    /// The revision before the deletion.
    pub revision: u64,
    /// The epoch of new partitions after the deletion.
    pub first_epoch: u32,
    /// What the leaders have reported so far.
    pub contents: BTreeMap<u32, Contents>,
}

impl Undo {
    /// Whether nothing is held or waits for its deletion.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.topics.is_empty() && self.delays.is_empty()
    }

    pub(crate) fn has_notes(&self) -> bool {
        !(self.deleted_by.is_empty() && self.trimmed_by.is_empty() && self.delays.is_empty())
    }

    pub(crate) fn has_times(&self) -> bool {
        self.ranges.values().any(|h| !h.times.all().is_empty())
    }

    pub(super) fn forget_topic(&mut self, id: TopicId) {
        self.topics.remove(&id);
        self.deleted_by.remove(&id);
        self.trimmed_by.remove(&id);
        self.delays.remove(&id);
    }

    fn note(&mut self, id: TopicId, note: &Note) {
        match note {
            Note::DeletedBy(by) if self.topics.contains_key(&id) => {
                self.deleted_by.insert(id, by.clone());
            }
            Note::DeletedBy(_) => {}
            Note::TrimmedBy(by) => drop(self.trimmed_by.insert(id, by.clone())),
            Note::DelayCompaction(time_ms) => {
                let (time_ms, at_ms) = (*time_ms, None);
                self.delays.insert(id, Delay { time_ms, at_ms });
            }
            Note::AllowCompaction(time_ms) => {
                if self.delays.get(&id).is_some_and(|d| d.time_ms == *time_ms) {
                    self.delays.remove(&id);
                }
            }
        }
    }

    /// The hidden ranges of a topic.
    pub fn ranges_of(&self, topic: TopicId) -> impl Iterator<Item = (PartitionId, &Hidden)> {
        let [first, last] = [0, u32::MAX].map(|partition| PartitionId { topic, partition });
        let all = self.ranges.range(first..=last);
        all.map(|(id, hidden)| (*id, &**hidden))
    }

    fn tick(&mut self, now_ms: u64) {
        self.elapsed_ms = now_ms;
        for hidden in self.ranges.values_mut().filter(|h| h.has_undated()) {
            Arc::make_mut(hidden).date(now_ms);
        }
        for topic in self.topics.values_mut().filter(|t| t.at_ms.is_none()) {
            Arc::make_mut(topic).at_ms = Some(now_ms);
        }
        for delay in self.delays.values_mut() {
            delay.at_ms.get_or_insert(now_ms);
        }
    }
}

impl MetaState {
    /// What the undo window holds.
    pub fn undo(&self) -> &Undo {
        &self.undo
    }

    /// The offset below which clients may read nothing, whatever is stored.
    pub fn hidden_end(&self, id: PartitionId) -> u64 {
        self.undo.ranges.get(&id).map_or(0, |hidden| hidden.end())
    }

    /// The name that a topic had, if it is held.
    pub fn former_name(&self, name: &TopicName) -> Option<&TopicName> {
        let topic = self.topic_named(name).filter(|_| name.is_held())?;
        Some(&self.undo.topics.get(&topic.id)?.name)
    }

    pub(super) fn change_undo(&mut self, change: &UndoChange) -> Result<(), Rejection> {
        match change {
            UndoChange::Hide(id, start, hold) => self.hide(*id, *start, *hold, false)?,
            UndoChange::HideTimed(id, start, hold) => self.hide(*id, *start, *hold, true)?,
            UndoChange::Release(id, offset) => self.edit_hidden(*id, |h| h.release(*offset)),
            UndoChange::Forget(id, offset) => {
                let is_over = |h: &Arc<Hidden>| h.holds.is_empty() && h.released <= *offset;
                if self.undo.ranges.get(id).is_some_and(is_over) {
                    self.undo.ranges.remove(id);
                    self.revision += 1;
                }
            }
            UndoChange::HoldTopic {
                topic,
                name,
                time_ms,
            } => self.hold_topic(*topic, name, *time_ms)?,
            UndoChange::Measure(id, contents) => {
                self.known(*id)?;
                if let Some(topic) = self.undo.topics.get_mut(&id.topic) {
                    let all = &mut Arc::make_mut(topic).contents;
                    self.revision +=
                        u64::from(all.insert(id.partition, *contents) != Some(*contents));
                }
            }
            UndoChange::ReleaseTopic { topic, is_moved } => {
                self.release_topic(*topic, *is_moved)?;
            }
            UndoChange::RestoreRecords {
                topic,
                starts,
                configs,
            } => {
                self.set_topic_configs(*topic, configs)?;
                for (&partition, start) in starts {
                    let topic = *topic;
                    self.edit_hidden(PartitionId { topic, partition }, |h| h.restore(*start));
                }
            }
            UndoChange::RestoreTopic {
                topic,
                name,
                configs,
            } => self.restore_topic(*topic, name, configs)?,
            UndoChange::MarkAbsence(id, epoch) => self.mark_absence(*id, *epoch),
            UndoChange::Note(id, note) => {
                if self.topic(*id).is_some() {
                    self.undo.note(*id, note);
                    self.revision += 1;
                }
            }
            UndoChange::Tick(from_ms, to_ms) => {
                if *from_ms == self.undo.elapsed_ms && to_ms > from_ms {
                    self.undo.tick(*to_ms);
                    self.revision += 1;
                }
            }
        }
        Ok(())
    }

    fn hide(
        &mut self,
        id: PartitionId,
        start: u64,
        hold: Hold,
        is_timed: bool,
    ) -> Result<(), Rejection> {
        self.known(id)?;
        if start >= hold.end || hold.end > i64::MAX.unsigned_abs() {
            let (base, end) = (start, hold.end);
            return Err(Rejection::Offsets { base, end });
        }
        let now_ms = self.undo.elapsed_ms;
        self.undo.ranges.entry(id).or_default();
        self.edit_hidden(id, |hidden| hidden.add(start, hold, now_ms, is_timed));
        Ok(())
    }

    fn edit_hidden(&mut self, id: PartitionId, edit: impl FnOnce(&mut Hidden)) {
        if let Some(hidden) = self.undo.ranges.get_mut(&id) {
            let mut edited = Hidden::clone(hidden);
            edit(&mut edited);
            if edited != **hidden {
                *hidden = Arc::new(edited);
                self.revision += 1;
            }
        }
    }

    pub(super) fn hold_topic(
        &mut self,
        id: TopicId,
        name: &TopicName,
        time_ms: u64,
    ) -> Result<(), Rejection> {
        if self.undo.topics.contains_key(&id) {
            return Ok(());
        }
        let topic = Arc::clone(self.topic(id).ok_or(Rejection::UnknownTopic(id))?);
        if name.is_held() {
            return Err(Rejection::Conflict);
        }
        let revision = self.revision;
        self.rename(id, id.held_name())?;
        self.retire_epochs(&topic);
        self.forget_mirrored(&topic);
        let held = HeldTopic {
            name: name.clone(),
            time_ms,
            at_ms: None,
            revision,
            first_epoch: self.features.first_epoch,
            contents: BTreeMap::new(),
        };
        self.undo.topics.insert(id, Arc::new(held));
        Ok(())
    }

    fn release_topic(&mut self, id: TopicId, is_moved: bool) -> Result<(), Rejection> {
        let Some(held) = self.undo.topics.get(&id) else {
            return Ok(());
        };
        if !is_moved {
            self.rename(id, held.name.clone())?;
        }
        self.delete_topic(id)?;
        // Replicas are stored by topic id and garbage collected.
        if !self.members.is_empty() {
            self.deleted.remove(&id);
        }
        Ok(())
    }

    pub(super) fn restore_topic(
        &mut self,
        id: TopicId,
        name: &TopicName,
        configs: &BTreeMap<String, String>,
    ) -> Result<(), Rejection> {
        let topic = Arc::clone(self.topic(id).ok_or(Rejection::UnknownTopic(id))?);
        let Some(held) = self
            .undo
            .topics
            .get(&id)
            .filter(|_| !name.is_held())
            .cloned()
        else {
            let is_done = topic.name == *name && !name.is_held();
            return is_done.then_some(()).ok_or(Rejection::Conflict);
        };
        check_configs(configs)?;
        self.rename(id, name.clone())?;
        self.undo.topics.remove(&id);
        self.undo.deleted_by.remove(&id);
        self.set_topic_configs(id, configs)?;
        let is_marked = self.end_absence(&topic, &held, name);
        // Clients ignore an epoch below one that they have seen under this name.
        let first_epoch = self.features.first_epoch;
        let needs_epoch = is_marked || held.name != *name || held.first_epoch != first_epoch;
        if !self.members.is_empty() && needs_epoch {
            for (chain, partition) in topic.partitions.iter().zip(0..) {
                if chain.epoch < first_epoch.min(MAX_EPOCH) {
                    let id = PartitionId {
                        topic: id,
                        partition,
                    };
                    self.change(id, |chain| {
                        (chain.epoch, chain.elected) = (first_epoch, false);
                    });
                }
            }
        }
        Ok(())
    }

    fn rename(&mut self, id: TopicId, name: TopicName) -> Result<(), Rejection> {
        if let Some(&other) = self.names.get(&name).filter(|other| **other != id) {
            return Err(Rejection::TopicExists { name, id: other });
        }
        if self.deleted.values().any(|deleted| deleted.name == name) {
            return Err(Rejection::BeingDeleted(name));
        }
        let topic = Arc::make_mut(
            self.topics
                .get_mut(&id)
                .ok_or(Rejection::UnknownTopic(id))?,
        );
        self.names
            .remove(&std::mem::replace(&mut topic.name, name.clone()));
        self.names.insert(name, id);
        let partitions = topic.partitions.len();
        self.revise_topic(id, partitions);
        Ok(())
    }

    pub(super) fn check_undo(&self) -> Result<(), &'static str> {
        let (mut ranges, mut topics) = (self.undo.ranges.iter(), self.undo.topics.iter());
        let is_renamed = |id: &TopicId| self.names.get(&id.held_name()) == Some(id);
        if !ranges.all(|(id, hidden)| self.partition(*id).is_some() && hidden.is_valid()) {
            Err("holds belong to a partition and follow each other")
        } else if !topics.all(|(id, held)| is_renamed(id) && !held.name.is_held()) {
            Err("a held topic has its held name, and remembers another")
        } else {
            Ok(())
        }
    }
}

impl TopicId {
    /// The topic's name while it is held.
    pub fn held_name(self) -> TopicName {
        TopicName::held(self.uuid().as_u128())
    }
}
