//! Reads the input of a job that replaces damaged segments.
//!
//! An object that compaction has outdated may hold values whose tombstones the brokers have removed.
//! The bucket still has those tombstones, because objects are rewritten oldest first. So the **leader**:
//!
//! 1. maps the keys in the bucket, from the damage up to the cleaned offset;
//! 2. takes from the object only the records that nothing there supersedes.
//!
//! If the bucket is damaged in that range, the copy before that damage is of no use.

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use parking_lot::Mutex;
use sq_partition::archive::entry;
use sq_partition::{ReadError, StoredBatch};

use super::filter::Filter;
use super::key_map::KeyMap;
use super::pass::{CHUNK_BYTES, Pass};
use super::plan::Layout;

#[derive(Default)]
pub(super) struct Repair {
    /// The damaged offsets that an operator has given up.
    pub(super) given_up: Vec<Range<u64>>,
    /// The last filter for outdated objects, and the first offset that it covers.
    filter: Mutex<Option<(u64, Arc<Filter>)>>,
    /// The end of the last damage that a key map met, and what it was.
    obstacle: Mutex<Option<(u64, ReadError)>>,
}

pub(super) fn is_damage(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(ReadError::is_damage)
}

impl Pass<'_> {
    pub(super) async fn read_input(&self, offsets: Range<u64>) -> Result<Vec<StoredBatch>> {
        let Some(repair) = self.repair else {
            return self.read(offsets).await;
        };
        let read = Box::pin(self.salvage(repair, offsets.clone())).await;
        match repair
            .given_up
            .iter()
            .find(|lost| lost.contains(&offsets.start))
        {
            Some(lost) if read.as_ref().is_err_and(is_damage) => {
                let gap = offsets.start..lost.end.min(offsets.end);
                Ok(vec![entry::gap(gap, -1, self.env.clock.wall_ms())])
            }
            _ => read,
        }
    }

    /// Reads the start of `offsets` from any store, if need be from an outdated object.
    pub(super) async fn salvage(
        &self,
        repair: &Repair,
        offsets: Range<u64>,
    ) -> Result<Vec<StoredBatch>> {
        match self.read(offsets.clone()).await {
            Err(error) if error.downcast_ref().is_some_and(ReadError::awaits_repair) => {}
            read => return read,
        }
        let filter = self.filter_outdated(repair, offsets.start).await?;
        let offsets = offsets.start..offsets.end.min(filter.limit);
        let batches = self.read_uploaded(offsets.clone()).await?;
        let last = batches
            .last()
            .map(|last| (last.end_offset, last.append_time_ms));
        let (end, time_ms) = last.unwrap_or((offsets.end, 0));
        let kept = self.env.apply(filter, batches).await?;
        let mut kept: Vec<_> = kept.into_iter().flatten().collect();
        if kept.is_empty() {
            kept.push(entry::gap(offsets.start..end.min(offsets.end), -1, time_ms));
        }
        Ok(kept)
    }

    /// The next offset to try after [`salvage`](Self::salvage) found damage at `offset`.
    pub(super) async fn damage_end(&self, repair: &Repair, offset: u64) -> Result<u64> {
        let end = self.partition.try_stored()?.damage_end(offset).await?;
        let obstacle = repair.obstacle.lock().as_ref().map(|(end, _)| *end);
        Ok(obstacle
            .filter(|at| *at > offset)
            .map_or(end, |at| at.min(end)))
    }

    /// A filter for the bucket's records from `from` up to its limit.
    async fn filter_outdated(&self, repair: &Repair, from: u64) -> Result<Arc<Filter>> {
        if let Some((end, error)) = &*repair.obstacle.lock()
            && from < *end
        {
            bail!(error.clone());
        }
        let last = repair.filter.lock().take();
        let last = last.filter(|(start, filter)| (*start..filter.limit).contains(&from));
        let (start, filter) = match last {
            Some(last) => last,
            None => (from, Arc::new(self.map_uploaded(repair, from).await?)),
        };
        *repair.filter.lock() = Some((start, Arc::clone(&filter)));
        Ok(filter)
    }

    async fn map_uploaded(&self, repair: &Repair, from: u64) -> Result<Filter> {
        let reader = self.partition.try_stored()?;
        let view = reader.view();
        let cleaned = view.archive().cleaned;
        let layout = Layout {
            cleaned: from,
            ..Layout::new(&view, Vec::new(), reader.high_watermark())
        };
        let mut filter = self.filter(&layout, cleaned, self.topic.compaction.as_ref());
        let (mut next, mut has_room) = (from, true);
        while next < cleaned {
            let batches = match self.read_uploaded(next..cleaned).await {
                Err(error) if is_damage(&error) => {
                    let reason = format!(
                        "the archive is damaged at offset {from}, and the bucket's older copy is \
                         damaged at offset {next}, where it may have deleted keys: {error}"
                    );
                    let (end, error) = (
                        reader.uploaded_damage_end(next).await?,
                        ReadError::Damaged(reason.into()),
                    );
                    *repair.obstacle.lock() = Some((end, error.clone()));
                    bail!(error);
                }
                read => read?,
            };
            // The first batch must fit whole, even if it has more keys than a derived limit allows.
            if let Some(first) = batches.first().filter(|_| next == from) {
                let needed = KeyMap::bytes_for(first.end_offset.saturating_sub(first.base_offset));
                let memory_bytes = needed.min(self.env.settings.memory_ceiling_bytes);
                if memory_bytes > self.memory_bytes {
                    let larger = Pass {
                        memory_bytes,
                        ..*self
                    };
                    filter = larger.filter(&layout, cleaned, self.topic.compaction.as_ref());
                }
            }
            next = batches.last().map_or(cleaned, |last| last.end_offset);
            let mapping = self.env.compute(move |go_on| {
                for batch in &batches {
                    go_on()?;
                    if has_room && !filter.map(batch)? {
                        (filter.limit, has_room) = (batch.base_offset, false);
                    }
                    if !has_room {
                        filter.supersede(batch)?;
                    }
                }
                Ok((filter, has_room))
            });
            (filter, has_room) = mapping.await?;
        }
        // A tombstone beyond the cleaned offset has not removed its older values yet.
        filter.limit = if has_room {
            cleaned
        } else {
            filter.limit.min(cleaned)
        };
        ensure!(
            filter.limit > from,
            "the keys of the batch at offset {from} do not fit; raise compaction.memory_bytes"
        );
        Ok(filter)
    }

    /// Reads the start of `offsets` as the bucket has it.
    async fn read_uploaded(&self, offsets: Range<u64>) -> Result<Vec<StoredBatch>> {
        let reader = self.partition.try_stored()?;
        let Some(copy) = reader.view().copy(offsets.start, None) else {
            return self.read(offsets).await;
        };
        let offsets = offsets.start..offsets.end.min(copy.offsets.end);
        let mut batches = if copy.is_exact {
            self.read(offsets.clone()).await?
        } else {
            self.pace(reader.read_uploaded(&offsets, CHUNK_BYTES).await?)
                .await
        };
        if batches.is_empty() {
            batches.push(entry::gap(offsets, -1, 0));
        }
        Ok(batches)
    }
}
