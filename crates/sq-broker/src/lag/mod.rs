//! Measures the lag of the groups that this broker coordinates. [`sq_coordinator::lag`] has the steps and the decisions.
//!
//! A task takes a sample every few seconds, because rates and missed records cannot be found afterwards. A command, a scrape
//! or the console takes one more, with the reads that give each age.

mod fetchers;
mod leader;
mod peers;

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use kafka_protocol::ResponseError;
use parking_lot::Mutex;
use sq_coordinator::group::GroupSummary;
use sq_coordinator::lag::messages::Read;
use sq_coordinator::lag::{Facts, SAMPLE_INTERVAL_MS, Survey, Tracker};
use sq_protocol::admin::lag::{GroupLag, Rewound};
use sq_sim::task::timeout;
use sq_sim::{Clock, Instant};
use sq_util::quote::quote;

use crate::background::BackgroundTasks;
use crate::coordinator::GroupCoordinator;
use crate::topics::Topics;
pub(crate) use fetchers::{Fetched, Fetcher, Fetchers};
use peers::{CALL_TIMEOUT, Peers};

/// The pause after a sample is this many times as long as the sample took, which bounds its share of the CPU.
const PAUSE_FACTOR: u32 = 300;
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// For one measurement. The other ages come from the samples, or from earlier reads.
const MAX_READS: usize = 1_000;

pub(crate) struct LagMonitor {
    coordinator: Weak<GroupCoordinator>,
    clock: Arc<dyn Clock>,
    started: Instant,
    tracker: Mutex<Tracker>,
    peers: Arc<Peers>,
}

impl std::fmt::Debug for LagMonitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LagMonitor").finish_non_exhaustive()
    }
}

impl LagMonitor {
    pub(crate) fn start(
        topics: &Arc<Topics>,
        coordinator: &Arc<GroupCoordinator>,
        fetchers: Fetchers,
        clock: &Arc<dyn Clock>,
        tasks: &mut BackgroundTasks,
    ) -> Arc<Self> {
        let monitor = Arc::new(Self {
            coordinator: Arc::downgrade(coordinator),
            clock: Arc::clone(clock),
            started: clock.now(),
            tracker: Mutex::default(),
            peers: Peers::start(topics, fetchers, clock),
        });
        let (this, clock) = (Arc::downgrade(&monitor), Arc::clone(clock));
        tasks.spawn("group_lag", move || {
            sample(this.clone(), Arc::clone(&clock))
        });
        monitor
    }

    pub(crate) fn fetchers(&self) -> &Fetchers {
        &self.peers.fetchers
    }

    fn now_ms(&self) -> u64 {
        crate::metrics::micros(self.clock.now() - self.started) / 1_000
    }

    /// The groups of the shards that are loaded here.
    async fn all_groups(&self) -> Option<Vec<GroupSummary>> {
        let coordinator = self.coordinator.upgrade()?;
        let all = coordinator.inspect(|groups, cx| groups.summarize(cx, None));
        timeout(&*self.clock, CALL_TIMEOUT, all).await
    }

    /// One group, if it exists. Fails unless this broker is its coordinator.
    pub(crate) async fn group(&self, id: &str) -> Result<Vec<GroupSummary>, ResponseError> {
        let (coordinator, ids) = (self.coordinator.upgrade(), [id.to_owned()]);
        let coordinator = coordinator.ok_or(ResponseError::NotCoordinator)?;
        let queued = coordinator.submit(id, move |groups, cx| groups.summarize(cx, Some(&ids)));
        queued.await.response().await
    }

