//! Keeps a group's offsets from before a deletion or a reset, and brings them back.
//!
//! A reset is a commit without membership, and some applications always commit that way. So each partition has one
//! earlier offset, and a change replaces it only if it is at least as likely to be a mistake.
//!
//! Rules:
//! - Earlier offsets have a limit of their own, so that deleting a group frees its share of the memory.
//!   Checked by `routine_commits_displace_no_deleted_group`.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use sq_protocol::undo::UndoneOffset;

use super::context::{Context, ITEM_BYTES, TopicPartition};
use super::offsets::OFFSETS_PER_RECORD;
use super::record::{Committed, Earlier, EarlierRecord, Record, ShareState};
use super::{Groups, group_bytes};

/// The part of `group.memory_bytes` that all shards together may use in addition.
const MEMORY_DIVISOR: usize = 8;
/// A tool may need several requests for one change.
const SAME_CHANGE_MS: u64 = 60_000;

/// What replaced an offset, from the least to the most likely mistake. The values are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// A commit without membership followed another.
    Advance = 0,
    /// The same, with a lower offset.
    Rewind = 1,
    /// A commit without membership replaced a member's.
    Reset = 2,
    Deletion = 3,
}

impl Earlier {
    fn bytes(&self) -> usize {
        let committed = self.committed.as_ref().map_or(0, Committed::bytes);
        ITEM_BYTES + committed + self.share.as_ref().map_or(0, ShareState::bytes)
    }

    fn is_at_least(&self, cause: Cause) -> bool {
        self.cause >= cause as u32
    }
}

/// The earlier offsets of one shard's groups, including deleted ones.
#[derive(Debug, Default)]
pub(super) struct EarlierOffsets {
    /// Each with the monotonic time of the first retention check that saw it.
    by_group: BTreeMap<String, BTreeMap<TopicPartition, (Earlier, Option<u64>)>>,
    bytes: usize,
}

fn position(committed: Option<&Committed>, share: Option<&ShareState>) -> Option<i64> {
    let start = || share?.progress.as_ref()?.start().try_into().ok();
    committed.map(|committed| committed.offset).or_else(start)
}

fn to_records(id: &str, changes: &[(TopicPartition, Option<Earlier>)]) -> Vec<Record> {
    let entry = |((topic, partition), earlier): &(TopicPartition, Option<Earlier>)| EarlierRecord {
        topic: (*topic).into(),
        partition: *partition,
        earlier: earlier.clone(),
    };
    // The progress of a share group can be large.
    let has_shares = changes.iter().flat_map(|c| &c.1).any(|e| e.share.is_some());
    let chunks = changes.chunks(if has_shares { 1 } else { OFFSETS_PER_RECORD });
    let records = chunks.map(|some| Record {
        earlier: some.iter().map(entry).collect(),
        ..Record::new(id)
    });
    records.collect()
}

impl EarlierOffsets {
    pub(super) fn replay(&mut self, id: &str, record: EarlierRecord) {
        let key = (record.topic.into(), record.partition);
        let all = self.by_group.entry(id.to_owned()).or_insert_with(|| {
            self.bytes += group_bytes(id);
            BTreeMap::new()
        });
        self.bytes += record.earlier.as_ref().map_or(0, Earlier::bytes);
        let old = match record.earlier {
            Some(earlier) => all.insert(key, (earlier, None)),
            None => all.remove(&key),
        };
        self.bytes -= old.map_or(0, |(earlier, _)| earlier.bytes());
        if all.is_empty() {
            self.by_group.remove(id);
            self.bytes -= group_bytes(id);
        }
    }

    pub(super) fn first_after(&self, from: std::ops::Bound<&str>) -> Option<&String> {
        let mut later = self
            .by_group
            .range::<str, _>((from, std::ops::Bound::Unbounded));
        later.next().map(|(id, _)| id)
    }

