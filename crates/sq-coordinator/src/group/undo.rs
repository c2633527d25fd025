//! Keeps a group's offsets from before each deletion or reset, and brings them back.
//!
//! A reset is a commit without membership, and some applications always commit that way. So each such request is a
//! change in the group's [`history`], with what is known of its cause, and [`choice`] decides which one an undo means.
//!
//! Rules:
//! - An undo chooses a change by itself only if no other may be the last reset, because a wrong guess skips records.
//!   Checked by `a_commit_that_may_be_a_reset_is_left_to_the_operator`.
//! - Earlier offsets have a limit of their own, so that deleting a group frees its share of the memory.
//!   Checked by `routine_commits_displace_no_deleted_group`.

mod choice;
mod history;

use std::collections::BTreeMap;

use sq_protocol::admin::undo::{Cause, ChangedOffset, GroupChange, UndoneOffset};

use super::Groups;
use super::context::{Context, TopicPartition};
use super::record::{Committed, Earlier, ShareState};
pub use choice::{Choice, UndoError};
use history::Entries;
pub(super) use history::History;

/// The part of `group.memory_bytes` that all shards together may use in addition.
const MEMORY_DIVISOR: usize = 8;

/// What is known of the sender of a commit without membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Committer {
    /// It resets offsets, and reads no records.
    Tool,
    /// `sq consume`.
    Reader { is_continuing: bool },
    /// `is_continuing` if its connection has just committed these partitions, at no higher offsets.
    Unknown { is_continuing: bool },
}

fn position(committed: Option<&Committed>, share: Option<&ShareState>) -> Option<i64> {
    let start = || share?.progress.as_ref()?.start().try_into().ok();
    committed.map(|committed| committed.offset).or_else(start)
}

impl Groups {
    /// What stands now in these partitions, each of which is about to get the given offset.
    fn entries(
        &self,
        cx: &Context<'_>,
        (id, cause): (&str, Cause),
        new: impl IntoIterator<Item = (TopicPartition, Option<i64>)>,
    ) -> Entries {
        let group = self.by_id.get(id);
        let entries = new.into_iter().map(|(key, new_offset)| {
            let entry = Earlier {
                committed: group.and_then(|group| group.offsets.get(&key).cloned()),
                share: group.and_then(|group| group.shares.get(&key).cloned()),
                new_offset,
                ..Earlier::new(cause, cx.wall_ms)
            };
            (key, entry)
        });
        entries.collect()
    }

    fn add_change(&mut self, cx: &mut Context<'_>, id: &str, cause: Cause, entries: Entries) {
        let shards = cx.config.log_partitions.max(1) as usize;
        let limit_bytes = match cx.undo_window_ms {
            0 => 0,
            _ => cx.config.memory_bytes / MEMORY_DIVISOR / shards,
        };
        if !entries.is_empty() {
            self.earlier.add(cx, id, (cause, entries), limit_bytes);
        }
    }

    /// Call it once for a request, before the offsets or the share states of these partitions change.
    pub(super) fn keep_earlier(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        cause: Cause,
        new: impl IntoIterator<Item = (TopicPartition, Option<i64>)>,
    ) {
        let mut entries = self.entries(cx, (id, cause), new);
        let moves = |entry: &Earlier| entry.position() != entry.new_offset;
        let is_repeated = || {
            let last = self.earlier.of(id).values().next_back();
            let last = last.filter(|last| last.cause == Cause::Reset);
            entries.iter().all(|(key, entry)| {
                let before = last.and_then(|last| last.entries.get(key));
                before.is_some_and(|before| before.new_offset == entry.new_offset)
            })
        };
        match cause {
            Cause::Deletion => entries.retain(|_, e| e.committed.is_some() || e.share.is_some()),
            Cause::Step => entries.retain(|_, entry| moves(entry)),
            _ if !entries.values().any(moves) && (cause != Cause::Reset || is_repeated()) => return,
            _ => {}
        }
        self.add_change(cx, id, cause, entries);
    }

    /// Like [`keep_earlier`](Self::keep_earlier), for a commit without membership.
    pub(super) fn keep_replaced(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        offsets: &BTreeMap<TopicPartition, Committed>,
        committer: Committer,
    ) {
        let group = self.by_id.get(id);
        let pairs = offsets.iter();
        let mut pairs = pairs.filter_map(|(key, new)| Some((group?.offsets.get(key)?, new)));
        let is_of_member = |old: &Committed| !old.is_without_membership && !old.is_copied;
        let cause = match committer {
            Committer::Tool => Cause::Reset,
            Committer::Reader {
                is_continuing: true,
            } => return,
            Committer::Reader { .. } => Cause::Read,
            _ if pairs.clone().any(|(old, _)| is_of_member(old)) => Cause::Takeover,
            Committer::Unknown {
                is_continuing: true,
            } => Cause::Step,
            _ if pairs.any(|(old, new)| new.offset < old.offset) => Cause::Rewind,
            Committer::Unknown { .. } => Cause::Advance,
        };
        let new = offsets.iter().map(|(key, new)| (*key, Some(new.offset)));
        self.keep_earlier(cx, id, cause, new);
    }

