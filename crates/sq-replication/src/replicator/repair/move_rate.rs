//! Limits the copies that move replicas to their assigned brokers, or that a reassignment adds.
//!
//! A throttle may be forgotten, so it never holds up a repair. A throttled copy does not block the
//! queue, and goes on at the rate of repair once a repair waits for it or its own segment needs one.
//!
//! Rules:
//! - Only a copy that restores no lost replica may wait here.
//!   Checked by `a_reassignment_to_a_higher_factor_is_throttled_until_a_replica_is_lost`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use sq_sim::task::timeout;
use tokio::sync::Notify;

use super::copy::Task;
use super::window::Share;
use super::{INTERVAL, Repair};
use crate::model::repair::{Job, Outcome, Urgency};
use crate::model::usage::Reason;

/// How often a paused copy checks whether its throttle still applies.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The bytes that throttled copies have read ahead of their rate.
#[derive(Debug, Default)]
pub(super) struct Debt {
    bytes: f64,
    at: Duration,
}

impl Debt {
    /// Adds `bytes`, and returns how long it takes to pay all at `rate`.
    #[expect(clippy::cast_precision_loss, reason = "a rate need not be exact")]
    fn add(&mut self, bytes: u64, rate: u64, now: Duration) -> Duration {
        let paid = now.saturating_sub(self.at).as_secs_f64() * rate as f64;
        (self.bytes, self.at) = ((self.bytes - paid).max(0.0) + bytes as f64, now);
        Duration::from_secs_f64(self.bytes / rate as f64)
    }
}

impl Repair {
    /// The task's throttle in bytes per second, if it has one.
    pub(super) fn throttle(&self, task: &Task) -> Option<u64> {
        let rates = *self.rates.borrow();
        let rate = rates.reassign.filter(|rate| *rate < rates.repair)?;
        self.only_reassigns(task, &task.job).then_some(rate.max(1))
    }

    /// Whether `job` copies the task's segment for an assignment, and restores nothing that it has lost.
    fn only_reassigns(&self, task: &Task, job: &Job) -> bool {
        let Some(step) = job.step.as_ref().filter(|_| job.copy.is_some()) else {
            return false;
        };
        let Urgency::Missing(live) = job.urgency else {
            return step.reason == Reason::Assignment;
        };
        let former = self
            .context
            .cluster
            .applied()
            .former_factor(task.key.partition().topic);
        let (health, replicas) = (self.context.health(), &task.sealed.segment.replicas);
        former.is_some_and(|former| live >= former.max(replicas.len()))
            && !replicas.iter().any(|broker| health.is_leaving(broker))
    }

    /// Gives up after a while, so that the next survey can find more urgent work.
    pub(super) async fn admit_throttled(&self, task: &Task, rate: u64) -> Option<Share> {
        let yields = self.yields_to_appends(&task.job);
        let share = self
            .window
            .admit(task.bytes, rate, task.job.copy?, yields, self.measure());
        timeout(&*self.context.clock, INTERVAL, share).await
    }

    /// Waits until the task's throttle allows `bytes` more, or no longer applies.
    pub(super) async fn pace_throttled(&self, task: &Task, mut bytes: u64, progress: &Notify) {
        while let Some(rate) = self.throttle(task) {
            let outcome = self.outcome(task.key, &task.sealed, task.bytes).await;
            let is_move = matches!(&outcome, Outcome::Here(job) if self.only_reassigns(task, job));
            if !is_move || self.is_repair_waiting.load(Ordering::Relaxed) {
                return;
            }
            let now = self.context.node.now();
            let pause = self.debt.lock().add(std::mem::take(&mut bytes), rate, now);
            self.context.clock.sleep(pause.min(CHECK_INTERVAL)).await;
            if pause <= CHECK_INTERVAL {
                return;
            }
            progress.notify_one();
        }
    }
}
