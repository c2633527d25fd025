//! Prepares successors: `{id}.prepared` files that are allocated, partly zero-filled and synced.
//!
//! A [recycled](crate::wal::prealloc::recycle) file only has its first page rewritten. A successor gets
//! its base offset from its first frame, and is renamed after that.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use bytes::Bytes;
use sq_sim::{Clock, FileHandle, FileSystem, create_dir_durably};

use crate::error::{Error, Result};
use crate::reserve::{Reserve, is_out_of_space};
use crate::scheduler::IoClass;
use crate::wal::budget::{BudgetPermit, Zeroing};
use crate::wal::config::{SegmentIds, SyncPolicy};
use crate::wal::maintenance::removal::{
    DeleteQueue, TakenSpare, is_shared, remove_file_unthrottled,
};
use crate::wal::maintenance::{Backlog, MaintenanceJob};
use crate::wal::prealloc::zero_fill::{PAGE_LEN, whole_pages};
use crate::wal::segment::{SegmentHeader, prepared_name};
use crate::wal::state::LogState;

/// The header is written as a whole page, so the first frame, which shares it, needs no read. Buffered writes then find
/// the page cached, and direct writes have nothing to evict.
const FIRST_PAGE_LEN: usize = 4096;

/// The bytes of a successor that are zero-filled before it is ready.
const ZEROED_WHEN_READY: u64 = 4 << 20;

/// A fitted successor takes at most the free space divided by this. A broker prepares 16 at once by default.
const FREE_SPACE_SHARE: u64 = 32;

/// Segments up to this size are always allocated whole.
const MAX_UNFITTED_BYTES: u64 = 64 << 10;

/// The chunk size for paced zero-filling.
const PIECE_LEN: u64 = 256 << 10;

/// Creates [`Preparation`]s without access to the writer.
#[derive(Debug)]
pub struct Preparer<F: FileSystem> {
    pub(super) dir: PathBuf,
    pub(super) header: SegmentHeader,
    pub(super) zero_ahead_bytes: u64,
    pub(super) sync: SyncPolicy,
    pub(super) zeroing: Zeroing,
    pub(super) segment_ids: SegmentIds,
    pub(crate) fs: Arc<F>,
    pub(super) append_fs: Arc<F>,
    pub(super) backlog: Arc<Backlog>,
    pub(super) state: Arc<LogState>,
    pub(super) reserve: Option<Reserve>,
    pub(super) deletes: Arc<DeleteQueue>,
    pub(super) clock: Arc<dyn Clock>,
}

impl<F: FileSystem> Preparer<F> {
    /// Makes this handle work through `fs`, in place of the writer's background file system.
    #[doc(hidden)]
    #[must_use]
    pub fn on(self, fs: Arc<F>) -> Self {
        Self { fs, ..self }
    }

    /// Plans a successor with the given id, or a random one. An id must never be reused.
    pub fn preparation(&self, id: Option<u64>) -> Preparation<F> {
        self.plan(id, None)
    }

    /// Like [`preparation`](Self::preparation), but allocates only what the log's write rate and the free space call for.
    /// Appends extend the file from there.
    #[doc(hidden)]
    pub fn fitted_preparation(&self, id: u64) -> Preparation<F> {
        self.plan(
            Some(id),
            Some(self.backlog.space().expected_bytes(self.clock.now())),
        )
    }

    fn plan(&self, id: Option<u64>, expected_bytes: Option<u64>) -> Preparation<F> {
        let is_known = |id| self.state.holds(id) || self.deletes.knows_id(id);
        let id = id.unwrap_or_else(|| self.segment_ids.draw_free(is_known));
        let wanted = if self.backlog.ahead().wants_zeros() {
            ZEROED_WHEN_READY.min(self.zero_ahead_bytes)
        } else {
            0
        };
        let segment_bytes = self.deletes.pool.segment_bytes.load(Ordering::Relaxed);
        let expected_bytes = expected_bytes.filter(|_| segment_bytes > MAX_UNFITTED_BYTES);
        let length = whole_pages(segment_bytes.min(expected_bytes.unwrap_or(u64::MAX)).max(1));
        let wants_spare = length >= segment_bytes / 2;
        if wants_spare {
            self.deletes.want_spare(self.clock.now());
        }
        Preparation {
            id,
            dir: self.dir.clone(),
            has_dir: !self.state.segments().is_empty(),
            header: self.header,
            is_buffered: self.sync != SyncPolicy::Always
                || self.state.is_caching.load(Ordering::Relaxed),
            length,
            sizing: match expected_bytes {
                None => Sizing::Whole,
                Some(_) if wants_spare => Sizing::Large,
                Some(_) => Sizing::Small,
            },
            zeroed: self
                .zeroing
                .take(whole_pages(wanted).min(length), PAGE_LEN, false),
            fs: Arc::clone(&self.fs),
            append_fs: Arc::clone(&self.append_fs),
            backlog: Arc::clone(&self.backlog),
            reserve: self.reserve.clone(),
            is_taken: is_known(id) || !self.backlog.claim(id),
            deletes: Arc::clone(&self.deletes),
            pace: None,
        }
    }
}

