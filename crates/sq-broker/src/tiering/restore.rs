//! Builds the data directory of a new standalone broker from a manifest.
//!
//! 1. Mark the directory, so that no broker starts on it. The mark holds the new cluster id.
//! 2. Copy the objects below that id, so that the two clusters never delete each other's data.
//! 3. Write the metadata, an empty log at the end of each tier, and the group offsets.
//! 4. Remove the mark.
//!
//! A repeat after a failure keeps the copied objects, and writes the directory anew.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use rand::RngExt;
use rand::rngs::StdRng;
use sq_config::{REPLICATION_FACTOR, RemoteSettings};
use sq_coordinator::group::Record;
use sq_meta::codec::Damage;
use sq_meta::internal::{Backups, Change, TierChange, TierObject};
use sq_meta::{
    BrokerId, Command, MetaState, NewPartition, NewTopic, Operation, Partition, PartitionId, Topic,
    TopicId,
};
use sq_protocol::batch::{BatchBuilder, assign};
use sq_remote::{Bucket, Keys, Manifest, ObjectKey, Remote};
use sq_sim::{Clock, FileSystem};
use sq_storage::{Batch, SegmentIds, WalConfig, WalWriter};

use crate::broker::{BROKER_ID, kafka_text};
use crate::cluster::metadata::{self, MAX_FACTOR_KEY, Metadata};
use crate::coordinator::GROUPS_KIND;
use crate::data_dir::{DataDir, restoring};
use crate::partition::archive::output::Output;
use crate::topics::INTERNAL_KEY;

const CONCURRENCY: usize = 16;
const OPERATIONS_PER_COMMIT: usize = 500;
/// The source may have gone on after its manifest, so producer ids skip as in a quorum recovery.
const SKIPPED_PRODUCER_IDS: i64 = 1 << 46;

/// The offsets that a partition has after a restore.
pub(super) fn offsets(state: &MetaState, id: PartitionId, chain: &Partition) -> Range<u64> {
    if let Some(tier) = state.tier(id).filter(|tier| !tier.objects.is_empty()) {
        return tier.start..tier.end();
    }
    let end = state
        .archived_end(id)
        .max(chain.active.base)
        .max(chain.log_start);
    end..end
}

/// A restore. It is public only for the simulation.
#[doc(hidden)]
#[derive(Debug)]
pub struct Restore<F> {
    pub fs: Arc<F>,
    pub clock: Arc<dyn Clock>,
    pub bucket: Arc<dyn Bucket>,
    /// The cluster to restore, if the bucket has several.
    pub cluster_id: Option<String>,
    /// The manifest to restore, if not the newest.
    pub manifest: Option<u64>,
    pub allows_missing: bool,
}

/// What a restore has done.
#[doc(hidden)]
#[derive(Debug, Default, serde::Serialize)]
pub struct Restored {
    pub source_cluster_id: String,
    pub cluster_id: String,
    pub manifest: u64,
    pub manifest_time_ms: u64,
    pub topics: usize,
    pub objects: usize,
    pub bytes: u64,
    pub group_offsets: u64,
    /// Those that lay beyond the end of their partition.
    pub lowered_group_offsets: u64,
    pub missing_objects: Vec<String>,
}

/// A topic as it is restored.
struct Planned {
    topic: Arc<Topic>,
    is_offsets: bool,
    /// The offsets and the objects of each partition.
    partitions: Vec<(PartitionId, Range<u64>, Vec<TierObject>)>,
}

fn plan(state: &MetaState) -> Vec<Planned> {
    let planned = state.topics().filter_map(|topic| {
        let is_offsets = match topic.configs.get(INTERNAL_KEY) {
            Some(kind) if kind != GROUPS_KIND => return None,
            kind => kind.is_some(),
        };
        let partitions = (0..).zip(&topic.partitions).map(|(partition, chain)| {
            let id = PartitionId {
                topic: topic.id,
                partition,
            };
            let objects = state.tier(id).map(|tier| tier.objects.clone());
            let offsets = if is_offsets {
                0..0
            } else {
                offsets(state, id, chain)
            };
            (id, offsets, objects.unwrap_or_default())
        });
        Some(Planned {
            topic: Arc::clone(topic),
            is_offsets,
            partitions: partitions.collect(),
        })
    });
    planned.collect()
}

/// The new broker is alone, so a topic follows the cluster up to its factor.
fn configs(topic: &Topic) -> BTreeMap<String, String> {
    let mut configs = topic.configs.clone();
    if let Some(factor) = configs.remove(REPLICATION_FACTOR) {
        configs.entry(MAX_FACTOR_KEY.to_owned()).or_insert(factor);
    }
    configs
}

