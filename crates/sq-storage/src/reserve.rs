//! Disk space reserved for operations that must work on a full disk.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use sq_sim::{Clock, FileHandle, FileSystem, Instant};
use tokio::sync::Mutex;

use crate::error::{Error, Result};

/// The minimum interval between attempts to reacquire the space.
const TRY_EVERY: Duration = Duration::from_secs(1);

/// Reacquiring needs the size divided by this as headroom. The released space itself is always free, and taking only
/// that would leave the disk full for the next append.
const SHARE_BESIDE: u64 = 8;

/// The divisor at startup, which needs only a few blocks. Logs with preallocated segments then continue as before.
const SHARE_AT_START: u64 = 256;

/// A file that reserves disk space for closing, sealing and deleting.
///
/// When an append finds the disk full, the file is truncated. Appends then fail with [`Error::DiskFull`]
/// so that they do not consume the released space. They resume once the reserve plus one eighth of its
/// size fits again. Clones share one reserve; use one per disk.
#[derive(Clone)]
pub struct Reserve(Arc<Shared>);

struct Shared {
    fs: Arc<dyn FileSystem>,
    clock: Arc<dyn Clock>,
    path: PathBuf,
    bytes: u64,
    given_back: AtomicBool,
    /// An unfinished fill may have left space allocated to the file.
    is_filling: AtomicBool,
    /// The last preparation of a successor ran out of space.
    is_short: AtomicBool,
    /// The unused space that logs had given back by the last attempt.
    freed_bytes: AtomicU64,
    /// The earliest time for the next attempt to reacquire the space.
    next_try: Mutex<Option<Instant>>,
}

impl Reserve {
    /// Reserves `bytes` in the file at `path`. On a full disk the reserve starts released.
    ///
    /// # Errors
    /// Any I/O error other than a full disk.
    pub async fn take(
        fs: Arc<dyn FileSystem>,
        clock: Arc<dyn Clock>,
        path: impl Into<PathBuf>,
        bytes: u64,
    ) -> io::Result<Self> {
        let reserve = Self(Arc::new(Shared {
            fs,
            clock,
            path: path.into(),
            bytes,
            given_back: AtomicBool::new(true),
            is_filling: AtomicBool::new(false),
            is_short: AtomicBool::new(false),
            freed_bytes: AtomicU64::new(0),
            next_try: Mutex::new(None),
        }));
        match reserve.fill(SHARE_AT_START).await {
            Err(error) if !is_out_of_space(&error) => Err(error),
            _ => Ok(reserve),
        }
    }

