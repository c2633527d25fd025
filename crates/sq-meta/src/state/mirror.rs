//! Mirrors: topics that are copied from another cluster, and their promotion to ordinary topics.
//!
//! 1. The **operator** starts a promotion.
//! 2. Each partition's **leader** stops copying and records the final end offset. It withdraws that if the source grows.
//! 3. Once all ends are recorded, each **group coordinator** copies its groups' offsets, compares them with
//!    the source's, and records that. Any change of an end starts this step again.
//! 4. The **operator** finishes the promotion, which allows writes to all its topics at once.
//!
//! Until step 4 a promotion can be cancelled or replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sq_storage::TopicName;
use uuid::Uuid;

use super::command::NewTopic;
use super::mirror_evidence::{Evidence, EvidenceChange, TopicEvidence};
use super::mirror_switch::{Diverged, SwitchChange};
use super::{MetaState, Topic};
use crate::ids::{PartitionId, TopicId};
use crate::state::outcome::Rejection;

/// What the operator chose. It holds no credentials, because manifests copy it to the bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MirrorConfig {
    /// The path of a client properties file on every broker.
    pub source_config: String,
    /// The id of the cluster that the file named when the mirror was created.
    pub source_cluster_id: String,
    /// A regular expression for the topics to copy. Empty means all.
    pub topics: String,
    /// One for the topics to leave out. Empty means none.
    pub excluded_topics: String,
    /// Like `topics`, for groups.
    pub groups: String,
    /// Like `excluded_topics`, for groups.
    pub excluded_groups: String,
    /// The rate limit of each broker; 0 for none.
    pub bytes_per_second: u64,
}

/// The topics that are copied from one source cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mirror {
    /// The revision that created it.
    pub id: u64,
    /// Its settings.
    pub config: MirrorConfig,
    /// Whether nothing is copied for now.
    pub is_paused: bool,
    /// Whether it was promoted as a whole, and so takes no more topics.
    pub is_promoted: bool,
    /// A promoted topic stays listed after its deletion, so that it is not copied again.
    pub topics: BTreeMap<TopicName, Arc<MirroredTopic>>,
    /// The promotion in progress.
    pub promotion: Option<Promotion>,
    /// The id of the last promotion that was finished.
    pub finished_promotion: u64,
    /// What it has followed and missed.
    pub evidence: Option<Arc<Evidence>>,
    /// If a switch has created it, the source's mirror that it replaces.
    pub reverses: Option<String>,
    /// The topics that the switch has renamed.
    pub diverged: BTreeMap<TopicId, Arc<Diverged>>,
    /// If it follows users, ACLs and quotas, a hash of each that the source has had. Only those are ever removed.
    pub followed_access: Option<Arc<BTreeSet<u64>>>,
}

/// A topic of a mirror.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirroredTopic {
    /// Its id here.
    pub id: TopicId,
    /// Its id at the source; nil if the source has no topic ids.
    pub source_id: Uuid,
    /// How far it is.
    pub phase: MirrorPhase,
    /// Why the copy of a partition has stopped.
    pub failures: BTreeMap<u32, CopyFailure>,
    /// The final end offsets that leaders have recorded.
    pub ends: BTreeMap<u32, u64>,
    /// Where a forced promotion has left partitions that may differ from the source before their final ends.
    pub forks: BTreeMap<u32, u64>,
}

/// Why the copy of a partition has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyFailure {
    /// With the offset and the remedy.
    pub reason: String,
    /// What follows from it.
    pub kind: FailureKind,
}

/// What follows from a [`CopyFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// [`MirrorChange::Resume`] tries again.
    Retriable,
    /// It outlasts that.
    Final,
    /// The source has deleted the topic. That holds up no promotion.
    SourceDeleted,
}

