//! Resolves topic names and patterns to topics.
//!
//! No pattern is compiled or matched here. A group keeps the topics that each of its patterns has
//! matched so far, and asks for a job whenever the topics have changed since.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use uuid::Uuid;

use super::assignor::TopicSizes;
use crate::group::context::{Catalog, Context, ENTRY_BYTES, MatchJob, Matches};
use crate::group::record::Subscription;

/// Estimated cost of a topic that a pattern matches.
const MATCH_BYTES: usize = 32;

#[derive(Debug, Default)]
struct Progress {
    /// Whatever the ACLs say, so that a change to them needs no job.
    topics: BTreeSet<Uuid>,
    /// Where the next job starts.
    next_number: u64,
    /// Whether all topics have been matched at some time.
    has_caught_up: bool,
    /// The version of the topics for which `topics` is complete.
    topics_version: Option<u64>,
    is_running: bool,
    /// The size of a result that did not fit the memory limit. No job runs until it does.
    refused_bytes: usize,
}

/// The distinct patterns of a group's members. Not stored: they are matched again after a load.
#[derive(Debug, Default)]
pub(super) struct Patterns(BTreeMap<Arc<str>, Progress>);

fn pattern_bytes(pattern: &str) -> usize {
    2 * ENTRY_BYTES + pattern.len()
}

impl Patterns {
    pub(super) fn bytes(&self) -> usize {
        let entries = self.0.iter();
        entries
            .map(|(pattern, progress)| pattern_bytes(pattern) + progress.topics.len() * MATCH_BYTES)
            .sum()
    }

    pub(super) fn contains(&self, pattern: &str) -> bool {
        self.0.contains_key(pattern)
    }

    pub(super) fn have_caught_up(&self) -> bool {
        self.0.values().all(|progress| progress.has_caught_up)
    }

    pub(super) fn are_current(&self, topics_version: u64) -> bool {
        let mut all = self.0.values();
        all.all(|progress| progress.topics_version == Some(topics_version))
    }

    pub(super) fn are_running(&self) -> bool {
        self.0.values().any(|progress| progress.is_running)
    }

    /// The memory that [`Self::add`] would take.
    pub(super) fn growth(&self, pattern: &str, matches: &Matches) -> usize {
        let Some(progress) = self.0.get(pattern) else {
            return pattern_bytes(pattern) + matches.topics.len() * MATCH_BYTES;
        };
        let new = matches.topics.iter();
        new.filter(|id| !progress.topics.contains(id)).count() * MATCH_BYTES
    }

    pub(super) fn add(&mut self, pattern: &str, matches: &Matches) {
        let progress = self.0.entry(pattern.into()).or_default();
        progress.topics.extend(&matches.topics);
        progress.next_number = progress.next_number.max(matches.next_number);
        progress.has_caught_up |= matches.is_complete;
    }

    /// Drops patterns that no member uses, and deleted topics.
    pub(super) fn retain(&mut self, used: &BTreeSet<&str>, catalog: &dyn Catalog) {
        self.0.retain(|pattern, progress| {
            progress.topics.retain(|id| catalog.with_id(*id).is_some());
            used.contains(&**pattern)
        });
    }

    /// Asks for a job for each pattern that is behind the topics and has none.
    pub(super) fn start_jobs(&mut self, cx: &mut Context<'_>, group_id: &str, room: usize) {
        for (pattern, progress) in &mut self.0 {
            if progress.topics_version != Some(cx.topics_version)
                && progress.refused_bytes <= room
                && !std::mem::replace(&mut progress.is_running, true)
            {
                cx.effects.matches.push(MatchJob {
                    group_id: group_id.to_owned(),
                    pattern: Arc::clone(pattern),
                    from: progress.next_number,
                    topics_version: cx.topics_version,
                });
            }
        }
    }

    /// Whether a job is for the present entry of its pattern, rather than for a dropped one.
    pub(super) fn awaits(&self, job: &MatchJob) -> bool {
        let entry = self.0.get_key_value(&job.pattern);
        entry.is_some_and(|(pattern, _)| Arc::ptr_eq(pattern, &job.pattern))
    }

    /// Ends a job. Returns whether its result fit into `room` bytes.
    pub(super) fn finish_job(&mut self, job: &MatchJob, matches: &Matches, room: usize) -> bool {
        let growth = self.growth(&job.pattern, matches);
        let fits = growth <= room;
        if fits {
            self.add(&job.pattern, matches);
        }
        if let Some(progress) = self.0.get_mut(&job.pattern) {
            progress.is_running = false;
            progress.refused_bytes = if fits { 0 } else { growth };
            progress.topics_version = (fits && matches.is_complete).then_some(job.topics_version);
        }
        fits
    }

    /// The existing topics that a subscription selects. `more` are matches not yet added.
    pub(super) fn resolve(
        &self,
        subscription: &Subscription,
        more: &[Uuid],
        catalog: &dyn Catalog,
    ) -> TopicSizes {
        let names = subscription.topics.iter();
        let viewer = subscription.viewer.clone().unwrap_or_default();
        let progress = self.0.get(subscription.regex.as_str());
        let matched = progress.into_iter().flat_map(|p| &p.topics).chain(more);
        let matched = matched
            .filter_map(|id| catalog.with_id(*id))
            .filter(|topic| catalog.is_visible(&viewer, topic.name));
        names
            .filter_map(|name| catalog.named(name))
            .chain(matched)
            .map(|topic| (topic.id, topic.partitions))
            .collect()
    }
}
