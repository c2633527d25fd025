//! Pauses retention and compaction after a loss of metadata, which may have undone a change of a
//! topic's settings.
//!
//! 1. A quorum recovery, or a **broker** that accepts the loss, creates `@deletions-paused` in its data directory.
//! 2. At each start with that file, it reports the pause in the metadata.
//! 3. **Every broker** pauses while any reports it, because any may lead the partition.
//! 4. The **operator** checks the settings, deletes the file and restarts its broker.

use std::sync::{Arc, Weak};

use sq_meta::MetaState;
use sq_partition::data_dir::layout::DELETIONS_PAUSED_FILE;

use crate::topics::Topics;

fn is_reported(state: &MetaState) -> bool {
    state.brokers_pausing_deletions().next().is_some()
}

impl Topics {
    /// Whether nothing may be deleted because of a topic's settings.
    pub(crate) fn are_deletions_paused(&self) -> bool {
        self.data_dir().pauses_deletions() || is_reported(&self.metadata().applied())
    }
}

/// Runs `task` whenever deletions are not paused. Ends when the broker or the task does.
pub(super) async fn unless_paused<T: Future<Output = ()>>(
    topics: Weak<Topics>,
    task: impl Fn() -> T,
) -> Option<()> {
    // The report may be late, or impossible at this feature level.
    if topics.upgrade()?.data_dir().pauses_deletions() {
        return None;
    }
    let mut states = topics.upgrade()?.metadata().watch();
    loop {
        let state = Arc::clone(&states.borrow());
        let brokers: Vec<_> = state.brokers_pausing_deletions().map(|id| id.0).collect();
        drop(state);
        if !brokers.is_empty() {
            tracing::warn!(
                ?brokers,
                "retention and compaction are paused until these brokers have started without the file {DELETIONS_PAUSED_FILE}, and without metadata that is newer than a quorum recovery"
            );
            let resumed = states.wait_for(|state| !is_reported(state));
            resumed.await.map(drop).ok()?;
            tracing::info!("retention and compaction resume");
        }
        let paused = async { states.wait_for(|state| is_reported(state)).await.is_ok() };
        tokio::select! {
            biased;
            is_open = paused => is_open.then_some(())?,
            () = task() => return None,
        }
    }
}
