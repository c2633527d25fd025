//! The broker's access to topics, segment chains and producer ids.
//!
//! [`Metadata`] wraps a standalone [`MetaLog`] or a [`Cluster`].

mod archive;
mod lost_journal;
mod marks;
mod open;
mod peers;
pub mod reconcile;
mod source;
mod upgrade;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use sq_config::RemoteSettings;
use sq_macros::boxed;
use sq_meta::{
    Broker, BrokerId, MetaLog, MetaState, NewPartition, NewSegment, NewTopic, Operation, Outcome,
    PartitionId, ProposeError, Rejection, ReplicaSet, SegmentId,
};
use sq_remote::{Bucket, Remote};
use sq_replication::Replicator;
use sq_replication::membership::{Cluster, Quorum};
use sq_sim::Clock;
use sq_storage::{SegmentIds, TopicName};
use tokio::sync::OnceCell;

pub use crate::migrate::metadata_v1::META_FILE;
pub use open::{META_LOG_DIR, OpenError, Setup, WalOf, open};
pub use source::MetaSource;
pub use sq_meta::TopicId;
pub use upgrade::FeatureUnavailable;

/// The stored config key of the factor up to which a topic follows the cluster. It is no setting.
pub const MAX_FACTOR_KEY: &str = "sq.max.replication.factor";

/// Attempts for an operation whose outcome is unknown. The log is reopened between them.
const TRIES: u32 = 3;

/// A topic without its segment chains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicRecord {
    /// Its unique name.
    pub name: TopicName,
    /// Its durable id.
    pub id: TopicId,
    /// How many partitions it has, numbered from 0.
    pub partitions: u32,
    /// Config overrides.
    pub configs: BTreeMap<String, String>,
}

impl TopicRecord {
    /// Summarizes a topic.
    pub fn of(topic: &sq_meta::Topic) -> Self {
        Self {
            name: topic.name.clone(),
            id: topic.id,
            partitions: u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX),
            configs: Self::configs_of(topic)
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
        }
    }

    pub fn configs_of(topic: &sq_meta::Topic) -> impl Iterator<Item = (&String, &String)> {
        topic
            .configs
            .iter()
            .filter(|(key, _)| *key != MAX_FACTOR_KEY && *key != sq_meta::OWNER_KEY)
    }
}

/// A failed metadata change.
#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    /// The name is taken.
    #[error("topic {0} already exists")]
    TopicExists(TopicName),
    /// The topic does not exist.
    #[error("no topic has the id {0}")]
    UnknownTopic(TopicId),
    /// A deleted topic with this name still has files.
    #[error("topic {0} is still being deleted")]
    BeingDeleted(TopicName),
    /// Producer ids are exhausted.
    #[error("producer ids are exhausted")]
    ProducerIdsExhausted,
    /// The command was rejected; do not retry.
    #[error(transparent)]
    Refused(Rejection),
    /// The metadata log is unavailable. Nothing was changed.
    #[error("the metadata log is unavailable: {0}")]
    Unavailable(String),
    /// The change may or may not have been applied.
    #[error("the outcome of the metadata change is unknown: {0}")]
    InDoubt(String),
}

impl From<Rejection> for MetaError {
    fn from(refusal: Rejection) -> Self {
        match refusal {
            Rejection::TopicExists { name, .. } => Self::TopicExists(name),
            Rejection::UnknownTopic(id) => Self::UnknownTopic(id),
            Rejection::BeingDeleted(name) => Self::BeingDeleted(name),
            Rejection::ProducerIdsExhausted => Self::ProducerIdsExhausted,
            // Clients retry this.
            Rejection::Conflict
            | Rejection::PartitionCount { .. }
            | Rejection::ReplicasChanged { .. }
            | Rejection::TooLarge => Self::Unavailable(refusal.to_string()),
            other => Self::Refused(other),
        }
    }
}

