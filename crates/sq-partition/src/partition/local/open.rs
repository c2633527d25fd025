//! Opens a partition: recovers its log and producer state, and checks for lost files.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use sq_roll::{Epoch, LocalSource, Start};
use sq_sim::FileSystem;
use sq_storage::journal::{JournaledFileSystem, open_wal};
use sq_storage::scheduler::IoClass;
use sq_storage::wal::CACHED_MARK;
use sq_storage::wal::manifest::MANIFEST_NAME;
use sq_storage::{Damage, RecoveryReport, WalConfig, WalWriter};

use super::loss::{Accepted, Evidence, REMEDY};
use super::offline::{Loss, OpenOutcome};
use super::writer::PartitionHead;
use super::{caching, owner};
use crate::data_dir::layout;
use crate::metadata::{MetaSource, reconcile};
use crate::migrate::producer_snapshots;
use crate::partition::archive::ArchiveView;
use crate::partition::state::producers::ProducerTable;
use crate::partition::state::{PartitionState, SharedState, StateLoader, snapshot_source};
use crate::partition::{PartitionEnv, PartitionId};

/// A partition that is ready for appends.
pub(crate) struct Opened {
    pub(crate) head: PartitionHead,
    pub(crate) state: SharedState,
    /// The epoch for new writes.
    pub(crate) leader_epoch: i32,
}

/// Why a log failed to open.
#[derive(Debug)]
pub(crate) struct NotOpened {
    pub(crate) reason: String,
    /// The remedy, if it needs an operator.
    pub(crate) advice: Option<&'static str>,
    /// Set if the log opens once this is accepted.
    pub(crate) loss: Option<Loss>,
}

impl NotOpened {
    pub(super) fn outcome(&self) -> OpenOutcome {
        match (&self.loss, self.advice) {
            (Some(loss), _) => OpenOutcome::Lost(loss.clone()),
            (None, Some(advice)) => OpenOutcome::Failed(format!("{}; {advice}", self.reason)),
            (None, None) => OpenOutcome::Failed(self.reason.clone()),
        }
    }
}

impl From<String> for NotOpened {
    fn from(reason: String) -> Self {
        Self {
            reason,
            advice: None,
            loss: None,
        }
    }
}

impl From<Loss> for NotOpened {
    fn from(loss: Loss) -> Self {
        Self {
            reason: loss.reason.clone(),
            advice: Some(REMEDY),
            loss: Some(loss),
        }
    }
}

impl From<sq_storage::Error> for NotOpened {
    fn from(error: sq_storage::Error) -> Self {
        error.to_string().into()
    }
}

/// Opens the log and recovers its producer state.
pub(crate) async fn open(
    env: &PartitionEnv,
    id: &PartitionId,
    config: WalConfig,
    leader_epoch: i32,
    accepted: Option<&Loss>,
) -> Result<Opened, NotOpened> {
    let gap_epoch = (leader_epoch - 1).max(0);
    let accepted = accepted.map(|loss| Accepted { loss, gap_epoch });
    let Recovered {
        mut writer,
        mut state,
        evidence,
        gap_epoch,
    } = recover(env, id, config, leader_epoch, accepted).await?;
    let given = leader_epoch;
    let leader_epoch = gap_epoch.unwrap_or_else(|| state.epochs.above_all(given));
    if leader_epoch != given {
        tracing::warn!(%id, given, leader_epoch,
            "the log has a higher leader epoch than the broker; the @epoch file was lost or the log was copied from another broker");
    }
    if gap_epoch.is_none() {
        state.epochs.begin(leader_epoch, writer.next_offset());
    }
    let state = Arc::new(Mutex::new(state));
    writer.set_snapshot_source(snapshot_source(&state));

    if gap_epoch.is_some() {
        Box::pin(caching::record_loss(env, id, writer.next_offset())).await;
    }
    let recorder = evidence.into_recorder(env, &writer).await;
    let mut head = head(env, id, writer).await?;
    head.recorder = recorder;
    Ok(Opened {
        head,
        state,
        leader_epoch,
    })
}

/// A recovered log that has passed the check for lost files.
pub(super) struct Recovered {
    pub(super) writer: WalWriter<JournaledFileSystem>,
    pub(super) state: PartitionState,
    evidence: Evidence,
    /// The epoch that has begun with a gap for cached writes.
    gap_epoch: Option<i32>,
}

