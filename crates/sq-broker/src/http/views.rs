//! The JSON behind each console page. It is private to the console and may change in any release.

mod admin;
mod clients;
mod groups;
mod mirrors;
mod topic;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sq_meta::{BrokerId, PartitionId};
use sq_sim::CollectMap;

use super::health::{ClusterView, Health};
use super::inspector::{Backlog, Backlogs, Inspector, Query, Unanswered, Usage};
use super::login::Viewer;
use crate::handlers::cluster_admin;
use crate::topics::{Topic, TopicMap};

const PAGE_ROWS: usize = 50;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    /// The topic or group.
    name: String,
    partition: u32,
    filter: String,
    page: usize,
    /// The number of newest segments to skip.
    skip: usize,
}

pub(super) struct View<'a> {
    inspector: &'a Arc<Inspector>,
    viewer: Viewer<'a>,
    params: Params,
    cluster: ClusterView,
    topics: Arc<TopicMap>,
    /// Live brokers that did not answer.
    silent: BTreeSet<u32>,
    /// Live brokers that did not know a query.
    older: BTreeSet<u32>,
    paging: Value,
}

impl<'a> View<'a> {
    pub(super) fn new(
        inspector: &'a Arc<Inspector>,
        viewer: Viewer<'a>,
        mut params: Params,
    ) -> Self {
        params.filter = params.filter.trim().to_lowercase();
        let broker = &inspector.broker;
        Self {
            inspector,
            viewer,
            params,
            topics: broker.topics.current(),
            cluster: ClusterView::of(broker),
            silent: BTreeSet::new(),
            older: BTreeSet::new(),
            paging: Value::Null,
        }
    }

    /// `None` both for what does not exist and for what the viewer may not see.
    pub(super) async fn render(mut self, name: &str) -> Option<Value> {
        let data = match name {
            "overview" => self.overview().await,
            "topics" => self.topics().await,
            "topic" => self.topic().await?,
            "partition" => self.partition().await?,
            "groups" => self.groups(None).await,
            "group" => self.group().await?,
            "records" => self.records()?,
            "settings" => self.settings()?,
            "consumers" => {
                let topic = self.named_topic()?.record.name.to_string();
                self.groups(Some(topic)).await
            }
            "transactions" => self.transactions().await,
            "mirrors" => self.mirrors().await,
            "undo" => self.undo(),
            "clients" => self.clients().await,
            "quotas" => self.quotas(),
            "config" => self.config().await,
            "users" => self.users(),
            "acls" => self.acls(),
            _ => return None,
        };
        Some(json!({
            "broker": self.inspector.broker.identity.broker_id,
            "user": self.viewer.user,
            "has_controller": self.cluster.has_controller(),
            "silent_brokers": self.silent,
            "older_brokers": self.older,
            "paging": self.paging,
            "data": data,
        }))
    }

    async fn overview(&mut self) -> Value {
        let (status, throughput) = if self.viewer.sees_cluster() {
            let mut status = cluster_admin::status(&self.inspector.broker).await;
            status.hide_topics(|name| self.viewer.sees_topic(name));
            (Some(status), Some(self.throughput(None).await))
        } else {
            (None, None)
        };
        let usage = self.usage().await;
        let disks = usage
            .iter()
            .map(|(id, usage)| (id.0, usage.disk))
            .collect_map();
        let topics = self.visible_topics();
        let health = self.count_health(&topics);
        let topics = self.topic_rows(topics, &usage).await;
        json!({ "status": status, "disks": disks, "health": health, "topics": topics, "throughput": throughput })
    }

    async fn topics(&mut self) -> Value {
        let usage = self.usage().await;
        self.topic_rows(self.visible_topics(), &usage).await
    }

