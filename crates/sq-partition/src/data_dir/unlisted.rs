//! Sets aside the files that outdated metadata does not know, so that nothing deletes them.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use sq_macros::boxed;
use sq_meta::{BrokerId, MetaState};
use sq_replication::{Pending, count_set_aside, newer_logs, set_aside_unassigned};

use super::cleanup::ORPHANS;
use super::layout::{self, DELETIONS_PAUSED_FILE, META_LOG_DIR, SEGMENTS_DIR};
use super::{DataDir, end_offset_record};

impl DataDir {
    /// Acts unless the [revision marks](super::revision) prove that `state` knew every file. Call
    /// it before anything opens the partitions or the replicas. Safe to repeat.
    pub(crate) async fn set_aside_unknown(
        &self,
        state: &MetaState,
        broker: BrokerId,
    ) -> io::Result<()> {
        let (marks, segments) = (self.revision_marks(), self.path.join(SEGMENTS_DIR));
        let set_aside = |pending| set_aside_unassigned(&self.fs, &segments, state, broker, pending);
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
        for path in self.newer_metadata(state).await? {
            self.pauses_deletions.store(true, Ordering::Release);
            tracing::error!(path = %path.display(),
                "the quorum was recovered from older metadata than this broker had, so acknowledged records may be missing. The newer metadata is kept, and retention and compaction are paused. To get the records back, stop all brokers and repeat `sq cluster recover-quorum` on this one, with the same --lost, and with --metadata and the name of this directory. To accept the loss, delete this directory and restart this broker"
            );
        }
        Ok(())
    }

    /// The copies of the metadata log that have changes which a quorum recovery gave up.
    #[boxed]
    pub async fn newer_metadata(&self, state: &MetaState) -> io::Result<Vec<PathBuf>> {
        newer_logs(&*self.fs, &self.path.join(META_LOG_DIR), state).await
    }

    /// Whether this broker started with the file that pauses retention and compaction, or with
    /// [newer metadata](Self::newer_metadata).
    pub fn pauses_deletions(&self) -> bool {
        self.pauses_deletions.load(Ordering::Acquire)
    }

    /// A directory may be that of a later topic with the name of one that `state` knows.
    async fn quarantine_reused_names(&self, state: &MetaState) -> io::Result<()> {
        let mut names: Vec<_> = state.deleted().map(|(_, d)| d.name.clone()).collect();
        let held = state.undo().topics.values().map(|held| held.name.clone());
        names.extend(held.filter(|name| state.topic_named(name).is_none()));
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
    #[boxed]
    pub async fn count_set_aside(&self, recoveries: u32) -> io::Result<usize> {
        let orphans = layout::list(&*self.fs, &self.path.join(ORPHANS)).await?;
        let segments = self.path.join(SEGMENTS_DIR);
        Ok(orphans.len() + count_set_aside(&*self.fs, &segments, recoveries).await?)
    }
}
