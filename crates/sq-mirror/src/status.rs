//! The state of a mirror for the commands, the console and the metrics.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use serde::{Deserialize, Serialize};
use sq_macros::boxed;
use sq_meta::{Evidence, FailureKind, Finding, MetaState, Mirror, MirrorPhase, MirroredTopic};
use sq_protocol::admin::mirror::{
    GroupsStatus, MirrorStatus, PartitionStatus, TopicStatus, Totals,
};
use sq_protocol::admin::switch::DivergedTopic;
use sq_storage::TopicName;

use crate::context::{Observed, Task};
use crate::filter::Filter;
use crate::peers::{self, Query};
use crate::service::Mirrors;
use crate::setup::options;

/// The states, from the one that matters most.
const STATES: [&str; 8] = [
    "failed",
    "source-grew",
    "fenced",
    "promoting",
    "paused",
    "copying",
    "adopting",
    "promoted",
];

/// What one broker knows of a mirror.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Report {
    /// By topic name.
    partitions: BTreeMap<String, Vec<PartitionStatus>>,
    skipped_topics: BTreeMap<String, String>,
    skipped_settings: BTreeSet<String>,
    groups: GroupsStatus,
    errors: Vec<String>,
    #[serde(default)]
    unmatched_filters: Vec<String>,
    #[serde(default)]
    complete_at_ms: Option<u64>,
    /// Whether it has yet to hear from the source about its groups.
    #[serde(default)]
    lacks_groups: bool,
}

/// The metrics of a mirror on one broker.
#[derive(Debug, Default)]
pub struct Gauges {
    pub name: String,
    pub is_paused: bool,
    /// Of the whole cluster, like the next three.
    pub failed_partitions: u64,
    pub grown_topics: u64,
    pub deleted_topics: u64,
    pub fenced_topics: u64,
    pub skipped_topics: u64,
    /// Whether the last attempt to follow the topics or the groups, or to watch the source, failed.
    pub is_failing: bool,
    /// The partitions led here whose lag is unknown. They count with the lag that was last seen.
    pub unknown_partitions: u64,
    pub lag_records: u64,
    pub lag_ms: u64,
    pub copied_bytes: u64,
    pub missed_records: u64,
    pub certificates: Vec<sq_security::tls::Expiry>,
}

impl Mirrors {
    pub(crate) fn report(&self, name: &str) -> Report {
        let (cx, state, now_ms) = (self.context(name), self.env.state(), self.env.now_ms());
        let (progress, mut partitions) = (cx.progress.lock(), BTreeMap::<_, Vec<_>>::new());
        for (id, observation) in &progress.partitions {
            if let Some(topic) = state.topic(id.topic) {
                let status = observation(now_ms).status;
                partitions.entry(&topic.name).or_default().push(status);
            }
        }
        let errors = progress.errors.iter().map(|(task, error)| match task {
            Task::Topics => format!("cannot follow the topics: {error}"),
            Task::Groups => format!("cannot copy the groups' offsets: {error}"),
            Task::GroupSettings => format!("cannot copy the groups' settings: {error}"),
            Task::Checkpoints => format!("cannot record which offsets are safe: {error}"),
            Task::Access => format!("cannot follow the users, ACLs and quotas: {error}"),
            Task::Watch => format!("cannot watch the source for writes to promoted topics: {error}; if the source has been shut down, run `sq mirror delete {name}` once all topics are promoted"),
        });
        Report {
            partitions: (partitions.into_iter())
                .map(|(name, all)| (name.to_string(), all))
                .collect(),
            skipped_topics: progress.skipped_topics.clone(),
            skipped_settings: progress.skipped_settings.clone(),
            groups: progress.groups.clone().unwrap_or_default(),
            lacks_groups: progress.groups.is_none(),
            unmatched_filters: progress.unmatched_filters.clone(),
            complete_at_ms: progress.complete_at_ms,
            errors: errors.collect(),
        }
    }

    pub fn names(&self) -> Vec<String> {
        self.env.state().mirrors().keys().cloned().collect()
    }

