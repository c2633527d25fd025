//! The requests of share groups, and the progress that the coordinator stores for their partitions.
//! [`crate::share`] describes the protocol.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse, share_group_describe_response,
};
use rand::RngExt;
use sq_config::OffsetReset;
use sq_protocol::admin::undo::Cause;
use uuid::Uuid;

use super::consumer::HeartbeatError;
use super::context::{Client, Context, ENTRY_BYTES, TopicInfo, TopicPartition};
use super::record::{Record, ShareState, ShareStateRecord};
use super::requests::check_group_id;
use super::share::{self, ShareGroup};
use super::{Group, Groups, Membership, group_bytes};
use crate::share::{Answer, Key, PartitionStatus, Progress, Request, Store};

impl ShareState {
    pub(super) fn bytes(&self) -> usize {
        ENTRY_BYTES + self.progress.as_ref().map_or(0, Progress::bytes)
    }

    fn has_dead_letters(&self) -> bool {
        self.progress
            .as_ref()
            .is_some_and(|progress| progress.dead_letters() > 0)
    }
}

/// `None` deletes the state.
pub(super) fn to_record(
    id: &str,
    (topic, partition): TopicPartition,
    state: Option<ShareState>,
) -> Record {
    Record {
        share_state: Some(ShareStateRecord {
            topic: topic.into(),
            partition,
            state,
        }),
        ..Record::new(id)
    }
}

impl Group {
    pub(super) fn shares_of(
        &self,
        topic: Uuid,
    ) -> impl Iterator<Item = (&TopicPartition, &ShareState)> {
        self.shares.range((topic, 0)..=(topic, i32::MAX))
    }

    /// The state of a partition that the group has not read. One that was added after the group began the
    /// topic holds only new work.
    fn first_share_state(&self, topic: TopicInfo<'_>, partition: i32) -> ShareState {
        let first = self.shares_of(topic.id).next();
        let known = first.map_or(topic.partitions, |(_, state)| state.topic_partitions);
        ShareState {
            progress: (partition >= known).then(Progress::default),
            topic_partitions: known,
            ..ShareState::default()
        }
    }

    /// The partitions of a share group's topics, except those that a first fetch would start at their end.
    pub(super) fn share_status(&self, cx: &Context<'_>, id: &str) -> Vec<PartitionStatus> {
        let Membership::Share(members) = &self.membership else {
            return Vec::new();
        };
        let read: BTreeSet<_> = self.shares.keys().map(|(topic, _)| *topic).collect();
        let read = read.into_iter().filter_map(|id| cx.topics.with_id(id));
        let subscribed = members.topics().filter_map(|name| cx.topics.named(name));
        let topics: BTreeMap<_, _> = read
            .chain(subscribed)
            .map(|topic| (topic.name, topic))
            .collect();
        let skips_old = (cx.config_of)(id).share.auto_offset_reset == OffsetReset::Latest;
        let mut all = Vec::new();
        for topic in topics.into_values() {
            for partition in 0..topic.partitions {
                let progress = match self.shares.get(&(topic.id, partition)) {
                    Some(state) => state.progress.clone(),
                    None => self.first_share_state(topic, partition).progress,
                };
                if progress.is_some() || !skips_old {
                    all.push(PartitionStatus {
                        is_new: progress.is_none(),
                        ..PartitionStatus::new(topic.name, partition, progress.unwrap_or_default())
                    });
                }
            }
        }
        all
    }
}

impl Groups {
    /// The members of a share group. Replaces those of another kind of group.
    pub(super) fn replayed_share_group(&mut self, id: &str) -> Option<&mut ShareGroup> {
        let membership = &mut self.get_or_create(id).membership;
        if !membership.is_share() {
            *membership = Membership::Share(ShareGroup::new(id));
        }
        match membership {
            Membership::Share(group) => Some(group),
            _ => None,
        }
    }

    pub(super) fn apply_share_state(&mut self, id: &str, record: ShareStateRecord) {
        let key = (record.topic.into(), record.partition);
        let after = record.state.as_ref().map_or(0, ShareState::bytes);
        let old = match record.state {
            Some(state) => {
                // A backup has no record of the members.
                self.replayed_share_group(id);
                self.get_or_create(id).shares.insert(key, state)
            }
            None => self
                .by_id
                .get_mut(id)
                .and_then(|group| group.shares.remove(&key)),
        };
        self.resize(id, old.as_ref().map_or(0, ShareState::bytes), after);
    }

