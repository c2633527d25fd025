//! Copies the objects of a restore, and reads every copy back.
//!
//! For each object, the first of these that gives an intact copy is used:
//!
//! 1. the copy that an interrupted restore left;
//! 2. a copy by the store, if there is only one bucket;
//! 3. a download and an upload.
//!
//! If the original is damaged, or has transactions that are left out, a new object gets the rest of it and gaps.
//! Nothing is deleted here: the restored cluster collects the unused copies as garbage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, stream};
use sq_config::RemoteSettings;
use sq_meta::{MetaState, PartitionId, Tier, TierObject, TopicId};
use sq_partition::archive::entry;
use sq_partition::archive::output::Output;
use sq_protocol::admin::restore::Loss;
use sq_remote::{Bucket, Error, Listing, ObjectKey, Remote};
use sq_replication::Entry;
use sq_sim::Clock;
use tokio::sync::Semaphore;

use super::blocks::{Blocks, Lost};
use super::plan::Planned;
use super::transactions::LeftOut;
use super::{READS, Report};
use crate::tiering::cuts::transaction_log;

/// Small objects that are copied at a time.
const CONCURRENCY: usize = 32;
/// Each holds a block in memory.
const CONCURRENT_SCANS: usize = 16;
/// A large object counts as this many small ones, since its copy holds a few blocks in memory.
const MAX_WEIGHT: u32 = 8;

/// A cluster's folder in a bucket.
pub(super) struct Folder {
    pub(super) bucket: Arc<dyn Bucket>,
    pub(super) remote: Arc<Remote>,
}

impl Folder {
    /// It shares no cache or counters with a broker, which would take a failed copy for its own damage.
    pub(super) fn new(bucket: &Arc<dyn Bucket>, cluster_id: &str, clock: &Arc<dyn Clock>) -> Self {
        let (settings, clock) = (RemoteSettings::default(), Arc::clone(clock));
        Self {
            bucket: Arc::clone(bucket),
            remote: Remote::new(Arc::clone(bucket), cluster_id, &settings, clock),
        }
    }

    pub(super) fn key(&self, partition: PartitionId, object: &TierObject) -> String {
        self.remote.keys.object(ObjectKey::of(partition, object))
    }

    /// The objects of one topic, or of all.
    pub(super) async fn list(&self, topic: Option<TopicId>) -> Result<Listing, Error> {
        let data = self.remote.keys.data();
        let folder = topic.map_or(data.clone(), |topic| format!("{data}/{}", topic.uuid()));
        self.remote.list(&folder, Box::new(|_| true)).await
    }
}

pub(super) struct Copier<'a> {
    /// The manifest's metadata.
    pub(super) state: &'a MetaState,
    pub(super) source: &'a Folder,
    pub(super) target: &'a Folder,
    pub(super) allows_missing: bool,
    /// Random. It makes the ids of new objects.
    pub(super) salt: u64,
}

/// One object to copy.
struct Item {
    /// The positions of its topic in the plan, and of the object in its tier.
    place: (usize, usize),
    from: String,
    to: PartitionId,
    copy: TierObject,
    /// The partition's start offset.
    start: u64,
    /// Whether the store may copy it, which keeps a wrong size.
    has_right_size: bool,
    is_copied: bool,
    /// Set if it may have records of these transactions.
    left_out: Option<Arc<LeftOut>>,
}

