//! Names a partition's current leader in a response, so that the client need not ask for metadata (KIP-951).
//!
//! Rules:
//! - Give no hint for a topic that was just renamed. Java files it under the name that it knew, and then ignores the lower
//!   leader epochs of the topic that has this name now.
//!   Checked by `a_renamed_topic_gets_no_leader_hints_until_clients_know_its_name`.

use std::collections::BTreeMap;

use kafka_protocol::messages::produce_response::{LeaderIdAndEpoch, NodeEndpoint};
use kafka_protocol::messages::{BrokerId, ProduceResponse};
use sq_meta::TopicId;
use sq_partition::Partition;
use sq_protocol::ResponseError::{FencedLeaderEpoch, NotLeaderOrFollower};
use sq_protocol::fetch::{FetchResponse, LEADER_HINTS_SINCE, LeaderEndpoint};

use super::text;
use crate::broker::Broker;

/// The first version of Produce that has the hints.
const PRODUCE_SINCE: i16 = 10;

/// The leaders that one response names.
pub(super) struct Hints<'a> {
    broker: &'a Broker,
    listener: Option<&'a str>,
    named: BTreeMap<i32, Option<LeaderEndpoint>>,
}

impl<'a> Hints<'a> {
    pub(super) fn new(broker: &'a Broker, listener: Option<&'a str>) -> Self {
        Self {
            broker,
            listener,
            named: BTreeMap::new(),
        }
    }

    /// The id and epoch of the leader, if there is one that the client can reach.
    fn leader(&mut self, topic: TopicId, partition: &Partition) -> Option<(i32, i32)> {
        if self.broker.topics.was_just_renamed(topic) {
            return None;
        }
        let leadership = *partition.watch_leadership().borrow();
        let (id, broker) = (leadership.leader?, self.broker);
        let endpoint = self.named.entry(id).or_insert_with(|| {
            let address = broker.advertised_address(id, self.listener)?;
            let state = broker.meta.applied();
            let member = state.broker(sq_meta::BrokerId(id.cast_unsigned()));
            Some(LeaderEndpoint {
                id,
                host: address.host,
                port: address.port,
                rack: member.and_then(|member| member.rack.clone()),
            })
        });
        endpoint.as_ref().map(|_| (id, leadership.epoch))
    }

    /// The same, unless that is this broker, which would refuse again.
    pub(super) fn other_leader(
        &mut self,
        topic: TopicId,
        partition: &Partition,
    ) -> Option<(i32, i32)> {
        let leader = partition.watch_leadership().borrow().leader;
        leader.filter(|id| *id != self.broker.identity.broker_id)?;
        self.leader(topic, partition)
    }

    pub(super) fn endpoints(self) -> impl Iterator<Item = LeaderEndpoint> {
        self.named.into_values().flatten()
    }

    /// Also names the leader of a batch that was forwarded to it, if the producer can switch at once.
    pub(super) fn add_to_produce(mut self, version: i16, response: &mut ProduceResponse) {
        let replicator = self.broker.replicator();
        let Some(replicator) = replicator.filter(|_| version >= PRODUCE_SINCE) else {
            return;
        };
        let is_forwarding = replicator.is_forwarding();
        for topic in &mut response.responses {
            for answer in &mut topic.partition_responses {
                let is_refused = answer.error_code == NotLeaderOrFollower.code();
                if !(is_refused || is_forwarding && answer.error_code == 0) {
                    continue;
                }
                let topics = self.broker.topics.current();
                if let Some(topic) = topics.by_name(&topic.name)
                    && let Some(partition) = topic.partition(answer.index)
                    && (is_refused || partition.has_forwarded_alone())
                    && let Some((id, epoch)) = self.other_leader(topic.record.id, partition)
                {
                    answer.current_leader = LeaderIdAndEpoch::default()
                        .with_leader_id(BrokerId(id))
                        .with_leader_epoch(epoch);
                }
            }
        }
        let endpoints = self.endpoints().map(|endpoint| {
            NodeEndpoint::default()
                .with_node_id(BrokerId(endpoint.id))
                .with_host(text(endpoint.host))
                .with_port(endpoint.port.into())
                .with_rack(endpoint.rack.map(text))
        });
        response.node_endpoints = endpoints.collect();
    }

    /// Also answers a partition whose leader is being elected as if it had no new records.
    pub(super) fn add_to_fetch(mut self, version: i16, answer: &mut FetchResponse) {
        if version < LEADER_HINTS_SINCE {
            return;
        }
        for topic in &mut answer.topics {
            let id = TopicId::from_uuid(topic.topic_id);
            for fetched in &mut topic.partitions {
                let is_fenced = fetched.error_code == FencedLeaderEpoch.code();
                if !is_fenced && fetched.error_code != NotLeaderOrFollower.code() {
                    continue;
                }
                let topics = self.broker.topics.current();
                let topic = topics.readable_by_id(id);
                fetched.current_leader =
                    match topic.and_then(|t| t.partition(fetched.partition_index)) {
                        Some(partition) if is_fenced => self.leader(id, partition),
                        // A refusal without a hint costs librdkafka 500 ms. A later fetch gets records or a hint.
                        Some(partition) if partition.is_taking_over() => {
                            fetched.error_code = 0;
                            None
                        }
                        Some(partition) => self.other_leader(id, partition),
                        None => None,
                    };
            }
        }
        answer.node_endpoints = self.endpoints().collect();
    }
}
