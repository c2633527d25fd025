//! What a mirror needs of its broker.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use sq_client::Config;
use sq_config::{ConfigEdit, TopicOverrides};
use sq_coordinator::group::{CopiedOffsets, GroupOffsets, LocalGroup, PromotedLogs};
use sq_meta::{Feature, Operation, Outcome, PartitionId, TopicId};
use sq_partition::{DeleteTo, NewBatch, Partition, StoredBatch};
use sq_protocol::batch::Marker;
use sq_storage::TopicName;
use uuid::Uuid;

use crate::peers::Query;

/// The size of each read of the local log.
const READ_BYTES: usize = 1 << 20;

/// Whether a mirror follows the group with this id.
pub type GroupFilter = Arc<dyn Fn(&str) -> bool + Send + Sync>;

pub trait Host: Send + Sync {
    fn cluster_id(&self) -> &str;
    fn broker_id(&self) -> u32;
    fn is_controller(&self) -> bool;
    /// See [`read_config`](crate::read_config).
    fn read_config<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, Result<Config>>;

    /// Waits briefly for the changes that other brokers have committed.
    fn catch_up(&self) -> BoxFuture<'_, ()>;
    /// Fails unless this broker has applied all that was committed before the call.
    fn await_committed(&self) -> BoxFuture<'_, Result<()>>;
    fn has(&self, feature: Feature) -> bool;
    /// Fails, with the advice to finalize the upgrade, unless the cluster has the feature.
    fn require(&self, what: &'static str, feature: Feature) -> Result<()>;
    /// Their principals. `None` unless ACLs are enforced.
    fn super_users(&self) -> Option<Vec<String>>;
    /// Commits an operation, and applies it to the broker's topics.
    fn propose(&self, operation: Operation) -> BoxFuture<'_, Result<Outcome>>;
    /// The answers of the other live brokers to [`Mirrors::answer`](crate::Mirrors::answer), by broker.
    fn ask_others<'a>(&'a self, query: &'a Query) -> BoxFuture<'a, Vec<(u32, Option<Bytes>)>>;

    /// A partition, if this broker serves it.
    fn log(&self, id: PartitionId) -> Option<Log>;
    /// Whether clients can see the topic.
    fn is_visible(&self, topic: TopicId) -> bool;
    /// Whether the broker refuses the topic's producers.
    fn is_mirrored(&self, topic: TopicId) -> bool;
    /// Whether it does, and has answered every request that it accepted before.
    fn has_no_writes(&self, topic: TopicId) -> bool;
    /// Whether the new name is free, and open to no more users than the old one.
    fn may_rename(&self, from: &TopicName, to: &TopicName) -> bool;
    /// Commits an operation that gives a topic this name.
    fn rename(&self, topic: TopicId, name: TopicName, by: Operation) -> BoxFuture<'_, Result<()>>;
    /// Aborts the transactions that include these topics. Returns the shards of the transaction state log that are led here, and
    /// have no such transaction left.
    fn abort_transactions(&self, topics: Arc<BTreeSet<Uuid>>) -> BoxFuture<'_, Result<Shards>>;
    /// `None` unless the topic is compacted.
    fn delete_retention_ms(&self, topic: TopicId) -> Option<u64>;
    /// Does nothing if the name is taken.
    fn create_topic(&self, topic: NewTopic) -> BoxFuture<'_, Result<()>>;
    /// Does nothing if the topic has that many.
    fn add_partitions(&self, topic: TopicId, count: u32) -> BoxFuture<'_, Result<()>>;
    fn edit_settings(&self, topic: TopicId, edits: Vec<ConfigEdit>) -> BoxFuture<'_, Result<()>>;
    fn delete_topic(&self, topic: TopicId) -> BoxFuture<'_, Result<()>>;
    /// Shows the held records from `start` on again.
    fn restore_records(&self, id: PartitionId, start: u64) -> BoxFuture<'_, Result<()>>;

    /// Creates the group state log if necessary.
    fn shards(&self) -> BoxFuture<'_, Result<Shards>>;
    fn shard_of(&self, group: &str, count: u32) -> Option<u32>;
    /// Returns false if the group keeps offsets of its own.
    fn copy_offsets(
        &self,
        shard: u32,
        group: (String, CopiedOffsets),
        is_share: bool,
    ) -> BoxFuture<'_, Result<bool>>;
    fn confirm_offsets(&self, shard: u32, safe: Arc<GroupOffsets>) -> BoxFuture<'_, Result<()>>;
    /// Ends the commits of the selected groups in these topics.
    fn hand_over_offsets(
        &self,
        shard: u32,
        topics: Arc<BTreeSet<Uuid>>,
        selects: GroupFilter,
    ) -> BoxFuture<'_, Result<()>>;
    fn offsets_in(
        &self,
        shard: u32,
        logs: Arc<PromotedLogs>,
    ) -> BoxFuture<'_, Result<BTreeMap<String, LocalGroup>>>;
    fn lower_offsets(&self, shard: u32, logs: Arc<PromotedLogs>) -> BoxFuture<'_, Result<()>>;
}

/// A topic that is created as part of a mirror.
#[derive(Debug)]
pub struct NewTopic {
    pub mirror: String,
    pub source_id: Uuid,
    pub name: TopicName,
    pub partitions: u32,
    pub overrides: TopicOverrides,
}

/// The partitions of a state log.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Shards {
    pub count: u32,
    /// Those that this broker leads.
    pub led: BTreeSet<u32>,
}

