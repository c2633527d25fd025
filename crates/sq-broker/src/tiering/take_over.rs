//! Takes over a bucket that is new to the cluster, or that another copy of the cluster has used.
//!
//! 1. Every **broker** looks for records that the take-over would lose. A partition's **leader** compares the objects that
//!    the metadata never listed with its log, and returns a digest of those whose records it has.
//! 2. **`sq backup`** adds up the digests, and sends the sum to one broker.
//! 3. That broker lists the bucket again. If the sum covers all such objects, it claims the bucket.
//!
//! Invariant: garbage collection deletes whatever the metadata does not list, so a take-over goes ahead only if the cluster has
//! those records or has deleted them, or if the operator accepts the loss.
//!
//! Rules:
//! - Give up only objects whose records a leader has compared. Offsets prove nothing, because an old copy reuses them.
//!   Checked by `newer_records_are_given_up_only_on_request_even_if_their_offsets_were_reused`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use sq_config::dynamic::RETENTION_KEYS;
use sq_meta::{MetaState, PartitionId, TopicId};
use sq_partition::archive::entry;
use sq_partition::{Partition, ReadError, StoredBatch, StoredReader};
use sq_protocol::admin::backup::{Standing, TakeOver, TakeOverCheck};
use sq_remote::{Error, Listing, ObjectKey};

use super::Tiering;
use crate::topics::INTERNAL_KEY;

const READ_BYTES: usize = 1 << 20;

/// Objects with their sizes, in offset order.
type Objects = Vec<(ObjectKey, u64)>;

/// What the listing and the manifests show.
#[derive(Default)]
struct Survey {
    losses: BTreeSet<String>,
    /// The objects that only a comparison with the log can clear.
    unlisted: BTreeMap<PartitionId, Objects>,
    is_superseded: bool,
}

/// How far a partition's log is known to share its history with the objects.
#[derive(Default)]
struct History {
    /// One equal batch shows that all earlier offsets had equal records too.
    shared_end: u64,
    /// The end of the offsets that the log has trimmed or compacted, and that may have had other records there.
    deleted_end: u64,
}

/// Object ids are random, so their sum identifies a set.
fn digest<'a>(objects: impl Iterator<Item = &'a (ObjectKey, u64)>) -> u64 {
    objects.fold(0, |sum, (key, _)| sum.wrapping_add(key.id))
}

fn lists(state: &MetaState, key: ObjectKey) -> bool {
    let object = (state.tier(key.partition)).and_then(|tier| tier.from(key.base).first());
    object.is_some_and(|object| object.id == key.id)
}

/// Whether another copy of the cluster wrote a manifest. An interrupted take-over has already passed its number.
fn is_another_copys(manifest: &MetaState, own: &MetaState) -> bool {
    let (theirs, ours) = (manifest.claims().current, own.claims().current);
    manifest.backups().manifest > own.backups().manifest
        || theirs.generation >= ours.generation && theirs != ours
}

/// The settings that decide when a topic's records expire.
fn retention(state: &MetaState, id: TopicId) -> Vec<(&String, &String)> {
    let own = state.topic(id).into_iter().flat_map(|topic| &topic.configs);
    let own =
        own.filter(|(key, _)| key.starts_with("retention.") || key.ends_with("cleanup.policy"));
    let inherited = (state.overrides().settings().values().flatten()).chain(state.defaults());
    own.chain(inherited.filter(|(key, _)| RETENTION_KEYS.contains(&key.as_str())))
        .collect()
}

/// Whether two batches stem from one append. Compaction may have removed records from either.
fn is_same(a: &StoredBatch, b: &StoredBatch) -> bool {
    let place = |batch: &StoredBatch| (batch.base_offset, batch.end_offset, batch.append_time_ms);
    let is_thinned = |batch: &StoredBatch| {
        batch
            .header()
            .is_some_and(|h| h.record_count <= h.last_offset_delta)
    };
    place(a) == place(b) && (a.to_bytes() == b.to_bytes() || is_thinned(a) || is_thinned(b))
}

impl Tiering {
    /// Step 1, which changes nothing.
    pub(crate) async fn check_take_over(&self) -> Result<TakeOverCheck> {
        let Survey {
            mut losses,
            unlisted,
            is_superseded,
        } = self.survey_objects().await?;
        let mut compared = Objects::new();
        for (id, objects) in unlisted {
            let led = self
                .partition_of(id)?
                .and_then(|p| Some((p.try_stored().ok()?, p)));
            let Some((reader, partition)) = led else {
                continue;
            };
            match Box::pin(self.find_loss(&reader, &objects, is_superseded)).await? {
                Some(loss) => drop(losses.insert(format!("{}: {loss}", partition.id()))),
                None => compared.extend(objects),
            }
        }
        Ok(TakeOverCheck {
            compared: digest(compared.iter()),
            losses,
        })
    }

