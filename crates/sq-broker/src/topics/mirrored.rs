//! The changes that a mirror makes to topics.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context;
use sq_meta::{Operation, Outcome, TopicId};
use sq_partition::metadata::MetaError;
use sq_storage::TopicName;

use super::change::Origin;
use super::factor::with_max_factor;
use super::{CreateTopicError, NewTopic, Topics};

impl Topics {
    /// Creates a topic that refuses producers from the start. Does nothing if the name is taken.
    pub(crate) async fn create_mirrored(
        self: &Arc<Self>,
        new: sq_mirror::NewTopic,
    ) -> Result<(), CreateTopicError> {
        let own = with_max_factor(BTreeMap::new(), self.factor_to_reach(&new.overrides));
        let topic = NewTopic {
            name: new.name.clone(),
            partitions: new.partitions,
            overrides: self.with_default_factor(new.overrides),
        };
        let (topics, origin) = (Arc::clone(self), Origin::Mirror(new.mirror, new.source_id));
        let creating = async move { topics.create_now(topic, own, origin).await };
        match sq_sim::task::spawn(creating).await {
            Ok(Err(_)) if self.meta.applied().topic_named(&new.name).is_some() => Ok(()),
            Ok(created) => created.map(drop),
            Err(_) => Err(CreateTopicError::Stopping),
        }
    }

    /// Commits an operation that gives a topic this name. The ACLs that deny access to it apply there too.
    pub(crate) async fn rename(
        self: &Arc<Self>,
        id: TopicId,
        name: TopicName,
        operation: Operation,
    ) -> anyhow::Result<()> {
        const STOPPING: &str = "the broker is stopping";
        let this = Arc::clone(self);
        let renaming = async move {
            let mut changes = this.begin_change().await.context(STOPPING)?;
            let topic = this.current().by_id(id).cloned();
            let topic = topic.context("the topic has just been deleted")?;
            this.prepare_name(id, &name).await?;
            this.carry_denials(&topic.record.name, &name, false).await?;
            let renamed = async {
                if !this.is_clustered() {
                    this.vacate_directory(&topic).await?;
                }
                let outcome = this.meta.propose(operation).await.map_err(MetaError::from);
                anyhow::Ok(this.end_change(&mut changes, outcome).await?)
            };
            let renamed = renamed.await;
            // After an error, this opens the topic again.
            this.reconcile_locked(&mut changes).await;
            renamed.map(drop)
        };
        sq_sim::task::spawn(renaming).await.context(STOPPING)?
    }

    /// Commits an operation. On return, the topics reflect it.
    pub(crate) async fn commit(
        self: &Arc<Self>,
        operation: Operation,
    ) -> Result<Outcome, MetaError> {
        let stopping = || MetaError::Unavailable("the broker is stopping".into());
        let topics = Arc::clone(self);
        let committing = async move {
            let mut changes = topics.begin_change().await.ok_or_else(stopping)?;
            let outcome = topics.meta.propose(operation).await;
            topics
                .end_change(&mut changes, outcome.map_err(Into::into))
                .await
        };
        let committed = sq_sim::task::spawn(committing).await;
        committed.unwrap_or_else(|_| Err(stopping()))
    }
}
