//! One event on new brokers, beside the steady clients or alone.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::background;
use super::backlog::{Backlog, evict};
use super::brokers::Brokers;
use super::clients::Clients;
use super::clock::{Window, length, pause, persist, seconds};
use super::counters::Counters;
use super::course::Course;
use super::neighbours::{self, BULK_PARTITIONS, BULK_TOPIC};
use super::plan::{Event, Plan, STEADY_TOPIC, TRANSACTION_PARTITIONS, TRANSACTION_TOPIC};
use super::planned::Planned;
use super::quiet::{SteadyLoad, settle};
use super::samples::{Kind, Samples};
use super::usage::{Recording, Usage};
use crate::stats::float;
use crate::time::now;

/// Lets the brokers adapt to the disks' limits before anything is measured.
const LEAD_IN: Duration = Duration::from_millis(500);

/// The time at rest, or the event.
pub(super) struct Phase {
    pub(super) window: Window,
    pub(super) usage: Usage,
    pub(super) counted: Counted,
}

/// What the brokers counted. That goes on after an event's window, until the clients have caught up.
#[derive(Clone, Copy)]
pub(super) struct Counted {
    pub(super) seconds: f64,
    /// The sum of the steady partitions' leader epochs.
    pub(super) leader_changes: f64,
    /// `None` for Kafka.
    pub(super) sq: Option<Counters>,
}

impl Counted {
    fn read(brokers: &Brokers<'_>) -> Result<Self> {
        let partitions = persist("list the leaders", || {
            brokers.admin()?.partitions(STEADY_TOPIC)
        })?;
        Ok(Self {
            seconds: seconds(),
            leader_changes: partitions.iter().map(|p| f64::from(p.leader_epoch)).sum(),
            sq: brokers.counters()?,
        })
    }

    fn since(self, earlier: Self) -> Self {
        Self {
            seconds: self.seconds - earlier.seconds,
            leader_changes: self.leader_changes - earlier.leader_changes,
            sq: self.sq.zip(earlier.sq).map(|(now, then)| now.since(then)),
        }
    }
}

pub(crate) struct Outcome {
    pub(super) rest: Phase,
    pub(super) event: Phase,
    pub(super) course: Course,
    pub(super) samples: Samples,
}

impl Outcome {
    /// The longest time to an acknowledgement during the event.
    pub(crate) fn pause_ms(&self) -> f64 {
        self.samples.latency(Kind::Produce, &self.event.window).max
    }

    /// The event's records that failed, or were still unacknowledged at the end.
    pub(crate) fn failed_deliveries(&self) -> f64 {
        let window = &self.event.window;
        self.samples.count(Kind::FailedDelivery, window)
            + self.samples.missing(Kind::Produce, window)
    }
}

/// Brokers that are ready for their event.
struct Stage<'a> {
    brokers: Brokers<'a>,
    backlog: Backlog,
    /// When every steady partition had its first record.
    written_at: f64,
}

impl<'a> Stage<'a> {
    fn prepare(plan: &'a Plan, dir: &Path, has_clients: bool) -> Result<Self> {
        let brokers = Brokers::start(plan, dir)?;
        let admin = brokers.admin()?;
        let create = |topic, partitions, is_cached: bool| {
            let settings =
                (is_cached && plan.is_sq()).then(|| ("write.caching", "true".to_owned()));
            admin.create_with(topic, partitions, plan.replicas(), settings.as_slice())
        };
        if has_clients {
            admin.create(TRANSACTION_TOPIC, TRANSACTION_PARTITIONS, plan.replicas())?;
            create(STEADY_TOPIC, plan.partitions, plan.caches_steady)?;
        }
        let written_at = seconds();
        if plan.event == Event::Bulk {
            create(BULK_TOPIC, BULK_PARTITIONS, plan.caches_bulk)?;
        }
        Ok(Self {
            backlog: Backlog::write(&brokers)?,
            brokers,
            written_at,
        })
    }

