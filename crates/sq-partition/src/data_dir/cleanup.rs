//! Removes the directories of deleted topics and quarantines unknown ones.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_macros::boxed;
use sq_meta::TopicId;
use sq_sim::{Clock, EntryKind, FileSystem, create_dir_durably};
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{Reserve, TopicName};
use uuid::Uuid;

use super::remove::{Throttle, remove_tree};
use super::{DataDir, end_offset_record, layout};

const DELETED_PREFIX: &str = "@deleted-";
pub(super) const ORPHANS: &str = "@orphans";

impl DataDir {
    /// The directory of a topic.
    pub fn topic_path(&self, name: &TopicName) -> PathBuf {
        self.path.join(name.as_str())
    }

    /// Durably renames a deleted topic's directory, which frees the name. Returns the new path, or
    /// `None` if nothing is left to remove.
    ///
    /// # Errors
    /// Any I/O error. The call is safe to repeat.
    #[boxed]
    pub async fn move_deleted(&self, name: &TopicName, id: TopicId) -> io::Result<Option<PathBuf>> {
        let target = self.path.join(format!("{DELETED_PREFIX}{id}"));
        // A leftover end offset record is harmless: a new topic of this name has a different id.
        let records = end_offset_record::topic_dir(&self.path, id);
        if self.exists(&records).await && remove_tree(&*self.fs, &records, None).await.is_ok() {
            let _ = self.fs.sync_dir(parent(&records)).await;
        }
        match self.fs.rename(&self.topic_path(name), &target).await {
            Ok(()) => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                // Nothing was written yet, or the rename of an earlier attempt took place.
                self.fs.sync_dir(&self.path).await?;
                return Ok(self.exists(&target).await.then_some(target));
            }
            // A mount point cannot be renamed, so it is emptied in place.
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::ResourceBusy | io::ErrorKind::CrossesDevices
                ) =>
            {
                remove_tree(&*self.fs, &self.topic_path(name), None).await?;
                self.fs.sync_dir(&self.path).await?;
                return Ok(None);
            }
            Err(e) => return Err(e),
        }
        self.fs.sync_dir(&self.path).await?;
        Ok(Some(target))
    }

    /// Returns a handle that removes the directories renamed by [`move_deleted`](Self::move_deleted).
    pub fn remover(&self) -> Remover {
        Remover {
            fs: Arc::clone(&self.fs),
            data_dir: self.path.clone(),
            reserve: None,
        }
    }

    /// Lists the directories left by earlier deletions. One whose topic `lives` means that the metadata
    /// is out of date, so it is logged and kept.
    ///
    /// # Errors
    /// Any I/O error.
    pub async fn leftovers(&self, lives: impl Fn(TopicId) -> bool) -> io::Result<Vec<PathBuf>> {
        let mut leftovers = Vec::new();
        for entry in self.fs.list_dir(&self.path).await? {
            let id = entry.name.to_str().and_then(deleted_id);
            let (Some(id), EntryKind::Directory | EntryKind::Other) = (id, entry.kind) else {
                continue;
            };
            let path = self.path.join(&entry.name);
            if lives(id) {
                tracing::error!(%id, path = %path.display(),
                    "keeping a deleted topic's directory because the metadata still lists the topic; check whether the metadata is out of date");
            } else {
                leftovers.push(path);
            }
        }
        Ok(leftovers)
    }

    /// The directories of the `chosen` deleted topics that are still being removed.
    pub async fn deleted_dirs(&self, chosen: impl Fn(TopicId) -> bool) -> io::Result<Vec<PathBuf>> {
        let names = self
            .fs
            .list_dir(&self.path)
            .await?
            .into_iter()
            .map(|entry| entry.name);
        let names = names.filter(|name| name.to_str().and_then(deleted_id).is_some_and(&chosen));
        Ok(names.map(|name| self.path.join(name)).collect())
    }

    /// Moves non-empty directories that belong to no topic into `@orphans` and returns their new paths.
    /// They may hold the only copy of some data, so they are never deleted. One that cannot be moved
    /// stays until [`quarantine_stray`](Self::quarantine_stray) needs its name.
    ///
    /// # Errors
    /// The data directory could not be listed.
    pub async fn quarantine_orphans(
        &self,
        is_topic: impl Fn(&TopicName) -> bool,
    ) -> io::Result<BTreeMap<TopicName, PathBuf>> {
        let mut moved = BTreeMap::new();
        for entry in layout::list_without_home(&*self.fs, &self.path).await? {
            let name = entry
                .name
                .to_str()
                .and_then(|name| TopicName::stored(name).ok());
            let (Some(name), EntryKind::Directory) = (name, entry.kind) else {
                continue;
            };
            if is_topic(&name) || self.is_unused(Path::new(name.as_str())).await {
                continue;
            }
            match self.quarantine(Path::new(name.as_str())).await {
                Ok(target) => {
                    moved.insert(name, target);
                }
                Err(error) => {
                    tracing::error!(%name, %error, "failed to move an unknown directory to @orphans");
                }
            }
        }
        Ok(moved)
    }

    /// Quarantines any data under a new topic's name, and returns its new path.
    ///
    /// # Errors
    /// Any I/O error. The name must not be used then.
    #[boxed]
    pub async fn quarantine_stray(&self, name: &TopicName) -> io::Result<Option<PathBuf>> {
        match self.fs.list_dir(&self.topic_path(name)).await {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                // An earlier attempt may have moved it, and failed to sync that.
                self.fs.sync_dir(&self.path).await?;
                Ok(None)
            }
            Ok(_) if self.is_unused(Path::new(name.as_str())).await => Ok(None),
            // A directory that cannot be listed still occupies the name.
            _ => self.quarantine(Path::new(name.as_str())).await.map(Some),
        }
    }

    /// Quarantines a topic's non-empty partition directories numbered `count` or higher.
    ///
    /// # Errors
    /// Any I/O error.
    #[boxed]
    pub async fn quarantine_partitions(
        &self,
        topic: &TopicName,
        count: u32,
    ) -> io::Result<Vec<PathBuf>> {
        let entries = match self.fs.list_dir(&self.topic_path(topic)).await {
            // Nothing was written to it yet.
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut moved = Vec::new();
        for entry in entries {
            let path = Path::new(topic.as_str()).join(&entry.name);
            if layout::partition_number(&entry).is_some_and(|number| number >= count)
                && !self.is_unused(&path).await
            {
                moved.push(self.quarantine(&path).await?);
            }
        }
        Ok(moved)
    }

    /// Durably moves `path`, relative to the data directory, into a new directory under `@orphans`.
    pub(super) async fn quarantine(&self, path: &Path) -> io::Result<PathBuf> {
        let orphans = self.path.join(ORPHANS);
        create_dir_durably(&*self.fs, &orphans).await?;
        let taken = self.fs.list_dir(&orphans).await?;
        let number = taken
            .iter()
            .filter_map(|e| e.name.to_str()?.parse::<u64>().ok())
            .max()
            .map_or(1, |highest| highest.saturating_add(1));
        let (from, target) = (
            self.path.join(path),
            orphans.join(number.to_string()).join(path),
        );
        create_dir_durably(&*self.fs, parent(&target)).await?;
        if let Err(error) = self.fs.rename(&from, &target).await {
            // Otherwise each attempt would leave another empty directory.
            let mut made = parent(&target);
            while made != orphans && self.fs.remove_dir(made).await.is_ok() {
                made = parent(made);
            }
            return Err(error);
        }
        self.fs.sync_dir(parent(&target)).await?;
        self.fs.sync_dir(parent(&from)).await?;
        Ok(target)
    }

    async fn is_unused(&self, path: &Path) -> bool {
        matches!(
            layout::is_unused(&*self.fs, &self.path.join(path)).await,
            Ok(true)
        )
    }

    async fn exists(&self, directory: &Path) -> bool {
        self.fs.list_dir(directory).await.is_ok()
    }
}

/// Parses the topic id from a name given by [`DataDir::move_deleted`].
fn deleted_id(name: &str) -> Option<TopicId> {
    let id = Uuid::try_parse(name.strip_prefix(DELETED_PREFIX)?).ok()?;
    Some(TopicId::from_uuid(id))
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}

/// Removes the files of deleted topics.
#[derive(Debug)]
pub struct Remover {
    fs: Arc<JournaledFileSystem>,
    data_dir: PathBuf,
    reserve: Option<Reserve>,
}

impl Remover {
    /// Deletes faster while `reserve` is released, that is, while the disk is full.
    #[must_use]
    pub fn beside(self, reserve: Option<Reserve>) -> Self {
        Self { reserve, ..self }
    }

    /// Removes a deleted topic's directory gradually, so that appends are not delayed.
    ///
    /// # Errors
    /// The first I/O error, after removing everything else. The call is safe to repeat.
    #[boxed]
    pub async fn remove(&self, clock: &dyn Clock, path: &Path) -> io::Result<()> {
        let throttle = Throttle {
            clock,
            reserve: self.reserve.as_ref(),
        };
        remove_tree(&*self.fs, path, Some(throttle)).await?;
        self.fs.sync_dir(&self.data_dir).await
    }
}
