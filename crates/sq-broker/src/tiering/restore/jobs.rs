//! Runs topic restores in the background, for as long as a client polls them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;
use sq_protocol::admin::restore::{PointPage, PointQuery, Progress, RestoredTopic, TopicRestore};
use sq_sim::Instant;
use sq_util::quote::quote;

use super::copy::Folder;
use crate::tiering::Tiering;

/// Each holds a manifest and up to 128 MiB of blocks.
const MAX_RUNNING: usize = 2;
/// Ended restores whose result is kept for their clients.
const MAX_ENDED: usize = 16;
/// A restore that nobody has polled for this long is given up.
const LEASE: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The topic restores of a broker.
#[derive(Debug, Default)]
pub(crate) struct Restores {
    jobs: Mutex<BTreeMap<u64, Job>>,
    /// Listings take turns, since each holds a few manifests in memory.
    listing: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Job {
    request: TopicRestore,
    progress: Progress,
    polled_at: Instant,
}

impl Job {
    fn is_running(&self) -> bool {
        !matches!(self.progress, Progress::Done(_) | Progress::Failed(_))
    }
}

impl Restores {
    /// Adds a job with this id, or returns the id of the same one that is running.
    fn admit(&self, id: u64, request: &TopicRestore, now: Instant) -> Result<u64> {
        let mut jobs = self.jobs.lock();
        let running = || jobs.iter().filter(|(_, job)| job.is_running());
        if let Some((id, job)) = running().find(|(_, job)| job.request.name == request.name) {
            ensure!(
                job.request == *request,
                "another restore is creating topic {:?}; if its command was interrupted, it ends within {LEASE:?}",
                quote(&request.name)
            );
            return Ok(*id);
        }
        let count = running().count();
        ensure!(
            count < MAX_RUNNING,
            "{MAX_RUNNING} topic restores are running, which is the limit; try again when one has ended"
        );
        let ended = jobs.iter().filter(|(_, job)| !job.is_running());
        let oldest = ended
            .min_by_key(|(_, job)| job.polled_at)
            .map(|(id, _)| *id);
        if let Some(oldest) = oldest.filter(|_| jobs.len() - count >= MAX_ENDED) {
            jobs.remove(&oldest);
        }
        let job = Job {
            request: request.clone(),
            progress: Progress::Searching { done: 0, total: 0 },
            polled_at: now,
        };
        jobs.insert(id, job);
        Ok(id)
    }

    fn update(&self, id: u64, progress: Progress) {
        if let Some(job) = self.jobs.lock().get_mut(&id) {
            job.progress = progress;
        }
    }
}

impl Tiering {
    pub(crate) async fn list_points(&self, query: &PointQuery) -> Result<PointPage> {
        let _turn = self.restores.listing.lock().await;
        self.points().list(query, &*self.clock).await
    }

    /// Starts a restore, or joins the same one. Returns its id.
    pub(crate) fn start_restore(
        self: &Arc<Self>,
        request: TopicRestore,
        cluster_id: &str,
    ) -> Result<u64> {
        self.check_controller()?;
        let bucket = self.meta.bucket().context("the broker has no bucket")?;
        let new_id = self.meta.new_segment().id.0;
        let id = self.restores.admit(new_id, &request, self.clock.now())?;
        if id == new_id {
            let this = Arc::clone(self);
            let folder = Folder::new(bucket, cluster_id, &self.clock);
            sq_sim::task::spawn_named(&*self.clock, "topic_restore", async move {
                let restored =
                    sq_sim::task::isolate(this.restore_topic(id, &request, &folder)).await;
                let ended = match restored.context("the restore panicked").flatten() {
                    Ok(topic) => Progress::Done(topic),
                    Err(error) => {
                        let error = format!("{error:#}");
                        let (name, cause) = (quote(&request.name), quote(&error));
                        tracing::warn!(?name, ?cause, "a topic restore failed");
                        Progress::Failed(error)
                    }
                };
                this.restores.update(id, ended);
            });
        }
        Ok(id)
    }

    /// Reports on a restore, and keeps it running.
    pub(crate) fn poll_restore(&self, id: u64) -> Result<Progress> {
        let mut jobs = self.restores.jobs.lock();
        let job = jobs.get_mut(&id).context(
            "the broker has restarted during the restore; if the topic exists, it is complete, and otherwise run the command again",
        )?;
        job.polled_at = self.clock.now();
        Ok(job.progress.clone())
    }

    async fn restore_topic(
        &self,
        id: u64,
        request: &TopicRestore,
        folder: &Folder,
    ) -> Result<RestoredTopic> {
        let observe = |progress| self.restores.update(id, progress);
        let prepare = async {
            let hold = self.hold_deletions().await;
            anyhow::Ok((
                hold,
                Box::pin(self.prepare_topic(request, folder, &observe)).await?,
            ))
        };
        let (_hold, prepared) = tokio::select! {
            biased;
            reason = self.abandoned(id) => return Err(reason),
            prepared = prepare => prepared?,
        };
        observe(Progress::Committing);
        Box::pin(self.commit_topic(prepared)).await
    }

    /// Returns when a restore must be given up, with the reason.
    async fn abandoned(&self, id: u64) -> anyhow::Error {
        loop {
            self.clock.sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.check_controller() {
                return error;
            }
            let polled_at = self.restores.jobs.lock().get(&id).map(|job| job.polled_at);
            if polled_at.is_none_or(|at| self.clock.now() >= at + LEASE) {
                return anyhow!(
                    "the restore was given up after {LEASE:?} without its command, and no topic was created"
                );
            }
        }
    }
}
