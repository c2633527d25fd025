//! Write caching: acknowledges appends from the page cache, and leaves their sync to a [`WriteBack`](crate::wal::WriteBack).
//!
//! Rules:
//! - The mark is durable before the first such append, and goes only after the last one's sync. After a crash nothing
//!   else tells that the log may be short. A boot id would not, since a volume can detach without a reboot.
//!   Checked by `a_log_that_may_be_short_says_so_after_any_crash`.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use sq_sim::{FileSystem, create_dir_durably};

use super::WalWriter;
use super::batch::Batch;
use super::cached_file::{CachedFile, Permit, SharedFile};
use super::layout::Group;
use super::write_back::Caching;
use crate::error::{Error, Result};
use crate::wal::segment::CACHED_MARK;
use crate::wal::state::recovery_points::Reached;

/// The state of a log that caches writes, or has done so.
#[derive(Default)]
pub(super) struct Cache {
    caching: Option<Caching>,
    mark: Mark,
    /// Appends are synced for now.
    is_suspended: bool,
    /// The active segment, once it has been cached.
    file: Option<Arc<CachedFile>>,
    /// A recovery point that waits for the sync of its records.
    pub(super) point: Option<Reached>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Mark {
    #[default]
    None,
    /// This writer has created it, or has tried to.
    Own,
    /// An earlier writer has left it.
    Found,
}

/// The permission to leave one write unsynced.
pub(super) struct Room {
    pub(super) file: Arc<CachedFile>,
    pub(super) interval: Duration,
    pub(super) permit: Permit,
}

impl Cache {
    pub(super) fn found() -> Self {
        Self {
            mark: Mark::Found,
            ..Self::default()
        }
    }

    pub(super) fn end_segment(&mut self) {
        (self.file, self.point) = (None, None);
    }
}

impl<F: FileSystem> WalWriter<F> {
    /// Whether the last writer cached its writes and did not close. It may then have acknowledged up to
    /// [`MAX_UNSYNCED_OFFSETS`](crate::wal::MAX_UNSYNCED_OFFSETS) beyond the end.
    #[doc(hidden)]
    pub fn may_be_short(&self) -> bool {
        self.cache.as_ref().is_some_and(|c| c.mark == Mark::Found)
    }

    /// Durably appends a batch that stands for the offsets that the log may have lost. It then no longer
    /// [may be short](Self::may_be_short).
    #[doc(hidden)]
    pub async fn skip_unsynced(&mut self, gap: Batch) -> Result<()> {
        // A full disk must not keep the log closed, or nothing could be deleted from it.
        let (reserve, gap) = (self.config.reserve.take(), [gap]);
        let mut appended = self.append_batches(&gap).await;
        if let (Err(error), Some(reserve)) = (&appended, &reserve)
            && error.is_out_of_space()
        {
            reserve.give_back().await;
            appended = self.append_batches(&gap).await;
        }
        self.config.reserve = reserve;
        appended?;
        self.sync().await?;
        self.remove_mark().await
    }

    /// The interval within which cached writes are synced, if the log caches them.
    #[doc(hidden)]
    pub fn caching_interval(&self) -> Option<Duration> {
        Some(self.cache.as_ref()?.caching.as_ref()?.interval)
    }

    /// Acknowledges later appends once they are in the page cache. A second call only changes the interval.
    #[doc(hidden)]
    pub async fn start_caching(&mut self, caching: Caching) -> Result<()> {
        if self.caching_interval().is_none() {
            self.sync().await?;
            let cache = self.cache.get_or_insert_default();
            if cache.mark == Mark::None {
                cache.mark = Mark::Own;
            }
            self.create_mark().await?;
        }
        self.cache.get_or_insert_default().caching = Some(caching);
        self.state.is_caching.store(true, Relaxed);
        self.share_active_segment();
        if let Some(file) = &self.active_segment {
            file.set_write_caching(true);
        }
        Ok(())
    }

    /// Syncs the log, and returns to its [`SyncPolicy`](crate::SyncPolicy). After an error, appends are synced already.
    #[doc(hidden)]
    pub async fn stop_caching(&mut self) -> Result<()> {
        self.suspend_caching(true);
        self.sync().await?;
        if let Some(cache) = &mut self.cache {
            (cache.caching, cache.is_suspended) = (None, false);
        }
        self.state.is_caching.store(false, Relaxed);
        if let Some(file) = &self.active_segment {
            file.set_write_caching(false);
        }
        self.remove_own_mark().await
    }

    /// While caching is suspended, each append is synced with all before it.
    #[doc(hidden)]
    pub fn suspend_caching(&mut self, is_suspended: bool) {
        if let Some(cache) = &mut self.cache {
            cache.is_suspended = is_suspended;
        }
    }

    /// The active segment, if its writes are cached or have been.
    #[doc(hidden)]
    pub fn cached_file(&self) -> Option<&Arc<CachedFile>> {
        self.cache.as_ref()?.file.as_ref()
    }

    /// Takes in the syncs that have run in the background.
    #[doc(hidden)]
    pub fn catch_up(&mut self) {
        self.unsynced.catch_up();
    }

    fn share_active_segment(&mut self) -> Option<Arc<CachedFile>> {
        let cache = self.cache.as_mut()?;
        let (caching, segment) = (cache.caching.as_ref()?, self.segment.as_ref()?);
        if cache.file.is_none() {
            let inner = self.active_segment.take()?;
            inner.set_write_caching(true);
            let predecessor = self.previous.as_ref().map(|previous| previous.sync.clone());
            let file = CachedFile::new(inner, &caching.write_back, segment.extent(), predecessor);
            self.active_segment = Some(Box::new(SharedFile(Arc::clone(&file))));
            cache.file = Some(file);
        }
        cache.file.clone()
    }

    /// Waits until a write may stay unsynced. `None` if it must be synced.
    pub(super) async fn room_for(&mut self, group: &Group) -> Option<Room> {
        let (file, interval) = (self.share_active_segment()?, self.caching_interval()?);
        if self.cache.as_ref()?.is_suspended || self.unsynced.has_remains {
            return None;
        }
        let offsets = group.end_offset - self.next_offset;
        let permit = file.make_room(group.bytes, offsets).await?;
        Some(Room {
            file,
            interval,
            permit,
        })
    }

    async fn create_mark(&self) -> Result<()> {
        let (dir, path) = (&self.place.dir, self.place.dir.join(CACHED_MARK));
        let created = async {
            if self.state.segments().is_empty() {
                create_dir_durably(&*self.fs, dir).await?;
            }
            match self.fs.create_new(&path).await {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
                _ => self.fs.sync_dir(dir).await,
            }
        };
        created.await.map_err(Error::io("create", &path))
    }

    /// All records must be durable.
    pub(super) async fn remove_own_mark(&mut self) -> Result<()> {
        match &self.cache {
            Some(cache) if cache.mark == Mark::Own => Box::pin(self.remove_mark()).await,
            _ => Ok(()),
        }
    }

    async fn remove_mark(&mut self) -> Result<()> {
        let path = self.place.dir.join(CACHED_MARK);
        let removed = match self.fs.remove_file(&path).await {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => self.fs.sync_dir(&self.place.dir).await,
        };
        removed.map_err(Error::io("remove", &path))?;
        self.cache.get_or_insert_default().mark = Mark::None;
        Ok(())
    }
}