    pub(super) fn write_share_state(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        key: TopicPartition,
        state: Option<ShareState>,
    ) {
        let record = to_record(id, key, state);
        self.replay(record.clone());
        cx.effects.records.push(record);
    }

    fn share_group(&self, id: &str) -> Result<(&Group, &ShareGroup), ResponseError> {
        check_group_id(id)?;
        let group = self.by_id.get(id).ok_or(ResponseError::GroupIdNotFound)?;
        match &group.membership {
            Membership::Share(members) => Ok((group, members)),
            _ => Err(ResponseError::GroupIdNotFound),
        }
    }

    pub fn share_heartbeat(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        request: &ShareGroupHeartbeatRequest,
    ) -> Result<ShareGroupHeartbeatResponse, HeartbeatError> {
        share::validate(request)?;
        let id = request.group_id.as_str();
        let response = match self.membership(id) {
            Some(Membership::Share(group)) => group.heartbeat(cx, client, request)?,
            Some(other) => {
                let message = format!(
                    "the id belongs to a {} group; delete that group or use another id",
                    other.type_name()
                );
                return Err(HeartbeatError(
                    ResponseError::GroupIdNotFound,
                    Some(message),
                ));
            }
            // This makes a member join again whose group was deleted while it hung.
            None if request.member_epoch > 0 => return Err(ResponseError::UnknownMemberId.into()),
            None if request.member_epoch < 0 => return Err(ResponseError::GroupIdNotFound.into()),
            None => {
                let mut group = ShareGroup::new(id);
                let response = group.heartbeat(cx, client, request)?;
                self.get_or_create(id).membership = Membership::Share(group);
                response
            }
        };
        // A routine heartbeat only postpones a deadline.
        if !cx.effects.records.is_empty() {
            self.reindex(id);
        }
        Ok(response)
    }

    pub fn describe_share(
        &self,
        cx: &Context<'_>,
        id: &str,
    ) -> Result<share_group_describe_response::DescribedGroup, ResponseError> {
        Ok(self.share_group(id)?.1.describe(cx.topics))
    }

    pub fn share_status(
        &self,
        cx: &Context<'_>,
        id: &str,
    ) -> Result<Vec<PartitionStatus>, ResponseError> {
        Ok(self.share_group(id)?.0.share_status(cx, id))
    }

    /// The partitions in which a group's records wait for their dead letters.
    pub fn due_dead_letters(&self, cx: &Context<'_>, id: &str) -> Vec<PartitionStatus> {
        let states = self
            .by_id
            .get(id)
            .into_iter()
            .flat_map(|group| &group.shares);
        let due = states.filter_map(|((topic, partition), state)| {
            let progress = state
                .progress
                .as_ref()
                .filter(|_| state.has_dead_letters())?;
            let name = cx.topics.with_id(*topic)?.name;
            Some(PartitionStatus::new(name, *partition, progress.clone()))
        });
        due.collect()
    }

    /// Handles a request of a partition's leader.
    pub fn serve_share(
        &mut self,
        cx: &mut Context<'_>,
        request: Request,
    ) -> Result<Answer, ResponseError> {
        match request {
            Request::Load(key) => self.load_share(cx, &key),
            Request::Store(store) => self.store_share(cx, store).map(|()| Answer::default()),
        }
    }

    fn load_share(&mut self, cx: &mut Context<'_>, key: &Key) -> Result<Answer, ResponseError> {
        let (group, members) = self.share_group(&key.group_id)?;
        let topic = cx.topics.with_id(key.topic());
        let topic = topic.filter(|topic| (0..topic.partitions).contains(&key.partition));
        let topic = topic.ok_or(ResponseError::UnknownTopicOrPartition)?;
        let partition = (topic.id, key.partition);
        let state = group.shares.get(&partition);
        if !members.subscribes_to(topic.name) && !state.is_some_and(ShareState::has_dead_letters) {
            return Err(ResponseError::UnknownMemberId);
        }
        let mut state = match state {
            Some(state) => state.clone(),
            None if cx.free_bytes < ENTRY_BYTES => return Err(ResponseError::GroupMaxSizeReached),
            None => group.first_share_state(topic, key.partition),
        };
        let token = cx.rng.random();
        (state.token, state.sequence) = (Some(token), 0);
        let answer = Answer {
            token,
            progress: state.progress.clone(),
            ..Answer::default()
        };
        self.write_share_state(cx, &key.group_id, partition, Some(state));
        Ok(answer)
    }

