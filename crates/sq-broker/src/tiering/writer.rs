//! Keeps a bucket to one writer, on any store whose listings show what was written before.
//!
//! **Every broker** lists the marks in the bucket before it uses it, and at intervals. To *claim* the
//! bucket, which it does once after its start and again for a manifest of changes or a list of garbage, it:
//!
//! 1. announces a random claim of the next generation in the metadata;
//! 2. writes it to the bucket;
//! 3. lists the marks again, and confirms the claim in the metadata unless another copy has made one.
//!
//! Invariants:
//! - Of two copies of a cluster that claim at once, at least one sees the other's claim, and stops.
//! - A copy of the bucket lacks the next claim, so all brokers that write use the same one.
//! - A copy of the cluster that has stopped marks the bucket as contested. So does, by its mark, a data
//!   directory that was copied. Nothing is deleted from a contested bucket until an operator takes it over.
//!
//! Rules:
//! - Check the writer before every write to the bucket, and delete there only while it is uncontested. Another copy of
//!   the cluster may need the objects.
//!   Checked by `an_old_copy_of_a_broker_leaves_the_bucket_alone_until_it_takes_over` and
//!   `a_copy_of_a_disk_deletes_nothing_that_the_running_original_needs`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use parking_lot::Mutex;
use sq_meta::{Claim, Claims, Operation, ProposeError, Rejection};
use sq_protocol::admin::backup::{BucketStatus, Standing};
use sq_remote::Mark;
use sq_sim::Instant;

use super::{CHECK_INTERVAL, Tiering};