    /// A group's offsets by `TOPIC/PARTITION`, for the audit log.
    pub fn positions(&self, cx: &Context<'_>, id: &str) -> BTreeMap<String, String> {
        let Some(group) = self.by_id.get(id) else {
            return BTreeMap::new();
        };
        let mut all = BTreeMap::new();
        for key in group.offsets.keys().chain(group.shares.keys()) {
            let offset = position(group.offsets.get(key), group.shares.get(key));
            if let Some((topic, offset)) = cx.topics.with_id(key.0).zip(offset) {
                all.insert(format!("{}/{}", topic.name, key.1), offset.to_string());
            }
        }
        all
    }

    /// The groups that were deleted, or lost offsets to a deletion, from `since_ms` on, unless that is undone.
    pub fn deleted_since(&self, since_ms: u64) -> Vec<String> {
        let deleted = self.earlier.groups().filter(|(_, changes)| {
            let chosen = choice::choose(changes, Choice::DeletedSince(since_ms));
            chosen.is_ok_and(|chosen| !chosen.is_empty())
        });
        deleted.map(|(id, _)| id.clone()).collect()
    }

    /// The changes that [`undo`](Self::undo) can take back, oldest first.
    pub fn changes(&self, cx: &Context<'_>, id: &str) -> Vec<GroupChange> {
        let changes = self.earlier.of(id).iter().map(|(id, change)| {
            let offsets = change.entries.iter().map(|(key, entry)| ChangedOffset {
                topic: cx.topics.with_id(key.0).map(|topic| topic.name.to_owned()),
                partition: key.1,
                old: entry.position(),
                new: entry.new_offset,
            });
            GroupChange {
                id: *id,
                cause: change.cause,
                time_ms: change.time_ms,
                offsets: offsets.collect(),
            }
        });
        changes.collect()
    }

    /// Brings back earlier offsets, and makes running members start from them. Empty if none is kept.
    pub fn undo(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        choice: Choice,
        dry_run: bool,
    ) -> Result<Vec<UndoneOffset>, UndoError> {
        let changes = self.earlier.of(id);
        let mut chosen = choice::choose(changes, choice)?;
        chosen.retain(|(topic, _), _| {
            cx.topics.with_id(*topic).is_some() || cx.topics.is_held(*topic)
        });
        let earlier = chosen.iter().filter_map(|(key, change)| {
            Some((*key, changes.get(change)?.entries.get(key)?.clone()))
        });
        let earlier: Entries = earlier.collect();
        let is_other_type = |entry: &Earlier| match self.by_id.get(id) {
            Some(group) if group.membership.is_share() => entry.committed.is_some(),
            Some(_) => entry.share.is_some(),
            None => false,
        };
        if earlier.values().any(is_other_type) {
            return Err(UndoError::OtherType);
        }
        let restored = earlier.iter().map(|(key, entry)| (*key, entry.position()));
        let mut current = self.entries(cx, (id, Cause::Undo), restored);
        let pairs = current.iter().zip(earlier.values());
        let undone = pairs.map(|((key, current), earlier)| UndoneOffset {
            topic: cx.topics.with_id(key.0).map(|topic| topic.name.to_owned()),
            partition: key.1,
            current: current.position(),
            earlier: earlier.position(),
            time_ms: earlier.time_ms,
        });
        let undone = undone.collect();
        if !dry_run && !earlier.is_empty() {
            self.remove_members(cx, id);
            self.restore_earlier(cx, id, earlier);
            for (entry, change) in current.values_mut().zip(chosen.into_values()) {
                entry.back_to = change;
            }
            // Last, so that an undo of which only a part is stored can be repeated.
            self.add_change(cx, id, Cause::Undo, current);
        }
        Ok(undone)
    }

    /// Takes memory beyond the limit, as stored state does.
    fn restore_earlier(&mut self, cx: &mut Context<'_>, id: &str, earlier: Entries) {
        let keys: Vec<_> = earlier.keys().map(|key| (*key, u32::MAX)).collect();
        let mut offsets = Vec::new();
        for (key, mut entry) in earlier {
            let group = self.by_id.get(id);
            if let Some(committed) = &mut entry.committed {
                // Retention starts anew.
                committed.timestamp_ms = cx.wall_ms;
            }
            if entry.committed.is_some() || group.is_some_and(|g| g.offsets.contains_key(&key)) {
                offsets.push((key, entry.committed));
            }
            if let Some(state) = &mut entry.share {
                // Fences the leader that has loaded the present state.
                (state.token, state.sequence) = (None, 0);
            }
            if entry.share.is_some() || group.is_some_and(|g| g.shares.contains_key(&key)) {
                self.write_share_state(cx, id, key, entry.share);
            }
        }
        self.write_offsets(cx, id, offsets);
        self.supersede(cx, id, &keys);
    }
}
