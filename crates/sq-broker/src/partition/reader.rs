//! Read access to the committed batches of a partition.

use sq_replication::ReplicatedLog;
use sq_sim::FileSystem;
use sq_storage::frame::FrameKind;
use sq_storage::{LogReader, StoredFrame};

use super::replicated::read::batches;
use super::{ReadError, StoredBatch};

/// Reads between the log start offset and the high watermark. Cheap to clone.
///
/// Take a new reader for each request: once leadership is lost, reads fail and offsets stop moving.
#[derive(Debug)]
pub struct PartitionReader<F: FileSystem>(Backend<F>);

#[derive(Debug)]
enum Backend<F: FileSystem> {
    Local(LogReader<F>),
    Replicated(ReplicatedLog),
}

impl<F: FileSystem> Clone for PartitionReader<F> {
    fn clone(&self) -> Self {
        match &self.0 {
            Backend::Local(log) => Self::local(log.clone()),
            Backend::Replicated(log) => Self::replicated(log.clone()),
        }
    }
}

impl<F: FileSystem> PartitionReader<F> {
    pub(super) fn local(log: LogReader<F>) -> Self {
        Self(Backend::Local(log))
    }

    pub(super) fn replicated(log: ReplicatedLog) -> Self {
        Self(Backend::Replicated(log))
    }

    /// The first readable offset. It may lie inside a batch.
    pub fn start_offset(&self) -> u64 {
        match &self.0 {
            Backend::Local(log) => log.start_offset(),
            Backend::Replicated(log) => log.status().log_start,
        }
    }

    /// The offset after the last committed record.
    pub fn high_watermark(&self) -> u64 {
        match &self.0 {
            Backend::Local(log) => log.end_offset(),
            Backend::Replicated(log) => log.status().high_watermark,
        }
    }

    /// The size of the standalone log. Zero in a cluster, where `Replicator::sizes` reports replicas.
    pub fn size_bytes(&self) -> u64 {
        match &self.0 {
            Backend::Local(log) => {
                let sizes = log.segments().into_iter().map(|segment| segment.bytes);
                sizes.fold(0, u64::saturating_add)
            }
            Backend::Replicated(_) => 0,
        }
    }

    /// Reads whole batches up to `max_bytes`, starting with the one that contains `offset`. Returns
    /// at least one batch unless `offset` is the high watermark.
    ///
    /// # Errors
    /// The offset is out of range or the log cannot be read.
    pub async fn read(&self, offset: u64, max_bytes: usize) -> Result<Vec<StoredBatch>, ReadError> {
        match &self.0 {
            Backend::Local(log) => {
                let frames = log.read(offset, max_bytes).await?;
                frames.into_iter().map(stored_batch).collect()
            }
            Backend::Replicated(log) => {
                batches(offset, Box::pin(log.read(offset, max_bytes)).await)
            }
        }
    }

    /// The next offset to try after a read at `offset` found damage.
    pub(crate) async fn skip_damage(&self, offset: u64) -> Result<u64, ReadError> {
        match &self.0 {
            Backend::Local(log) => Ok(log.skip_damage(offset).await?),
            Backend::Replicated(_) => Ok(offset + 1),
        }
    }

    /// Finds the first batch whose max timestamp is at least `timestamp_ms`.
    ///
    /// # Errors
    /// The log cannot be read.
    pub async fn find_by_timestamp(
        &self,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, ReadError> {
        match &self.0 {
            Backend::Local(log) => {
                let frame = log.find_by_timestamp(timestamp_ms).await?;
                frame.map(stored_batch).transpose()
            }
            Backend::Replicated(log) => {
                Ok(batches(0, Box::pin(log.find_by_timestamp(0, timestamp_ms)).await)?.pop())
            }
        }
    }

    /// Finds the first batch with the largest max timestamp, among those that end after `from`.
    ///
    /// # Errors
    /// The log cannot be read.
    pub async fn find_max_timestamp(&self, from: u64) -> Result<Option<StoredBatch>, ReadError> {
        match &self.0 {
            Backend::Local(log) => {
                let frame = log.find_max_timestamp_from(from).await?;
                frame.map(stored_batch).transpose()
            }
            Backend::Replicated(log) => {
                Ok(batches(from, Box::pin(log.find_max_timestamp(from)).await)?.pop())
            }
        }
    }
}

fn stored_batch(frame: StoredFrame) -> Result<StoredBatch, ReadError> {
    let base_offset = frame.base_offset;
    if frame.kind != FrameKind::Batch {
        let reason = format!("the entry at offset {base_offset} is not a Kafka record batch");
        return Err(ReadError::Storage(reason.into()));
    }
    Ok(StoredBatch {
        base_offset,
        end_offset: frame.end_offset(),
        max_timestamp_ms: frame.max_timestamp_ms,
        payload: frame.payload,
    })
}

impl From<sq_storage::ReadError> for ReadError {
    fn from(error: sq_storage::ReadError) -> Self {
        match error {
            sq_storage::ReadError::OutOfRange { offset, .. } => Self::OutOfRange(offset),
            sq_storage::ReadError::Damaged(_) => Self::Damaged(error.to_string().into()),
            _ => Self::Storage(error.to_string().into()),
        }
    }
}
