//! Gives up the offsets of a partition that no store can serve. The **operator's** command repeats
//! its request until the job is done, and the **leader**:
//!
//! 1. reads the partition, and lists the offsets that every store reports as damaged. It stops here if
//!    it has also found intact batches in doubt, unless the operator gives those up too;
//! 2. rewrites the objects that hold them, with gaps;
//! 3. rewrites the archive segments that hold them, and archives the live log up to the last one.
//!
//! Each rewrite is one commit, so a job may stop anywhere. It does when nobody asks for it any more.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use sq_meta::PartitionId;
use sq_partition::ReadError;
use sq_partition::outdated::is_outdated;
use sq_protocol::admin::damage::{DamageReport, SkipDamage};
use sq_protocol::admin::failure::{Failure, Kind};
use sq_sim::Instant;
use sq_sim::task::isolate;
use tokio::sync::Notify;

use super::Env;
use super::pass::Pass;
use super::plan::{Layout, Work};
use super::repair::{Repair, is_damage};

/// A job stops once its command has not asked for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);
/// A job checks no further than this many ranges that are damaged or in doubt.
const MAX_RANGES: usize = 10_000;

/// What a job needs from the uploader of its partition.
pub(crate) trait Uploader: Debug + Send + Sync {
    /// Fails unless the bucket is the cluster's. In any other, a missing object proves nothing.
    fn check_bucket(&self) -> BoxFuture<'_, Result<()>>;

    fn give_up<'a>(&'a self, damaged: &'a [Range<u64>]) -> BoxFuture<'a, Result<()>>;
}

/// The last job of each partition. They run one at a time.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    all: Mutex<BTreeMap<PartitionId, Job>>,
    added: Notify,
}

#[derive(Debug)]
struct Job {
    request: SkipDamage,
    asked_at: Instant,
    is_queued: bool,
    uploader: Option<Arc<dyn Uploader>>,
    outcome: Result<DamageReport, Failure>,
}

impl Jobs {
    /// Starts the job unless it exists, and returns its progress. A later request replaces it.
    pub(crate) fn ask(
        &self,
        id: PartitionId,
        request: SkipDamage,
        uploader: Option<Arc<dyn Uploader>>,
        now: Instant,
    ) -> Result<DamageReport> {
        let mut all = self.all.lock();
        if let Some(job) = all.get_mut(&id).filter(|job| job.request == request) {
            job.asked_at = now;
            let outcome = job.outcome.clone();
            // A command retries this error, and must then start a new job.
            if outcome
                .as_ref()
                .is_err_and(|failure| failure.kind == Kind::NotLeader)
            {
                all.remove(&id);
            }
            return Ok(outcome?);
        }
        all.retain(|_, job| now < job.asked_at + ABANDONED_AFTER);
        ensure!(
            all.get(&id)
                .is_none_or(|job| job.request.id <= request.id || !job.is_active()),
            "a later `sq topic skip-damage` is working on this partition"
        );
        let job = Job {
            request,
            asked_at: now,
            is_queued: true,
            uploader,
            outcome: Ok(DamageReport::default()),
        };
        all.insert(id, job);
        self.added.notify_one();
        Ok(DamageReport::default())
    }

    /// `None` if the job has been replaced.
    fn with<T>(
        &self,
        id: PartitionId,
        request: &SkipDamage,
        action: impl FnOnce(&mut Job) -> T,
    ) -> Option<T> {
        let mut all = self.all.lock();
        all.get_mut(&id)
            .filter(|job| job.request == *request)
            .map(action)
    }
}

impl Job {
    fn is_active(&self) -> bool {
        self.outcome.as_ref().is_ok_and(|report| !report.is_done)
    }
}

