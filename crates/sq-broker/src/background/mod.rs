//! Background tasks that visit every partition.

mod pause;
pub(crate) mod producers;
mod retention;
mod scrub;
mod sweep;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sq_config::Settings;
use sq_sim::{Clock, FileSystem};
use tokio::task::JoinSet;

use crate::topics::Topics;

/// The running tasks. Dropping this aborts them.
#[derive(Debug)]
pub(crate) struct BackgroundTasks {
    tasks: JoinSet<()>,
    damage_found: Arc<AtomicU64>,
}

impl BackgroundTasks {
    pub(crate) fn start<F: FileSystem>(
        topics: &Arc<Topics<F>>,
        clock: &Arc<dyn Clock>,
        settings: &Settings,
    ) -> Self {
        let retention_changed = Arc::clone(&topics.retention_changed);
        let dynamic = &topics.dynamic;
        let is_standalone = !topics.is_clustered();
        let (topics, clock) = (|| Arc::downgrade(topics), || Arc::clone(clock));
        let (config, damage_found) = (&settings.config, Arc::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(sq_sim::task::boxed(producers::run(
            topics(),
            clock(),
            settings.producer_state_bytes,
            settings.transaction.max_timeout_ms,
        )));
        if is_standalone {
            let sweep = sweep::run(topics(), clock(), Arc::clone(&damage_found));
            tasks.spawn(sq_sim::task::boxed(async {
                sweep.await.unwrap_or_default();
            }));
        }
        let (all, timer, interval) = (topics(), clock(), config.retention_check_interval);
        let retention = pause::unless_paused(topics(), move || {
            retention::run(
                all.clone(),
                timer.clone(),
                interval,
                retention_changed.clone(),
            )
        });
        tasks.spawn(sq_sim::task::boxed(async {
            retention.await.unwrap_or_default();
        }));
        let (all, timer, found) = (topics(), clock(), Arc::clone(&damage_found));
        tasks.spawn(sq_sim::task::boxed(dynamic.follow(
            |settings| settings.config.scrub.clone(),
            move |config| scrub::run(all.clone(), timer.clone(), config, Arc::clone(&found)),
        )));
        Self {
            tasks,
            damage_found,
        }
    }

    pub(crate) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(sq_sim::task::boxed(task));
    }

    /// The number of damaged locations that the scrub has reported.
    pub(crate) fn damage_found(&self) -> u64 {
        self.damage_found.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests;
