//! Converts the logs of a standalone broker into replicas when it first starts as a cluster member.
//!
//! The standalone logs stay authoritative until all are copied, so an interrupted import starts over.

use std::error::Error;

use bytes::Bytes;
use sq_macros::boxed;
use sq_meta::{Operation, ReplicaSet};
use sq_replication::membership::has_replica_store;
use sq_replication::{Entry, ReplicaError, Replicator};
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{LogReader, ReadError};

use super::open::{Recovered, recover};
use crate::data_dir::DataDir;
use crate::metadata::Metadata;
use crate::metadata::reconcile::{self, ChainError, LocalSegment, ReconcileMode};
use crate::partition::{PartitionEnv, PartitionId};

const READ_BYTES: usize = 8 << 20;

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

/// Imports and deletes the standalone logs, unless that is done. Call it before [`Replicator::start`].
#[boxed]
pub async fn import_standalone(
    env: &PartitionEnv,
    data_dir: &DataDir,
    replicator: &Replicator,
) -> Result<()> {
    let metadata = env.metadata.as_ref().ok_or("the broker has no metadata")?;
    // If only the marker of a finished import is lost, importing empty logs would hide the replicas.
    let was_imported =
        !data_dir.holds_topics() && has_replica_store(&*env.fs, data_dir.path()).await?;
    if data_dir.needs_import().await? && !was_imported {
        if let Some((_, error)) = data_dir
            .move_all_held(&metadata.applied().keep())
            .await?
            .pop()
        {
            return Err(format!("cannot move a deleted topic's directory: {error}").into());
        }
        let imports = local_partitions(env, metadata);
        // The quick step comes first for all, before brokers that join can begin a failover.
        for import in &imports {
            Box::pin(import.update_metadata(data_dir.leader_epoch()))
                .await
                .map_err(|e| import.describe(&*e))?;
        }
        for import in &imports {
            Box::pin(import.copy(replicator))
                .await
                .map_err(|e| import.describe(&*e))?;
        }
    }
    Ok(data_dir.finish_import(&metadata.applied().keep()).await?)
}

struct Import<'a> {
    env: &'a PartitionEnv,
    metadata: &'a Metadata,
    name: PartitionId,
    id: sq_meta::PartitionId,
}

fn local_partitions<'a>(env: &'a PartitionEnv, metadata: &'a Metadata) -> Vec<Import<'a>> {
    let (state, alone) = (metadata.applied(), ReplicaSet::of(metadata.broker()));
    let mut imports = Vec::new();
    for topic in state.topics() {
        for (partition, chain) in (0..).zip(&topic.partitions) {
            if chain.active.segment.replicas == alone {
                let name = PartitionId {
                    topic: topic.name.clone(),
                    partition,
                };
                let id = sq_meta::PartitionId {
                    topic: topic.id,
                    partition,
                };
                imports.push(Import {
                    env,
                    metadata,
                    name,
                    id,
                });
            }
        }
    }
    imports
}

impl Import<'_> {
    fn describe(&self, error: &dyn Error) -> String {
        format!(
            "cannot import partition {} into the cluster: {error}",
            self.name
        )
    }

    async fn recover(&self, leader_epoch: i32) -> Result<Recovered> {
        recover(self.env, &self.name, self.env.wal.clone(), leader_epoch, None)
            .await
            .map_err(|error| match error.advice {
                // No command reaches a broker that cannot start.
                Some(_) if error.loss.is_some() => format!(
                    "{}; restore or mount the missing files. To continue without them, create an empty file \
                     named accept-data-loss in the partition directory (create the directory if needed)",
                    error.reason
                ).into(),
                Some(advice) => format!("{}; {advice}", error.reason).into(),
                None => error.reason.into(),
            })
    }

    /// Records the log's segments, start offset and leader epoch in the metadata.
    async fn update_metadata(&self, directory_epoch: i32) -> Result<()> {
        let Recovered {
            writer,
            state: recovered,
            ..
        } = self.recover(directory_epoch).await?;
        let (metadata, partition, log) = (self.metadata, self.id, writer.reader());
        writer.abandon().await;
        let mut held: Vec<_> = log.segments().iter().map(LocalSegment::from).collect();
        let log_start = log.start_offset();
        if held.is_empty() && log_start > 0 {
            held.push(LocalSegment {
                id: metadata.new_segment().id,
                base: log_start,
            });
        }
        match reconcile::reconcile(
            metadata,
            partition,
            &held,
            log_start,
            ReconcileMode::Opening,
        )
        .await
        {
            // A failover began after an interrupted import. The copy follows the chain as it is.
            Err(ChainError::NotOurs) => {}
            chain => {
                let epoch = chain?.epoch;
                metadata
                    .propose(Operation::SetLogStart {
                        partition,
                        epoch,
                        log_start,
                    })
                    .await?;
            }
        }
        let epoch = recovered.epochs.above_all(directory_epoch).cast_unsigned();
        metadata
            .propose(Operation::RaiseEpoch { partition, epoch })
            .await?;
        Ok(())
    }

    async fn copy(&self, replicator: &Replicator) -> Result<()> {
        let Recovered { writer, state, .. } = self.recover(0).await?;
        let Some(chain) = self.metadata.applied().partition(self.id).cloned() else {
            return Ok(());
        };
        let (log, end) = (writer.reader(), writer.next_offset());
        let mut segments: Vec<_> = chain
            .sealed
            .iter()
            .map(|s| (&s.segment, s.base..s.end))
            .collect();
        segments.push((&chain.active.segment, chain.active.base..end));
        segments.retain(|(_, offsets)| !offsets.is_empty());
        for (segment, offsets) in segments {
            let until = offsets.end;
            replicator
                .import(self.id, segment, offsets, |from| entries(&log, from, until))
                .await?;
        }
        if end > 0 {
            replicator
                .import_state(self.id, end, state.snapshot(end))
                .await?;
            tracing::info!(id = %self.name, end_offset = end, "imported a standalone partition");
        }
        writer.abandon().await;
        Ok(())
    }
}

/// Reads the entries that start at `from`. Deleted or damaged offsets become an empty entry.
async fn entries(
    log: &LogReader<JournaledFileSystem>,
    from: u64,
    until: u64,
) -> Result<Vec<Entry>, ReplicaError> {
    let offset = from.max(log.start_offset());
    let (next, frames) = match log.read(offset, READ_BYTES).await {
        Err(ReadError::Damaged(error)) => {
            tracing::error!(%error, "skipping damaged records during the import");
            (log.skip_damage(offset).await?, Vec::new())
        }
        Err(error) => return Err(error.into()),
        Ok(frames) => (
            frames.first().map_or(offset, |frame| frame.base_offset),
            frames,
        ),
    };
    if next > from {
        let count = u32::try_from(next.min(until) - from).unwrap_or(u32::MAX);
        let mut gap = Entry::new(Bytes::new(), count, -1);
        gap.offset = from;
        return Ok(vec![gap]);
    }
    let entries = frames.into_iter().map(|frame| {
        let mut entry = Entry::new(
            frame.payload.to_bytes(),
            frame.record_count,
            frame.max_timestamp_ms,
        );
        entry.offset = frame.base_offset;
        entry.append_time_ms = frame.append_time_ms;
        entry.leader_epoch = frame.leader_epoch;
        entry
    });
    Ok(entries.collect())
}
