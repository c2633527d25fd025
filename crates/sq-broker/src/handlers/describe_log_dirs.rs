//! `DescribeLogDirs`: partition sizes and free disk space (KIP-113, KIP-827, KIP-1066).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::{DescribeLogDirsRequest, DescribeLogDirsResponse};
use sq_meta::MemberState;

use super::text;
use crate::broker::Broker;

pub(super) async fn handle(
    broker: &Broker,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let mut wanted = BTreeMap::<&str, BTreeSet<i32>>::new();
    for topic in request.topics.iter().flatten() {
        wanted
            .entry(&topic.topic)
            .or_default()
            .extend(&topic.partitions);
    }
    let mut dir = DescribeLogDirsResult::default().with_log_dir(text(log_dir(broker).display()));
    if let Some((total, usable)) = broker.topics.disk_space().await {
        (dir.total_bytes, dir.usable_bytes) = (total.cast_signed(), usable.cast_signed());
    }
    let replica_sizes = broker.meta.replica_sizes().await;
    broker.topics.catch_up().await;
    for topic in broker.topics.current().iter() {
        let wanted = wanted.get(topic.record.name.as_str());
        let mut described =
            DescribeLogDirsTopic::default().with_name(text(&topic.record.name).into());
        for (index, partition) in (0..).zip(topic.partitions()) {
            if request.topics.is_some() && !wanted.is_some_and(|wanted| wanted.contains(&index)) {
                continue;
            }
            let id = sq_meta::PartitionId {
                topic: topic.record.id,
                partition: partition.id().partition,
            };
            // As in Kafka, offline partitions are omitted.
            let size = match &replica_sizes {
                Some(sizes) => sizes
                    .get(&id)
                    .copied()
                    .or_else(|| is_replica(broker, id).then_some(0)),
                None => partition
                    .readable()
                    .await
                    .ok()
                    .map(|reader| reader.size_bytes()),
            };
            let entry = DescribeLogDirsPartition::default().with_partition_index(index);
            described
                .partitions
                .extend(size.map(|size| entry.with_partition_size(size.cast_signed())));
        }
        if !described.partitions.is_empty() {
            dir.topics.push(described);
        }
    }
    DescribeLogDirsResponse::default().with_results(vec![dir.with_is_cordoned(is_cordoned(broker))])
}

pub(super) fn log_dir(broker: &Broker) -> PathBuf {
    let path = &broker.settings.data_dir;
    std::path::absolute(path).unwrap_or_else(|_| path.clone())
}

/// A draining broker gets no new replicas, like a cordoned directory in Kafka.
fn is_cordoned(broker: &Broker) -> bool {
    let state = broker.meta.applied();
    let member = state.member(broker.meta.broker());
    member.is_some_and(|member| member.state == MemberState::Draining)
}

/// Whether a segment of the partition is assigned to this broker. An empty one has no files.
fn is_replica(broker: &Broker, id: sq_meta::PartitionId) -> bool {
    let (state, me) = (broker.meta.applied(), broker.meta.broker());
    state.partition(id).is_some_and(|chain| {
        let sealed = state.archived(id).chain(&chain.sealed);
        sealed
            .map(|sealed| &sealed.segment)
            .chain([&chain.active.segment])
            .any(|segment| segment.replicas.contains(me))
    })
}