/// How far a mirrored topic is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorPhase {
    /// It existed before. It refuses producers, but has yet to prove empty.
    Adopting,
    /// Only the copy writes to it.
    Copying,
    /// It is an ordinary topic.
    Promoted,
    /// It is an ordinary topic, and the source has records beyond its final ends.
    SourceGrew,
    /// A switch has made it refuse producers. Earlier writes and markers may still arrive.
    Fencing,
    /// It has its final ends, and waits for the other cluster's promotion.
    Fenced,
}

/// A promotion in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promotion {
    /// The revision that started it.
    pub id: u64,
    /// What it covers, and how.
    pub request: PromotionRequest,
    /// The revision at which a final end last changed.
    pub round: u64,
    /// The partitions of the group state log whose offsets were copied since then.
    pub shards: BTreeSet<u32>,
}

/// What a promotion covers, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PromotionRequest {
    /// Empty for the whole mirror.
    pub topics: BTreeSet<TopicName>,
    /// Whether all batches are compared with the source's.
    pub verify: bool,
    /// Whether the source is not asked at all.
    pub force: bool,
    /// Whether it is part of a switch, which has fenced the source. `topics` then lists all that the mirror had.
    pub is_fenced: bool,
}

impl PromotionRequest {
    /// Whether it is meant for the whole mirror.
    pub fn is_whole(&self) -> bool {
        self.topics.is_empty() || self.is_fenced
    }
}

/// A change to a mirror. One that the state does not allow is a conflict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorChange {
    /// Creates the mirror.
    Create(MirrorConfig),
    /// Replaces its settings, except for the source's cluster id.
    Alter(MirrorConfig),
    /// Removes a mirror none of whose topics is being copied.
    Delete,
    /// Stops copying.
    Pause,
    /// Ends a pause, and retries the failed partitions.
    Resume,
    /// Creates a topic of the mirror, given its id at the source.
    CreateTopic(Uuid, NewTopic),
    /// Starts to take over an existing topic, given its id at the source.
    Adopt(TopicId, Uuid),
    /// Ends that: the topic is copied to if it has proved empty, and is given back otherwise.
    Adopted(TopicId, bool),
    /// A report of the partition's leader in an epoch.
    Report(PartitionId, u32, CopyReport),
    /// Starts a promotion in place of any other.
    Promote(PromotionRequest),
    /// Cancels the promotion with this id.
    Cancel(u64),
    /// Records that the offsets of these shards were copied in this round.
    OffsetsCopied(u64, BTreeSet<u32>),
    /// Finishes the promotion with this id, given the number of shards.
    Finish(u64, u32),
    /// Records that the source of a promoted topic has grown.
    SourceGrew(TopicId),
    Evidence(EvidenceChange),
    Switch(SwitchChange),
}

/// What the leader of a mirrored partition reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyReport {
    /// The copy has stopped for this reason.
    Failed(CopyFailure),
    /// The leader has stopped copying for a promotion.
    Ended {
        /// The promotion's id.
        promotion: u64,
        /// The end of the log, which is durable.
        offset: u64,
    },
    /// The copy must go on.
    Reopened,
}

impl MirrorPhase {
    /// Whether producers may write.
    pub fn is_promoted(self) -> bool {
        matches!(self, Self::Promoted | Self::SourceGrew)
    }

    /// Whether nobody may write, not even the copy.
    pub fn is_fenced(self) -> bool {
        matches!(self, Self::Fencing | Self::Fenced)
    }
}

impl MirroredTopic {
    /// A topic without failures or ends.
    pub fn new(id: TopicId, source_id: Uuid, phase: MirrorPhase) -> Self {
        Self {
            id,
            source_id,
            phase,
            failures: BTreeMap::new(),
            ends: BTreeMap::new(),
            forks: BTreeMap::new(),
        }
    }

    /// Whether a leader has seen that the source has deleted it.
    pub fn is_source_deleted(&self) -> bool {
        self.failures.len() > self.faults().count()
    }

    /// The failures that need the operator.
    pub fn faults(&self) -> impl Iterator<Item = (&u32, &CopyFailure)> {
        let all = self.failures.iter();
        all.filter(|(_, failure)| failure.kind != FailureKind::SourceDeleted)
    }
}

