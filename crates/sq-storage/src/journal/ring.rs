//! The files that hold the cache's records, and the shared memory that names the last one.
//!
//! Rules:
//! - Never sync a ring file, and reuse only a young one. The kernel then has no reason to write it to the disk.
//!   Checked by `the_ring_is_never_synced_and_no_file_of_it_grows_old`.

pub(super) mod format;
pub(super) mod leftover;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use sq_sim::{FileHandle, FileSystem, Instant};

use self::format::Header;
use super::missing::{found, list};

/// The ring's directory within the data directory.
pub const CACHE_DIR: &str = "@cache";
/// A file that was first written longer ago is not used again.
pub(super) const MAX_REUSE_AGE: Duration = Duration::from_secs(10);

/// The processes between which no cached write was lost.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    pub(super) id: u64,
    /// The first record of this process.
    pub(super) first: u64,
}

#[derive(Debug)]
pub(super) struct RingFile {
    path: PathBuf,
    handle: Box<dyn FileHandle>,
    /// Its first write.
    dirty_since: Option<Instant>,
    /// The bytes and the last record of its present use.
    len: u64,
    last: u64,
}

impl RingFile {
    pub(super) async fn create(fs: &dyn FileSystem, path: PathBuf) -> io::Result<Self> {
        let handle = fs.create_new(&path).await?;
        handle.set_write_caching();
        Ok(Self {
            path,
            handle,
            dirty_since: None,
            len: 0,
            last: 0,
        })
    }

    fn is_old(&self, now: Instant) -> bool {
        self.dirty_since.is_some_and(|at| at + MAX_REUSE_AGE <= now)
    }

    pub(super) async fn remove(self, fs: &dyn FileSystem) -> io::Result<()> {
        found(fs.remove_file(&self.path).await).map(drop)
    }
}

/// Where a run keeps the number of its last record. A copy of the ring's directory has another place.
async fn evidence_path(fs: &dyn FileSystem, dir: &Path, run: u64) -> Option<PathBuf> {
    let memory = fs.shared_memory()?;
    let id = fs.path_info(dir).await.ok()?.id.unwrap_or(0);
    Some(memory.join(format!("sq-{run:016x}-{id:x}")))
}

/// Deletes every file of a ring.
async fn remove_all(fs: &dyn FileSystem, dir: &Path, evidence: Option<&Path>) -> io::Result<()> {
    if let Some(path) = evidence {
        // Without the ring it proves nothing.
        let _ = fs.remove_file(path).await;
    }
    for entry in list(fs, dir).await? {
        found(fs.remove_file(&dir.join(entry.name)).await)?;
    }
    found(fs.sync_dir(dir).await).map(drop)
}

#[derive(Debug)]
pub(super) struct Ring {
    dir: PathBuf,
    file_bytes: u64,
    is_open: bool,
    /// Oldest first. The last one takes the next record.
    used: VecDeque<RingFile>,
    pub(super) spares: Vec<RingFile>,
    last_name: u64,
    evidence: Option<RingFile>,
}

impl Ring {
    pub(super) fn new(dir: PathBuf, file_bytes: u64) -> Self {
        Self {
            dir,
            file_bytes,
            is_open: false,
            used: VecDeque::new(),
            spares: Vec::new(),
            last_name: 0,
            evidence: None,
        }
    }

    pub(super) fn new_path(&mut self) -> PathBuf {
        self.last_name += 1;
        self.dir.join(self.last_name.to_string())
    }

    /// Whether the next file should be created now, so that no append waits for that.
    pub(super) fn needs_spare(&self) -> bool {
        let is_half_full = |file: &RingFile| file.len > self.file_bytes / 2;
        self.spares.is_empty() && self.used.back().is_some_and(is_half_full)
    }

    async fn open(&mut self, fs: &dyn FileSystem, run: u64) -> io::Result<()> {
        fs.create_dir_all(&self.dir).await?;
        if let Some(path) = evidence_path(fs, &self.dir, run).await {
            let created = async {
                fs.create_dir_all(path.parent().unwrap_or(&path)).await?;
                found(fs.remove_file(&path).await)?;
                let file = RingFile::create(fs, path.clone()).await?;
                // Later writes need no new page. No ring has this record.
                file.handle.write_at(0, &[vec![0xff; 8].into()]).await?;
                io::Result::Ok(file)
            };
            self.evidence = created.await.inspect_err(|error| {
                tracing::warn!(%error, "cannot use shared memory; after a crash, topics with write.caching will skip offsets");
            }).ok();
        }
        self.is_open = true;
        Ok(())
    }

    /// Writes a record, and frees the files before its start. `parts` has a place for the header first.
    pub(super) async fn write(
        &mut self,
        fs: &dyn FileSystem,
        header: Header,
        parts: &mut [Bytes],
        now: Instant,
    ) -> io::Result<()> {
        if !self.is_open {
            Box::pin(self.open(fs, header.run)).await?;
        }
        if self.used.back().is_none_or(|f| f.len >= self.file_bytes) {
            let file = match self.spares.pop() {
                Some(spare) => spare,
                None => Box::pin(RingFile::create(fs, self.new_path())).await?,
            };
            self.used.push_back(RingFile { len: 0, ..file });
        }
        if let (Some(file), [first, payload @ ..]) = (self.used.back_mut(), &mut *parts) {
            *first = header.encode(payload);
            file.handle.write_at(file.len, parts).await?;
            file.dirty_since.get_or_insert(now);
            file.len += parts.iter().map(|part| part.len() as u64).sum::<u64>();
            file.last = header.number;
        }
        if let Some(evidence) = &self.evidence {
            let number = Bytes::copy_from_slice(&header.number.to_be_bytes());
            evidence.handle.write_at(0, &[number]).await?;
        }
        let free = || self.used.pop_front_if(|file| file.last < header.start);
        self.spares.extend(std::iter::from_fn(free));
        Ok(())
    }

    /// Takes the spares that must not be used again.
    pub(super) fn take_old(&mut self, now: Instant) -> Vec<RingFile> {
        self.spares.extract_if(.., |f| f.is_old(now)).collect()
    }

    pub(super) fn has_dirty_spares(&self) -> bool {
        self.spares.iter().any(|file| file.dirty_since.is_some())
    }

    /// Deletes all files. Every entry must be synced in its own.
    pub(super) async fn clear(&mut self, fs: &dyn FileSystem) -> io::Result<()> {
        if !self.is_open {
            return Ok(());
        }
        self.used.clear();
        self.spares.clear();
        let evidence = self.evidence.take().map(|file| file.path);
        remove_all(fs, &self.dir, evidence.as_deref()).await?;
        self.is_open = false;
        Ok(())
    }
}
