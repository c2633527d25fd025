//! Writes one object of a partition. Its **leader**:
//!
//! 1. creates the tier, so that every later deletion trims it;
//! 2. reads synced, stable batches as a consumer would, and uploads them under a new id;
//! 3. commits the object to the **metadata**.
//!
//! After a failure, a crash or a change of leader, the object is either listed or an orphan.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, Result};
use bytes::Bytes;
use sq_meta::{ProposeError, Rejection, TierChange, TierObject};
use sq_partition::archive::output::Output;
use sq_partition::archive::{PartitionArchive, entry};
use sq_partition::outdated::{digest, stale};
use sq_partition::{Partition, ReadError, StoredBatch};
use sq_remote::ObjectUpload;
use sq_replication::Entry;
use sq_sim::Instant;

use super::Tiering;
use super::plan::{Done, Failure, Job, MAX_UPLOAD_TIME, merge_limit, object_bytes};
use crate::topics::Topic;

/// Small, because encoding it keeps a network thread from its clients.
const CHUNK_BYTES: usize = 256 << 10;
const LARGE_BYTES: u64 = 1 << 20;

/// Compaction changed the input of a rewrite.
#[derive(Debug, thiserror::Error)]
#[error("the archive has changed")]
pub(super) struct Outdated;

/// The leader's work on one partition.
pub(super) struct Upload<'a> {
    pub(super) tiering: &'a Tiering,
    pub(super) topic: &'a Topic,
    pub(super) partition: &'a Partition,
    pub(super) archive: &'a PartitionArchive,
    /// The metadata rejects the commit in any other epoch.
    epoch: u32,
}

/// What a copy does about records that no store can serve.
#[derive(Clone, Copy)]
enum OnDamage<'a> {
    Fail,
    /// Records them as lost, and ends the object there.
    RecordLoss,
    /// Leaves a gap for those within these offsets.
    GiveUp(&'a [Range<u64>]),
}

impl Tiering {
    /// Rewrites the objects that overlap `damaged`, with gaps for those offsets. Every offset in
    /// these ranges must read as damaged; damage elsewhere in the objects is an error.
    pub(crate) async fn give_up_damage(
        &self,
        topic: &Topic,
        partition: &Partition,
        damaged: &[Range<u64>],
    ) -> Result<()> {
        let Some(tier) = partition.archive().and_then(|archive| archive.view.tier()) else {
            return Ok(());
        };
        for object in &tier.objects {
            if damaged
                .iter()
                .any(|d| d.start < object.end && object.base < d.end)
            {
                let job = Job::GiveUp(object.base..object.end, damaged.to_vec());
                let outcome = self.run(topic, partition, &job).await;
                let outcome = outcome.context("the partition's objects changed; try again")?;
                outcome.map_err(|failure| anyhow::anyhow!(failure.reason))?;
            }
        }
        Ok(())
    }

    /// `None` if the job was overtaken by a deletion, compaction or another leader.
    pub(super) async fn run(
        &self,
        topic: &Topic,
        partition: &Partition,
        job: &Job,
    ) -> Option<Result<Done, Failure>> {
        let archive = partition.archive()?;
        let epoch = archive.view.epoch();
        let upload = Upload {
            tiering: self,
            topic,
            partition,
            archive,
            epoch,
        };
        let error = match sq_sim::task::isolate(upload.run(job)).await {
            Some(Ok(done)) => return Some(Ok(done)),
            Some(Err(error)) => error,
            None => anyhow::anyhow!("the job panicked"),
        };
        let is_overtaken = error.is::<Outdated>()
            || matches!(error.downcast_ref(), Some(ReadError::OutOfRange(_)))
            || matches!(
                error.downcast_ref(),
                Some(ProposeError::Rejected(Rejection::Conflict))
            )
            || partition.try_stored().is_err()
            || archive.view.epoch() != epoch;
        (!is_overtaken).then(|| {
            Err(Failure {
                is_damage: matches!(error.downcast_ref(), Some(ReadError::Damaged(_))),
                reason: format!("{error:#}"),
            })
        })
    }
}

impl<'a> Upload<'a> {
    async fn run(&self, job: &Job) -> Result<Done> {
        if let Job::Evict(retention) = job {
            return Box::pin(self.evict(*retention)).await;
        }
        self.tiering.check_writer().await?;
        match job {
            Job::List(_) => self.list_objects().await?,
            Job::Verify(_, object) => {
                self.verify(object).await?;
                self.tiering.verified_bytes.fetch_add(object.bytes, Relaxed);
            }
            Job::Repair(object, log_end) => Box::pin(self.repair(object, *log_end)).await?,
            _ => self.write_object(job).await?,
        }
        Ok(Done::Fully)
    }

