//! Reads the batches that a share group gets next, and finds the offsets that have nothing to deliver.
//!
//! Rules:
//! - Pass an offset only with evidence that it has no record to deliver, and count it. A failed read is no such
//!   evidence.
//!   Checked by `deleted_and_compacted_offsets_are_counted_and_never_delivered`.

use std::ops::Range;

use sq_config::{IsolationLevel, OffsetReset, ShareConfig};
use sq_coordinator::share::{Content, Span};
use sq_partition::{PartitionReader, ReadError, StoredBatch};
use sq_protocol::batch::{Unpacked, lookup_timestamp};

use super::env::Env;
use super::memory::Reservation;
use super::queue::Queue;

/// The result of a read.
pub(super) struct Cache {
    /// Without holes, from the offset that was asked for.
    pub(super) spans: Vec<Span>,
    pub(super) batches: Vec<StoredBatch>,
    pub(super) isolation: IsolationLevel,
    pub(super) memory: Reservation,
    /// Whether memory was short. It is then not kept for redeliveries.
    pub(super) is_scarce: bool,
}

impl Cache {
    pub(super) fn offsets(&self) -> Range<u64> {
        let ends = self.spans.first().zip(self.spans.last());
        ends.map_or(0..0, |(first, last)| first.offsets.start..last.offsets.end)
    }
}

/// The offsets that a group may read.
pub(super) fn readable(reader: &PartitionReader, isolation: IsolationLevel) -> Range<u64> {
    let (start, end) = (reader.start_offset(), reader.high_watermark());
    match isolation {
        IsolationLevel::ReadUncommitted => start..end,
        IsolationLevel::ReadCommitted => start..reader.stable_offset(start, end),
    }
}

/// Reads from the start of `offsets`, which are [`readable`]. `None` if memory is short and no consumer waits.
pub(super) async fn read(
    env: &Env,
    queue: &Queue,
    reader: &PartitionReader,
    offsets: Range<u64>,
    isolation: IsolationLevel,
) -> Result<Option<Cache>, ReadError> {
    if reader.needs_download(offsets.start) {
        // Fills the bucket's cache first, so that a slow bucket holds no fetch memory.
        reader.read(offsets.start, 1).await?;
    }
    let is_committed = isolation == IsolationLevel::ReadCommitted;
    let max_batch_bytes = env.max_batch_bytes(&queue.key).unwrap_or(0);
    let (mut bytes, mut turn) = (env.memory.full_read_bytes(), None);
    loop {
        if turn.is_none() && env.memory.is_short() {
            turn = queue.read_turns.acquire().await.ok();
            if !queue.is_awaited() {
                return Ok(None);
            }
        }
        let room = env.memory.read_bytes().min(queue.read_bytes(offsets.start));
        let mut memory = env.memory.reserve(bytes).await;
        let _running = env.memory.admit(&memory, max_batch_bytes).await;
        let batches = if is_committed {
            reader
                .read_annotated(offsets.start, offsets.end, room)
                .await?
        } else {
            reader.read(offsets.start, room).await?
        };
        let spans = spans(env, &batches, &offsets, is_committed).await?;
        bytes = batches.iter().map(StoredBatch::size_bytes).sum();
        bytes += size_of_val(&*batches) + size_of_val(&*spans);
        // Batches that do not fit are read again, so that nothing waits with memory that is not counted.
        if env.memory.try_resize(&mut memory, bytes) {
            return Ok(Some(Cache {
                spans,
                batches,
                isolation,
                memory,
                is_scarce: turn.is_some(),
            }));
        }
    }
}

