//! The JSON behind each console page. It is private to the console and may change in any release.
//!
//! Rules:
//! - Only a broker that would know can say that something does not exist, or an outage looks like a deletion. So ask through
//!   `View::ask_all`, and check the coordinators before reading from them. `test_outages` in `freshness.py` tests it.

mod admin;
mod clients;
mod coordinators;
mod groups;
mod mirrors;
mod overview;
mod paging;
mod topic;
mod topic_list;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sq_meta::{BrokerId, PartitionId};
use sq_sim::CollectMap;

use super::health::{ClusterView, Health};
use super::inspector::{Backlog, Backlogs, Inspector, Offsets, Query, Unanswered, Usage};
use super::login::Viewer;
use crate::handlers::cluster_admin;
use crate::topics::{Topic, TopicMap};
use paging::PAGE_ROWS;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Params {
    /// The topic or group.
    name: String,
    partition: u32,
    filter: String,
    /// The path of a field in the rows, such as `rates/1`. With `-` before it, the highest come first.
    sort: String,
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
    /// The coordinators that the page depends on, and whether each serves its shards.
    coordinators: BTreeMap<u32, bool>,
    paging: OnceLock<Value>,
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
            coordinators: BTreeMap::new(),
            paging: OnceLock::new(),
        }
    }

    /// `None` both for what does not exist and for what the viewer may not see.
    pub(super) async fn render(mut self, name: &str) -> Option<Value> {
        let data = self.data(name).await;
        let (has_controller, absent) = (self.cluster.has_controller(), self.absent_coordinators());
        if data.is_none() && has_controller && absent.is_empty() && self.older.is_empty() {
            return None;
        }
        let own = self.inspector.broker.meta.broker();
        if !has_controller {
            // Those that failed earlier are part of the lost majority, and this one only waits for it.
            let down = self.cluster.brokers();
            let down = down.filter(|id| !self.cluster.is_alive(*id));
            self.silent.extend(down.map(|id| id.0));
            self.silent.remove(&own.0);
        }
        Some(json!({
            "broker": own.0,
            "user": self.viewer.user,
            "has_controller": has_controller,
            "silent_brokers": self.silent,
            "older_brokers": self.older,
            "absent_coordinators": absent,
            "is_unknown": data.is_none(),
            "paging": self.paging.get(),
            "data": data,
        }))
    }

    async fn data(&mut self, name: &str) -> Option<Value> {
        Some(match name {
            "consoles" => self.consoles().await,
            "overview" => self.overview().await,
            "topics" => self.topics().await,
            "topic" => self.topic().await?,
            "partition" => self.partition().await?,
            "groups" => self.groups(None).await,
            "group" => self.group().await?,
            "records" => self.records().await?,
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
        })
    }

    async fn topic(&mut self) -> Option<Value> {
        let topic = self.named_topic()?;
        let throughput = self.throughput(Some(self.params.name.clone())).await;
        let offsets = self.offsets([self.params.name.clone()].into()).await;
        let backlogs = self.backlogs(std::slice::from_ref(&topic)).await;
        let compaction = |index: u32| compaction(&backlogs, &topic, index..index + 1);
        let mut partitions = self.cluster.partitions(&topic);
        let health = Health::count(&partitions);
        partitions.retain(|partition| {
            partition
                .id
                .partition
                .to_string()
                .starts_with(&self.params.filter)
        });
        let severity = |health, index| severity(health, compaction(index).as_ref());
        partitions.sort_by_cached_key(|p| std::cmp::Reverse(severity(p.health, p.id.partition)));
        let rows = self.rows(&partitions, |partition| {
            let index = partition.id.partition;
            json!({
                "partition": index,
                "health": partition.health,
                "severity": severity(partition.health, index),
                "leader": partition.chain.leader.0,
                "replicas": partition.chain.active.segment.replicas.iter().map(|id| id.0).collect::<Value>(),
                "segments": cluster_admin::count_segments(&self.cluster.state, partition.id, partition.chain),
                "offsets": offsets.get(&self.params.name, index),
                "compaction": compaction(index),
            })
        });
        Some(json!({
            "partitions": rows,
            "replicas": topic.replicas.wanted,
            "write_caching": topic.caches_writes,
            "health": health,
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

    async fn offsets(&mut self, topics: BTreeSet<String>) -> Offsets {
        Offsets::merge(self.ask_all(&Query::Offsets(topics)).await.into_values())
    }

    async fn ask_all<T: DeserializeOwned>(&mut self, query: &Query) -> BTreeMap<BrokerId, T> {
        let mut answers = BTreeMap::new();
        for (id, answer) in self.inspector.ask_all_but::<T>(query, &self.silent).await {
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

    fn matches(&self, name: &str) -> bool {
        self.params.filter.is_empty() || name.to_lowercase().contains(&self.params.filter)
    }
}

/// Orders topics or partitions by their health, and then by whether their compaction fails.
fn severity(health: Health, compaction: Option<&Backlog>) -> u8 {
    2 * health as u8 + u8::from(compaction.is_some_and(|backlog| backlog.error.is_some()))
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