    pub(super) fn snapshot(&self, id: &str) -> Vec<Record> {
        let all = self
            .of(id)
            .map(|(key, earlier)| (key, Some(earlier.clone())));
        to_records(id, &all.collect::<Vec<_>>())
    }

    fn of(&self, id: &str) -> impl Iterator<Item = (TopicPartition, &Earlier)> {
        let all = self.by_group.get(id).into_iter().flatten();
        all.map(|(key, (earlier, _))| (*key, earlier))
    }

    fn write(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        changes: impl IntoIterator<Item = (TopicPartition, Option<Earlier>)>,
    ) {
        for record in to_records(id, &Vec::from_iter(changes)) {
            for entry in &record.earlier {
                self.replay(id, entry.clone());
            }
            cx.effects.records.push(record);
        }
    }

    /// Drops whole groups, first those with only routine commits, and then the oldest.
    fn shrink_to(&mut self, cx: &mut Context<'_>, bytes: usize) {
        let rank = |id: &str| self.of(id).map(|(_, e)| (e.cause, e.time_ms)).max();
        let ranked: BTreeSet<_> = self
            .by_group
            .keys()
            .map(|id| (rank(id), id.clone()))
            .collect();
        for (_, id) in ranked {
            if self.bytes <= bytes {
                break;
            }
            let all: Vec<_> = self.of(&id).map(|(key, _)| (key, None)).collect();
            self.write(cx, &id, all);
        }
    }

    /// Only running time counts, so a new coordinator begins the window again.
    pub(super) fn expire(&mut self, cx: &mut Context<'_>) {
        let mut ended = Vec::new();
        for (id, all) in &mut self.by_group {
            let keys = all.iter_mut().filter_map(|(key, (_, since_ms))| {
                let age_ms = cx.now_ms.saturating_sub(*since_ms.get_or_insert(cx.now_ms));
                (age_ms >= cx.undo_window_ms).then_some((*key, None))
            });
            ended.push((id.clone(), keys.collect::<Vec<_>>()));
        }
        for (id, changes) in ended {
            self.write(cx, &id, changes);
        }
    }

    /// The offsets that were replaced from `since_ms` on, or else by the last change that looks like a mistake.
    fn choose(&self, id: &str, since_ms: Option<u64>) -> Vec<(TopicPartition, Earlier)> {
        let has_mistake = self.of(id).any(|(_, e)| e.is_at_least(Cause::Rewind));
        let least = if has_mistake {
            Cause::Rewind
        } else {
            Cause::Advance
        };
        let times = self.of(id).filter(|(_, e)| e.is_at_least(least));
        let last_ms = times.map(|(_, earlier)| earlier.time_ms).max().unwrap_or(0);
        let times = since_ms.map_or_else(
            || last_ms.saturating_sub(SAME_CHANGE_MS)..=last_ms,
            |since_ms| since_ms..=u64::MAX,
        );
        let chosen = self.of(id).filter(|(_, e)| times.contains(&e.time_ms));
        chosen
            .map(|(key, earlier)| (key, earlier.clone()))
            .collect()
    }
}

impl Groups {
    /// Call it before the offsets or the share states of these partitions change.
    pub(super) fn keep_earlier(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        changes: impl IntoIterator<Item = (TopicPartition, Cause)>,
    ) {
        let Some(group) = self.by_id.get(id).filter(|_| cx.undo_window_ms > 0) else {
            return;
        };
        let shards = cx.config.log_partitions.max(1) as usize;
        let limit_bytes = cx.config.memory_bytes / MEMORY_DIVISOR / shards;
        let kept = self.earlier.by_group.get(id);
        let changes = changes.into_iter().filter_map(|(key, cause)| {
            let committed = group.offsets.get(&key).cloned();
            let share = group.shares.get(&key).cloned();
            let is_wanted = match kept.and_then(|all| all.get(&key)) {
                Some((old, _)) => cause >= Cause::Reset || old.cause <= cause as u32,
                None => cause > Cause::Advance || self.earlier.bytes < limit_bytes / 2,
            };
            let earlier = Earlier {
                cause: cause as u32,
                time_ms: cx.wall_ms,
                committed,
                share,
            };
            let exists = earlier.committed.is_some() || earlier.share.is_some();
            (is_wanted && exists).then_some((key, Some(earlier)))
        });
        let changes: Vec<_> = changes.collect();
        self.earlier.write(cx, id, changes);
        if self.earlier.bytes > limit_bytes {
            self.earlier.shrink_to(cx, limit_bytes - limit_bytes / 8);
        }
    }