impl From<ProposeError> for MetaError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Rejected(rejection) => rejection.into(),
            ProposeError::Unknown(reason) => Self::InDoubt(reason),
            ProposeError::Unavailable(reason) => Self::Unavailable(reason),
        }
    }
}

/// A broker's metadata handle. Successful changes are durable. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Metadata {
    backend: Arc<Backend>,
    inner: Arc<Inner>,
}

#[derive(Debug)]
enum Backend {
    Standalone(MetaLog, Box<archive::LocalStore>),
    Clustered(Cluster, OnceCell<Arc<Replicator>>),
}

#[derive(Debug)]
struct Inner {
    broker: Broker,
    segment_ids: SegmentIds,
    /// Set once the broker is known to the metadata under its present address.
    registered: OnceCell<()>,
    bucket: OnceLock<Arc<dyn Bucket>>,
    remote: OnceLock<Arc<Remote>>,
    /// Whether topics are stored by name on a disk that ignores letter case.
    ignores_case: bool,
    /// The standalone logs that were opened with a gap for cached writes.
    possible_losses: AtomicU64,
}

impl Metadata {
    /// Wraps a standalone log.
    pub fn new(log: MetaLog, broker: Broker, segment_ids: SegmentIds) -> Self {
        Self::standalone(log, broker, segment_ids, false)
    }

    fn standalone(
        log: MetaLog,
        broker: Broker,
        segment_ids: SegmentIds,
        ignores_case: bool,
    ) -> Self {
        Self {
            backend: Arc::new(Backend::Standalone(log, Box::default())),
            inner: Arc::new(Inner {
                broker,
                segment_ids,
                ignores_case,
                registered: OnceCell::new(),
                bucket: OnceLock::new(),
                remote: OnceLock::new(),
                possible_losses: AtomicU64::new(0),
            }),
        }
    }

    /// Uses a started cluster, which has already registered the broker.
    pub fn clustered(cluster: Cluster, broker: Broker, segment_ids: SegmentIds) -> Self {
        Self {
            inner: Arc::new(Inner {
                broker: Broker {
                    id: cluster.id(),
                    ..broker
                },
                segment_ids,
                ignores_case: false,
                registered: OnceCell::from(()),
                bucket: OnceLock::new(),
                remote: OnceLock::new(),
                possible_losses: AtomicU64::new(0),
            }),
            backend: Arc::new(Backend::Clustered(cluster, OnceCell::new())),
        }
    }

    /// The standalone logs that have gone on since the start, although they may have lost cached writes.
    pub fn possible_losses(&self) -> u64 {
        self.inner.possible_losses.load(Ordering::Relaxed)
    }

