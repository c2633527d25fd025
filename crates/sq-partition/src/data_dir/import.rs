//! Records the conversion of a standalone directory into a cluster member's.
//!
//! Creating `@import-cleanup` commits the import. The file is renamed to `@imported` once the
//! standalone logs are deleted.

use std::io;

use sq_macros::boxed;
use sq_meta::MetaState;
use sq_sim::FileSystem;

use super::remove::remove_tree;
use super::{DataDir, end_offset_record};

const COMMITTED: &str = "@import-cleanup";
const FINISHED: &str = "@imported";

impl DataDir {
    /// Whether the standalone logs, if any, are still the authoritative copy.
    #[boxed]
    pub async fn needs_import(&self) -> io::Result<bool> {
        Ok(!self.is_new && !self.has_file(COMMITTED).await? && !self.has_file(FINISHED).await?)
    }

    /// Commits the import and deletes the standalone logs. Safe to repeat.
    pub(crate) async fn finish_import(&self, state: &MetaState) -> io::Result<()> {
        if self.has_file(FINISHED).await? {
            return Ok(());
        }
        let committed = self.path.join(COMMITTED);
        if !self.has_file(COMMITTED).await? {
            self.fs.create_new(&committed).await?;
        }
        self.fs.sync_dir(&self.path).await?;
        remove_tree(&*self.fs, &self.path.join(end_offset_record::DIR), None).await?;
        for topic in state.topics() {
            // Only the partitions that the metadata lists were imported.
            let count = u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX);
            for path in self.quarantine_partitions(&topic.name, count).await? {
                tracing::warn!(name = %topic.name, path = %path.display(),
                    "quarantined a directory that belongs to no partition");
            }
            remove_tree(&*self.fs, &self.topic_path(&topic.name), None).await?;
        }
        self.fs.sync_dir(&self.path).await?;
        self.fs
            .rename(&committed, &self.path.join(FINISHED))
            .await?;
        self.fs.sync_dir(&self.path).await
    }

    async fn has_file(&self, name: &str) -> io::Result<bool> {
        match self.fs.open_read_only(&self.path.join(name)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            opened => opened.map(|_| true),
        }
    }
}
