//! Creating and deleting topics.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use rand::RngExt;
use sq_config::{TopicConfigError, TopicOverrides, Violation};
use sq_meta::{BrokerId, MirrorChange, Operation, Outcome, ProposeError, Rejection};
use sq_partition::Partition;
use sq_partition::data_dir::DataDir;
use sq_partition::local::backoff;
use sq_partition::metadata::{MetaError, Metadata, TopicId};
use sq_sim::task::Backoff;
use sq_storage::TopicName;
use tokio::sync::MutexGuard;

use super::factor::with_max_factor;
use super::placement::Assignment;
use super::policy::{Guards, with_owner};
use super::{Changes, INTERNAL_KEY, MAX_PARTITIONS_PER_TOPIC, NoRoom, Requester, Topic, Topics};

/// Each failed attempt means that another broker's change has committed.
pub(super) const MAX_ATTEMPTS: usize = 64;

/// A batch succeeds even if its operations are refused. This fails if one of those at these positions was.
pub(super) fn check_parts(outcome: Outcome, parts: Range<usize>) -> Result<Outcome, ProposeError> {
    if let Outcome::Batch(all) = &outcome
        && let Some(Err(refusal)) = all
            .iter()
            .take(parts.end)
            .skip(parts.start)
            .find(|one| one.is_err())
    {
        return Err(ProposeError::Rejected(refusal.clone()));
    }
    Ok(outcome)
}

/// A topic to be created.
#[derive(Clone, Debug)]
pub struct NewTopic {
    /// Its name.
    pub name: TopicName,
    /// The number of partitions.
    pub partitions: u32,
    /// The settings set explicitly on the topic.
    pub overrides: TopicOverrides,
}

/// Who creates a topic.
pub(super) enum Origin {
    /// With the brokers that it has assigned, if any.
    Client(Requester, Vec<Assignment>),
    /// The broker, for a state log.
    Internal,
    /// With its name, and the topic's id at the source.
    Mirror(String, uuid::Uuid),
}

const CANNOT_MOVE: &str = "cannot move away an existing directory of that name: ";