impl Copier<'_> {
    /// Replaces the objects in `topics` by their copies, and returns what the originals lack. If that
    /// is anything and not allowed, the result must not be used.
    pub(super) async fn copy(
        &self,
        topics: &mut [Planned],
        report: Report<'_>,
    ) -> Result<Vec<Loss>> {
        let items = self.items(topics).await?;
        let total = items.iter().map(|item| item.copy.bytes).sum();
        let (room, store_limit) = (Semaphore::new(CONCURRENCY), AtomicU64::new(u64::MAX));
        let (room, store_limit) = (&room, &store_limit);
        let copies = stream::iter(items).map(|item: Item| async move {
            let weight = u32::try_from(item.copy.bytes >> 20).unwrap_or(MAX_WEIGHT);
            let _permit = room.acquire_many(weight.clamp(1, MAX_WEIGHT)).await;
            let outcome = self.copy_one(&item, store_limit).await;
            (item, outcome)
        });
        let mut copies = copies.buffer_unordered(CONCURRENCY).boxed();
        let (mut done, mut losses) = (0, Vec::new());
        report(done, total);
        while let Some((item, outcome)) = copies.next().await {
            let (copy, lost) = outcome?;
            let Some(topic) = topics.get_mut(item.place.0) else {
                continue;
            };
            losses.extend(lost.into_iter().map(|(offsets, reason)| Loss {
                topic: topic.source.name.to_string(),
                partition: item.to.partition,
                start_offset: Some(offsets.start),
                end_offset: Some(offsets.end),
                object: item.from.clone(),
                reason,
            }));
            let tier = topic.tiers.get_mut(item.to.partition as usize);
            if let Some(object) = tier.and_then(|tier| tier.objects.get_mut(item.place.1)) {
                *object = copy;
            }
            done += item.copy.bytes;
            report(done, total);
        }
        losses.sort();
        Ok(losses)
    }

    async fn items(&self, topics: &[Planned]) -> Result<Vec<Item>> {
        let (from, to) = match topics {
            [only] => (Some(only.source.id), Some(only.id)),
            _ => (None, None),
        };
        let (originals, copies) = (self.source.list(from).await?, self.target.list(to).await?);
        let (mut items, mut all_left_out) = (Vec::new(), self.left_out(topics).await?);
        for (index, planned) in topics.iter().enumerate() {
            for (to, tier) in planned.partitions() {
                let topic = planned.source.id;
                let left_out = all_left_out.remove(&PartitionId { topic, ..to });
                let kept_end = left_out.as_ref().and_then(|left_out| left_out.start());
                for (position, original) in tier.objects.iter().enumerate() {
                    let from = self.source.key(PartitionId { topic, ..to }, original);
                    // The new tier commits its objects in order.
                    let copy = TierObject {
                        sequence: position as u64,
                        ..original.clone()
                    };
                    items.push(Item {
                        place: (index, position),
                        has_right_size: originals.get(&from) == Some(&copy.bytes),
                        is_copied: copies.get(&self.target.key(to, &copy)) == Some(&copy.bytes),
                        start: tier.start,
                        left_out: left_out
                            .clone()
                            .filter(|_| kept_end.is_some_and(|end| end < copy.end)),
                        from,
                        to,
                        copy,
                    });
                }
            }
        }
        Ok(items)
    }

    /// The transactions to leave out, by the source's partition. It reads the objects after the cut.
    async fn left_out(&self, topics: &[Planned]) -> Result<BTreeMap<PartitionId, Arc<LeftOut>>> {
        let mut scans = Vec::new();
        if transaction_log(self.state).is_some() {
            for planned in topics {
                for (mut id, tier) in planned.partitions() {
                    id.topic = planned.source.id;
                    scans.extend(LeftOut::new(self.state, id).map(|new| self.scan(id, tier, new)));
                }
            }
        }
        let mut scans = stream::iter(scans)
            .buffer_unordered(CONCURRENT_SCANS)
            .boxed();
        let mut all = BTreeMap::new();
        while let Some((id, left_out)) = scans.next().await.transpose()? {
            all.insert(id, Arc::new(left_out));
        }
        Ok(all)
    }

    /// The copy of each object reports its damage.
    async fn scan(
        &self,
        id: PartitionId,
        tier: &Tier,
        mut left_out: LeftOut,
    ) -> Result<(PartitionId, LeftOut)> {
        for object in tier.from(left_out.from) {
            let key = self.source.key(id, object);
            let mut blocks = Blocks::open(&*self.source.bucket, &key, object).await?;
            blocks.skip_to(left_out.from);
            while let Some(entries) = blocks.next_records().await? {
                for batch in entries.iter().filter_map(entry::decode) {
                    left_out.observe(&batch);
                }
            }
        }
        Ok((id, left_out))
    }

    /// `store_limit` is the smallest size that the store has failed to copy.
    async fn copy_one(&self, item: &Item, store_limit: &AtomicU64) -> Result<(TierObject, Lost)> {
        if item.left_out.is_some() {
            return self.rewrite(item).await;
        }
        let Item { from, copy, .. } = item;
        let (source, target) = (&self.source.bucket, &self.target.bucket);
        let (key, intact) = (self.target.key(item.to, copy), (copy.clone(), Lost::new()));
        if item.is_copied && self.is_intact(item.to, copy).await? {
            return Ok(intact);
        }
        let is_within_limit = copy.bytes < store_limit.load(Relaxed);
        if Arc::ptr_eq(source, target) && item.has_right_size && is_within_limit {
            if target.copy(from, &key).await.is_err() {
                store_limit.fetch_min(copy.bytes, Relaxed);
            } else if self.is_intact(item.to, copy).await? {
                return Ok(intact);
            }
        }
        for _ in 0..READS {
            match source.stream_to(from, copy.bytes, &**target, &key).await {
                Ok(()) if self.is_intact(item.to, copy).await? => return Ok(intact),
                Err(error @ Error::Failed(_)) => return Err(error.into()),
                _ => {}
            }
            let mut blocks = Blocks::open(&**source, from, copy).await?;
            while blocks.next_records().await?.is_some() {}
            if blocks.lost.is_empty() {
                continue;
            }
            let lost = retained(blocks.lost, item.start);
            if !lost.is_empty() && !self.allows_missing {
                return Ok((copy.clone(), lost));
            }
            return self.rewrite(item).await;
        }
        bail!("{key} does not read back as it was written, although its original is intact")
    }

    async fn is_intact(&self, partition: PartitionId, object: &TierObject) -> Result<bool> {
        let offsets = object.base..object.end;
        match self
            .target
            .remote
            .verify(partition, object, &offsets, |_| async {})
            .await
        {
            Err(error @ Error::Failed(_)) => Err(error.into()),
            verified => Ok(verified.is_ok_and(|proof| proof.lost.is_none())),
        }
    }

    /// Writes what is intact and not left out to a new object. Its gaps let consumers and compaction pass the rest.
    async fn rewrite(&self, item: &Item) -> Result<(TierObject, Lost)> {
        let old = &item.copy;
        let empty = TierObject::empty(old.id.wrapping_add(self.salt), old.sequence, old.base);
        let mut upload = self.target.remote.upload(item.to, empty);
        let mut blocks = Blocks::open(&*self.source.bucket, &item.from, old).await?;
        let mut end = old.base;
        while end < old.end {
            let entries = blocks.next_records().await?.unwrap_or_default();
            let mut gap = Output::new(end);
            gap.skip_to(entries.first().map_or(old.end, |first| first.offset));
            upload.write(&gap.unwritten).await?;
            end = entries.last().map_or(old.end, Entry::end);
            let entries = match &item.left_out {
                Some(left_out) => without(&entries, left_out)?,
                None => entries,
            };
            upload.write(&entries).await?;
        }
        let new = TierObject {
            oldest_ms: old.oldest_ms,
            newest_ms: old.newest_ms,
            ..upload.finish().await?
        };
        ensure!(
            self.is_intact(item.to, &new).await?,
            "{} does not read back as it was written",
            self.target.key(item.to, &new)
        );
        Ok((new, retained(blocks.lost, item.start)))
    }
}

