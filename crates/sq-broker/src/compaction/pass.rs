//! Carries out the work on one partition. Its **leader** runs a pass:
//!
//! 1. Map each dirty key to its latest offset, until the range ends or the map is full.
//! 2. For each output, oldest first: name the pending segment, write the filtered inputs to its
//!    **replicas**, and commit it to the **metadata** in place of the inputs.
//! 3. After each commit, delete the archived prefix of the live log.
//!
//! After a crash or a change of leader, either the inputs or the output are listed, and the pass
//! repeats from the cleaned offset.
//!
//! Invariant: a tombstone gets its deadline only after every older value of its key is gone.
//!
//! Rules:
//! - Commit archive segments in offset order, so that no tombstone expires before an older value of its key.
//!   Checked by `a_crash_at_any_step_loses_no_last_value_and_revives_no_deleted_key` and
//!   the planted bug `EarlyTombstoneDrop`.
//! - Delete from the live log only what the archive has committed. Until then it has the only copy.
//!   Checked by `a_crash_at_any_step_loses_no_last_value_and_revives_no_deleted_key`.
//! - Never skip unreadable input. A restored value would outlive its tombstone.
//!   Checked by `a_failed_or_unreadable_archive_stops_the_pass_and_is_reported`.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, Result};
use rand::RngExt;
use sq_config::CompactionPolicy;
use sq_meta::{ArchiveChange, Archived, NewSegment, SealedSegment, Segment};
use sq_partition::archive::PartitionArchive;
use sq_partition::archive::output::Output;
use sq_partition::{DeleteTo, Partition, ReadError, StoredBatch};
use sq_replication::Entry;

use super::Env;
use super::filter::Filter;
use super::key_map::KeyMap;
use super::plan::{Input, Layout, MAX_JOB_BYTES, Work, is_complete};
use super::repair::Repair;
use crate::topics::Topic;

pub(super) const CHUNK_BYTES: usize = 1 << 20;

/// The passes take turns at the rate limit this often, however large their chunks are.
const SLICES_PER_SECOND: u64 = 20;

pub(super) struct Pass<'a> {
    pub(super) env: &'a Env,
    pub(super) topic: &'a Topic,
    pub(super) partition: &'a Partition,
    pub(super) archive: &'a PartitionArchive,
    /// The metadata rejects this pass's changes in any other epoch.
    pub(super) epoch: u32,
    /// Set if the input may be damaged.
    pub(super) repair: Option<&'a Repair>,
    /// The limit on the key map.
    pub(super) memory_bytes: usize,
}

