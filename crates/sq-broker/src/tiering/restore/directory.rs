//! Writes the metadata and the logs of a restored data directory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use sq_config::dynamic::RETENTION_KEYS;
use sq_coordinator::group::Record;
use sq_meta::{
    Backups, BrokerId, MetaState, NewPartition, NewTopic, Operation, OverrideChange, PROTECTION,
    PartitionId, Scope, TierChange, TopicId, amount_kept,
};
use sq_partition::data_dir::DataDir;
use sq_partition::metadata::{self, Metadata};
use sq_protocol::admin::restore::Loss;
use sq_protocol::batch::{BatchBuilder, assign};
use sq_replication::Entry;
use sq_sim::Clock;
use sq_storage::journal::{JournaledFileSystem, open_wal};
use sq_storage::{Batch, TopicName, WalConfig, WalWriter};

use super::blocks::Blocks;
use super::copy::Folder;
use super::plan::{Planned, is_internal, is_trim_after_cut, offsets};
use crate::cluster::ids::BROKER_ID;
use crate::tiering::propose_all;

const CONCURRENT_LOGS: usize = 16;
const COMMIT_BYTES: usize = 256 << 10;
/// The size of a batch of group offsets.
const BATCH_BYTES: usize = 256 << 10;
/// The source may have gone on after its manifest, so producer ids skip as in a quorum recovery.
const SKIPPED_PRODUCER_IDS: i64 = 1 << 46;

/// The recorded defaults of the new broker. Where the source's are unknown, they keep every record.
pub(super) fn defaults(old: &MetaState) -> BTreeMap<String, String> {
    if !old.defaults().is_empty() {
        let mut all = old.defaults().clone();
        all.retain(|key, _| !key.starts_with("security."));
        return all;
    }
    let unlimited = |key: &str| (key.to_owned(), "-1".to_owned());
    ["topic.retention.ms", "topic.retention.bytes"]
        .map(unlimited)
        .into()
}

/// Adds the protection, so that the new broker does not start with less.
fn record(old: &MetaState) -> BTreeMap<String, String> {
    let mut record = defaults(old);
    record.insert(
        PROTECTION.to_owned(),
        (old.past_protection() as u8).to_string(),
    );
    record
}

/// The dynamic settings and the quotas of the new broker.
pub(super) fn overrides(old: &MetaState) -> Vec<OverrideChange> {
    let mut all = old.overrides().settings().clone();
    if old.members().next().is_some() {
        // A cluster's brokers do not come back, but nothing that one of them kept may be deleted.
        let of_brokers = all.extract_if(.., |scope, _| matches!(scope, Scope::Broker(_)));
        for (_, values) in of_brokers.collect::<Vec<_>>() {
            let cluster = all.entry(Scope::Cluster).or_default();
            for (key, value) in values {
                let common = cluster.get(&key).or(old.defaults().get(&key));
                let keeps_more = common.is_none_or(|c| amount_kept(&value) > amount_kept(c));
                if RETENTION_KEYS.contains(&&*key) && keeps_more {
                    cluster.insert(key, value);
                }
            }
        }
    }
    let all = all.into_iter().chain(old.overrides().quotas().clone());
    let changes = all.map(|(scope, set)| OverrideChange {
        set,
        ..OverrideChange::new(scope)
    });
    changes.collect()
}

/// Splits operations into commits. One that exceeds [`COMMIT_BYTES`] is committed alone.
fn commits(mut rest: &[Operation]) -> Vec<&[Operation]> {
    let mut commits = Vec::new();
    while !rest.is_empty() {
        let mut bytes = 0;
        let fitting = rest.iter().take_while(|operation| {
            bytes += sq_meta::codec::operation::encode(operation).len();
            bytes <= COMMIT_BYTES
        });
        let count = fitting.count().max(1);
        commits.extend(rest.split_off(..count));
    }
    commits
}

pub(super) struct Writer<'a> {
    pub(super) fs: &'a Arc<JournaledFileSystem>,
    pub(super) clock: &'a Arc<dyn Clock>,
    pub(super) wal: WalConfig,
    /// The manifest's metadata.
    pub(super) old: &'a MetaState,
    pub(super) topics: &'a [Planned],
}

/// The restored offsets of all groups.
#[derive(Default)]
pub(super) struct GroupOffsets {
    pub(super) count: u64,
    /// Those that lay beyond the end of their partition.
    pub(super) lowered: u64,
    pub(super) lost: Vec<Loss>,
}