    /// Runs one of the jobs that upload. The caller has checked the bucket.
    pub(super) async fn write_object(&self, job: &Job) -> Result<()> {
        let view = &self.archive.view;
        if view.tier().is_none() {
            self.archive
                .change_tier(self.epoch, TierChange::Trim(0))
                .await?;
        }
        // After a power loss the log must still hold what the bucket has.
        self.partition.sync().await?;
        let (before, tier) = (
            view.current().unwrap_or_default(),
            view.tier().unwrap_or_default(),
        );
        let (offsets, on_damage) = match job {
            Job::Offsets(end) => return self.upload_offsets(*end).await,
            Job::Append {
                offsets,
                skips_damage: true,
            } => (offsets, OnDamage::RecordLoss),
            Job::Append { offsets, .. } => (offsets, OnDamage::Fail),
            Job::Rewrite(offsets) => {
                let first_stale = stale(&tier, &before, 0).first();
                anyhow::ensure!(first_stale.is_none_or(|o| o.end > offsets.start), Outdated);
                (offsets, OnDamage::Fail)
            }
            Job::GiveUp(offsets, damaged) => (offsets, OnDamage::GiveUp(damaged)),
            _ => anyhow::bail!("{job:?} writes no object"),
        };
        let is_append = matches!(job, Job::Append { .. });
        let replaced = tier
            .from(offsets.start)
            .iter()
            .take_while(|o| o.base < offsets.end);
        let replaced_ms = replaced.map(|object| object.newest_ms).max();
        drop(tier);
        let mut object = Box::pin(self.copy(offsets, is_append, on_damage)).await?;
        object.source = digest(&before, object.base..object.end);
        if !is_append {
            // An earlier object may now hold a value whose tombstone this one lacks.
            let now = view.current().unwrap_or_default();
            anyhow::ensure!(
                digest(&before, 0..object.end) == digest(&now, 0..object.end),
                Outdated
            );
        }
        // The stored times may come from a clock that was behind.
        let corrected_ms = match replaced_ms {
            None => {
                self.partition
                    .newest_live_ms(object.end - 1, &*self.tiering.clock)
                    .await
            }
            replaced_ms => replaced_ms,
        };
        object.newest_ms = object.newest_ms.max(corrected_ms.unwrap_or(0));
        let key = (view.id, object.id);
        self.partition
            .commit_object(self.archive, self.epoch, object)
            .await?;
        if matches!(on_damage, OnDamage::RecordLoss) {
            let reason = format!(
                "records from offset {} were damaged during their upload",
                offsets.start
            );
            self.tiering.remote.suspects.lock().insert(key, reason);
        }
        Ok(())
    }