    /// Step 3. Makes this the cluster's bucket, and numbers a manifest that follows all of those there.
    pub(super) async fn take_over(&self, grounds: TakeOver) -> Result<()> {
        if let TakeOver::Compared(compared) = grounds {
            let Survey {
                losses, unlisted, ..
            } = self.survey_objects().await?;
            TakeOverCheck { compared, losses }.require_no_loss()?;
            ensure!(
                unlisted.is_empty() || digest(unlisted.values().flatten()) == compared,
                "the bucket has objects that no leader has compared with its records; stop any other copy of the cluster, \
                 make sure that every partition has a leader and that the brokers and this command are upgraded, and try \
                 again. Otherwise use `sq restore`, or give those objects up with --accept-data-loss"
            );
        } else {
            self.meta.settle().await?;
            tracing::warn!("taking over the bucket with --accept-data-loss");
        }
        // Another copy of the cluster may have listed garbage, by manifests of its own.
        self.remote.void_garbage_lists().await?;
        self.number_manifest(&self.remote.manifests().await?)
            .await?;
        self.take_bucket().await
    }

    fn partition_of(&self, id: PartitionId) -> Result<Option<Partition>> {
        let (topics, index) = (self.topics()?.current(), id.partition.cast_signed());
        Ok(topics
            .stored(id.topic)
            .and_then(|topic| topic.partition(index).cloned()))
    }

    async fn survey_objects(&self) -> Result<Survey> {
        let (remote, mut survey) = (&self.remote, Survey::default());
        let mut manifests = remote.manifests().await?;
        self.meta.settle().await?;
        let (standing, own) = (
            self.standing(Duration::ZERO).await?,
            self.meta.applied().keep(),
        );
        let stored = remote.list(&remote.keys.data(), Box::new(|_| true)).await?;
        self.find_missing(&own, &stored, &mut survey).await?;
        if standing.may_write() && manifests.last() <= Some(&own.backups().manifest) {
            return Ok(survey);
        }
        survey.is_superseded = standing != Standing::Foreign;
        let newest = self.pop_intact(&mut manifests).await?;
        let theirs = newest
            .as_deref()
            .filter(|state| is_another_copys(state, &own));
        let mut strays = Vec::new();
        for (key, bytes) in &stored {
            let Some(key) = remote
                .keys
                .parse_object(key)
                .filter(|key| !lists(&own, *key))
            else {
                continue;
            };
            let id = key.partition;
            let Some(topic) = own.topic(id.topic).or_else(|| theirs?.topic(id.topic)) else {
                strays.push(key);
                continue;
            };
            // The other copy has deleted a topic that it only holds.
            if topic.configs.contains_key(INTERNAL_KEY)
                || topic.name.is_held() && own.topic(id.topic).is_none()
            {
                continue;
            }
            let keeper = theirs.filter(|theirs| lists(theirs, key));
            let start = |state: &MetaState| state.tier(id).map_or(0, |tier| tier.start);
            let keeps_longer = |theirs: &MetaState| {
                start(theirs) < start(&own)
                    && retention(theirs, id.topic) != retention(&own, id.topic)
            };
            let mut lose = |what: &str| {
                survey
                    .losses
                    .insert(format!("{}/{}: {what}", topic.name, id.partition))
            };
            if own.partition(id).is_none() {
                lose("only the bucket has this partition");
            } else if keeper.is_some_and(keeps_longer) {
                lose("the backup has another retention, and records that the brokers have deleted");
            } else if keeper.is_some() || !key.is_garbage(&own) {
                survey.unlisted.entry(id).or_default().push((key, *bytes));
            }
        }
        for key in self.without_deleted(strays, newest, manifests).await? {
            let folder = remote.keys.partition(key.partition);
            survey.losses.insert(format!(
                "{folder}: no intact manifest has this topic, so a restore cannot read it either"
            ));
        }
        Ok(survey)
    }

    /// Notes the missing objects whose records the brokers have deleted. Those may be in another bucket, or in the objects that
    /// another copy of the cluster has merged them into. The leaders upload the other missing objects again.
    async fn find_missing(
        &self,
        state: &MetaState,
        stored: &Listing,
        survey: &mut Survey,
    ) -> Result<()> {
        let (keys, topics) = (&self.remote.keys, self.topics()?.current());
        // Deleting records or their topic is how an operator gives them up, so what is only held does not count.
        let in_use = topics.all().filter(|topic| !topic.is_held());
        for partition in in_use.flat_map(|topic| topic.partitions()) {
            let id = partition.archive().map(|archive| archive.view.id);
            let Some((id, tier, chain)) =
                id.and_then(|id| Some((id, state.tier(id)?, state.partition(id)?)))
            else {
                continue;
            };
            let hidden_end = state.hidden_end(id);
            let mut objects = tier.objects.iter().filter(|o| o.end > hidden_end);
            let Some(missing) =
                objects.find(|o| !stored.contains_key(&keys.object(ObjectKey::of(id, o))))
            else {
                continue;
            };
            let live_start = if partition.is_replicated() {
                chain.log_start
            } else {
                partition.readable().await?.live_start_offset()
            };
            let (start, local_start) = state.start_offsets(id, live_start);
            if missing.base.max(start).max(hidden_end) < local_start {
                survey.losses.insert(format!(
                    "the bucket lacks objects of {}, whose offsets below {local_start} are not on the brokers; if another \
                     bucket has them, copy them here",
                    partition.id()
                ));
            }
        }
        Ok(())
    }