    pub(crate) fn count_possible_loss(&self) {
        self.inner.possible_losses.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether topics of these names would have one directory.
    pub fn is_same_directory(&self, a: &TopicName, b: &TopicName) -> bool {
        a == b || self.inner.ignores_case && a.as_str().eq_ignore_ascii_case(b.as_str())
    }

    /// A topic of another name that has the directory of `name`, because the disk ignores letter case.
    pub fn topic_in_directory_of(&self, name: &TopicName) -> Option<TopicName> {
        let state = self.inner.ignores_case.then(|| self.state())?;
        let mut others = state.topics().map(|topic| &topic.name);
        others
            .find(|other| *other != name && self.is_same_directory(other, name))
            .cloned()
    }

    /// The cluster that replicates the metadata; `None` for a standalone broker.
    pub fn cluster(&self) -> Option<&Cluster> {
        match &*self.backend {
            Backend::Standalone(..) => None,
            Backend::Clustered(cluster, _) => Some(cluster),
        }
    }

    /// The replication service; `None` for a standalone broker. Set before the topics start.
    pub fn replicator(&self) -> Option<&Arc<Replicator>> {
        match &*self.backend {
            Backend::Standalone(..) => None,
            Backend::Clustered(_, replicator) => replicator.get(),
        }
    }

    pub fn set_replicator(&self, replicator: Replicator) {
        if let Backend::Clustered(_, slot) = &*self.backend {
            let _ = slot.set(Arc::new(replicator));
        }
    }

    /// The bucket, if the broker has one. Set before the topics start.
    pub fn remote(&self) -> Option<&Arc<Remote>> {
        self.inner.remote.get()
    }

    /// The store behind [`remote`](Self::remote), for copies.
    pub fn bucket(&self) -> Option<&Arc<dyn Bucket>> {
        self.inner.bucket.get()
    }

    pub fn set_bucket(
        &self,
        bucket: Option<Arc<dyn Bucket>>,
        cluster_id: &str,
        settings: &RemoteSettings,
        clock: &Arc<dyn Clock>,
    ) {
        if let Some(bucket) = bucket {
            let _ = self.inner.bucket.set(Arc::clone(&bucket));
            let _ =
                self.inner
                    .remote
                    .set(Remote::new(bucket, cluster_id, settings, Arc::clone(clock)));
        }
    }

    /// The Raft group as its leader sees it; `None` if there is no leader.
    #[boxed]
    pub async fn quorum(&self) -> Option<Quorum> {
        match &*self.backend {
            Backend::Standalone(log, _) => {
                Some(Quorum::new(self.broker(), &log.quorum().await.ok()?))
            }
            Backend::Clustered(cluster, _) => cluster.quorum().await,
        }
    }

    pub fn registration(&self) -> &Broker {
        &self.inner.broker
    }

    /// Looks up a partition id by topic name.
    pub fn partition_id(&self, topic: &TopicName, partition: u32) -> Option<PartitionId> {
        let topic = self.state().topic_named(topic)?.id;
        Some(PartitionId { topic, partition })
    }

    /// This broker's id.
    pub fn broker(&self) -> BrokerId {
        self.inner.broker.id
    }

    /// The applied state. Holding it makes the next change copy what it modifies.
    pub fn state(&self) -> Arc<MetaState> {
        Arc::clone(&self.watch().borrow())
    }

    /// The same, in a guard that Clippy keeps from being held across an `await`.
    pub fn applied(&self) -> sq_meta::StateGuard {
        self.state().into()
    }

    /// A new segment with this broker as its only replica.
    pub fn new_segment(&self) -> NewSegment {
        NewSegment {
            id: SegmentId(self.inner.segment_ids.draw()),
            replicas: ReplicaSet::of(self.broker()),
        }
    }

    /// Registers this broker, once.
    ///
    /// # Errors
    /// [`MetaError`].
    #[boxed]
    pub async fn register(&self) -> Result<(), MetaError> {
        let registered = self.inner.registered.get_or_try_init(async || {
            let command = Operation::RegisterBroker(self.inner.broker.clone());
            self.submit(command).await.map(drop)
        });
        registered.await.copied()
    }

    /// Creates an empty topic.
    ///
    /// # Errors
    /// [`MetaError::TopicExists`], [`MetaError::BeingDeleted`], or an unavailable metadata log.
    #[boxed]
    pub async fn create_topic(&self, topic: TopicRecord) -> Result<Arc<TopicRecord>, MetaError> {
        let partitions = (0..topic.partitions)
            .map(|_| NewPartition::empty(self.broker(), self.new_segment()))
            .collect();
        self.create_topic_with(&topic, partitions).await?;
        Ok(Arc::new(topic))
    }

    async fn create_topic_with(
        &self,
        topic: &TopicRecord,
        partitions: Vec<NewPartition>,
    ) -> Result<(), MetaError> {
        self.register().await?;
        let command = Operation::CreateTopic(NewTopic {
            id: topic.id,
            name: topic.name.clone(),
            configs: topic.configs.clone(),
            partitions,
        });
        self.submit(command).await.map(drop)
    }

    /// Deletes a topic. Its name stays reserved until [`forget_deleted`](Self::forget_deleted).
    ///
    /// # Errors
    /// [`MetaError::UnknownTopic`], or an unavailable metadata log.
    #[boxed]
    pub async fn delete_topic(&self, topic: TopicId) -> Result<(), MetaError> {
        self.submit(Operation::DeleteTopic { topic })
            .await
            .map(drop)
    }

    /// Confirms that a deleted topic's files are gone. Idempotent.
    ///
    /// # Errors
    /// The metadata log is unavailable.
    #[boxed]
    pub async fn forget_deleted(&self, topic: TopicId) -> Result<(), MetaError> {
        let broker = self.broker();
        self.submit(Operation::ForgetDeleted { topic, broker })
            .await
            .map(drop)
    }

    /// Allocates `count` unused producer ids.
    ///
    /// # Errors
    /// [`MetaError::ProducerIdsExhausted`], or an unavailable metadata log.
    #[boxed]
    pub async fn allocate_producer_ids(&self, count: u32) -> Result<Range<i64>, MetaError> {
        match self
            .submit(Operation::AllocateProducerIds { count })
            .await?
        {
            Outcome::ProducerIds(ids) => Ok(ids),
            other => Err(MetaError::Unavailable(format!(
                "unexpected result {other:?}"
            ))),
        }
    }

    /// Waits until all earlier changes are applied or discarded.
    ///
    /// # Errors
    /// The metadata log is not running, so the outcome is unknown.
    pub async fn settle(&self) -> Result<(), MetaError> {
        self.submit(Operation::NO_OP).await.map(drop)
    }

    /// Like [`propose`](Self::propose), with the error of a request.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn submit(&self, command: Operation) -> Result<Outcome, MetaError> {
        Ok(self.propose(command).await?)
    }