fn renumbered(objects: &[TierObject]) -> impl Iterator<Item = TierObject> {
    (0..).zip(objects).map(|(sequence, object)| TierObject {
        sequence,
        ..object.clone()
    })
}

/// Replaces each missing object by one without records, so that consumers and compaction pass it.
async fn fill_gaps(
    (source, target): (&Keys, &Remote),
    planned: &mut [Planned],
    missing: &[String],
    rng: &mut StdRng,
) -> Result<()> {
    let missing: BTreeSet<_> = missing
        .iter()
        .filter_map(|key| Some(source.parse_object(key)?.id))
        .collect();
    for (id, _, objects) in planned.iter_mut().flat_map(|topic| &mut topic.partitions) {
        for (sequence, object) in (0..)
            .zip(objects)
            .filter(|(_, object)| missing.contains(&object.id))
        {
            let mut output = Output::new(object.base);
            output.skip_to(object.end);
            let mut upload =
                target.upload(*id, TierObject::empty(rng.random(), sequence, object.base));
            upload.write(&output.unwritten).await?;
            *object = TierObject {
                newest_ms: object.newest_ms,
                ..upload.finish().await?
            };
        }
    }
    Ok(())
}

impl<F: FileSystem> Restore<F> {
    /// Restores into `path`. `report` gets the bytes copied so far, and their total.
    ///
    /// # Errors
    /// The backup cannot be read, or the directory is not empty.
    pub async fn run(
        &self,
        path: &Path,
        mut rng: StdRng,
        report: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<Restored> {
        let source_cluster_id = self.choose_cluster().await?;
        let source = self.remote(&source_cluster_id);
        let (number, manifest) = self.read_manifest(&source).await?;
        let mut planned = plan(&manifest.state);
        let random_id = uuid::Builder::from_random_bytes(rng.random()).into_uuid();
        let id = restoring::begin(&*self.fs, path, random_id).await;
        let id = id.with_context(|| path.display().to_string())?;
        let (fs, now_ms) = (Arc::clone(&self.fs), self.clock.wall_ms());
        let data_dir = DataDir::open_at(fs, path, BROKER_ID, id, now_ms).await?;
        let mut restored = Restored {
            source_cluster_id,
            cluster_id: kafka_text(id),
            manifest: number,
            manifest_time_ms: manifest.time_ms,
            topics: planned.iter().filter(|topic| !topic.is_offsets).count(),
            ..Restored::default()
        };
        let target = self.remote(&restored.cluster_id);
        self.copy_objects(&source.keys, &planned, &mut restored, report)
            .await?;
        fill_gaps(
            (&source.keys, &target),
            &mut planned,
            &restored.missing_objects,
            &mut rng,
        )
        .await?;
        target.claim().await?;

        let wal = WalConfig {
            segment_ids: SegmentIds::seeded(rng.random()),
            ..WalConfig::new(path)
        };
        let epoch = manifest.state.highest_epoch().max(manifest.leader_epoch);
        data_dir.skip_leader_epochs(epoch, now_ms).await?;
        Box::pin(self.write_metadata(&data_dir, &wal, &manifest.state, &planned)).await?;
        self.write_logs(&wal, &planned).await?;
        Box::pin(self.write_offsets(&source, &wal, &manifest.state, &planned, &mut restored))
            .await?;
        restoring::finish(&*self.fs, path).await?;
        Ok(restored)
    }

    fn remote(&self, cluster_id: &str) -> Arc<Remote> {
        let (bucket, clock) = (Arc::clone(&self.bucket), Arc::clone(&self.clock));
        Remote::new(bucket, cluster_id, &RemoteSettings::default(), clock)
    }

    async fn choose_cluster(&self) -> Result<String> {
        let mut found = Vec::new();
        for folder in self.bucket.folders().await? {
            if self.cluster_id.as_ref() == Some(&folder) {
                return Ok(folder);
            }
            // Anything else in the bucket is not listed.
            let remote = self.remote(&folder);
            if folder.len() == 22 && !remote.manifests().await?.is_empty() {
                found.push((folder, remote));
            }
        }
        match &found[..] {
            [] => bail!("{:?} holds no backup", self.bucket),
            [(only, _)] if self.cluster_id.is_none() => return Ok(only.clone()),
            _ => {}
        }
        let mut lines = Vec::new();
        for (folder, remote) in &found {
            let summary = match self.read_manifest(remote).await {
                Ok((number, manifest)) => {
                    let time = std::time::UNIX_EPOCH
                        + Duration::from_millis(manifest.time_ms.min(1 << 47));
                    let topics = manifest
                        .state
                        .topics()
                        .filter(|t| !t.configs.contains_key(INTERNAL_KEY));
                    let (time, topics) = (humantime::format_rfc3339_seconds(time), topics.count());
                    format!("manifest {number} of {time}, {topics} topics")
                }
                Err(error) => format!("{error:#}"),
            };
            lines.push(format!("  {}  {summary}", folder.escape_debug()));
        }
        bail!(
            "choose one of the bucket's clusters with --cluster:\n{}",
            lines.join("\n")
        )
    }

    async fn read_manifest(&self, source: &Remote) -> Result<(u64, Manifest)> {
        let stored = source.manifests().await?;
        let (first, last) = stored
            .first()
            .zip(stored.last())
            .context("the cluster has no manifest")?;
        let (number, range) = (
            self.manifest.unwrap_or(*last),
            format!("; the bucket has {first} to {last}"),
        );
        ensure!(
            stored.contains(&number),
            "there is no manifest {number}{range}"
        );
        let key = source.keys.manifest(number);
        let bytes = source.get(&key, None).await?;
        match Manifest::decode(&bytes) {
            Ok(manifest) => Ok((number, manifest)),
            Err(Damage::Version(_)) => {
                bail!("manifest {number} is from a later version; upgrade sq")
            }
            // An older one has fewer records, so that is the operator's choice.
            Err(damage) => bail!(
                "{key} is damaged: {damage}; try again, or choose another with --manifest{range}"
            ),
        }
    }

    async fn copy_objects(
        &self,
        source: &Keys,
        planned: &[Planned],
        restored: &mut Restored,
        report: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<()> {
        let target = Keys::new(&restored.cluster_id);
        let stored = self.bucket.list(&target.data(), Box::new(|_| true)).await?;
        let mut extra: BTreeSet<_> = stored.into_keys().collect();
        let mut copies = Vec::new();
        for (id, _, objects) in planned.iter().flat_map(|topic| &topic.partitions) {
            for (old, new) in objects.iter().zip(renumbered(objects)) {
                (restored.objects, restored.bytes) =
                    (restored.objects + 1, restored.bytes + old.bytes);
                let (from, to) = (ObjectKey::of(*id, old), ObjectKey::of(*id, &new));
                if !extra.remove(&target.object(to)) {
                    copies.push((from, to, old.bytes));
                }
            }
        }
        self.bucket.delete(extra.into_iter().collect()).await?;
        let mut done = restored.bytes - copies.iter().map(|(.., bytes)| bytes).sum::<u64>();
        let target = &target;
        let copy = |(from, to, bytes)| async move {
            (
                self.bucket
                    .copy(&source.object(from), &target.object(to))
                    .await,
                bytes,
            )
        };
        let mut outcomes = stream::iter(copies).map(copy).buffer_unordered(CONCURRENCY);
        while let Some((outcome, bytes)) = outcomes.next().await {
            self.tolerate(outcome, restored)?;
            done += bytes;
            report(done, restored.bytes);
        }
        Ok(())
    }

    /// `None` for a lost object, if that is allowed.
    fn tolerate<T>(
        &self,
        outcome: Result<T, sq_remote::Error>,
        restored: &mut Restored,
    ) -> Result<Option<T>> {
        match outcome {
            Ok(value) => Ok(Some(value)),
            Err(error @ sq_remote::Error::Failed(_)) => {
                bail!("{error}; run the restore again to resume it")
            }
            Err(error) if !self.allows_missing => {
                bail!("{error}; pass --allow-missing to restore without it")
            }
            Err(sq_remote::Error::Missing(key) | sq_remote::Error::Damaged { key, .. }) => {
                restored.missing_objects.push(key);
                Ok(None)
            }
        }
    }

    async fn write_metadata(
        &self,
        dir: &DataDir<F>,
        wal: &WalConfig,
        old: &MetaState,
        planned: &[Planned],
    ) -> Result<()> {
        let setup = metadata::Setup {
            fs: Arc::clone(&self.fs),
            clock: Arc::clone(&self.clock),
            broker: sq_meta::Broker {
                id: BrokerId(BROKER_ID.cast_unsigned()),
                incarnation: 0,
                host: "localhost".to_owned(),
                port: 0,
                rack: None,
            },
            segment_ids: wal.segment_ids.clone(),
            reserve: None,
            commit_delay: Duration::ZERO,
        };
        let meta = metadata::open(dir, setup, |_| wal.clone()).await?;
        let written = self.commit_metadata(&meta, old, planned).await;
        meta.close().await;
        written
    }

    async fn commit_metadata(
        &self,
        meta: &Metadata<F>,
        old: &MetaState,
        planned: &[Planned],
    ) -> Result<()> {
        meta.register().await?;
        // Brokers number producers from their start time in microseconds.
        let by_clock = self.clock.wall_ms().cast_signed().saturating_mul(1000);
        let below = match old.next_producer_id() {
            next if next < by_clock => by_clock,
            next => next.saturating_add(SKIPPED_PRODUCER_IDS),
        };
        let mut operations: Vec<Operation> = vec![Command::SkipProducerIds { below }.into()];
        // As if it had a manifest, the broker then refuses any other bucket.
        operations.push(
            Change::Backups(Backups {
                manifest: 1,
                is_superseded: false,
            })
            .into(),
        );
        let access = old.access().to_changes().into_iter();
        operations.extend(access.map(|change| Operation::ChangeAccess(vec![change])));
        for Planned {
            topic, partitions, ..
        } in planned
        {
            let empty = partitions.iter().map(|(_, offsets, _)| NewPartition {
                log_start: offsets.end,
                active_base: offsets.end,
                ..NewPartition::empty(meta.broker(), meta.new_segment())
            });
            let (id, name, configs) = (topic.id, topic.name.clone(), configs(topic));
            operations.push(
                Command::CreateTopic(NewTopic {
                    id,
                    name,
                    configs,
                    partitions: empty.collect(),
                })
                .into(),
            );
            for (id, offsets, objects) in partitions {
                operations.extend(renumbered(objects).map(|object| {
                    let change = TierChange::Commit {
                        object,
                        start: offsets.start,
                    };
                    Change::Tier {
                        partition: *id,
                        epoch: 0,
                        change,
                    }
                    .into()
                }));
            }
        }
        for chunk in operations.chunks(OPERATIONS_PER_COMMIT) {
            super::propose_all(meta, chunk).await?;
        }
        Ok(())
    }

    async fn open_log(
        &self,
        wal: &WalConfig,
        topic: &Topic,
        id: PartitionId,
    ) -> Result<WalWriter<F>> {
        let (fs, clock) = (Arc::clone(&self.fs), Arc::clone(&self.clock));
        Ok(WalWriter::with_clock(fs, wal.clone(), topic.name.clone(), id.partition, clock).await?)
    }

    async fn write_logs(&self, wal: &WalConfig, planned: &[Planned]) -> Result<()> {
        let mut logs = Vec::new();
        for Planned {
            topic, partitions, ..
        } in planned
        {
            let used = partitions.iter().filter(|(_, offsets, _)| offsets.end > 0);
            logs.extend(used.map(|(id, offsets, _)| anyhow::Ok((topic, *id, offsets.end))));
        }
        let write = |(topic, id, end): (&Arc<Topic>, _, _)| {
            let topic = Arc::clone(topic);
            Box::pin(async move {
                let mut log = self.open_log(wal, &topic, id).await?;
                log.skip_to(end).await?;
                Ok(log.close().await?)
            })
        };
        stream::iter(logs)
            .try_for_each_concurrent(CONCURRENCY, write)
            .await
    }

    async fn write_offsets(
        &self,
        source: &Arc<Remote>,
        wal: &WalConfig,
        old: &MetaState,
        planned: &[Planned],
        restored: &mut Restored,
    ) -> Result<()> {
        let end_of = |topic, partition: i32| {
            let id = PartitionId {
                topic: TopicId::from_uuid(topic),
                partition: partition.try_into().ok()?,
            };
            offsets(old, id, old.partition(id)?).end.try_into().ok()
        };
        let now_ms = self.clock.wall_ms();
        for Planned {
            topic, partitions, ..
        } in planned.iter().filter(|topic| topic.is_offsets)
        {
            for (id, ..) in partitions {
                let objects = old.tier(*id).map_or(&[][..], |tier| tier.state.as_slice());
                let (mut log, mut next) = (self.open_log(wal, topic, *id).await?, 0);
                while objects.first().is_some_and(|object| next < object.end)
                    && let Some(entries) =
                        self.tolerate(source.read(*id, objects, next, 256 << 10).await, restored)?
                {
                    let mut builder = BatchBuilder::new();
                    for entry in &entries {
                        let mut record = Record::from_value(&entry.payload)?;
                        let (count, lowered) = record.restore(now_ms, end_of);
                        restored.group_offsets += count;
                        restored.lowered_group_offsets += lowered;
                        builder.push(now_ms.cast_signed(), None, Some(&record.to_value()), &[]);
                    }
                    let batch = Batch {
                        payload: assign(&builder.finish(), next.cast_signed(), 0).into(),
                        record_count: entries.len().try_into()?,
                        max_timestamp_ms: now_ms.cast_signed(),
                        leader_epoch: 0,
                    };
                    ensure!(
                        log.append_batches(&[batch]).await? == 1,
                        "cannot write the group offsets"
                    );
                    next = log.next_offset();
                }
                log.close().await?;
            }
        }
        Ok(())
    }
}

/// The topic restores of a broker.
#[derive(Debug, Default)]
pub(crate) struct Restores {}