    async fn topic_rows(
        &mut self,
        topics: Vec<Arc<Topic>>,
        usage: &BTreeMap<BrokerId, Usage>,
    ) -> Value {
        let topics = self.page(topics);
        let names = topics
            .iter()
            .map(|topic| topic.record.name.to_string())
            .collect();
        let offsets = self.inspector.offsets(names).await;
        let backlogs = self.backlogs(&topics).await;
        let rows = topics.iter().map(|topic| {
            let (name, partitions) = (topic.record.name.as_str(), topic.record.partitions);
            let records = (0..partitions).map(|index| {
                offsets
                    .get(name, index)
                    .map(|(start, end)| end.saturating_sub(start))
            });
            let sizes = usage
                .values()
                .filter_map(|usage| usage.topic_bytes.get(name).copied());
            json!({
                "name": name,
                "partitions": partitions,
                "replicas": topic.replicas.wanted,
                "health": self.cluster.partitions(topic).iter().map(|p| p.health).max(),
                "records": records.sum::<Option<u64>>(),
                "bytes": sizes.reduce(u64::saturating_add),
                "write_caching": topic.caches_writes,
                "compaction": compaction(&backlogs, topic, 0..partitions),
            })
        });
        rows.collect()
    }

    async fn topic(&mut self) -> Option<Value> {
        let topic = self.named_topic()?;
        let throughput = self.throughput(Some(self.params.name.clone())).await;
        let offsets = self
            .inspector
            .offsets([self.params.name.clone()].into())
            .await;
        let backlogs = self.backlogs(std::slice::from_ref(&topic)).await;
        let compaction = |index: u32| compaction(&backlogs, &topic, index..index + 1);
        let mut partitions = self.cluster.partitions(&topic);
        partitions.retain(|partition| {
            partition
                .id
                .partition
                .to_string()
                .starts_with(&self.params.filter)
        });
        partitions.sort_by_cached_key(|partition| {
            let is_failing = compaction(partition.id.partition).is_some_and(|c| c.error.is_some());
            std::cmp::Reverse((partition.health, is_failing))
        });
        let indexes = partitions
            .iter()
            .map(|partition| partition.id.partition)
            .collect();
        let rows = self.page(indexes).into_iter().filter_map(|index| {
            let partition = self.cluster.partition(&topic, index)?;
            Some(json!({
                "partition": index,
                "health": partition.health,
                "leader": partition.chain.leader.0,
                "replicas": partition.chain.active.segment.replicas.iter().map(|id| id.0).collect::<Value>(),
                "segments": cluster_admin::count_segments(&self.cluster.state, partition.id, partition.chain),
                "offsets": offsets.get(&self.params.name, index),
                "compaction": compaction(index),
            }))
        });
        let rows: Value = rows.collect();
        Some(json!({
            "partitions": rows,
            "replicas": topic.replicas.wanted,
            "write_caching": topic.caches_writes,
            "health": self.count_health(&[topic]),
            "throughput": throughput,
        }))
    }

    async fn partition(&mut self) -> Option<Value> {
        let (topic, index) = (self.named_topic()?, self.params.partition);
        let backlogs = self.backlogs(std::slice::from_ref(&topic)).await;
        let partition = self.cluster.partition(&topic, index)?;
        let archive = self.cluster.state.archive(partition.id);
        let (chain, query) = (
            partition.chain,
            Query::Timeline(self.params.name.clone(), partition.id.partition),
        );
        let timeline: Option<Value> = match partition.health {
            Health::Offline => None,
            _ => self.inspector.ask(chain.leader, &query).await,
        };
        let total = cluster_admin::count_segments(&self.cluster.state, partition.id, chain)
            + usize::from(chain.prepared.is_some());
        let end = total.saturating_sub(self.params.skip).max(1);
        let positions = end.saturating_sub(PAGE_ROWS)..end;
        let alive: BTreeMap<_, _> = self
            .cluster
            .brokers()
            .map(|id| (id.0, self.cluster.is_alive(id)))
            .collect_map();
        Some(json!({
            "health": partition.health,
            "leader": chain.leader.0,
            "epoch": chain.epoch,
            "alive": alive,
            "segment_count": total,
            "is_tiered": topic.tiering.uploads(),
            "segments": cluster_admin::describe_chain(&self.cluster.state, partition.id, chain, positions),
            "timeline": timeline,
            "compaction": compaction(&backlogs, &topic, index..index + 1),
            "cleaned_offset": archive.map_or(0, |archive| archive.cleaned),
        }))
    }