    /// Asks every live broker.
    #[boxed]
    pub async fn status(&self, name: &str) -> Result<MirrorStatus> {
        let query = Query::Report(name.to_owned());
        let reports = peers::ask_all(&self.env, &query, async { self.report(name) }).await;
        let (cx, state) = (self.context(name), self.env.state());
        let (mirror, evidence) = (cx.mirror()?, cx.evidence());
        let mut status = describe(name, &mirror, &evidence);
        status.diverged = diverged(&state, &mirror);
        (status.reconciles, status.complete_at_ms) = (true, cx.stored_complete_at_ms());
        let lacks_groups = reports
            .values()
            .any(|r| r.as_ref().is_none_or(|r| r.lacks_groups));
        let mut reported = merge(&mut status, reports);
        if mirror.is_promoted {
            // The brokers remember their last pass, but no group follows the source any more.
            status.groups = GroupsStatus::default();
        } else if lacks_groups {
            let (filter, groups) = (Filter::of_groups(&mirror.config)?, &mut status.groups);
            let unknown = evidence.groups.iter().filter(|id| {
                filter.selects(id) && !groups.copied.contains(*id) && !groups.moved.contains(*id)
            });
            groups.unknown.extend(unknown.cloned());
        }
        for (name, topic) in &mirror.topics {
            let reported = reported.remove(name.as_str()).unwrap_or_default();
            let mut partitions = partitions(&state, topic, reported);
            let is_forced = evidence.topics.get(name).is_some_and(|t| t.is_forced);
            for partition in &mut partitions {
                let stored = evidence.partition(name, partition.partition);
                partition.missed_records = partition.missed_records.max(stored.missed);
                if is_forced || topic.phase == MirrorPhase::SourceGrew {
                    (partition.lag_records, partition.lag_ms) = (None, None);
                } else if mirror.is_paused && !topic.phase.is_promoted() || partition.is_failed {
                    partition.lag_records = None;
                }
            }
            status.topics.push(TopicStatus {
                topic: name.to_string(),
                state: state_of(&mirror, name, topic).to_owned(),
                totals: Totals::of(partitions.iter()),
                error: (partitions.iter().filter(|p| p.error.is_some()))
                    .min_by_key(|p| !p.is_failed)
                    .and_then(|p| {
                        Some(format!("partition {}: {}", p.partition, p.error.as_ref()?))
                    }),
                partitions,
            });
        }
        status.totals = Totals::of(status.topics.iter().flat_map(|topic| &topic.partitions));
        let promoted = |t: &&mut TopicStatus| {
            mirror
                .topics
                .get(&*t.topic)
                .is_some_and(|t| t.phase.is_promoted())
        };
        for topic in status.topics.iter_mut().filter(promoted) {
            // The totals needed one, but the mirror no longer knows it.
            (topic.partitions.iter_mut()).for_each(|partition| partition.start_offset = None);
        }
        let own = match (mirror.is_promoted, mirror.is_paused) {
            (true, _) => "promoted",
            (false, true) => "paused",
            (false, false) => "copying",
        };
        let is_found =
            |state: &&str| *state == own || status.topics.iter().any(|t| t.state == *state);
        status.state = STATES.into_iter().find(is_found).unwrap_or(own).into();
        Ok(status)
    }

    pub fn gauges(&self) -> Vec<Gauges> {
        let (state, now_ms) = (self.env.state(), self.env.now_ms());
        let all = state.mirrors().iter().map(|(name, mirror)| {
            let (cx, topics) = (self.context(name), mirror.topics.values());
            let progress = cx.progress.lock();
            let mut gauges = Gauges {
                name: name.clone(),
                is_paused: mirror.is_paused,
                skipped_topics: progress.skipped_topics.len() as u64,
                is_failing: !progress.errors.is_empty(),
                copied_bytes: progress.copied_bytes,
                missed_records: progress.missed_records,
                certificates: self.env.certificates.expiries(&mirror.config.source_config),
                ..Gauges::default()
            };
            let mut deleted = BTreeSet::new();
            for topic in topics {
                gauges.failed_partitions += topic.faults().count() as u64;
                gauges.fenced_topics += u64::from(topic.phase.is_fenced());
                deleted.extend(topic.is_source_deleted().then_some(topic.id));
                gauges.grown_topics += u64::from(topic.phase == MirrorPhase::SourceGrew);
            }
            gauges.deleted_topics = deleted.len() as u64;
            let copied = progress.partitions.iter();
            for (_, observation) in copied.filter(|(id, _)| !deleted.contains(&id.topic)) {
                let Observed {
                    status,
                    least_lag_ms,
                } = observation(now_ms);
                let ends = status.source_end_offset.zip(status.end_offset);
                let lag_records = ends.map_or(0, |(theirs, ours)| theirs.saturating_sub(ours));
                gauges.lag_records = gauges.lag_records.saturating_add(lag_records);
                gauges.lag_ms = gauges.lag_ms.max(status.lag_ms.unwrap_or(least_lag_ms));
                gauges.unknown_partitions +=
                    u64::from(status.lag_records.is_none() || mirror.is_paused);
            }
            gauges
        });
        all.collect()
    }
}

