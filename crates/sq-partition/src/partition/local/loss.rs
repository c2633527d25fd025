//! Detects lost partition files, and resumes after the lost offsets once an operator accepts the loss.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sq_meta::MetaState;
use sq_protocol::batch::empty_batch;
use sq_sim::{FileSystem, create_dir_durably};
use sq_storage::journal::{JournaledFileSystem, open_wal};
use sq_storage::{Batch, WalConfig, WalWriter};
use sq_util::atomic_file;

use super::end_offset_recorder::EndOffsetRecorder;
use super::offline::Loss;
use crate::data_dir::end_offset_record::{self, EndOffsetRecord};
use crate::data_dir::layout::ACCEPT_LOSS_FILE;
use crate::partition::{PartitionEnv, PartitionId};

pub(super) const REMEDY: &str = "restore or mount the missing files. Then run `sq topic recover --all`, which shows \
    what each offline partition still lacks, and with --yes continues without it";

/// A loss that an operator has accepted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Accepted<'a> {
    pub(super) loss: &'a Loss,
    /// At least that of any record in the log, and below that of the next.
    pub(super) gap_epoch: i32,
}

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
    pub(super) async fn read(
        env: &PartitionEnv,
        id: &PartitionId,
        data_dir: &Path,
    ) -> io::Result<Self> {
        let known = env.metadata.as_ref().and_then(|metadata| {
            let id = metadata.partition_id(&id.topic, id.partition)?;
            let state = metadata.applied();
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
    pub(super) async fn find_loss(
        &self,
        fs: &dyn FileSystem,
        log: &WalWriter<JournaledFileSystem>,
        has_files: bool,
    ) -> Option<Loss> {
        let (dir, end, proven) = (log.dir(), log.next_offset(), self.end_offset);
        let end_offset = end.max(proven);
        let loss = |reason, offsets, is_tail| Loss {
            reason,
            offsets,
            end_offset,
            is_tail,
        };
        // A recovery point is a lower bound: later offsets may have been acknowledged too.
        let short_file = log.recovery_report().damage.last().filter(|damage| {
            damage.evidence == sq_storage::Evidence::Readable(end) && damage.offsets.end == end
        });
        let readable = short_file.map_or(end, |damage| damage.offsets.start);
        if end < proven {
            let reason = format!(
                "acknowledged records are missing from {}: the log ends at offset {readable}, but had reached {proven}",
                dir.display()
            );
            return Some(loss(reason, readable..proven, has_files));
        }
        let start = log.reader().start_offset();
        if let Some(archived) = self.latest_start.filter(|archived| *archived < start)
            && !self.is_accepted.load(Ordering::Relaxed)
        {
            let reason = format!(
                "offsets {archived}..{start} are neither in {} nor in the archive that the metadata lists: \
                 segments are missing, or the metadata is out of date",
                dir.display()
            );
            return Some(loss(reason, archived..start, false));
        }
        if let Some(damage) = short_file {
            let reason = format!(
                "acknowledged records are missing from {}: it ends at offset {readable}, but had reached {end}",
                damage.path.display()
            );
            return Some(loss(reason, readable..end, true));
        }
        // With a sync interval, the directory is durable before any offset is.
        let is_gone = end == 0
            && self.recorded_end.is_some()
            && fs
                .list_dir(dir)
                .await
                .is_err_and(|e| e.kind() == ErrorKind::NotFound);
        let reason = || format!("partition directory {} is missing", dir.display());
        is_gone.then(|| loss(reason(), 0..0, false))
    }

    /// The loss that an error of opening the log stands for, if any.
    pub(super) fn loss_in(&self, error: &sq_storage::Error) -> Option<Loss> {
        let is_missing = matches!(
            error,
            sq_storage::Error::MissingSegment { .. } | sq_storage::Error::UnknownStart { .. }
        );
        is_missing.then(|| Loss {
            reason: error.to_string(),
            offsets: 0..0,
            end_offset: self.end_offset,
            is_tail: false,
        })
    }

    pub(super) async fn into_recorder(
        self,
        env: &PartitionEnv,
        log: &WalWriter<JournaledFileSystem>,
    ) -> Option<EndOffsetRecorder> {
        Some(EndOffsetRecorder::start(env, self.record_path?, self.recorded_end, log).await)
    }

    /// If the operator has accepted the loss, here or with a file, moves the end of the log past the
    /// lost offsets. The file is removed last, so a crash repeats the repair.
    pub(super) async fn repair_if_accepted(
        &self,
        env: &PartitionEnv,
        id: &PartitionId,
        config: &WalConfig,
        dir: &Path,
        accepted: Option<Accepted<'_>>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let path = dir.join(ACCEPT_LOSS_FILE);
        let content = atomic_file::read_whole(&*env.fs, &path, 64).await?;
        if content.is_none() && accepted.is_none() {
            return Ok(());
        }
        if let Some(metadata) = &env.metadata
            && let Some(known) = metadata.partition_id(&id.topic, id.partition)
        {
            metadata.applied().check_may_lose(known.topic)?;
        }
        let requested = parse_offset(&content.unwrap_or_default()).ok_or_else(|| {
            format!(
                "{} must be empty or hold an offset up to {MAX_RESUME_OFFSET}",
                path.display()
            )
        })?;
        create_dir_durably(&*env.fs, dir).await?;
        let mut config = config.clone();
        let mut log = loop {
            let (fs, clock) = (Arc::clone(&env.fs), Arc::clone(&env.clock));
            let names = (id.topic.clone(), super::owner::former_name(env, id));
            match open_wal(fs, config.clone(), names, id.partition, clock, None).await {
                // Recovery treats an empty file as a damaged segment and serves the others.
                Err(sq_storage::Error::MissingSegment { path, .. }) => {
                    drop(env.fs.create_new(&path).await?);
                }
                Err(sq_storage::Error::UnknownStart { .. }) => config.serve_around_missing = true,
                opened => break opened?,
            }
        };
        let next_offset = log.next_offset().max(self.end_offset).max(requested);
        if let Some(accepted) = accepted.filter(|accepted| accepted.loss.is_tail) {
            self.replace_tail(&*env.fs, &mut log, accepted).await?;
        }
        log.skip_to(next_offset).await?;
        if self.latest_start.is_some() {
            // The metadata can record a start offset only up to the active segment's base.
            log.close_active_segment().await?;
        }
        log.close().await?;
        self.is_accepted.store(true, Ordering::Relaxed);
        atomic_file::remove_if_there(&*env.fs, &path).await?;
        env.fs.sync_dir(dir).await?;
        let reason = accepted.map(|accepted| accepted.loss.reason.as_str());
        tracing::warn!(%id, next_offset, reason, "data loss accepted; the partition resumes after the lost offsets");
        Ok(())
    }

    /// Writes gaps for the lost end of a log. Consumers pass those, but would stop at damage.
    async fn replace_tail(
        &self,
        fs: &dyn FileSystem,
        log: &mut WalWriter<JournaledFileSystem>,
        Accepted { loss, gap_epoch }: Accepted<'_>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        if self.find_loss(fs, log, true).await.as_ref() != Some(loss) {
            return Err("the partition's files have just changed; try again".into());
        }
        let (topic, end_offset) = (log.topic().clone(), loss.end_offset);
        if let Some(path) = &self.record_path {
            // The truncation may remove the only other evidence of the end.
            EndOffsetRecord { topic, end_offset }
                .write(fs, path)
                .await?;
        }
        let from = loss.offsets.start.max(log.reader().start_offset());
        match log.truncate_from(from).await {
            // Nothing was changed, and the offsets stay damaged.
            Err(error) if error.action() == sq_storage::Action::Repair => {}
            truncated => truncated?,
        }
        while log.next_offset() < end_offset {
            let offset = log.next_offset();
            let count = i32::try_from(end_offset - offset).unwrap_or(i32::MAX);
            let gap = Batch {
                payload: vec![empty_batch(offset.cast_signed(), count, gap_epoch)],
                record_count: count.unsigned_abs(),
                max_timestamp_ms: -1,
                leader_epoch: gap_epoch.unsigned_abs(),
            };
            log.append_batches(&[gap]).await?;
        }
        // The metadata may list a later segment, which the next one must follow.
        log.close_active_segment().await?;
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