/// A partition at one moment.
#[derive(Clone, Debug)]
pub struct Position {
    pub(crate) offsets: Range<u64>,
    /// The last stable offset.
    pub(crate) stable: u64,
    pub(crate) has_open_transaction: bool,
    pub(crate) has_archive: bool,
    /// The epoch in which the metadata accepts this leader's reports.
    pub(crate) epoch: u32,
}

impl Position {
    /// The first offset of the oldest open transaction.
    pub(crate) fn open_from(&self) -> Option<u64> {
        self.has_open_transaction.then_some(self.stable)
    }
}

/// A partition that this broker leads.
#[derive(Clone, Debug)]
pub struct Log(pub Partition);

impl Log {
    /// `None` once this broker does not serve it.
    pub(crate) fn position(&self) -> Option<Position> {
        let (view, reader) = (&self.0.archive()?.view, self.0.try_readable().ok()?);
        let open = self
            .0
            .with_state(|state, _| state.transactions.oldest_open_ms())?;
        let (start, end) = (reader.start_offset(), reader.high_watermark());
        Some(Position {
            offsets: start..end,
            stable: reader.stable_offset(start, end),
            has_open_transaction: open.is_some(),
            has_archive: view.current().is_some(),
            epoch: view.epoch(),
        })
    }

    /// A deposed leader may lack the last records.
    pub(crate) fn is_leader_in(&self, epoch: u32) -> bool {
        !self.0.is_replicated() || self.0.leader_epoch().cast_unsigned() == epoch
    }

    pub(crate) fn highest_producer_id(&self, at_most: i64) -> Option<i64> {
        self.0.with_state(|state, _| {
            let idempotent = state.producers.describe().map(|(id, ..)| id);
            let all = idempotent.chain(state.transactions.producers().keys().copied());
            all.filter(|id| *id <= at_most).max()
        })?
    }

    pub(crate) async fn read(&self, offset: u64) -> Result<Vec<StoredBatch>> {
        Ok(self.0.try_readable()?.read(offset, READ_BYTES).await?)
    }

    /// Reads below the last stable offset, with annotations that say which batches have aborted.
    pub(crate) async fn read_with_outcomes(
        &self,
        offset: u64,
        stable: u64,
    ) -> Result<Vec<StoredBatch>> {
        let reader = self.0.try_readable()?;
        Ok(reader.read_annotated(offset, stable, READ_BYTES).await?)
    }

    /// The ids of their producers.
    pub(crate) fn open_transactions(&self) -> Result<BTreeSet<i64>> {
        let open = self.0.with_state(|state, _| {
            let producers = state.transactions.producers().iter();
            producers
                .filter_map(|(id, producer)| producer.open.map(|_| *id))
                .collect()
        });
        open.context("the partition is not open")
    }

    /// After an error, some of the batches may be stored.
    pub(crate) async fn append(&self, batches: Vec<NewBatch>) -> Result<()> {
        let mut queued = Vec::with_capacity(batches.len());
        for batch in batches {
            queued.push(self.0.submit(batch).await?);
        }
        // All are awaited, so that none is stored after the call has returned.
        let mut outcome = Ok(());
        for pending in queued {
            outcome = outcome.and(pending.committed().await.map(drop));
        }
        Ok(outcome?)
    }

    pub(crate) async fn delete_before(&self, offset: u64) -> Result<()> {
        self.0
            .hide_records(DeleteTo::Offset(offset), sq_meta::Cause::Mirror)
            .await?;
        Ok(())
    }

    pub(crate) async fn sync(&self) -> Result<()> {
        Ok(self.0.sync().await?)
    }

    /// Returns how many there were.
    pub(crate) async fn abort_transactions(&self, now_ms: u64) -> Result<usize> {
        let markers = self.0.with_state(|state, _| {
            let producers = state.transactions.producers().iter();
            let open = producers.filter(|(_, producer)| producer.open.is_some());
            let markers = open.map(|(id, producer)| Marker {
                producer_id: *id,
                producer_epoch: producer.epoch,
                is_commit: false,
                number: None,
            });
            markers.collect::<Vec<_>>()
        });
        let markers = markers.context("the partition is not open")?;
        for marker in &markers {
            self.0.write_marker(*marker, now_ms).await?;
        }
        Ok(markers.len())
    }
}
