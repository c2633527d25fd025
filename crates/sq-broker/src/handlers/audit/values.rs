//! Reads the old and new values of a change.

use std::collections::BTreeMap;

use sq_coordinator::transaction::Phase;
use sq_meta::{PartitionId, TopicId};
use sq_protocol::table::AnyResponse;
use sq_sim::CollectMap;

use super::Change;
use crate::broker::Broker;
use crate::topics::Topic;

/// Enough for the offsets of some hundred partitions.
const MAX_BYTES: usize = 8 << 10;

pub(super) type Values = BTreeMap<String, String>;

/// The part of a resource that a request changes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Aspect {
    /// Its id, partition count and settings.
    Topic,
    Starts,
    Replicas,
    Leaders,
    /// Its offsets.
    Group,
    /// The producer of its transaction in progress.
    OpenTransaction,
    /// A kind of resource without values.
    Other(&'static str),
    /// The handler writes the line of each change that succeeds, because only it knows what a filter matches.
    InHandler,
}

impl Aspect {
    pub(super) fn kind(self) -> &'static str {
        match self {
            Self::Topic | Self::Starts | Self::Replicas | Self::Leaders => "topic",
            Self::Group => "group",
            Self::OpenTransaction => "transactional-id",
            Self::InHandler => "cluster",
            Self::Other(kind) => kind,
        }
    }
}

impl Change {
    /// The values of each resource.
    pub(super) async fn read_values(&self, broker: &Broker) -> Vec<Values> {
        let mut all = Vec::new();
        for name in &self.resources {
            all.push(if matches!(self.aspect, Aspect::Group) {
                let id = name.clone();
                let queued = broker
                    .coordinator
                    .submit(name, move |groups, cx| groups.positions(cx, &id));
                queued.await.response().await.unwrap_or_default()
            } else if matches!(self.aspect, Aspect::OpenTransaction) {
                let record = broker.transactions.describe(name).await.ok().flatten();
                let open = record
                    .filter(|record| record.phase() == Phase::Ongoing)
                    .into_iter();
                open.map(|record| ("producer_id".to_owned(), record.producer.id.to_string()))
                    .collect_map()
            } else {
                let topic = broker.topics.current().by_name(name).cloned();
                topic.map_or_default(|topic| self.of_topic(broker, &topic))
            });
        }
        all
    }

    fn of_topic(&self, broker: &Broker, topic: &Topic) -> Values {
        let (record, state) = (&topic.record, broker.meta.applied());
        let by_partition = |value: &dyn Fn(PartitionId) -> Option<String>| {
            let named = self
                .partitions
                .get(record.name.as_str())
                .into_iter()
                .flatten();
            let ids = named.map(|index| PartitionId {
                topic: record.id,
                partition: index.cast_unsigned(),
            });
            ids.filter_map(|id| Some((id.partition.to_string(), value(id)?)))
                .collect_map()
        };
        match self.aspect {
            Aspect::Topic => {
                let mut values = record.configs.clone();
                values.insert("id".to_owned(), record.id.to_string());
                values.insert("partitions".to_owned(), record.partitions.to_string());
                values
            }
            Aspect::Starts => by_partition(&|id| {
                let reader = topic
                    .partition(id.partition.cast_signed())?
                    .try_readable()
                    .ok()?;
                Some(reader.start_offset().to_string())
            }),
            Aspect::Replicas => by_partition(&|id| {
                let brokers = state.assignment(id)?.order();
                Some(format!(
                    "{:?}",
                    brokers.iter().map(|id| id.0).collect::<Vec<_>>()
                ))
            }),
            Aspect::Leaders => by_partition(&|id| Some(state.partition(id)?.leader.to_string())),
            Aspect::Group | Aspect::OpenTransaction | Aspect::Other(_) | Aspect::InHandler => {
                Values::new()
            }
        }
    }
}

/// Records who has deleted topics or records, for `sq topic undo`.
pub(super) async fn note_user(broker: &Broker, response: &AnyResponse, by: &str) {
    if let AnyResponse::DeleteTopics(response) = response {
        let deleted = response
            .responses
            .iter()
            .filter(|topic| topic.error_code == 0);
        let ids = deleted.map(|topic| TopicId::from_uuid(topic.topic_id));
        broker.topics.note_deletions(ids.collect(), by).await;
    } else if let AnyResponse::DeleteRecords(response) = response {
        let trimmed = response
            .topics
            .iter()
            .filter(|t| t.partitions.iter().any(|p| p.error_code == 0));
        let ids = trimmed.filter_map(|t| Some(broker.topics.current().by_name(&t.name)?.record.id));
        broker.topics.note_trims(ids.collect(), by).await;
    }
}

pub(super) fn shorten(mut text: String) -> String {
    if text.len() > MAX_BYTES {
        text.truncate(text.floor_char_boundary(MAX_BYTES));
        text.push_str("...");
    }
    text
}

/// The old and the new values that differ, each as `KEY=VALUE` with spaces between.
pub(super) fn differences(mut old: Values, mut new: Values) -> (String, String) {
    old.retain(|key, value| {
        let is_same = new.get(key) == Some(value);
        if is_same {
            new.remove(key);
        }
        !is_same
    });
    let join = |values: Values| {
        let pairs: Vec<_> = values
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        shorten(pairs.join(" "))
    };
    (join(old), join(new))
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::DeleteRecordsRequest;
    use kafka_protocol::messages::delete_records_request::{
        DeleteRecordsPartition, DeleteRecordsTopic,
    };
    use sq_protocol::table::AnyRequest;
    use sq_security::Session;
    use sq_sim::VirtualClock;

    use super::super::requests;
    use crate::handlers::text;
    use crate::testing::{block_on, broker, disk, new_topic};
    use crate::topics::NewTopic;

    #[test]
    fn only_the_partitions_of_a_request_are_read() {
        block_on(async {
            let broker = broker(&disk(1).await, &VirtualClock::new(), |_| {}).await;
            let topic = NewTopic {
                partitions: 3,
                ..new_topic("t")
            };
            let topic = broker.topics.create(topic).await.unwrap();
            for partition in topic.partitions() {
                partition.wait_readable().await.unwrap();
            }
            let named =
                [-1, 1, 3].map(|n| DeleteRecordsPartition::default().with_partition_index(n));
            let topic = DeleteRecordsTopic::default()
                .with_name(text("t").into())
                .with_partitions(named.into());
            let request = DeleteRecordsRequest::default().with_topics(vec![topic]);
            let session = Session::anonymous(([127, 0, 0, 1], 1).into());
            let change = requests::change(
                &broker,
                &session,
                false,
                &AnyRequest::DeleteRecords(request),
            );
            let values = change.unwrap().read_values(&broker).await;
            assert_eq!(values, [[("1".into(), "0".into())].into()]);
        });
    }
}
