//! Offsets that a mirror copies from another cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use kafka_protocol::ResponseError;
use uuid::Uuid;

use super::context::{Context, ENTRY_BYTES, MAX_ID_BYTES, TopicPartition};
use super::record::{Committed, ShareState};
use super::{Groups, group_bytes};

/// An unchanged offset is written again after this long, so that it does not expire before the source's.
const REFRESH_MS: u64 = 3_600_000;

/// Offsets and their metadata, by topic id and partition.
pub type CopiedOffsets = BTreeMap<(Uuid, i32), (i64, String)>;

/// Offsets by group, topic id and partition.
pub type GroupOffsets = BTreeMap<String, BTreeMap<(Uuid, i32), i64>>;

/// A committed offset, or a share group's start offset.
#[derive(Clone, Copy, Debug)]
pub struct LocalOffset {
    pub offset: i64,
    /// Whether it is the source's, rather than one that the group has reached here.
    pub is_copied: bool,
    pub safe_offset: Option<i64>,
}

#[derive(Clone, Debug, Default)]
pub struct LocalGroup {
    pub is_share: bool,
    pub has_members: bool,
    pub offsets: BTreeMap<(Uuid, i32), LocalOffset>,
}

/// The partitions of a promotion.
#[derive(Clone, Debug, Default)]
pub struct PromotedLogs {
    /// From the start of each to its final end. The start matters only if the promotion is forced.
    pub offsets: BTreeMap<(Uuid, i32), Range<i64>>,
    /// Whether records of the source may be missing, among them what its groups have written.
    pub is_forced: bool,
}

impl PromotedLogs {
    /// The highest offset from which a group skips nothing.
    pub fn resumes_at(&self, log: &Range<i64>, at: LocalOffset) -> i64 {
        let offset = at.offset.min(log.end);
        if self.is_forced && at.is_copied {
            offset.min(at.safe_offset.unwrap_or(0).max(log.start))
        } else {
            offset
        }
    }

    /// The offsets of a group that must go back, and where to.
    pub fn lowered<'a>(
        &'a self,
        group: &'a LocalGroup,
    ) -> impl Iterator<Item = ((Uuid, i32), i64)> + 'a {
        group.offsets.iter().filter_map(|(key, at)| {
            let offset = self.resumes_at(self.offsets.get(key)?, *at);
            (offset < at.offset).then_some((*key, offset))
        })
    }
}

impl Committed {
    fn position(&self) -> LocalOffset {
        LocalOffset {
            offset: self.offset,
            is_copied: self.is_copied,
            safe_offset: self.safe_offset,
        }
    }
}

impl ShareState {
    fn follows_source(&self) -> bool {
        self.is_copied && self.token.is_none()
    }

    fn position(&self) -> Option<LocalOffset> {
        Some(LocalOffset {
            offset: self.progress.as_ref()?.start().cast_signed(),
            is_copied: self.follows_source(),
            safe_offset: self.safe_offset,
        })
    }

    fn starting_at(mut self, offset: i64) -> Self {
        self.progress
            .get_or_insert_default()
            .reset(offset.cast_unsigned());
        self
    }
}