impl Pass<'_> {
    pub(super) async fn run(&self, layout: &Layout, work: &Work) -> Result<()> {
        self.check_replicas().await?;
        // After a power loss the log must still hold the values that replace those which this pass removes.
        self.partition.sync().await?;
        self.archive.remember_version();
        let unchanged = || Filter {
            limit: 0,
            ..self.filter(layout, layout.cleaned, None)
        };
        let (policy, start) = (self.topic.compaction.as_ref(), layout.start);
        let (filter, offsets) = match work {
            Work::Clean { end } => {
                let (filter, end) = self
                    .map_keys(self.filter(layout, *end, policy), *end)
                    .await?;
                #[cfg(feature = "mutants")]
                let start = if sq_replication::mutants::Mutant::EarlyTombstoneDrop.is_planted() {
                    layout.cleaned
                } else {
                    start
                };
                (filter, start..end)
            }
            Work::Expire(offsets) => (self.filter(layout, layout.cleaned, policy), offsets.clone()),
            Work::Download(offsets) => return self.download(layout, offsets).await,
            Work::Repair(offsets) | Work::Erase(offsets) => (unchanged(), offsets.clone()),
            Work::Offload { end } => {
                let archived = self
                    .archive
                    .view
                    .current()
                    .map_or(0, |archive| archive.end());
                (unchanged(), archived.max(start)..*end)
            }
        };
        let (filter, inputs) = (Arc::new(filter), layout.inputs_in(&offsets));
        let mut rest = inputs.as_slice();
        while !rest.is_empty() {
            let segment = self.write_output(&filter, &mut rest).await?;
            self.env.check_unchanged(self.topic)?;
            // The older outputs are committed, so everything up to this one's end is clean.
            let cleaned = filter.limit.min(segment.sealed.end);
            let commit = ArchiveChange::Commit { segment, cleaned };
            self.archive.change(self.epoch, commit).await?;
            self.delete_archived().await?;
        }
        let count = u64::from(self.repair.is_none());
        self.env.status.passes.fetch_add(count, Relaxed);
        Ok(())
    }

    /// Copies records that only the bucket has to the front of the archive.
    async fn download(&self, layout: &Layout, offsets: &Range<u64>) -> Result<()> {
        let filter = Filter {
            start: offsets.start,
            limit: 0,
            keeps_deadlines: false,
            ..self.filter(layout, layout.cleaned, None)
        };
        let input = Input {
            offsets: offsets.clone(),
            bytes: 0,
            deadline_ms: None,
            is_archived: false,
            is_sealed: true,
        };
        let segment = self
            .write_output(&Arc::new(filter), &mut [input].as_slice())
            .await?;
        self.env.check_unchanged(self.topic)?;
        Ok(self
            .archive
            .change(self.epoch, ArchiveChange::Prepend(segment))
            .await?)
    }

    /// Deletes from the live log what the archive holds or has trimmed.
    pub(super) async fn delete_archived(&self) -> Result<()> {
        let end = self
            .archive
            .view
            .current()
            .map_or(0, |archive| archive.end());
        if self.partition.try_stored()?.live_start_offset() < end {
            self.partition
                .delete_live(DeleteTo::Offset(end), "archive")
                .await?;
        }
        self.partition
            .with_state(|state, live_start| state.transactions.prune_below(live_start));
        Ok(())
    }

    /// A filter with room for the keys up to `end`, and none mapped yet.
    pub(super) fn filter(
        &self,
        layout: &Layout,
        end: u64,
        policy: Option<&CompactionPolicy>,
    ) -> Filter {
        let (env, keys) = (self.env, end - layout.cleaned);
        let retention_ms = policy.map_or(0, |policy| policy.delete_retention_ms);
        let deadline_ms = env.expiry_clock.latest_ms().saturating_add(retention_ms);
        Filter {
            map: KeyMap::new(
                layout.cleaned,
                keys,
                self.memory_bytes,
                env.rng.lock().random(),
            ),
            start: layout.start,
            limit: layout.cleaned,
            now_ms: env.tombstone_time_ms(self.archive.view.tier().as_deref(), layout.cleaned),
            deadline_ms: deadline_ms.min(i64::MAX.unsigned_abs()),
            // A maximum lag asks for deletion in bounded time.
            log_end: policy
                .is_some_and(|p| p.max_lag_ms.is_none())
                .then_some(layout.stable_offset),
            keeps_deadlines: true,
            max_decompressed_bytes: env.max_decompressed_bytes,
        }
    }

    /// Maps the keys below `end` that fit. Also returns the end of the last batch that it covers.
    async fn map_keys(&self, mut filter: Filter, end: u64) -> Result<(Filter, u64)> {
        let (mut batches, mut covered) = (self.read(filter.limit..end).await?, filter.limit);
        while let Some(next) = batches.last().map(|last| last.end_offset) {
            let mapping = self.env.compute(move |go_on| {
                for batch in &batches {
                    go_on()?;
                    if !filter.map(batch)? {
                        return Ok((filter, batch.end_offset, false));
                    }
                }
                Ok((filter, next, true))
            });
            let has_room;
            ((filter, covered, has_room), batches) =
                tokio::try_join!(biased; mapping, self.read(next..end))?;
            if !has_room {
                break;
            }
        }
        Ok((filter, covered))
    }

    /// Writes a pending segment from the first of `inputs`, and removes those from the list.
    async fn write_output(&self, filter: &Arc<Filter>, inputs: &mut &[Input]) -> Result<Archived> {
        let base = inputs.first().map_or(0, |first| first.offsets.start);
        let (segment, mut output) = (self.begin().await?, Output::new(base));
        let (target, mut read_bytes) = (self.topic.config.segment_bytes.min(MAX_JOB_BYTES), 0);
        while let Some(input) = inputs.split_off_first() {
            let mut next = input.offsets.start.max(filter.start);
            while next < input.offsets.end {
                let entries = std::mem::take(&mut output.unwritten);
                let filtering = async {
                    let mut batches = self.read_input(next..input.offsets.end).await?;
                    let (segment_ms, clock) = (self.topic.config.segment_ms, &*self.env.clock);
                    self.partition
                        .correct_times(&mut batches, segment_ms, clock)
                        .await;
                    let last = batches
                        .last()
                        .map(|last| (last.end_offset, Output::stamp_of(last)));
                    let (end, last) = last.unwrap_or((input.offsets.end, output.last));
                    let end = end.min(input.offsets.end);
                    Ok((
                        self.env.apply(Arc::clone(filter), batches).await?,
                        end,
                        last,
                    ))
                };
                let kept;
                ((), (kept, next, output.last)) =
                    tokio::try_join!(biased; self.write(&segment, base, entries), filtering)?;
                kept.iter().flatten().for_each(|batch| output.push(batch));
            }
            read_bytes += input.bytes;
            let is_last =
                |next| read_bytes >= MAX_JOB_BYTES || is_complete(output.bytes, next, target);
            if inputs.first().is_none_or(is_last) {
                output.skip_to(input.offsets.end);
                break;
            }
        }
        self.write(&segment, base, output.unwritten).await?;
        Ok(Archived {
            sealed: SealedSegment {
                segment,
                base,
                end: output.end,
            },
            bytes: output.bytes,
            max_timestamp_ms: output.max_timestamp_ms,
            newest_ms: output.newest_ms,
            deadline_ms: output.deadline_ms,
        })
    }

    async fn check_replicas(&self) -> Result<()> {
        let store = self.archive.metadata.archive_store().await?;
        anyhow::ensure!(!store.is_degraded(self.topic.replicas), super::Postponed);
        Ok(())
    }

    async fn begin(&self) -> Result<Segment> {
        self.check_replicas().await?;
        let (metadata, view) = (&self.archive.metadata, &self.archive.view);
        let id = metadata.new_segment().id;
        let replicas = metadata
            .archive_store()
            .await?
            .place(view.id, id, self.topic.replicas);
        let replicas = replicas.context("too few brokers are healthy for min.insync.replicas")?;
        let new = Some(NewSegment { id, replicas });
        self.partition
            .begin_archive(self.archive, self.epoch, new)
            .await?;
        let segment = view.current().and_then(|archive| archive.pending.clone());
        Ok(segment
            .filter(|pending| pending.id == id)
            .ok_or(ReadError::NotLeader)?)
    }

    pub(super) async fn read(&self, offsets: Range<u64>) -> Result<Vec<StoredBatch>> {
        if offsets.is_empty() {
            return Ok(Vec::new());
        }
        let reader = self.partition.try_stored()?;
        let batches = reader
            .read_annotated(offsets.start, offsets.end, CHUNK_BYTES)
            .await?;
        Ok(self.pace(batches).await)
    }

    /// Counts batches that were read, and keeps to the rate.
    pub(super) async fn pace(&self, batches: Vec<StoredBatch>) -> Vec<StoredBatch> {
        let bytes: usize = batches.iter().map(StoredBatch::size_bytes).sum();
        self.env.status.read_bytes.fetch_add(bytes as u64, Relaxed);
        self.env.keep_to_rate(bytes).await;
        batches
    }

    async fn write(&self, segment: &Segment, base: u64, entries: Vec<Entry>) -> Result<()> {
        let bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        if bytes > 0 {
            let store = self.archive.metadata.archive_store().await?;
            store
                .append(self.archive.view.id, segment, base, entries)
                .await?;
            self.env
                .status
                .written_bytes
                .fetch_add(bytes as u64, Relaxed);
            self.env.keep_to_rate(bytes).await;
        }
        Ok(())
    }
}