impl Mirror {
    /// The promotion in progress, if it covers this topic.
    pub fn promotion_of(&self, name: &TopicName) -> Option<&Promotion> {
        let is_open = !self.topics.get(name)?.phase.is_promoted();
        self.promotion.as_ref().filter(|promotion| {
            let topics = &promotion.request.topics;
            is_open && (topics.is_empty() || topics.contains(name))
        })
    }

    /// The topics that the promotion in progress covers.
    pub fn promoting(&self) -> impl Iterator<Item = (&TopicName, &Arc<MirroredTopic>)> {
        let topics = self.topics.iter();
        topics.filter(|(name, _)| self.promotion_of(name).is_some())
    }

    /// Whether there is a promotion, and each of its partitions has a final end.
    pub fn has_all_ends(&self, state: &MetaState) -> bool {
        self.promotion.as_ref().is_some_and(|promotion| {
            self.promoting().all(|(_, topic)| {
                let count = state.topic(topic.id).map(|stored| stored.partitions.len());
                count == Some(topic.ends.len())
                    || promotion.request.force && topic.phase != MirrorPhase::Copying
            })
        })
    }

    fn topic_mut(&mut self, stored: &Topic) -> Option<&mut MirroredTopic> {
        let topic = self.topics.get_mut(&stored.name);
        topic.filter(|t| t.id == stored.id).map(Arc::make_mut)
    }

    fn set_promotion(&mut self, promotion: Option<Promotion>) {
        // It compares the copy with the source, so an earlier, forced one no longer counts.
        let compares = promotion.as_ref().is_some_and(|p| !p.request.force);
        self.promotion = promotion;
        let copies = self.topics.values_mut();
        for topic in copies.filter(|topic| topic.phase == MirrorPhase::Copying) {
            if !topic.ends.is_empty() {
                Arc::make_mut(topic).ends.clear();
            }
            if compares && !topic.forks.is_empty() && topic.failures.is_empty() {
                Arc::make_mut(topic).forks.clear();
            }
        }
    }
}

pub(super) fn require(holds: bool) -> Result<(), Rejection> {
    holds.then_some(()).ok_or(Rejection::Conflict)
}

impl MetaState {
    /// The mirrors, by name.
    pub fn mirrors(&self) -> &BTreeMap<String, Arc<Mirror>> {
        &self.mirrors
    }

    /// The name of the mirror that keeps producers from writing to a topic.
    pub fn mirror_of(&self, topic: &Topic) -> Option<&str> {
        let (name, _) = self.mirrors.iter().find(|(_, mirror)| {
            let listed = mirror.topics.get(&topic.name);
            listed.is_some_and(|listed| listed.id == topic.id && !listed.phase.is_promoted())
        })?;
        Some(name)
    }

    /// Refuses to give up records of a topic that its mirror can copy again, since the copy would go on after them.
    pub fn check_may_lose(&self, id: TopicId) -> Result<(), String> {
        let Some((topic, name)) = self
            .topic(id)
            .and_then(|t| Some((&t.name, self.mirror_of(t)?)))
        else {
            return Ok(());
        };
        match self.mirrors.get(name).and_then(|m| m.promotion_of(topic)) {
            Some(promotion) if promotion.request.force => Ok(()),
            _ => Err(format!(
                "{topic} is mirrored; delete it, and mirror {name} copies it again. If the source is gone, start \
                 `sq mirror promote {name} --topic {topic} --force --yes` first"
            )),
        }
    }

    /// Lets the mirror copy a deleted topic again.
    pub(super) fn forget_mirrored(&mut self, topic: &Topic) {
        if let Some(name) = self.mirror_of(topic).map(str::to_owned) {
            self.edit_mirror(&name, |mirror| {
                mirror.topics.remove(&topic.name);
                if let Some(evidence) = mirror.evidence.as_mut().map(Arc::make_mut) {
                    *evidence.topic_mut(&topic.name) = TopicEvidence {
                        has_unknown_start: true,
                        ..TopicEvidence::default()
                    };
                }
            });
        }
    }

