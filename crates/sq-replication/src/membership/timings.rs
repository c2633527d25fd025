//! Carries the evidence on slow brokers. A **broker** sends its [`Timings`] in its heartbeats, and
//! the **controller** answers with its verdicts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sq_meta::BrokerId;
use sq_sim::CollectMap;

use super::Cluster;
use super::stall::Writes;
use crate::model::delay::Timings;
use crate::model::slow::links::{LinkVerdict, LinkVerdicts};
use crate::model::slow::{Slowness, Stage};

/// How long a slow controller stays, so that its successor has seen the verdict.
const RESIGN_AFTER_SECONDS: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Board {
    pub(super) own: Timings,
    /// The others' timings reach only the controller.
    pub(super) reported: BTreeMap<BrokerId, Timings>,
    pub(super) verdicts: BTreeMap<u32, Slowness>,
    pub(super) links: Vec<LinkVerdict>,
    pub(super) probes: Arc<Writes>,
    pub(super) last_probe: Duration,
    /// The time for which the process was frozen, and that `own` does not count yet.
    pub(super) frozen: Duration,
}

pub(crate) fn micros(duration: Duration) -> u64 {
    duration.as_micros().try_into().unwrap_or(u64::MAX)
}

impl Cluster {
    /// The live brokers that are slow or returning.
    pub fn slow_brokers(&self) -> BTreeMap<BrokerId, Slowness> {
        let (mut verdicts, liveness) = (self.verdicts(), self.inner.liveness.borrow().clone());
        verdicts.retain(|id, slow| slow.stage() != Stage::Normal && liveness.alive.contains(id));
        verdicts
    }

    /// How long a synced write to this broker's disk takes.
    pub fn disk_probe_time(&self) -> Duration {
        Duration::from_micros(self.inner.usage.lock().timings.own.disk_us)
    }

    pub(crate) fn verdicts(&self) -> BTreeMap<BrokerId, Slowness> {
        let reports = self.inner.usage.lock();
        let verdicts = reports.timings.verdicts.iter();
        verdicts
            .map(|(id, slow)| (BrokerId(*id), *slow))
            .collect_map()
    }

    /// Sets what the controller's next views say.
    pub(crate) fn publish_verdicts(&self, verdicts: &BTreeMap<BrokerId, Slowness>) {
        let verdicts = verdicts.iter().map(|(id, slow)| (id.0, *slow));
        self.inner.usage.lock().timings.verdicts = verdicts.collect_map();
    }

    /// The slow links between live brokers. `others_us` is the detour through a third broker.
    pub fn slow_links(&self) -> BTreeMap<(BrokerId, BrokerId), Slowness> {
        let (mut links, liveness) = (self.link_verdicts(), self.inner.liveness.borrow().clone());
        links.retain(|(a, b), link| {
            link.is_slow() && liveness.alive.contains(a) && liveness.alive.contains(b)
        });
        links
    }

    pub(crate) fn link_verdicts(&self) -> LinkVerdicts {
        let reports = self.inner.usage.lock();
        let entry = |link: &LinkVerdict| ((BrokerId(link.low), BrokerId(link.high)), link.verdict);
        reports.timings.links.iter().map(entry).collect_map()
    }

    pub(crate) fn publish_link_verdicts(&self, verdicts: &LinkVerdicts) {
        let links = verdicts.iter().map(|((low, high), verdict)| LinkVerdict {
            low: low.0,
            high: high.0,
            verdict: *verdict,
        });
        self.inner.usage.lock().timings.links = links.collect();
    }

    pub(crate) fn reported_timings(&self) -> BTreeMap<BrokerId, Timings> {
        self.inner.usage.lock().timings.reported.clone()
    }

    pub(crate) fn report_round_trips(&self, round_trips_us: BTreeMap<u32, u64>) {
        self.inner.usage.lock().timings.own.round_trips_us = round_trips_us;
    }

    pub(super) fn own_slowness(&self) -> Option<Slowness> {
        let reports = self.inner.usage.lock();
        let own = reports.timings.verdicts.get(&self.id().0);
        own.copied().filter(Slowness::is_slow)
    }

    /// Every roll and failover waits for the controller's disk and link.
    pub(super) fn is_too_slow_to_control(&self) -> bool {
        self.own_slowness()
            .is_some_and(|own| own.age_seconds >= RESIGN_AFTER_SECONDS)
    }
}
