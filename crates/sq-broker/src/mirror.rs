//! Connects [`sq_mirror`] to the broker's topics, groups and peers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Weak};

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use sq_config::ConfigEdit;
use sq_coordinator::group::{CopiedOffsets, GroupOffsets, LocalGroup, PromotedLogs};
use sq_meta::{BrokerId, Feature, Operation, Outcome, PartitionId, TopicId};
use sq_mirror::{GroupFilter, Host, Log, Mirrors, NewTopic, Query, Shards};
use sq_protocol::ResponseError;
use sq_replication::peer::Lane;
use sq_replication::{Codec, Service};
use sq_sim::{Clock, Network};
use sq_storage::TopicName;
use uuid::Uuid;

use crate::background::BackgroundTasks;
use crate::coordinator::{GroupCoordinator, TransactionCoordinator, shard_index};
use crate::topics::{AlterError, Alteration, Topic, Topics};

/// Weak, so that a mirror's tasks do not keep the data directory locked.
struct BrokerHost {
    topics: Weak<Topics>,
    groups: Weak<GroupCoordinator>,
    transactions: Weak<TransactionCoordinator>,
    network: Arc<dyn Network>,
    clock: Arc<dyn Clock>,
    cluster_id: String,
    broker_id: BrokerId,
}

static SERVICE: Service<Query, Bytes> = Service {
    tag: 32,
    lane: Lane::Bulk,
    feature: None,
    request: Codec {
        encode,
        decode: |bytes| serde_json::from_slice(&bytes).ok(),
    },
    response: Codec::OPAQUE,
};

fn encode(query: &Query) -> Bytes {
    // Serializing plain data cannot fail.
    serde_json::to_vec(query).unwrap_or_default().into()
}

pub(crate) fn start(
    topics: &Arc<Topics>,
    (groups, transactions): (&Arc<GroupCoordinator>, &Arc<TransactionCoordinator>),
    network: Arc<dyn Network>,
    clock: &Arc<dyn Clock>,
    cluster_id: &str,
    background: &mut BackgroundTasks,
) -> Arc<Mirrors> {
    let host = BrokerHost {
        topics: Arc::downgrade(topics),
        groups: Arc::downgrade(groups),
        transactions: Arc::downgrade(transactions),
        network,
        clock: Arc::clone(clock),
        cluster_id: cluster_id.to_owned(),
        broker_id: topics.metadata().broker(),
    };
    let (clock, states) = (Arc::clone(clock), topics.metadata().watch());
    let settings = topics.dynamic.started().mirror.clone();
    let mirrors = Mirrors::new(Arc::new(host), clock, settings, states);
    topics
        .metadata()
        .serve(&SERVICE, &mirrors, |mirrors, _, query| {
            mirrors.answer_in_time(query)
        });
    let running = Arc::clone(&mirrors);
    background.spawn("mirrors", move || Arc::clone(&running).run());
    mirrors
}

const STOPPING: &str = "the broker is stopping";

impl BrokerHost {
    fn topics(&self) -> Result<Arc<Topics>> {
        self.topics.upgrade().context(STOPPING)
    }

    fn topic(&self, id: TopicId) -> Option<Arc<Topic>> {
        self.topics.upgrade()?.current().by_id(id).cloned()
    }

    fn groups(&self) -> Result<Arc<GroupCoordinator>> {
        self.groups.upgrade().context(STOPPING)
    }
}

fn group_error(error: ResponseError) -> anyhow::Error {
    match error {
        ResponseError::OffsetMetadataTooLarge => anyhow!("raise group.offset_metadata_max_bytes"),
        ResponseError::InvalidCommitOffsetSize => anyhow!("raise group.memory_bytes"),
        other => anyhow!(sq_client::explain(other.code())),
    }
}

impl Host for BrokerHost {
    fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    fn broker_id(&self) -> u32 {
        self.broker_id.0
    }

    fn is_controller(&self) -> bool {
        let topics = self.topics.upgrade();
        topics.is_some_and(|t| t.metadata().is_controller())
    }