impl Env {
    pub(super) async fn run_damage_jobs(&self) {
        let jobs = &self.status.damage;
        loop {
            let next = jobs.all.lock().iter_mut().find_map(|(id, job)| {
                std::mem::take(&mut job.is_queued)
                    .then(|| (*id, job.request.clone(), job.uploader.take()))
            });
            let Some((id, request, uploader)) = next else {
                jobs.added.notified().await;
                continue;
            };
            let is_wanted = |job: &mut Job| self.clock.now() < job.asked_at + ABANDONED_AFTER;
            let abandoned = async {
                while jobs.with(id, &request, is_wanted) == Some(true) {
                    self.clock.sleep(Duration::from_secs(1)).await;
                }
            };
            let outcome = tokio::select! {
                biased;
                () = abandoned => Err(anyhow!("the command was silent for too long; run it again")),
                outcome = isolate(self.skip_damage(id, &request, uploader.as_deref())) => {
                    outcome.unwrap_or_else(|| Err(anyhow!("the job panicked; see the broker's log")))
                }
            };
            jobs.with(id, &request, |job| {
                job.outcome = outcome.map_err(|error| Failure::with_causes(&error));
            });
        }
    }

    async fn skip_damage(
        &self,
        id: PartitionId,
        request: &SkipDamage,
        uploader: Option<&dyn Uploader>,
    ) -> Result<DamageReport> {
        let topic = self
            .topics
            .upgrade()
            .and_then(|topics| topics.current().by_id(id.topic).cloned());
        let topic = topic.context("the topic was deleted")?;
        let partition = topic
            .partition(request.partition)
            .ok_or_else(Failure::not_leader)?;
        let archive = partition.archive().ok_or_else(Failure::not_leader)?;
        let _guard = archive.writing.lock().await;
        let pass = Pass {
            env: self,
            topic: &topic,
            partition,
            archive,
            epoch: archive.view.epoch(),
            repair: None,
            memory_bytes: self.settings.memory_bytes,
        };
        let job = async {
            let mut repair = Repair::default();
            let report = pass.find_damage(&repair, request, uploader).await?;
            repair.given_up = [report.damaged.as_slice(), &report.in_doubt].concat();
            repair.given_up.sort_unstable_by_key(|lost| lost.start);
            // The damage cannot go alone, because the archive cannot hold a batch in doubt before it.
            let is_allowed = request.drops_in_doubt || report.in_doubt.is_empty();
            let is_given_up = !request.dry_run && is_allowed && !repair.given_up.is_empty();
            if is_given_up {
                tracing::warn!(id = %partition.id(), offsets = ?report.damaged,
                    in_doubt = ?report.in_doubt, "giving up damaged offsets");
                pass.give_up(&repair, uploader).await?;
            }
            anyhow::Ok(DamageReport {
                is_given_up,
                is_done: true,
                ..report
            })
        };
        let outcome = job.await;
        let is_leader = partition.try_stored().is_ok() && archive.view.epoch() == pass.epoch;
        ensure!(is_leader || outcome.is_ok(), Failure::not_leader());
        outcome
    }
}

/// Refuses a bound that lies outside the log.
fn check_range(asked: &Range<u64>, log: &Range<u64>) -> Result<()> {
    let Range { start, end } = *asked;
    ensure!(
        start == 0 || log.contains(&start),
        "--from-offset {start} is outside the log, which has offsets {log:?}"
    );
    ensure!(
        end == u64::MAX || log.start < end && end <= log.end,
        "--before-offset {end} is outside the log, which has offsets {log:?}"
    );
    Ok(())
}

