//! A member of a KIP-848 group, and the reconciliation of its assignment with its target.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use uuid::Uuid;

use crate::group::context::{Context, ENTRY_BYTES, ITEM_BYTES, TopicPartition};
use crate::group::members::Indexed;
use crate::group::record::{ClassicSettings, ConsumerMember, Identity, Partitions, Subscription};

/// The epoch of a static member that has left and is expected back.
pub(super) const STATIC_LEAVE_EPOCH: i32 = -2;

/// Partitions, each with the member epoch in which it was assigned.
type Held = BTreeMap<TopicPartition, i32>;

/// The settings that a member sends in its heartbeats.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Profile {
    pub(super) identity: Identity,
    pub(super) subscription: Subscription,
    pub(super) rack_id: Option<String>,
    pub(super) rebalance_timeout_ms: u32,
    /// Set if the member uses the classic protocol.
    pub(super) classic: Option<ClassicSettings>,
}

impl Profile {
    pub(super) fn bytes(&self) -> usize {
        ENTRY_BYTES
            + 2 * self.identity.encoded_len()
            + self.subscription.encoded_len()
            + self.subscription.topics.len() * size_of::<String>()
            + self.rack_id.as_ref().map_or(0, String::len)
            + self
                .classic
                .as_ref()
                .map_or(0, |c| c.encoded_len() + c.protocols.len() * ITEM_BYTES)
    }
}

#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) profile: Profile,
    pub(super) epoch: i32,
    pub(super) previous_epoch: i32,
    pub(super) target: BTreeSet<TopicPartition>,
    pub(super) assigned: Held,
    /// Partitions that the member was told to give up and still owns.
    pub(super) revoking: Held,
    /// Whether the member has reported that it owns `assigned`. It is not stored.
    pub(super) has_confirmed: bool,
    pub(super) session_deadline_ms: u64,
    /// Applies while `revoking` is not empty.
    pub(super) revoke_deadline_ms: u64,
    /// Set while a classic member owes a `JoinGroup` or a `SyncGroup`.
    pub(super) join_deadline_ms: Option<u64>,
    pub(super) sync_deadline_ms: Option<u64>,
}

impl Indexed for Member {
    fn id(&self) -> &str {
        &self.profile.identity.member_id
    }

    fn instance_id(&self) -> Option<&str> {
        self.profile.identity.instance_id.as_deref()
    }

    fn protocol_names(&self) -> impl Iterator<Item = &str> {
        let protocols = self.profile.classic.iter().flat_map(|c| &c.protocols);
        protocols.map(|protocol| protocol.name.as_str())
    }

    fn bytes(&self) -> usize {
        self.profile.bytes() + self.target.len() * ITEM_BYTES
    }

    fn deadline_ms(&self) -> Option<u64> {
        let revoke = (!self.revoking.is_empty()).then_some(self.revoke_deadline_ms);
        let steps = [revoke, self.join_deadline_ms, self.sync_deadline_ms];
        steps
            .into_iter()
            .flatten()
            .chain([self.session_deadline_ms])
            .min()
    }
}

impl Member {
    pub(super) fn from_record(record: ConsumerMember) -> Self {
        Self {
            profile: Profile {
                identity: record.identity,
                subscription: record.subscription,
                rack_id: record.rack_id,
                rebalance_timeout_ms: record.rebalance_timeout_ms,
                classic: record.classic,
            },
            epoch: record.epoch,
            previous_epoch: record.previous_epoch,
            target: unpack(&record.target).into_keys().collect(),
            assigned: unpack(&record.assigned),
            revoking: unpack(&record.revoking),
            ..Self::default()
        }
    }

    pub(super) fn to_record(&self) -> ConsumerMember {
        let profile = self.profile.clone();
        ConsumerMember {
            identity: profile.identity,
            subscription: profile.subscription,
            rack_id: profile.rack_id,
            rebalance_timeout_ms: profile.rebalance_timeout_ms,
            classic: profile.classic,
            epoch: self.epoch,
            previous_epoch: self.previous_epoch,
            target: pack(self.target.iter().map(|partition| (partition, &0))),
            assigned: pack(self.assigned.iter()),
            revoking: pack(self.revoking.iter()),
        }
    }

    pub(super) fn held(&self) -> impl Iterator<Item = &TopicPartition> {
        self.assigned.keys().chain(self.revoking.keys())
    }

    pub(super) fn is_classic(&self) -> bool {
        self.profile.classic.is_some()
    }

