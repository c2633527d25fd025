//! A group that uses the consumer protocol (KIP-848), in which the coordinator assigns partitions.

mod assignor;
mod describe;
mod heartbeat;
mod member;
mod subscription;

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use uuid::Uuid;

pub(crate) use heartbeat::HeartbeatError;
pub(super) use heartbeat::validate;

use super::context::{Catalog, Context, TopicPartition};
use super::record::{ConsumerRecord, Record, Viewer};
use crate::util::quote::quote;
use assignor::{Assignor, Subscriber, TopicSizes};
use member::Member;

/// The first `OffsetCommit` version that carries a member epoch.
const MEMBER_EPOCH_COMMIT_VERSION: i16 = 9;

#[derive(Debug, Default)]
pub(super) struct ConsumerGroup {
    id: String,
    /// Also the assignment epoch: targets are computed whenever it is raised.
    epoch: i32,
    members: BTreeMap<String, Member>,
    /// Partitions that some member is assigned or is still revoking.
    taken: BTreeSet<TopicPartition>,
    /// The version of the topics against which the targets were last checked.
    topics_version: Option<u64>,
    /// Members that were changed or removed since the last record.
    dirty: BTreeSet<String>,
    pub(super) empty_since_ms: u64,
}

/// The topics of each distinct subscription.
type Resolved<'a> = BTreeMap<(&'a [String], &'a str, Option<&'a Viewer>), TopicSizes>;

impl ConsumerGroup {
    pub(super) fn new(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn replay(&mut self, record: ConsumerRecord) {
        self.epoch = record.epoch;
        self.empty_since_ms = record.empty_since_ms;
        for id in &record.removed {
            self.members.remove(id);
        }
        for member in record.members {
            self.members.insert(
                member.identity.member_id.clone(),
                Member::from_record(member),
            );
        }
    }

    /// Rebuilds derived state after a replay and restarts every member's timeouts.
    pub(super) fn resume(&mut self, cx: &Context<'_>) {
        for member in self.members.values_mut() {
            self.taken.extend(member.held());
            member.session_deadline_ms = cx.now_ms + cx.config.consumer_session_timeout_ms;
            member.revoke_deadline_ms = cx.now_ms + u64::from(member.profile.rebalance_timeout_ms);
        }
    }

    pub(super) fn to_record(&self) -> Record {
        self.record_of(self.members.keys())
    }

    fn record_of<'a>(&self, ids: impl Iterator<Item = &'a String>) -> Record {
        let mut consumer = ConsumerRecord {
            epoch: self.epoch,
            empty_since_ms: self.empty_since_ms,
            ..ConsumerRecord::default()
        };
        for id in ids {
            match self.members.get(id) {
                Some(member) => consumer.members.push(member.to_record()),
                None => consumer.removed.push(id.clone()),
            }
        }
        Record {
            consumer: Some(consumer),
            ..Record::new(&self.id)
        }
    }

    fn persist(&mut self, cx: &mut Context<'_>) {
        if !self.dirty.is_empty() {
            cx.effects.records.push(self.record_of(self.dirty.iter()));
            self.dirty.clear();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn state_name(&self) -> &'static str {
        if self.is_empty() {
            "Empty"
        } else if self.members.values().all(|m| m.is_reconciled(self.epoch)) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.members.values().map(Member::bytes).sum()
    }

    fn resolve(&self, catalog: &dyn Catalog) -> Resolved<'_> {
        let mut resolved = Resolved::new();
        for wanted in self.members.values().map(|m| &m.profile.subscription) {
            let entry = resolved.entry((&wanted.topics, &wanted.regex, wanted.viewer.as_ref()));
            entry.or_insert_with(|| subscription::resolve(wanted, catalog));
        }
        resolved
    }

    pub(super) fn subscribed_topics(&self, catalog: &dyn Catalog) -> BTreeSet<Uuid> {
        self.resolve(catalog)
            .into_values()
            .flat_map(TopicSizes::into_keys)
            .collect()
    }

    /// The assignor that most members ask for.
    fn assignor(&self) -> Assignor {
        let votes = |assignor: Assignor| {
            let names = self
                .members
                .values()
                .map(|m| m.profile.subscription.assignor.as_deref());
            names.filter(|name| *name == Some(assignor.name())).count()
        };
        if votes(Assignor::Range) > votes(Assignor::Uniform) {
            Assignor::Range
        } else {
            Assignor::Uniform
        }
    }