    pub(super) fn edit_mirrored(
        &mut self,
        name: &str,
        stored: &Topic,
        edit: impl FnOnce(&mut MirroredTopic),
    ) {
        self.edit_mirror(name, |mirror| {
            if let Some(topic) = mirror.topic_mut(stored) {
                edit(topic);
            }
        });
    }

    pub(super) fn edit_mirror(&mut self, name: &str, edit: impl FnOnce(&mut Mirror)) {
        if let Some(mirror) = self.mirrors.get_mut(name) {
            edit(Arc::make_mut(mirror));
        }
    }

    pub(super) fn mirror(&self, name: &str) -> Result<&Mirror, Rejection> {
        let mirror = self.mirrors.get(name);
        mirror.map(Arc::as_ref).ok_or(Rejection::Conflict)
    }

    /// A topic, and its entry in a mirror.
    pub(super) fn mirrored(
        &self,
        name: &str,
        id: TopicId,
    ) -> Result<(Arc<Topic>, &MirroredTopic), Rejection> {
        let stored = self.topic(id).ok_or(Rejection::UnknownTopic(id))?;
        let listed = self.mirror(name)?.topics.get(&stored.name);
        let listed = listed.filter(|listed| listed.id == id);
        Ok((Arc::clone(stored), listed.ok_or(Rejection::Conflict)?))
    }

    pub(super) fn change_mirror(
        &mut self,
        name: &str,
        change: &MirrorChange,
    ) -> Result<(), Rejection> {
        let revision = self.revision + 1;
        match change {
            MirrorChange::Create(config) => {
                if let Some(mirror) = self.mirrors.get(name) {
                    return require(mirror.config == *config);
                }
                let mirror = Mirror {
                    id: revision,
                    config: config.clone(),
                    ..Mirror::default()
                };
                self.mirrors.insert(name.to_owned(), Arc::new(mirror));
            }
            MirrorChange::Alter(config) => {
                require(self.mirror(name)?.config.source_cluster_id == config.source_cluster_id)?;
                self.edit_mirror(name, |mirror| mirror.config = config.clone());
            }
            MirrorChange::Delete => {
                let mut topics = self.mirrors.get(name).into_iter().flat_map(|m| &m.topics);
                require(topics.all(|(_, topic)| topic.phase.is_promoted()))?;
                self.mirrors.remove(name);
            }
            MirrorChange::Pause => {
                self.mirror(name)?;
                self.edit_mirror(name, |mirror| mirror.is_paused = true);
            }
            MirrorChange::Resume => {
                self.mirror(name)?;
                self.edit_mirror(name, |mirror| {
                    mirror.is_paused = false;
                    let failed = mirror.topics.values_mut();
                    for topic in failed.filter(|topic| !topic.failures.is_empty()) {
                        Arc::make_mut(topic)
                            .failures
                            .retain(|_, failure| failure.kind == FailureKind::Final);
                    }
                });
            }
            MirrorChange::CreateTopic(source_id, new) => {
                return self.create_mirrored(name, *source_id, new);
            }
            MirrorChange::Adopt(id, source_id) => return self.adopt(name, *id, *source_id),
            MirrorChange::Adopted(id, is_empty) => return self.adopted(name, *id, *is_empty),
            MirrorChange::Report(id, epoch, report) => self.report(name, *id, *epoch, report)?,
            MirrorChange::Promote(request) => {
                self.mirror(name)?;
                let promotion = Promotion {
                    id: revision,
                    request: request.clone(),
                    round: revision,
                    shards: BTreeSet::new(),
                };
                self.edit_mirror(name, |mirror| mirror.set_promotion(Some(promotion)));
            }
            MirrorChange::Cancel(id) => {
                require(self.promotion(name)?.id == *id)?;
                self.edit_mirror(name, |mirror| mirror.set_promotion(None));
            }
            MirrorChange::OffsetsCopied(round, shards) => {
                require(self.promotion(name)?.round == *round)?;
                require(self.mirror(name)?.has_all_ends(self))?;
                self.edit_mirror(name, |mirror| {
                    if let Some(promotion) = &mut mirror.promotion {
                        promotion.shards.extend(shards);
                    }
                });
            }
            MirrorChange::Finish(id, shards) => return self.finish_promotion(name, *id, *shards),
            MirrorChange::SourceGrew(id) => self.source_grew(name, *id)?,
            MirrorChange::Evidence(change) => self.change_evidence(name, change)?,
            MirrorChange::Switch(change) => self.change_switch(name, change)?,
        }
        self.revision = self.revision.max(revision);
        Ok(())
    }

