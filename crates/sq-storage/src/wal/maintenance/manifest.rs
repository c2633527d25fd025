//! The manifest of an open log: appends lines, or replaces the file atomically.
//!
//! Rules:
//! - No append waits for the manifest or fails with it, because recovery can scan the segments instead.
//!   Checked by `unwritable_manifest_does_not_block_appends`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::{fmt, io};

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use sq_sim::FileSystem;

use super::removal::{DeleteQueue, is_shared};
use crate::wal::manifest::{
    MANIFEST_LINE_LEN, MANIFEST_NAME, ManifestContent, ManifestEntry, ManifestLine,
    TEMPORARY_SUFFIX,
};

/// The file is rewritten when it exceeds twice the required lines plus this many. Each clean close adds a line.
const MAX_OUTDATED_LINES: usize = 256;

/// A manifest with no more entries keeps no set of their ids.
const MAX_SCANNED_ENTRIES: usize = 4;

/// The manifest of an open partition.
#[derive(Debug)]
pub(crate) struct Manifest {
    dir: PathBuf,
    known: ManifestContent,
    /// Includes every id in `known`, so that adding a segment needs no search. Collected on demand.
    ids: Option<BTreeSet<u64>>,
    /// The file's length, or `None` if it must be rewritten before the next append. The file is not kept open, since
    /// appends are rare and every partition has a manifest.
    len: Option<u64>,
    /// A rewrite in progress.
    rewrite: Option<Rewrite>,
    /// `known` has changes that are not in the file and that recovery could not infer.
    is_uncommitted: bool,
    deletes: Arc<DeleteQueue>,
}

impl Manifest {
    /// Adopts the result of recovery. A file that matches it is appended to; any other is rewritten on the next update.
    pub(crate) async fn adopt<F: FileSystem>(
        fs: &F,
        dir: PathBuf,
        found: &ManifestContent,
        entries: Vec<ManifestEntry>,
        removed: Vec<ManifestEntry>,
        deletes: Arc<DeleteQueue>,
    ) -> Self {
        let known = ManifestContent {
            entries,
            removed,
            log_start: found.log_start,
            truncations: found.truncations.clone(),
            ..ManifestContent::default()
        };
        let mut len = None;
        if found.takes_lines()
            && found.says_the_same_as(&known)
            && let Ok(file) = fs.open(&dir.join(MANIFEST_NAME)).await
        {
            let most = known.line_count() * 2 + MAX_OUTDATED_LINES;
            let is_short = |len: &u64| *len <= (most * MANIFEST_LINE_LEN) as u64;
            len = file.len().await.ok().filter(is_short);
        }
        Self {
            dir,
            known,
            ids: None,
            len,
            rewrite: None,
            is_uncommitted: false,
            deletes,
        }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The delete queue for removed segments.
    pub(crate) fn deletes(&self) -> &Arc<DeleteQueue> {
        &self.deletes
    }

    /// Rewrites the file to make it durable: the content that was read may have been only in the page cache.
    pub(crate) async fn make_durable<F: FileSystem>(&mut self, fs: &Arc<F>) -> io::Result<()> {
        self.len = None;
        self.record(fs, &[]).await
    }

    /// Stages a change that only the manifest can record. [`commit`](Self::commit) applies it, and no other line is
    /// written before it.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut ManifestContent)) {
        change(&mut self.known);
        self.ids = None;
        self.len = None;
        self.is_uncommitted = true;
    }

    /// Makes all staged changes durable atomically.
    pub(crate) async fn commit<F: FileSystem>(&mut self, fs: &Arc<F>) -> io::Result<()> {
        self.finish_what_is_left().await;
        if self.is_uncommitted {
            self.record(fs, &[]).await?;
        }
        Ok(())
    }

    /// Finishes a cancelled caller's rewrite, so that it cannot overwrite a later one.
    async fn finish_what_is_left(&mut self) {
        if let Some(left) = &mut self.rewrite {
            let _ = left.finish().await;
            self.rewrite = None;
        }
    }