/// Adds the brokers' reports to a status, and returns their partitions by topic and index.
fn merge(
    status: &mut MirrorStatus,
    reports: BTreeMap<u32, Option<Report>>,
) -> BTreeMap<String, BTreeMap<u32, PartitionStatus>> {
    let mut reported = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (broker, report) in reports {
        let Some(report) = report else {
            status
                .errors
                .push(format!("broker {broker} does not answer"));
            continue;
        };
        for (topic, partitions) in report.partitions {
            let by_index = partitions.into_iter().map(|p| (p.partition, p));
            reported.entry(topic).or_default().extend(by_index);
        }
        let errors = report.errors.iter().map(|e| format!("broker {broker} {e}"));
        status.errors.extend(errors);
        status.skipped_topics.extend(report.skipped_topics);
        status.skipped_settings.extend(report.skipped_settings);
        status.unmatched_filters.extend(report.unmatched_filters);
        status.complete_at_ms = status.complete_at_ms.max(report.complete_at_ms);
        let groups = &mut status.groups;
        groups.copied.extend(report.groups.copied);
        groups.moved.extend(report.groups.moved);
        groups.unknown.extend(report.groups.unknown);
        (groups.active_at_source).extend(report.groups.active_at_source);
    }
    reported
}

fn describe(name: &str, mirror: &Mirror, evidence: &Evidence) -> MirrorStatus {
    let (mut accepted_differences, mut promotion_notes) = (Vec::new(), Vec::new());
    for finding in evidence.accepted.iter().cloned() {
        match finding {
            Finding::Difference(text) => accepted_differences.push(text),
            Finding::Note(text) => promotion_notes.push(text),
        }
    }
    MirrorStatus {
        name: name.to_owned(),
        is_promoted: mirror.is_promoted,
        source_cluster_id: mirror.config.source_cluster_id.clone(),
        options: options(mirror),
        accepted_differences,
        promotion_notes,
        ..MirrorStatus::default()
    }
}

fn diverged(state: &MetaState, mirror: &Mirror) -> Vec<DivergedTopic> {
    let all = mirror.diverged.iter().filter_map(|(id, diverged)| {
        let kept = state.topic(*id).filter(|kept| !kept.name.is_held())?;
        Some(DivergedTopic {
            topic: diverged.name.to_string(),
            kept_as: kept.name.to_string(),
            from_offsets: diverged.forks.clone(),
        })
    });
    all.collect()
}

fn state_of(mirror: &Mirror, name: &TopicName, topic: &MirroredTopic) -> &'static str {
    match topic.phase {
        MirrorPhase::Promoted => "promoted",
        MirrorPhase::SourceGrew => "source-grew",
        MirrorPhase::Adopting => "adopting",
        MirrorPhase::Fencing | MirrorPhase::Fenced => "fenced",
        MirrorPhase::Copying if topic.faults().next().is_some() => "failed",
        MirrorPhase::Copying if topic.is_source_deleted() => "source-deleted",
        MirrorPhase::Copying if mirror.promotion_of(name).is_some() => "promoting",
        MirrorPhase::Copying if mirror.is_paused => "paused",
        MirrorPhase::Copying => "copying",
    }
}

/// Joins what the leaders report with the metadata.
fn partitions(
    state: &MetaState,
    topic: &MirroredTopic,
    mut reported: BTreeMap<u32, PartitionStatus>,
) -> Vec<PartitionStatus> {
    if topic.phase.is_promoted() {
        let ends = topic.ends.iter().map(|(partition, end)| PartitionStatus {
            partition: *partition,
            start_offset: Some(0),
            end_offset: Some(*end),
            lag_records: Some(0),
            lag_ms: Some(0),
            ..PartitionStatus::default()
        });
        return ends.collect();
    }
    let count = state.topic(topic.id).map_or(0, |t| t.partitions.len());
    let all = (0..).take(count).map(|partition| {
        let unknown = || PartitionStatus {
            partition,
            waiting_for: Some("no broker copies it at the moment".to_owned()),
            ..PartitionStatus::default()
        };
        let mut status = reported.remove(&partition).unwrap_or_else(unknown);
        if let Some(failure) = topic.failures.get(&partition) {
            status.error = Some(failure.reason.clone());
            status.waiting_for.clone_from(&status.error);
            status.is_failed = failure.kind != FailureKind::SourceDeleted;
            if !status.is_failed {
                (status.lag_records, status.lag_ms) = (Some(0), Some(0));
                (status.source_end_offset, status.waiting_for) = (None, None);
            }
        }
        if topic.ends.contains_key(&partition) {
            status.waiting_for = None;
        }
        status
    });
    all.collect()
}
