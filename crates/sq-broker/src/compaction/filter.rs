//! Decides which records a pass keeps.

use anyhow::{Context, Result};
use sq_partition::StoredBatch;
use sq_partition::archive::entry;
use sq_protocol::batch::{RecordError, Unpacked};

use super::key_map::{Key, KeyMap};

/// The keys whose slots are loaded together.
const PRELOADED_KEYS: usize = 32;

#[derive(Debug)]
pub(super) struct Filter {
    /// Every key from the cleaned offset up to `limit`.
    pub(super) map: KeyMap,
    /// The records below this offset are deleted.
    pub(super) start: u64,
    /// The records from this offset on are copied unchanged.
    pub(super) limit: u64,
    /// Deadlines up to this time have passed.
    pub(super) now_ms: u64,
    /// The deadline of the tombstones and markers that this pass is the first to cover.
    pub(super) deadline_ms: u64,
    /// The batch that ends here, with the log, gets no deadline. Some readers wait for its last record.
    pub(super) log_end: Option<u64>,
    /// False for a copy from the bucket, whose compaction starts over.
    pub(super) keeps_deadlines: bool,
    pub(super) max_decompressed_bytes: usize,
}

impl Filter {
    /// Adds the keys of the next dirty batch and raises the limit. Returns false once the map is full.
    pub(super) fn map(&mut self, batch: &StoredBatch) -> Result<bool> {
        let mut full_at = None;
        self.for_each_key(batch, |this, key, offset| {
            if offset >= this.limit && full_at.is_none() {
                full_at = (!this.map.insert(key, offset)).then_some(offset);
            }
        })?;
        self.limit = full_at.unwrap_or(batch.end_offset);
        Ok(full_at.is_none())
    }

    /// Marks the mapped records that a batch beyond the limit replaces.
    pub(super) fn supersede(&mut self, batch: &StoredBatch) -> Result<()> {
        self.for_each_key(batch, |this, key, _| this.map.supersede(key))
    }

    /// What is left of a batch.
    pub(super) fn apply(&self, mut batch: StoredBatch) -> Result<Option<StoredBatch>> {
        let header = batch.header().with_context(|| unreadable(&batch))?;
        let mut known = batch.archived.unwrap_or_default();
        if header.record_count == 0 {
            return Ok(None);
        }
        if batch.base_offset.max(self.start) >= self.limit {
            known.deadline_ms.take_if(|_| !self.keeps_deadlines);
            batch.archived = Some(known);
            return entry::without_deleted(batch.clone(), self.start, self.max_decompressed_bytes)
                .with_context(|| unreadable(&batch));
        }
        let is_expired = known.deadline_ms.is_some_and(|ms| ms <= self.now_ms);
        #[cfg(feature = "mutants")]
        let is_expired =
            is_expired || sq_replication::mutants::Mutant::EarlyTombstoneDrop.is_planted();
        let mut needs_deadline = header.attributes.is_control();
        if known.aborted_from.is_some() || needs_deadline && is_expired {
            return Ok(None);
        }
        if !needs_deadline {
            let thinned = self.unpack(&batch).and_then(|records| {
                records.retain(|record| {
                    let offset = record.offset.cast_unsigned();
                    // Records without a key predate the topic's compaction.
                    let Some(key) = record
                        .key
                        .filter(|_| (self.start..self.limit).contains(&offset))
                    else {
                        return offset >= self.start;
                    };
                    let is_dead = record.is_tombstone && is_expired
                        || self.map.is_superseded(self.map.key(key), offset);
                    needs_deadline |= record.is_tombstone && !is_dead;
                    !is_dead
                })
            });
            let Some(thinned) = thinned.with_context(|| unreadable(&batch))? else {
                return Ok(None);
            };
            batch.max_timestamp_ms = thinned.max_timestamp;
            entry::replace_bytes(&mut batch, thinned.batch);
        }
        // Past the limit, a tombstone has not removed its older values yet.
        let is_covered = batch.end_offset <= self.limit && Some(batch.end_offset) != self.log_end;
        known.deadline_ms =
            (needs_deadline && is_covered).then(|| known.deadline_ms.unwrap_or(self.deadline_ms));
        batch.archived = Some(known);
        Ok(Some(batch))
    }

    fn unpack(&self, batch: &StoredBatch) -> Result<Unpacked, RecordError> {
        Unpacked::new(batch.to_bytes(), self.max_decompressed_bytes)
    }

    /// Visits the keys and offsets of the records that replace older ones.
    fn for_each_key(
        &mut self,
        batch: &StoredBatch,
        mut visit: impl FnMut(&mut Self, Key, u64),
    ) -> Result<()> {
        let is_marker = batch.header().is_some_and(|h| h.attributes.is_control());
        let is_aborted = batch.archived.is_some_and(|a| a.aborted_from.is_some());
        if is_marker || is_aborted {
            return Ok(());
        }
        let mut visit_all = |this: &mut Self, keys: &mut Vec<(Key, u64)>| {
            this.map.preload(keys.iter().map(|(key, _)| *key));
            (keys.drain(..)).for_each(|(key, offset)| visit(this, key, offset));
        };
        let mut keys = Vec::with_capacity(PRELOADED_KEYS);
        let visited = self.unpack(batch).and_then(|records| {
            records.for_each(|record| {
                let offset = record.offset.cast_unsigned();
                keys.extend(record.key.map(|key| (self.map.key(key), offset)));
                if keys.len() == PRELOADED_KEYS {
                    visit_all(self, &mut keys);
                }
            })
        });
        visit_all(self, &mut keys);
        visited.with_context(|| unreadable(batch))
    }
}

fn unreadable(batch: &StoredBatch) -> String {
    format!(
        "cannot decode the batch at offset {} within limits.max_decompressed_bytes (raise that \
         limit, or delete the records before offset {} with `sq topic trim`)",
        batch.base_offset, batch.end_offset
    )
}