impl Groups {
    /// Stores the offsets, except where the group consumes or has committed here. Returns whether it stored them all.
    pub fn copy_offsets(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        offsets: CopiedOffsets,
    ) -> Result<bool, ResponseError> {
        if id.len() > MAX_ID_BYTES {
            return Err(ResponseError::InvalidGroupId);
        }
        let group = self.by_id.get(id);
        let subscribed = group.map(|group| group.membership.subscribed_topics(cx.topics));
        let (mut changes, mut has_all) = (BTreeMap::new(), true);
        for (key, (offset, metadata)) in offsets {
            if metadata.len() > cx.config.offset_metadata_max_bytes {
                return Err(ResponseError::OffsetMetadataTooLarge);
            }
            let current = group.and_then(|group| group.offsets.get(&key));
            let is_consumed = subscribed
                .as_ref()
                .is_some_and(|topics| topics.as_ref().is_none_or(|all| all.contains(&key.0)));
            let is_current = current.is_some_and(|current| {
                (current.offset, &current.metadata) == (offset, &metadata)
                    && current.is_copied
                    && current.timestamp_ms.abs_diff(cx.wall_ms) < REFRESH_MS
            });
            let is_own = is_consumed || current.is_some_and(|current| !current.is_copied);
            if is_own && !cx.topics.is_standby(key.0) {
                has_all = false;
            } else if !is_current {
                let committed = Committed {
                    offset,
                    // Each cluster has its own leader epochs.
                    leader_epoch: -1,
                    metadata,
                    timestamp_ms: cx.wall_ms,
                    is_copied: true,
                    safe_offset: current.and_then(|current| current.safe_offset),
                    ..Committed::default()
                };
                changes.insert(key, committed);
            }
        }
        if !changes.is_empty() {
            self.check_memory(cx, id, &changes)?;
        }
        let changes = changes.into_iter().map(|(key, offset)| (key, Some(offset)));
        self.write_offsets(cx, id, changes);
        Ok(has_all)
    }

    /// Stores the start offsets of a share group, except where it has read or was reset here. Returns whether it stored them all.
    pub fn copy_share_offsets(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        offsets: &CopiedOffsets,
    ) -> Result<bool, ResponseError> {
        if id.len() > MAX_ID_BYTES {
            return Err(ResponseError::InvalidGroupId);
        }
        let group = self.by_id.get(id);
        if group.is_some_and(|group| !group.membership.is_share()) {
            return Ok(false);
        }
        let (mut changes, mut has_all) = (Vec::new(), true);
        let mut needed = group.map_or(group_bytes(id), |_| 0);
        for (key, (offset, _)) in offsets {
            let mut current = group.and_then(|group| group.shares.get(key));
            let is_idle = group.is_some_and(|group| group.membership.is_empty());
            current.take_if(|own| !own.follows_source() && is_idle && cx.topics.is_standby(key.0));
            if current.is_some_and(|current| !current.follows_source()) {
                has_all = false;
            } else if current.and_then(ShareState::position).map(|at| at.offset) != Some(*offset) {
                needed += current.map_or(ENTRY_BYTES, |_| 0);
                let new = || ShareState {
                    topic_partitions: cx.topics.with_id(key.0).map_or(0, |t| t.partitions),
                    is_copied: true,
                    ..ShareState::default()
                };
                changes.push((
                    *key,
                    current.cloned().unwrap_or_else(new).starting_at(*offset),
                ));
            }
        }
        if needed > cx.free_bytes {
            return Err(ResponseError::InvalidCommitOffsetSize);
        }
        for (key, state) in changes {
            self.write_share_state(cx, id, key, Some(state));
        }
        Ok(has_all)
    }

    /// Makes the selected groups' offsets in these topics count as copies, which ends their commits after a switch.
    pub fn hand_over_offsets(
        &mut self,
        cx: &mut Context<'_>,
        topics: &BTreeSet<Uuid>,
        selects: &dyn Fn(&str) -> bool,
    ) {
        let ids = self.by_id.keys().filter(|id| selects(id));
        for id in ids.cloned().collect::<Vec<_>>() {
            let all = self.by_id.get(&id).into_iter().flat_map(|g| &g.offsets);
            let own = all.filter(|(key, own)| topics.contains(&key.0) && !own.is_copied);
            let changes = own.map(|(key, own)| {
                let copy = Committed {
                    is_copied: true,
                    ..own.clone()
                };
                (*key, Some(copy))
            });
            self.write_offsets(cx, &id, changes.collect::<Vec<_>>());
        }
    }