    fn store_share(&mut self, cx: &mut Context<'_>, store: Store) -> Result<(), ResponseError> {
        let (id, partition) = (
            &store.key.group_id,
            (store.key.topic(), store.key.partition),
        );
        let state = self
            .by_id
            .get(id)
            .and_then(|group| group.shares.get(&partition));
        let state = state.filter(|state| state.token == Some(store.token));
        let state = state.ok_or(ResponseError::FencedStateEpoch)?;
        if store.progress.is_some() && store.sequence > state.sequence {
            let state = ShareState {
                progress: store.progress,
                sequence: store.sequence,
                ..*state
            };
            self.write_share_state(cx, id, partition, Some(state));
        }
        Ok(())
    }

    /// Fails unless the share group has no members.
    fn idle_share_group(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
    ) -> Result<&Group, ResponseError> {
        // A session may have ended since the last timer tick.
        self.expire_members(cx, id);
        match self.share_group(id)? {
            (group, members) if members.is_empty() => Ok(group),
            _ => Err(ResponseError::NonEmptyGroup),
        }
    }

    /// Sets start offsets in existing partitions, and creates the group if needed. `None` leaves the
    /// start to `share.auto.offset.reset`.
    pub fn reset_share_offsets(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        offsets: BTreeMap<TopicPartition, Option<u64>>,
    ) -> Result<(), ResponseError> {
        check_group_id(id)?;
        let exists = self.by_id.contains_key(id);
        let none = BTreeMap::new();
        let shares = if exists {
            &self.idle_share_group(cx, id)?.shares
        } else {
            &none
        };
        let added = offsets
            .keys()
            .filter(|key| !shares.contains_key(key))
            .count();
        if added * ENTRY_BYTES + if exists { 0 } else { group_bytes(id) } > cx.free_bytes {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        let starts = offsets.iter();
        let starts = starts.map(|(key, offset)| (*key, offset.map(u64::cast_signed)));
        let starts: Vec<_> = starts.collect();
        let states = offsets.into_iter().map(|(key, offset)| {
            let old = shares.get(&key);
            let partitions = cx.topics.with_id(key.0).map_or(0, |topic| topic.partitions);
            let progress = offset.map(|offset| {
                let mut progress = old.and_then(|old| old.progress.clone()).unwrap_or_default();
                progress.reset(offset);
                progress
            });
            let state = ShareState {
                progress,
                topic_partitions: old.map_or(partitions, |old| old.topic_partitions),
                ..ShareState::default()
            };
            (key, state)
        });
        let states: Vec<_> = states.collect();
        self.keep_earlier(cx, id, Cause::Reset, starts);
        for (key, state) in states {
            self.write_share_state(cx, id, key, Some(state));
        }
        Ok(())
    }

    /// Deletes the progress in these topics. Tells for each whether there was any.
    pub fn delete_share_offsets(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        topics: &[Uuid],
    ) -> Result<Vec<bool>, ResponseError> {
        let group = self.idle_share_group(cx, id)?;
        let states = topics.iter().flat_map(|topic| group.shares_of(*topic));
        let all: Vec<_> = states.map(|(key, _)| (*key, None)).collect();
        self.keep_earlier(cx, id, Cause::Deletion, all);
        let deleted = topics.iter().map(|topic| {
            let states = self
                .by_id
                .get(id)
                .into_iter()
                .flat_map(|group| group.shares_of(*topic));
            let keys: Vec<_> = states.map(|(key, _)| *key).collect();
            for key in &keys {
                self.write_share_state(cx, id, *key, None);
            }
            !keys.is_empty()
        });
        Ok(deleted.collect())
    }

    /// A queue may be idle for any time, so only the deletion of its topic ends its progress. A coordinator
    /// knows every topic in its log, because its metadata is no older than its election.
    pub(super) fn forget_deleted_shares(&mut self, cx: &mut Context<'_>, id: &str) {
        let keys = self
            .by_id
            .get(id)
            .into_iter()
            .flat_map(|group| group.shares.keys());
        let deleted =
            keys.filter(|(id, _)| cx.topics.with_id(*id).is_none() && !cx.topics.is_held(*id));
        for key in deleted.copied().collect::<Vec<_>>() {
            self.write_share_state(cx, id, key, None);
        }
    }
}