    /// The file.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.bytes
    }

    /// Whether the reserve is released because the disk is full.
    pub fn is_given_back(&self) -> bool {
        self.0.given_back.load(Ordering::Acquire)
    }

    /// Records whether a preparation ran out of space. Appends are not rejected yet, since active segments may still
    /// have plenty of room.
    pub(crate) fn note_ahead(&self, is_short: bool) {
        self.0.is_short.store(is_short, Ordering::Release);
    }

    /// Releases the reserve if preparing a successor ran out of space and ordinary appends would too.
    /// Call it when an append is blocked on a successor.
    ///
    /// # Errors
    /// [`Error::DiskFull`] if the last preparation ran out of space.
    pub async fn give_back_if_short(&self) -> Result<()> {
        if !self.0.is_short.load(Ordering::Acquire) {
            return Ok(());
        }
        // One successor may need far more space than all other logs are still writing.
        if !self.has_room_beside().await {
            self.give_back().await;
        }
        Err(Error::DiskFull {
            path: self.0.path.clone(),
        })
    }

    /// Whether there is headroom for appends besides the reserve. Checks the disk at most once per [`TRY_EVERY`].
    async fn has_room_beside(&self) -> bool {
        let mut next_try = self.0.next_try.lock().await;
        let now = self.0.clock.now();
        if self.is_given_back() || next_try.is_some_and(|at| now < at) {
            return !self.is_given_back();
        }
        *next_try = Some(now + TRY_EVERY);
        self.fill(SHARE_BESIDE).await.is_ok()
    }

    /// Releases the reserved space.
    pub async fn give_back(&self) {
        let mut next_try = self.0.next_try.lock().await;
        let is_empty = self.0.given_back.swap(true, Ordering::AcqRel);
        if is_empty && !self.0.is_filling.load(Ordering::Acquire) {
            return;
        }
        let (path, bytes) = (self.0.path.display(), self.0.bytes);
        *next_try = Some(self.0.clock.now() + TRY_EVERY);
        match self.empty().await {
            Ok(()) => {
                tracing::warn!(%path, bytes, "the disk is full; released the reserve and rejecting appends until space is freed");
            }
            Err(error) => {
                tracing::error!(%path, %error, "failed to release the disk reserve; free disk space manually");
            }
        }
    }

    /// Releases the reserve if `error` means a full disk. Returns whether to retry the operation.
    pub async fn give_back_for(&self, error: &io::Error) -> bool {
        let is_full = is_out_of_space(error);
        if is_full {
            self.give_back().await;
        }
        is_full
    }

    /// Reacquires a released reserve, trying at most once a second.
    ///
    /// # Errors
    /// [`Error::DiskFull`] if the disk is still full.
    pub async fn restore(&self) -> Result<()> {
        if !self.is_given_back() {
            return Ok(());
        }
        let mut next_try = self.0.next_try.lock().await;
        let now = self.0.clock.now();
        let full = || Error::DiskFull {
            path: self.0.path.clone(),
        };
        if !self.is_given_back() {
            return Ok(());
        }
        if next_try.is_some_and(|at| now < at) {
            return Err(full());
        }
        *next_try = Some(now + TRY_EVERY);
        self.fill(SHARE_BESIDE).await.map_err(|_| full())?;
        tracing::info!(path = %self.0.path.display(), "disk space is available again; accepting appends");
        Ok(())
    }

    /// Like [`restore`](Self::restore), but tries at once, and only if the total of `freed_bytes` has grown.
    /// Returns whether the reserve is held.
    pub(crate) async fn restore_after(&self, freed_bytes: u64) -> bool {
        let _turn = self.0.next_try.lock().await;
        let has_grown = self.0.freed_bytes.fetch_max(freed_bytes, Ordering::Relaxed) < freed_bytes;
        if has_grown && self.is_given_back() && self.fill(SHARE_BESIDE).await.is_ok() {
            tracing::info!(path = %self.0.path.display(), "freed preallocated disk space; accepting appends");
        }
        !self.is_given_back()
    }

    /// Allocates the reserve if there is also headroom of its size divided by `share`. Otherwise releases it.
    async fn fill(&self, share: u64) -> io::Result<()> {
        let room = self.0.bytes.saturating_add(self.0.bytes / share);
        let fs = &self.0.fs;
        let file = match fs.create_new(&self.0.path).await {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => fs.open(&self.0.path).await?,
            file => file?,
        };
        self.0.is_filling.store(true, Ordering::Release);
        // Not synced: the next start reacquires whatever a power loss undoes.
        let filled = occupy(&*file, self.0.bytes, room).await;
        // Release the headroom.
        let kept = filled.as_ref().map_or(0, |()| self.0.bytes);
        let cut = file.set_len(kept).await;
        self.0.is_filling.store(cut.is_err(), Ordering::Release);
        filled.and(cut)?;
        self.0.given_back.store(false, Ordering::Release);
        Ok(())
    }

    async fn empty(&self) -> io::Result<()> {
        let file = self.0.fs.open(&self.0.path).await?;
        file.set_len(0).await?;
        self.0.is_filling.store(false, Ordering::Release);
        Ok(())
    }
}

impl fmt::Debug for Reserve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reserve")
            .field("path", &self.0.path)
            .field("bytes", &self.0.bytes)
            .field("given_back", &self.is_given_back())
            .finish()
    }
}

/// Whether an operation failed for lack of space, which leaves a file's earlier bytes intact.
pub(crate) fn is_out_of_space(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull, WriteZero};
    matches!(
        error.kind(),
        StorageFull | QuotaExceeded | FileTooLarge | WriteZero
    )
}

/// Grows a file of up to `held` bytes to `len` bytes of real disk space.
async fn occupy(file: &dyn FileHandle, held: u64, len: u64) -> io::Result<()> {
    file.allocate(0, len).await?;
    fill_if_sparse(file, held, len).await
}

/// Without a real `fallocate` (ext3, NFS 3, ZFS) only written data takes space, and it must neither
/// compress nor deduplicate.
async fn fill_if_sparse(file: &dyn FileHandle, held: u64, len: u64) -> io::Result<()> {
    const CHUNK: usize = 256 << 10;
    let Some(allocated) = file.allocated_bytes().await?.filter(|bytes| *bytes < len) else {
        return Ok(());
    };
    let start = if allocated >= held { held } else { 0 };
    for position in (start..len).step_by(CHUNK) {
        let mut chunk =
            vec![0; usize::try_from(len - position).map_or(CHUNK, |left| left.min(CHUNK))];
        StdRng::seed_from_u64(position).fill_bytes(&mut chunk);
        file.write_at(position, &[chunk.into()]).await?;
    }
    // Some file systems report a full disk only at write-back.
    file.sync_data().await
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[tokio::test]
    async fn a_sparse_reserve_is_filled_with_incompressible_bytes() {
        let (fs, dir) = (sq_sim::OsFileSystem::inline(), tempfile::tempdir().unwrap());
        let file = fs.create_new(&dir.path().join("reserve")).await.unwrap();
        for len in [600_000, 800_000] {
            // What `allocate` does without `fallocate`.
            file.set_len(len).await.unwrap();
            fill_if_sparse(&*file, 600_000, len).await.unwrap();
            assert!(file.allocated_bytes().await.unwrap() >= Some(len));
            let bytes = file.read_at(0, usize::MAX).await.unwrap();
            assert_eq!(
                bytes.chunks(100).collect::<HashSet<_>>().len() as u64,
                len / 100
            );
        }
    }
}
