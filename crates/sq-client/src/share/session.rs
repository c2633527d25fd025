//! The client's side of a share session with one broker. It builds requests, and sends none.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use kafka_protocol::messages::share_fetch_request::{
    AcknowledgementBatch, FetchPartition, FetchTopic, ForgottenTopic,
};
use kafka_protocol::messages::{
    ShareAcknowledgeRequest, ShareFetchRequest, share_acknowledge_request as acknowledge,
};
use kafka_protocol::protocol::StrBytes;
use sq_protocol::share::{CLOSE_SESSION, OPEN_SESSION, RENEW};
use uuid::Uuid;

use crate::request::text;

pub type TopicPartition = (Uuid, i32);

/// Replace it after a failed request.
#[derive(Debug)]
pub struct ShareSession {
    group_id: StrBytes,
    member_id: StrBytes,
    epoch: i32,
    /// The partitions that the broker fetches.
    partitions: BTreeSet<TopicPartition>,
    unsent: BTreeMap<TopicPartition, Vec<AcknowledgementBatch>>,
}

impl ShareSession {
    pub fn new(group_id: &str, member_id: &str) -> Self {
        Self {
            group_id: text(group_id),
            member_id: text(member_id),
            epoch: OPEN_SESSION,
            partitions: BTreeSet::new(),
            unsent: BTreeMap::new(),
        }
    }

    /// Adds an acknowledgement to the next request. A partition's must be added in order.
    pub fn acknowledge(
        &mut self,
        partition: TopicPartition,
        offsets: RangeInclusive<i64>,
        kind: i8,
    ) {
        let batch = AcknowledgementBatch::default()
            .with_first_offset(*offsets.start())
            .with_last_offset(*offsets.end())
            .with_acknowledge_types(vec![kind]);
        self.unsent.entry(partition).or_default().push(batch);
    }

    /// The number of offsets that the next request acknowledges, by partition.
    pub fn unsent_records(&self) -> BTreeMap<TopicPartition, u64> {
        let count =
            |batch: &AcknowledgementBatch| batch.last_offset.abs_diff(batch.first_offset) + 1;
        let all = self.unsent.iter();
        all.map(|(key, batches)| (*key, batches.iter().map(count).sum()))
            .collect()
    }

    fn next_epoch(&mut self) -> i32 {
        let next = self.epoch.checked_add(1).unwrap_or(1);
        std::mem::replace(&mut self.epoch, next)
    }

    fn take_topics(&mut self) -> Vec<FetchTopic> {
        let mut topics = Vec::<FetchTopic>::new();
        for ((topic_id, index), batches) in std::mem::take(&mut self.unsent) {
            let partition = FetchPartition::default().with_partition_index(index);
            let partition = partition.with_acknowledgement_batches(batches);
            match topics.last_mut() {
                Some(topic) if topic.topic_id == topic_id => topic.partitions.push(partition),
                _ => topics.push(
                    FetchTopic::default()
                        .with_topic_id(topic_id)
                        .with_partitions(vec![partition]),
                ),
            }
        }
        topics
    }

    /// A fetch of `wanted`, with the unsent acknowledgements. They must not renew.
    pub fn fetch(
        &mut self,
        wanted: &BTreeSet<TopicPartition>,
        max_records: i32,
        max_wait_ms: i32,
    ) -> ShareFetchRequest {
        for key in wanted.difference(&self.partitions) {
            self.unsent.entry(*key).or_default();
        }
        // Naming a partition adds it to the session.
        self.partitions.extend(self.unsent.keys());
        let forgotten = self.partitions.difference(wanted).map(|(topic_id, index)| {
            let topic = ForgottenTopic::default().with_topic_id(*topic_id);
            topic.with_partitions(vec![*index])
        });
        let forgotten_topics_data = forgotten.collect();
        self.partitions.clone_from(wanted);
        ShareFetchRequest::default()
            .with_group_id(Some(self.group_id.clone().into()))
            .with_member_id(Some(self.member_id.clone()))
            .with_share_session_epoch(self.next_epoch())
            .with_max_wait_ms(max_wait_ms)
            .with_min_bytes(1)
            .with_max_bytes(16 << 20)
            .with_max_records(max_records)
            .with_batch_size(max_records)
            .with_topics(self.take_topics())
            .with_forgotten_topics_data(forgotten_topics_data)
    }

    /// A request with only the unsent acknowledgements, which may also close the session.
    pub fn commit(&mut self, closes: bool) -> ShareAcknowledgeRequest {
        let mut batches = self.unsent.values().flatten();
        ShareAcknowledgeRequest::default()
            .with_group_id(Some(self.group_id.clone().into()))
            .with_member_id(Some(self.member_id.clone()))
            .with_is_renew_ack(batches.any(|batch| batch.acknowledge_types.contains(&RENEW)))
            .with_share_session_epoch(if closes {
                CLOSE_SESSION
            } else {
                self.next_epoch()
            })
            .with_topics(
                self.take_topics()
                    .into_iter()
                    .map(as_acknowledged)
                    .collect(),
            )
    }
}

fn as_acknowledged(topic: FetchTopic) -> acknowledge::AcknowledgeTopic {
    let partitions = topic.partitions.into_iter().map(|partition| {
        let batches = partition.acknowledgement_batches.into_iter().map(|batch| {
            acknowledge::AcknowledgementBatch::default()
                .with_first_offset(batch.first_offset)
                .with_last_offset(batch.last_offset)
                .with_acknowledge_types(batch.acknowledge_types)
        });
        acknowledge::AcknowledgePartition::default()
            .with_partition_index(partition.partition_index)
            .with_acknowledgement_batches(batches.collect())
    });
    acknowledge::AcknowledgeTopic::default()
        .with_topic_id(topic.topic_id)
        .with_partitions(partitions.collect())
}
