//! The topics that a connection's idempotent producers write to.
//!
//! A new partition accepts any sequence number. So a batch could be stored there while its predecessor, which found no topic
//! or a deleted one, is still being refused. librdkafka then reports both as delivered.
//!
//! Rules:
//! - A connection closes when a name that it writes to comes to mean another topic, or a missed partition appears, so that
//!   the producer retries in order. Checked by `no_batch_overtakes_one_that_missed_its_topic`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};

use kafka_protocol::messages::ProduceRequest;
use kafka_protocol::messages::produce_request::TopicProduceData;
use sq_meta::TopicId;
use sq_protocol::batch::BatchHeader;

use crate::topics::TopicMap;

/// Beyond this many names and ids, a connection starts afresh.
const MAX_TARGETS: usize = 16_384;

/// By the hash of a topic's name or id.
#[derive(Debug, Default)]
pub(super) struct WriteTargets(BTreeMap<u64, Target>);

#[derive(Debug)]
struct Target {
    /// `None` if there was no such topic.
    topic: Option<TopicId>,
    /// The lowest partition that a batch did not find.
    missed: Option<i32>,
}

impl WriteTargets {
    /// Records where `request` goes. Returns whether an earlier one went elsewhere, or nowhere.
    pub(super) fn have_moved(&mut self, current: &TopicMap, request: &ProduceRequest) -> bool {
        if self.0.len() >= MAX_TARGETS {
            self.0.clear();
        }
        let mut have_moved = false;
        for data in request.topic_data.iter().filter(|data| is_idempotent(data)) {
            let found = current.by_name(&data.name);
            let topic = found.map(|topic| topic.record.id);
            let exists = |index| found.is_some_and(|topic| topic.partition(index).is_some());
            let indexes = data.partition_data.iter().map(|batch| batch.index);
            let missed = indexes.filter(|index| *index >= 0 && !exists(*index)).min();
            let id = (!data.topic_id.is_nil()).then_some(data.topic_id.as_bytes().as_slice());
            for key in id.into_iter().chain([data.name.as_bytes()]) {
                let mut hasher = DefaultHasher::new();
                hasher.write(key);
                let known = self.0.entry(hasher.finish());
                let known = known.or_insert(Target { topic, missed });
                have_moved |=
                    topic.is_some() && known.topic != topic || known.missed.is_some_and(exists);
                let missed = known.missed.into_iter().chain(missed).min();
                *known = Target { topic, missed };
            }
        }
        have_moved
    }
}

fn is_idempotent(data: &TopicProduceData) -> bool {
    let first = data.partition_data.first();
    let header = first.and_then(|batch| BatchHeader::parse(batch.records.as_ref()?));
    header.is_some_and(|header| header.producer_id >= 0)
}
