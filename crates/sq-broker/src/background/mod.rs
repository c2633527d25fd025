//! Background tasks that visit every partition.

pub(crate) mod producers;
mod retention;
mod scrub;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sq_config::Settings;
use sq_sim::{Clock, FileSystem};
use tokio::task::JoinSet;

use crate::topics::Topics;

/// The running tasks. Dropping this aborts them.
#[derive(Debug)]
pub(crate) struct BackgroundTasks {
    _tasks: JoinSet<()>,
    damage_found: Arc<AtomicU64>,
}

impl BackgroundTasks {
    pub(crate) fn start<F: FileSystem>(
        topics: &Arc<Topics<F>>,
        clock: &Arc<dyn Clock>,
        settings: &Settings,
    ) -> Self {
        let retention_changed = Arc::clone(&topics.retention_changed);
        let (topics, clock) = (|| Arc::downgrade(topics), || Arc::clone(clock));
        let (config, damage_found) = (&settings.config, Arc::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(producers::run(
            topics(),
            clock(),
            settings.producer_state_bytes,
        ));
        tasks.spawn(retention::run(
            topics(),
            clock(),
            config.retention_check_interval,
            retention_changed,
        ));
        tasks.spawn(scrub::run(
            topics(),
            clock(),
            config.scrub.clone(),
            Arc::clone(&damage_found),
        ));
        Self {
            _tasks: tasks,
            damage_found,
        }
    }

    /// The number of damaged locations that the scrub has reported.
    pub(crate) fn damage_found(&self) -> u64 {
        self.damage_found.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests;
