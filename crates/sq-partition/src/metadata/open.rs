//! Opens the metadata log at start-up and migrates legacy metadata.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sq_macros::boxed;
use sq_meta::codec::Damage;
use sq_meta::{
    Broker, MetaLog, MetaLogConfig, NewPartition, NewSegment, Operation, SealedBefore, StartError,
    StoreConfig,
};
use sq_sim::{Clock, FileSystem};
use sq_storage::journal::{JournaledFileSystem, open_wal};
use sq_storage::{Reserve, SegmentIds, SegmentInfo, WalConfig};

use super::{Backend, MetaError, Metadata, TopicRecord};
use crate::data_dir::{DataDir, layout};
use crate::migrate::metadata_v1::{self, MetaImage};

/// The directory of the metadata log, in the data directory.
pub const META_LOG_DIR: &str = layout::META_LOG_DIR;

/// Why the metadata could not be opened. No topic's data was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Topic directories exist, but the metadata log is missing.
    #[error("{0} is missing but topic directories exist; restore the data directory from a backup")]
    Missing(PathBuf),
    /// Topic directories exist, but the metadata log is empty.
    #[error("{0} is empty but topic directories exist; restore the data directory from a backup")]
    Lost(PathBuf),
    /// The metadata log failed to start.
    #[error(transparent)]
    Log(#[from] StartError),
    /// The legacy metadata file is damaged.
    #[error("{path} is damaged: {damage}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The damage found.
        damage: Damage,
    },
    /// An I/O error.
    #[error("{path}: {error}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        error: io::Error,
    },
    /// Migrating the legacy metadata failed. The next start resumes it.
    #[error("failed to migrate the legacy metadata: {0}")]
    TakeOver(#[source] MetaError),
}

/// Gives the WAL settings of a topic.
pub type WalOf<'a> = dyn Fn(&TopicRecord) -> WalConfig + Sync + 'a;

/// The dependencies of the metadata log.
#[derive(Debug)]
pub struct Setup {
    /// The file system.
    pub fs: Arc<JournaledFileSystem>,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// This broker's registration.
    pub broker: Broker,
    /// The segment id generator.
    pub segment_ids: SegmentIds,
    /// Space to release when the disk is full.
    pub reserve: Option<Reserve>,
    /// An artificial delay for each commit, for tests and benchmarks.
    pub commit_delay: Duration,
}

/// Opens or creates the metadata log. `wal` gives a topic's log configuration, for migration.
///
/// The state is readable on return. Changes wait until the log is running.
///
/// # Errors
/// [`OpenError`].
#[boxed]
pub async fn open(
    data_dir: &DataDir,
    setup: Setup,
    wal: &WalOf<'_>,
) -> Result<Metadata, OpenError> {
    let fs = setup.fs;
    let dir = data_dir.path().join(META_LOG_DIR);
    let path = data_dir.path().join(metadata_v1::META_FILE);
    let before = match metadata_v1::read(&*fs, &path).await {
        Ok(file) => file
            .as_deref()
            .map(metadata_v1::decode)
            .transpose()
            .map_err(|damage| OpenError::Damaged { path, damage })?,
        Err(error) => return Err(OpenError::Io { path, error }),
    };
    let must_be_there = before.is_none() && data_dir.holds_topics();
    if must_be_there && is_missing(&*fs, &dir).await? {
        return Err(OpenError::Missing(dir));
    }
    let io = |error| OpenError::Io {
        path: data_dir.path().to_owned(),
        error,
    };
    let marks = data_dir.revision_marks();
    let required = marks.required().await.map_err(io)?;
    let mut config = MetaLogConfig::new(setup.broker.id, &dir);
    config.store = StoreConfig {
        segment_ids: setup.segment_ids.clone(),
        clock: setup.clock,
        reserve: setup.reserve,
        ..config.store
    };
    config.commit_delay = setup.commit_delay;
    let ignores_case = data_dir.ignores_case().await.map_err(io)?;
    let log = MetaLog::open(Arc::clone(&fs), config).await?;
    let metadata = Metadata::standalone(log.clone(), setup.broker, setup.segment_ids, ignores_case);
    if let Backend::Standalone(_, store) = &*metadata.backend {
        let _ = store.directory.set(data_dir.level());
    }
    // A broker registers before any topic is created, so a log without brokers is empty.
    if must_be_there && metadata.applied().brokers().len() == 0 {
        metadata.close().await;
        return Err(OpenError::Lost(dir));
    }
    let stored = metadata.applied().revision();
    if stored < required {
        metadata.close().await;
        return Err(io(marks.refusal(stored, required)));
    }
    if let Some(before) = before {
        let taken_over = take_over(&metadata, &fs, data_dir, &before, wal).await;
        if taken_over.is_err() {
            metadata.close().await;
        }
        taken_over?;
    }
    let registering = metadata.clone();
    sq_sim::task::spawn(async move {
        // A start that is refused shuts the log down, and has a message of its own.
        if let Err(error) = registering.register().await
            && !log.is_shut_down().await
        {
            tracing::warn!(%error, "failed to register this broker in the metadata");
        }
    });
    Ok(metadata)
}