/// A failed topic creation.
#[derive(Debug, thiserror::Error)]
pub enum CreateTopicError {
    /// Too many partitions, or none.
    #[error("{0} partitions; a topic has 1 to {MAX_PARTITIONS_PER_TOPIC}")]
    Partitions(u32),
    /// A limit over all topics would be exceeded.
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    /// The topic policy forbids it.
    #[error(transparent)]
    Policy(#[from] Violation),
    /// Invalid settings.
    #[error(transparent)]
    Config(#[from] TopicConfigError),
    /// The metadata change failed.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// The directory of that name is another topic's, or could not be moved away.
    #[error("{prefix}{0}", prefix = if self.is_name_collision() { "" } else { CANNOT_MOVE })]
    InTheWay(#[source] io::Error),
    /// The broker is shutting down.
    #[error("the broker is stopping")]
    Stopping,
}

impl CreateTopicError {
    /// Whether the disk cannot tell the name from another topic's.
    pub(crate) fn is_name_collision(&self) -> bool {
        let Self::InTheWay(error) = self else {
            return false;
        };
        matches!(error.get_ref(), Some(cause) if cause.is::<NameCollision>())
    }
}

#[derive(Debug, thiserror::Error)]
#[error("topic {0} exists, and the broker's disk ignores letter case; choose another name")]
struct NameCollision(TopicName);

/// Like [`DataDir::move_deleted`], but keeps a directory that another topic uses too.
pub(super) async fn move_deleted(
    data_dir: &DataDir,
    meta: &Metadata,
    name: &TopicName,
    id: TopicId,
) -> io::Result<Option<PathBuf>> {
    if let Some(other) = meta.topic_in_directory_of(name) {
        tracing::warn!(%name, %other, "keeping a deleted topic's directory: the disk ignores letter case, so another topic uses it too");
        return Ok(None);
    }
    data_dir.move_deleted(name, id).await
}

/// A failed topic deletion.
#[derive(Debug, thiserror::Error)]
pub enum DeleteTopicError {
    /// The topic policy forbids it.
    #[error(transparent)]
    Policy(#[from] Violation),
    /// The metadata change failed, or the topic does not exist.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// The broker is shutting down.
    #[error("the broker is stopping")]
    Stopping,
}

impl Topics {
    /// Validates a client's topic without creating it.
    pub(crate) fn check(
        &self,
        topic: &NewTopic,
        by: &Requester,
    ) -> Result<Guards, CreateTopicError> {
        self.check_definition(topic)?;
        let (policy, factor) = (self.policy(), topic.overrides.replicas().wanted);
        let facts = self.facts(topic.partitions, factor, &topic.overrides);
        policy.check(topic.name.as_str(), &facts, None)?;
        let owned = self.admit_owned(by.owner(), topic.partitions)?;
        Ok(owned.and(self.admit_room(topic.partitions, factor, by)?))
    }

    /// Like [`check`](Self::check), without the policy and the memory limit, which never refuse stored data.
    pub(crate) fn check_restored(&self, topic: &NewTopic) -> Result<(), CreateTopicError> {
        self.check_definition(topic)?;
        self.spare_partitions(topic.partitions.into(), false)?;
        Ok(())
    }

    fn admit(&self, topic: &NewTopic, origin: &Origin) -> Result<Guards, CreateTopicError> {
        match origin {
            Origin::Client(by, _) => self.check(topic, by),
            // Groups and transactions must work at the partition limit too.
            Origin::Internal => self.check_definition(topic).map(|()| Guards::default()),
            // A copy must be like its source, whatever the policy.
            Origin::Mirror(..) => {
                self.check_definition(topic)?;
                let factor = topic.overrides.replicas().wanted;
                Ok(self.admit_room(topic.partitions, factor, &Requester::Operator)?)
            }
        }
    }

    fn check_definition(&self, topic: &NewTopic) -> Result<(), CreateTopicError> {
        if !(1..=MAX_PARTITIONS_PER_TOPIC).contains(&topic.partitions) {
            return Err(CreateTopicError::Partitions(topic.partitions));
        }
        if self.current().by_name.contains_key(&topic.name) {
            return Err(MetaError::TopicExists(topic.name.clone()).into());
        }
        self.check_directory(&topic.name)?;
        self.check_replication(&topic.overrides, 1)?;
        self.check_features(&topic.overrides)
            .map_err(|error| MetaError::Unavailable(error.to_string()))?;
        Ok(())
    }

    pub(super) fn check_directory(&self, name: &TopicName) -> Result<(), CreateTopicError> {
        match self.meta.topic_in_directory_of(name) {
            Some(other) => Err(CreateTopicError::InTheWay(io::Error::other(NameCollision(
                other,
            )))),
            None => Ok(()),
        }
    }

    /// Creates a topic. Its partitions can be written to at once.
    ///
    /// # Errors
    /// [`CreateTopicError`]; the topic was not created.
    pub async fn create(self: &Arc<Self>, topic: NewTopic) -> Result<Arc<Topic>, CreateTopicError> {
        self.create_as(topic, Requester::Operator).await
    }

    pub(crate) async fn create_as(
        self: &Arc<Self>,
        topic: NewTopic,
        by: Requester,
    ) -> Result<Arc<Topic>, CreateTopicError> {
        let overrides = self.with_default_policy(topic.overrides);
        self.create_without_default_policy(NewTopic { overrides, ..topic }, by)
            .await
    }

    pub(crate) async fn create_without_default_policy(
        self: &Arc<Self>,
        topic: NewTopic,
        by: Requester,
    ) -> Result<Arc<Topic>, CreateTopicError> {
        let max_factor = self.factor_to_reach(&topic.overrides);
        let overrides = self.with_default_factor(topic.overrides);
        self.create_exactly(NewTopic { overrides, ..topic }, by, Vec::new(), max_factor)
            .await
    }

    /// Creates a topic with exactly these overrides, on the `assigned` brokers if any. With
    /// `max_factor`, its factor follows the cluster up to that.
    pub(crate) async fn create_exactly(
        self: &Arc<Self>,
        topic: NewTopic,
        by: Requester,
        assigned: Vec<Assignment>,
        max_factor: Option<usize>,
    ) -> Result<Arc<Topic>, CreateTopicError> {
        let owner = by.owner().filter(|_| self.has_owners());
        let own = with_owner(with_max_factor(BTreeMap::new(), max_factor), owner);
        let (topics, origin) = (Arc::clone(self), Origin::Client(by, assigned));
        sq_sim::task::spawn(async move { topics.create_now(topic, own, origin).await })
            .await
            .unwrap_or(Err(CreateTopicError::Stopping))
    }

    #[cfg(test)]
    pub(crate) async fn create_assigned(
        self: &Arc<Self>,
        topic: NewTopic,
        assigned: Vec<Assignment>,
        max_factor: Option<usize>,
    ) -> Result<Arc<Topic>, CreateTopicError> {
        self.create_exactly(topic, Requester::Operator, assigned, max_factor)
            .await
    }

    /// Returns the internal topic of this kind, creating it as `__sq_KIND` if necessary.
    pub(crate) async fn create_internal(
        self: &Arc<Self>,
        kind: &str,
        partitions: u32,
        overrides: TopicOverrides,
    ) -> Result<Arc<Topic>, CreateTopicError> {
        let mut name = format!("__sq_{kind}");
        while self.current().by_name(&name).is_some()
            || TopicName::new(&name).is_ok_and(|name| self.check_directory(&name).is_err())
        {
            name.push('_');
        }
        let name = TopicName::new(&name).map_err(|e| MetaError::Unavailable(e.to_string()))?;
        let topic = NewTopic {
            name,
            partitions,
            overrides,
        };
        if let Some(existing) = self.current().internal(kind) {
            return Ok(Arc::clone(existing));
        }
        let topics = Arc::clone(self);
        let marker = BTreeMap::from([(INTERNAL_KEY.to_owned(), kind.to_owned())]);
        let created =
            sq_sim::task::spawn(
                async move { topics.create_now(topic, marker, Origin::Internal).await },
            )
            .await;
        // Another task or broker may have created it first.
        created
            .unwrap_or(Err(CreateTopicError::Stopping))
            .or_else(|error| self.current().internal(kind).cloned().ok_or(error))
    }

    /// `configs` holds sq's own keys, which are stored beside the overrides.
    pub(super) async fn create_now(
        self: &Arc<Self>,
        topic: NewTopic,
        mut configs: BTreeMap<String, String>,
        origin: Origin,
    ) -> Result<Arc<Topic>, CreateTopicError> {
        let assigned = match &origin {
            Origin::Client(_, assigned) => &**assigned,
            Origin::Internal | Origin::Mirror(..) => &[],
        };
        let mut changing = self
            .begin_change()
            .await
            .ok_or(CreateTopicError::Stopping)?;
        let kind = configs.get(INTERNAL_KEY);
        if kind.is_some_and(|kind| self.current().internal(kind).is_some()) {
            return Err(MetaError::TopicExists(topic.name).into());
        }
        let mut guards = self.admit(&topic, &origin)?;
        self.free_name(&topic.name).await?;
        configs.extend(topic.overrides.to_map());
        let id = TopicId::from_random(self.rng.lock().random());
        let replicas =
            self.replica_defaults()
                .count(&self.meta.applied(), &configs, &topic.overrides);
        let new = sq_meta::NewTopic {
            id,
            name: topic.name.clone(),
            configs,
            partitions: self.place(topic.partitions, replicas, assigned)?,
        };
        let operation = match &origin {
            Origin::Mirror(mirror, source_id) => {
                let change = MirrorChange::CreateTopic(*source_id, new);
                Operation::Mirror(mirror.clone(), Box::new(change))
            }
            _ => self.pin(Operation::CreateTopic(new), assigned),
        };
        self.meta.register().await?;
        let asked_at = self.env.clock.now();
        let mut attempts = 1..MAX_ATTEMPTS;
        let created = loop {
            let is_guarded = !guards.is_empty();
            match self.meta.propose(guards.around(operation.clone())).await {
                Err(ProposeError::Rejected(Rejection::Conflict))
                    if is_guarded && attempts.next().is_some() =>
                {
                    self.reconcile_locked(&mut changing).await;
                    guards = self.admit(&topic, &origin)?;
                }
                created => break created.map_err(MetaError::from),
            }
        };
        let took = self.env.clock.now() - asked_at;
        self.end_change(&mut changing, created).await?;
        self.env.node.committed_in(took);
        tracing::info!(name = %topic.name, %id, partitions = topic.partitions, "topic created");
        let topic = self.current().by_id.get(&id).cloned();
        Ok(topic.ok_or(MetaError::UnknownTopic(id))?)
    }

    /// Finishes a deletion whose directory could not be moved, and quarantines a stray directory of this name.
    pub(super) async fn free_name(&self, name: &TopicName) -> Result<(), CreateTopicError> {
        let state = self.meta.applied().keep();
        let is_same = |other: &TopicName| self.meta.is_same_directory(other, name);
        let former = |id: &TopicId| state.former_name(&id.held_name());
        if self.current().moving.iter().filter_map(former).any(is_same) {
            let error = io::Error::other("it is that of a deleted topic; see the broker's log");
            return Err(CreateTopicError::InTheWay(error));
        }
        for (id, deleted) in state
            .deleted()
            .filter(|(_, deleted)| is_same(&deleted.name))
        {
            if self.is_clustered() {
                return Ok(self
                    .delete_replicated(id, deleted.holders.iter().copied().collect())
                    .await?);
            }
            let left = self.data_dir.move_deleted(name, id).await;
            let left = left.map_err(CreateTopicError::InTheWay)?;
            self.remove_moved(id, left).await?;
        }
        if state.topic_named(name).is_some() {
            // The directory belongs to that topic, and the metadata will reject the duplicate.
            return Ok(());
        }
        let stray = self.data_dir.quarantine_stray(name).await;
        if let Some(path) = stray.map_err(CreateTopicError::InTheWay)? {
            tracing::warn!(%name, path = %path.display(), "quarantined a directory that belongs to no topic");
        }
        Ok(())
    }

    /// Deletes a topic. On return its name is free and its records are unreadable. A broker keeps
    /// the files for the topic's undo window.
    ///
    /// # Errors
    /// The topic was not deleted. If the outcome is [in doubt](MetaError::InDoubt), the topic stays
    /// closed until the next [`reconcile`](Self::reconcile).
    pub async fn delete(self: &Arc<Self>, id: TopicId) -> Result<(), DeleteTopicError> {
        if let Some(topic) = self.current().by_id(id) {
            self.policy().check_deletion(topic.record.name.as_str())?;
        }
        let topics = Arc::clone(self);
        sq_sim::task::spawn(async move { topics.delete_now(id).await })
            .await
            .unwrap_or(Err(DeleteTopicError::Stopping))
    }

    /// Whatever the policy. The caller must not cancel this.
    pub(super) async fn delete_now(self: &Arc<Self>, id: TopicId) -> Result<(), DeleteTopicError> {
        self.make_room_for_holds().await;
        let mut changing = self
            .begin_change()
            .await
            .ok_or(DeleteTopicError::Stopping)?;
        let topic = self.current().by_id(id).cloned();
        let topic = topic.ok_or(MetaError::UnknownTopic(id))?;
        let deleted = if self.may_hold(&topic).await {
            self.hold(&topic).await
        } else if self.is_clustered() {
            let holders = self
                .meta
                .applied()
                .brokers()
                .map(|broker| broker.id)
                .collect();
            self.delete_replicated(id, holders).await
        } else {
            self.meta.delete_topic(id).await
        };
        if !self.is_clustered() && matches!(deleted, Err(MetaError::InDoubt(_))) {
            topic.close(false).await;
            // If the deletion has not committed, no change of the metadata names the topic.
            *self.reconciled.lock() = None;
        }
        Ok(self.end_change(&mut changing, deleted).await?)
    }

    /// Replicas are stored by topic id and garbage collected, so the name is freed in the same commit.
    async fn delete_replicated(
        &self,
        topic: TopicId,
        holders: Vec<BrokerId>,
    ) -> Result<(), MetaError> {
        let mut batch = vec![Operation::DeleteTopic { topic }];
        batch.extend(
            holders
                .into_iter()
                .map(|broker| Operation::ForgetDeleted { topic, broker }),
        );
        self.meta.propose(Operation::Batch(batch)).await?;
        Ok(())
    }

    /// Closes a topic that the metadata has deleted, and removes its directory.
    pub(super) async fn finish_deletion(self: &Arc<Self>, topic: &Topic) {
        let (record, id) = (&topic.record, topic.record.id);
        self.forget(id);
        topic.close(true).await;
        // A partition that opened late is one epoch ahead, and a new topic must not start below it.
        let is_ahead =
            |partition: &Partition| partition.leader_epoch() > self.data_dir.leader_epoch();
        if !self.is_clustered()
            && topic.partitions().iter().any(is_ahead)
            && let Err(error) = self.data_dir.raise_leader_epoch().await
        {
            tracing::warn!(%error, "cannot raise the leader epoch");
        }
        tracing::info!(name = %record.name, %id, "topic deleted");
        self.remove_files(&record.name, id).await;
    }

    /// Removes the directory of a deleted topic that is closed.
    pub(super) async fn remove_files(self: &Arc<Self>, name: &TopicName, id: TopicId) {
        if let Err(error) = self.remove_directory(name, id).await {
            self.retry_remove_directory(name.clone(), id, &error);
        }
    }

    /// Renames a deleted topic's directory to free the name, then removes it in the background.
    async fn remove_directory(&self, name: &TopicName, id: TopicId) -> io::Result<()> {
        let mut moved = move_deleted(&self.data_dir, &self.meta, name, id).await;
        if let (Err(error), Some(reserve)) = (&moved, &self.env.wal.reserve)
            && reserve.give_back_for(error).await
        {
            // Retry with the reserve released: deletion must work on a full disk.
            moved = self.data_dir.move_deleted(name, id).await;
        }
        let left = moved?;
        if let Err(error) = self.remove_moved(id, left).await {
            tracing::warn!(%id, %error, "cannot remove a deleted topic's tombstone; will retry");
        }
        Ok(())
    }

    /// Removes the renamed directory `left` in the background, and the topic's tombstone.
    async fn remove_moved(&self, id: TopicId, left: Option<PathBuf>) -> Result<(), MetaError> {
        if let Some(path) = left {
            self.remove_in_background(path);
        }
        self.meta.forget_deleted(id).await
    }

    /// Retries [`remove_directory`](Self::remove_directory) until it succeeds, since the files may be filling
    /// the disk. Creating a topic of this name, or the next start, also removes the directory.
    pub(super) fn retry_remove_directory(
        self: &Arc<Self>,
        name: TopicName,
        id: TopicId,
        error: &io::Error,
    ) {
        tracing::error!(%id, %name, %error, "cannot move a deleted topic's directory; will retry");
        let topics = Arc::downgrade(self);
        let clock = Arc::clone(&self.env.clock);
        let removal = async move {
            let mut pauses = Backoff::new(backoff::FIRST, backoff::LONGEST);
            loop {
                let pause = pauses.next_delay();
                clock.sleep(pause).await;
                let Some(topics) = topics.upgrade() else {
                    return;
                };
                // Checked under the lock, since the directory may belong to a new topic by now.
                let changing = topics.changing.lock().await;
                let is_deleted = topics
                    .meta
                    .applied()
                    .deleted()
                    .any(|(deleted, _)| deleted == id);
                if *changing == Changes::Stopped || !is_deleted {
                    return;
                }
                match topics.remove_directory(&name, id).await {
                    Ok(()) => return,
                    Err(error) => tracing::warn!(%id, %name, %error, ?pause,
                        "cannot move a deleted topic's directory; will retry"),
                }
            }
        };
        sq_sim::task::spawn(sq_sim::task::once(
            &*self.env.clock,
            "topic_removal",
            removal,
        ));
    }

    /// Takes the change lock and resolves any change in doubt. `None` if the broker is stopping.
    pub(super) async fn begin_change(self: &Arc<Self>) -> Option<MutexGuard<'_, Changes>> {
        let mut changes = self.changing.lock().await;
        self.reconcile_locked(&mut changes).await;
        (*changes != Changes::Stopped).then_some(changes)
    }

    /// Applies a committed change, or records that its outcome is unknown.
    pub(super) async fn end_change<T>(
        self: &Arc<Self>,
        changes: &mut Changes,
        result: Result<T, MetaError>,
    ) -> Result<T, MetaError> {
        match result {
            // A rejection may be due to another broker's change.
            _ if self.is_clustered() => self.reconcile_locked(changes).await,
            Ok(_) => {
                // A commit also decides everything submitted before it.
                *changes = Changes::Accepted;
                self.reconcile_locked(changes).await;
            }
            Err(MetaError::InDoubt(_)) => *changes = Changes::InDoubt,
            Err(_) => {}
        }
        result
    }

    /// Removes a deleted topic's files, retrying on errors.
    pub(super) fn remove_in_background(&self, path: PathBuf) {
        let remover = self.data_dir.remover();
        let remover = remover.beside(self.env.wal.reserve.clone());
        let clock = Arc::clone(&self.env.clock);
        let removing = Arc::downgrade(&self.removing);
        let removal = async move {
            let mut pauses = Backoff::new(backoff::FIRST, backoff::LONGEST);
            // If the topics are dropped, the next start resumes the removal.
            while let Some(removing) = removing.upgrade() {
                // One at a time, or concurrent removals would defeat the pacing.
                let turn = removing.lock_owned().await;
                let done = remover.remove(&*clock, &path).await;
                drop(turn);
                let Err(error) = done else {
                    return;
                };
                let pause = pauses.next_delay();
                tracing::warn!(path = %path.display(), %error, ?pause,
                    "cannot remove a deleted topic's files; will retry");
                clock.sleep(pause).await;
            }
        };
        sq_sim::task::spawn(sq_sim::task::once(
            &*self.env.clock,
            "topic_removal",
            removal,
        ));
    }
}