    /// Like [`keep_earlier`](Self::keep_earlier), for a commit without membership.
    pub(super) fn keep_replaced(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        offsets: &BTreeMap<TopicPartition, Committed>,
    ) {
        let group = self.by_id.get(id);
        let changes = offsets.iter().filter_map(|(key, new)| {
            let old = group?.offsets.get(key)?;
            let cause = match (old.is_without_membership, new.offset < old.offset) {
                (false, _) => Cause::Reset,
                (true, true) => Cause::Rewind,
                (true, false) => Cause::Advance,
            };
            (old.offset != new.offset).then_some((*key, cause))
        });
        self.keep_earlier(cx, id, changes.collect::<Vec<_>>());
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

    /// The groups that were deleted, or lost offsets to a deletion, from `since_ms` on.
    pub fn deleted_since(&self, since_ms: u64) -> Vec<String> {
        let is_recent = |e: &Earlier| e.is_at_least(Cause::Deletion) && e.time_ms >= since_ms;
        let ids = self.earlier.by_group.keys();
        let deleted = ids.filter(|id| self.earlier.of(id).any(|(_, e)| is_recent(e)));
        deleted.cloned().collect()
    }

    /// Brings back earlier offsets, and makes running members start from them. Empty if none is kept.
    pub fn undo(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        since_ms: Option<u64>,
        dry_run: bool,
    ) -> Result<Vec<UndoneOffset>, ResponseError> {
        let mut chosen = self.earlier.choose(id, since_ms);
        chosen.retain(|((topic, _), _)| {
            cx.topics.with_id(*topic).is_some() || cx.topics.is_held(*topic)
        });
        let group = self.by_id.get(id);
        let is_share = group.map(|group| group.membership.is_share());
        if chosen
            .iter()
            .any(|(_, e)| is_share == Some(e.share.is_none()))
        {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        let undone = chosen.iter().map(|(key, earlier)| UndoneOffset {
            topic: cx.topics.with_id(key.0).map(|topic| topic.name.to_owned()),
            partition: key.1,
            current: group.and_then(|g| position(g.offsets.get(key), g.shares.get(key))),
            earlier: position(earlier.committed.as_ref(), earlier.share.as_ref()),
            time_ms: earlier.time_ms,
        });
        let undone = undone.collect();
        if !dry_run && !chosen.is_empty() {
            self.remove_members(cx, id);
            self.restore_earlier(cx, id, chosen);
        }
        Ok(undone)
    }

    /// Takes memory beyond the limit, as stored state does.
    fn restore_earlier(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        chosen: Vec<(TopicPartition, Earlier)>,
    ) {
        let keys: Vec<_> = chosen.iter().map(|(key, _)| (*key, u32::MAX)).collect();
        let mut offsets = Vec::new();
        for (key, earlier) in chosen {
            offsets.extend(earlier.committed.map(|committed| {
                // Retention starts anew.
                let timestamp_ms = cx.wall_ms;
                (
                    key,
                    Some(Committed {
                        timestamp_ms,
                        ..committed
                    }),
                )
            }));
            if let Some(mut state) = earlier.share {
                // Fences the leader that has loaded the present state.
                (state.token, state.sequence) = (None, 0);
                self.write_share_state(cx, id, key, Some(state));
            }
        }
        self.write_offsets(cx, id, offsets);
        self.supersede(cx, id, &keys);
        let cleared = keys.into_iter().map(|(key, _)| (key, None));
        self.earlier.write(cx, id, cleared);
    }
}
