//! `ElectLeaders` (KIP-460). The preferred leaders are those that balance leadership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kafka_protocol::messages::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use kafka_protocol::messages::{ElectLeadersRequest, ElectLeadersResponse};
use sq_meta::PartitionId;
use sq_protocol::ResponseError;
use sq_sim::CollectMap;

use super::{RequestContext, text};
use crate::broker::Broker;

const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;

pub(super) async fn handle(
    broker: &Broker,
    context: &RequestContext,
    request: ElectLeadersRequest,
) -> ElectLeadersResponse {
    let mut response = ElectLeadersResponse::default();
    if !matches!(request.election_type, PREFERRED | UNCLEAN) {
        return response.with_error_code(ResponseError::InvalidRequest.code());
    }
    let timeout_ms = u64::try_from(request.timeout_ms).ok().filter(|ms| *ms > 0);
    let deadline = broker.clock.now() + Duration::from_millis(timeout_ms.unwrap_or(60_000));
    let replicator = broker
        .meta
        .replicator()
        .filter(|_| request.election_type == PREFERRED);
    let moves = replicator
        .into_iter()
        .flat_map(|all| all.preferred_leaders())
        .collect_map();
    let topics = broker.topics.current();
    let mut wanted = BTreeMap::<&str, BTreeSet<i32>>::new();
    for topic in request.topic_partitions.iter().flatten() {
        wanted
            .entry(&topic.topic)
            .or_default()
            .extend(&topic.partitions);
    }
    // A request for all partitions lists only those that need an election.
    for id in moves.keys().filter(|_| request.topic_partitions.is_none()) {
        if let Some(topic) = topics.by_id(id.topic) {
            wanted
                .entry(topic.record.name.as_str())
                .or_default()
                .insert(id.partition.cast_signed());
        }
    }
    for (name, indexes) in wanted {
        let mut results = ReplicaElectionResult::default().with_topic(text(name).into());
        for index in indexes {
            let elect = async {
                let topic = topics
                    .by_name(name)
                    .ok_or(ResponseError::UnknownTopicOrPartition)?;
                let partition = topic
                    .partition(index)
                    .ok_or(ResponseError::UnknownTopicOrPartition)?;
                let id = PartitionId {
                    topic: topic.record.id,
                    partition: index.cast_unsigned(),
                };
                let Some((replicator, &to)) = replicator.zip(moves.get(&id)) else {
                    let leader = super::metadata::describe_partition(broker, topic, partition)
                        .leader_id
                        .0;
                    return Err(if leader < 0 {
                        ResponseError::EligibleLeadersNotAvailable
                    } else {
                        ResponseError::ElectionNotNeeded
                    });
                };
                let left = deadline.saturating_duration_since(broker.clock.now());
                if left.is_zero() || *context.respond_now.borrow() {
                    return Err(ResponseError::RequestTimedOut);
                }
                replicator
                    .transfer(id, to, left)
                    .await
                    .then_some(())
                    .ok_or(ResponseError::PreferredLeaderNotAvailable)
            };
            let code = elect.await.err().map_or(0, |error| error.code());
            results.partition_result.push(
                PartitionResult::default()
                    .with_partition_id(index)
                    .with_error_code(code)
                    .with_error_message(None),
            );
        }
        response.replica_election_results.push(results);
    }
    response
}
