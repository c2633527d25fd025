//! Closes and deletes a standalone broker's archive segments as the metadata changes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use sq_sim::{Clock, FileSystem};

use crate::topics::Topics;

const INTERVAL: Duration = Duration::from_millis(250);

/// A write of an abandoned job may create its files after the last change.
const FULL_INTERVAL: Duration = Duration::from_mins(1);

pub(super) async fn run<F: FileSystem>(
    topics: Weak<Topics<F>>,
    clock: Arc<dyn Clock>,
) -> Option<()> {
    let mut states = topics.upgrade()?.metadata().watch();
    states.mark_changed();
    loop {
        tokio::select! {
            biased;
            Ok(()) = states.changed() => {}
            () = clock.sleep(FULL_INTERVAL) => {}
        }
        clock.sleep(INTERVAL).await;
        let metadata = topics.upgrade()?.metadata().clone();
        let swept = match metadata.sweeper().await {
            Ok(Some(sweeper)) => sweeper.sweep(|| metadata.state()).await,
            other => other.map(drop),
        };
        if let Err(error) = swept {
            tracing::warn!(%error, "cannot clean up archive segments; will retry");
        }
    }
}