/// What the batches hold from the start of `offsets` on.
async fn spans(
    env: &Env,
    batches: &[StoredBatch],
    offsets: &Range<u64>,
    is_committed: bool,
) -> Result<Vec<Span>, ReadError> {
    let mut spans = Spans(Vec::with_capacity(batches.len()), offsets.start);
    for (number, batch) in batches.iter().enumerate() {
        // The archive leaves out the batches that compaction has emptied.
        spans.extend_to(batch.base_offset, Content::Deleted);
        let is_aborted = is_committed
            && batch
                .archived
                .is_some_and(|known| known.aborted_from.is_some());
        let header = batch.header();
        let records = Content::Records {
            batch: number,
            bytes: batch.size_bytes(),
        };
        let rest = match header {
            Some(header) if header.is_unsynced_gap() => Content::Skipped,
            _ if batch.is_empty() => Content::Deleted,
            Some(header) if is_aborted || header.attributes.is_control() => Content::Skipped,
            Some(header) if header.record_count <= header.last_offset_delta => {
                for offset in record_offsets(env, batch).await? {
                    spans.extend_to(offset.min(batch.end_offset), Content::Deleted);
                    spans.extend_to(batch.end_offset.min(offset + 1), records);
                }
                Content::Deleted
            }
            _ => records,
        };
        spans.extend_to(batch.end_offset, rest);
    }
    if batches.is_empty() && is_committed {
        spans.extend_to(offsets.end, Content::Deleted);
    }
    if spans.0.is_empty() {
        return Err(ReadError::OutOfRange(offsets.start));
    }
    Ok(spans.0)
}

/// Adjacent spans, and where they end.
struct Spans(Vec<Span>, u64);

impl Spans {
    fn extend_to(&mut self, end: u64, content: Content) {
        let offsets = self.1..end;
        match self.0.last_mut() {
            _ if offsets.is_empty() => return,
            Some(last) if last.content == content => last.offsets.end = end,
            _ => self.0.push(Span { offsets, content }),
        }
        self.1 = end;
    }
}

/// The offsets that compaction has left in a batch.
async fn record_offsets(env: &Env, batch: &StoredBatch) -> Result<Vec<u64>, ReadError> {
    let (bytes, max_bytes) = (batch.to_bytes(), env.max_decompressed_bytes);
    let listing = env.decoding.run(move || {
        let mut offsets = Vec::new();
        let records = Unpacked::new(bytes, max_bytes)?;
        let visited = records.for_each(|record| offsets.extend(u64::try_from(record.offset).ok()));
        visited.map(|()| offsets)
    });
    let cause = match listing.await {
        Some(Ok(offsets)) => return Ok(offsets),
        Some(Err(error)) => error.to_string(),
        None => "the decoder failed".to_owned(),
    };
    let message = format!("the batch at offset {}: {cause}", batch.base_offset);
    Err(ReadError::Damaged(message.into()))
}

/// Where a group starts in a partition that it has not read.
pub(super) async fn first_offset(
    env: &Env,
    reader: &PartitionReader,
    config: &ShareConfig,
) -> Result<u64, ReadError> {
    let Range { start, end } = readable(reader, config.isolation_level);
    let since_ms = match &config.auto_offset_reset {
        OffsetReset::Latest => return Ok(end),
        OffsetReset::Earliest => return Ok(start),
        OffsetReset::ByDuration { ms, .. } => env.clock.wall_ms().saturating_sub(*ms).cast_signed(),
    };
    let batch = reader.find_by_timestamp(since_ms).await?;
    if let Some(offset) = reader.damage_before(batch.as_ref()).await {
        return Ok(offset.clamp(start, end));
    }
    let Some(batch) = batch else {
        return Ok(end);
    };
    let (bytes, max_bytes) = (batch.to_bytes(), env.max_decompressed_bytes);
    let lookup = move || lookup_timestamp(&bytes, since_ms, 0, max_bytes).ok()?;
    let found = env.decoding.run(lookup).await.flatten();
    // The start of the batch may be early, but it skips no matching record.
    let offset = found.and_then(|(offset, _)| offset.try_into().ok());
    Ok(offset.unwrap_or(batch.base_offset).clamp(start, end))
}
