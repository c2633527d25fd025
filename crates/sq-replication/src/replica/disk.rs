//! The directory that holds this broker's replicas, one small WAL each.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_sim::{Clock, DirEntry, EntryKind, FileSystem};
use sq_storage::journal::{JournaledFileSystem, open_wal};
use sq_storage::wal::CACHED_MARK;
use sq_storage::wal::manifest::MANIFEST_NAME;
use sq_storage::wal::segment::{SEGMENT_HEADER_LEN, SegmentName};
use sq_storage::{
    Batch, MaintenanceMode, Reserve, Rotation, Spares, SyncPolicy, TailCache, TopicName, WalConfig,
    WalWriter,
};

use super::burst::Burst;
use super::creation_limit::Throttle;
use super::pace::Pace;
use super::turns::Turns;
use super::work::Work;
use crate::model::messages::ReplicaError;
use crate::model::segment::SegmentKey;

/// The directory of the logs that all replicas share.
pub(super) const CATALOG: &str = "catalog";
/// Exists in a replica's directory while its staged entries are copied there.
const INCOMPLETE: &str = "@incomplete";
/// Holds a replica's files while they are deleted.
const DELETING: &str = "@deleting";
/// The most zeros ahead of a shared log. They keep its syncs from waiting for the file system's journal.
const SHARED_ZEROS_BYTES: u64 = 512 << 10;

#[derive(Debug)]
pub(super) struct Disk {
    pub(super) fs: Arc<JournaledFileSystem>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) config: WalConfig,
    pub(super) first_appends: Throttle,
    /// For background rolls. Size and failure rolls are not throttled.
    pub(super) preparations: Throttle,
    pub(super) burst: Burst,
    pub(super) pace: Pace,
    pub(super) turns: Turns,
    pub(super) work: Arc<Work>,
}

