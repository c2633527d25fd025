//! Connects a coordinator to the broker's topics.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use sq_config::{GroupConfig, TopicOverrides};
use sq_coordinator::group::{Catalog, TopicInfo, Viewer};
use sq_meta::TopicId;
use sq_partition::follower::Handover;
use sq_partition::{DeleteTo, Leadership, NewBatch, Partition, StoredBatch};
use sq_protocol::batch::BatchHeader;
use sq_security::acl::{IpNet, Policy};
use sq_security::{Operation, Resource, Security};
use tokio::sync::watch;
use uuid::Uuid;

use super::state_log::{BATCH_BYTES, LogPartition, MAX_BATCH_BYTES};
use crate::topics::{Topic, TopicMap, Topics};

pub(super) trait Host: Send + Sync {
    /// The current topics: the same allocation until they change. `None` once the broker is gone.
    fn catalog(&self) -> Option<Arc<dyn Catalog>>;
    /// `None` if authorization is off.
    fn policy(&self) -> Option<Policy> {
        None
    }
    /// The settings in force for a group, or for all. `None` for those of the start.
    fn group_config(&self, _group_id: Option<&str>) -> Option<GroupConfig> {
        None
    }
    fn undo_window_ms(&self) -> u64 {
        0
    }
    /// The number of the backup's last cut that has begun, or 0.
    fn last_cut(&self) -> u64 {
        0
    }
    /// The partitions of the state log, if it exists.
    fn log(&self) -> Option<Vec<Arc<dyn LogPartition>>>;
    fn create_log(&self, partitions: u32) -> BoxFuture<'_, Result<()>>;
}

pub(super) struct BrokerHost {
    /// Weak, so that shard tasks do not keep the data directory locked.
    pub(super) topics: Weak<Topics>,
    pub(super) security: Option<Arc<Security>>,
    /// The kind of internal topic that holds the state log.
    pub(super) kind: &'static str,
}

impl Host for BrokerHost {
    fn policy(&self) -> Option<Policy> {
        self.security.as_ref()?.policy()
    }

    fn group_config(&self, group_id: Option<&str>) -> Option<GroupConfig> {
        let dynamic = &self.topics.upgrade()?.dynamic;
        Some(match group_id {
            Some(id) => dynamic.of_group(id),
            None => dynamic.get(|settings| settings.group.clone()),
        })
    }

    fn undo_window_ms(&self) -> u64 {
        let topics = self.topics.upgrade();
        topics.map_or(u64::MAX, |t| {
            t.dynamic.get(|settings| settings.undo_window_ms)
        })
    }

    fn last_cut(&self) -> u64 {
        // A broker that is stopping stores no decision.
        let topics = self.topics.upgrade();
        topics.map_or(0, |topics| topics.metadata().applied().cuts().last_number())
    }

    fn catalog(&self) -> Option<Arc<dyn Catalog>> {
        Some(self.topics.upgrade()?.current())
    }

    fn log(&self) -> Option<Vec<Arc<dyn LogPartition>>> {
        let topics = self.topics.upgrade()?.current();
        let partitions = topics.internal(self.kind)?.partitions().iter();
        Some(
            partitions
                .map(|partition| Arc::new(partition.clone()) as _)
                .collect(),
        )
    }

    fn create_log(&self, partitions: u32) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let max_batch_bytes = MAX_BATCH_BYTES.to_string();
            let overrides = TopicOverrides::from_pairs([
                ("retention.ms", Some("-1")),
                ("retention.bytes", Some("-1")),
                // Small, because a snapshot frees disk space by whole segments.
                ("segment.bytes", Some("1048576")),
                ("max.message.bytes", Some(max_batch_bytes.as_str())),
            ])?;
            let topics = self.topics.upgrade().context("the broker is stopping")?;
            topics
                .create_internal(self.kind, partitions, overrides)
                .await?;
            Ok(())
        })
    }
}