impl Pass<'_> {
    async fn find_damage(
        &self,
        repair: &Repair,
        request: &SkipDamage,
        uploader: Option<&dyn Uploader>,
    ) -> Result<DamageReport> {
        let reader = self.partition.try_stored()?.without_held();
        let (start, high_watermark) = (reader.start_offset(), reader.high_watermark());
        check_range(&request.offsets, &(start..high_watermark))?;
        let first = request.offsets.start.max(start);
        let end = reader
            .stable_offset(start, high_watermark)
            .min(request.offsets.end);
        let mut report = DamageReport {
            checked: first..first,
            end: high_watermark.min(request.offsets.end),
            ..DamageReport::default()
        };
        while report.checked.end < end && report.damaged.len() + report.in_doubt.len() < MAX_RANGES
        {
            let next = report.checked.end;
            report.checked.end = match self.salvage(repair, next..end).await {
                Ok(batches) => batches.last().map_or(end, |last| last.end_offset.min(end)),
                Err(_) if next < reader.start_offset() => reader.start_offset(),
                Err(error) if is_damage(&error) => {
                    let doubt_end = match reader.doubt_end(next).await {
                        // Only the archive awaits repair, and it holds no batch in doubt.
                        Err(error) if error.awaits_repair() => None,
                        found => found?,
                    };
                    let (list, damage_end) = match doubt_end {
                        Some(batch_end) => (&mut report.in_doubt, batch_end),
                        None => (&mut report.damaged, self.damage_end(repair, next).await?),
                    };
                    if let Some(uploader) = uploader.filter(|_| reader.tiered_end() > Some(next)) {
                        uploader.check_bucket().await?;
                    }
                    let joined = list.pop_if(|last| last.end == next);
                    list.push(joined.map_or(next, |last| last.start)..damage_end);
                    damage_end
                }
                Err(error) => {
                    let reason = format!(
                        "cannot tell whether offset {next} is damaged, so nothing was given up"
                    );
                    return Err(error.context(reason));
                }
            };
            let progress = DamageReport {
                damaged: Vec::new(),
                in_doubt: Vec::new(),
                checked: report.checked.clone(),
                ..report
            };
            self.env
                .status
                .damage
                .with(self.archive.view.id, request, |job| {
                    job.outcome = Ok(progress);
                });
            // A read from the tail cache never waits.
            tokio::task::yield_now().await;
        }
        Ok(report)
    }

    async fn give_up(&self, repair: &Repair, uploader: Option<&dyn Uploader>) -> Result<()> {
        let reader = self.partition.try_stored()?;
        if let Some(uploader) = uploader {
            // Outdated objects are left to the uploader, which must rewrite them oldest first.
            let view = reader.view();
            let (tier, archive) = (view.tier(), view.archive());
            let current = tier
                .objects
                .iter()
                .filter(|object| !is_outdated(object, tier, archive));
            let parts = current.flat_map(|object| {
                let all = repair.given_up.iter();
                all.map(|lost| lost.start.max(object.base)..lost.end.min(object.end))
            });
            let parts: Vec<_> = parts.filter(|part| !part.is_empty()).collect();
            uploader.give_up(&parts).await?;
        }
        let (pass, mut done) = (
            Pass {
                repair: Some(repair),
                ..*self
            },
            0,
        );
        loop {
            let (live, view) = (reader.live_segments().await?, reader.view());
            done = view.local_start().max(done);
            let Some(lost) = repair.given_up.iter().find(|lost| lost.end > done) else {
                return Ok(());
            };
            let segment = view.archive().from(lost.start.max(done)).first();
            let sealed = segment.map(|segment| &segment.sealed);
            let end = sealed.map_or(repair.given_up.last().unwrap_or(lost).end, |sealed| {
                sealed.end
            });
            let work = sealed.map_or(Work::Offload { end }, |sealed| {
                Work::Repair(sealed.base..end)
            });
            match Box::pin(pass.run(&Layout::new(&view, live, end), &work)).await {
                Ok(()) => done = end,
                // Retention has overtaken the job.
                Err(error)
                    if matches!(error.downcast_ref(), Some(ReadError::OutOfRange(_)))
                        && reader.local_start_offset() > view.local_start() => {}
                Err(error) if is_damage(&error) => {
                    return Err(error.context(
                        "more offsets are damaged or in doubt; run the command for the whole partition",
                    ));
                }
                Err(error) => return Err(error),
            }
        }
    }
}
