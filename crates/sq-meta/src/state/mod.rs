//! The deterministic metadata state machine.
//!
//! Commands are validated first, so a refused one changes nothing.
//!
//! Rules:
//! - Keep no `MetaState` across a change, because the change would have to copy it. The same holds for the broker's
//!   `TopicMap` and `AccessControl`.
//!   Checked by `a_postponed_snapshot_holds_no_earlier_state`.

pub(crate) mod access;
pub(crate) mod archive;
pub(crate) mod change;
pub(crate) mod claims;
pub(crate) mod command;
pub(crate) mod cuts;
pub(crate) mod defaults;
pub(crate) mod deletion_times;
mod failover;
mod features;
pub(crate) mod feed;
pub(crate) mod holds;
pub(crate) mod levels;
pub(crate) mod lineage;
mod load;
pub(crate) mod losses;
mod member;
pub(crate) mod mirror;
pub(crate) mod mirror_evidence;
pub(crate) mod mirror_switch;
pub(crate) mod operation;
pub(crate) mod outcome;
pub(crate) mod overrides;
pub(crate) mod owners;
mod partition;
pub(crate) mod placement;
pub(crate) mod reassignment;
mod recovery;
mod repair;
mod retention;
pub(crate) mod returns;
mod roll;
pub(crate) mod stores;
pub(crate) mod tier;
mod topic;
pub(crate) mod undo;
pub(crate) mod undo_change;
mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use sq_storage::TopicName;

pub use access::{AccessChange, AccessControl, Acl, Credential, DecoyKey};
pub(crate) use features::Features;
pub use load::Load;
pub use member::{MAX_LISTENERS, Member, MemberState};
pub use partition::{ActiveSegment, Link, LinkState, Partition, SealedSegment, Segment};
pub use topic::{Broker, Deleted, MAX_PARTITIONS_PER_TOPIC, Topic};
pub use validate::Violation;

use load::Loads;
use operation::{Operation, ProposalId};
use outcome::{Outcome, Rejection};

use crate::ids::{BrokerId, PartitionId, TopicId};

/// The complete metadata at one revision.
///
/// Clones share topics and partitions, copy-on-write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetaState {
    pub(crate) revision: u64,
    pub(crate) next_producer_id: i64,
    pub(crate) brokers: BTreeMap<BrokerId, Arc<Broker>>,
    pub(crate) topics: BTreeMap<TopicId, Arc<Topic>>,
    pub(crate) deleted: BTreeMap<TopicId, Deleted>,
    pub(crate) members: BTreeMap<BrokerId, Arc<Member>>,
    /// The last proposal applied for each broker, to skip duplicates.
    pub(crate) last_proposals: BTreeMap<BrokerId, ProposalId>,
    pub(crate) access: Arc<AccessControl>,
    pub(crate) features: Features,
    pub(crate) archives: BTreeMap<PartitionId, Arc<archive::Archive>>,
    pub(crate) tiers: BTreeMap<PartitionId, Arc<tier::Tier>>,
    pub(crate) backups: tier::Backups,
    pub(crate) claims: claims::Claims,
    pub(crate) cuts: cuts::Cuts,
    pub(crate) defaults: BTreeMap<String, String>,
    pub(crate) reported_defaults: BTreeMap<BrokerId, BTreeMap<String, String>>,
    pub(crate) placement: placement::Placement,
    pub(crate) lineage: lineage::Lineage,
    pub(crate) losses: Arc<losses::Losses>,
    pub(crate) mirrors: BTreeMap<String, Arc<mirror::Mirror>>,
    pub(crate) overrides: overrides::Overrides,
    pub(crate) returns: BTreeMap<TopicId, Arc<returns::Returns>>,
    pub(crate) undo: undo::Undo,
    /// The topics by name, derived from `topics`.
    names: BTreeMap<TopicName, TopicId>,
    /// Each broker's load, derived from `topics`.
    loads: Loads,
    feed: feed::Feed,
}

impl MetaState {
    /// The number of commands that changed the state.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The first unallocated producer id.
    pub fn next_producer_id(&self) -> i64 {
        self.next_producer_id
    }

    /// The brokers that ever registered, by id.
    pub fn brokers(&self) -> impl ExactSizeIterator<Item = &Arc<Broker>> {
        self.brokers.values()
    }

    /// A broker.
    pub fn broker(&self, id: BrokerId) -> Option<&Arc<Broker>> {
        self.brokers.get(&id)
    }

