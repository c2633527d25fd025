//! Reconciles a partition's segment chain in the metadata with its local log.
//!
//! Rolls do not wait for the metadata, so it may lag and the log is authoritative. If the metadata is
//! ahead of the log, records were lost.

use std::sync::Arc;
use std::time::Duration;

use sq_macros::boxed;
use sq_meta::{LinkState, NewSegment, Operation, Partition, PartitionId, ReplicaSet, SegmentId};
use sq_roll::{Epoch, Start};
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{LogReader, SegmentInfo, WalWriter};

use super::{MetaError, Metadata};

/// How long opening a log waits for the metadata to catch up. The wait delays other opens and the log's requests.
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A reconciliation error.
#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    /// The partition is not in the metadata.
    #[error("partition {0} is not in the metadata")]
    Unknown(PartitionId),
    /// This broker is not the partition's sole leader.
    #[error("this broker is not the partition's sole leader")]
    NotOurs,
    /// Durable records are missing from the log.
    #[error(
        "acknowledged records are missing: the log ends at offset {end}, but had reached {sealed}"
    )]
    Lost {
        /// The active segment's base offset in the metadata.
        sealed: u64,
        /// The log end offset.
        end: u64,
    },
    /// The metadata could not be updated.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

/// One segment of a log: its id, and its first offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalSegment {
    /// Its id.
    pub id: SegmentId,
    /// Its first offset.
    pub base: u64,
}

impl From<&SegmentInfo> for LocalSegment {
    fn from(segment: &SegmentInfo) -> Self {
        Self {
            id: SegmentId(segment.id),
            base: segment.base_offset,
        }
    }
}

/// Whether the log is accepting appends during reconciliation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReconcileMode {
    /// It is not, so unused successors are abandoned.
    Opening,
    /// It is, so prepared successors are kept.
    Running,
}

/// Whether `held` follows the metadata's active segment and is not yet bound to an offset there.
fn continues(partition: &Partition, held: &LocalSegment) -> bool {
    let link = partition.find(held.id);
    let is_bound = link.is_some_and(|link| link.state != LinkState::Prepared);
    held.base >= partition.active.base && !is_bound
}

/// Returns the next command that brings the metadata up to date with the log, or `None` if it is.
pub fn next_step(
    id: PartitionId,
    partition: &Partition,
    held: &[LocalSegment],
    log_start: u64,
    rest: ReconcileMode,
) -> Option<Operation> {
    let (epoch, active) = (partition.epoch, &partition.active);
    // Skip earlier segments: empty ones may have been dropped already, and share the active one's base offset.
    let after = held.iter().position(|h| h.id == active.segment.id);
    let unknown = held
        .iter()
        .skip(after.map_or(0, |at| at + 1))
        .find(|held| continues(partition, held));
    match (unknown, &partition.prepared) {
        (Some(next), Some(prepared)) if prepared.id == next.id => Some(Operation::SealSegment {
            partition: id,
            epoch,
            segment: active.segment.id,
            end: next.base,
            successor: next.id,
        }),
        (Some(_), Some(prepared)) => Some(Operation::AbandonSegment {
            partition: id,
            epoch,
            segment: prepared.id,
        }),
        (Some(next), None) => Some(Operation::PrepareSegment {
            partition: id,
            epoch,
            predecessor: active.segment.id,
            attempt: partition.attempt,
            successor: NewSegment {
                id: next.id,
                replicas: ReplicaSet::of(partition.leader),
            },
        }),
        (None, Some(prepared)) if rest == ReconcileMode::Opening => {
            Some(Operation::AbandonSegment {
                partition: id,
                epoch,
                segment: prepared.id,
            })
        }
        (None, _) => {
            let log_start = log_start.min(active.base);
            (log_start > partition.log_start).then_some(Operation::AdvanceLogStart {
                partition: id,
                epoch,
                log_start,
            })
        }
    }
}

/// A partition as the metadata has it now.
///
/// # Errors
/// [`ChainError::Unknown`] and [`ChainError::NotOurs`].
fn ours(metadata: &Metadata, id: PartitionId) -> Result<Arc<Partition>, ChainError> {
    let state = metadata.applied();
    let partition = state.partition(id).ok_or(ChainError::Unknown(id))?;
    if partition.resumable_by(metadata.broker()) {
        Ok(Arc::clone(partition))
    } else {
        Err(ChainError::NotOurs)
    }
}

/// Updates the metadata to match `held`, the log's segments in order.
///
/// # Errors
/// [`ChainError`].
#[boxed]
pub async fn reconcile(
    metadata: &Metadata,
    id: PartitionId,
    held: &[LocalSegment],
    log_start: u64,
    rest: ReconcileMode,
) -> Result<Arc<Partition>, ChainError> {
    loop {
        let partition = ours(metadata, id)?;
        let Some(step) = next_step(id, &partition, held, log_start, rest) else {
            return Ok(partition);
        };
        // Dropped, so that the step need not copy the state.
        drop(partition);
        tracing::debug!(%id, ?step, "updating the metadata to match the log");
        metadata.submit(step).await?;
    }
}

/// Reconciles a log that is accepting appends.
///
/// # Errors
/// [`ChainError`].
#[boxed]
pub async fn follow(
    metadata: &Metadata,
    id: PartitionId,
    log: &LogReader<JournaledFileSystem>,
) -> Result<Arc<Partition>, ChainError> {
    let held: Vec<_> = log.segments().iter().map(LocalSegment::from).collect();
    reconcile(
        metadata,
        id,
        &held,
        log.start_offset(),
        ReconcileMode::Running,
    )
    .await
}

