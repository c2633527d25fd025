//! A group that uses the consumer protocol (KIP-848), in which the coordinator assigns partitions.

mod assignor;
mod classic;
mod convert;
mod describe;
mod heartbeat;
mod member;
mod subscription;
mod target;

use std::collections::BTreeSet;

use kafka_protocol::ResponseError;

pub use heartbeat::HeartbeatError;
pub(super) use heartbeat::validate;

use super::context::{Context, ITEM_BYTES, TopicPartition};
use super::members::{Indexed, Members};
use super::record::{ConsumerRecord, Record};
use member::Member;
use subscription::Patterns;

/// The first `OffsetCommit` version that carries a member epoch.
const MEMBER_EPOCH_COMMIT_VERSION: i16 = 9;

#[derive(Debug, Default)]
pub(super) struct ConsumerGroup {
    id: String,
    /// Also the assignment epoch: targets are computed whenever it is raised.
    epoch: i32,
    members: Members<Member>,
    /// Partitions that some member is assigned or is still revoking.
    taken: BTreeSet<TopicPartition>,
    /// Partitions that are in no target, but are `taken` or wait for the next assignment.
    untargeted: BTreeSet<TopicPartition>,
    patterns: Patterns,
    /// The smallest growth of the targets that the memory limits refused.
    withheld_bytes: Option<usize>,
    /// The version of the topics against which the targets were last checked.
    topics_version: Option<u64>,
    /// A hash of the members' topics when the targets were last computed.
    resolved_hash: Option<u64>,
    /// Whether members have changed since the targets were computed.
    is_outdated: bool,
    /// A large group computes no targets before this.
    next_assignment_ms: u64,
    /// Members that were changed or removed since the last record.
    dirty: BTreeSet<String>,
    pub(super) empty_since_ms: u64,
}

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
            self.members.insert(Member::from_record(member));
        }
    }

    /// Rebuilds derived state after a replay and restarts every member's timeouts.
    pub(super) fn resume(&mut self, cx: &mut Context<'_>) {
        self.members.update_all(|member| {
            self.taken.extend(member.held());
            member.renew_session(cx, &self.id);
            member.revoke_deadline_ms = cx.now_ms + u64::from(member.profile.rebalance_timeout_ms);
        });
        self.find_untargeted();
        self.restore_patterns(cx.topics);
        self.start_match_jobs(cx);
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

    pub(super) fn member_ids(&self) -> Vec<String> {
        self.members.keys().cloned().collect()
    }

    pub(super) fn member_count(&self) -> usize {
        self.members.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn state_name(&self) -> &'static str {
        if self.is_empty() {
            "Empty"
        } else if !self.is_outdated && self.members.values().all(|m| m.is_reconciled(self.epoch)) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.members.bytes() + self.untargeted.len() * ITEM_BYTES + self.patterns.bytes()
    }

    fn static_member(&self, instance_id: &str) -> Option<&Member> {
        self.members.get(self.members.static_id(instance_id)?)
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

    /// Lets a member take or give up partitions.
    fn hand_over<T>(
        &mut self,
        id: &str,
        step: impl FnOnce(&mut Member, &mut BTreeSet<TopicPartition>) -> T,
    ) -> Result<T, ResponseError> {
        let output = self.members.update(id, |member| {
            let untargeted = member.held().filter(|p| self.untargeted.contains(p));
            let untargeted: Vec<_> = untargeted.copied().collect();
            let output = step(member, &mut self.taken);
            for partition in untargeted.iter().filter(|p| !self.taken.contains(p)) {
                self.untargeted.remove(partition);
            }
            output
        });
        output.ok_or(ResponseError::UnknownMemberId)
    }

    fn renew_session(&mut self, cx: &Context<'_>, id: &str) {
        self.members.update(id, |m| m.renew_session(cx, &self.id));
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
        self.remove(cx, vec![member.profile.identity.member_id.clone()], false);
        Ok(())
    }

    fn remove(&mut self, cx: &mut Context<'_>, ids: Vec<String>, timed_out: bool) {
        for id in ids {
            if let Some(member) = self.members.remove(&id) {
                // A static member has said that it leaves, and then stayed away.
                if member.epoch != member::STATIC_LEAVE_EPOCH {
                    cx.note_departure(&self.id, &member.profile.identity, timed_out);
                }
                for partition in member.held() {
                    self.taken.remove(partition);
                }
                // They stay counted, so that the other members can take them over.
                self.untargeted.extend(member.target);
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
        #[cfg(test)]
        self.members.check();
        let assignment = self.is_outdated.then_some(self.next_assignment_ms);
        assignment
            .into_iter()
            .chain(self.members.deadline_ms())
            .min()
    }

    /// Removes members whose session ended or that did not revoke partitions in time, and computes a
    /// postponed assignment.
    pub(super) fn expire(&mut self, cx: &mut Context<'_>) {
        let late = self
            .members
            .iter()
            .filter(|(_, m)| m.deadline_ms().is_some_and(|at| at <= cx.now_ms));
        let ids: Vec<_> = late.map(|(id, _)| id.clone()).collect();
        if !ids.is_empty() {
            self.remove(cx, ids, true);
        } else if self.is_outdated {
            self.retarget(cx, false);
            self.persist(cx);
        }
        self.members.update_all(|_| {});
    }

    pub(super) fn check_commit(
        &self,
        id: &str,
        instance_id: Option<&str>,
        epoch: i32,
        version: i16,
        mut partitions: impl Iterator<Item = TopicPartition>,
    ) -> Result<(), ResponseError> {
        let is_consumer = self.members.get(id).is_some_and(|m| !m.is_classic());
        let member = self.member(id, instance_id.filter(|_| !is_consumer))?;
        if is_consumer && version < MEMBER_EPOCH_COMMIT_VERSION {
            return Err(ResponseError::UnsupportedVersion);
        }
        if partitions.all(|partition| member.accepts_commit(epoch, &partition)) {
            Ok(())
        } else if is_consumer {
            Err(ResponseError::StaleMemberEpoch)
        } else {
            Err(ResponseError::IllegalGeneration)
        }
    }

    pub(super) fn check_fetch(&self, id: &str, epoch: i32) -> Result<(), ResponseError> {
        let is_admin = id.is_empty() && epoch < 0;
        if !is_admin && self.member(id, None)?.epoch != epoch {
            return Err(ResponseError::StaleMemberEpoch);
        }
        Ok(())
    }
}