    /// Measures groups that this broker coordinates.
    pub(crate) fn measure<'a>(
        &'a self,
        groups: &'a [GroupSummary],
    ) -> BoxFuture<'a, Vec<GroupLag>> {
        Box::pin(async move {
            let facts = self.peers.facts(groups).await;
            let surveys = self.survey(groups, &facts, true).await;
            let (wall_ms, coordinator) = (self.clock.wall_ms(), self.coordinator.upgrade());
            let mut departures = coordinator.map_or_default(|all| all.departures(wall_ms));
            let reports = surveys.into_iter().map(|survey| {
                let departures = departures.remove(&quote(survey.id()));
                survey.report(Some(wall_ms), departures.unwrap_or_default())
            });
            reports.collect()
        })
    }

    async fn survey<'a>(
        &self,
        groups: &'a [GroupSummary],
        facts: &'a Facts,
        is_shown: bool,
    ) -> Vec<Survey<'a>> {
        let now_ms = self.now_ms();
        let survey = |group| self.tracker.lock().survey(now_ms, group, facts);
        let mut surveys: Vec<_> = groups.iter().map(survey).collect();
        let held: Vec<_> = surveys.iter().flat_map(Survey::held_reads).collect();
        self.read(&mut surveys, held, true).await;
        self.count_missed(&mut surveys).await;
        let mut reads: Vec<_> = surveys.iter().flat_map(|all| all.reads(is_shown)).collect();
        // Those that have waited longest come first, so that every partition gets its turn.
        reads.sort_by_key(|(read_at_ms, _)| *read_at_ms);
        let reads = reads.into_iter().map(|(_, read)| read).collect();
        self.read(&mut surveys, reads, is_shown).await;
        surveys
    }

    async fn read(&self, surveys: &mut [Survey<'_>], mut reads: Vec<Read>, may_download: bool) {
        let mut seen = BTreeSet::new();
        reads.retain(|read| seen.len() < MAX_READS && seen.insert(*read));
        if reads.is_empty() {
            return;
        }
        let (found, now_ms) = (self.peers.read(reads, may_download).await, self.now_ms());
        for survey in surveys {
            survey.add_found(now_ms, &found);
            self.tracker.lock().keep_reads(survey);
        }
    }

    /// A count that is not stored is found again by the next sample.
    async fn count_missed(&self, surveys: &mut [Survey<'_>]) {
        let (Some(coordinator), wall_ms) = (self.coordinator.upgrade(), self.clock.wall_ms())
        else {
            return;
        };
        let mut writes = Vec::new();
        for survey in surveys {
            let (id, evidence, coordinator) =
                (survey.id(), survey.count_missed(wall_ms), &coordinator);
            if !evidence.is_empty() {
                let own_id = id.to_owned();
                let queued = coordinator.submit(id, move |groups, cx| {
                    groups.count_missed(cx, &own_id, &evidence);
                });
                writes.push(async { queued.await.response().await });
            }
        }
        if !writes.is_empty() {
            timeout(&*self.clock, CALL_TIMEOUT, join_all(writes)).await;
        }
    }

    /// Moves a group back to the records that it has missed, as far as they are readable.
    pub(crate) async fn rewind(&self, id: &str) -> Result<Vec<Rewound>, ResponseError> {
        let groups = self.group(id).await?;
        let (reports, mut rewound) = (self.measure(&groups).await, Vec::new());
        for (topic, row) in reports.iter().flat_map(GroupLag::rows) {
            if let (Some(first), Some((start, _)), Some(committed)) = (
                row.missed.and_then(|missed| missed.first_recoverable),
                row.range,
                row.committed,
            ) && start <= first
            {
                let (topic, partition) = (topic.to_owned(), row.partition);
                let offset = first.min(committed).max(start);
                rewound.push(Rewound {
                    topic,
                    partition,
                    offset,
                });
            }
        }
        let (coordinator, own_id) = (self.coordinator.upgrade(), id.to_owned());
        let coordinator = coordinator.ok_or(ResponseError::NotCoordinator)?;
        let queued = coordinator.submit(id, move |groups, cx| groups.rewind(cx, &own_id, rewound));
        let rewound = queued.await.response().await?;
        // Its members' last fetches are from before the rewind.
        self.tracker.lock().retain(|other| other != id);
        Ok(rewound)
    }
}

async fn sample(monitor: Weak<LagMonitor>, clock: Arc<dyn Clock>) {
    let interval = Duration::from_millis(SAMPLE_INTERVAL_MS);
    let mut pause = interval;
    loop {
        clock.sleep(pause).await;
        let (Some(this), began) = (monitor.upgrade(), clock.now()) else {
            return;
        };
        this.fetchers().expire(began);
        if let Some(groups) = this.all_groups().await {
            let facts = this.peers.facts(&groups).await;
            this.survey(&groups, &facts, false).await;
            let ids: BTreeSet<_> = groups.iter().map(|group| group.id.as_str()).collect();
            this.tracker.lock().retain(|id| ids.contains(id));
        }
        pause = ((clock.now() - began) * PAUSE_FACTOR).clamp(interval, MAX_PAUSE);
    }
}