/// Reconciles a newly opened log and returns where appends resume.
///
/// Slow or unavailable metadata does not block the log; it catches up at the next roll or open.
///
/// # Errors
/// Any [`ChainError`] except [`ChainError::Meta`].
#[boxed]
pub async fn resume(
    metadata: &Metadata,
    id: PartitionId,
    writer: &WalWriter<JournaledFileSystem>,
) -> Result<Start, ChainError> {
    let before = ours(metadata, id)?;
    let (end, sealed) = (writer.next_offset(), before.active.base);
    if end < sealed {
        return Err(ChainError::Lost { sealed, end });
    }
    let reader = writer.reader();
    let mut held: Vec<_> = reader.segments().iter().map(LocalSegment::from).collect();
    let epoch = Epoch(before.epoch);
    let start = if goes_on(writer, &before) {
        Start::resume(writer, epoch)
    } else {
        let active = before.active.segment.id;
        let is_unused = sealed == end
            && !held.iter().any(|held| held.id == active)
            && !writer.has_removed(active.0);
        let fresh = if is_unused {
            active
        } else {
            let id = metadata.new_segment().id;
            held.push(LocalSegment { id, base: end });
            id
        };
        Start::empty(epoch, sq_roll::SegmentId(fresh.0), end)
    };
    drop(before);
    let bringing = reconcile(
        metadata,
        id,
        &held,
        reader.start_offset(),
        ReconcileMode::Opening,
    );
    let clock = writer.clock();
    let brought = tokio::select! {
        biased;
        brought = bringing => brought,
        () = clock.sleep(SUBMIT_TIMEOUT) => {
            let late = format!("no answer within {SUBMIT_TIMEOUT:?}");
            Err(MetaError::InDoubt(late).into())
        }
    };
    match brought {
        Ok(_) => Ok(start),
        Err(ChainError::Meta(error)) => {
            tracing::warn!(%id, %error, "failed to update the metadata; retrying at the next roll");
            Ok(start)
        }
        Err(error) => Err(error),
    }
}

/// Whether appends can resume in the log's active segment. They cannot if the metadata has sealed
/// it: a seal commits once the crossing record is acknowledged, possibly before it is synced, so a
/// power loss can keep the seal and lose the record.
fn goes_on(writer: &WalWriter<JournaledFileSystem>, partition: &Partition) -> bool {
    writer.active_segment().is_some_and(|open| {
        let open = LocalSegment {
            id: SegmentId(open.id),
            base: open.base_offset,
        };
        open.id == partition.active.segment.id || continues(partition, &open)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use sq_meta::{BrokerId, MetaState, NewPartition, NewTopic};

    use super::super::reconcile_tests::{broker, partition, topic};
    use super::*;

    fn state(active: u64, base: u64, prepared: Option<u64>) -> MetaState {
        let here = |id| NewSegment {
            id: SegmentId(id),
            replicas: ReplicaSet::of(BrokerId(1)),
        };
        let mut state = MetaState::default();
        state
            .execute(&Operation::RegisterBroker(broker(1)))
            .unwrap();
        let new = NewTopic {
            id: topic().id,
            name: topic().name,
            configs: BTreeMap::new(),
            partitions: vec![NewPartition {
                log_start: base,
                active_base: base,
                ..NewPartition::empty(BrokerId(1), here(active))
            }],
        };
        state.execute(&Operation::CreateTopic(new)).unwrap();
        if let Some(prepared) = prepared {
            let prepare = Operation::PrepareSegment {
                partition: partition(),
                epoch: 0,
                predecessor: SegmentId(active),
                attempt: 0,
                successor: here(prepared),
            };
            state.execute(&prepare).unwrap();
        }
        state
    }

    proptest! {
        #[test]
        fn reconciliation_converges_on_any_log_that_extends_the_metadata(
            base in 0_u64..100,
            lengths in proptest::collection::vec(0_u64..5, 0..6),
            knows_active: bool,
            prepared in proptest::option::of(0_usize..8),
            log_start in 0_u64..120,
            opening: bool,
        ) {
            // Ids start at 10. The metadata's prepared successor may or may not be in the log.
            let mut held = Vec::new();
            let mut at = base;
            for (id, length) in (10..).zip(&lengths) {
                held.push(LocalSegment { id: SegmentId(id), base: at });
                at += length;
            }
            let active = if knows_active { 10 } else { 1 };
            let prepared = prepared.map(|n| n as u64 + 11);
            let mut state = state(active, base, prepared);
            let rest = if opening { ReconcileMode::Opening } else { ReconcileMode::Running };
            let mut steps = 0;
            while let Some(step) = {
                let known = state.partition(partition()).unwrap();
                next_step(partition(), known, &held, log_start, rest)
            } {
                state.execute(&step).unwrap();
                state.validate().unwrap();
                steps += 1;
                prop_assert!(steps <= 2 * lengths.len() + 3, "it does not end");
            }
            let known = state.partition(partition()).unwrap();
            if let Some(last) = held.last() {
                prop_assert_eq!(known.active.segment.id, last.id);
                prop_assert_eq!(known.active.base, last.base);
            }
            prop_assert!(!opening || known.prepared.is_none());
            for held in held.iter().filter(|held| held.base >= known.log_start) {
                let found = known.find(held.id);
                let is_empty_and_gone = held.base == known.log_start && found.is_none();
                prop_assert!(found.is_some() || is_empty_and_gone);
            }
            prop_assert_eq!(known.log_start, log_start.min(known.active.base).max(base));
        }
    }
}
