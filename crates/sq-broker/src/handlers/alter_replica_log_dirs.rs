//! `AlterReplicaLogDirs` (KIP-113). A broker has one directory, which the rollback file of Kafka's reassignment tool names.

use std::path::Path;

use kafka_protocol::messages::alter_replica_log_dirs_response::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult,
};
use kafka_protocol::messages::{AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse};
use sq_protocol::ResponseError;

use super::describe_log_dirs::log_dir;
use crate::broker::Broker;

pub(super) async fn handle(
    broker: &Broker,
    request: AlterReplicaLogDirsRequest,
) -> AlterReplicaLogDirsResponse {
    broker.topics.catch_up().await;
    let (own, topics) = (log_dir(broker), broker.topics.current());
    respond(&request, |path, topic, index| {
        if Path::new(path) != own {
            ResponseError::LogDirNotFound.code()
        } else if topics
            .by_name(topic)
            .and_then(|t| t.partition(index))
            .is_none()
        {
            ResponseError::ReplicaNotAvailable.code()
        } else {
            0
        }
    })
}

/// `code` takes a directory, a topic and a partition.
pub(super) fn respond(
    request: &AlterReplicaLogDirsRequest,
    code: impl Fn(&str, &str, i32) -> i16,
) -> AlterReplicaLogDirsResponse {
    let mut response = AlterReplicaLogDirsResponse::default();
    for dir in &request.dirs {
        for topic in &dir.topics {
            let partitions = topic.partitions.iter().map(|index| {
                AlterReplicaLogDirPartitionResult::default()
                    .with_partition_index(*index)
                    .with_error_code(code(&dir.path, &topic.name, *index))
            });
            let result =
                AlterReplicaLogDirTopicResult::default().with_topic_name(topic.name.clone());
            response
                .results
                .push(result.with_partitions(partitions.collect()));
        }
    }
    response
}
