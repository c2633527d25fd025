//! What the brokers have said about some topics, joined with the metadata.

use std::collections::BTreeMap;
use std::ops::Range;

use sq_util::quote::quote;
use uuid::Uuid;

use super::messages::{Answer, FetchPosition, Log};

#[derive(Debug, Default)]
pub struct Facts {
    /// In the order of the query, which is that of their names.
    topics: Vec<TopicFacts>,
    /// A number for each client id and host.
    clients: BTreeMap<(String, String), usize>,
}

#[derive(Debug, Default)]
pub struct TopicFacts {
    pub name: String,
    pub id: Uuid,
    pub retention_ms: Option<u64>,
    pub retention_bytes: Option<u64>,
    pub partitions: Vec<PartitionFacts>,
}

#[derive(Clone, Debug, Default)]
pub struct PartitionFacts {
    /// Offsets that were skipped after a crash.
    pub lost: Vec<Range<u64>>,
    /// What the undo window holds, oldest first, and for how long.
    pub holds: Vec<(Range<u64>, u64)>,
    pub(super) log: Option<Log>,
    pub(super) fetches: Vec<Fetch>,
}

/// One connection's fetches of one partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fetch {
    pub(super) client: usize,
    pub(super) is_open: bool,
    pub(super) reads_committed: bool,
    pub(super) is_throttled: bool,
    pub(super) at: FetchPosition,
}

impl Facts {
    /// `topics` are in the order of their names.
    pub fn new(topics: Vec<TopicFacts>) -> Self {
        let clients = BTreeMap::new();
        Self { topics, clients }
    }

    pub fn topics(&self) -> &[TopicFacts] {
        &self.topics
    }

    /// Adds a broker's answer to a query for [`topics`](Self::topics).
    pub fn add(&mut self, answer: Answer) {
        for log in answer.logs {
            // An old leader may still answer, with an older end.
            if let Some(facts) = self.partition(log.topic, log.partition)
                && facts.log.is_none_or(|other| other.end < log.end)
            {
                facts.log = Some(log);
            }
        }
        for fetcher in answer.fetchers {
            let (key, next) = ((fetcher.client_id, fetcher.host), self.clients.len());
            let client = *self.clients.entry(key).or_insert(next);
            for at in fetcher.positions {
                if let Some(facts) = self.partition(at.topic, at.partition) {
                    facts.fetches.push(Fetch {
                        client,
                        is_open: fetcher.is_open,
                        reads_committed: fetcher.reads_committed,
                        is_throttled: fetcher.is_throttled,
                        at,
                    });
                }
            }
        }
    }

    fn partition(&mut self, topic: u32, partition: u32) -> Option<&mut PartitionFacts> {
        let topic = self.topics.get_mut(topic as usize)?;
        topic.partitions.get_mut(partition as usize)
    }

    pub fn topic(&self, name: &str) -> Option<&TopicFacts> {
        let index = self.topics.binary_search_by_key(&name, |topic| &topic.name);
        self.topics.get(index.ok()?)
    }

    /// The number that the fetches of a member have, if it has any.
    pub(super) fn client_of(&self, [_, client_id, host]: &[String; 3]) -> Option<usize> {
        self.clients.get(&(quote(client_id), host.clone())).copied()
    }
}