    /// The topics, sorted by name.
    pub fn topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.names.values().filter_map(|id| self.topics.get(id))
    }

    /// A topic by its id.
    pub fn topic(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.topics.get(&id)
    }

    /// A topic by its name.
    pub fn topic_named(&self, name: &TopicName) -> Option<&Arc<Topic>> {
        self.names.get(name).and_then(|id| self.topics.get(id))
    }

    /// The topics that were deleted and whose name is not free yet.
    pub fn deleted(&self) -> impl ExactSizeIterator<Item = (TopicId, &Deleted)> {
        self.deleted.iter().map(|(id, deleted)| (*id, deleted))
    }

    /// A partition.
    pub fn partition(&self, id: PartitionId) -> Option<&Arc<Partition>> {
        let topic = self.topics.get(&id.topic)?;
        topic.partitions.get(usize::try_from(id.partition).ok()?)
    }

    /// A broker's load.
    pub fn load(&self, broker: BrokerId) -> Load {
        self.loads.of(broker)
    }

    /// Applies an operation. After a rejection, the state is unchanged.
    #[expect(clippy::too_many_lines, reason = "one arm for each operation")]
    pub fn execute(&mut self, operation: &Operation) -> Result<Outcome, Rejection> {
        match operation {
            Operation::RegisterBroker(broker) => return self.register_broker(broker),
            Operation::AddMember {
                directory,
                peer_address,
            } => {
                return Ok(Outcome::MemberAdded(
                    self.add_member(*directory, peer_address)?,
                ));
            }
            Operation::RegisterMember {
                broker,
                directory,
                peer_address,
            } => self.register_member(broker, *directory, peer_address)?,
            Operation::SetMemberState {
                broker,
                state,
                force,
            } => self.set_member_state(*broker, *state, *force)?,
            Operation::SetListeners { broker, listeners } => {
                self.set_listeners(*broker, listeners)?;
            }
            Operation::ReportProtection {
                broker,
                protection,
                force,
            } => self.report_protection(*broker, *protection, *force)?,
            Operation::MarkProgress { broker, stored } => self.mark_progress(*broker, *stored),
            Operation::RaiseFeatureLevel {
                level,
                supported_by,
            } => self.raise_feature_level(*level, supported_by)?,
            Operation::CreateTopic(topic) => return self.create_topic(topic),
            Operation::AddPartitions {
                topic,
                first_index,
                partitions,
            } => self.add_partitions(*topic, *first_index, partitions)?,
            Operation::SetTopicConfigs { topic, configs } => {
                self.set_topic_configs(*topic, configs)?;
            }
            Operation::DeleteTopic { topic } => return self.delete_topic(*topic),
            Operation::ForgetDeleted { topic, broker } => {
                return Ok(self.forget_deleted(*topic, *broker));
            }
            Operation::Undo(change) => self.change_undo(change)?,
            Operation::Mirror(name, change) => self.change_mirror(name, change)?,
            Operation::PrepareSegment {
                partition,
                epoch,
                predecessor,
                attempt,
                successor,
            } => {
                return self.prepare_segment(*partition, *epoch, *predecessor, *attempt, successor);
            }
            Operation::SealSegment {
                partition,
                epoch,
                segment,
                end,
                successor,
            } => return self.seal_segment(*partition, *epoch, *segment, *end, *successor),
            Operation::AbandonSegment {
                partition,
                epoch,
                segment,
            } => return self.abandon_segment(*partition, *epoch, *segment),
            Operation::AdvanceLogStart {
                partition,
                epoch,
                log_start,
            } => return self.advance_log_start(*partition, *epoch, *log_start),
            Operation::SetLogStart {
                partition,
                epoch,
                log_start,
            } => return self.set_log_start(*partition, *epoch, *log_start),
            Operation::SetReplicas {
                partition,
                segment,
                expected,
                replicas,
            } => self.set_replicas(*partition, *segment, expected, replicas)?,
            Operation::Archive {
                partition,
                epoch,
                change,
            } => self.change_archive(*partition, *epoch, change)?,
            Operation::RecordLoss(partition, loss) => self.record_loss(*partition, loss)?,
            Operation::BeginFailover {
                partition,
                expected_epoch,
                candidate,
            } => return self.nominate(*partition, *expected_epoch, *candidate),
            Operation::BeginUncheckedFailover { partition } => {
                return self.begin_failover(*partition, None);
            }
            Operation::ElectLeader {
                partition,
                epoch,
                leader,
                ends,
                segment,
            } => return self.elect_leader(*partition, *epoch, *leader, *ends, segment),
            Operation::RaiseEpoch { partition, epoch } => self.raise_epoch(*partition, *epoch)?,
            Operation::RaiseFirstEpoch(epoch) => {
                self.revision += u64::from(self.raise_first_epoch(*epoch));
            }
            Operation::Assigned(operation) => return self.execute_assigned(operation, &[]),
            Operation::AssignedInOrder(given, operation) => {
                return self.execute_assigned(operation, given);
            }
            Operation::Reassign(topic, change) => self.change_assignments(*topic, change)?,
            Operation::PauseBalancing(paused) => self.pause_balancing(*paused),
            Operation::Tier {
                partition,
                epoch,
                change,
            } => self.change_tier(*partition, *epoch, change)?,
            Operation::Backups(backups) => self.change_backups(*backups),
            Operation::AttemptClaim(claim) => self.attempt_claim(*claim)?,
            Operation::ConfirmClaim(claim) => self.confirm_claim(*claim)?,
            Operation::Cut(change) => self.change_cuts(*change),
            Operation::RecordDefaults(values) => self.record_defaults(values),
            Operation::ReportDefaults { broker, values } => {
                self.report_defaults(*broker, values)?;
            }
            Operation::Override(change) => self.revision += u64::from(self.overrides.apply(change)),
            Operation::ChangeAccess(changes) => self.change_access(changes),
            Operation::AllocateProducerIds { count } => {
                return self.allocate_producer_ids(*count).map(Outcome::ProducerIds);
            }
            Operation::SkipProducerIds { below } => {
                self.skip_producer_ids(*below);
                return Ok(Outcome::ProducerIdsSkipped);
            }
            Operation::Batch(all) => {
                return Ok(Outcome::Batch(
                    all.iter().map(|one| self.execute(one)).collect(),
                ));
            }
            Operation::Guarded(guard, operation) => {
                self.check_guard(guard)?;
                return self.execute(operation);
            }
        }
        Ok(Outcome::Done)
    }

    /// Whether this proposal, or a later one of the same session, has been applied.
    pub fn has_applied(&self, id: ProposalId) -> bool {
        let last = self.last_proposals.get(&id.broker);
        last.is_some_and(|last| last.session == id.session && last.sequence >= id.sequence)
    }

    /// The last proposal of a broker that was applied.
    pub fn last_proposal(&self, broker: BrokerId) -> Option<ProposalId> {
        self.last_proposals.get(&broker).copied()
    }

    /// Looks up a partition in any epoch.
    fn known(&self, id: PartitionId) -> Result<&Partition, Rejection> {
        let partition = self.partition(id);
        partition
            .map(Arc::as_ref)
            .ok_or(Rejection::UnknownPartition(id))
    }

    /// Looks up a partition that has an elected leader in `epoch`.
    fn led(&self, id: PartitionId, epoch: u32) -> Result<&Partition, Rejection> {
        let partition = self.known(id)?;
        partition.check_epoch(epoch)?;
        if partition.elected {
            Ok(partition)
        } else {
            Err(Rejection::NotElected(epoch))
        }
    }

    /// Changes an existing partition and updates the loads.
    fn change<T>(
        &mut self,
        id: PartitionId,
        change: impl FnOnce(&mut Partition) -> T,
    ) -> Option<T> {
        self.change_tail(id, 0, change)
    }

    /// Like [`change`](Self::change), for a change within a [tail](feed::Changes::tails).
    fn change_tail<T>(
        &mut self,
        id: PartitionId,
        from: u64,
        change: impl FnOnce(&mut Partition) -> T,
    ) -> Option<T> {
        let topic = Arc::make_mut(self.topics.get_mut(&id.topic)?);
        let at = usize::try_from(id.partition).ok()?;
        let partition = Arc::make_mut(topic.partitions.get_mut(at)?);
        self.loads.remove(partition);
        let outcome = change(partition);
        self.loads.add(partition);
        self.revise_tail(id, from);
        Some(outcome)
    }

    fn allocate_producer_ids(&mut self, count: u32) -> Result<Range<i64>, Rejection> {
        let first = self.next_producer_id;
        let end = first
            .checked_add(i64::from(count))
            .ok_or(Rejection::ProducerIdsExhausted)?;
        self.next_producer_id = end;
        self.revision += 1;
        Ok(first..end)
    }

    fn skip_producer_ids(&mut self, below: i64) {
        if below > self.next_producer_id {
            self.next_producer_id = below;
            self.revision += 1;
        }
    }

    /// Builds a decoded state and derives its indexes.
    pub(crate) fn from_parts(
        revision: u64,
        next_producer_id: i64,
        brokers: BTreeMap<BrokerId, Arc<Broker>>,
        topics: BTreeMap<TopicId, Arc<Topic>>,
        deleted: BTreeMap<TopicId, Deleted>,
    ) -> Self {
        let names = topics
            .iter()
            .map(|(id, topic)| (topic.name.clone(), *id))
            .collect();
        let loads = Loads::of_topics(topics.values().map(Arc::as_ref));
        Self {
            revision,
            next_producer_id,
            brokers,
            topics,
            deleted,
            names,
            loads,
            feed: feed::Feed::starting_at(revision),
            ..Self::default()
        }
    }

    fn broker_ids(&self) -> BTreeSet<BrokerId> {
        let ids = self.brokers.keys().copied();
        ids.filter(|id| !self.is_removed(*id)).collect()
    }
}
