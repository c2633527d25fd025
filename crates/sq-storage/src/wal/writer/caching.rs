//! Write caching: acknowledges appends once a [`WriteCache`] has them, and leaves their sync to it.
//!
//! Rules:
//! - The mark is durable before the first such append, and goes only after the last one's sync. After a crash nothing
//!   else tells that the log may be short. A boot id would not, since a volume can detach without a reboot.
//!   Checked by `a_log_that_may_be_short_says_so_after_any_crash`.
//! - A file's name must not pass to another segment under one mark, because the cache finds files by both.
//!   Checked by `a_replay_leaves_the_new_owner_of_a_name_alone`.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use sq_sim::{FileSystem, Instant, create_dir_durably, task};

use super::WalWriter;
use super::batch::Batch;
use super::framed::FrameContent;
use super::layout::Group;
use crate::error::{Error, Result};
use crate::frame::Frame;
use crate::wal::config::MAX_UNSYNCED_BYTES;
use crate::wal::segment::{CACHED_MARK, Extent};
use crate::wal::state::recovery_points::Reached;
use crate::wal::write_cache::{CachedFile, MAX_OFFSETS, Mark, WriteCache};

/// The state of a log that caches writes, or has done so.
#[derive(Default)]
pub(super) struct Cache {
    caching: Option<Caching>,
    marked: Marked,
    /// Appends are synced for now.
    is_suspended: bool,
    /// The active segment, once it has been cached.
    file: Option<Arc<dyn CachedFile>>,
    /// A recovery point that waits for the sync of its records.
    pub(super) point: Option<Reached>,
}

struct Caching {
    cache: Arc<dyn WriteCache>,
    /// `None` if the file system has no cache, so that appends are synced.
    mark: Option<Mark>,
    interval: Duration,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Marked {
    #[default]
    None,
    /// This writer has created it, or has tried to.
    Own,
    /// An earlier writer has left it.
    Found,
}

/// The acknowledged writes that a cached file has yet to sync.
pub(super) struct Lent {
    file: Arc<dyn CachedFile>,
    /// The end of each, and when it was acknowledged.
    pub(super) writes: VecDeque<(Extent, Instant)>,
}

impl Lent {
    pub(super) fn new(file: Arc<dyn CachedFile>) -> Self {
        let writes = VecDeque::new();
        Self { file, writes }
    }

    /// Forgets the writes that are durable, and returns the end of the last.
    pub(super) fn catch_up(&mut self) -> Option<Extent> {
        self.pop_until(self.file.synced_bytes())
    }

    fn pop_until(&mut self, bytes: u64) -> Option<Extent> {
        let pop = || self.writes.pop_front_if(|(end, _)| end.bytes <= bytes);
        std::iter::from_fn(pop).last().map(|(end, _)| end)
    }