/// The entries of a block, with gaps for the batches that are left out.
fn without(entries: &[Entry], left_out: &LeftOut) -> Result<Vec<Entry>> {
    let mut output = Output::new(entries.first().map_or(0, |first| first.offset));
    for stored in entries {
        let batch = entry::decode(stored);
        let batch =
            batch.with_context(|| format!("cannot read the batch at offset {}", stored.offset))?;
        output.last = Output::stamp_of(&batch);
        if !left_out.contains(&batch) {
            output.push(&batch);
        }
    }
    output.skip_to(entries.last().map_or(0, Entry::end));
    Ok(output.unwritten)
}

/// Leaves out the offsets below `start`, which were deleted anyway.
fn retained(mut lost: Lost, start: u64) -> Lost {
    lost.retain_mut(|(offsets, _)| {
        offsets.start = offsets.start.max(start);
        !offsets.is_empty()
    });
    lost
}

/// Fails with a line for each loss, unless there is none or they are allowed.
pub(super) fn accept(losses: &[Loss], allows_missing: bool) -> Result<()> {
    let lines: Vec<_> = losses.iter().map(ToString::to_string).collect();
    ensure!(
        losses.is_empty() || allows_missing,
        "the backup has damaged or missing objects:\n  {}\nPut them back from a copy, choose an older \
         manifest with --before, or pass --allow-missing to restore everything else",
        lines.join("\n  ")
    );
    Ok(())
}