    /// Refuses a consumer's commit of offsets that follow the other cluster since a switch. It would be lost.
    pub(super) fn check_not_handed_over<'a>(
        &self,
        cx: &Context<'_>,
        id: &str,
        mut keys: impl Iterator<Item = &'a TopicPartition>,
    ) -> Result<(), ResponseError> {
        let Some(group) = self.by_id.get(id) else {
            return Ok(());
        };
        let is_copied = |key: &_| group.offsets.get(key).is_some_and(|own| own.is_copied);
        if keys.any(|key| is_copied(key) && cx.topics.is_standby(key.0)) {
            return Err(ResponseError::PolicyViolation);
        }
        Ok(())
    }

    /// The groups that have offsets in these partitions, with those offsets.
    pub fn offsets_in(&self, logs: &PromotedLogs) -> BTreeMap<String, LocalGroup> {
        let all = self.by_id.iter().filter_map(|(id, group)| {
            let offsets = group.offsets.iter().map(|(key, c)| (*key, c.position()));
            let shares = group.shares.iter();
            let shares = shares.filter_map(|(key, state)| Some((*key, state.position()?)));
            let offsets = offsets.chain(shares);
            let offsets =
                offsets.filter(|(key, at)| at.offset >= 0 && logs.offsets.contains_key(key));
            let local = LocalGroup {
                is_share: group.membership.is_share(),
                has_members: !group.membership.is_empty(),
                offsets: offsets.collect(),
            };
            (!local.offsets.is_empty()).then(|| (id.clone(), local))
        });
        all.collect()
    }

    /// Records that the records and outputs of these copied offsets are copied too.
    pub fn confirm_offsets(&mut self, cx: &mut Context<'_>, safe: &GroupOffsets) {
        for (id, offsets) in safe {
            let Some(group) = self.by_id.get(id) else {
                continue;
            };
            let (mut committed, mut shares) = (Vec::new(), Vec::new());
            for (key, offset) in offsets {
                let safe_offset = Some(*offset);
                let is_due = |at: LocalOffset| at.is_copied && at.safe_offset != safe_offset;
                if let Some(old) = group.offsets.get(key).filter(|c| is_due(c.position())) {
                    committed.push((
                        *key,
                        Some(Committed {
                            safe_offset,
                            ..old.clone()
                        }),
                    ));
                }
                if let Some(old) = group
                    .shares
                    .get(key)
                    .filter(|s| s.position().is_some_and(is_due))
                {
                    shares.push((
                        *key,
                        ShareState {
                            safe_offset,
                            ..old.clone()
                        },
                    ));
                }
            }
            self.write_offsets(cx, id, committed);
            for (key, state) in shares {
                self.write_share_state(cx, id, key, Some(state));
            }
        }
    }

    /// Moves each offset in these partitions to where its group [resumes](PromotedLogs::resumes_at).
    pub fn lower_offsets(&mut self, cx: &mut Context<'_>, logs: &PromotedLogs) {
        for (id, local) in self.offsets_in(logs) {
            let Some(group) = self.by_id.get(&id) else {
                continue;
            };
            let (mut committed, mut shares) = (Vec::new(), Vec::new());
            for (key, offset) in logs.lowered(&local) {
                if let Some(old) = group.offsets.get(&key) {
                    let lowered = Committed {
                        offset,
                        leader_epoch: -1,
                        ..old.clone()
                    };
                    committed.push((key, Some(lowered)));
                }
                // A leader that has loaded a share group's progress cuts it off at the log's end itself.
                let state = group.shares.get(&key).filter(|state| state.token.is_none());
                shares.extend(state.map(|state| (key, state.clone().starting_at(offset))));
            }
            if !committed.is_empty() {
                self.evict_members(cx, &id);
            }
            self.write_offsets(cx, &id, committed);
            for (key, state) in shares {
                self.write_share_state(cx, &id, key, Some(state));
            }
        }
    }

    /// A running consumer keeps its position in memory. As an unknown member it cannot commit that, and it fetches the
    /// group's offsets when it joins again.
    fn evict_members(&mut self, cx: &mut Context<'_>, id: &str) {
        let Some(group) = self.by_id.get_mut(id) else {
            return;
        };
        for [member, ..] in group.members(cx.topics).members {
            // An error means that it has left.
            group.membership.leave(cx, &member, None).ok();
        }
        self.reindex(id);
    }
}