    /// Like [`catch_up`](Self::catch_up), but ends the use of the file, and also returns the frames that are left.
    pub(super) fn take_back(mut self) -> (Option<Extent>, Vec<FrameContent>) {
        let (synced, mut bytes) = self.file.take_back();
        let (durable, mut frames) = (self.pop_until(synced), Vec::new());
        // A failed write may follow the acknowledged ones.
        let end = self.writes.back().map_or(0, |(end, _)| end.end_offset);
        while let Ok(frame) = Frame::decode(&bytes)
            && frame.header.base_offset < end
        {
            bytes = bytes.slice(frame.encoded_len()..);
            frames.extend(FrameContent::stored(frame));
        }
        (durable, frames)
    }
}

impl Cache {
    pub(super) fn found() -> Self {
        Self {
            marked: Marked::Found,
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
        self.cache
            .as_ref()
            .is_some_and(|c| c.marked == Marked::Found)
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

    /// Acknowledges later appends once the file system's cache has them. A second call only changes the interval.
    #[doc(hidden)]
    pub async fn start_caching(&mut self, interval: Duration) -> Result<()>
    where
        F: WriteCache,
    {
        if self.caching_interval().is_none() {
            self.sync().await?;
            let (cache, mut mark) = (self.cache.get_or_insert_default(), self.fs.new_mark());
            match (cache.marked, &mut mark) {
                (Marked::Found, Some(mark)) => mark.run = 0,
                (Marked::Found, None) => {}
                _ => cache.marked = Marked::Own,
            }
            self.write_mark_file(mark).await?;
            self.cache.get_or_insert_default().caching = Some(Caching {
                cache: self.fs.clone(),
                mark,
                interval,
            });
        }
        if let Some(caching) = self.cache.as_mut().and_then(|c| c.caching.as_mut()) {
            caching.interval = interval;
        }
        self.state.is_caching.store(true, Relaxed);
        if let Some(file) = self.share_active_segment() {
            file.set_interval(Some(interval));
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
            if let Some(file) = cache.file.take() {
                file.set_interval(None);
            }
        }
        self.state.is_caching.store(false, Relaxed);
        self.remove_own_mark().await
    }

    /// While caching is suspended, each append is synced with all before it.
    #[doc(hidden)]
    pub fn suspend_caching(&mut self, is_suspended: bool) {
        if let Some(cache) = &mut self.cache {
            cache.is_suspended = is_suspended;
        }
    }

    /// The active segment, if its writes are cached.
    #[doc(hidden)]
    pub fn cached_file(&self) -> Option<&Arc<dyn CachedFile>> {
        self.cache.as_ref()?.file.as_ref()
    }

    /// Takes in the syncs that have run in the background.
    #[doc(hidden)]
    pub fn catch_up(&mut self) {
        self.unsynced.catch_up();
    }

    fn share_active_segment(&mut self) -> Option<Arc<dyn CachedFile>> {
        let cache = self.cache.as_mut()?;
        if cache.file.is_none() {
            let (caching, segment) = (cache.caching.as_ref()?, self.segment.as_ref()?);
            let (handle, mark) = (self.active_segment.as_deref()?, caching.mark?);
            let sync = self.previous.as_ref().map(|previous| previous.sync.clone());
            let first = sync.map(|sync| task::boxed(async move { sync.run().await }));
            let file = caching.cache.adopt(handle, &segment.path, mark, first)?;
            file.set_interval(Some(caching.interval));
            // Its switch may be undone.
            self.deletes.reserve_name(segment.name);
            cache.file = Some(file);
        }
        cache.file.clone()
    }

    pub(super) fn is_caching_now(&self) -> bool {
        let cache = self.cache.as_ref();
        cache.is_some_and(|cache| cache.file.is_some() && !cache.is_suspended)
    }

    /// The file in which a write may stay unsynced. `None` if it must be synced.
    pub(super) fn cache_for(&mut self, group: &Group) -> Option<Arc<dyn CachedFile>> {
        let file = self.share_active_segment()?;
        let is_refused = !self.is_caching_now() || self.unsynced.has_remains;
        let is_small = group.bytes <= MAX_UNSYNCED_BYTES / 2
            && group.end_offset - self.next_offset <= MAX_OFFSETS / 2;
        (is_small && !is_refused).then_some(file)
    }

    /// The sync that must come first, if a write would take the segment's unsynced part past its limits.
    pub(super) fn sync_for_room(
        &self,
        group: &Group,
    ) -> Option<task::Boxed<'static, io::Result<()>>> {
        let (lent, durable) = (self.unsynced.lent_to.as_ref()?, self.unsynced.durable?);
        let has_room = self.segment_position + group.bytes - durable.bytes <= MAX_UNSYNCED_BYTES
            && group.end_offset - durable.end_offset <= MAX_OFFSETS;
        let (end, _) = lent
            .writes
            .get(lent.writes.len() / 4)
            .filter(|_| !has_room)?;
        Some(lent.file.sync_until(end.bytes))
    }

    /// Keeps the log from passing for whole after a crash, because some acknowledged records will be only in memory.
    pub(super) async fn disown_mark(&self) -> Result<()> {
        match self.cache.as_ref().and_then(|c| c.caching.as_ref()?.mark) {
            Some(mark) => self.write_mark_file(Some(Mark { run: 0, ..mark })).await,
            None => Ok(()),
        }
    }

    async fn write_mark_file(&self, mark: Option<Mark>) -> Result<()> {
        let (dir, path) = (&self.place.dir, self.place.dir.join(CACHED_MARK));
        let written = async {
            if self.state.segments().is_empty() {
                create_dir_durably(&*self.fs, dir).await?;
            }
            let (file, is_new) = match self.fs.create_new(&path).await {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    (self.fs.open(&path).await?, false)
                }
                created => (created?, true),
            };
            file.write_at(0, &Vec::from_iter(mark.map(Mark::encode)))
                .await?;
            // A mark without its content only vouches for less, but one with older content might for more.
            if !is_new {
                file.sync_data().await?;
            }
            self.fs.sync_dir(dir).await
        };
        written.await.map_err(Error::io("create", &path))
    }

    /// All records must be durable.
    pub(super) async fn remove_own_mark(&mut self) -> Result<()> {
        match &self.cache {
            Some(cache) if cache.marked == Marked::Own => Box::pin(self.remove_mark()).await,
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
        self.cache.get_or_insert_default().marked = Marked::None;
        Ok(())
    }
}