impl Disk {
    pub(super) fn new(
        fs: Arc<JournaledFileSystem>,
        clock: Arc<dyn Clock>,
        config: WalConfig,
    ) -> Self {
        let config = WalConfig {
            // A failover trusts any one replica, unless that says that it has cached writes.
            sync: SyncPolicy::Always,
            rotation: Rotation::External,
            maintenance: MaintenanceMode::Inline,
            spares: Spares::none(),
            ..config
        };
        Self {
            burst: Burst::new(Arc::clone(&clock)),
            pace: Pace::new(Arc::clone(&clock)),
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
    ) -> Result<WalWriter<JournaledFileSystem>, ReplicaError> {
        let mut config = self.config.clone();
        adjust(&mut config);
        if !config.serve_around_missing {
            self.check_not_emptied(&config.data_dir.join(name).join("0"))
                .await?;
        }
        self.open_wal(config, name, 0).await
    }

    /// Recovers one of the logs that all replicas share. It takes no appends while `reserve` is released.
    pub(super) async fn open_shared(
        &self,
        partition: u32,
        reserve: Option<Reserve>,
    ) -> Result<WalWriter<JournaledFileSystem>, ReplicaError> {
        let config = WalConfig {
            reserve,
            tail_cache: TailCache::off(),
            zero_ahead_bytes: self.config.zero_ahead_bytes.min(SHARED_ZEROS_BYTES),
            serve_around_missing: true,
            ..self.config.clone()
        };
        self.open_wal(config, CATALOG, partition).await
    }

    async fn open_wal(
        &self,
        config: WalConfig,
        name: &str,
        partition: u32,
    ) -> Result<WalWriter<JournaledFileSystem>, ReplicaError> {
        let name = TopicName::new(name).map_err(ReplicaError::unavailable)?;
        let (fs, clock) = (Arc::clone(&self.fs), Arc::clone(&self.clock));
        Ok(open_wal(fs, config, (name, None), partition, clock, None).await?)
    }

    /// Durably creates the files of an empty replica. The caller runs its maintenance from then on.
    pub(super) async fn create(
        &self,
        key: SegmentKey,
        segment_bytes: u64,
        is_archive: bool,
    ) -> Result<Box<WalWriter<JournaledFileSystem>>, ReplicaError> {
        let mut config = self.config.clone();
        if is_archive {
            config.tail_cache = TailCache::off();
            config.zero_ahead_bytes = 0;
        }
        config.max_segment_bytes = segment_bytes;
        config.maintenance = MaintenanceMode::Handed;
        let mut wal = Box::new(self.open_wal(config, &key.to_string(), 0).await?);
        wal.roll_only_to_rewrite();
        #[cfg(feature = "mutants")]
        if crate::mutants::Mutant::TrustFailedFile.is_planted() {
            wal.disable_auto_roll();
        }
        // The file's own id stays secret, so that no record can imitate one of its frames.
        wal.begin(self.config.segment_ids.draw()).await?;
        // The manifest proves that the file existed.
        wal.maintenance().run().await?;
        Ok(wal)
    }

    /// Leaves only the marker in a staged replica's directory. [`create`](Self::create) syncs that
    /// directory before it creates a file.
    pub(super) async fn mark_incomplete(&self, key: SegmentKey) -> Result<(), ReplicaError> {
        let dir = self.path(&key.to_string());
        let marked = async {
            let entries = self.list(&dir).await?;
            self.fs.create_dir_all(&dir).await?;
            if entries.iter().all(|entry| entry.name != INCOMPLETE) {
                self.fs.create_new(&dir.join(INCOMPLETE)).await?;
            }
            if !entries.is_empty() {
                self.fs.sync_dir(&dir).await?;
                self.remove_tree(&dir.join("0"), usize::MAX).await?;
            }
            Ok(())
        };
        // This error type tells a full disk apart.
        let marked = marked.await.map_err(|source| sq_storage::Error::Io {
            op: "create",
            path: dir,
            source,
        });
        Ok(marked?)
    }

    pub(super) async fn mark_complete(&self, key: SegmentKey) -> io::Result<()> {
        let dir = self.path(&key.to_string());
        self.fs.remove_file(&dir.join(INCOMPLETE)).await?;
        self.fs.sync_dir(&dir).await
    }

    pub(super) async fn is_marked_incomplete(&self, key: SegmentKey) -> io::Result<bool> {
        let entries = self.list(&self.path(&key.to_string())).await?;
        Ok(entries.iter().any(|entry| entry.name == INCOMPLETE))
    }

    /// Whether a replica that is not open for appends may lack entries that it had yet to sync.
    pub(super) async fn is_marked_cached(&self, key: SegmentKey) -> io::Result<bool> {
        let dir = self.path(&key.to_string()).join("0");
        // First, because another caller may remove it meanwhile.
        self.fs.clear_cached_mark(&dir).await?;
        Ok(self
            .list(&dir)
            .await?
            .iter()
            .any(|entry| entry.name == CACHED_MARK))
    }

    /// A mark that a crash brings back only causes another verification.
    pub(super) async fn remove_cached_mark(&self, key: SegmentKey) -> io::Result<()> {
        let path = self.path(&key.to_string()).join("0").join(CACHED_MARK);
        match self.fs.remove_file(&path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Whether a replica has a segment file and no marker, even after a power loss.
    pub(super) async fn has_complete_files(&self, key: SegmentKey) -> io::Result<bool> {
        let dir = self.path(&key.to_string());
        let files = self.list(&dir.join("0")).await?;
        if files
            .iter()
            .all(|file| SegmentName::parse(&file.name).is_none())
            || self.is_marked_incomplete(key).await?
        {
            return Ok(false);
        }
        self.fs.sync_dir(&dir).await?;
        Ok(true)
    }

    pub(super) fn is_full(&self) -> bool {
        self.config
            .reserve
            .as_ref()
            .is_some_and(Reserve::is_given_back)
    }

    /// Fails if the segment file has lost even its header, which was durable before the manifest was written.
    /// Recovery would take it for an unfinished file and make it an empty replica.
    async fn check_not_emptied(&self, dir: &Path) -> Result<(), ReplicaError> {
        let entries = self.list(dir).await?;
        let is_segment = |entry: &&DirEntry| SegmentName::parse(&entry.name).is_some();
        // A failed rewrite may have left an unfinished file beside it.
        let longest = entries.iter().filter(is_segment).max_by_key(|e| e.len);
        let emptied = longest.filter(|entry| entry.len < SEGMENT_HEADER_LEN as u64);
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
        list(&*self.fs, dir).await
    }

    /// Renames the replica's log first, so that a stop leaves no part of it that would look damaged.
    pub(super) async fn remove_replica(&self, key: SegmentKey, backlog: usize) -> io::Result<()> {
        let dir = self.path(&key.to_string());
        // A full disk may refuse the new name, and must still be able to delete.
        let _ = self.fs.rename(&dir.join("0"), &dir.join(DELETING)).await;
        self.remove_tree(&dir, backlog).await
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

/// A missing directory has no entries.
pub(super) async fn list(fs: &dyn FileSystem, dir: &Path) -> io::Result<Vec<DirEntry>> {
    match fs.list_dir(dir).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries,
    }
}

pub(super) async fn append_all(
    writer: &mut WalWriter<JournaledFileSystem>,
    mut batches: &[Batch],
) -> Result<(), ReplicaError> {
    while !batches.is_empty() {
        let written = writer.append_batches(batches).await?;
        batches = batches.get(written..).unwrap_or_default();
    }
    Ok(())
}
