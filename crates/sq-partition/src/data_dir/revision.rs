//! Revision marks: how far the metadata has come, kept outside the metadata log.
//!
//! sq deletes what the metadata no longer lists, and by the settings that it holds. That is safe
//! only if the metadata is as new as the files, which a truncated log or an older copy is not.
//!
//! 1. After a change, the broker renames the empty file `@revision/{n}` to the new revision. A second
//!    one in `@segments/catalog` goes wherever the replicas do.
//! 2. At a start, before the log runs, metadata below either mark is refused.
//! 3. If the operator accepts the loss, what that metadata does not know is set aside, and only then
//!    are the marks lowered.
//!
//! Invariant: a mark names a revision that was durable in this broker's log. An old mark is
//! therefore safe, and a rename needs no sync. It also leaves a hard-linked backup unchanged.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_macros::boxed;
use sq_sim::{FileSystem, create_dir_durably};
use sq_storage::journal::JournaledFileSystem;
use tokio::sync::Mutex;

use super::DataDir;
use super::layout::{self, ACCEPT_LOSS_FILE, META_LOG_DIR, SEGMENTS_DIR};

const DIR: &str = "@revision";

/// The marks of one data directory.
#[derive(Debug)]
pub struct RevisionMarks {
    fs: Arc<JournaledFileSystem>,
    data_dir: PathBuf,
    /// Serializes updates. True while they fail, so that a failure is logged once.
    is_failing: Mutex<bool>,
}

impl DataDir {
    pub fn revision_marks(&self) -> RevisionMarks {
        RevisionMarks {
            fs: Arc::clone(&self.fs),
            data_dir: self.path.clone(),
            is_failing: Mutex::default(),
        }
    }
}

impl RevisionMarks {
    /// The lowest revision with which the broker may start.
    #[boxed]
    pub async fn required(&self) -> io::Result<u64> {
        #[cfg(feature = "mutants")]
        if sq_replication::mutants::Mutant::TrustOldMetadata.is_planted() {
            return Ok(0);
        }
        let mut all = self.read(&self.data_dir).await?;
        all.extend(self.read(&self.catalog_dir()).await?);
        let highest = all.into_iter().max().unwrap_or(0);
        let is_waived = highest > 0 && self.is_loss_accepted().await?;
        Ok(if is_waived { 0 } else { highest })
    }

    /// The error for metadata that is below the [`required`](Self::required) revision.
    pub fn refusal(&self, stored: u64, required: u64) -> io::Error {
        io::Error::other(format!(
            "the metadata in {META_LOG_DIR} is older than the other files: it is at revision {stored}, \
             but had reached {required}. It was truncated or replaced by an old copy, and using it could \
             delete acknowledged records, so nothing was changed. Restore the current {META_LOG_DIR}, or \
             replace this broker if the rest of its cluster is intact. To continue without the lost \
             changes, read \"Outdated metadata\" in sq/docs/recovery.md and create the empty file {}",
            self.accept_path().display()
        ))
    }

    pub(crate) async fn is_loss_accepted(&self) -> io::Result<bool> {
        match self.fs.open_read_only(&self.accept_path()).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            opened => opened.map(|_| true),
        }
    }

    /// Whether `@segments` has content but no mark, as when an earlier release wrote it.
    pub(crate) async fn has_unmarked_replicas(&self) -> io::Result<bool> {
        let is_unmarked = self.read(&self.catalog_dir()).await?.is_empty();
        let segments = self.data_dir.join(SEGMENTS_DIR);
        Ok(is_unmarked && !layout::list(&*self.fs, &segments).await?.is_empty())
    }

    /// Raises the marks to a durable revision. A failure only weakens the next start's check.
    pub(crate) async fn raise(&self, revision: u64) {
        let mut is_failing = self.is_failing.lock().await;
        let mut raised = Ok(());
        for parent in self.parents().await {
            raised = raised.and(self.raise_in(&parent, revision).await);
        }
        if let Err(error) = &raised
            && !*is_failing
        {
            tracing::warn!(%error, "cannot update {DIR}; the next change of the metadata retries");
        }
        *is_failing = raised.is_err();
    }

    /// Durably lowers the marks to `revision`, and then removes the operator's file.
    pub(crate) async fn finish_accepting_loss(&self, revision: u64) -> io::Result<()> {
        for parent in self.parents().await {
            let dir = parent.join(DIR);
            for mark in self.read(&parent).await? {
                self.fs.remove_file(&dir.join(mark.to_string())).await?;
            }
            self.raise_in(&parent, revision).await?;
        }
        self.fs.remove_file(&self.accept_path()).await?;
        self.fs.sync_dir(&self.data_dir.join(META_LOG_DIR)).await
    }

    async fn raise_in(&self, parent: &Path, revision: u64) -> io::Result<()> {
        let dir = parent.join(DIR);
        let path = |mark: u64| dir.join(mark.to_string());
        match self.read(parent).await?.into_iter().max() {
            Some(mark) if mark >= revision => Ok(()),
            Some(mark) => self.fs.rename(&path(mark), &path(revision)).await,
            None => {
                create_dir_durably(&*self.fs, &dir).await?;
                self.fs.create_new(&path(revision)).await?;
                self.fs.sync_dir(&dir).await
            }
        }
    }

    /// There are several if a backup was copied over the directory.
    async fn read(&self, parent: &Path) -> io::Result<Vec<u64>> {
        let entries = layout::list(&*self.fs, &parent.join(DIR)).await?;
        let names = entries.iter().filter_map(|entry| entry.name.to_str());
        let parse = |name: &str| name.parse().ok().filter(|n: &u64| n.to_string() == name);
        Ok(names.filter_map(parse).collect())
    }

    /// A standalone broker has no replica catalog before it first archives.
    async fn parents(&self) -> Vec<PathBuf> {
        let (mut parents, catalog) = (vec![self.data_dir.clone()], self.catalog_dir());
        if self.fs.list_dir(&catalog).await.is_ok() {
            parents.push(catalog);
        }
        parents
    }

    fn catalog_dir(&self) -> PathBuf {
        self.data_dir.join(SEGMENTS_DIR).join("catalog")
    }

    fn accept_path(&self) -> PathBuf {
        self.data_dir.join(META_LOG_DIR).join(ACCEPT_LOSS_FILE)
    }
}
