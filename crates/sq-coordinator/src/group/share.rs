//! The members of a share group (KIP-932).
//!
//! A partition may have many members, so nothing is revoked and no assignment is stored. It follows from
//! a member's position among the subscribers of each topic.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    ShareGroupHeartbeatRequest as Request, ShareGroupHeartbeatResponse as Response,
    share_group_describe_response as described, share_group_heartbeat_response as assigned,
};
use sq_util::quote::quote;

use super::consumer::HeartbeatError;
use super::context::{
    Catalog, Client, Context, ENTRY_BYTES, ITEM_BYTES, MAX_ID_BYTES, TopicInfo, wire,
};
use super::record::{Identity, Record, ShareMember, ShareRecord};

/// The type and the protocol type of a share group.
pub const SHARE: &str = "share";

/// Every member gets all partitions of a topic that has no more than this.
const MIN_ASSIGNED_PARTITIONS: usize = 16;

/// So that a member that hangs or is slow stops no partition.
const MEMBERS_PER_PARTITION: usize = 3;

const LEAVE_EPOCH: i32 = -1;

#[derive(Debug)]
struct Member {
    stored: ShareMember,
    deadline_ms: u64,
    /// A hash of the assignment that it was last sent.
    sent: Option<u64>,
}

fn member_bytes(member: &ShareMember) -> usize {
    let id_bytes = member.identity.member_id.len();
    let topics = member.topics.iter();
    let topic_bytes: usize = topics
        .map(|name| ITEM_BYTES + 2 * name.len() + id_bytes)
        .sum();
    ENTRY_BYTES + 2 * id_bytes + prost::Message::encoded_len(member) + topic_bytes
}

#[derive(Debug, Default)]
pub(super) struct ShareGroup {
    id: String,
    epoch: i32,
    members: BTreeMap<String, Member>,
    /// Sorted member ids, by topic name.
    subscribers: BTreeMap<String, Vec<String>>,
    bytes: usize,
    /// No member times out before this.
    deadline_ms: Option<u64>,
    pub(super) empty_since_ms: u64,
}

/// The partitions of the member at `rank` among `members`: a window that wraps around.
fn window(partitions: usize, rank: usize, members: usize) -> Vec<i32> {
    let width = (MEMBERS_PER_PARTITION * partitions).div_ceil(members);
    let first = rank * partitions / members;
    let steps = 0..width.max(MIN_ASSIGNED_PARTITIONS).min(partitions);
    let indexes = steps.filter_map(|step| i32::try_from((first + step) % partitions).ok());
    let mut indexes: Vec<_> = indexes.collect();
    indexes.sort_unstable();
    indexes
}

/// Checks the parts of a request that do not depend on the group.
pub(super) fn validate(request: &Request) -> Result<(), HeartbeatError> {
    let is_bad = |id: &str| id.trim().is_empty() || id.len() > MAX_ID_BYTES;
    let has_topics = request
        .subscribed_topic_names
        .iter()
        .flatten()
        .next()
        .is_some();
    let message = match request.member_epoch {
        _ if is_bad(&request.group_id) => "the group id is empty or too long",
        _ if is_bad(&request.member_id) => "the member id is empty or too long",
        _ if request.rack_id.as_deref().is_some_and(is_bad) => "the rack id is empty or too long",
        0 if !has_topics => "a joining member must subscribe to a topic",
        epoch if epoch < LEAVE_EPOCH => "the member epoch is below -1",
        _ => return Ok(()),
    };
    let message = Some(message.to_owned());
    Err(HeartbeatError(ResponseError::InvalidRequest, message))
}