    /// Runs the assignor and returns the targets that differ from the current ones.
    fn changed_targets(&self, catalog: &dyn Catalog) -> Vec<(String, BTreeSet<TopicPartition>)> {
        let resolved = self.resolve(catalog);
        let topics = resolved
            .values()
            .flatten()
            .map(|(id, count)| (*id, *count))
            .collect();
        let mut members: Vec<_> = self.members.iter().collect();
        // Static members keep their ranges when a restart changes their member ids.
        members.sort_by_key(|(_, member)| member.instance_id());
        let none = TopicSizes::new();
        let subscribers = members.iter().map(|(_, member)| {
            let wanted = &member.profile.subscription;
            Subscriber {
                topics: resolved
                    .get(&(&*wanted.topics, &*wanted.regex, wanted.viewer.as_ref()))
                    .unwrap_or(&none),
                previous: &member.target,
            }
        });
        let targets = self
            .assignor()
            .assign(&topics, &subscribers.collect::<Vec<_>>());
        let changed = members
            .into_iter()
            .zip(targets)
            .filter(|((_, m), target)| m.target != *target);
        changed
            .map(|((id, _), target)| (id.clone(), target))
            .collect()
    }

    /// Recomputes the targets if members or topics changed, and raises the epoch if needed.
    fn retarget(&mut self, cx: &Context<'_>, members_changed: bool) {
        if self.topics_version.replace(cx.topics_version) == Some(cx.topics_version)
            && !members_changed
        {
            return;
        }
        let changed = self.changed_targets(cx.topics);
        if changed.is_empty() && !members_changed {
            return;
        }
        for (id, target) in changed {
            if let Some(member) = self.members.get_mut(&id) {
                member.target = target;
            }
            self.dirty.insert(id);
        }
        self.epoch = self.epoch.checked_add(1).unwrap_or(1);
        let (epoch, members) = (self.epoch, self.members.len());
        tracing::info!(group = ?quote(&self.id), epoch, members, "computed group assignment");
    }

    fn static_member(&self, instance_id: &str) -> Option<&Member> {
        self.members
            .values()
            .find(|m| m.instance_id() == Some(instance_id))
    }

    /// Finds a member, unless another process has taken over its instance id.
    fn member(&self, id: &str, instance_id: Option<&str>) -> Result<&Member, ResponseError> {
        let member = self.members.get(id);
        match instance_id {
            Some(instance) if member.and_then(Member::instance_id) != instance_id => {
                self.static_member(instance)
                    .ok_or(ResponseError::UnknownMemberId)?;
                Err(ResponseError::FencedInstanceId)
            }
            _ => member.ok_or(ResponseError::UnknownMemberId),
        }
    }

    /// Removes a member. Admin clients name a static member by its instance id alone.
    pub(super) fn leave(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        instance_id: Option<&str>,
    ) -> Result<(), ResponseError> {
        let member = match instance_id {
            Some(instance) if id.is_empty() => self
                .static_member(instance)
                .ok_or(ResponseError::UnknownMemberId)?,
            _ => self.member(id, instance_id)?,
        };
        self.remove(cx, vec![member.profile.identity.member_id.clone()]);
        Ok(())
    }

    fn remove(&mut self, cx: &mut Context<'_>, ids: Vec<String>) {
        for id in ids {
            for partition in self.members.remove(&id).iter().flat_map(Member::held) {
                self.taken.remove(partition);
            }
            self.dirty.insert(id);
        }
        if self.is_empty() {
            self.empty_since_ms = cx.wall_ms;
        }
        self.retarget(cx, true);
        self.persist(cx);
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.members.values().map(Member::deadline_ms).min()
    }

    /// Removes members whose session ended or that did not revoke partitions in time.
    pub(super) fn expire(&mut self, cx: &mut Context<'_>) {
        let late = self
            .members
            .iter()
            .filter(|(_, m)| m.deadline_ms() <= cx.now_ms);
        let ids: Vec<_> = late.map(|(id, _)| id.clone()).collect();
        for id in &ids {
            tracing::info!(group = ?quote(&self.id), member = ?quote(id), "group member timed out");
        }
        if !ids.is_empty() {
            self.remove(cx, ids);
        }
    }

    pub(super) fn check_commit(
        &self,
        id: &str,
        epoch: i32,
        version: i16,
        mut partitions: impl Iterator<Item = TopicPartition>,
    ) -> Result<(), ResponseError> {
        let member = self.member(id, None)?;
        if version < MEMBER_EPOCH_COMMIT_VERSION {
            return Err(ResponseError::UnsupportedVersion);
        }
        let is_accepted = partitions.all(|partition| member.accepts_commit(epoch, &partition));
        is_accepted
            .then_some(())
            .ok_or(ResponseError::StaleMemberEpoch)
    }

    pub(super) fn check_fetch(&self, id: &str, epoch: i32) -> Result<(), ResponseError> {
        let is_admin = id.is_empty() && epoch < 0;
        if !is_admin && self.member(id, None)?.epoch != epoch {
            return Err(ResponseError::StaleMemberEpoch);
        }
        Ok(())
    }
}
