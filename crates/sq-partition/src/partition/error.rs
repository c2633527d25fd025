//! Errors of partition operations.

use std::sync::Arc;

use kafka_protocol::ResponseError;

/// Why a partition cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// Log recovery or a leader election has not finished.
    #[error("the log is still being opened")]
    Opening,
    /// Opening failed and will be retried.
    #[error("the log could not be opened: {0}")]
    Failed(Arc<str>),
    /// The topic was deleted, the broker is shutting down, or another broker leads.
    #[error("the partition is closed")]
    Closed,
}

/// Why a batch was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The batch is neither the producer's next nor a retry of a recent one.
    #[error("out of order sequence number: expected {expected}, found {found}")]
    OutOfOrder {
        /// The batch's first sequence number.
        found: i32,
        /// The expected sequence number.
        expected: i32,
    },
    /// The producer has written with a newer epoch.
    #[error("producer epoch {found} is older than the current epoch {current}")]
    StaleEpoch {
        /// The batch's epoch.
        found: i16,
        /// The current epoch.
        current: i16,
    },
    /// The write or sync failed.
    #[error("{0}")]
    Storage(Arc<str>),
    /// No successor segment was ready in time. Nothing was written; the batch can be retried.
    #[error("{0}")]
    NoSegment(Arc<str>),
    /// Log recovery or a leader election has not finished.
    #[error("the log is still being opened")]
    Opening,
    /// The log could not be opened.
    #[error("the log could not be opened: {0}")]
    Unavailable(Arc<str>),
    /// The partition is closed.
    #[error("the partition is closed")]
    Closed,
    #[error("not a record batch with at least one record")]
    InvalidBatch,
    #[error("the batch was not committed within the request timeout; it may still be stored")]
    TimedOut,
    #[error("this broker does not lead the partition")]
    NotLeader,
    #[error("min.insync.replicas is {required}, but only {available} replicas are available")]
    NotEnoughReplicas { required: usize, available: usize },
    #[error(transparent)]
    Transaction(#[from] TransactionError),
}

impl From<Unavailable> for AppendError {
    fn from(why: Unavailable) -> Self {
        match why {
            Unavailable::Opening => Self::Opening,
            Unavailable::Failed(reason) => Self::Unavailable(reason),
            Unavailable::Closed => Self::Closed,
        }
    }
}

impl AppendError {
    /// The error code for a produce response.
    pub fn code(&self) -> ResponseError {
        match self {
            Self::Transaction(error) => error.code(),
            Self::InvalidBatch => ResponseError::InvalidRecord,
            Self::TimedOut => ResponseError::RequestTimedOut,
            Self::OutOfOrder { .. } => ResponseError::OutOfOrderSequenceNumber,
            Self::StaleEpoch { .. } => ResponseError::InvalidProducerEpoch,
            // Clients retry this code without refreshing metadata, which may be what is slow.
            Self::NoSegment(_) | Self::NotEnoughReplicas { .. } => ResponseError::NotEnoughReplicas,
            Self::Storage(_) | Self::Unavailable(_) => ResponseError::KafkaStorageError,
            Self::Closed | Self::Opening | Self::NotLeader => ResponseError::NotLeaderOrFollower,
        }
    }

    /// Whether admission refused a batch that its producer will send again.
    pub(crate) fn awaits_retry(&self) -> bool {
        matches!(self, Self::Transaction(error) if error.is_retriable())
    }
}

/// Why a transactional batch or a marker was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransactionError {
    #[error("the transaction is not verified with its coordinator; retry")]
    Unverified,
    #[error(
        "the partition remembers {0} aborted transactions or transactional producers; retry later"
    )]
    Full(usize),
    #[error("a producer with an open transaction sent a batch outside it")]
    OutsideTransaction,
    #[error("an earlier transaction of this producer has lost its marker; abort to end it")]
    Hanging,
    #[error("the producer has no open transaction on this partition")]
    NotOpen,
}

impl TransactionError {
    pub fn is_retriable(self) -> bool {
        matches!(self, Self::Unverified | Self::Full(_))
    }

    pub fn code(self) -> ResponseError {
        if self.is_retriable() {
            // Every client retries this code.
            ResponseError::NotEnoughReplicas
        } else {
            ResponseError::InvalidTxnState
        }
    }
}

/// Why a read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The offset is below the log start offset or above the high watermark.
    #[error("offset {0} is out of range")]
    OutOfRange(u64),
    /// This broker no longer leads the partition.
    #[error("this broker does not lead the partition")]
    NotLeader,
    /// Stored records are corrupt or missing.
    #[error("{0}")]
    Damaged(Arc<str>),
    /// To everybody but the compactor, one more retriable failure.
    #[error(
        "an archive segment is damaged, and has yet to be rebuilt from its older copy in the bucket"
    )]
    AwaitsRepair,
    /// Any other storage failure.
    #[error("{0}")]
    Storage(Arc<str>),
}

impl ReadError {
    pub fn awaits_repair(&self) -> bool {
        matches!(self, Self::AwaitsRepair)
    }

    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged(_))
    }

    /// Joins the bucket's failure with the brokers' `earlier` one. It is damage only if both are.
    pub(super) fn after(self, earlier: Option<&Self>) -> Self {
        match (earlier, &self) {
            (Some(Self::Damaged(a)), Self::Damaged(b)) => Self::Damaged(format!("{a}; {b}").into()),
            (Some(Self::Damaged(a) | Self::Storage(a)), Self::Damaged(b) | Self::Storage(b)) => {
                Self::Storage(format!("{a}; {b}").into())
            }
            _ => self,
        }
    }
}

/// Why records were not deleted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeleteError {
    /// The offset is above the high watermark.
    #[error("offset {offset} is beyond the log end offset {end}")]
    BeyondEnd {
        /// The requested offset.
        offset: u64,
        /// The log end offset.
        end: u64,
    },
    /// The new start offset is not durable. The records may be gone now and return after a crash.
    #[error("{0}")]
    Storage(Arc<str>),
    /// The partition is unavailable.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
}
