//! Reads the state that only one broker has, from this broker or over the peer connection.
//!
//! A broker answers its peers even without an HTTP port. The asking broker applies the ACLs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sq_coordinator::group::GroupSummary;
use sq_meta::{BrokerId, PartitionId};
pub(super) use sq_replication::Unanswered;
use sq_replication::peer::Lane;
use sq_replication::{Codec, Service};
use sq_sim::{CollectMap, Instant};
use tokio::sync::Semaphore;

use super::health::ClusterView;
use super::rates::Rates;
use super::scan::{SEARCH_TIMEOUT, Scanner};
use super::search::Search;
use super::{clients, transactions};
use crate::broker::Broker;
use crate::handlers::describe_configs::{Described, describe_broker};
use crate::handlers::describe_rolls::{Logged, roll_log};
use crate::metrics::throughput::Traffic;
use crate::metrics::{micros, trigger_name};

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Queries that read the groups or transactions of this broker at once.
const MAX_COORDINATOR_QUERIES: usize = 2;
/// Pages that hold the groups of all brokers at once.
const MAX_GROUP_PAGES: usize = 4;
const MAX_ROLLS: usize = 200;
/// Sizes may need directory listings, so they are reused for this multiple of the time they took.
const USAGE_REUSE_FACTOR: u32 = 100;
/// Every open page asks for the lag of all groups. So it is reused like that, but for a shorter time.
const LAG_REUSE_FACTOR: u32 = 50;
const MAX_LAG_REUSE: Duration = Duration::from_secs(5);

static SERVICE: Service<Query, Bytes> = Service {
    tag: 8,
    lane: Lane::Bulk,
    feature: None,
    request: Codec {
        encode,
        decode: |bytes| serde_json::from_slice(&bytes).ok(),
    },
    response: Codec::OPAQUE,
};

/// A broker answers a query that it does not know with an empty message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Query {
    /// The [`Offsets`] of these topics' partitions that the broker leads.
    Offsets(BTreeSet<String>),
    /// The broker's [`Usage`].
    Usage,
    /// The lag of one group or of all, if the broker coordinates them.
    Lags(Option<String>),
    /// A [`GroupSummary`] for each of these that it coordinates.
    Groups(Vec<String>),
    /// The offsets, rolls and latencies of a partition that it leads.
    Timeline(String, u32),
    /// The [`Backlogs`] of these topics' partitions that the broker leads.
    Backlogs(BTreeSet<String>),
    /// The recent [`Traffic`] of a topic or of the broker. Null without an HTTP port.
    Throughput(Option<String>),
    /// The transactional ids that it coordinates and that match this filter.
    Transactions(String),
    /// A page of records from partitions that it leads. Version 0.1.4 has two names for it.
    #[serde(alias = "ExtendedSearch")]
    Search(Search),
    /// Its busiest clients that match this filter.
    Clients(String),
    /// Its settings.
    Settings,
    /// The recent rates of its topics. Null without an HTTP port.
    Rates,
    /// The shards of the group state log that it leads, or none until it has loaded them all.
    GroupShards,
    /// The URL of its console, or null.
    Console,
}

impl Query {
    fn timeout(&self) -> Duration {
        match self {
            Self::Search(_) => SEARCH_TIMEOUT,
            // It may itself wait for a silent broker, once for each step.
            Self::Lags(_) => 4 * QUERY_TIMEOUT,
            _ => QUERY_TIMEOUT,
        }
    }

    fn reads_coordinator(&self) -> bool {
        matches!(
            self,
            Self::Lags(Some(_)) | Self::Groups(_) | Self::Transactions(_)
        )
    }
}

/// The compaction state, by topic and partition.
pub(super) type Backlogs = BTreeMap<String, BTreeMap<u32, Backlog>>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[expect(clippy::struct_field_names, reason = "they are the names on the wire")]
pub(super) struct Backlog {
    /// Unknown without a leader, and until it has checked the partition.
    pub(super) backlog_bytes: Option<u64>,
    /// Why the last pass failed.
    pub(super) error: Option<String>,
    /// The time past `max.compaction.lag.ms`, once that is longer than is normal.
    pub(super) overdue_seconds: Option<u64>,
}

/// Log start offsets and high watermarks, by topic and partition.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Offsets(BTreeMap<String, BTreeMap<u32, (u64, u64)>>);