pub(super) async fn recover(
    env: &PartitionEnv,
    id: &PartitionId,
    config: WalConfig,
    leader_epoch: i32,
    accepted: Option<Accepted<'_>>,
) -> Result<Recovered, NotOpened> {
    let (fs, clock) = (Arc::clone(&env.fs), Arc::clone(&env.clock));
    let (topic, partition, limits) = (id.topic.clone(), id.partition, env.limits.producers);
    let directory = config.data_dir.join(topic.as_str());
    let directory = directory.join(partition.to_string());
    let files = layout::list(&*env.fs, &directory).await;
    let files = files.map_err(|e| e.to_string())?;
    if let Err(reason) = owner::check(env, id, &directory, &files).await {
        let advice = Some(owner::REMEDY);
        return Err(NotOpened {
            reason,
            advice,
            loss: None,
        });
    }
    let evidence = Evidence::read(env, id, &config.data_dir)
        .await
        .map_err(|e| e.to_string())?;
    evidence
        .repair_if_accepted(env, id, &config, &directory, accepted)
        .await
        .map_err(|e| e.to_string())?;
    if files.iter().any(|file| file.name == CACHED_MARK) {
        let cleared = env.fs.clear_cached_mark(&directory).await;
        cleared.map_err(|e| e.to_string())?;
    }
    let knows_start = has_manifest(&*env.fs, &directory).await;
    let decode = |bytes: &[u8]| {
        ProducerTable::decode_snapshot(bytes, limits).map(|(table, _, end)| (table, end))
    };
    let mut legacy = producer_snapshots::load(&*env.fs, &directory, decode)
        .await
        .map_err(|e| format!("producer snapshots in {}: {e}", directory.display()))?;
    let mut loader = StateLoader::new(limits, legacy.newest.take());
    let names = (topic, owner::former_name(env, id));
    let opening = async move {
        let visitor = &mut loader;
        let writer = open_wal(fs, config, names, partition, clock, Some(visitor)).await;
        writer.map(|writer| (writer, loader))
    };
    let opened = where_it_may_block(env, IoClass::Recovery.scope(opening)).await?;
    let (mut writer, loader) = opened.map_err(|error| match evidence.loss_in(&error) {
        Some(loss) => NotOpened::from(loss),
        None => NotOpened::from(error),
    })?;
    let has_files = files.iter().any(layout::is_log_file);
    if let Some(loss) = evidence.find_loss(&*env.fs, &writer, has_files).await {
        return Err(loss.into());
    }
    if loader.has_snapshot {
        legacy.remove(&*env.fs).await;
    }
    report(id, writer.recovery_report());
    let mut state = loader.finish(writer.next_offset());
    state.producers.expire(env.expiry_clock().earliest_ms());
    if state.transactions.pruned_to() > writer.reader().start_offset() {
        // A crash undid a deletion, but the outcomes of its transactions are gone.
        writer.advance_start(state.transactions.pruned_to()).await?;
    }
    // The new epoch tells a consumer that checks for truncation where the old records end.
    let gap_epoch = writer
        .may_be_short()
        .then(|| state.epochs.above_all(leader_epoch));
    if let Some(epoch) = gap_epoch {
        let skipping = caching::skip_unsynced(id, &mut writer, &mut state, epoch);
        Box::pin(skipping).await?;
        if let Some(metadata) = &env.metadata {
            metadata.count_possible_loss();
        }
    }
    let live_start = writer.reader().start_offset();
    state.report_doubts(id, live_start);
    let archive = ArchiveView::named(env, id);
    state
        .epochs
        .forget_below(archive.map_or(live_start, |a| a.start_offset(live_start)));
    if !knows_start {
        report_start(env, id, &writer);
    }
    Ok(Recovered {
        writer,
        state,
        evidence,
        gap_epoch,
    })
}

/// Keeps a recovery's checksums off the workers, and saves it a thread switch for each call.
async fn where_it_may_block<T: Send + 'static>(
    env: &PartitionEnv,
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, String> {
    match sq_sim::task::rounds(&*env.clock) {
        Some(rounds) => rounds.on_thread(work).await.map_err(|e| e.to_string()),
        None => Ok(work.await),
    }
}

/// Wraps the writer for rolling. If there is a metadata log, it is reconciled first and then records the rolls.
async fn head(
    env: &PartitionEnv,
    id: &PartitionId,
    writer: WalWriter<JournaledFileSystem>,
) -> Result<PartitionHead, String> {
    let Some(metadata) = &env.metadata else {
        let start = Start::resume(&writer, Epoch(0));
        return Ok(PartitionHead::new(env, writer, start, LocalSource));
    };
    let known = metadata.partition_id(&id.topic, id.partition);
    let known = known.ok_or("its topic is deleted")?;
    let start = reconcile::resume(metadata, known, &writer)
        .await
        .map_err(|e| e.to_string())?;
    let source = MetaSource::new(metadata.clone(), known, writer.reader());
    Ok(PartitionHead::new(env, writer, start, source))
}

/// Whether the log has a manifest, which records deletions. Other errors are left for the open to report.
async fn has_manifest(fs: &dyn FileSystem, directory: &Path) -> bool {
    let found = fs.open_read_only(&directory.join(MANIFEST_NAME)).await;
    !matches!(found, Err(error) if error.kind() == io::ErrorKind::NotFound)
}

/// Reports a log without a manifest that starts after the metadata's start offset: segments may be missing.
fn report_start(env: &PartitionEnv, id: &PartitionId, writer: &WalWriter<JournaledFileSystem>) {
    let Some(metadata) = &env.metadata else {
        return;
    };
    let known = metadata.partition_id(&id.topic, id.partition);
    let state = metadata.applied();
    let known = known.and_then(|known| state.partition(known));
    let start = writer.reader().start_offset();
    if let Some(before) = known.map(|partition| partition.log_start)
        && before < start
    {
        tracing::error!(%id, before, start,
            "the manifest is missing and the log starts after its known start offset: acknowledged records may be lost; restore the earlier segments from a backup");
    }
}

/// Logs the recovery findings that may need an operator.
fn report(id: &PartitionId, report: &RecoveryReport) {
    for Damage {
        path,
        position,
        offsets,
        reason,
        evidence,
    } in &report.damage
    {
        let (path, topic, partition) = (path.display(), &id.topic, id.partition);
        let remedy = if topic.as_str().starts_with("__sq_") {
            "see \"A damaged state log\" in sq/docs/recovery.md".to_owned()
        } else {
            format!("give them up with `sq topic skip-damage {topic} --partition {partition}`")
        };
        tracing::error!(%id, %path, position, ?offsets, %reason, %evidence,
            "acknowledged records are damaged; restore the segment, or {remedy}");
    }
    if let Some(tail) = &report.unacknowledged_tail {
        let path = tail.path.display();
        tracing::warn!(%id, %path, position = tail.position, offset = tail.offset,
            "ignoring a torn write at the end of the log");
    }
}
