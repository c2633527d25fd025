//! Keeps the data directory's [revision marks](crate::data_dir::revision) up with the metadata.
//!
//! Rules:
//! - What is missing from the metadata was deleted only if the metadata is current, which the marks prove at a start.
//!   So a standalone operation whose loss could cost records must raise them.
//!   Checked by `outdated_metadata_is_refused_and_accepting_the_loss_keeps_the_records` and
//!   the planted bug `TrustOldMetadata`.

use std::sync::Arc;
use std::time::Duration;

use sq_macros::boxed;
use sq_meta::Operation;
use sq_sim::Clock;

use super::{Backend, Metadata, OpenError};
use crate::data_dir::DataDir;

/// The shortest time between a member's marks.
const INTERVAL: Duration = Duration::from_millis(20);

/// Whether the loss of a standalone broker's operation could cost records. The chain of segments is
/// rebuilt from the log, and producer ids follow the clock.
pub(super) fn needs_mark(operation: &Operation) -> bool {
    use Operation as O;
    !matches!(
        operation,
        O::RegisterBroker(_)
            | O::ForgetDeleted { .. }
            | O::AllocateProducerIds { .. }
            | O::SkipProducerIds { .. }
            | O::PrepareSegment { .. }
            | O::SealSegment { .. }
            | O::AbandonSegment { .. }
            | O::AdvanceLogStart { .. }
            | O::BeginUncheckedFailover { .. }
            | O::ElectLeader { .. }
            | O::RecordLoss(..)
            | O::Cut(_)
    )
}

impl Metadata {
    /// Sets aside the files that this metadata may not know, and lets a standalone broker raise the
    /// marks. Closes the metadata on failure.
    #[boxed]
    pub async fn adopt(&self, data_dir: &DataDir) -> Result<(), OpenError> {
        let adopted = data_dir
            .set_aside_unknown(&self.state(), self.broker())
            .await;
        if adopted.is_err() {
            self.close().await;
        }
        if let Backend::Standalone(_, store) = &*self.backend {
            let _ = store.marks.set(data_dir.revision_marks());
        }
        let path = data_dir.path().to_owned();
        adopted.map_err(|error| OpenError::Io { path, error })
    }

    /// The task that raises a member's marks, since most changes come from other brokers.
    pub fn marking_task(
        &self,
        data_dir: &DataDir,
        clock: &Arc<dyn Clock>,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        let mut states = self.cluster()?.watch();
        let (marks, clock) = (data_dir.revision_marks(), Arc::clone(clock));
        states.mark_changed();
        Some(async move {
            while states.changed().await.is_ok() {
                let revision = states.borrow_and_update().revision();
                marks.raise(revision).await;
                clock.sleep(INTERVAL).await;
            }
        })
    }
}
