//! A coordinator's log of opaque state records, kept in one partition of an internal topic.
//!
//! One append is in flight at a time, so the log always holds a prefix of what was pushed, and
//! records pushed meanwhile share the next sync. After any error the state must be loaded again.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use sq_partition::follower::Handover;
use sq_partition::{Leadership, ReadError, StoredBatch};
use sq_protocol::batch::{self, BatchBuilder};
use sq_sim::Clock;
use tokio::sync::watch;

/// A batch takes no further record once it has this size.
pub(super) const BATCH_BYTES: usize = 256 << 10;

/// Room for a full batch and the largest record.
pub(super) const MAX_BATCH_BYTES: usize = 64 << 20;

/// Bounds how long responses pile up behind a stalled append.
const APPEND_TIMEOUT: Duration = Duration::from_secs(30);

/// The partition under a [`StateLog`]. Tests put faults in between.
pub(super) trait LogPartition: Send + Sync {
    /// Once it says that this broker serves the partition, all committed batches are readable.
    fn leadership(&self) -> watch::Receiver<Leadership>;
    fn start_offset(&self) -> Result<u64>;
    /// Committed batches from `offset` on; none at the end.
    fn read(&self, offset: u64) -> BoxFuture<'_, Result<Vec<StoredBatch>>>;
    /// The next offset to try after a read at `offset` found damage.
    fn skip_damage(&self, offset: u64) -> BoxFuture<'_, Result<u64>>;
    /// Returns the batch's base offset once it is committed. A replicated log refuses the batch
    /// unless that offset would be `expected`.
    fn append(&self, batch: Bytes, expected: u64) -> BoxFuture<'_, Result<u64>>;
    /// Makes the committed batches durable, if the broker syncs by interval.
    fn sync(&self) -> BoxFuture<'_, Result<()>>;
    /// Whether no other broker can have become the leader, as far as the clocks tell.
    fn has_lease(&self) -> bool;
    fn delete_before(&self, offset: u64) -> BoxFuture<'_, Result<()>>;
    /// Waits until the leader begins to hand the partition over to this broker. It then waits a few seconds for the
    /// result to be dropped.
    fn next_handover(&self) -> BoxFuture<'_, Handover> {
        Box::pin(std::future::pending())
    }
}

pub(super) type Replay<'a> = &'a mut (dyn FnMut(&[u8]) -> Result<()> + Send);

/// How far a load has come.
pub(super) struct Replayed {
    pub(super) offset: u64,
    growth_bytes: usize,
    oldest_ms: u64,
    has_gaps: bool,
}

impl Replayed {
    pub(super) fn none(start_offset: u64) -> Self {
        Self {
            offset: start_offset,
            growth_bytes: 0,
            oldest_ms: u64::MAX,
            has_gaps: false,
        }
    }

    /// Passes the record values of the next batches to `replay`, in order.
    pub(super) fn add(&mut self, batches: Vec<StoredBatch>, replay: Replay<'_>) -> Result<()> {
        for stored in batches {
            // An empty batch stands for the records that a recovery gave up.
            self.has_gaps |= stored.is_empty();
            let written_ms = stored.max_timestamp_ms.try_into().unwrap_or(u64::MAX);
            self.oldest_ms = self.oldest_ms.min(written_ms);
            let bytes = stored.to_bytes();
            replay_batch(&bytes, replay)
                .with_context(|| format!("batch at offset {}", self.offset))?;
            self.growth_bytes += bytes.len();
            self.offset = stored.end_offset;
        }
        Ok(())
    }
}

type Operation<T> = Option<Pin<Box<dyn Future<Output = Result<T>> + Send>>>;

pub(super) struct StateLog {
    partition: Arc<dyn LogPartition>,
    clock: Arc<dyn Clock>,
    queue: VecDeque<Vec<u8>>,
    queued_bytes: usize,
    /// The offset that the next pushed record will get.
    next_offset: u64,
    committed_offset: u64,
    /// The records below this offset count as committed only once they are synced.
    sync_offset: u64,
    /// Bytes read or written since the last snapshot.
    growth_bytes: usize,
    /// The Unix time of the last snapshot, or else of the first record.
    began_ms: u64,
    /// The load skipped damaged or lost records, and no snapshot has replaced them yet.
    has_gaps: bool,
    /// Resolves to the new committed offset.
    append: Operation<u64>,
    trim: Operation<()>,
}

