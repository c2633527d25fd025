//! Events that an operator or a timer causes. Each lasts until its deferred work is done too.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::backlog::{self, Backlog, WEEK_MS};
use super::brokers::Brokers;
use super::clock::{pause, seconds, wait_for};
use super::course::Course;
use super::plan::STEADY_TOPIC;
use super::quiet::{SteadyLoad, settle};

/// How long a restarting broker stays down.
const DOWNTIME: Duration = Duration::from_secs(1);
/// Long enough for the brokers to apply a setting, and for the clients to notice the last step.
const MARGIN: Duration = Duration::from_millis(500);
/// A shorter window would have too few samples.
const SHORTEST_SECONDS: f64 = 2.0;

/// A planned event in progress.
pub(super) struct Planned<'a, 'b> {
    brokers: &'a mut Brokers<'b>,
    start: f64,
    steps: Vec<(String, f64)>,
}

impl<'a, 'b> Planned<'a, 'b> {
    /// `event` returns whether it finished. `rest_iops` is the sum over all disks.
    pub(super) fn run(
        brokers: &'a mut Brokers<'b>,
        rest_iops: f64,
        event: impl FnOnce(&mut Self) -> Result<bool>,
    ) -> Result<Course> {
        let mut planned = Self {
            brokers,
            start: seconds(),
            steps: Vec::new(),
        };
        let is_done = event(&mut planned)?;
        planned.step("deferred work");
        let earliest_end = (seconds() + MARGIN.as_secs_f64()).max(planned.start + SHORTEST_SECONDS);
        let (busy_until, is_quiet) =
            settle(planned.brokers, SteadyLoad::Measured { iops: rest_iops })?;
        let window = planned.start..busy_until.max(earliest_end);
        Ok(Course {
            steps: planned.steps,
            ..Course::new(window, is_done && is_quiet, 0)
        })
    }

    fn step(&mut self, name: impl Into<String>) {
        self.steps.push((name.into(), seconds()));
    }

    fn wait_for(&self, is_met: impl FnMut() -> Result<bool>) -> Result<bool> {
        wait_for(self.brokers.plan.limit, is_met)
    }

    pub(super) fn create(&mut self) -> Result<bool> {
        let plan = self.brokers.plan;
        self.step("create and write");
        self.brokers
            .admin()?
            .create("new", plan.partitions, plan.replicas())?;
        Ok(true)
    }

    /// `written_at` is when every partition had its first record.
    pub(super) fn roll_all(&mut self, written_at: f64) -> Result<bool> {
        self.step("roll");
        let admin = self.brokers.admin()?;
        let plan = self.brokers.plan;
        let rolls = || self.brokers.total("sq_rolls_total");
        let goal = rolls()? + f64::from(plan.partitions);
        // Every segment is this old, and its successor will not be for as long again.
        let age_ms = format!("{:.0}", 0.9e3 * (seconds() - written_at));
        admin.alter(STEADY_TOPIC, "segment.ms", &age_ms)?;
        let is_done = if plan.is_sq() {
            self.wait_for(|| Ok(rolls()? >= goal))?
        } else {
            // Kafka rolls a segment at its next append, and has no count of that in its protocol.
            pause(plan.lap() + MARGIN).map(|()| true)?
        };
        admin.alter(STEADY_TOPIC, "segment.ms", WEEK_MS)?;
        Ok(is_done)
    }

    /// Every broker hands a third of its partitions to the next one, so the leaders stay even.
    pub(super) fn move_leaders(&mut self) -> Result<bool> {
        self.step("move");
        let admin = self.brokers.admin()?;
        let mut partitions = admin.partitions(STEADY_TOPIC)?;
        partitions.sort_by_key(|partition| partition.leader_id);
        let mut targets = BTreeMap::new();
        for partition in partitions.into_iter().step_by(3) {
            let mut replicas = partition.replica_nodes;
            replicas.sort_by_key(|id| (*id <= partition.leader_id, *id));
            targets.insert(partition.partition_index, replicas);
        }
        admin.reassign(STEADY_TOPIC, &targets)?;
        self.wait_for(|| {
            self.elect_on_kafka()?;
            Ok(admin.partitions(STEADY_TOPIC)?.iter().all(|partition| {
                let target = targets.get(&partition.partition_index);
                target.is_none_or(|replicas| replicas.first() == Some(&partition.leader_id))
            }))
        })
    }

    /// A rollout as the manual describes it.
    pub(super) fn restart(&mut self) -> Result<bool> {
        for index in 0..self.brokers.count() {
            let id = index + 1;
            let is_safe = self.wait_for(|| Ok(self.brokers.is_safe_to_stop(index)))?;
            ensure!(
                is_safe,
                "broker {id} did not become safe to stop; raise --limit-seconds"
            );
            self.step(format!("stop broker {id}"));
            self.brokers.stop(index)?;
            pause(DOWNTIME)?;
            self.step(format!("start broker {id}"));
            self.brokers.start_again(index)?;
            let is_ready = self.wait_for(|| Ok(self.brokers.is_ready(index)))?;
            ensure!(
                is_ready,
                "broker {id} did not become ready; raise --limit-seconds"
            );
        }
        self.even_out()
    }

    pub(super) fn join(&mut self, backlog: Backlog) -> Result<bool> {
        self.step("start broker 4");
        self.brokers.add()?;
        let is_even = self.even_out()?;
        self.step("move segments");
        // Its share is three quarters, but the balancer may stop earlier.
        let has_share = self.wait_for(|| {
            let stored = backlog.stored_bytes(self.brokers)?;
            Ok(stored
                .last()
                .is_some_and(|bytes| *bytes >= backlog.bytes() / 3))
        })?;
        Ok(is_even && has_share)
    }

    pub(super) fn drain(&mut self) -> Result<bool> {
        self.step("drain broker 4");
        let mut command = self.brokers.command(&["cluster", "drain", "4"])?;
        self.wait_for(|| command.is_done())
    }

    pub(super) fn expire(&mut self, backlog: Backlog) -> Result<bool> {
        self.step("expire");
        self.brokers
            .admin()?
            .alter(backlog::TOPIC, "retention.ms", "1")?;
        self.wait_for(|| {
            let stored: u64 = backlog.stored_bytes(self.brokers)?.iter().sum();
            Ok(stored < backlog.bytes() / 10)
        })
    }

    /// Waits until every broker leads nearly its share of the steady partitions.
    fn even_out(&mut self) -> Result<bool> {
        self.step("even out the leaders");
        let admin = self.brokers.admin()?;
        let count = i32::try_from(self.brokers.count())?;
        // sq evens out the leaders of all topics together.
        let fewest = usize::try_from(self.brokers.plan.partitions / count * 3 / 4)?;
        self.wait_for(|| {
            self.elect_on_kafka()?;
            let partitions = admin.partitions(STEADY_TOPIC)?;
            let led = |id| partitions.iter().filter(|p| p.leader_id.0 == id).count();
            Ok((1..=count).all(|id| led(id) >= fewest))
        })
    }

    /// Kafka returns to the preferred leaders by itself only every five minutes.
    fn elect_on_kafka(&self) -> Result<()> {
        if self.brokers.plan.is_sq() {
            return Ok(());
        }
        self.brokers.admin()?.elect_leaders()
    }
}