    fn limit_disks(&self) -> Result<()> {
        if let Some(disks) = &self.brokers.disks {
            disks.write_back()?;
            evict(&self.brokers)?;
            disks.limit(self.brokers.plan.limits()?)?;
        }
        pause(LEAD_IN)
    }

    fn run(&mut self, rest_iops: f64) -> Result<Course> {
        let brokers = &mut self.brokers;
        let backlog = self.backlog;
        let written_at = self.written_at;
        match brokers.plan.event {
            Event::Replay => neighbours::replay(brokers, backlog),
            Event::Bulk => neighbours::bulk(brokers),
            Event::Upload => background::upload(brokers, backlog),
            Event::Compaction => background::compaction(brokers, backlog),
            Event::Repair => background::repair(brokers, backlog),
            Event::Balance => background::balance(brokers, backlog),
            Event::Create => Planned::run(brokers, rest_iops, Planned::create),
            Event::Rolls => Planned::run(brokers, rest_iops, |p| p.roll_all(written_at)),
            Event::Move => Planned::run(brokers, rest_iops, Planned::move_leaders),
            Event::Restart => Planned::run(brokers, rest_iops, Planned::restart),
            Event::Join => Planned::run(brokers, rest_iops, |p| p.join(backlog)),
            Event::Drain => Planned::run(brokers, rest_iops, Planned::drain),
            Event::Retention => Planned::run(brokers, rest_iops, |p| p.expire(backlog)),
        }
    }

    /// Returns the window, and the disks' operations per second.
    fn rest(&self) -> Result<(Window, f64)> {
        let before = self.brokers.disk_counts()?;
        let start = seconds();
        pause(self.brokers.plan.rest)?;
        let window = start..seconds();
        let iops = float(self.brokers.disk_counts()?.since(before).operations) / length(&window);
        Ok((window, iops))
    }
}

/// Measures the steady clients at rest, and then during the event.
pub(crate) fn measure(plan: &Plan, dir: &Path) -> Result<Outcome> {
    measure_with(plan, dir, || ())
}

/// Calls `slow_down` when modelled disks would get their limits, and keeps its result until the end.
pub(crate) fn measure_with<T>(
    plan: &Plan,
    dir: &Path,
    slow_down: impl FnOnce() -> T,
) -> Result<Outcome> {
    let mut stage = Stage::prepare(plan, dir, true)?;
    let clients = Clients::start(plan, &stage.brokers.bootstrap())?;
    let warm_at = now() + plan.warm_up.max(plan.lap());
    let steady = SteadyLoad::Estimated {
        brokers: plan.brokers,
        rate: plan.rate,
    };
    settle(&stage.brokers, steady)?;
    pause(warm_at.saturating_duration_since(now()))?;
    let _slowed = slow_down();
    stage.limit_disks()?;
    let disks = stage.brokers.disks.clone();
    let first = Counted::read(&stage.brokers)?;
    let ((rest, second, course), recording) = Recording::during(disks.as_deref(), || {
        let (rest, rest_iops) = stage.rest()?;
        let second = Counted::read(&stage.brokers)?;
        Ok((rest, second, stage.run(rest_iops)?))
    })?;
    // The stage must hold the last reference, to unmount the disks before it removes their directory.
    drop(disks);
    let samples = clients.finish(&course.window, plan.limit)?;
    let third = Counted::read(&stage.brokers)?;
    let phase = |window: Window, counted| {
        anyhow::Ok(Phase {
            usage: recording.usage(&window)?,
            window,
            counted,
        })
    };
    Ok(Outcome {
        rest: phase(rest, second.since(first))?,
        event: phase(course.window.clone(), third.since(second))?,
        course,
        samples,
    })
}

/// Runs the event's work without the steady clients.
pub(super) fn measure_alone(plan: &Plan, dir: &Path) -> Result<Course> {
    let mut stage = Stage::prepare(plan, dir, false)?;
    stage.limit_disks()?;
    stage.run(0.0)
}