impl ShareGroup {
    pub(super) fn new(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn replay(&mut self, record: ShareRecord) {
        (self.epoch, self.empty_since_ms) = (record.epoch, record.empty_since_ms);
        for id in &record.removed {
            self.take(id);
        }
        for member in record.members {
            self.put(member);
        }
    }

    fn put(&mut self, mut stored: ShareMember) {
        let id = stored.identity.member_id.clone();
        self.take(&id);
        stored.topics.sort_unstable();
        stored.topics.dedup();
        self.bytes += member_bytes(&stored);
        for name in &stored.topics {
            let ids = self.subscribers.entry(name.clone()).or_default();
            ids.insert(ids.partition_point(|other| *other < id), id.clone());
        }
        let member = Member {
            stored,
            deadline_ms: u64::MAX,
            sent: None,
        };
        self.members.insert(id, member);
    }

    fn take(&mut self, id: &str) {
        let Some(Member { stored, .. }) = self.members.remove(id) else {
            return;
        };
        self.bytes -= member_bytes(&stored);
        for name in &stored.topics {
            if let Some(ids) = self.subscribers.get_mut(name)
                && let Ok(rank) = ids.binary_search(&stored.identity.member_id)
            {
                ids.remove(rank);
                if ids.is_empty() {
                    self.subscribers.remove(name);
                }
            }
        }
    }

    fn record(&self, members: Vec<ShareMember>, removed: Vec<String>) -> Record {
        Record {
            share: Some(ShareRecord {
                epoch: self.epoch,
                empty_since_ms: self.empty_since_ms,
                members,
                removed,
            }),
            ..Record::new(&self.id)
        }
    }

    pub(super) fn to_record(&self) -> Record {
        let members = self.members.values().map(|member| member.stored.clone());
        self.record(members.collect(), Vec::new())
    }

    pub(super) fn resume(&mut self, cx: &mut Context<'_>) {
        let deadline_ms = cx.now_ms + (cx.config_of)(&self.id).share.session_timeout_ms;
        for member in self.members.values_mut() {
            member.deadline_ms = deadline_ms;
        }
        self.deadline_ms = (!self.is_empty()).then_some(deadline_ms);
    }

    pub(super) fn member_count(&self) -> usize {
        self.members.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn state_name(&self) -> &'static str {
        if self.is_empty() { "Empty" } else { "Stable" }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.deadline_ms
    }

    pub(super) fn expire(&mut self, cx: &mut Context<'_>) {
        let late = self
            .members
            .iter()
            .filter(|(_, m)| m.deadline_ms <= cx.now_ms);
        let ids: Vec<_> = late.map(|(id, _)| id.clone()).collect();
        for id in &ids {
            tracing::info!(group = ?quote(&self.id), member = ?quote(id), "share group member timed out");
        }
        if !ids.is_empty() {
            self.remove(cx, ids);
        }
        self.deadline_ms = self.members.values().map(|m| m.deadline_ms).min();
    }

    fn remove(&mut self, cx: &mut Context<'_>, ids: Vec<String>) {
        for id in &ids {
            self.take(id);
        }
        if self.is_empty() {
            self.empty_since_ms = cx.wall_ms;
        }
        self.raise_epoch();
        cx.effects.records.push(self.record(Vec::new(), ids));
    }

    fn raise_epoch(&mut self) {
        self.epoch = self.epoch.checked_add(1).unwrap_or(1).max(1);
    }

    fn assignment<'a>(
        &self,
        member: &ShareMember,
        topics: &'a dyn Catalog,
    ) -> Vec<(TopicInfo<'a>, Vec<i32>)> {
        let windows = member.topics.iter().filter_map(|name| {
            let (topic, ids) = (topics.named(name)?, self.subscribers.get(name)?);
            let rank = ids.binary_search(&member.identity.member_id).ok()?;
            Some((
                topic,
                window(topic.partitions.try_into().ok()?, rank, ids.len()),
            ))
        });
        windows.collect()
    }

