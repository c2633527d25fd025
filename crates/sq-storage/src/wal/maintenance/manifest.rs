//! The manifest of an open log: appends lines, or replaces the file atomically.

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

/// How many lines may say what later ones say, beside as many as there have to be, before it is written anew: each close
/// of a log adds one.
const MAX_OUTDATED_LINES: usize = 256;

/// The manifest of an open partition.
#[derive(Debug)]
pub(crate) struct Manifest {
    dir: PathBuf,
    known: ManifestContent,
    /// How long the file is that lines are appended to; `None` when it has to be written anew first. It
    /// is open only while that is done: lines are few, and every partition has a manifest.
    len: Option<u64>,
    /// A file that is being written anew.
    rewrite: Option<Rewrite>,
    /// What is known is not what the file says, and nothing but the file could say it.
    is_uncommitted: bool,
    deletes: Arc<DeleteQueue>,
}

impl Manifest {
    /// Takes over what recovery found to be there. A manifest that says just that is appended to;
    /// any other is written anew with the next line.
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
            len,
            rewrite: None,
            is_uncommitted: false,
            deletes,
        }
    }

    /// The directory that it lists.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// What becomes of the files of removed segments.
    pub(crate) fn deletes(&self) -> &Arc<DeleteQueue> {
        &self.deletes
    }

    /// Writes the file anew, so that what it says is durable for certain: what was read from it may
    /// have been in the page cache only.
    pub(crate) async fn make_durable<F: FileSystem>(&mut self, fs: &Arc<F>) -> io::Result<()> {
        self.len = None;
        self.record(fs, &[]).await
    }

    /// Changes what nothing but the manifest can say. It takes effect with
    /// [`commit`](Self::commit), and no other line is written before that.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut ManifestContent)) {
        change(&mut self.known);
        self.len = None;
        self.is_uncommitted = true;
    }

    /// Makes all changes durable, in one step.
    pub(crate) async fn commit<F: FileSystem>(&mut self, fs: &Arc<F>) -> io::Result<()> {
        self.finish_what_is_left().await;
        if self.is_uncommitted {
            self.record(fs, &[]).await?;
        }
        Ok(())
    }

    /// Brings a rewrite to its end whose caller went away: it must not replace a later one.
    async fn finish_what_is_left(&mut self) {
        if let Some(left) = &mut self.rewrite {
            let _ = left.finish().await;
            self.rewrite = None;
        }
    }

    /// Adds to or replaces entries, and makes that durable.
    ///
    /// On an error, or when the future is dropped, the entries are kept all the same and the next
    /// call writes the whole file.
    pub(crate) async fn record<F: FileSystem>(
        &mut self,
        fs: &Arc<F>,
        changed: &[ManifestEntry],
    ) -> io::Result<()> {
        let mut lines = BytesMut::with_capacity(changed.len() * MANIFEST_LINE_LEN);
        for entry in changed {
            // What was removed stays so.
            if self.known.set(*entry) {
                lines.put_slice(&ManifestLine::Segment(*entry).encode());
            }
        }
        // Taken out while the file is written to: an error or a drop leaves `None`, so that nothing is
        // ever appended behind a line whose fate is unknown.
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

    /// Writes the file anew, and gives its length.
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

/// A file that is being written anew, by whoever polls it. It outlives the call that began it.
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

/// Appends lines to the manifest, which is `len` bytes long, and gives its length then. `None` if it has
/// another length: a rewrite that was under way when an earlier writer was dropped has put another file
/// in its place.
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

/// Writes a whole manifest beside the one that is there, and puts it in its place. Gives its length.
async fn write_file<F: FileSystem>(fs: Arc<F>, dir: PathBuf, bytes: Bytes) -> Written {
    // The name is unique among attempts, since one whose writer was dropped may still be under way.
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
        // Best effort: what stays is removed when the partition is opened next.
        let _ = fs.remove_file(&temporary).await;
        return Err(e);
    }
    Ok(len)
}