    pub(super) fn renew_session(&mut self, cx: &Context<'_>, group_id: &str) {
        let own = self
            .profile
            .classic
            .as_ref()
            .map(|c| u64::from(c.session_timeout_ms));
        self.session_deadline_ms =
            cx.now_ms + own.unwrap_or_else(|| (cx.config_of)(group_id).consumer_session_timeout_ms);
    }

    pub(super) fn is_reconciled(&self, group_epoch: i32) -> bool {
        self.epoch == group_epoch && self.assigned.len() == self.target.len()
    }

    /// The previous epoch is accepted because the response that raised it may have been lost.
    pub(super) fn accepts_heartbeat(&self, epoch: i32, owned: Option<&[TopicPartition]>) -> bool {
        let is_subset = |owned: &[_]| owned.iter().all(|p| self.assigned.contains_key(p));
        epoch == self.epoch
            || (epoch < self.epoch && epoch == self.previous_epoch && owned.is_some_and(is_subset))
    }

    /// Any epoch since the member was given the partition is accepted (KIP-1251).
    pub(super) fn accepts_commit(&self, epoch: i32, partition: &TopicPartition) -> bool {
        let since = self
            .assigned
            .get(partition)
            .or(self.revoking.get(partition));
        (*since.unwrap_or(&self.epoch)..=self.epoch).contains(&epoch)
    }

    /// Notes what a heartbeat reported, after the step of reconciliation that it caused.
    pub(super) fn confirm(&mut self, owned: Option<&[TopicPartition]>, has_changed: bool) {
        self.has_confirmed = match owned {
            Some(owned) => BTreeSet::from_iter(owned)
                .into_iter()
                .eq(self.assigned.keys()),
            None => self.has_confirmed && !has_changed,
        };
    }

    fn has_revoked(&self, owned: Option<&[TopicPartition]>) -> bool {
        owned.is_some_and(|owned| !owned.iter().any(|p| self.revoking.contains_key(p)))
    }

    /// Frees the partitions that the member was told to give up.
    pub(super) fn release(&mut self, taken: &mut BTreeSet<TopicPartition>) {
        for partition in std::mem::take(&mut self.revoking).keys() {
            taken.remove(partition);
        }
    }

    /// Takes one step towards the target. Returns whether the assigned partitions changed.
    ///
    /// A member enters the group's epoch only after revoking, and gets a partition only once it
    /// is not `taken`. No partition ever has two owners.
    pub(super) fn reconcile(
        &mut self,
        now_ms: u64,
        group_epoch: i32,
        owned: Option<&[TopicPartition]>,
        taken: &mut BTreeSet<TopicPartition>,
    ) -> bool {
        if self.has_revoked(owned) {
            self.release(taken);
        }
        if !self.revoking.is_empty() || self.is_reconciled(group_epoch) {
            return false;
        }
        let lost = self
            .assigned
            .extract_if(.., |partition, _| !self.target.contains(partition));
        self.revoking = lost.collect();
        let mut changed = !self.revoking.is_empty();
        // A client that never applied these partitions would have no revocation to report.
        if changed && !self.has_revoked(owned) {
            self.revoke_deadline_ms = now_ms + u64::from(self.profile.rebalance_timeout_ms);
            return true;
        }
        self.release(taken);
        if self.epoch != group_epoch {
            self.previous_epoch = std::mem::replace(&mut self.epoch, group_epoch);
        }
        for partition in &self.target {
            if taken.insert(*partition) {
                self.assigned.insert(*partition, group_epoch);
                changed = true;
            }
        }
        changed
    }
}

pub(super) fn by_topic<'a>(
    partitions: impl Iterator<Item = &'a TopicPartition>,
) -> BTreeMap<Uuid, Vec<i32>> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for (topic, index) in partitions {
        topics.entry(*topic).or_default().push(*index);
    }
    topics
}

fn pack<'a>(partitions: impl Iterator<Item = (&'a TopicPartition, &'a i32)>) -> Vec<Partitions> {
    let mut runs = BTreeMap::<_, Vec<_>>::new();
    for ((topic, index), epoch) in partitions {
        runs.entry((*topic, *epoch)).or_default().push(*index);
    }
    let runs = runs.into_iter();
    runs.map(|((topic, epoch), indexes)| Partitions {
        topic: topic.into(),
        indexes,
        epoch,
    })
    .collect()
}

fn unpack(runs: &[Partitions]) -> Held {
    runs.iter()
        .flat_map(|run| {
            run.indexes
                .iter()
                .map(|index| ((run.topic.into(), *index), run.epoch))
        })
        .collect()
}