    /// Takes manifests from the end of `numbers` until one is intact.
    async fn pop_intact(&self, numbers: &mut Vec<u64>) -> Result<Option<Arc<MetaState>>> {
        while let Some(number) = numbers.pop() {
            match self.points().read(number).await {
                Err(Error::Damaged { .. } | Error::Missing(_)) => {}
                read => return Ok(Some(read?.state)),
            }
        }
        Ok(None)
    }

    /// Of the objects of topics that neither copy of the cluster has, removes those that a garbage list or an earlier manifest
    /// shows as deleted. The others may be newer than the last intact manifest.
    async fn without_deleted(
        &self,
        mut objects: Vec<ObjectKey>,
        mut manifest: Option<Arc<MetaState>>,
        mut older: Vec<u64>,
    ) -> Result<Vec<ObjectKey>> {
        for number in self.remote.garbage_lists().await?.valid {
            let list = self.remote.garbage_list(number).await?;
            objects.retain(|key| !list.contains(*key));
        }
        while let Some(state) = manifest.take() {
            objects.retain(|key| state.topic(key.partition.topic).is_none());
            if !objects.is_empty() {
                manifest = self.pop_intact(&mut older).await?;
            }
        }
        Ok(objects)
    }

    /// What a partition would lose with its unlisted `objects`.
    async fn find_loss(
        &self,
        reader: &StoredReader,
        objects: &Objects,
        is_superseded: bool,
    ) -> Result<Option<String>> {
        // A copy of the cluster uploads nothing once another has claimed the bucket.
        let (mut shared_end, mut deleted_end) = (reader.tiered_end().unwrap_or(0), 0);
        for &(key, bytes) in objects {
            let mut history = History::default();
            match self
                .first_difference(reader, key, bytes, &mut history)
                .await
            {
                Ok(None) => {}
                Ok(Some(offset)) => {
                    return Ok(Some(format!(
                        "the bucket has records from offset {offset} that the brokers lack"
                    )));
                }
                Err(error) if matches!(error.downcast_ref(), Some(Error::Damaged { .. })) => {
                    return Ok(Some(format!("an object cannot be compared: {error}")));
                }
                Err(error) => return Err(error),
            }
            shared_end = shared_end.max(history.shared_end);
            if is_superseded && !key.is_garbage(&self.meta.applied()) {
                deleted_end = deleted_end.max(history.deleted_end);
            }
        }
        Ok((deleted_end > shared_end).then(|| {
            format!("the bucket's records below offset {deleted_end} may not be those that the brokers have deleted")
        }))
    }

    /// The first offset at which an object has records that the log lacks and has not deleted. The end offsets alone prove
    /// nothing, since an old copy of the cluster assigns offsets again.
    async fn first_difference(
        &self,
        reader: &StoredReader,
        key: ObjectKey,
        bytes: u64,
        history: &mut History,
    ) -> Result<Option<u64>> {
        let (id, object) = (key.partition, self.remote.describe(key, bytes).await?);
        let (mut next, mut own) = (object.base.max(reader.start_offset()), VecDeque::new());
        if next > object.base {
            history.deleted_end = next.min(object.end);
        }
        while next < object.end {
            let objects = std::slice::from_ref(&object);
            let entries = self.remote.read(id, objects, next, READ_BYTES).await?;
            for theirs in entries
                .iter()
                .filter_map(entry::decode)
                .filter(|b| !b.is_empty())
            {
                let offset = theirs.base_offset.max(next);
                let is_passed = |batch: &mut StoredBatch| batch.end_offset <= offset;
                while own.pop_front_if(is_passed).is_some() {}
                if own.is_empty() && offset < reader.high_watermark() {
                    match Box::pin(reader.read_segment(offset, READ_BYTES)).await {
                        Err(ReadError::Damaged(_)) => return Ok(Some(offset)),
                        read => own.extend(read?),
                    }
                }
                match own
                    .front()
                    .filter(|b| !b.is_empty() && b.base_offset < theirs.end_offset)
                {
                    Some(ours) if is_same(ours, &theirs) => history.shared_end = theirs.end_offset,
                    None if theirs.end_offset <= reader.view().archive().cleaned => {
                        history.deleted_end = theirs.end_offset;
                    }
                    _ => return Ok(Some(offset)),
                }
            }
            next = entries
                .last()
                .map_or(object.end, sq_replication::Entry::end);
        }
        Ok(None)
    }
}
