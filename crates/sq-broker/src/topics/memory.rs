//! The limits on how many partitions can be created: their number, and their estimated memory.

use std::fmt;

use sq_meta::TopicId;

use super::policy::Guards;
use super::{MAX_PARTITIONS, Requester, Topic, Topics};

/// What every broker holds of a partition, and what one with a replica of its open segment adds.
const PARTITION_BYTES: u64 = 12 << 10;
const REPLICA_BYTES: u64 = 20 << 10;

/// With authorization, one part in this many of each limit is only for super users.
const RESERVE_DIVISOR: u64 = 10;

/// A limit over all topics that new partitions would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoRoom {
    present: u64,
    added: u64,
    /// `None` if their number is the limit.
    memory_bytes: Option<u64>,
    /// Whether only the part of the limit counted that is open to all users.
    has_reserve: bool,
}

impl fmt::Display for NoRoom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { present, added, .. } = self;
        write!(f, "there are {present} partitions, and {added} more ")?;
        match self.memory_bytes {
            Some(bytes) => write!(
                f,
                "do not fit in limits.partition_memory_bytes ({bytes}), which follows the broker's memory"
            )?,
            None => write!(
                f,
                "do not fit in the limit of {MAX_PARTITIONS} over all topics"
            )?,
        }
        if self.has_reserve {
            f.write_str("; its last tenth is kept for super users")?;
        }
        Ok(())
    }
}

impl std::error::Error for NoRoom {}

fn usable(limit: u64, has_reserve: bool) -> u64 {
    limit - u64::from(has_reserve) * (limit / RESERVE_DIVISOR)
}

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

    /// Checks that `added` partitions of this factor fit.
    pub(super) fn admit_room(
        &self,
        added: u32,
        factor: usize,
        by: &Requester,
    ) -> Result<Guards, NoRoom> {
        let (topics, added) = (self.current(), u64::from(added));
        let has_reserve = matches!(by, Requester::Tenant(_));
        let mut spare = self.spare_partitions(added, has_reserve)?;
        let mut reserve = MAX_PARTITIONS / RESERVE_DIVISOR;
        let (brokers, most_bytes) = (self.eligible_brokers().len(), bytes_each(1, 1));
        if let Some(limit) = self.dynamic.started().partition_memory_bytes {
            let (limit, added_bytes) = (limit as u64, added * bytes_each(factor, brokers));
            let left = |used| usable(limit, has_reserve).checked_sub(used + added_bytes);
            // The upper bound saves a visit to every topic.
            let left = left(topics.partitions() * most_bytes)
                .or_else(|| left(self.partition_bytes()))
                .ok_or(NoRoom {
                    present: topics.partitions(),
                    added,
                    memory_bytes: Some(limit),
                    has_reserve,
                })?;
            spare = spare.min(left / most_bytes);
            reserve = reserve.min(limit / RESERVE_DIVISOR / most_bytes);
        }
        // A guard visits every topic. Each broker commits one change at a time, so small ones need none:
        // together they take at most half of the reserve.
        if !has_reserve || added * brokers as u64 <= reserve / 2 {
            return Ok(Guards::default());
        }
        let in_use = topics.in_use().map(|t| u64::from(t.record.partitions));
        Ok(self.guard_partitions(None, in_use.sum::<u64>() + spare))
    }

    /// How many more partitions the limit on their number allows after these.
    pub(super) fn spare_partitions(&self, added: u64, has_reserve: bool) -> Result<u64, NoRoom> {
        let present = self.current().partitions();
        let spare = usable(MAX_PARTITIONS, has_reserve).checked_sub(present + added);
        spare.ok_or(NoRoom {
            present,
            added,
            memory_bytes: None,
            has_reserve,
        })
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
                Err(CreateTopicError::NoRoom(NoRoom { present: 4, .. }))
            ));
            let id = topics.current().by_name("t").unwrap().record.id;
            let grown = topics
                .alter(id, Alteration::PartitionCount(5, Vec::new()), false)
                .await;
            assert!(matches!(grown, Err(AlterError::NoRoom(_))));
            broker.close().await;
        }
    });
}