impl Writer<'_> {
    /// Kafka Streams trims what it has processed. A group that goes back to the cut needs those records again.
    /// Returns the lowest offset of the transactional groups in each partition, if there was such a trim.
    async fn needed_offsets(&self, source: &Folder) -> Result<BTreeMap<PartitionId, u64>> {
        let (old, mut needed) = (self.old, BTreeMap::new());
        let mut holds = old.undo().ranges.values().flat_map(|hidden| &hidden.holds);
        let has_trim = holds.any(|hold| is_trim_after_cut(old, hold));
        let cut = old.cuts().complete.as_ref();
        let Some(cut) = cut.filter(|cut| has_trim && old.has_uploads_after(cut)) else {
            return Ok(needed);
        };
        for (id, tier) in self
            .topics
            .iter()
            .flat_map(Planned::partitions)
            .collect::<Vec<_>>()
        {
            let Some(object) = &tier.state else {
                continue;
            };
            let key = source.key(id, object);
            let mut blocks = Blocks::open(&*source.bucket, &key, object).await?;
            while let Some(entries) = blocks.next().await? {
                for entry in entries {
                    let record = Record::from_value(&entry.payload)?;
                    for (topic, partition, offset) in record.transactional_offsets(cut.number) {
                        let (topic, partition) =
                            (TopicId::from_uuid(topic), partition.cast_unsigned());
                        let lowest = needed
                            .entry(PartitionId { topic, partition })
                            .or_insert(offset);
                        *lowest = offset.min(*lowest);
                    }
                }
            }
        }
        Ok(needed)
    }

    pub(super) async fn write_metadata(&self, dir: &DataDir, source: &Folder) -> Result<()> {
        let needed = self.needed_offsets(source).await?;
        let setup = metadata::Setup {
            fs: Arc::clone(self.fs),
            clock: Arc::clone(self.clock),
            broker: sq_meta::Broker {
                id: BrokerId(BROKER_ID.cast_unsigned()),
                incarnation: 0,
                host: "localhost".to_owned(),
                port: 0,
                rack: None,
            },
            segment_ids: self.wal.segment_ids.clone(),
            reserve: None,
            commit_delay: Duration::ZERO,
        };
        let meta = metadata::open(dir, setup, &|_| self.wal.clone()).await?;
        let written = async {
            meta.register().await?;
            for chunk in commits(&self.operations(&meta, &needed)) {
                propose_all(&meta, chunk).await?;
            }
            Ok(())
        };
        let written = written.await;
        meta.close().await;
        written
    }

    fn operations(&self, meta: &Metadata, needed: &BTreeMap<PartitionId, u64>) -> Vec<Operation> {
        // Brokers number producers from their start time in microseconds.
        let by_clock = self.clock.wall_ms().cast_signed().saturating_mul(1000);
        let below = match self.old.next_producer_id() {
            next if next < by_clock => by_clock,
            next => next.saturating_add(SKIPPED_PRODUCER_IDS),
        };
        // As if it had a manifest, the broker then refuses any other bucket.
        let backups = Backups {
            manifest: 1,
            is_superseded: false,
        };
        let mut operations: Vec<Operation> = vec![
            Operation::SkipProducerIds { below },
            Operation::Backups(backups),
            Operation::RecordDefaults(record(self.old)),
        ];
        operations.extend(overrides(self.old).into_iter().map(Operation::from));
        let access = self.old.access().to_changes().into_iter();
        operations.extend(access.map(|change| Operation::ChangeAccess(vec![change])));
        for topic in self.topics {
            let empty = topic.tiers.iter().map(|tier| NewPartition {
                log_start: tier.end(),
                active_base: tier.end(),
                ..NewPartition::empty(meta.broker(), meta.new_segment())
            });
            let new = NewTopic {
                id: topic.id,
                name: topic.source.name.clone(),
                configs: topic.configs(),
                partitions: empty.collect(),
            };
            operations.push(Operation::CreateTopic(new));
            for (partition, tier) in topic.partitions() {
                operations.extend(tier.objects.iter().map(|object| {
                    let (object, start, epoch) = (object.clone(), tier.start, 0);
                    let change = TierChange::Commit { object, start };
                    Operation::Tier {
                        partition,
                        epoch,
                        change,
                    }
                }));
            }
            operations.extend(
                topic
                    .holds(self.old, needed)
                    .into_iter()
                    .map(Operation::from),
            );
        }
        operations
    }

    async fn open_log(
        &self,
        topic: TopicName,
        partition: u32,
    ) -> Result<WalWriter<JournaledFileSystem>> {
        let (fs, clock) = (Arc::clone(self.fs), Arc::clone(self.clock));
        Ok(open_wal(fs, self.wal.clone(), (topic, None), partition, clock, None).await?)
    }

    /// Writes an empty log at the end of each tier.
    pub(super) async fn write_logs(&self) -> Result<()> {
        let mut logs = Vec::new();
        for topic in self.topics {
            let used = topic.partitions().filter(|(_, tier)| tier.end() > 0);
            logs.extend(
                used.map(|(id, tier)| (topic.source.name.clone(), id.partition, tier.end())),
            );
        }
        let write = |(topic, partition, end): (TopicName, u32, u64)| {
            Box::pin(async move {
                let mut log = self.open_log(topic, partition).await?;
                log.skip_to(end).await?;
                Ok(log.close().await?)
            })
        };
        let logs = stream::iter(logs).map(anyhow::Ok);
        logs.try_for_each_concurrent(CONCURRENT_LOGS, write).await
    }

    /// Writes the logs of the group coordinator, with every offset that can be read.
    pub(super) async fn write_offsets(&self, source: &Folder) -> Result<GroupOffsets> {
        let mut all = GroupOffsets::default();
        for topic in self
            .topics
            .iter()
            .filter(|topic| is_internal(&topic.source))
        {
            for (id, tier) in topic.partitions() {
                let Some(object) = &tier.state else {
                    continue;
                };
                let (name, key) = (&topic.source.name, source.key(id, object));
                let mut blocks = Blocks::open(&*source.bucket, &key, object).await?;
                let mut log = self.open_log(name.clone(), id.partition).await?;
                while let Some(entries) = blocks.next().await? {
                    let mut entries = entries.into_iter();
                    while let Some(batch) = self.batch(&mut entries, log.next_offset(), &mut all)? {
                        let count = log.append_batches(&[batch]).await?;
                        ensure!(count == 1, "cannot write the group offsets");
                    }
                }
                log.close().await?;
                all.lost.extend(blocks.lost.pop().map(|(_, reason)| Loss {
                    topic: name.to_string(),
                    partition: id.partition,
                    start_offset: None,
                    end_offset: None,
                    object: key.clone(),
                    reason,
                }));
            }
        }
        Ok(all)
    }

    /// The next of the `entries` as a batch at `offset`.
    fn batch(
        &self,
        entries: &mut impl Iterator<Item = Entry>,
        offset: u64,
        all: &mut GroupOffsets,
    ) -> Result<Option<Batch>> {
        let end_of = |topic, partition: i32| {
            let id = PartitionId {
                topic: TopicId::from_uuid(topic),
                partition: partition.try_into().ok()?,
            };
            offsets(self.old, id, self.old.partition(id)?)
                .end
                .try_into()
                .ok()
        };
        let (mut builder, now_ms) = (BatchBuilder::new(), self.clock.wall_ms());
        let cut = self.old.cuts().complete.as_ref().map(|cut| cut.number);
        let (mut record_count, mut bytes) = (0, 0);
        while bytes < BATCH_BYTES
            && let Some(entry) = entries.next()
        {
            let mut record = Record::from_value(&entry.payload)?;
            let (count, lowered) = record.restore(now_ms, cut, end_of);
            (all.count, all.lowered) = (all.count + count, all.lowered + lowered);
            builder.push(now_ms.cast_signed(), None, Some(&record.to_value()), &[]);
            (record_count, bytes) = (record_count + 1, bytes + entry.payload.len());
        }
        Ok((record_count > 0).then(|| Batch {
            payload: assign(&builder.finish(), offset.cast_signed(), 0).into(),
            record_count,
            max_timestamp_ms: now_ms.cast_signed(),
            leader_epoch: 0,
        }))
    }
}

#[test]
fn commits_stay_within_the_size_limit() {
    let of_size = |kib: usize| OverrideChange::new(Scope::Group("g".repeat(kib << 10))).into();
    let operations: [Operation; 6] = [100, 100, 100, 300, 1, 1].map(of_size);
    let commits = commits(&operations);
    assert!(commits.iter().map(|commit| commit.len()).eq([2, 1, 1, 2]));
    assert_eq!(commits.concat(), operations);
}