    /// Handles a request that passed [`validate`].
    pub(super) fn heartbeat(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        request: &Request,
    ) -> Result<Response, HeartbeatError> {
        let (id, epoch) = (request.member_id.as_str(), request.member_epoch);
        let response = Response::default().with_member_id(Some(wire(id)));
        let old = self.members.get(id);
        let mut sent = old.filter(|m| m.stored.epoch == epoch).and_then(|m| m.sent);
        let old = old.map(|member| member.stored.clone());
        match &old {
            _ if epoch == 0 => {}
            None => return Err(ResponseError::UnknownMemberId.into()),
            Some(_) if epoch == LEAVE_EPOCH => {
                self.remove(cx, vec![id.to_owned()]);
                return Ok(response.with_member_epoch(LEAVE_EPOCH));
            }
            // With the previous epoch, the last response was lost.
            Some(old) if epoch == old.epoch || epoch == old.previous_epoch => {}
            Some(_) => return Err(ResponseError::FencedMemberEpoch.into()),
        }
        let mut member = updated(old.clone(), client, request);
        if old.as_ref() != Some(&member) {
            self.admit(cx, old.as_ref(), &member)?;
            self.put(member.clone());
        }
        let assignment = self.assignment(&member, cx.topics).into_iter();
        let assignment: Vec<_> = assignment
            .map(|(topic, indexes)| (topic.id, indexes))
            .collect();
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&assignment);
        let is_new = sent.replace(hash) != Some(hash);
        if is_new {
            self.raise_epoch();
            (member.previous_epoch, member.epoch) = (epoch, self.epoch);
        }
        let config = (cx.config_of)(&self.id).share;
        let interval_ms = config
            .heartbeat_interval_ms
            .min(config.session_timeout_ms / 3);
        let response = response
            .with_member_epoch(member.epoch)
            .with_heartbeat_interval_ms(interval_ms.try_into().unwrap_or(i32::MAX));
        if old.as_ref() != Some(&member) {
            self.put(member.clone());
            cx.effects
                .records
                .push(self.record(vec![member], Vec::new()));
        }
        if let Some(member) = self.members.get_mut(id) {
            (member.deadline_ms, member.sent) = (cx.now_ms + config.session_timeout_ms, sent);
            self.deadline_ms = Some(member.deadline_ms.min(self.deadline_ms.unwrap_or(u64::MAX)));
        }
        // A member names its topics again after an error, when it may have missed a response.
        let sends = is_new || request.subscribed_topic_names.is_some();
        let topics = assignment.into_iter().map(|(id, indexes)| {
            let topic = assigned::TopicPartitions::default();
            topic.with_topic_id(id).with_partitions(indexes)
        });
        let assignment = || assigned::Assignment::default().with_topic_partitions(topics.collect());
        Ok(response.with_assignment(sends.then(assignment)))
    }

    fn admit(
        &self,
        cx: &mut Context<'_>,
        old: Option<&ShareMember>,
        new: &ShareMember,
    ) -> Result<(), HeartbeatError> {
        let growth = member_bytes(new).saturating_sub(old.map_or(0, member_bytes));
        let message = if old.is_none() && self.members.len() >= cx.config.max_size {
            "the group has group.max_size members"
        } else if cx.admit(self.bytes, growth).is_err() {
            "the member would exceed group.memory_bytes or the size limit of a group"
        } else {
            return Ok(());
        };
        let message = Some(message.to_owned());
        Err(HeartbeatError(ResponseError::GroupMaxSizeReached, message))
    }

    pub(super) fn subscribes_to(&self, topic: &str) -> bool {
        self.subscribers.contains_key(topic)
    }

    pub(super) fn topics(&self) -> impl Iterator<Item = &str> {
        self.subscribers.keys().map(String::as_str)
    }

    /// Member id, client id and host.
    pub(super) fn identities(&self) -> Vec<[String; 3]> {
        let all = self.members.values().map(|member| &member.stored.identity);
        all.map(|m| [&m.member_id, &m.client_id, &m.client_host].map(String::clone))
            .collect()
    }

    pub(super) fn describe(&self, topics: &dyn Catalog) -> described::DescribedGroup {
        let members = self.members.values().map(|Member { stored, .. }| {
            let assigned = self.assignment(stored, topics).into_iter();
            let assigned = assigned.map(|(topic, indexes)| {
                described::TopicPartitions::default()
                    .with_topic_id(topic.id)
                    .with_topic_name(wire(topic.name).into())
                    .with_partitions(indexes)
            });
            let names = stored.topics.iter().map(|name| wire(name).into());
            described::Member::default()
                .with_member_id(wire(&stored.identity.member_id))
                .with_rack_id(stored.rack_id.as_deref().map(wire))
                .with_member_epoch(stored.epoch)
                .with_client_id(wire(&stored.identity.client_id))
                .with_client_host(wire(&stored.identity.client_host))
                .with_subscribed_topic_names(names.collect())
                .with_assignment(
                    described::Assignment::default().with_topic_partitions(assigned.collect()),
                )
        });
        described::DescribedGroup::default()
            .with_group_state(wire(self.state_name()))
            .with_group_epoch(self.epoch)
            .with_assignment_epoch(self.epoch)
            .with_assignor_name(wire("simple"))
            .with_members(members.collect())
    }
}

/// Applies the fields that a request sets. Null means unchanged.
fn updated(old: Option<ShareMember>, client: &Client, request: &Request) -> ShareMember {
    let mut member = old.unwrap_or_default();
    member.identity = Identity {
        member_id: request.member_id.to_string(),
        instance_id: None,
        client_id: client.id.clone(),
        client_host: client.host.clone(),
    };
    if let Some(rack_id) = &request.rack_id {
        member.rack_id = Some(rack_id.to_string());
    }
    if let Some(names) = &request.subscribed_topic_names {
        member.topics = names.iter().map(|name| name.to_string()).collect();
        member.topics.sort_unstable();
        member.topics.dedup();
    }
    member
}

#[test]
fn every_partition_has_several_members() {
    for partitions in [1, 16, 17, 50, 1_000] {
        for members in [1, 2, 3, 7, 64, 333] {
            let mut counts = vec![0; partitions];
            for index in (0..members).flat_map(|rank| window(partitions, rank, members)) {
                counts[usize::try_from(index).unwrap()] += 1;
            }
            let least = if partitions <= 16 {
                members
            } else {
                members.min(3)
            };
            assert!(
                counts.iter().all(|count| (least..=members).contains(count)),
                "{partitions} {members}"
            );
        }
    }
}