async fn is_missing(fs: &dyn FileSystem, dir: &Path) -> Result<bool, OpenError> {
    match fs.list_dir(dir).await {
        Ok(entries) => Ok(entries.is_empty()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(OpenError::Io {
            path: dir.to_owned(),
            error,
        }),
    }
}

/// Imports the legacy metadata into the log, then removes its file. Every step is idempotent, and
/// nothing is served until the last completes.
async fn take_over(
    metadata: &Metadata,
    fs: &Arc<JournaledFileSystem>,
    data_dir: &DataDir,
    before: &MetaImage,
    wal: &WalOf<'_>,
) -> Result<(), OpenError> {
    let io = |error| OpenError::Io {
        path: data_dir.path().to_owned(),
        error,
    };
    for (id, name) in &before.deleting {
        if let Err(error) = data_dir.move_deleted(name, *id).await {
            // The directory is now an orphan, so no new topic adopts its data.
            tracing::error!(%id, %name, %error, "failed to rename a deleted topic's directory");
        }
    }
    let below = before.next_producer_id;
    let skipped = metadata.submit(Operation::SkipProducerIds { below }).await;
    skipped.map_err(OpenError::TakeOver)?;
    for topic in before.topics.values() {
        let topic = &TopicRecord {
            name: topic.name.clone(),
            id: topic.id,
            partitions: topic.partitions,
            configs: topic.configs.clone(),
        };
        if metadata.applied().topic(topic.id).is_some() {
            continue;
        }
        let mut partitions = Vec::new();
        for number in 0..topic.partitions {
            partitions.push(partition_on_disk(metadata, fs, wal(topic), topic, number).await);
        }
        let created = metadata.create_topic_with(topic, partitions).await;
        created.map_err(OpenError::TakeOver)?;
    }
    metadata_v1::remove(&**fs, data_dir.path())
        .await
        .map_err(io)?;
    let (topics, next_producer_id) = (before.topics.len(), before.next_producer_id);
    tracing::info!(topics, next_producer_id, "migrated the legacy metadata");
    Ok(())
}

/// Reads a partition's chain from its directory. If the log fails to open, its segments are registered when it does.
async fn partition_on_disk(
    metadata: &Metadata,
    fs: &Arc<JournaledFileSystem>,
    wal: WalConfig,
    topic: &TopicRecord,
    number: u32,
) -> NewPartition {
    let name = topic.name.clone();
    match open_wal(
        Arc::clone(fs),
        wal,
        (name, None),
        number,
        Arc::new(sq_sim::SystemClock),
        None,
    )
    .await
    {
        Ok(writer) => {
            let reader = writer.reader();
            let chain = chain(metadata, &reader.segments(), reader.start_offset());
            writer.abandon().await;
            chain
        }
        Err(error) => {
            tracing::warn!(topic = %topic.name, number, %error,
                "cannot open the log; its segments will be registered later");
            NewPartition::empty(metadata.broker(), metadata.new_segment())
        }
    }
}

/// Builds the metadata of a log with these segments and start offset.
fn chain(metadata: &Metadata, segments: &[SegmentInfo], log_start: u64) -> NewPartition {
    let here = |segment: &SegmentInfo| NewSegment {
        id: sq_meta::SegmentId(segment.id),
        replicas: sq_meta::ReplicaSet::of(metadata.broker()),
    };
    let Some((active, sealed)) = segments.split_last() else {
        return NewPartition {
            log_start,
            active_base: log_start,
            ..NewPartition::empty(metadata.broker(), metadata.new_segment())
        };
    };
    let log_start = log_start.min(active.base_offset);
    // A segment ends where the next one begins, even if its last records are unreadable.
    let ends = segments.iter().skip(1).map(|next| next.base_offset);
    let sealed = sealed.iter().zip(ends).map(|(segment, end)| SealedBefore {
        segment: here(segment),
        base: segment.base_offset,
        end,
    });
    NewPartition {
        log_start,
        sealed: sealed.filter(|s| s.end > log_start).collect(),
        active_base: active.base_offset,
        ..NewPartition::empty(metadata.broker(), here(active))
    }
}