    fn source_grew(&mut self, name: &str, id: TopicId) -> Result<(), Rejection> {
        let mut topics = self.mirror(name)?.topics.values();
        require(topics.any(|topic| topic.id == id && topic.phase.is_promoted()))?;
        self.edit_mirror(name, |mirror| {
            for topic in mirror.topics.values_mut().filter(|topic| topic.id == id) {
                Arc::make_mut(topic).phase = MirrorPhase::SourceGrew;
            }
        });
        Ok(())
    }

    fn change_evidence(&mut self, name: &str, change: &EvidenceChange) -> Result<(), Rejection> {
        let (mirror, mut stored) = (self.mirror(name)?, None);
        match change {
            EvidenceChange::Begin(topics) => {
                require(!topics.keys().any(|name| mirror.topics.contains_key(name)))?;
            }
            EvidenceChange::Partition(id, epoch, _) => {
                self.led(*id, *epoch)?;
                stored = Some(self.mirrored(name, id.topic)?.0);
            }
            EvidenceChange::Found(round, _) => require(self.promotion(name)?.round == *round)?,
            _ => {}
        }
        self.edit_mirror(name, |mirror| {
            let evidence = Arc::make_mut(mirror.evidence.get_or_insert_default());
            evidence.apply(change, stored.as_ref().map(|topic| &topic.name));
        });
        Ok(())
    }

    fn promotion(&self, name: &str) -> Result<&Promotion, Rejection> {
        let promotion = self.mirror(name)?.promotion.as_ref();
        promotion.ok_or(Rejection::Conflict)
    }

    /// Whether the mirror lists the topic already. A conflict if it cannot take it.
    fn lists(&self, name: &str, topic: &TopicName, id: TopicId) -> Result<bool, Rejection> {
        let mirror = self.mirror(name)?;
        let is_forced = mirror.promotion.as_ref().is_some_and(|p| p.request.force);
        match mirror.topics.get(topic) {
            Some(listed) => require(listed.id == id).map(|()| true),
            None => require(!mirror.is_paused && !mirror.is_promoted && !is_forced).map(|()| false),
        }
    }

    pub(super) fn list(
        &mut self,
        name: &str,
        topic: TopicName,
        ids: (TopicId, Uuid),
        phase: MirrorPhase,
    ) {
        let listed = MirroredTopic::new(ids.0, ids.1, phase);
        self.edit_mirror(name, |m| drop(m.topics.insert(topic, Arc::new(listed))));
    }

    fn create_mirrored(
        &mut self,
        name: &str,
        source_id: Uuid,
        new: &NewTopic,
    ) -> Result<(), Rejection> {
        if !self.lists(name, &new.name, new.id)? {
            require(self.topic(new.id).is_none())?;
            self.create_topic(new)?;
            let ids = (new.id, source_id);
            self.list(name, new.name.clone(), ids, MirrorPhase::Copying);
        }
        Ok(())
    }

    fn adopt(&mut self, name: &str, id: TopicId, source_id: Uuid) -> Result<(), Rejection> {
        let stored = Arc::clone(self.topic(id).ok_or(Rejection::UnknownTopic(id))?);
        if !self.lists(name, &stored.name, id)? {
            require(self.mirror_of(&stored).is_none())?;
            let ids = (id, source_id);
            self.list(name, stored.name.clone(), ids, MirrorPhase::Adopting);
            self.revise_topic(id, stored.partitions.len());
        }
        Ok(())
    }