    /// Durably adds or replaces entries.
    ///
    /// After an error or cancellation, the entries stay in memory and the next call rewrites the file.
    pub(crate) async fn record<F: FileSystem>(
        &mut self,
        fs: &Arc<F>,
        changed: &[ManifestEntry],
    ) -> io::Result<()> {
        let mut lines = BytesMut::with_capacity(changed.len() * MANIFEST_LINE_LEN);
        for entry in changed {
            // A removed segment stays removed.
            if self.set(*entry) {
                lines.put_slice(&ManifestLine::Segment(*entry).encode());
            }
        }
        // An error or cancellation leaves `len` as `None`, so nothing is appended after a line that may be torn.
        let appended = match self.len.take() {
            Some(len) => append(&**fs, &self.dir, len, lines.freeze()).await?,
            None => None,
        };
        self.len = Some(match appended {
            Some(len) => len,
            None => self.replace_file(fs).await?,
        });
        Ok(())
    }

    /// Adds or replaces an entry. Returns `false` if the segment was removed.
    fn set(&mut self, entry: ManifestEntry) -> bool {
        let known = &mut self.known;
        if self.ids.is_none() && known.entries.len() > MAX_SCANNED_ENTRIES {
            let all = known.entries.iter().chain(&known.removed);
            self.ids = Some(all.map(|entry| entry.id).collect());
        }
        if self.ids.as_mut().is_some_and(|ids| ids.insert(entry.id)) {
            known.entries.push(entry);
            return true;
        }
        known.set(entry)
    }

    /// Rewrites the file and returns its length.
    async fn replace_file<F: FileSystem>(&mut self, fs: &Arc<F>) -> io::Result<u64> {
        self.finish_what_is_left().await;
        let mut content = self.known.clone();
        self.deletes.retain_undeleted(&mut content.removed);
        content.drop_what_is_settled();
        let work = write_file(Arc::clone(fs), self.dir.clone(), content.encode());
        let rewrite = self.rewrite.insert(Rewrite::new(work));
        let written = rewrite.finish().await;
        self.rewrite = None;
        let written = written?;
        self.deletes.schedule_deletes(&self.dir, &content);
        self.known = content;
        self.is_uncommitted = false;
        Ok(written)
    }
}

/// A manifest rewrite. It outlives the call that started it, so a later call can finish it.
struct Rewrite(Mutex<Pin<Box<dyn Future<Output = Written> + Send>>>);

type Written = io::Result<u64>;

impl Rewrite {
    fn new(work: impl Future<Output = Written> + Send + 'static) -> Self {
        Self(Mutex::new(Box::pin(work)))
    }

    async fn finish(&mut self) -> Written {
        let work = self.0.get_mut();
        work.as_mut().await
    }
}

impl fmt::Debug for Rewrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Rewrite")
    }
}

/// Appends lines and returns the new length. Returns `None` if the file is hard-linked, or is not `len` bytes long
/// because a dropped writer's late rewrite replaced it.
async fn append<F: FileSystem>(
    fs: &F,
    dir: &Path,
    len: u64,
    lines: Bytes,
) -> io::Result<Option<u64>> {
    let file = fs.open(&dir.join(MANIFEST_NAME)).await?;
    // A hard-linked backup must keep the manifest that matches its segments.
    if file.len().await? != len || is_shared(fs, &dir.join(MANIFEST_NAME)).await {
        return Ok(None);
    }
    let end = len + lines.len() as u64;
    file.write_and_sync_at(len, &[lines]).await?;
    Ok(Some(end))
}

/// Writes a temporary file and renames it over the manifest. Returns its length.
async fn write_file<F: FileSystem>(fs: Arc<F>, dir: PathBuf, bytes: Bytes) -> Written {
    // Use a unique name, since a dropped writer's attempt may still be running.
    let len = bytes.len() as u64;
    let mut attempt = u64::from(crc32fast::hash(&bytes));
    let (temporary, file) = loop {
        let path = dir.join(format!("{attempt:016x}{TEMPORARY_SUFFIX}"));
        match fs.create_new(&path).await {
            Ok(file) => break (path, file),
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => attempt += 1 << 32,
            Err(e) => return Err(e),
        }
    };
    let written = async {
        file.write_at(0, &[bytes]).await?;
        file.sync_all().await?;
        fs.rename(&temporary, &dir.join(MANIFEST_NAME)).await?;
        fs.sync_dir(&dir).await
    };
    if let Err(e) = written.await {
        // Best effort: recovery removes leftovers.
        let _ = fs.remove_file(&temporary).await;
        return Err(e);
    }
    Ok(len)
}