    /// Only topics that can have a backlog are asked for.
    async fn backlogs(&mut self, topics: &[Arc<Topic>]) -> Backlogs {
        let has_archive = |topic: &Topic| {
            let mut ids = (0..topic.record.partitions).map(|partition| PartitionId {
                topic: topic.record.id,
                partition,
            });
            ids.any(|id| self.cluster.state.archive(id).is_some())
        };
        let names: BTreeSet<_> = topics
            .iter()
            .filter(|topic| topic.compaction.is_some() || has_archive(topic))
            .map(|topic| topic.record.name.to_string())
            .collect();
        let mut all = Backlogs::new();
        if !names.is_empty() {
            let answers = self.ask_all::<Backlogs>(&Query::Backlogs(names)).await;
            for (topic, partitions) in answers.into_values().flatten() {
                all.entry(topic).or_default().extend(partitions);
            }
        }
        all
    }

    /// Sizes require Describe on the cluster, as `DescribeLogDirs` does.
    async fn usage(&mut self) -> BTreeMap<BrokerId, Usage> {
        if self.viewer.sees_cluster() {
            self.ask_all(&Query::Usage).await
        } else {
            BTreeMap::new()
        }
    }

    async fn ask_all<T: DeserializeOwned>(&mut self, query: &Query) -> BTreeMap<BrokerId, T> {
        let mut answers = BTreeMap::new();
        for (id, answer) in self.inspector.ask_all::<T>(query).await {
            match answer {
                Ok(answer) => answers.insert(id, answer).is_none(),
                Err(Unanswered::Silent) => self.silent.insert(id.0),
                Err(Unanswered::Unsupported) => self.older.insert(id.0),
            };
        }
        answers
    }

    fn named_topic(&self) -> Option<Arc<Topic>> {
        let name = &self.params.name;
        self.topics
            .by_name(name)
            .filter(|_| self.viewer.sees_topic(name))
            .cloned()
    }

    fn visible_topics(&self) -> Vec<Arc<Topic>> {
        let is_visible = |name: &str| self.matches(name) && self.viewer.sees_topic(name);
        self.topics
            .iter()
            .filter(|topic| is_visible(topic.record.name.as_str()))
            .cloned()
            .collect()
    }

    fn count_health(&self, topics: &[Arc<Topic>]) -> BTreeMap<Health, usize> {
        let mut counts = BTreeMap::new();
        for partition in topics
            .iter()
            .flat_map(|topic| self.cluster.partitions(topic))
        {
            *counts.entry(partition.health).or_default() += 1;
        }
        counts
    }

    fn matches(&self, name: &str) -> bool {
        self.params.filter.is_empty() || name.to_lowercase().contains(&self.params.filter)
    }

    /// The requested page of `rows`, or the last one.
    fn page<T>(&mut self, rows: Vec<T>) -> Vec<T> {
        let page = self
            .params
            .page
            .min(rows.len().saturating_sub(1) / PAGE_ROWS);
        self.paging = json!({ "page": page, "size": PAGE_ROWS, "total": rows.len() });
        rows.into_iter()
            .skip(page * PAGE_ROWS)
            .take(PAGE_ROWS)
            .collect()
    }
}

/// The total backlog of some partitions, their longest delay and first failure. `None` if the topic
/// is not compacted and none has failed.
fn compaction(backlogs: &Backlogs, topic: &Topic, partitions: Range<u32>) -> Option<Backlog> {
    let known = backlogs.get(topic.record.name.as_str());
    let all = partitions.map(|index| known?.get(&index));
    let total = Backlog {
        backlog_bytes: all.clone().map(|backlog| backlog?.backlog_bytes).sum(),
        overdue_seconds: all
            .clone()
            .flatten()
            .filter_map(|b| b.overdue_seconds)
            .max(),
        error: all.flatten().find_map(|backlog| backlog.error.clone()),
    };
    (topic.compaction.is_some() || total.error.is_some()).then_some(total)
}
