//! Reads of a partition's live log, local or replicated.

use sq_replication::{LiveSegment, ReplicatedLog};
use sq_storage::frame::FrameKind;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{LogReader, StoredFrame};

use super::entries::{batches, read_error};
use super::{ReadError, StoredBatch};

#[derive(Clone, Debug)]
pub(super) enum LiveLog {
    Local(LogReader<JournaledFileSystem>),
    Replicated(ReplicatedLog),
}

/// The methods are those of [`PartitionReader`](super::PartitionReader).
impl LiveLog {
    pub(super) async fn segments(&self) -> Result<Vec<LiveSegment>, ReadError> {
        match self {
            Self::Local(log) => {
                let all = log.segments();
                let active_base = all.last().map_or(0, |last| last.base_offset);
                let segments = all.into_iter().map(|segment| LiveSegment {
                    offsets: segment.base_offset..segment.end_offset,
                    bytes: segment.bytes,
                    is_sealed: segment.end_offset <= active_base,
                });
                Ok(segments.collect())
            }
            Self::Replicated(log) => Box::pin(log.live_segments())
                .await
                .map_err(|error| read_error(0, &error)),
        }
    }

    pub(super) fn start_offset(&self) -> u64 {
        match self {
            Self::Local(log) => log.start_offset(),
            Self::Replicated(log) => log.published().log_start,
        }
    }

    pub(super) fn high_watermark(&self) -> u64 {
        match self {
            Self::Local(log) => log.end_offset(),
            Self::Replicated(log) => log.published().high_watermark,
        }
    }

    /// Without the segments that end by `hidden_end`.
    pub(super) fn size_bytes(&self, hidden_end: u64) -> u64 {
        match self {
            Self::Local(log) => {
                let all = log.segments().into_iter();
                let shown =
                    all.filter(|segment| hidden_end == 0 || segment.end_offset > hidden_end);
                let sizes = shown.map(|segment| segment.bytes);
                sizes.fold(0, u64::saturating_add)
            }
            Self::Replicated(_) => 0,
        }
    }

    pub(super) async fn read(
        &self,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        match self {
            Self::Local(log) => {
                let frames = log.read(offset, max_bytes).await?;
                // Checked first: collecting results would take a tenth of the time of a read of small batches.
                frames.iter().try_for_each(check_kind)?;
                Ok(frames.into_iter().map(batch_of).collect())
            }
            Self::Replicated(log) => batches(offset, Box::pin(log.read(offset, max_bytes)).await),
        }
    }

    pub(super) async fn skip_damage(&self, offset: u64) -> Result<u64, ReadError> {
        match self {
            Self::Local(log) => Ok(log.skip_damage(offset).await?),
            Self::Replicated(_) => Ok(offset + 1),
        }
    }

    pub(super) async fn damage_end(&self, offset: u64) -> Result<u64, ReadError> {
        match self {
            Self::Local(log) => Ok(log.skip_damage(offset).await?),
            Self::Replicated(log) => Box::pin(log.damage_end(offset))
                .await
                .map_err(|error| read_error(offset, &error)),
        }
    }

    pub(super) async fn find_by_timestamp(
        &self,
        from: u64,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, ReadError> {
        match self {
            Self::Local(log) => {
                let frame = log.find_by_timestamp_from(timestamp_ms, from).await?;
                frame.map(stored_batch).transpose()
            }
            Self::Replicated(log) => {
                Ok(batches(0, Box::pin(log.find_by_timestamp(from, timestamp_ms)).await)?.pop())
            }
        }
    }

    pub(super) async fn find_max_timestamp(
        &self,
        from: u64,
    ) -> Result<Option<StoredBatch>, ReadError> {
        match self {
            Self::Local(log) => {
                let frame = log.find_max_timestamp_from(from).await?;
                frame.map(stored_batch).transpose()
            }
            Self::Replicated(log) => {
                let found = batches(from, Box::pin(log.find_max_timestamp(from)).await)?.pop();
                Ok(found.filter(|batch| !batch.is_empty()))
            }
        }
    }
}

fn check_kind(frame: &StoredFrame) -> Result<(), ReadError> {
    if frame.kind != FrameKind::Batch {
        let base_offset = frame.base_offset;
        let reason = format!("the entry at offset {base_offset} is not a Kafka record batch");
        return Err(ReadError::Storage(reason.into()));
    }
    Ok(())
}

fn stored_batch(frame: StoredFrame) -> Result<StoredBatch, ReadError> {
    check_kind(&frame).map(|()| batch_of(frame))
}

fn batch_of(frame: StoredFrame) -> StoredBatch {
    StoredBatch {
        base_offset: frame.base_offset,
        end_offset: frame.end_offset(),
        max_timestamp_ms: frame.max_timestamp_ms,
        prefix: None,
        payload: frame.payload,
        append_time_ms: frame.append_time_ms,
        archived: None,
    }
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
