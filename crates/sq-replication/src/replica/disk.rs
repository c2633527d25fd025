//! The directory that holds this broker's replicas, one small WAL each.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_sim::{Clock, DirEntry, EntryKind, FileSystem};
use sq_storage::wal::manifest::MANIFEST_NAME;
use sq_storage::wal::segment::{SEGMENT_HEADER_LEN, SegmentName};
use sq_storage::{
    Batch, MaintenanceMode, Rotation, Spares, SyncPolicy, TopicName, WalConfig, WalWriter,
};

use super::throttle::Throttle;
use super::turns::Turns;
use super::work::Work;
use crate::model::messages::ReplicaError;

#[derive(Debug)]
pub(super) struct Disk<F: FileSystem> {
    pub(super) fs: Arc<F>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) config: WalConfig,
    pub(super) first_appends: Throttle,
    /// For background rolls. Size and failure rolls are not throttled.
    pub(super) preparations: Throttle,
    pub(super) turns: Turns,
    pub(super) work: Arc<Work>,
}

impl<F: FileSystem> Disk<F> {
    pub(super) fn new(fs: Arc<F>, clock: Arc<dyn Clock>, config: WalConfig) -> Self {
        let config = WalConfig {
            // A failover trusts any one replica, so none may acknowledge before it syncs.
            sync: SyncPolicy::Always,
            rotation: Rotation::External,
            maintenance: MaintenanceMode::Inline,
            spares: Spares::none(),
            ..config
        };
        Self {
            fs,
            clock,
            config,
            first_appends: Throttle::new(),
            preparations: Throttle::new(),
            turns: Turns::new(),
            work: Arc::default(),
        }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.config.data_dir.join(name)
    }

    /// Recovers the WAL of this name. Creates nothing.
    pub(super) async fn open(
        &self,
        name: &str,
        adjust: impl FnOnce(&mut WalConfig),
    ) -> Result<WalWriter<F>, ReplicaError> {
        let mut config = self.config.clone();
        adjust(&mut config);
        if !config.serve_around_missing {
            self.check_not_emptied(&config.data_dir.join(name).join("0"))
                .await?;
        }
        let name = TopicName::new(name).map_err(ReplicaError::unavailable)?;
        let (fs, clock) = (Arc::clone(&self.fs), Arc::clone(&self.clock));
        Ok(WalWriter::with_clock(fs, config, name, 0, clock).await?)
    }

    /// Fails if a segment file has lost even its header, which was durable before the manifest was written.
    /// Recovery would take it for an unfinished file and make it an empty replica.
    async fn check_not_emptied(&self, dir: &Path) -> Result<(), ReplicaError> {
        let entries = self.list(dir).await?;
        let emptied = entries.iter().find(|entry| {
            SegmentName::parse(&entry.name).is_some() && entry.len < SEGMENT_HEADER_LEN as u64
        });
        match emptied.filter(|_| entries.iter().any(|entry| entry.name == MANIFEST_NAME)) {
            Some(entry) => Err(ReplicaError::Damaged(format!(
                "{} is truncated",
                dir.join(&entry.name).display()
            ))),
            None => Ok(()),
        }
    }

    /// Lists a directory. A missing one has no entries.
    pub(super) async fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        match self.fs.list_dir(dir).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries,
        }
    }

    /// Removes a directory tree. Large files shrink in steps, faster the longer the `backlog`.
    pub(super) async fn remove_tree(&self, dir: &Path, backlog: usize) -> io::Result<()> {
        let entries = match self.fs.list_dir(dir).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let path = dir.join(entry.name);
            if entry.kind == EntryKind::Directory {
                Box::pin(self.remove_tree(&path, backlog)).await?;
            } else {
                sq_storage::wal::remove_file_in_steps(&*self.fs, &*self.clock, &path, || backlog)
                    .await?;
            }
        }
        self.fs.remove_dir(dir).await
    }
}

pub(super) async fn append_all<F: FileSystem>(
    writer: &mut WalWriter<F>,
    mut batches: &[Batch],
) -> Result<(), ReplicaError> {
    while !batches.is_empty() {
        let written = writer.append_batches(batches).await?;
        batches = batches.get(written..).unwrap_or_default();
    }
    Ok(())
}