/// Paces the zero-filling of a successor.
#[async_trait]
pub trait Pace: fmt::Debug + Send + Sync {
    /// Awaited between chunks, of which there are `pieces`. Longer pauses delay fewer appends: 40 ms
    /// affects under 1% of 100 µs appends. Return at once if an append is waiting for the successor.
    async fn pause(&self, pieces: u64);
}

/// A planned successor. [`run`](Self::run) creates it without borrowing the writer.
#[derive(Debug)]
#[must_use = "nothing is prepared until it is run"]
pub struct Preparation<F: FileSystem> {
    pub(super) id: u64,
    pub(super) dir: PathBuf,
    /// The log has a segment, so its directory was made durable.
    has_dir: bool,
    pub(super) header: SegmentHeader,
    /// Whether appends will use the page cache.
    is_buffered: bool,
    /// The bytes to allocate.
    pub(super) length: u64,
    sizing: Sizing,
    /// The budget for the bytes to zero-fill.
    pub(super) zeroed: BudgetPermit,
    /// The file system for the preparation.
    pub(super) fs: Arc<F>,
    /// The file system for the writer's appends.
    pub(super) append_fs: Arc<F>,
    pub(super) backlog: Arc<Backlog>,
    /// Disk space that successors must not use.
    pub(super) reserve: Option<Reserve>,
    /// Whether a current or past segment, or another preparation, has the id.
    pub(super) is_taken: bool,
    /// The source of spare files.
    pub(super) deletes: Arc<DeleteQueue>,
    /// `None` zero-fills in one write.
    pub(super) pace: Option<Arc<dyn Pace>>,
}

/// How a successor's length was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sizing {
    /// The segment size, whatever the free space.
    Whole,
    /// Fitted, and large enough to use a spare file.
    Large,
    /// Fitted, and smaller than any spare file.
    Small,
}

/// Details of a prepared file that its segment needs.
pub(super) struct Origin {
    pub(super) path: PathBuf,
    pub(super) zeroed: BudgetPermit,
    /// For a recycled file, the bytes that earlier segments wrote.
    pub(super) recycled: Option<u64>,
}

/// A prepared file and, if it is recycled, the bytes that earlier segments wrote.
type Made = (Box<dyn FileHandle>, Option<u64>);

/// A successor that is ready for [`WalWriter::arm`](crate::wal::WalWriter::arm). If it is dropped,
/// maintenance or the next recovery deletes its file.
#[derive(Debug)]
pub struct Prepared<F: FileSystem> {
    pub(super) id: u64,
    pub(super) file: Option<Box<dyn FileHandle>>,
    zeroed: BudgetPermit,
    /// For a recycled file, the bytes that earlier segments wrote.
    recycled: Option<u64>,
    fs: Arc<F>,
    backlog: Arc<Backlog>,
    /// `None` once it is a segment, or removed.
    path: Option<PathBuf>,
}

impl<F: FileSystem> Preparation<F> {
    /// The successor's segment id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Zero-fills in paced chunks of 256 KiB. Otherwise one 4 MiB write may delay appends.
    pub fn paced_by(self, pace: Arc<dyn Pace>) -> Self {
        let pace = Some(pace);
        Self { pace, ..self }
    }

