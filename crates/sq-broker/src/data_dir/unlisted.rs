//! Sets aside the files that outdated metadata does not know, so that nothing deletes them.

use std::io;
use std::sync::atomic::Ordering;

use sq_meta::{BrokerId, MetaState};
use sq_replication::internal::{Pending, count_set_aside, set_aside_unassigned};
use sq_sim::FileSystem;

use super::cleanup::ORPHANS;
use super::layout::{self, DELETIONS_PAUSED_FILE, SEGMENTS_DIR};
use super::{DataDir, end_offset_record};

impl<F: FileSystem> DataDir<F> {
    /// Acts unless the [revision marks](super::revision) prove that `state` knew every file. Call
    /// it before anything opens the partitions or the replicas. Safe to repeat.
    pub(crate) async fn set_aside_unknown(
        &self,
        state: &MetaState,
        broker: BrokerId,
    ) -> io::Result<()> {
        let (marks, segments) = (self.revision_marks(), self.path.join(SEGMENTS_DIR));
        let set_aside =
            |pending| set_aside_unassigned(&*self.fs, &segments, state, broker, pending);
        if marks.is_loss_accepted().await? {
            // Lost changes may have lengthened a retention, which the operator must be able to repeat.
            layout::create_marker(&*self.fs, &self.path, DELETIONS_PAUSED_FILE).await?;
            self.pauses_deletions.store(true, Ordering::Release);
            // The lost changes may have committed it.
            set_aside(Pending::Move).await?;
            self.quarantine_reused_names(state).await?;
            marks.finish_accepting_loss(state.revision()).await?;
            tracing::warn!(revision = state.revision(), "metadata loss accepted");
        } else if state.members().len() <= 1 && marks.has_unmarked_replicas().await? {
            // With other members, unlisted replicas are the normal result of being down, and peers
            // detect outdated metadata.
            set_aside(Pending::Keep).await?;
            marks.raise(state.revision()).await;
        }
        if self.pauses_deletions() {
            tracing::warn!(
                "retention and compaction are paused, because a loss of metadata may have undone changes of topic settings. Check the settings of all topics, then delete {} and restart this broker",
                self.path.join(DELETIONS_PAUSED_FILE).display()
            );
        }
        Ok(())
    }

    /// Whether this broker started with the file that pauses retention and compaction.
    pub(crate) fn pauses_deletions(&self) -> bool {
        self.pauses_deletions.load(Ordering::Acquire)
    }

    /// A directory may be that of a later topic with the name of one that `state` knows.
    async fn quarantine_reused_names(&self, state: &MetaState) -> io::Result<()> {
        let mut names: Vec<_> = state.deleted().map(|(_, d)| d.name.clone()).collect();
        for name in end_offset_record::topic_names(&*self.fs, &self.path).await? {
            // A deletion removes its topic's records.
            if let Some(listed) = state.topic_named(&name) {
                let records = end_offset_record::topic_dir(&self.path, listed.id);
                if layout::list(&*self.fs, &records).await?.is_empty() {
                    names.push(name);
                }
            }
        }
        for name in names {
            if let Some(path) = self.quarantine_stray(&name).await? {
                tracing::error!(%name, path = %path.display(),
                    "quarantined a directory that may belong to a later topic of the same name");
            }
        }
        Ok(())
    }

    /// The number of replicas and directories that were set aside and wait for an operator.
    pub(crate) async fn count_set_aside(&self, recoveries: u32) -> io::Result<usize> {
        let orphans = layout::list(&*self.fs, &self.path.join(ORPHANS)).await?;
        let segments = self.path.join(SEGMENTS_DIR);
        Ok(orphans.len() + count_set_aside(&*self.fs, &segments, recoveries).await?)
    }
}
