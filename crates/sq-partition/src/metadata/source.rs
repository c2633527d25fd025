//! Records a standalone partition's rolls in the metadata.

use async_trait::async_trait;
use sq_meta::{
    LinkState, NewSegment, Operation, Outcome, PartitionId, Rejection, ReplicaSet, SegmentId,
};
use sq_roll::{Epoch, Request, Seal, SourceError, SuccessorSource, Ticket};
use sq_storage::LogReader;
use sq_storage::journal::JournaledFileSystem;

use super::reconcile::{self, ChainError, ReconcileMode};
use super::{MetaError, Metadata};

/// Attempts per call to replace a conflicting successor.
const TRIES: u32 = 3;

/// A partition leader's metadata client. Appends never wait for it.
///
/// Calls return after the commit and are idempotent. Stale calls are refused.
#[derive(Debug)]
pub struct MetaSource {
    metadata: Metadata,
    partition: PartitionId,
    log: LogReader<JournaledFileSystem>,
}

impl MetaSource {
    /// Creates the client for a partition and its log.
    pub fn new(
        metadata: Metadata,
        partition: PartitionId,
        log: LogReader<JournaledFileSystem>,
    ) -> Self {
        Self {
            metadata,
            partition,
            log,
        }
    }

    /// Registers a successor and returns the one that the metadata holds afterwards.
    async fn register(
        &self,
        successor: Ticket,
        predecessor: SegmentId,
    ) -> Result<SegmentId, MetaError> {
        let attempt = self
            .metadata
            .applied()
            .partition(self.partition)
            .map_or(0, |p| p.attempt);
        let command = Operation::PrepareSegment {
            partition: self.partition,
            epoch: successor.epoch.0,
            predecessor,
            attempt,
            successor: NewSegment {
                id: id(successor.segment),
                replicas: ReplicaSet::of(self.metadata.broker()),
            },
        };
        match self.metadata.submit(command).await? {
            Outcome::Prepared { successor, .. } => Ok(successor.id),
            _ => Ok(id(successor.segment)),
        }
    }

    /// Registers a successor, replacing any other that is prepared.
    async fn prepare_alone(
        &self,
        successor: Ticket,
        predecessor: SegmentId,
    ) -> Result<(), SourceError> {
        for _ in 0..TRIES {
            let registered = self
                .register(successor, predecessor)
                .await
                .map_err(failure)?;
            if registered == id(successor.segment) {
                return Ok(());
            }
            // A late proposal registered a successor that the leader has since abandoned.
            let other = Ticket {
                segment: sq_roll::SegmentId(registered.0),
                ..successor
            };
            self.abandon(other).await?;
        }
        Err(retry("a conflicting successor keeps being registered"))
    }

    /// Catches the metadata up with the log, as after a start during which the metadata was unavailable.
    async fn follow(&self) -> Result<(), SourceError> {
        let followed = reconcile::follow(&self.metadata, self.partition, &self.log).await;
        followed.map(drop).map_err(|error| match error {
            ChainError::Unknown(_) => SourceError::Deleted,
            ChainError::Meta(error) => failure(error),
            error @ (ChainError::NotOurs | ChainError::Lost { .. }) => {
                SourceError::Retry(Box::new(error))
            }
        })
    }

    /// Whether the metadata has `segment` starting at offset `at`.
    fn is_bound(&self, segment: sq_roll::SegmentId, at: u64) -> bool {
        let state = self.metadata.applied();
        let partition = state.partition(self.partition);
        let link = partition.and_then(|p| p.find(id(segment)));
        link.is_some_and(|link| match link.state {
            LinkState::Sealed { base, .. } | LinkState::Active { base } => base == at,
            LinkState::Prepared => false,
        })
    }

    async fn seal(&self, seal: Seal) -> Result<(), MetaError> {
        let command = Operation::SealSegment {
            partition: self.partition,
            epoch: seal.segment.epoch.0,
            segment: id(seal.segment.segment),
            end: seal.end,
            successor: id(seal.successor),
        };
        self.metadata.submit(command).await.map(drop)
    }
}

#[async_trait]
impl SuccessorSource for MetaSource {
    async fn prepare(&self, request: Request) -> Result<(), SourceError> {
        let (successor, predecessor) = (request.successor, id(request.predecessor));
        match self.prepare_alone(successor, predecessor).await {
            Err(SourceError::Retry(error)) if is_behind(&*error) => {
                self.follow().await?;
                self.prepare_alone(successor, predecessor).await
            }
            outcome => outcome,
        }
    }

    async fn sealed(&self, seal: Seal) -> Result<(), SourceError> {
        match self.seal(seal).await {
            Err(MetaError::Refused(Rejection::NotActive { .. })) => {
                self.follow().await?;
                if !self.is_bound(seal.successor, seal.end) {
                    self.seal(seal).await.map_err(failure)?;
                }
            }
            Err(MetaError::Refused(Rejection::SealedOtherwise { end, .. })) if end == seal.end => {}
            Err(MetaError::Refused(Rejection::NotPrepared(_))) => {
                let (segment, successor) = (seal.segment, seal.successor);
                let successor = Ticket {
                    segment: successor,
                    ..segment
                };
                self.prepare_alone(successor, id(segment.segment)).await?;
                self.seal(seal).await.map_err(failure)?;
            }
            outcome => outcome.map_err(failure)?,
        }
        // Record the log start offset, which retention may have advanced. On failure, the next roll retries.
        // The seal has brought the chain up to date, so the log's segments need not be listed.
        let (start, mode) = (self.log.start_offset(), ReconcileMode::Running);
        let recorded = reconcile::reconcile(&self.metadata, self.partition, &[], start, mode).await;
        if let Err(error) = recorded {
            tracing::debug!(partition = %self.partition, %error, "cannot record the log start offset");
        }
        Ok(())
    }

    async fn abandon(&self, successor: Ticket) -> Result<(), SourceError> {
        let command = Operation::AbandonSegment {
            partition: self.partition,
            epoch: successor.epoch.0,
            segment: id(successor.segment),
        };
        match self.metadata.submit(command).await {
            Err(MetaError::Refused(Rejection::NotPrepared(_))) => Ok(()),
            outcome => outcome.map(drop).map_err(failure),
        }
    }
}

fn id(segment: sq_roll::SegmentId) -> SegmentId {
    SegmentId(segment.0)
}

fn retry(reason: &'static str) -> SourceError {
    SourceError::Retry(reason.into())
}

/// Whether the metadata lacks segments that the log holds.
fn is_behind(error: &(dyn std::error::Error + Send + Sync + 'static)) -> bool {
    matches!(
        error.downcast_ref(),
        Some(MetaError::Refused(Rejection::NotActive { .. }))
    )
}

/// Converts a failed metadata command into an error for the roll driver.
fn failure(error: MetaError) -> SourceError {
    match error {
        MetaError::Refused(Rejection::Epoch { given, current }) if current > given => {
            SourceError::Fenced(Epoch(current))
        }
        MetaError::Refused(Rejection::NotElected(epoch)) => SourceError::Fenced(Epoch(epoch)),
        MetaError::Refused(Rejection::UnknownPartition(_)) => SourceError::Deleted,
        MetaError::Refused(Rejection::SegmentIdTaken(_) | Rejection::SealedOtherwise { .. }) => {
            SourceError::Final(Box::new(error))
        }
        error => SourceError::Retry(Box::new(error)),
    }
}
