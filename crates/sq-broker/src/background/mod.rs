//! Background tasks that visit every partition.

mod pause;
pub(crate) mod producers;
mod reclaim;
mod retention;
mod scrub;
mod sweep;
mod unverified;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use sq_config::Settings;
use sq_sim::Clock;
use sq_sim::task;
use sq_storage::TailCache;
use tokio::task::JoinSet;

use crate::dynamic::DynamicSettings;
use crate::topics::Topics;

/// The tail cache forgets a consumer after three or four of these without a read.
const READER_EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The running tasks. Dropping this aborts them.
#[derive(Debug)]
pub(crate) struct BackgroundTasks {
    tasks: JoinSet<()>,
    clock: Arc<dyn Clock>,
    damage_found: Arc<AtomicU64>,
}

impl BackgroundTasks {
    pub(crate) fn start(topics: &Arc<Topics>, clock: &Arc<dyn Clock>, settings: &Settings) -> Self {
        let mut tasks = Self {
            tasks: JoinSet::new(),
            clock: Arc::clone(clock),
            damage_found: Arc::default(),
        };
        let handles = || (Arc::downgrade(topics), Arc::clone(clock));

        let (all, timer) = handles();
        let (bytes, ceiling, timeout_ms) = (
            settings.producer_state_bytes,
            settings.producer_ceiling_bytes(),
            settings.transaction.max_timeout_ms,
        );
        tasks.spawn("producer_expiry", move || {
            producers::run(all.clone(), timer.clone(), bytes, ceiling, timeout_ms)
        });

        let (all, timer) = handles();
        if topics.is_clustered() {
            tasks.spawn("replica_verification", {
                let (all, timer) = handles();
                move || unverified::run(all.clone(), timer.clone()).map(drop)
            });
            tasks.spawn("revision_marks", move || {
                let marking = all
                    .upgrade()
                    .and_then(|t| t.metadata().marking_task(t.data_dir(), &timer));
                async {
                    if let Some(marking) = marking {
                        marking.await;
                    }
                }
            });
        } else {
            // Only the first run counts the segments that are missing.
            let mut found = Arc::clone(&tasks.damage_found);
            tasks.spawn("archive_sweep", move || {
                sweep::run(all.clone(), timer.clone(), std::mem::take(&mut found)).map(drop)
            });
        }

        let ((all, timer), changed) = (handles(), Arc::clone(&topics.retention_changed));
        let (interval, mut has_run) = (settings.retention_check_interval, false);
        tasks.spawn("retention", move || {
            // Repeats the check that a panic interrupted.
            if std::mem::replace(&mut has_run, true) {
                changed.notify_one();
            }
            let (topics, timer, changed) = (all.clone(), timer.clone(), changed.clone());
            let run =
                move || retention::run(topics.clone(), timer.clone(), interval, changed.clone());
            pause::unless_paused(all.clone(), run).map(drop)
        });

        let (all, timer) = handles();
        tasks.spawn("unused_space", move || {
            reclaim::run(all.clone(), timer.clone()).map(drop)
        });
        let (all, timer) = handles();
        tasks.spawn("undo_window", move || {
            crate::undo::run(all.clone(), timer.clone())
        });
        let ((all, timer), found) = (handles(), Arc::clone(&tasks.damage_found));
        tasks.follow(
            "scrub",
            &topics.dynamic,
            |settings| settings.scrub.clone(),
            move |config| scrub::run(all.clone(), timer.clone(), config, Arc::clone(&found)),
        );
        if settings.has_elastic_tail_cache() {
            tasks.expire_readers(topics.tail_cache().clone());
        }
        tasks
    }

    fn expire_readers(&mut self, cache: TailCache) {
        let clock = Arc::clone(&self.clock);
        self.spawn("tail_cache", move || {
            let (cache, clock) = (cache.clone(), Arc::clone(&clock));
            async move {
                loop {
                    clock.sleep(READER_EXPIRY_INTERVAL).await;
                    cache.expire_readers();
                }
            }
        });
    }

    /// Runs a task, and starts it again after a panic.
    pub(crate) fn spawn<W: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &'static str,
        start: impl FnMut() -> W + Send + 'static,
    ) {
        self.add(task::restarting(&self.clock, name, start));
    }

    /// Like [`spawn`](Self::spawn), for [`DynamicSettings::follow`].
    pub(crate) fn follow<
        T: Clone + PartialEq + Send + Sync + 'static,
        W: Future<Output = ()> + Send + 'static,
    >(
        &mut self,
        name: &'static str,
        dynamic: &Arc<DynamicSettings>,
        read: fn(&Settings) -> T,
        start: impl FnMut(T) -> W + Clone + Send + 'static,
    ) {
        let dynamic = Arc::clone(dynamic);
        self.spawn(name, move || dynamic.follow(read, start.clone()));
    }

    /// Runs a task that [`task`] has already named.
    pub(crate) fn add(&mut self, task: task::Boxed<'static>) {
        self.tasks.spawn(task);
    }

    /// The number of damaged locations that the scrub has reported.
    pub(crate) fn damage_found(&self) -> u64 {
        self.damage_found.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests;