    /// Proposes an operation and retries while its outcome is unknown. The local state includes it
    /// on return.
    ///
    /// # Errors
    /// [`ProposeError`].
    #[boxed]
    pub async fn propose(&self, operation: Operation) -> Result<Outcome, ProposeError> {
        let (log, store) = match &*self.backend {
            Backend::Standalone(log, store) => (log, store),
            Backend::Clustered(cluster, _) => return cluster.propose(operation).await,
        };
        let mut doubt = None;
        for _ in 0..TRIES {
            match (log.propose(operation.clone()).await, doubt) {
                (Err(ProposeError::Unknown(reason)), _) => doubt = Some(reason),
                (Err(ProposeError::Unavailable(error)), Some(reason)) => {
                    return Err(ProposeError::Unknown(format!("{reason}; then: {error}")));
                }
                (result, _) => {
                    // Before the caller acts on the change or reports it.
                    if let Some(marks) = store.marks.get()
                        && result.is_ok()
                        && marks::needs_mark(&operation)
                    {
                        let revision = self.state().revision();
                        Box::pin(marks.raise(revision)).await;
                    }
                    return result;
                }
            }
        }
        Err(ProposeError::Unknown(doubt.unwrap_or_default()))
    }

    /// Subscribes to state changes.
    pub fn watch(&self) -> tokio::sync::watch::Receiver<Arc<MetaState>> {
        match &*self.backend {
            Backend::Standalone(log, _) => log.watch(),
            Backend::Clustered(cluster, _) => cluster.watch(),
        }
    }

    /// Closes the log, and on a cluster member its replicas and peer connections.
    #[boxed]
    pub async fn close(&self) {
        match &*self.backend {
            Backend::Standalone(log, store) => {
                log.shut_down().await;
                store.close().await;
            }
            Backend::Clustered(cluster, replicator) => {
                if let Some(replicator) = replicator.get() {
                    replicator.close().await;
                }
                cluster.shut_down().await;
            }
        }
    }
}

#[cfg(test)]
mod reconcile_tests;
#[cfg(test)]
mod tests;
