//! Verifies a request's transactional batches with their coordinator, in one call (KIP-890).

use std::collections::BTreeMap;

use kafka_protocol::messages::ProduceRequest;
use sq_coordinator::transaction::{Participant, Producer, Verify};
use sq_meta::TopicId;
use sq_partition::state::transactions::Verified;
use sq_protocol::ResponseError;
use sq_protocol::batch::BatchHeader;

use super::{Rejection, find};
use crate::broker::Broker;
use crate::handlers::transaction::verification_error;
use crate::topics::TopicMap;

/// The first version that knows `TRANSACTION_ABORTABLE`.
const ABORTABLE_SINCE: i16 = 11;
/// The first version that adds its partitions to the transaction itself.
const ADDS_PARTITIONS_SINCE: i16 = 12;

/// The partitions whose batches must not be appended.
pub(super) type Refusals = BTreeMap<(TopicId, i32), Rejection>;

/// Notes the transaction's number on each verified partition. One whose coordinator is unreachable,
/// or that has no room for the producer, is left as it is, and refuses the batch in order with a
/// retriable error.
pub(super) async fn verify(
    broker: &Broker,
    current: &TopicMap,
    version: i16,
    id: &str,
    request: &ProduceRequest,
) -> Refusals {
    let (mut refusals, mut unverified, mut sender) = (Refusals::new(), Vec::new(), None);
    let named = request
        .topic_data
        .iter()
        .filter_map(|data| Some((find(current, &data.name, data.topic_id)?, data)))
        // A partition in a transaction gets a marker, even if it refuses the batch.
        .filter(|(topic, _)| topic.mirror.is_none());
    for (topic, data) in
        named.flat_map(|(topic, all)| all.partition_data.iter().map(move |data| (topic, data)))
    {
        let header = data.records.as_deref().and_then(BatchHeader::parse);
        let header = header.filter(|header| header.attributes.is_transactional());
        let Some((partition, header)) = topic.partition(data.index).zip(header) else {
            continue;
        };
        let (key, own) = (
            (topic.record.id, data.index),
            (header.producer_id, header.producer_epoch),
        );
        if *sender.get_or_insert(own) != own {
            let message =
                "the transactional batches of a request must have one producer id and epoch";
            refusals.insert(key, Rejection::new(ResponseError::InvalidRecord, message));
        } else if (!partition.is_unavailable() || partition.is_forwarding())
            && partition.has_room_for(own.0)
            && partition.with_state(|state, _| state.transactions.is_open(own.0, own.1))
                != Some(true)
        {
            unverified.push((key, partition));
        }
    }
    let Some((producer_id, epoch)) = sender.filter(|_| !unverified.is_empty()) else {
        return refusals;
    };
    let participants = unverified
        .iter()
        .map(|((topic, index), _)| Participant::partition(topic.uuid(), *index));
    let verify = Verify {
        id: id.to_owned(),
        producer: Producer::new(producer_id, epoch),
        participants: participants.collect(),
        adds: version >= ADDS_PARTITIONS_SINCE,
        confirms: false,
    };
    let verdict = broker.transactions.verify(verify).await;
    let at_ms = broker.topics.expiry_clock().earliest_ms();
    for (at, (key, partition)) in unverified.into_iter().enumerate() {
        match &verdict {
            Ok(answer) if answer.accepted.get(at) == Some(&true) => {
                let verified = Verified {
                    epoch: epoch.into(),
                    number: answer.number,
                    at_ms,
                };
                partition
                    .with_state(|state, _| state.transactions.note_verified(producer_id, verified));
            }
            refused => {
                let error =
                    verification_error(refused.as_ref().err().copied(), version >= ABORTABLE_SINCE);
                let message =
                    "the producer has no ongoing transaction that includes this partition";
                refusals.extend(error.map(|code| (key, Rejection::new(code, message))));
            }
        }
    }
    refusals
}