    fn read_config<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, Result<sq_client::Config>> {
        Box::pin(async move {
            let fs = Arc::clone(self.topics()?.fs());
            let settings = Box::new(self.topics()?.dynamic.started().clone());
            let (network, clock) = (Arc::clone(&self.network), Arc::clone(&self.clock));
            sq_mirror::read_config(&*fs, path, &settings, network, clock).await
        })
    }

    fn catch_up(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(topics) = self.topics.upgrade() {
                topics.catch_up().await;
            }
        })
    }

    fn await_committed(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { Ok(self.topics()?.metadata().await_committed().await?) })
    }

    fn has(&self, feature: Feature) -> bool {
        self.topics
            .upgrade()
            .is_some_and(|t| t.metadata().has(feature))
    }

    fn require(&self, what: &'static str, feature: Feature) -> Result<()> {
        Ok(self.topics()?.metadata().require(what, feature)?)
    }

    fn super_users(&self) -> Option<Vec<String>> {
        let topics = self.topics.upgrade()?;
        let security = &topics.dynamic.started().security;
        let bootstrap = security.bootstrap_password.iter();
        let bootstrap = bootstrap.map(|_| format!("User:{}", security.bootstrap_user));
        let all = security.super_users.iter().cloned().chain(bootstrap);
        security.authorization.then(|| all.collect())
    }

    fn propose(&self, operation: Operation) -> BoxFuture<'_, Result<Outcome>> {
        Box::pin(async move { Ok(self.topics()?.commit(operation).await?) })
    }

    fn ask_others<'a>(&'a self, query: &'a Query) -> BoxFuture<'a, Vec<(u32, Option<Bytes>)>> {
        Box::pin(async move {
            let Some(meta) = &self.topics.upgrade().map(|t| t.metadata().clone()) else {
                return Vec::new();
            };
            let mut others = meta.liveness().alive.clone();
            others.remove(&self.broker_id);
            let ask = |id: BrokerId| async move {
                (
                    id.0,
                    meta.call(&SERVICE, id, query, query.timeout()).await.ok(),
                )
            };
            join_all(others.into_iter().map(ask)).await
        })
    }

    fn log(&self, id: PartitionId) -> Option<Log> {
        let topic = self.topic(id.topic)?;
        let partition = topic.partition(id.partition.cast_signed())?;
        partition.try_readable().ok()?;
        Some(Log(partition.clone()))
    }

    fn is_visible(&self, topic: TopicId) -> bool {
        self.topic(topic).is_some_and(|t| t.is_visible())
    }

    fn is_mirrored(&self, topic: TopicId) -> bool {
        self.topic(topic).is_some_and(|t| t.mirror.is_some())
    }

    fn has_no_writes(&self, topic: TopicId) -> bool {
        self.topics
            .upgrade()
            .is_some_and(|t| t.has_no_writes(topic))
    }

    fn may_rename(&self, from: &TopicName, to: &TopicName) -> bool {
        let topics = self.topics.upgrade();
        topics.is_some_and(|t| t.check_free(to).is_ok() && !t.allows_more(from, to))
    }

    fn rename(&self, topic: TopicId, name: TopicName, by: Operation) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.topics()?.rename(topic, name, by).await })
    }

    fn abort_transactions(&self, topics: Arc<BTreeSet<Uuid>>) -> BoxFuture<'_, Result<Shards>> {
        Box::pin(async move {
            let transactions = self.transactions.upgrade().context(STOPPING)?;
            let (count, led) = transactions.led_shards();
            let abort = |shard: &u32| transactions.abort_in(*shard, Arc::clone(&topics));
            let mut done = join_all(led.iter().map(abort)).await.into_iter();
            let led = led.into_iter().filter(|_| done.next() == Some(true));
            let led = led.collect();
            Ok(Shards { count, led })
        })
    }

    fn hand_over_offsets(
        &self,
        shard: u32,
        topics: Arc<BTreeSet<Uuid>>,
        selects: GroupFilter,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let groups = self.groups()?;
            let handed_over = groups.run_synced(shard, move |all, cx| {
                all.hand_over_offsets(cx, &topics, &*selects);
            });
            handed_over.await.map_err(group_error)
        })
    }

    fn delete_retention_ms(&self, topic: TopicId) -> Option<u64> {
        Some(self.topic(topic)?.compaction?.delete_retention_ms)
    }

    fn create_topic(&self, topic: NewTopic) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { Ok(self.topics()?.create_mirrored(topic).await?) })
    }

    fn add_partitions(&self, topic: TopicId, count: u32) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let alteration = Alteration::PartitionCount(count.cast_signed(), Vec::new());
            match self
                .topics()?
                .alter(topic, Alteration::OfMirror(alteration.into()), false)
                .await
            {
                Err(AlterError::Partitions { current, .. }) if current >= count => Ok(()),
                altered => Ok(altered?),
            }
        })
    }

    fn edit_settings(&self, topic: TopicId, edits: Vec<ConfigEdit>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let alteration = Alteration::EditConfigs(edits);
            Ok(self
                .topics()?
                .alter(topic, Alteration::OfMirror(alteration.into()), false)
                .await?)
        })
    }

    fn delete_topic(&self, topic: TopicId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { Ok(self.topics()?.delete(topic).await?) })
    }

    fn restore_records(&self, id: PartitionId, start: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let topic = self.topic(id.topic).context("the topic is deleted")?;
            let change = sq_meta::UndoChange::RestoreRecords {
                topic: id.topic,
                starts: [(id.partition, start)].into(),
                configs: topic.stored_configs(),
            };
            let operation = topic.guard().around(change.into());
            self.propose(operation).await.map(drop)
        })
    }

    fn shards(&self) -> BoxFuture<'_, Result<Shards>> {
        Box::pin(async move {
            let groups = self.groups()?;
            groups.ensure_log().await;
            let (count, led) = groups.led_shards();
            anyhow::ensure!(count > 0, "cannot create the group state log");
            Ok(Shards { count, led })
        })
    }

    fn shard_of(&self, group: &str, count: u32) -> Option<u32> {
        shard_index(group, count as usize)?.try_into().ok()
    }

    fn copy_offsets(
        &self,
        shard: u32,
        (id, offsets): (String, CopiedOffsets),
        is_share: bool,
    ) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let groups = self.groups()?;
            let copied = groups.run_synced(shard, move |all, cx| {
                if is_share {
                    all.copy_share_offsets(cx, &id, &offsets)
                } else {
                    all.copy_offsets(cx, &id, offsets)
                }
            });
            copied.await.flatten().map_err(group_error)
        })
    }

    fn confirm_offsets(&self, shard: u32, safe: Arc<GroupOffsets>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let groups = self.groups()?;
            let confirmed = groups.run_synced(shard, move |all, cx| all.confirm_offsets(cx, &safe));
            confirmed.await.map_err(group_error)
        })
    }

    fn offsets_in(
        &self,
        shard: u32,
        logs: Arc<PromotedLogs>,
    ) -> BoxFuture<'_, Result<BTreeMap<String, LocalGroup>>> {
        Box::pin(async move {
            let groups = self.groups()?;
            let found = groups.run_synced(shard, move |all, _| all.offsets_in(&logs));
            found.await.map_err(group_error)
        })
    }

    fn lower_offsets(&self, shard: u32, logs: Arc<PromotedLogs>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            #[cfg(feature = "mutants")]
            let logs = PromotedLogs {
                is_forced: logs.is_forced
                    && !sq_replication::mutants::Mutant::TrustCopiedOffsets.is_planted(),
                ..PromotedLogs::clone(&logs)
            };
            let groups = self.groups()?;
            let lowered = groups.run_synced(shard, move |all, cx| all.lower_offsets(cx, &logs));
            lowered.await.map_err(group_error)
        })
    }
}
