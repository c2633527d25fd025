//! Creates a topic whose records are already in the bucket.
//!
//! One commit creates the topic and lists all its objects, so no broker sees a part of it. A standalone
//! broker first writes an empty log at the end of each tier. After a crash in between, the next start
//! finds a directory without a topic and without records.

use std::io;
use std::sync::Arc;

use anyhow::{Context, bail};
use futures_util::{StreamExt, TryStreamExt, stream};
use sq_meta::{CutChange, Feature, MetaState, Operation, PartitionId, Tier, TierChange};
use sq_partition::metadata::{MetaError, TopicId};
use sq_storage::TopicName;
use sq_storage::journal::open_wal;

use super::change::check_parts;
use super::factor::with_max_factor;
use super::{CreateTopicError, NewTopic, Topics};

/// The most objects that fit one commit, beside the most partitions.
pub(crate) const MAX_TIERED_OBJECTS: usize = 50_000;
const CONCURRENT_LOGS: usize = 16;
/// Topics that are deleted before the commit raise its epoch too, but by less than this.
const EPOCH_MARGIN: u32 = 1000;

/// A topic to be created with its objects.
pub(crate) struct TieredTopic {
    pub(crate) id: TopicId,
    pub(crate) topic: NewTopic,
    /// The factor up to which it follows the cluster.
    pub(crate) max_factor: Option<usize>,
    /// For each partition its start, and its objects with sequence numbers from 0 on.
    pub(crate) tiers: Vec<Tier>,
    /// The highest leader epoch that its batches may have.
    pub(crate) highest_epoch: u32,
}

impl TieredTopic {
    fn partitions(&self) -> impl Iterator<Item = (PartitionId, &Tier)> {
        let topic = self.id;
        let ids = (0..).map(move |partition| PartitionId { topic, partition });
        ids.zip(&self.tiers)
    }

    /// The commit. Its tier changes must name the epoch of the new partitions, so it sets that first.
    fn operation(&self, mut new: sq_meta::NewTopic, epoch: u32, level: u32) -> Operation {
        for (partition, tier) in new.partitions.iter_mut().zip(&self.tiers) {
            (partition.log_start, partition.active_base) = (tier.end(), tier.end());
        }
        let mut all = vec![
            Operation::RaiseFirstEpoch(epoch),
            Operation::CreateTopic(new),
        ];
        for (partition, tier) in self.partitions() {
            all.extend(tier.objects.iter().map(|object| {
                let (object, start) = (object.clone(), tier.start);
                let change = TierChange::Commit { object, start };
                Operation::Tier {
                    partition,
                    epoch,
                    change,
                }
            }));
        }
        if level >= Feature::TransactionCuts.level() {
            all.push(Operation::Cut(CutChange::Include(self.id)));
        }
        Operation::Batch(all)
    }

    fn is_listed(&self, state: &MetaState) -> bool {
        self.partitions().all(|(id, tier)| {
            state.tier(id).map_or(0, |stored| stored.sequence) >= tier.objects.len() as u64
        })
    }
}

impl Topics {
    /// The caller must not cancel this. A refusal is a [`CreateTopicError`].
    pub(crate) async fn create_tiered(self: &Arc<Self>, tiered: TieredTopic) -> anyhow::Result<()> {
        let mut changing = self
            .begin_change()
            .await
            .ok_or(CreateTopicError::Stopping)?;
        let (id, name) = (tiered.id, &tiered.topic.name);
        let new = self.place_tiered(&tiered).await?;
        if !self.is_clustered()
            && let Err(error) = self.write_empty_logs(name, &tiered.tiers).await
        {
            self.discard_empty_logs(name, id).await;
            bail!("cannot write the topic's logs: {error}");
        }
        let created = Box::pin(self.commit_tiered(&tiered, new)).await;
        if !matches!(created, Ok(()) | Err(MetaError::InDoubt(_))) {
            self.discard_empty_logs(name, id).await;
        }
        let created = self.end_change(&mut changing, created).await;
        created.map_err(CreateTopicError::from)?;
        drop(changing);
        // The metadata takes no objects once another copy of the cluster has used the bucket.
        if !tiered.is_listed(&self.meta.applied()) {
            let deleted = self.delete_now(id).await;
            deleted.context("the metadata refused the topic's objects; delete the empty topic")?;
            bail!("the metadata refused the topic's objects; `sq backup` says why");
        }
        Ok(())
    }