    fn begin(&self, base: u64) -> ObjectUpload<'a> {
        let sequence = self.archive.view.tier().map_or(0, |tier| tier.sequence);
        let object = TierObject::empty(self.tiering.meta.new_segment().id.0, sequence, base);
        self.tiering.remote.upload(self.archive.view.id, object)
    }

    /// Uploads `offsets`, or if it `may_stop` as much of them as suits one object.
    async fn copy(
        &self,
        offsets: &Range<u64>,
        may_stop: bool,
        on_damage: OnDamage<'_>,
    ) -> Result<TierObject> {
        let reader = self.partition.try_stored()?;
        let offsets = offsets.start.max(reader.start_offset())..offsets.end;
        anyhow::ensure!(!offsets.is_empty(), ReadError::OutOfRange(offsets.start));
        let (mut upload, mut output) = (self.begin(offsets.start), Output::new(offsets.start));
        let (mut next, mut oldest_ms, mut permit) = (offsets.start, None, None);
        let (clock, mut began) = (&self.tiering.clock, self.tiering.clock.now());
        output.last.1 = clock.wall_ms();
        let chunk_bytes = usize::try_from(object_bytes(&self.topic.config)).unwrap_or(usize::MAX);
        while next < offsets.end {
            let mut batches = match reader
                .read_annotated(next, offsets.end, chunk_bytes.min(CHUNK_BYTES))
                .await
            {
                Err(ReadError::Damaged(_)) if may_stop && next > offsets.start => break,
                Err(ReadError::Damaged(_))
                    if let OnDamage::GiveUp(damaged) = on_damage
                        && let Some(lost) = damaged.iter().find(|lost| lost.contains(&next)) =>
                {
                    next = lost.end.min(offsets.end);
                    continue;
                }
                Err(ReadError::Damaged(_)) if matches!(on_damage, OnDamage::RecordLoss) => {
                    next = self.skip_damage(next..offsets.end, &mut output).await?;
                    break;
                }
                read => read?,
            };
            self.partition
                .correct_times(&mut batches, self.topic.config.segment_ms, &**clock)
                .await;
            next = batches
                .last()
                .map_or(u64::MAX, |last| last.end_offset)
                .min(offsets.end);
            self.remove_deleted(&mut batches, offsets.start);
            for batch in batches.iter().filter(|batch| !batch.is_empty()) {
                output.last = Output::stamp_of(batch);
                output.push(batch);
                oldest_ms.get_or_insert(batch.append_time_ms);
            }
            if permit.is_none() && output.bytes > LARGE_BYTES {
                permit = Some(self.tiering.large_uploads.acquire().await?);
                began = clock.now();
            }
            self.write(&mut upload, &std::mem::take(&mut output.unwritten))
                .await?;
            let newest_ms = batches.last().map_or(0, |last| last.append_time_ms);
            let span_ms = newest_ms.saturating_sub(oldest_ms.unwrap_or(newest_ms));
            let progress = (next - offsets.start, offsets.end - next);
            let is_late = clock.now() >= began + MAX_UPLOAD_TIME;
            if may_stop && (is_late || self.is_complete(output.bytes, span_ms, progress)) {
                break;
            }
        }
        output.skip_to(next);
        self.write(&mut upload, &output.unwritten).await?;
        Ok(TierObject {
            oldest_ms: oldest_ms.unwrap_or(output.newest_ms),
            newest_ms: output.newest_ms,
            ..self.finish(upload, began).await?
        })
    }

    /// A trim may have cut the first batch. One whose records cannot be decoded stays, so that uploads go on.
    fn remove_deleted(&self, batches: &mut Vec<StoredBatch>, start: u64) {
        let limit = self.tiering.dynamic.started().limits.max_decompressed_bytes;
        let cut = batches
            .first()
            .filter(|first| first.base_offset < start && !first.is_empty());
        if let Some(Ok(thinned)) = cut.map(|cut| entry::without_deleted(cut.clone(), start, limit))
        {
            batches.splice(..1, thinned);
        }
    }

    /// Completes an object, and notes how fast the link was.
    async fn finish(&self, upload: ObjectUpload<'_>, began: Instant) -> Result<TierObject> {
        let object = upload.finish().await?;
        let (limit, elapsed) = (
            &self.tiering.merge_limit_bytes,
            self.tiering.clock.now() - began,
        );
        limit.store(
            merge_limit(limit.load(Relaxed), object.bytes, elapsed),
            Relaxed,
        );
        Ok(object)
    }

    /// An object grows past its size, to at most twice that, rather than leave a small remainder.
    fn is_complete(&self, bytes: u64, span_ms: u64, (done, left): (u64, u64)) -> bool {
        let target = object_bytes(&self.topic.config);
        bytes >= 2 * target
            || bytes >= target && left >= done / 2
            || span_ms > self.topic.config.segment_ms
    }

    /// Records the unreadable start of `offsets` as lost, and returns its end.
    async fn skip_damage(&self, offsets: Range<u64>, output: &mut Output) -> Result<u64> {
        let (reader, mut next) = (self.partition.try_stored()?, offsets.start);
        let end = offsets.end.min(offsets.start + entry::MAX_GAP);
        loop {
            tokio::task::consume_budget().await;
            next = reader
                .skip_damage(next)
                .await
                .unwrap_or(0)
                .clamp(next + 1, end);
            if next == end
                || !matches!(
                    reader.read_annotated(next, end, 1).await,
                    Err(ReadError::Damaged(_))
                )
            {
                break;
            }
        }
        tracing::error!(id = %self.partition.id(), start = offsets.start, end = next,
            "uploads continue past damaged records; the brokers keep their segment until they are repaired or given up with `sq topic skip-damage`");
        output.unwritten.push(Entry::new(
            Bytes::new(),
            u32::try_from(next - offsets.start)?,
            -1,
        ));
        (output.end, output.newest_ms) = (next, output.last.1);
        Ok(next)
    }

    async fn write(&self, upload: &mut ObjectUpload<'_>, entries: &[Entry]) -> Result<()> {
        upload.write(entries).await?;
        let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
        self.tiering.throttle.pass(bytes).await;
        // A read from the tail cache never waits.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Each entry is a record value of the state log. The first is empty, so that there is one.
    async fn upload_offsets(&self, log_end: u64) -> Result<()> {
        let (mut upload, index) = (self.begin(0), self.archive.view.id.partition);
        let mut page = Some((None, vec![Vec::new()]));
        while let Some((after, values)) = page {
            let entries = values
                .into_iter()
                .map(|value| Entry::new(value.into(), 1, -1));
            self.write(&mut upload, &entries.collect::<Vec<_>>())
                .await?;
            let groups = self
                .tiering
                .groups
                .upgrade()
                .context("the broker is stopping")?;
            let next = groups
                .offsets_page(index, after)
                .await
                .context("cannot read the group offsets")?;
            page = next.map(|(last, values)| (Some(last), values));
        }
        let object = TierObject {
            source: log_end,
            ..upload.finish().await?
        };
        Ok(self
            .archive
            .change_tier(self.epoch, TierChange::CommitState(object))
            .await?)
    }
}