    /// Creates, allocates, partly zero-fills and syncs the file, or recycles a spare one.
    ///
    /// The id can be reused after a failure, but not after a cancellation. Maintenance deletes any
    /// leftover file.
    ///
    /// # Errors
    /// [`Error::Io`], with `AlreadyExists` if the id is taken or the writer is gone. [`Error::DiskFull`]
    /// while the reserve is released.
    pub async fn run(mut self) -> Result<Prepared<F>> {
        let path = self.dir.join(prepared_name(self.id));
        if self.is_taken {
            return Err(taken(&path));
        }
        if self.sizing != Sizing::Whole
            && let Ok(Some((_, free_bytes))) = self.fs.disk_space(&self.dir).await
        {
            self.length = self
                .length
                .min(whole_pages(free_bytes / FREE_SPACE_SHARE + 1));
            self.zeroed.shrink_to(self.length);
        }
        let mut prepared = Prepared {
            id: self.id,
            file: None,
            zeroed: self.zeroed.split(),
            recycled: None,
            fs: Arc::clone(&self.fs),
            backlog: Arc::clone(&self.backlog),
            path: Some(path.clone()),
        };
        let made = self.make_beside_reserve(&path, prepared.zeroed.bytes());
        match IoClass::Files.scope(made).await {
            Ok((file, recycled)) => {
                prepared.file = Some(file);
                prepared.recycled = recycled;
                let allocated = self.length.max(recycled.unwrap_or(0));
                self.backlog.space().add_successor(self.id, allocated);
                if recycled.is_some() {
                    prepared.zeroed.shrink_to(0);
                }
            }
            Err(e) => {
                // Maintenance, the next attempt or recovery removes a leftover file.
                if let Some(_turn) = self.backlog.turn().await
                    && let Err(e) = self.fs.remove_file(&path).await
                    && e.kind() != io::ErrorKind::NotFound
                {
                    self.backlog.push(MaintenanceJob::Sweep(self.id, path));
                }
                prepared.path = None;
                self.backlog.release(self.id);
                return Err(e);
            }
        }
        Ok(prepared)
    }

    /// Creates the file only while the reserve is intact: a successor must not consume the released space.
    async fn make_beside_reserve(&self, path: &Path, zeroed: u64) -> Result<Made> {
        let Some(reserve) = &self.reserve else {
            return self.make(path, zeroed).await;
        };
        reserve.restore().await?;
        let made = self.make(path, zeroed).await;
        reserve.note_ahead(matches!(&made, Err(error) if error.is_out_of_space()));
        made
    }

    async fn make(&self, path: &Path, zeroed: u64) -> Result<Made> {
        let dir = &self.dir;
        let turn = self.backlog.turn().await.ok_or_else(|| taken(path))?;
        let recycled = self.recycle(path).await;
        if recycled.is_none() {
            let file = self.create_with_dir(path).await?;
            // The rest uses the handle, not the name, and may be slow.
            drop(turn);
            self.fill(&*file, zeroed)
                .await
                .map_err(Error::io("prepare", path))?;
        }
        let synced = self.fs.sync_dir(dir).await;
        synced.map_err(Error::io("sync", dir))?;
        // Last, so that the writer's handle has seen no failed operation.
        let opened = self.append_fs.open(path).await;
        let opened = opened.map_err(Error::io("open", path))?;
        let header = if recycled.is_some() {
            self.header.recycled()
        } else {
            self.header
        };
        let header = Bytes::copy_from_slice(&header.encode());
        opened.expect_write_at(header.len() as u64, header).await;
        Ok((opened, recycled))
    }

    /// Recycles a spare file, if there is one, and returns its previous length. A failure only loses that spare.
    async fn recycle(&self, path: &Path) -> Option<u64> {
        if self.sizing == Sizing::Small {
            return None;
        }
        let spare = self.deletes.take_spare()?;
        if is_shared(&*self.fs, spare.path()).await {
            return None;
        }
        match self.begin_again(&spare, path).await {
            Ok(written) => {
                spare.used();
                Some(written)
            }
            Err(error) => {
                let spare = spare.path().display();
                tracing::warn!(%spare, %error, "failed to recycle a segment file; creating a new one");
                None
            }
        }
    }

    /// Syncs the new first page before the rename, so that the new name never refers to the old segment's content.
    async fn begin_again(&self, spare: &TakenSpare<'_>, path: &Path) -> io::Result<u64> {
        let file = self.fs.open(spare.path()).await?;
        let written = file.len().await?;
        file.allocate(0, self.length).await?;
        self.write_first_page(&*file, self.header.recycled())
            .await?;
        self.fs.rename(spare.path(), path).await?;
        Ok(written)
    }