/// Brokers that start together take turns to claim.
const TRIES: usize = 16;
/// The jobs that start within this time share one check.
const SHARED_FOR: Duration = Duration::from_secs(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_mins(1);
/// The polls that another copy of the cluster gets, to answer a claim.
const GRACE_POLLS: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Writer {
    checks: tokio::sync::Mutex<Checks>,
    /// What the last check found, or that it failed.
    found: Mutex<Option<Result<Standing, ()>>>,
}

#[derive(Debug, Default)]
struct Checks {
    has_claimed: bool,
    /// Kept for the next try, so that a failing bucket does not fill the metadata.
    attempt: Option<Claim>,
    /// When the last successful check began, and its result.
    last: Option<(Instant, Standing)>,
}

impl Writer {
    pub(super) fn is_failing(&self) -> bool {
        let found = *self.found.lock();
        found.is_some_and(|found| !found.is_ok_and(Standing::may_write))
    }

    pub(super) fn is_contested(&self) -> bool {
        *self.found.lock() == Some(Ok(Standing::Contested))
    }
}

/// Whether the cluster has, or had, a copy that no take-over has ruled out.
pub(super) fn is_contested(marks: &BTreeSet<Mark>) -> bool {
    let brokers = marks.iter().filter_map(|mark| match mark {
        Mark::Directory { broker, .. } => Some(broker),
        _ => None,
    });
    marks.contains(&Mark::Contested) || !brokers.is_sorted_by(|a, b| a < b)
}

fn judge(marks: &BTreeSet<Mark>, own: &Claims) -> Standing {
    let is_another_copys = |mark: &Mark| {
        matches!(mark, Mark::Claim(claim)
            if claim.generation > own.current.generation && !own.attempts.contains(claim))
    };
    if marks.iter().any(is_another_copys) {
        Standing::Superseded
    } else if own.current.generation > 0 && !marks.contains(&Mark::Claim(own.current)) {
        Standing::Foreign
    } else if is_contested(marks) {
        Standing::Contested
    } else {
        Standing::Own
    }
}

impl Tiering {
    fn poll_interval(&self) -> Duration {
        (self.delete_delay() / GRACE_POLLS).clamp(CHECK_INTERVAL, MAX_POLL_INTERVAL)
    }

    /// How long another copy of the cluster may take to contest a claim.
    pub(super) fn grace_period(&self) -> Duration {
        self.poll_interval() * GRACE_POLLS
    }

    /// Even an idle broker must notice another copy of its cluster before that deletes anything.
    pub(super) async fn watch_bucket(self: Arc<Self>) {
        loop {
            if self.meta.applied().backups().manifest == 0 {
                self.clock.sleep(CHECK_INTERVAL).await;
                continue;
            }
            let before = *self.writer.found.lock();
            let found = Box::pin(self.standing(Duration::ZERO)).await;
            let is_news = before != *self.writer.found.lock();
            if !matches!(found, Ok(Standing::Own))
                && (self.errors.should_log(self.clock.now()).is_some() || is_news)
            {
                let error = found.map_or_else(|e| format!("{e:#}"), |found| self.explain(found));
                tracing::error!(error, "the check of the bucket failed");
            }
            self.clock.sleep(self.poll_interval()).await;
        }
    }

    /// Only `sq backup` can compare the brokers' buckets, and a take-over of one would split the backup.
    fn explain(&self, standing: Standing) -> String {
        let remedy = if self.meta.applied().brokers().count() > 1 && !standing.may_write() {
            "every broker needs the same remote.url; `sq backup` compares them and names the remedy"
        } else {
            standing.remedy()
        };
        format!("{}; {remedy}", standing.cause())
    }

    fn require(&self, standing: Standing) -> Result<Standing> {
        ensure!(standing.may_write(), self.explain(standing));
        Ok(standing)
    }

    /// Checks that this broker may write to its bucket, unless that was just done.
    pub(crate) async fn check_writer(&self) -> Result<()> {
        let max_age = SHARED_FOR.min(self.poll_interval());
        self.require(self.standing(max_age).await?).map(drop)
    }

    /// Checks anew that this broker may write to its bucket.
    pub(super) async fn recheck_writer(&self) -> Result<Standing> {
        self.require(self.standing(Duration::ZERO).await?)
    }

    /// Claims the bucket again, which outdates any copy of it or of the cluster that was made meanwhile.
    pub(super) async fn claim_again(&self) -> Result<()> {
        self.writer.checks.lock().await.has_claimed = false;
        self.recheck_writer().await.map(drop)
    }

    pub(crate) async fn status(&self) -> Result<BucketStatus> {
        let settings = &self.remote.settings;
        let url = settings.url.iter().map(ToString::to_string);
        let location: Vec<_> = url.chain(settings.endpoint.clone()).collect();
        Ok(BucketStatus {
            location: location.join(" at "),
            standing: self.standing(Duration::ZERO).await?,
        })
    }

    pub(super) async fn standing(&self, max_age: Duration) -> Result<Standing> {
        let asked_at = self.clock.now();
        let mut checks = self.writer.checks.lock().await;
        if let Some((_, standing)) = checks.last.filter(|(began, _)| *began + max_age > asked_at) {
            return Ok(standing);
        }
        let began = self.clock.now();
        let found = Box::pin(self.check(&mut checks)).await;
        checks.last = found.as_ref().ok().map(|standing| (began, *standing));
        *self.writer.found.lock() = Some(found.as_ref().copied().map_err(drop));
        found
    }

    async fn check(&self, checks: &mut Checks) -> Result<Standing> {
        for _ in 0..TRIES {
            let (mut marks, claims, standing) = self.survey().await?;
            if standing == Standing::Superseded && !marks.contains(&Mark::Contested) {
                self.remote.put_mark(Mark::Contested).await?;
            }
            // The first manifest decides which bucket the cluster uses.
            if !standing.may_write() || self.meta.applied().backups().manifest == 0 {
                return Ok(standing);
            }
            if let Some(id) = self.remote.settings.directory_id {
                let broker = self.meta.broker().0.into();
                if marks.insert(Mark::Directory { broker, id }) {
                    self.remote.put_mark(Mark::Directory { broker, id }).await?;
                }
            }
            if checks.has_claimed {
                return Ok(judge(&marks, &claims));
            }
            // An old copy of the cluster must not take the bucket from the one that has gone on.
            self.list_manifests().await?;
            if !self.meta.applied().backups().is_superseded {
                self.claim(checks, claims.current.generation).await?;
            }
        }
        bail!("other brokers keep claiming the bucket at the same time; try again")
    }

    /// The marks in the bucket, the cluster's claims at that moment, and what follows from them.
    async fn survey(&self) -> Result<(BTreeSet<Mark>, Claims, Standing)> {
        for _ in 0..TRIES {
            let before = self.meta.applied().claims().current;
            let has_used_bucket = self.meta.applied().backups().manifest > 0;
            let marks = self.remote.marks().await?;
            if !judge(&marks, self.meta.applied().claims()).may_write() {
                self.meta.settle().await?;
            }
            let claims = self.meta.applied().claims().clone();
            let mut standing = judge(&marks, &claims);
            if !standing.may_write() && claims.current != before {
                continue;
            }
            if before.generation == 0 && has_used_bucket && !self.remote.is_claimed().await? {
                standing = Standing::Foreign;
            } else if standing.may_write() && self.meta.applied().backups().is_superseded {
                standing = Standing::Superseded;
            }
            return Ok((marks, claims, standing));
        }
        bail!("other brokers keep claiming the bucket at the same time; try again")
    }

    /// Tries to confirm a claim that follows generation `after`. It does not if another came first.
    async fn claim(&self, checks: &mut Checks, after: u64) -> Result<()> {
        let (generation, id) = (after.saturating_add(1), self.meta.new_segment().id.0);
        let earlier = checks
            .attempt
            .filter(|claim| claim.generation == generation);
        let claim = *checks
            .attempt
            .insert(earlier.unwrap_or(Claim { generation, id }));
        if !self.commit(Operation::AttemptClaim(claim)).await? {
            return Ok(());
        }
        self.remote.put_mark(Mark::Claim(claim)).await?;
        let marks = self.remote.marks().await?;
        let is_rival = |mark: &Mark, own: &Claims| matches!(mark, Mark::Claim(other) if other.generation >= generation && !own.attempts.contains(other));
        let has_rival = || {
            marks
                .iter()
                .any(|mark| is_rival(mark, self.meta.applied().claims()))
        };
        if has_rival() {
            self.meta.settle().await?;
        }
        if has_rival() || !self.commit(Operation::ConfirmClaim(claim)).await? {
            return Ok(());
        }
        checks.has_claimed = true;
        // Old claims do no harm. The collector removes the others, of which a retention policy keeps many.
        let is_old = |mark: &Mark| matches!(mark, Mark::Claim(old) if old.generation < generation);
        let _ = self
            .remove_marks(marks.into_iter().rev().filter(is_old).take(2))
            .await;
        Ok(())
    }

    /// `false` if another broker's claim came first.
    async fn commit(&self, change: Operation) -> Result<bool> {
        match self.meta.propose(change).await {
            Err(ProposeError::Rejected(Rejection::Conflict)) => Ok(false),
            outcome => Ok(outcome.map(|_| true)?),
        }
    }

    async fn remove_marks(&self, marks: impl Iterator<Item = Mark>) -> Result<()> {
        let keys = marks.map(|mark| self.remote.keys.mark(mark)).collect();
        Ok(self.remote.delete(keys).await?)
    }

    /// Claims the bucket whatever it holds, and forgets the other copies of the cluster. One that still
    /// runs contests it again.
    pub(super) async fn take_bucket(&self) -> Result<()> {
        let mut checks = self.writer.checks.lock().await;
        (checks.last, checks.has_claimed) = (None, false);
        self.remote.claim().await?;
        let marks = self.remote.marks().await?;
        let generations = marks.iter().filter_map(|mark| match mark {
            Mark::Claim(claim) => Some(claim.generation),
            _ => None,
        });
        let own = self.meta.applied().claims().current.generation;
        self.claim(&mut checks, generations.fold(own, u64::max))
            .await?;
        ensure!(
            checks.has_claimed,
            "another broker claimed the bucket at the same time; try again"
        );
        // The collector removes the old claims.
        let current = self.meta.applied().claims().current.generation;
        let others = marks
            .into_iter()
            .filter(|mark| !matches!(mark, Mark::Claim(claim) if claim.generation < current));
        if let Err(error) = self.remove_marks(others).await {
            ensure!(
                !is_contested(&self.remote.marks().await?),
                "backups go on, but nothing is deleted from the bucket until it lets the marks of the other copy go; run \
                 `sq backup --take-over` again then: {error}"
            );
        }
        Ok(())
    }
}

#[test]
fn only_a_later_claim_that_the_cluster_never_announced_is_another_copys() {
    let claim = |generation, id| Claim { generation, id };
    let directory = |broker, id| Mark::Directory { broker, id };
    let own = Claims {
        current: claim(5, 1),
        attempts: [claim(6, 2)].into(),
    };
    let with = |others: &[Mark]| {
        let marks = others.iter().copied().chain([Mark::Claim(own.current)]);
        judge(&marks.collect(), &own)
    };
    let harmless = [claim(4, 9), claim(5, 9), claim(6, 2)].map(Mark::Claim);
    assert_eq!(with(&harmless), Standing::Own);
    assert_eq!(with(&[directory(1, 7), directory(2, 8)]), Standing::Own);
    assert_eq!(
        with(&[directory(1, 7), directory(1, 8)]),
        Standing::Contested
    );
    assert_eq!(with(&[Mark::Contested]), Standing::Contested);
    assert_eq!(with(&[Mark::Claim(claim(6, 3))]), Standing::Superseded);
    assert_eq!(judge(&harmless.into(), &own), Standing::Foreign);
}