impl StateLog {
    /// Passes every stored record value after those that are `replayed` to `replay`, in order.
    pub(super) async fn load(
        partition: Arc<dyn LogPartition>,
        clock: Arc<dyn Clock>,
        skip_damaged: bool,
        mut replayed: Replayed,
        replay: Replay<'_>,
    ) -> Result<Self> {
        let now_ms = clock.wall_ms();
        loop {
            match partition.read(replayed.offset).await {
                Err(error) if skip_damaged && is_damage(&error) => {
                    replayed.offset = partition.skip_damage(replayed.offset).await?;
                    if !std::mem::replace(&mut replayed.has_gaps, true) {
                        tracing::warn!(%error, "skipping damaged records of a state log");
                    }
                }
                Ok(batches) if batches.is_empty() => break,
                batches => replayed.add(batches?, replay)?,
            }
        }
        Ok(Self {
            partition,
            clock,
            queue: VecDeque::new(),
            queued_bytes: 0,
            next_offset: replayed.offset,
            committed_offset: replayed.offset,
            sync_offset: 0,
            growth_bytes: replayed.growth_bytes,
            began_ms: replayed.oldest_ms.min(now_ms),
            has_gaps: replayed.has_gaps,
            append: None,
            trim: None,
        })
    }

    /// Queues a record. An empty one is a barrier: it ends its batch.
    pub(super) fn push(&mut self, value: Vec<u8>) {
        self.queued_bytes += value.len();
        self.next_offset += 1;
        self.queue.push_back(value);
    }

    /// Syncs the records pushed so far, even if the broker syncs by interval.
    pub(super) fn require_sync(&mut self) {
        self.sync_offset = self.next_offset;
    }

    pub(super) fn has_lease(&self) -> bool {
        self.partition.has_lease()
    }

    /// Whether a record waits for the next append.
    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn next_offset(&self) -> u64 {
        self.next_offset
    }

    pub(super) fn committed_offset(&self) -> u64 {
        self.committed_offset
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    pub(super) fn growth_bytes(&self) -> usize {
        self.growth_bytes
    }

    /// The time since the last snapshot.
    pub(super) fn age(&self) -> Duration {
        Duration::from_millis(self.clock.wall_ms().saturating_sub(self.began_ms))
    }

    pub(super) fn has_gaps(&self) -> bool {
        self.has_gaps
    }

    /// Deletes the records before a committed snapshot that began at `offset`.
    pub(super) fn trim(&mut self, offset: u64) {
        self.growth_bytes = 0;
        self.began_ms = self.clock.wall_ms();
        self.has_gaps = false;
        let partition = Arc::clone(&self.partition);
        self.trim = Some(Box::pin(
            async move { partition.delete_before(offset).await },
        ));
    }

    /// Writes queued records, and returns when an append or a trim ends. Cancel safe.
    pub(super) async fn progress(&mut self) -> Result<()> {
        if self.append.is_none() && !self.queue.is_empty() {
            self.start_append();
        }
        tokio::select! {
            biased;
            trimmed = finish(&mut self.trim) => if let Err(error) = trimmed {
                tracing::warn!(%error, "cannot trim a state log; will retry after the next snapshot");
            },
            committed = finish(&mut self.append) => self.committed_offset = committed?,
        }
        Ok(())
    }

    fn start_append(&mut self) {
        let (expected, mut end) = (self.committed_offset, self.committed_offset);
        let mut builder = BatchBuilder::new();
        let timestamp_ms = self.clock.wall_ms().cast_signed();
        while let Some(value) = self.queue.pop_front() {
            builder.push(timestamp_ms, None, Some(&value), &[]);
            self.queued_bytes -= value.len();
            end += 1;
            if value.is_empty() || builder.size_bytes() >= BATCH_BYTES {
                break;
            }
        }
        let batch = builder.finish();
        self.growth_bytes += batch.len();
        let (partition, clock) = (Arc::clone(&self.partition), Arc::clone(&self.clock));
        let syncs = expected < self.sync_offset;
        self.append = Some(Box::pin(async move {
            let appending = async {
                let offset = partition.append(batch, expected).await?;
                if syncs {
                    partition.sync().await?;
                }
                anyhow::Ok(offset)
            };
            let offset = tokio::select! {
                biased;
                offset = appending => offset?,
                () = clock.sleep(APPEND_TIMEOUT) => bail!("append timed out"),
            };
            // Otherwise the log holds records that the loaded state lacks.
            ensure!(
                offset == expected,
                "appended at offset {offset}, expected {expected}"
            );
            Ok(end)
        }));
    }
}

/// Whether an error is due to corrupt or missing records.
pub(super) fn is_damage(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(ReadError::Damaged(_)))
}

fn replay_batch(bytes: &Bytes, replay: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
    for record in batch::records(bytes, MAX_BATCH_BYTES as _)? {
        replay(&record?.value.unwrap_or_default())?;
    }
    Ok(())
}

/// Awaits and clears an operation. Never resolves if there is none.
async fn finish<T>(operation: &mut Operation<T>) -> Result<T> {
    let Some(future) = operation else {
        return std::future::pending().await;
    };
    let result = future.await;
    *operation = None;
    result
}
