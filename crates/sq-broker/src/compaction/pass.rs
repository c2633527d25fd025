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

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, Result};
use rand::RngExt;
use sq_config::CompactionPolicy;
use sq_meta::internal::{ArchiveChange, Archived};
use sq_meta::{NewSegment, SealedSegment};
use sq_replication::Entry;
use sq_sim::{FileSystem, Instant};

use super::Env;
use super::filter::Filter;
use super::key_map::KeyMap;
use super::plan::{Input, Layout, MAX_JOB_BYTES, Work, is_complete};
use crate::partition::archive::{PartitionArchive, entry};
use crate::partition::{DeleteTo, Partition, ReadError, StoredBatch};
use crate::topics::Topic;

const CHUNK_BYTES: usize = 1 << 20;

pub(super) struct Pass<'a, F: FileSystem> {
    pub(super) env: &'a Env<F>,
    pub(super) topic: &'a Topic<F>,
    pub(super) partition: &'a Partition<F>,
    pub(super) archive: &'a PartitionArchive<F>,
    /// The metadata rejects this pass's changes in any other epoch.
    pub(super) epoch: u32,
}

/// The segment being written.
struct Output {
    summary: Archived,
    unwritten: Vec<Entry>,
    /// The leader epoch and latest time of the last input batch, for a trailing gap.
    last: (i32, u64),
}

impl Output {
    fn push(&mut self, batch: &StoredBatch) {
        while batch.base_offset.saturating_sub(self.summary.sealed.end) > entry::MAX_GAP {
            self.push_gap(batch.base_offset);
        }
        let (summary, known) = (&mut self.summary, batch.archived.unwrap_or_default());
        let encoded = entry::encode(summary.sealed.end, batch);
        summary.sealed.end = batch.end_offset;
        summary.bytes += (encoded.payload.len() + ENTRY_OVERHEAD_BYTES) as u64;
        summary.max_timestamp_ms = summary.max_timestamp_ms.max(batch.max_timestamp_ms);
        summary.newest_ms = summary.newest_ms.max(batch.retention_time_ms());
        summary.deadline_ms = summary
            .deadline_ms
            .into_iter()
            .chain(known.deadline_ms)
            .min();
        self.unwritten.push(encoded);
    }

    fn push_gap(&mut self, end: u64) {
        let newest_ms = self.summary.newest_ms;
        self.push(&entry::gap(
            self.summary.sealed.end..end,
            self.last.0,
            self.last.1,
        ));
        // Retention goes by the surviving records, if there are any.
        if newest_ms > 0 {
            self.summary.newest_ms = newest_ms;
        }
    }
}

const ENTRY_OVERHEAD_BYTES: usize =
    sq_storage::frame::FRAME_HEADER_LEN + sq_replication::ENVELOPE_LEN;