    fn adopted(&mut self, name: &str, id: TopicId, is_empty: bool) -> Result<(), Rejection> {
        let (stored, listed) = self.mirrored(name, id)?;
        if listed.phase != MirrorPhase::Adopting {
            return require(is_empty);
        }
        self.edit_mirror(name, |mirror| match mirror.topic_mut(&stored) {
            Some(topic) if is_empty => topic.phase = MirrorPhase::Copying,
            _ => drop(mirror.topics.remove(&stored.name)),
        });
        self.revise_topic(id, stored.partitions.len());
        Ok(())
    }

    fn report(
        &mut self,
        name: &str,
        id: PartitionId,
        epoch: u32,
        report: &CopyReport,
    ) -> Result<(), Rejection> {
        self.led(id, epoch)?;
        let (stored, listed) = self.mirrored(name, id.topic)?;
        require(listed.phase == MirrorPhase::Copying)?;
        let end = match report {
            CopyReport::Ended { promotion, offset } => {
                let current = self.mirror(name)?.promotion_of(&stored.name);
                let has_failed = listed.faults().any(|(index, _)| *index == id.partition);
                require(current.is_some_and(|current| {
                    current.id == *promotion && (current.request.force || !has_failed)
                }))?;
                Some(*offset)
            }
            CopyReport::Failed(_) | CopyReport::Reopened => None,
        };
        let (is_new, revision) = (
            listed.ends.get(&id.partition) != end.as_ref(),
            self.revision + 1,
        );
        self.edit_mirror(name, |mirror| {
            if let Some(promotion) = mirror.promotion.as_mut().filter(|_| is_new) {
                promotion.round = revision;
                promotion.shards.clear();
            }
            if let Some(topic) = mirror.topic_mut(&stored) {
                topic.ends.remove(&id.partition);
                topic.ends.extend(end.map(|end| (id.partition, end)));
                if let CopyReport::Failed(failure) = report {
                    topic.failures.insert(id.partition, failure.clone());
                }
            }
        });
        Ok(())
    }

    fn finish_promotion(&mut self, name: &str, id: u64, shards: u32) -> Result<(), Rejection> {
        let mirror = self.mirror(name)?;
        if mirror.finished_promotion == id {
            return Ok(());
        }
        let promotion = self.promotion(name)?;
        require(promotion.id == id && mirror.has_all_ends(self))?;
        require((0..shards).all(|shard| promotion.shards.contains(&shard)))?;
        // A topic may have joined since a fenced promotion listed them.
        let open = mirror.topics.values().filter(|t| !t.phase.is_promoted());
        let is_whole = promotion.request.is_whole() && open.count() == mirror.promoting().count();
        let (round, is_forced) = (promotion.round, promotion.request.force);
        let promoted = mirror.promoting().filter_map(|(_, t)| self.topic(t.id));
        let promoted: Vec<_> = promoted.cloned().collect();
        self.edit_mirror(name, |mirror| {
            for stored in &promoted {
                match mirror.topic_mut(stored) {
                    Some(topic) if topic.phase == MirrorPhase::Copying => {
                        topic.phase = MirrorPhase::Promoted;
                        topic.failures.clear();
                    }
                    _ => drop(mirror.topics.remove(&stored.name)),
                }
            }
            if let Some(evidence) = mirror.evidence.as_mut().map(Arc::make_mut) {
                evidence.accepted = evidence.findings_of(round).cloned().collect();
                evidence.findings.clear();
                for stored in promoted.iter().filter(|_| is_forced) {
                    evidence.topic_mut(&stored.name).is_forced = true;
                }
            }
            (mirror.promotion, mirror.finished_promotion) = (None, id);
            mirror.is_promoted |= is_whole;
        });
        self.revision += 1;
        for stored in promoted {
            self.revise_topic(stored.id, stored.partitions.len());
        }
        Ok(())
    }
}