    async fn place_tiered(
        &self,
        tiered: &TieredTopic,
    ) -> Result<sq_meta::NewTopic, CreateTopicError> {
        let topic = &tiered.topic;
        self.check_restored(topic)?;
        self.free_name(&topic.name).await?;
        self.meta.register().await?;
        let configs = with_max_factor(topic.overrides.to_map(), tiered.max_factor);
        let replicas =
            self.replica_defaults()
                .count(&self.meta.applied(), &configs, &topic.overrides);
        Ok(sq_meta::NewTopic {
            id: tiered.id,
            name: topic.name.clone(),
            configs,
            partitions: self.place(topic.partitions, replicas, &[])?,
        })
    }

    async fn commit_tiered(
        &self,
        tiered: &TieredTopic,
        new: sq_meta::NewTopic,
    ) -> Result<(), MetaError> {
        let mut epoch = self.meta.applied().highest_epoch();
        // A standalone broker's leader epochs are not those in its metadata.
        if self.is_clustered() {
            epoch = epoch.max(tiered.highest_epoch).saturating_add(EPOCH_MARGIN);
        }
        let operation = tiered.operation(new, epoch, self.meta.feature_level());
        let outcome = self.meta.propose(operation).await?;
        // The other outcomes of a commit that was retried say nothing about the tiers.
        Ok(check_parts(outcome, 0..2).map(drop)?)
    }

    /// If this fails, the next use of the name sets the directory aside.
    async fn discard_empty_logs(&self, name: &TopicName, id: TopicId) {
        let is_unused = !self.is_clustered() && self.meta.applied().topic_named(name).is_none();
        if is_unused && let Ok(Some(logs)) = self.data_dir.move_deleted(name, id).await {
            self.remove_in_background(logs);
        }
    }

    async fn write_empty_logs(&self, name: &TopicName, tiers: &[Tier]) -> io::Result<()> {
        let ends = (0..).zip(tiers.iter().map(Tier::end));
        let ends: Vec<_> = ends.filter(|(_, end)| *end > 0).collect();
        let write = |(partition, end): (u32, u64)| {
            let (fs, clock) = (Arc::clone(&self.env.fs), Arc::clone(&self.env.clock));
            let (wal, name) = (self.env.wal.clone(), name.clone());
            Box::pin(async move {
                let mut log = open_wal(fs, wal, (name, None), partition, clock, None).await?;
                log.skip_to(end).await?;
                log.close().await
            })
        };
        let logs = stream::iter(ends)
            .map(write)
            .buffer_unordered(CONCURRENT_LOGS);
        logs.boxed().try_collect().await.map_err(io::Error::other)
    }
}

#[test]
fn the_largest_topic_fits_one_commit() {
    use sq_meta::{BrokerId, NewPartition, NewSegment, ReplicaSet, SegmentId, TierObject};

    let count = super::MAX_PARTITIONS_PER_TOPIC as usize;
    let tier = Tier {
        objects: vec![TierObject::empty(0, 0, 0); MAX_TIERED_OBJECTS / count],
        ..Tier::default()
    };
    let tiered = TieredTopic {
        id: TopicId::from_random(1),
        topic: crate::testing::new_topic("t"),
        max_factor: None,
        tiers: vec![tier; count],
        highest_epoch: 0,
    };
    let segment = NewSegment {
        id: SegmentId(1),
        replicas: ReplicaSet::new((1..=15).map(BrokerId).collect::<Vec<_>>()).unwrap(),
    };
    let new = sq_meta::NewTopic {
        id: tiered.id,
        name: tiered.topic.name.clone(),
        configs: tiered.topic.overrides.to_map(),
        partitions: vec![NewPartition::empty(BrokerId(1), segment); count],
    };
    let bytes = sq_meta::codec::operation::encode(&tiered.operation(new, 0, u32::MAX)).len();
    // The rest is for the topic's settings and for other operations in the same entry.
    assert!(
        bytes + (512 << 10) <= sq_meta::MAX_OPERATION_BYTES,
        "{bytes}"
    );
}