impl<F: FileSystem> Pass<'_, F> {
    pub(super) async fn run(&self, layout: &Layout, work: &Work) -> Result<()> {
        self.check_replicas().await?;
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
            Work::Offload { end } => {
                let archived = self
                    .archive
                    .view
                    .current()
                    .map_or(0, |archive| archive.end());
                let filter = Filter {
                    limit: 0,
                    ..self.filter(layout, layout.cleaned, None)
                };
                (filter, archived.max(start)..*end)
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
        self.env.status.passes.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Deletes from the live log what the archive holds or has trimmed.
    pub(super) async fn delete_archived(&self) -> Result<()> {
        let end = self
            .archive
            .view
            .current()
            .map_or(0, |archive| archive.end());
        if self.partition.try_readable()?.live_start_offset() < end {
            self.partition
                .delete_live(DeleteTo::Offset(end), "archive")
                .await?;
        }
        self.partition
            .with_state(|state, live_start| state.transactions.prune_below(live_start));
        Ok(())
    }

    /// A filter with room for the keys up to `end`, and none mapped yet.
    fn filter(&self, layout: &Layout, end: u64, policy: Option<&CompactionPolicy>) -> Filter {
        let (env, keys) = (self.env, end - layout.cleaned);
        let retention_ms = policy.map_or(0, |policy| policy.delete_retention_ms);
        let deadline_ms = env.expiry_clock.latest_ms().saturating_add(retention_ms);
        Filter {
            map: KeyMap::new(
                layout.cleaned,
                keys,
                env.settings.memory_bytes,
                env.rng.lock().random(),
            ),
            start: layout.start,
            limit: layout.cleaned,
            now_ms: env.expiry_clock.earliest_ms(),
            deadline_ms: deadline_ms.min(i64::MAX.unsigned_abs()),
            // A maximum lag asks for deletion in bounded time.
            log_end: policy
                .is_some_and(|p| p.max_lag_ms.is_none())
                .then_some(layout.stable_offset),
            max_decompressed_bytes: env.max_decompressed_bytes,
        }
    }

    /// Maps the keys below `end` that fit. Also returns the end of the last batch that it covers.
    async fn map_keys(&self, mut filter: Filter, end: u64) -> Result<(Filter, u64)> {
        let (mut batches, mut covered) = (self.read(filter.limit..end).await?, filter.limit);
        while let Some(next) = batches.last().map(|last| last.end_offset) {
            let mapping = self.env.compute(move || {
                for batch in &batches {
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
        let mut output = self.begin(base).await?;
        let (target, mut read_bytes) = (self.topic.config.segment_bytes.min(MAX_JOB_BYTES), 0);
        while let Some(input) = inputs.split_off_first() {
            let mut next = input.offsets.start.max(filter.start);
            while next < input.offsets.end {
                let entries = std::mem::take(&mut output.unwritten);
                let filtering = async {
                    let batches = self.read(next..input.offsets.end).await?;
                    let last = batches.last().ok_or(ReadError::OutOfRange(next))?;
                    let epoch = last.header().map_or(-1, |header| header.leader_epoch);
                    let time_ms = last.append_time_ms.max(last.retention_time_ms());
                    let (end, last) = (last.end_offset, (epoch, time_ms));
                    let filter = Arc::clone(filter);
                    let kept = batches.into_iter().map(move |batch| filter.apply(batch));
                    Ok((
                        self.env
                            .compute(|| kept.collect::<Result<Vec<_>>>())
                            .await?,
                        end,
                        last,
                    ))
                };
                let kept;
                ((), (kept, next, output.last)) =
                    tokio::try_join!(biased; self.write(&output.summary, entries), filtering)?;
                kept.iter().flatten().for_each(|batch| output.push(batch));
            }
            read_bytes += input.bytes;
            let is_last = |next| {
                read_bytes >= MAX_JOB_BYTES || is_complete(output.summary.bytes, next, target)
            };
            if inputs.first().is_none_or(is_last) {
                while output.summary.sealed.end < input.offsets.end {
                    output.push_gap(input.offsets.end);
                }
                break;
            }
        }
        self.write(&output.summary, output.unwritten).await?;
        Ok(output.summary)
    }

    async fn check_replicas(&self) -> Result<()> {
        let store = self.archive.metadata.archive_store().await?;
        anyhow::ensure!(!store.is_degraded(self.topic.replicas), super::Postponed);
        Ok(())
    }

    async fn begin(&self, base: u64) -> Result<Output> {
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
        let segment = segment
            .filter(|pending| pending.id == id)
            .ok_or(ReadError::NotLeader)?;
        Ok(Output {
            summary: Archived {
                sealed: SealedSegment {
                    segment,
                    base,
                    end: base,
                },
                bytes: 0,
                max_timestamp_ms: -1,
                newest_ms: 0,
                deadline_ms: None,
            },
            unwritten: Vec::new(),
            last: (-1, 0),
        })
    }

    async fn read(&self, offsets: Range<u64>) -> Result<Vec<StoredBatch>> {
        if offsets.is_empty() {
            return Ok(Vec::new());
        }
        let reader = self.partition.try_readable()?;
        let batches = reader
            .read_annotated(offsets.start, offsets.end, CHUNK_BYTES)
            .await?;
        let bytes: usize = batches.iter().map(StoredBatch::size_bytes).sum();
        self.env.status.read_bytes.fetch_add(bytes as u64, Relaxed);
        self.env.throttle(bytes).await;
        Ok(batches)
    }

    async fn write(&self, output: &Archived, entries: Vec<Entry>) -> Result<()> {
        let bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        if bytes > 0 {
            let (store, sealed) = (self.archive.metadata.archive_store().await?, &output.sealed);
            store
                .append(self.archive.view.id, &sealed.segment, sealed.base, entries)
                .await?;
            self.env
                .status
                .written_bytes
                .fetch_add(bytes as u64, Relaxed);
            self.env.throttle(bytes).await;
        }
        Ok(())
    }
}

impl<F: FileSystem> Env<F> {
    /// Runs CPU-heavy work off the network threads.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.decoding.run(work).await.context("the job panicked")?
    }

    async fn throttle(&self, bytes: usize) {
        let Some(micros) = (bytes as u64 * 1_000_000).checked_div(self.settings.bytes_per_second)
        else {
            return;
        };
        let now = self.clock.now();
        let until: Instant = {
            let mut paid_until = self.paid_until.lock();
            *paid_until = (*paid_until).max(now) + Duration::from_micros(micros);
            *paid_until
        };
        self.clock.sleep(until - now).await;
    }
}
