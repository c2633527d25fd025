//! Read access to the committed batches of a partition.

use sq_sim::FileSystem;
use sq_storage::frame::FrameKind;
use sq_storage::{LogReader, StoredFrame};

use super::{ReadError, StoredBatch};

/// Reads between the log start offset and the high watermark. Cheap to clone.
#[derive(Debug)]
pub struct PartitionReader<F: FileSystem> {
    local: LogReader<F>,
}

impl<F: FileSystem> Clone for PartitionReader<F> {
    fn clone(&self) -> Self {
        Self::local(self.local.clone())
    }
}

impl<F: FileSystem> PartitionReader<F> {
    pub(super) fn local(local: LogReader<F>) -> Self {
        Self { local }
    }

    /// The first readable offset. It may lie inside a batch.
    pub fn start_offset(&self) -> u64 {
        self.local.start_offset()
    }

    /// The offset after the last committed record.
    pub fn high_watermark(&self) -> u64 {
        self.local.end_offset()
    }

    /// The size of the partition's segments.
    pub fn size_bytes(&self) -> u64 {
        let sizes = self
            .local
            .segments()
            .into_iter()
            .map(|segment| segment.bytes);
        sizes.fold(0, u64::saturating_add)
    }

    /// Reads whole batches up to `max_bytes`, starting with the one that contains `offset`. Returns
    /// at least one batch unless `offset` is the high watermark.
    ///
    /// # Errors
    /// The offset is out of range or the log cannot be read.
    pub async fn read(&self, offset: u64, max_bytes: usize) -> Result<Vec<StoredBatch>, ReadError> {
        let frames = self.local.read(offset, max_bytes).await?;
        frames.into_iter().map(stored_batch).collect()
    }

    /// Finds the first batch whose max timestamp is at least `timestamp_ms`.
    ///
    /// # Errors
    /// The log cannot be read.
    pub async fn find_by_timestamp(
        &self,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, ReadError> {
        let frame = self.local.find_by_timestamp(timestamp_ms).await?;
        frame.map(stored_batch).transpose()
    }

    /// Finds the first batch with the largest max timestamp, among those that end after `from`.
    ///
    /// # Errors
    /// The log cannot be read.
    pub async fn find_max_timestamp(&self, from: u64) -> Result<Option<StoredBatch>, ReadError> {
        let frame = self.local.find_max_timestamp_from(from).await?;
        frame.map(stored_batch).transpose()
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