impl Env {
    async fn keep_to_rate(&self, mut bytes: usize) {
        while bytes > 0 {
            let rate = self.dynamic.get(|s| s.compaction.bytes_per_second);
            let slice = match rate.div_ceil(SLICES_PER_SECOND) {
                0 => return,
                slice => usize::try_from(slice).unwrap_or(usize::MAX),
            };
            self.throttle.set_rate(rate);
            self.throttle.pass(bytes.min(slice)).await;
            bytes = bytes.saturating_sub(slice);
        }
    }

    /// Runs CPU-heavy work off the network threads.
    ///
    /// `work` calls its argument between batches, which fails once nobody waits for the result.
    pub(super) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Fn() -> Result<()>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let go_on = move || {
            waiting
                .upgrade()
                .map(drop)
                .context("the pass was cancelled")
        };
        let job = self.decoding.run(move || work(&go_on));
        job.await.context("the job panicked")?
    }

    /// Applies `filter` to each batch, off the network threads.
    pub(super) async fn apply(
        &self,
        filter: Arc<Filter>,
        batches: Vec<StoredBatch>,
    ) -> Result<Vec<Option<StoredBatch>>> {
        self.compute(move |go_on| {
            let kept = batches
                .into_iter()
                .map(|batch| go_on().and_then(|()| filter.apply(batch)));
            kept.collect()
        })
        .await
    }
}
