//! What reads and the compactor tell each other about an archive's damage and its copy in the bucket.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sq_meta::{Archive, Archived, SegmentId};

use super::PartitionArchive;
use crate::partition::outdated::stale;

/// How long a read waits for a repair, before it fails with a retriable error.
const REPAIR_WAIT: Duration = Duration::from_secs(10);

/// Hints that a restart may lose.
#[derive(Debug, Default)]
pub(super) struct Hints {
    /// The last segment in which a read found damage.
    damaged: Option<SegmentId>,
    /// The archive before the passes whose objects are not rewritten yet.
    uploaded: Option<Arc<Archive>>,
}

impl PartitionArchive {
    /// Asks the compactor to write `segment` again.
    pub(in crate::partition) fn report_damage(&self, segment: &Archived) {
        self.hints.lock().damaged = Some(segment.sealed.segment.id);
    }

    /// The offsets of the segment that was reported, while it is listed.
    pub fn damaged(&self) -> Option<Range<u64>> {
        let id = self.hints.lock().damaged?;
        let archive = self.view.current()?;
        archive.find(id).map(|sealed| sealed.base..sealed.end)
    }

    pub(in crate::partition) async fn wait_for_repair(&self) {
        let mut states = self.view.states.clone();
        let repaired =
            async { while self.damaged().is_some() && states.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            () = repaired => {}
            () = self.timer.sleep(REPAIR_WAIT) => {}
        }
    }

    /// Called before a pass, so that the objects keep serving the segments that it has yet to replace.
    pub fn remember_version(&self) {
        let (Some(archive), Some(tier)) = (self.view.current(), self.view.tier()) else {
            return;
        };
        let mut hints = self.hints.lock();
        if hints.uploaded.is_none() || stale(&tier, &archive, 0).is_empty() {
            hints.uploaded = Some(archive);
        }
    }

    pub(in crate::partition) fn uploaded_version(&self) -> Option<Arc<Archive>> {
        self.hints.lock().uploaded.clone()
    }
}
