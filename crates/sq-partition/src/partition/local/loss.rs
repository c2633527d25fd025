//! Detects lost partition files, and resumes after the lost offsets once an operator accepts the loss.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sq_meta::MetaState;
use sq_sim::FileSystem;
use sq_storage::{WalConfig, WalWriter};
use sq_util::atomic_file;

use super::end_offset_recorder::EndOffsetRecorder;
use crate::data_dir::end_offset_record::{self, EndOffsetRecord};
use crate::data_dir::layout::ACCEPT_LOSS_FILE;
use crate::partition::{PartitionEnv, PartitionId};

pub(super) const REMEDY: &str = "restore or mount the missing files; or, to continue without the lost records, create \
    an empty file named accept-data-loss in the partition directory (create the directory if needed)";

/// Leaves room below Kafka's largest offset.
const MAX_RESUME_OFFSET: u64 = 1 << 62;

/// What the files outside a partition's directory prove about its log.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    record_path: Option<PathBuf>,
    recorded_end: Option<u64>,
    /// Every lower offset was acknowledged, according to the end offset record or the metadata.
    end_offset: u64,
    /// The log must not start after this offset, where its archive ends.
    latest_start: Option<u64>,
    is_accepted: AtomicBool,
}

/// `None` if the log may start anywhere. Opening a log records its start in the metadata, so a
/// recorded start after the archive's end is a loss that an operator has accepted.
fn latest_start(state: &MetaState, id: sq_meta::PartitionId) -> Option<u64> {
    let (chain, archive) = (state.partition(id)?, state.archive(id)?);
    let is_in_use = !archive.segments.is_empty() || archive.pending_in(chain).is_some();
    (is_in_use && chain.log_start <= archive.end()).then(|| archive.end())
}

impl Evidence {
    pub(super) async fn read<F: FileSystem>(
        env: &PartitionEnv<F>,
        id: &PartitionId,
        data_dir: &Path,
    ) -> io::Result<Self> {
        let known = env.metadata.as_ref().and_then(|metadata| {
            let id = metadata.partition_id(&id.topic, id.partition)?;
            let state = metadata.state();
            let archived = state.archived_end(id);
            let sealed = state.partition(id)?.active.base.max(archived);
            Some((id, sealed, latest_start(&state, id)))
        });
        let Some((known, sealed, latest_start)) = known else {
            return Ok(Self::default());
        };
        let path = end_offset_record::path(data_dir, known);
        let found = EndOffsetRecord::read(&*env.fs, &path).await?;
        let recorded_end = found.as_ref().map(|found| found.end_offset);
        if let Some(found) = found.filter(|found| found.topic != id.topic) {
            // Offline tools find the log by this name.
            let topic = id.topic.clone();
            super::end_offset_recorder::write(EndOffsetRecord { topic, ..found }, &*env.fs, &path)
                .await;
        }
        Ok(Self {
            record_path: Some(path),
            recorded_end,
            end_offset: sealed.max(recorded_end.unwrap_or(0)),
            latest_start,
            is_accepted: AtomicBool::new(false),
        })
    }

    /// Describes the loss if the recovered log is shorter than the evidence.
    pub(super) async fn find_loss<F: FileSystem>(
        &self,
        fs: &F,
        log: &WalWriter<F>,
    ) -> Option<String> {
        let (dir, end, proven) = (log.dir(), log.next_offset(), self.end_offset);
        if end < proven {
            return Some(format!(
                "acknowledged records are missing from {}: the log ends at offset {end}, but had reached {proven}",
                dir.display()
            ));
        }
        let start = log.reader().start_offset();
        if let Some(archived) = self.latest_start.filter(|archived| *archived < start)
            && !self.is_accepted.load(Ordering::Relaxed)
        {
            return Some(format!(
                "offsets {archived}..{start} are neither in {} nor in the archive that the metadata lists: \
                 segments are missing, or the metadata is out of date",
                dir.display()
            ));
        }
        // A recovery point is a lower bound: later offsets may have been acknowledged too.
        if let Some(damage) = log.recovery_report().damage.last()
            && damage.evidence == sq_storage::Evidence::Readable(end)
            && damage.offsets.end == end
        {
            return Some(format!(
                "acknowledged records are missing from {}: it ends at offset {}, but had reached {end}",
                damage.path.display(),
                damage.offsets.start
            ));
        }
        // With a sync interval, the directory is durable before any offset is.
        let is_gone = end == 0
            && self.recorded_end.is_some()
            && fs
                .list_dir(dir)
                .await
                .is_err_and(|e| e.kind() == ErrorKind::NotFound);
        is_gone.then(|| format!("partition directory {} is missing", dir.display()))
    }

    pub(super) async fn into_recorder<F: FileSystem>(
        self,
        env: &PartitionEnv<F>,
        log: &WalWriter<F>,
    ) -> Option<EndOffsetRecorder<F>> {
        Some(EndOffsetRecorder::start(env, self.record_path?, self.recorded_end, log).await)
    }

    /// If the operator has accepted the loss, moves the end of the log past the lost offsets.
    /// The operator's file is removed last, so a crash repeats the repair.
    pub(super) async fn repair_if_accepted<F: FileSystem>(
        &self,
        env: &PartitionEnv<F>,
        id: &PartitionId,
        config: &WalConfig,
        dir: &Path,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let path = dir.join(ACCEPT_LOSS_FILE);
        let Some(content) = atomic_file::read_whole(&*env.fs, &path, 64).await? else {
            return Ok(());
        };
        if let Some(metadata) = &env.metadata
            && let Some(known) = metadata.partition_id(&id.topic, id.partition)
        {
            metadata.state().check_may_lose(known.topic)?;
        }
        let requested = parse_offset(&content).ok_or_else(|| {
            format!(
                "{} must be empty or hold an offset up to {MAX_RESUME_OFFSET}",
                path.display()
            )
        })?;
        let mut config = config.clone();
        let mut log = loop {
            let (fs, clock) = (Arc::clone(&env.fs), Arc::clone(&env.clock));
            let names = (id.topic.clone(), super::owner::former_name(env, id));
            match WalWriter::open_as(fs, config.clone(), names, id.partition, clock, None).await {
                // Recovery treats an empty file as a damaged segment and serves the others.
                Err(sq_storage::Error::MissingSegment { path, .. }) => {
                    drop(env.fs.create_new(&path).await?);
                }
                Err(sq_storage::Error::UnknownStart { .. }) => config.serve_around_missing = true,
                opened => break opened?,
            }
        };
        let next_offset = log.next_offset().max(self.end_offset).max(requested);
        log.skip_to(next_offset).await?;
        if self.latest_start.is_some() {
            // The metadata can record a start offset only up to the active segment's base.
            log.close_active_segment().await?;
        }
        log.close().await?;
        self.is_accepted.store(true, Ordering::Relaxed);
        env.fs.remove_file(&path).await?;
        env.fs.sync_dir(dir).await?;
        tracing::warn!(target: "sq_broker::partition::local::loss",
            %id, next_offset, "data loss accepted; the partition resumes after the lost offsets");
        Ok(())
    }
}

fn parse_offset(content: &[u8]) -> Option<u64> {
    match str::from_utf8(content).ok()?.trim() {
        "" => Some(0),
        text => text
            .parse()
            .ok()
            .filter(|offset| *offset <= MAX_RESUME_OFFSET),
    }
}
