//! The Kafka requests that set events up, cause them and follow them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kafka_protocol::messages::alter_partition_reassignments_request::{
    ReassignablePartition, ReassignableTopic,
};
use kafka_protocol::messages::create_topics_request::CreatableReplicaAssignment;
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponsePartition as Partition;
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, BrokerId, DescribeLogDirsRequest, ElectLeadersRequest,
    MetadataRequest,
};
use sq_client::request;
use sq_sim::{Clock as _, SystemClock};

use super::clock::persist;
use crate::batch::keyed_batch;
use crate::wire::{Connection, produce_frame_for, topic_name};

/// The first version with leader epochs.
const METADATA_VERSION: i16 = 7;

/// Connects anew for each request, because an event may restart the broker.
#[derive(Clone, Copy)]
pub(super) struct Admin(pub(super) SocketAddr);

impl Admin {
    fn connect(self) -> Result<Connection> {
        Connection::open(self.0)
    }

    pub(super) fn brokers(self) -> Result<BTreeMap<BrokerId, SocketAddr>> {
        let brokers = self.connect()?.metadata(&[])?.brokers.into_iter();
        brokers
            .map(|b| Ok((b.node_id, format!("{}:{}", b.host, b.port).parse()?)))
            .collect()
    }

    pub(super) fn partitions(self, topic: &str) -> Result<Vec<Partition>> {
        let wanted = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
        let request = MetadataRequest::default()
            .with_topics(Some(vec![wanted]))
            .with_allow_auto_topic_creation(false);
        let found = self
            .connect()?
            .call(&request, METADATA_VERSION)?
            .topics
            .pop();
        let found = found.context("the response lacks the topic")?;
        ensure!(found.error_code == 0, "no metadata: {found:?}");
        Ok(found.partitions)
    }

    pub(super) fn leader(self, topic: &str, index: i32) -> Result<SocketAddr> {
        let partitions = self.partitions(topic)?;
        let partition = partitions.iter().find(|p| p.partition_index == index);
        let id = partition.context("no such partition")?.leader_id;
        self.brokers()?
            .remove(&id)
            .context("the partition has no leader")
    }

    /// Whether the ISR of every partition is complete.
    pub(super) fn is_in_sync(self) -> Result<bool> {
        let request = MetadataRequest::default().with_topics(None);
        let topics = self.connect()?.call(&request, METADATA_VERSION)?.topics;
        let mut partitions = topics.iter().flat_map(|topic| &topic.partitions);
        Ok(!topics.is_empty() && partitions.all(|p| p.isr_nodes.len() == p.replica_nodes.len()))
    }

    /// Creates a topic, and writes a record to each partition.
    pub(super) fn create(self, topic: &str, partitions: i32, replicas: i16) -> Result<()> {
        self.create_with(topic, partitions, replicas, &[])
    }

    pub(super) fn create_with(
        self,
        topic: &str,
        partitions: i32,
        replicas: i16,
        settings: &[(&str, String)],
    ) -> Result<()> {
        self.connect()?
            .create_replicated_topic(topic, partitions, replicas, settings)?;
        self.write_one(topic, partitions)
    }

    /// Creates a topic with one replica, whose partitions are pinned to these brokers in turn.
    pub(super) fn create_pinned(
        self,
        topic: &str,
        brokers: impl Iterator<Item = BrokerId>,
        settings: &[(&str, String)],
    ) -> Result<()> {
        let mut request = request::create_topic(topic, -1, -1, settings);
        let assignments = (0..).zip(brokers).map(|(index, broker)| {
            CreatableReplicaAssignment::default()
                .with_partition_index(index)
                .with_broker_ids(vec![broker])
        });
        request.topics.first_mut().context("no topic")?.assignments = assignments.collect();
        let topics = self.connect()?.call(&request, 4)?.topics;
        ensure!(
            topics.iter().all(|topic| topic.error_code == 0),
            "{topic} was not created: {topics:?}"
        );
        Ok(())
    }

    pub(super) fn alter(self, topic: &str, key: &str, value: &str) -> Result<()> {
        self.connect()?.alter_topic(topic, key, value)
    }

    /// Writes a small record to each of the first `partitions`.
    pub(super) fn write_one(self, topic: &str, partitions: i32) -> Result<()> {
        let record = (Some(Bytes::from_static(b"key")), Bytes::new());
        self.write(topic, partitions, [record].into_iter())
    }

    /// Writes the same batch to each of the first `partitions`, with one request to each leader.
    pub(super) fn write(
        self,
        topic: &str,
        partitions: i32,
        records: impl Iterator<Item = (Option<Bytes>, Bytes)>,
    ) -> Result<()> {
        let batch = keyed_batch(records, SystemClock.wall_ms().try_into()?)?;
        persist(&format!("write to {topic}"), || {
            let mut led = BTreeMap::<_, Vec<_>>::new();
            for partition in self.partitions(topic)? {
                if partition.partition_index < partitions {
                    let indexes = led.entry(partition.leader_id).or_default();
                    indexes.push(partition.partition_index);
                }
            }
            let brokers = self.brokers()?;
            let mut connections = Vec::new();
            for (leader, indexes) in led {
                let address = brokers.get(&leader).context("a partition has no leader")?;
                let mut connection = Connection::open(*address)?;
                connection.send(&produce_frame_for(topic, &indexes, batch.clone())?)?;
                connections.push(connection);
            }
            let mut connections = connections.iter_mut();
            connections.try_for_each(|connection| connection.produced().map(drop))
        })
    }

    /// Sets the replicas of these partitions. The first of each is its preferred leader.
    pub(super) fn reassign(self, topic: &str, plan: &BTreeMap<i32, Vec<BrokerId>>) -> Result<()> {
        let partitions = plan.iter().map(|(index, replicas)| {
            ReassignablePartition::default()
                .with_partition_index(*index)
                .with_replicas(Some(replicas.clone()))
        });
        let topic = ReassignableTopic::default()
            .with_name(topic_name(topic))
            .with_partitions(partitions.collect());
        let request = AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]);
        let response = self.connect()?.call(&request, 0)?;
        let mut results = response.responses.iter().flat_map(|t| &t.partitions);
        ensure!(
            response.error_code == 0 && results.all(|result| result.error_code == 0),
            "the reassignment was refused: {response:?}"
        );
        Ok(())
    }

    /// Asks for the preferred leader of every partition. The caller checks the leaders afterwards.
    pub(super) fn elect_leaders(self) -> Result<()> {
        let request = ElectLeadersRequest::default().with_topic_partitions(None);
        self.connect()?.call(&request, 1).map(drop)
    }

    /// The bytes that each broker stores of a topic's first `partitions`, in the order of the ids.
    pub(super) fn stored_bytes(self, topic: &str, partitions: i32) -> Result<Vec<u64>> {
        let wanted = DescribableLogDirTopic::default()
            .with_topic(topic_name(topic))
            .with_partitions((0..partitions).collect());
        let request = DescribeLogDirsRequest::default().with_topics(Some(vec![wanted]));
        let stored = |address| {
            let dirs = Connection::open(address)?.call(&request, 2)?.results;
            let topics = dirs.iter().flat_map(|dir| &dir.topics);
            let replicas = topics.flat_map(|topic| &topic.partitions);
            Ok(replicas.map(|r| r.partition_size.unsigned_abs()).sum())
        };
        self.brokers()?.into_values().map(stored).collect()
    }
}
