//! The changes that a mirror makes to topics.

use std::collections::BTreeMap;
use std::sync::Arc;

use sq_meta::{Operation, Outcome};
use sq_partition::metadata::MetaError;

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