impl Offsets {
    pub(super) fn get(&self, topic: &str, partition: u32) -> Option<(u64, u64)> {
        self.0.get(topic)?.get(&partition).copied()
    }

    /// Joins the answers of several leaders.
    pub(super) fn merge(answers: impl Iterator<Item = Self>) -> Self {
        let mut all = Self::default();
        for (topic, partitions) in answers.flat_map(|offsets| offsets.0) {
            all.0.entry(topic).or_default().extend(partitions);
        }
        all
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Usage {
    /// Total and free bytes.
    pub(super) disk: Option<(u64, u64)>,
    pub(super) topic_bytes: BTreeMap<String, u64>,
}

/// The lag of all groups.
struct CachedLags {
    encoded: Bytes,
    expires_at: Instant,
    /// Those that it covers. A listing from before a shard was loaded lacks its groups.
    shards: BTreeSet<u32>,
}

pub(crate) struct Inspector {
    pub(super) broker: Arc<Broker>,
    /// The last result and when it expires.
    usage: Arc<tokio::sync::Mutex<(Usage, Instant)>>,
    lags: tokio::sync::Mutex<Option<CachedLags>>,
    coordinator_queries: Semaphore,
    pub(super) group_pages: Semaphore,
    scanner: Scanner,
    rates: Option<Rates>,
    pub(super) console_url: OnceLock<String>,
}

impl Inspector {
    /// Answers the queries of other brokers until it is dropped.
    pub(crate) fn start(broker: &Arc<Broker>) -> Arc<Self> {
        let inspector = Arc::new(Self {
            broker: Arc::clone(broker),
            usage: Arc::new((Usage::default(), broker.clock.now()).into()),
            lags: None.into(),
            coordinator_queries: Semaphore::new(MAX_COORDINATOR_QUERIES),
            group_pages: Semaphore::new(MAX_GROUP_PAGES),
            scanner: Scanner::new(&broker.decoding),
            rates: broker.metrics.as_ref().map(|_| Rates::start(broker)),
            console_url: OnceLock::new(),
        });
        broker.meta.serve(&SERVICE, &inspector, |this, _, query| {
            Box::pin(async move { this.answer_in_time(query).await })
        });
        inspector
    }

    /// `None` if the broker does not answer in time.
    pub(super) async fn ask<T: DeserializeOwned>(
        self: &Arc<Self>,
        to: BrokerId,
        query: &Query,
    ) -> Option<T> {
        self.try_ask(to, query).await.ok()
    }

    pub(super) async fn try_ask<T: DeserializeOwned>(
        self: &Arc<Self>,
        to: BrokerId,
        query: &Query,
    ) -> Result<T, Unanswered> {
        let answer = if to == self.broker.meta.broker() {
            self.answer_in_time(query.clone())
                .await
                .ok_or(Unanswered::Silent)?
        } else {
            self.broker
                .meta
                .call(&SERVICE, to, query, query.timeout())
                .await?
        };
        serde_json::from_slice(&answer).map_err(|_| Unanswered::Silent)
    }

    /// Asks every live broker but the `silent` ones, so that a page waits for each of those only once.
    pub(super) async fn ask_all_but<T: DeserializeOwned>(
        self: &Arc<Self>,
        query: &Query,
        silent: &BTreeSet<u32>,
    ) -> BTreeMap<BrokerId, Result<T, Unanswered>> {
        let cluster = ClusterView::of(&self.broker);
        let mut ids: BTreeSet<_> = cluster
            .brokers()
            .filter(|id| cluster.is_alive(*id) && !silent.contains(&id.0))
            .collect();
        ids.insert(self.broker.meta.broker());
        let answers = join_all(ids.iter().map(|id| self.try_ask(*id, query))).await;
        ids.into_iter().zip(answers).collect_map()
    }

    pub(super) async fn measure_shares(&self, groups: &mut [GroupSummary]) {
        let mut all = Vec::new();
        for group in groups {
            all.push((group.id.as_str(), group.shares.as_mut_slice()));
        }
        self.broker.shares.measure(all).await;
    }

    pub(super) async fn in_time<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        sq_sim::task::timeout(&*self.broker.clock, QUERY_TIMEOUT, future).await
    }

    async fn answer_in_time(self: &Arc<Self>, query: Query) -> Option<Bytes> {
        let timeout = query.timeout();
        sq_sim::task::timeout(&*self.broker.clock, timeout, self.answer(query).boxed()).await?
    }

    async fn answer(self: &Arc<Self>, query: Query) -> Option<Bytes> {
        let _turn = if query.reads_coordinator() {
            self.coordinator_queries.acquire().await.ok()
        } else {
            None
        };
        Some(match query {
            Query::Offsets(topics) => encode(&self.local_offsets(topics)),
            Query::Backlogs(topics) => encode(&self.local_backlogs(&topics)),
            Query::Usage => encode(&Arc::clone(self).local_usage().await?),
            Query::Lags(Some(id)) => {
                let groups = self.local_groups(Some(vec![id])).await;
                encode(&self.broker.lag.measure(&groups).await)
            }
            Query::Lags(None) => self.local_lags().await,
            Query::Groups(ids) => encode(&self.local_groups(Some(ids)).await),
            Query::Timeline(topic, partition) => {
                encode(&self.local_timeline(&topic, partition).await?)
            }
            Query::Throughput(topic) => encode(&self.local_throughput(topic.as_deref())),
            Query::Transactions(filter) => encode(&transactions::list(&self.broker, filter).await),
            Query::Clients(filter) => encode(&clients::list(&self.broker.quotas, &filter)),
            Query::Settings => encode(&setting_rows(describe_broker(&self.broker))),
            Query::Search(search) => encode(&self.scanner.search(&self.broker, search).await),
            Query::Rates => encode(&self.rates.as_ref().map(|all| all.current(&self.broker))),
            Query::GroupShards => encode(&self.local_group_shards().await),
            Query::Console => encode(&self.console_url.get()),
        })
    }

    async fn local_lags(&self) -> Bytes {
        let (clock, mut cached) = (&self.broker.clock, self.lags.lock().await);
        let last = cached.as_ref().filter(|last| clock.now() < last.expires_at);
        let (_, led) = self.broker.coordinator.led_shards();
        let shards = match last {
            Some(last) if last.shards == led => led,
            _ => self.local_group_shards().await,
        };
        if let Some(last) = last.filter(|last| last.shards == shards) {
            return last.encoded.clone();
        }
        let started = clock.now();
        let groups = self.local_groups(None).await;
        let encoded = encode(&self.broker.lag.measure(&groups).await);
        let reuse = (clock.now() - started) * LAG_REUSE_FACTOR;
        *cached = Some(CachedLags {
            encoded: encoded.clone(),
            expires_at: clock.now() + reuse.min(MAX_LAG_REUSE),
            shards,
        });
        encoded
    }

    async fn local_group_shards(&self) -> BTreeSet<u32> {
        let coordinator = &self.broker.coordinator;
        let loaded = coordinator.inspect(|_, _| vec![()]).await.len();
        let (_, mut led) = coordinator.led_shards();
        if loaded < led.len() {
            led.clear();
        }
        led
    }

    fn local_throughput(&self, name: Option<&str>) -> Option<Vec<Traffic>> {
        let (metrics, topics) = (self.broker.metrics.as_ref()?, self.broker.topics.current());
        Some(match name.map(|name| topics.by_name(name)) {
            Some(None) => Vec::new(),
            topic => metrics.throughput(topic.flatten().map(|topic| topic.record.id)),
        })
    }

    pub(super) async fn local_groups(&self, ids: Option<Vec<String>>) -> Vec<GroupSummary> {
        self.broker
            .coordinator
            .inspect(move |groups, cx| groups.summarize(cx, ids.as_deref()))
            .await
    }

    fn local_offsets(&self, names: BTreeSet<String>) -> Offsets {
        let topics = self.broker.topics.current();
        let offsets = names.into_iter().filter_map(|name| {
            let led = topics
                .by_name(&name)?
                .partitions()
                .iter()
                .filter_map(|partition| {
                    let reader = partition.try_readable().ok()?;
                    Some((
                        partition.id().partition,
                        (reader.start_offset(), reader.high_watermark()),
                    ))
                });
            Some((name, led.collect_map()))
        });
        Offsets(offsets.collect_map())
    }

    fn local_backlogs(&self, names: &BTreeSet<String>) -> Backlogs {
        let (topics, mut found) = (self.broker.topics.current(), Backlogs::new());
        for (id, backlog) in self.broker.compaction.partitions.lock().iter() {
            let name = topics.by_id(id.topic).map(|t| t.record.name.as_str());
            if let Some(name) = name.filter(|name| names.contains(*name)) {
                let backlog = Backlog {
                    backlog_bytes: Some(backlog.bytes),
                    error: backlog.error.clone(),
                    overdue_seconds: backlog.overdue.map(|_| backlog.delay.as_secs()),
                };
                found
                    .entry(name.to_owned())
                    .or_default()
                    .insert(id.partition, backlog);
            }
        }
        found
    }

    async fn local_usage(self: Arc<Self>) -> Option<Usage> {
        let mut cached = Arc::clone(&self.usage).lock_owned().await;
        // A task, so that a slow answer still fills the cache. The lock allows only one.
        let task = sq_sim::task::spawn(async move { self.refresh_usage(&mut cached).await });
        task.await.ok()
    }

    async fn refresh_usage(&self, cached: &mut (Usage, Instant)) -> Usage {
        let broker = &self.broker;
        let started = broker.clock.now();
        if started >= cached.1 {
            let usage = Usage {
                topic_bytes: self.topic_bytes().await,
                disk: broker.topics.disk_space().await,
            };
            let reuse = (broker.clock.now() - started) * USAGE_REUSE_FACTOR;
            *cached = (
                usage,
                broker.clock.now() + reuse.min(Duration::from_mins(1)),
            );
        }
        cached.0.clone()
    }

    async fn topic_bytes(&self) -> BTreeMap<String, u64> {
        let mut replica_bytes = BTreeMap::<_, u64>::new();
        for (id, bytes) in self.broker.meta.replica_sizes().await.unwrap_or_default() {
            *replica_bytes.entry(id.topic).or_default() += bytes;
        }
        let topics = self.broker.topics.current();
        let sizes = topics.iter().map(|topic| {
            let local = topic
                .partitions()
                .iter()
                .filter_map(|p| Some(p.try_readable().ok()?.size_bytes()));
            let bytes = replica_bytes
                .get(&topic.record.id)
                .copied()
                .unwrap_or_else(|| local.sum());
            (topic.record.name.to_string(), bytes)
        });
        sizes.collect_map()
    }

    async fn local_timeline(&self, topic: &str, index: u32) -> Option<Value> {
        let topic = Arc::clone(self.broker.topics.current().by_name(topic)?);
        let partition = topic.partition(index.try_into().ok()?)?;
        let reader = partition.try_readable().ok()?;
        let rolls = roll_log(partition).await.ok()?;
        let latency = self.broker.metrics.as_ref().map(|metrics| {
            let buckets = metrics.timeline(PartitionId {
                topic: topic.record.id,
                partition: index,
            });
            let buckets: Vec<_> = buckets
                .iter()
                .map(|b| [b.at_us, b.batches, b.total_us, b.max_us])
                .collect();
            json!({ "now_us": micros(metrics.now()), "buckets": buckets })
        });
        Some(json!({
            "offsets": [reader.start_offset(), reader.high_watermark()],
            "rolls": rolls.iter().rev().take(MAX_ROLLS).map(roll).collect::<Value>(),
            "latency": latency,
        }))
    }
}

/// Those that were set come first.
pub(super) fn setting_rows(mut all: Vec<Described>) -> Value {
    all.sort_by_key(|setting| setting.source as i8);
    let rows = all.iter().map(|setting| {
        json!({
            "name": setting.name,
            "value": setting.value,
            "source": format!("{:?}", setting.source),
            "is_read_only": setting.read_only,
            "documentation": setting.documentation,
        })
    });
    rows.collect()
}

fn roll(logged: &Logged) -> Value {
    let record = logged.record();
    let trigger = match logged {
        Logged::Roll(_) => trigger_name(record.trigger),
        Logged::Handover(_) => sq_protocol::admin::rolls::HANDOVER.1,
    };
    json!({
        "end": record.end,
        "trigger": trigger,
        "wall_ms": record.switch_wall_ms,
        "soft_mark_us": micros(record.soft_mark.at),
        "ready_us": micros(record.ready.at),
        "switch_us": micros(record.switch.at),
        "seal_us": record.sealed.map(|mark| micros(mark.at)),
        "preparation_us": micros(record.prepared_in()),
        "stall_us": micros(record.waited),
        "overrun_bytes": record.overrun_bytes,
    })
}

fn encode(value: &impl Serialize) -> Bytes {
    // Serializing plain data cannot fail.
    serde_json::to_vec(value).unwrap_or_default().into()
}