    /// Creates the file, and the directory if needed. That costs a sync of the topic's directory.
    async fn create_with_dir(&self, path: &Path) -> Result<Box<dyn FileHandle>> {
        if self.has_dir {
            match self.create(path).await {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                created => return created.map_err(Error::io("create", path)),
            }
        }
        let made = create_dir_durably(&*self.fs, &self.dir).await;
        made.map_err(Error::io("create", &self.dir))?;
        self.create(path).await.map_err(Error::io("create", path))
    }

    /// Creates the file. Unlinks one from an earlier attempt first, since a write to it may still be in flight.
    async fn create(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        match self.fs.create_new(path).await {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                self.fs.remove_file(path).await?;
                self.fs.create_new(path).await
            }
            created => created,
        }
    }

    async fn fill(&self, file: &dyn FileHandle, zeroed: u64) -> io::Result<()> {
        match file.allocate(0, self.length).await {
            // The reported free space may be outdated, or leave out a quota.
            Err(error) if is_out_of_space(&error) && self.sizing != Sizing::Whole => {
                file.set_len(0).await?;
                return self.write_first_page(file, self.header).await;
            }
            allocated => allocated?,
        }
        let piece = self.pace.as_ref().map_or(zeroed, |_| PIECE_LEN);
        let mut at = 0;
        while at < zeroed {
            if let Some(pace) = self.pace.as_ref().filter(|_| at > 0) {
                pace.pause(zeroed.div_ceil(piece)).await;
            }
            let len = piece.min(zeroed - at);
            file.zero_range(at, len).await?;
            at += len;
        }
        self.write_first_page(file, self.header).await
    }

    async fn write_first_page(
        &self,
        file: &dyn FileHandle,
        header: SegmentHeader,
    ) -> io::Result<()> {
        let mut page = header.encode().to_vec();
        page.resize(FIRST_PAGE_LEN, 0);
        let page = [Bytes::from(page)];
        if self.is_buffered {
            // Unsynced appends use the page cache, which a direct write would leave cold.
            file.write_at(0, &page).await?;
            return file.sync_data().await;
        }
        file.write_and_sync_at(0, &page).await?;
        Ok(())
    }
}

/// The error for an id that is already in use.
fn taken(path: &Path) -> Error {
    Error::io("create", path)(io::ErrorKind::AlreadyExists.into())
}

impl<F: FileSystem> Prepared<F> {
    /// The successor's segment id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Deletes the file, or leaves it to recovery if the writer is gone.
    ///
    /// # Errors
    /// [`Error::Io`]. Maintenance or recovery deletes the file later.
    pub async fn discard(mut self) -> Result<()> {
        let Some(path) = self.path.clone() else {
            return Ok(());
        };
        let Some(_turn) = self.backlog.turn().await else {
            return Ok(());
        };
        let removed = remove_file_unthrottled(&*self.fs, &path).await;
        self.path = None;
        self.backlog.space().forget(self.id);
        self.backlog.release(self.id);
        if removed.is_err() {
            self.backlog
                .push(MaintenanceJob::Sweep(self.id, path.clone()));
        }
        removed.map_err(Error::io("remove", path))
    }

    /// Whether it was prepared for the writer that owns `backlog`.
    pub(super) fn is_for(&self, backlog: &Arc<Backlog>) -> bool {
        Arc::ptr_eq(&self.backlog, backlog)
    }

    /// Hands over the file to become a segment.
    pub(super) fn into_segment(mut self) -> Option<(Box<dyn FileHandle>, Origin)> {
        let file = self.file.take()?;
        let origin = Origin {
            path: self.path.take()?,
            zeroed: self.zeroed.split(),
            recycled: self.recycled,
        };
        Some((file, origin))
    }
}

impl<F: FileSystem> Drop for Prepared<F> {
    fn drop(&mut self) {
        if let Some(path) = self.path.take() {
            self.backlog.space().forget(self.id);
            self.backlog.push(MaintenanceJob::Discard(path));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;
    use crate::wal::segment::prepared_id;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn name_round_trip(id in any::<u64>()) {
            prop_assert_eq!(prepared_id(OsStr::new(&prepared_name(id))), Some(id));
        }
    }

    #[test]
    fn names_that_are_not_exactly_ours_are_not_prepared_files() {
        for name in [
            "1.prepared",
            "000000000000000A.prepared",
            "000000000000000a.prepared.aside",
            "000000000000000a",
            "+00000000000000a.prepared",
        ] {
            assert_eq!(prepared_id(OsStr::new(name)), None, "{name}");
        }
    }
}