impl LogPartition for Partition {
    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.watch_leadership()
    }

    fn start_offset(&self) -> Result<u64> {
        Ok(self.try_readable()?.start_offset())
    }

    fn read(&self, offset: u64) -> BoxFuture<'_, Result<Vec<StoredBatch>>> {
        Box::pin(async move { Ok(self.try_readable()?.read(offset, BATCH_BYTES).await?) })
    }

    fn skip_damage(&self, offset: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move { Ok(self.try_readable()?.skip_damage(offset).await?) })
    }

    fn append(&self, batch: Bytes, expected: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let header = BatchHeader::parse(&batch).context("malformed state batch")?;
            let mut batch = NewBatch::new(batch, &header);
            batch.expected_offset = Some(expected);
            let pending = self.submit(batch).await?;
            Ok(pending.committed().await?.base_offset)
        })
    }

    fn sync(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { Ok(Partition::sync(self).await?) })
    }

    fn has_lease(&self) -> bool {
        !self.is_unavailable()
    }

    fn delete_before(&self, offset: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.delete_records(DeleteTo::Offset(offset)).await?;
            Ok(())
        })
    }

    fn next_handover(&self) -> BoxFuture<'_, Handover> {
        Box::pin(Partition::next_handover(self))
    }
}

impl Catalog for TopicMap {
    fn named(&self, name: &str) -> Option<TopicInfo<'_>> {
        self.readable(name).map(info)
    }

    fn with_id(&self, id: Uuid) -> Option<TopicInfo<'_>> {
        self.readable_by_id(TopicId::from_uuid(id)).map(info)
    }

    fn all(&self) -> Vec<TopicInfo<'_>> {
        self.iter().map(info).collect()
    }

    fn is_held(&self, id: Uuid) -> bool {
        Self::is_held(self, TopicId::from_uuid(id))
    }

    fn returned(&self) -> Vec<(Uuid, u64)> {
        let all = self.returned.iter();
        all.map(|(id, number)| (id.uuid(), *number)).collect()
    }

    fn was_absent_in(&self, id: Uuid, leader_epoch: i32) -> bool {
        let topic = self.by_id(TopicId::from_uuid(id));
        topic.is_some_and(|topic| topic.was_absent_in(leader_epoch))
    }

    fn is_standby(&self, id: Uuid) -> bool {
        let topic = self.by_id(TopicId::from_uuid(id));
        topic.is_some_and(|topic| topic.is_standby)
    }
}

/// The topics, and the ACLs that decide who sees them.
pub(super) struct RestrictedCatalog(pub(super) Arc<dyn Catalog>, pub(super) Policy);

impl Catalog for RestrictedCatalog {
    fn named(&self, name: &str) -> Option<TopicInfo<'_>> {
        self.0.named(name)
    }

    fn with_id(&self, id: Uuid) -> Option<TopicInfo<'_>> {
        self.0.with_id(id)
    }

    fn all(&self) -> Vec<TopicInfo<'_>> {
        self.0.all()
    }

    fn is_held(&self, id: Uuid) -> bool {
        self.0.is_held(id)
    }

    fn returned(&self) -> Vec<(Uuid, u64)> {
        self.0.returned()
    }

    fn was_absent_in(&self, id: Uuid, leader_epoch: i32) -> bool {
        self.0.was_absent_in(id, leader_epoch)
    }

    fn is_standby(&self, id: Uuid) -> bool {
        self.0.is_standby(id)
    }

    fn is_restricted(&self) -> bool {
        true
    }

    fn named_hosts(&self, principal: &str) -> BTreeSet<IpNet> {
        self.1.named_hosts(principal)
    }

    fn is_visible(&self, viewer: &Viewer, topic: &str) -> bool {
        viewer.address().is_some_and(|host| {
            self.1.allows(
                sq_security::acl::Subject::user(&viewer.principal, host),
                Operation::Describe,
                Resource::Topic(topic),
            )
        })
    }
}

fn info(topic: &Arc<Topic>) -> TopicInfo<'_> {
    TopicInfo {
        id: topic.record.id.uuid(),
        name: topic.client_name(),
        partitions: topic.record.partitions.cast_signed(),
    }
}
