//! The estimated memory of partitions, which limits how many can be created.

use sq_meta::TopicId;

use super::{MAX_PARTITIONS, Topic, Topics};

/// What every broker holds of a partition, and what one with a replica of its open segment adds.
const PARTITION_BYTES: u64 = 12 << 10;
const REPLICA_BYTES: u64 = 20 << 10;

/// The end of the message for a refused creation.
pub(super) const ADVICE: &str =
    "or as many as fit in limits.partition_memory_bytes, which follows the broker's memory";

/// One broker's part of a partition while another broker is down.
fn bytes_each(factor: usize, brokers: usize) -> u64 {
    let sharing = brokers.saturating_sub(1).max(factor).max(1);
    PARTITION_BYTES + REPLICA_BYTES * factor as u64 / sharing as u64
}

impl Topics {
    /// Without internal and held topics.
    pub(crate) fn partition_bytes(&self) -> u64 {
        let (topics, brokers) = (self.current(), self.eligible_brokers().len());
        let sizes = topics.iter().map(|topic| {
            u64::from(topic.record.partitions) * bytes_each(topic.replicas.wanted, brokers)
        });
        sizes.sum()
    }

    /// The held topics that do not fit within the limits on partitions beside the others, given the
    /// order in which to keep them.
    pub(crate) fn beyond_limits(&self, held: &[TopicId]) -> Vec<TopicId> {
        let (topics, brokers) = (self.current(), self.eligible_brokers().len());
        let limit = self.dynamic.started().partition_memory_bytes;
        let (mut count, mut bytes) = (
            topics.partitions(),
            limit.map_or(0, |_| self.partition_bytes()),
        );
        let mut fits = |topic: &Topic| {
            let added = u64::from(topic.record.partitions);
            let with = (
                count + added,
                bytes + added * bytes_each(topic.replicas.wanted, brokers),
            );
            let fits = with.0 <= MAX_PARTITIONS && limit.is_none_or(|limit| with.1 <= limit as u64);
            if fits {
                (count, bytes) = with;
            }
            fits
        };
        let open = held
            .iter()
            .filter_map(|id| topics.stored(*id).filter(|t| t.is_held()));
        open.filter(|topic| !fits(topic))
            .map(|topic| topic.record.id)
            .collect()
    }

    pub(super) fn has_memory_for(&self, partitions: u32, factor: usize) -> bool {
        let Some(limit) = self.dynamic.started().partition_memory_bytes else {
            return true;
        };
        let added = u64::from(partitions) * bytes_each(factor, self.eligible_brokers().len());
        let fits = |used: u64| used + added <= limit as u64;
        // The upper bound saves a visit to every topic.
        fits(self.current().partitions() * bytes_each(1, 1)) || fits(self.partition_bytes())
    }
}

#[test]
fn stored_partitions_load_above_the_memory_limit() {
    use super::{AlterError, Alteration, CreateTopicError};
    use crate::testing::{DIR, block_on, disk, new_topic, try_start_on};

    assert_eq!(
        [3, 4, 7].map(|brokers| bytes_each(3, brokers) >> 10),
        [32, 32, 22]
    );
    block_on(async {
        let fs = disk(1).await;
        for partitions in [4, 1] {
            let text = format!(
                "data_dir = '{DIR}'\nreserve_bytes = 0\nlimits.partition_memory_bytes = {}",
                partitions << 15
            );
            let settings = sq_config::Settings::from_toml(&text).unwrap();
            let clock = std::sync::Arc::new(sq_sim::SystemClock);
            let broker = try_start_on(&fs, 1, clock, settings).await.unwrap();
            let topics = &broker.topics;
            if partitions == 4 {
                topics
                    .create(super::NewTopic {
                        partitions,
                        ..new_topic("t")
                    })
                    .await
                    .unwrap();
            }
            let refused = topics.create(new_topic("more")).await;
            assert!(matches!(
                refused,
                Err(CreateTopicError::BrokerFull { present: 4 })
            ));
            let id = topics.current().by_name("t").unwrap().record.id;
            let grown = topics
                .alter(id, Alteration::PartitionCount(5, Vec::new()), false)
                .await;
            assert!(matches!(grown, Err(AlterError::BrokerFull)));
            broker.close().await;
        }
    });
}
