//! Asks every broker, this one included, about the topics of some groups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use serde_json::json;
use sq_coordinator::group::GroupSummary;
use sq_coordinator::lag::messages::{Answer, Found, Log, Query, Read};
use sq_coordinator::lag::{Facts, PartitionFacts, TopicFacts};
use sq_meta::{BrokerId, TopicId};
use sq_partition::metadata::Metadata;
use sq_replication::peer::Lane;
use sq_replication::{Codec, Service, Unanswered};
use sq_sim::{Clock, CollectMap};

use super::fetchers::Fetchers;
use super::leader;
use crate::topics::Topics;

pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(2);

static SERVICE: Service<Query, Answer> = Service {
    tag: 64,
    lane: Lane::Bulk,
    feature: None,
    request: Codec::PROTOBUF,
    response: Codec::DELIMITED,
};

/// The console's service, in which version 0.1.4 tells the offsets of its partitions.
static CONSOLE: Service<Bytes, Bytes> = Service {
    tag: 8,
    lane: Lane::Bulk,
    feature: None,
    request: Codec::OPAQUE,
    response: Codec::OPAQUE,
};

pub(super) struct Peers {
    topics: Weak<Topics>,
    clock: Arc<dyn Clock>,
    pub(super) fetchers: Fetchers,
}

impl Peers {
    pub(super) fn start(
        topics: &Arc<Topics>,
        fetchers: Fetchers,
        clock: &Arc<dyn Clock>,
    ) -> Arc<Self> {
        let peers = Arc::new(Self {
            topics: Arc::downgrade(topics),
            clock: Arc::clone(clock),
            fetchers,
        });
        topics.metadata().serve(&SERVICE, &peers, |this, _, query| {
            Box::pin(async move { this.answer(&query).await })
        });
        peers
    }

    fn metadata(&self) -> Option<Metadata> {
        Some(self.topics.upgrade()?.metadata().clone())
    }

    async fn answer(&self, query: &Query) -> Option<Answer> {
        let (logs, fetchers, readers) = {
            let (topics, ids) = (self.topics.upgrade()?, query.topics.iter());
            let ids = ids
                .map(|id| TopicId::from_uuid((*id).into()))
                .zip(0..)
                .collect_map();
            // The logs come first, so that no log start is newer than a position.
            let logs = leader::logs(&topics, &ids);
            let fetchers = (!ids.is_empty()).then(|| self.fetchers.list(&ids, self.clock.now()));
            (
                logs,
                fetchers.unwrap_or_default(),
                leader::readers(&topics, &query.reads, query.may_download),
            )
        };
        let found = leader::read_all(readers, &*self.clock).await;
        Some(Answer {
            logs,
            fetchers,
            found,
        })
    }

    /// The answers of the live brokers.
    async fn ask_all(&self, query: &Query) -> Vec<(BrokerId, Result<Answer, Unanswered>)> {
        let Some(meta) = &self.metadata() else {
            return Vec::new();
        };
        let mut ids: BTreeSet<_> = meta.liveness().alive.iter().copied().collect();
        ids.insert(meta.broker());
        let calls = ids.into_iter().map(|id| async move {
            if id == meta.broker() {
                return (id, self.answer(query).await.ok_or(Unanswered::Silent));
            }
            (id, meta.call(&SERVICE, id, query, CALL_TIMEOUT).await)
        });
        join_all(calls).await
    }

    pub(super) async fn facts(&self, groups: &[GroupSummary]) -> Facts {
        let names: BTreeSet<_> = groups.iter().flat_map(GroupSummary::topics).collect();
        let topics = self.topics.upgrade().filter(|_| !names.is_empty());
        let Some(mut facts) = topics.map(|topics| from_metadata(&topics, names)) else {
            return Facts::default();
        };
        let topics = facts.topics().iter().map(|topic| topic.id.into()).collect();
        for (id, answer) in self
            .ask_all(&Query {
                topics,
                ..Query::default()
            })
            .await
        {
            let answer = match answer {
                Err(Unanswered::Unsupported) => self.offsets(id, &facts).await,
                answer => answer.ok(),
            };
            facts.add(answer.unwrap_or_default());
        }
        facts
    }

    /// Keeps the lag known while a cluster is upgraded.
    async fn offsets(&self, id: BrokerId, facts: &Facts) -> Option<Answer> {
        let names: Vec<_> = facts.topics().iter().map(|topic| &topic.name).collect();
        let query = json!({ "Offsets": names }).to_string().into();
        let answer = self
            .metadata()?
            .call(&CONSOLE, id, &query, CALL_TIMEOUT)
            .await
            .ok()?;
        let mut all: BTreeMap<String, BTreeMap<u32, (u64, u64)>> =
            serde_json::from_slice(&answer).ok()?;
        let logs = (0..).zip(names).flat_map(|(topic, name)| {
            let led = all.remove(name).into_iter().flatten();
            led.map(move |(partition, (start, end))| Log {
                topic,
                partition,
                start,
                end,
                ..Log::default()
            })
        });
        let logs = logs.collect();
        Some(Answer {
            logs,
            ..Answer::default()
        })
    }

    /// Each broker makes the reads of the partitions that it leads.
    pub(super) async fn read(&self, reads: Vec<Read>, may_download: bool) -> BTreeMap<Read, Found> {
        let query = Query {
            reads,
            may_download,
            ..Query::default()
        };
        let answers = self.ask_all(&query).await.into_iter();
        let found = answers.flat_map(|(_, answer)| answer.unwrap_or_default().found);
        found.map(|found| (found.read, found)).collect_map()
    }
}

fn from_metadata(topics: &Topics, names: BTreeSet<&str>) -> Facts {
    let (current, state) = (topics.current(), topics.metadata().applied());
    let mut lost = BTreeMap::<_, Vec<_>>::new();
    for (id, loss) in state.losses() {
        lost.entry(id.topic)
            .or_default()
            .push((id.partition, &loss.offsets));
    }
    let all = names.into_iter().filter_map(|name| {
        let topic = current.by_name(name)?;
        let (id, retention) = (topic.record.id, topic.retention());
        let mut partitions = vec![PartitionFacts::default(); topic.partitions().len()];
        for (index, offsets) in lost.remove(&id).into_iter().flatten() {
            partitions
                .get_mut(index as usize)?
                .lost
                .push(offsets.clone());
        }
        for (partition, hidden) in state.undo().ranges_of(id) {
            let holds = hidden.offsets().map(|(offsets, hold)| {
                (
                    offsets,
                    crate::undo::remaining_ms(
                        hold.at_ms,
                        state.undo().elapsed_ms,
                        topic.undo_window_ms,
                    ),
                )
            });
            partitions
                .get_mut(partition.partition as usize)?
                .holds
                .extend(holds);
        }
        Some(TopicFacts {
            name: name.to_owned(),
            id: id.uuid(),
            retention_ms: retention
                .max_age
                .and_then(|age| age.as_millis().try_into().ok()),
            retention_bytes: retention.max_bytes,
            partitions,
        })
    });
    Facts::new(all.collect())
}
