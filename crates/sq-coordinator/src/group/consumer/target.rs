//! Computes the target assignment from the subscriptions, within the memory limits.
//!
//! A partition is counted once, from when it enters a target until its last owner has revoked it.
//! Moving it between members is therefore free, and a group can rebalance when memory is full.
//!
//! An assignment visits every member, so a large group computes one for all the changes of an interval.
//! Meanwhile a new member is in the current epoch, without partitions. That is not stored, because the
//! first heartbeat after a load computes the targets anyway.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use ipnet::IpNet;
use sq_util::quote::quote;
use uuid::Uuid;

use super::ConsumerGroup;
use super::assignor::{Assignor, Subscriber, TopicSizes};
use crate::group::context::{Catalog, Context, ITEM_BYTES, MatchJob, Matches, TopicPartition};
use crate::group::members::Indexed;
use crate::group::record::{Subscription, Viewer};

/// A group up to this size computes its targets at each change.
const SMALL_GROUP_MEMBERS: usize = 100;

/// The least time between the assignments of a larger one.
pub(super) const ASSIGNMENT_INTERVAL_MS: u64 = 500;

/// The topics that the members subscribe to.
#[derive(Default, Hash)]
struct Resolved {
    /// For each subscription that may select other topics than the rest.
    distinct: Vec<TopicSizes>,
    /// An index into `distinct` for each member, in the order of their ids.
    by_member: Vec<usize>,
}

fn key(wanted: &Subscription) -> (&[String], &str, Option<&Viewer>) {
    (&wanted.topics, &wanted.regex, wanted.viewer.as_ref())
}

fn sizes<'a>(partitions: impl Iterator<Item = &'a TopicPartition>) -> TopicSizes {
    let mut sizes = TopicSizes::new();
    for (topic, _) in partitions {
        *sizes.entry(*topic).or_default() += 1;
    }
    sizes
}

/// The memory for the partitions of a topic that are not `counted` yet.
fn growth(counted: &TopicSizes, topic: &Uuid, partitions: i32) -> usize {
    usize::try_from(partitions - counted.get(topic).unwrap_or(&0)).unwrap_or(0) * ITEM_BYTES
}

impl ConsumerGroup {
    fn targets(&self) -> impl Iterator<Item = &TopicPartition> {
        self.members.values().flat_map(|member| &member.target)
    }

    fn counted(&self) -> TopicSizes {
        sizes(self.targets().chain(&self.untargeted))
    }

    pub(super) fn find_untargeted(&mut self) {
        let mut untargeted = self.taken.clone();
        for partition in self.targets() {
            untargeted.remove(partition);
        }
        self.untargeted = untargeted;
    }

    /// Whether the partitions that a subscription would add to the group fit into `room` bytes.
    pub(super) fn subscription_fits(
        &self,
        wanted: &Subscription,
        matched: &[Uuid],
        catalog: &dyn Catalog,
        room: usize,
    ) -> bool {
        let mut members = self.members.values().take(SMALL_GROUP_MEMBERS);
        if members.any(|member| key(&member.profile.subscription) == key(wanted)) {
            return true;
        }
        let topics = self.patterns.resolve(wanted, matched, catalog);
        let fits = |counted: TopicSizes| {
            let sizes = topics
                .iter()
                .map(|(id, count)| growth(&counted, id, *count));
            sizes.sum::<usize>() <= room
        };
        // Counting visits every member, and is needed only near the limit.
        fits(TopicSizes::new()) || fits(self.counted())
    }

    fn resolve(&self, catalog: &dyn Catalog) -> Resolved {
        let (mut resolved, mut indexes) = (Resolved::default(), BTreeMap::new());
        let subscriptions = || self.members.values().map(|m| &m.profile.subscription);
        let hosts = || subscriptions().filter_map(|wanted| Some(&wanted.viewer.as_ref()?.host));
        // Finding the named hosts takes a pass over a principal's ACLs.
        let (is_one_host, mut named_hosts) = (hosts().min() == hosts().max(), BTreeMap::new());
        for wanted in subscriptions() {
            // Ranges nest, so addresses with the same narrowest named range see the same topics.
            let rights = wanted.viewer.as_ref().map(|viewer| {
                if is_one_host {
                    return (&viewer.principal, None);
                }
                let named = named_hosts.entry(&viewer.principal);
                let named = named.or_insert_with(|| catalog.named_hosts(&viewer.principal));
                let range = viewer.address().map(|address| {
                    std::iter::successors(Some(address.into()), IpNet::supernet)
                        .find(|range| named.contains(range))
                });
                (&viewer.principal, range)
            });
            let index = indexes.entry((&wanted.topics, &wanted.regex, rights));
            resolved.by_member.push(*index.or_insert_with(|| {
                let topics = self.patterns.resolve(wanted, &[], catalog);
                resolved.distinct.push(topics);
                resolved.distinct.len() - 1
            }));
        }
        resolved
    }

    /// `None` until the patterns have been matched.
    pub(in crate::group) fn subscribed_topics(
        &self,
        catalog: &dyn Catalog,
    ) -> Option<BTreeSet<Uuid>> {
        let topics = self.resolve(catalog).distinct.into_iter();
        let topics = topics.flat_map(TopicSizes::into_keys);
        self.patterns.have_caught_up().then(|| topics.collect())
    }

    /// The assignor that most members ask for.
    pub(super) fn assignor(&self) -> Assignor {
        let votes = |assignor: Assignor| {
            let names = self
                .members
                .values()
                .map(|m| m.profile.subscription.assignor.as_deref());
            names.filter(|name| *name == Some(assignor.name())).count()
        };
        if votes(Assignor::Range) > votes(Assignor::Uniform) {
            Assignor::Range
        } else {
            Assignor::Uniform
        }
    }

    /// Leaves out the new partitions of topics that do not fit. Returns the smallest such growth.
    fn withhold(&self, cx: &mut Context<'_>, topics: &mut TopicSizes) -> Option<usize> {
        let counted = self.counted();
        let known: LazyCell<BTreeSet<_>, _> =
            LazyCell::new(|| self.targets().chain(&self.untargeted).collect());
        let (mut used, mut withheld) = (self.bytes(), Vec::new());
        for (id, count) in topics {
            let growth = growth(&counted, id, *count);
            if cx.admit(used, growth).is_ok() {
                used += growth;
            } else {
                let first_new = (0..*count).find(|index| !known.contains(&(*id, *index)));
                *count = first_new.unwrap_or(*count);
                withheld.push(growth);
            }
        }
        withheld.into_iter().min()
    }

    /// Runs the assignor and returns the targets that differ from the current ones.
    fn changed_targets(
        &self,
        resolved: &Resolved,
        topics: &TopicSizes,
    ) -> Vec<(String, BTreeSet<TopicPartition>)> {
        let mut members: Vec<_> = self.members.iter().zip(&resolved.by_member).collect();
        // Static members keep their ranges when a restart changes their member ids.
        members.sort_by_key(|((_, member), _)| member.instance_id());
        let none = TopicSizes::new();
        let subscribers = members.iter().map(|((_, member), index)| Subscriber {
            topics: resolved.distinct.get(**index).unwrap_or(&none),
            previous: &member.target,
        });
        let targets = self
            .assignor()
            .assign(topics, &subscribers.collect::<Vec<_>>());
        let changed = members
            .into_iter()
            .map(|(member, _)| member)
            .zip(targets)
            .filter(|((_, m), target)| m.target != *target);
        changed
            .map(|((id, _), target)| (id.clone(), target))
            .collect()
    }

    fn postpones_assignment(&self, cx: &Context<'_>) -> bool {
        // A partition that is revoked meanwhile has to find its memory again.
        self.members.len() > SMALL_GROUP_MEMBERS
            && cx.now_ms < self.next_assignment_ms
            && self.untargeted.len() * ITEM_BYTES <= cx.room(self.bytes())
    }

    /// Recomputes the targets if members or topics changed, and raises the epoch if needed.
    pub(super) fn retarget(&mut self, cx: &mut Context<'_>, members_changed: bool) {
        self.is_outdated |= members_changed;
        if self.postpones_assignment(cx) {
            return;
        }
        let members_changed = std::mem::take(&mut self.is_outdated);
        let is_current = self.topics_version.replace(cx.topics_version) == Some(cx.topics_version);
        let has_room = |bytes| bytes <= cx.room(self.bytes());
        if is_current && !members_changed && !self.withheld_bytes.is_some_and(has_room) {
            return;
        }
        self.next_assignment_ms = cx.now_ms + ASSIGNMENT_INTERVAL_MS;
        let subscriptions = self.members.values().map(|m| &m.profile.subscription);
        let used = subscriptions.map(|wanted| &*wanted.regex).collect();
        self.patterns.retain(&used, cx.topics);
        let resolved = self.resolve(cx.topics);
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&resolved);
        // Most changes of topics and ACLs concern other groups.
        let is_same = self.resolved_hash.replace(hash) == Some(hash);
        if is_same && !members_changed && self.withheld_bytes.is_none() {
            return;
        }
        let topics = resolved.distinct.iter().flatten();
        let mut topics = topics.map(|(id, count)| (*id, *count)).collect();
        let withheld_bytes = self.withhold(cx, &mut topics);
        let changed = self.changed_targets(&resolved, &topics);
        if self.withheld_bytes.is_none() && withheld_bytes.is_some() {
            self.warn_of_memory();
        }
        self.withheld_bytes = withheld_bytes;
        let is_changed = members_changed || !changed.is_empty();
        for (id, target) in changed {
            self.members.update(&id, |member| member.target = target);
            self.dirty.insert(id);
        }
        if is_changed {
            self.find_untargeted();
            self.epoch = self.epoch.checked_add(1).unwrap_or(1);
            cx.effects.rebalances += 1;
            if self.dirty.is_empty() {
                cx.effects.records.push(self.record_of(std::iter::empty()));
            }
            let (epoch, members) = (self.epoch, self.members.len());
            tracing::info!(group = ?quote(&self.id), epoch, members, "computed group assignment");
        }
    }

    fn warn_of_memory(&self) {
        tracing::warn!(group = ?quote(&self.id),
            "new partitions stay unassigned, because group.memory_bytes or the size limit of a group is reached"
        );
    }

    /// After a load, a pattern selects the topics that it is assigned until it is matched again.
    pub(super) fn restore_patterns(&mut self, catalog: &dyn Catalog) {
        for member in self.members.values() {
            let wanted = &member.profile.subscription;
            if wanted.regex.is_empty() {
                continue;
            }
            let is_named = |name| wanted.topics.binary_search_by(|n| (**n).cmp(name)).is_ok();
            let topics = sizes(member.target.iter()).into_keys();
            let topics =
                topics.filter(|id| catalog.with_id(*id).is_some_and(|t| !is_named(t.name)));
            let assigned = Matches {
                topics: topics.collect(),
                ..Matches::default()
            };
            self.patterns.add(&wanted.regex, &assigned);
        }
    }

    pub(super) fn start_match_jobs(&mut self, cx: &mut Context<'_>) {
        if !self.patterns.are_current(cx.topics_version) {
            let room = cx.room(self.bytes());
            self.patterns.start_jobs(cx, &self.id, room);
        }
    }

    /// Takes the result of a job. The next heartbeat assigns the topics that it found.
    pub(in crate::group) fn finish_match_job(
        &mut self,
        cx: &mut Context<'_>,
        job: &MatchJob,
        matches: &Matches,
    ) {
        if !self.patterns.awaits(job) {
            return;
        }
        let room = cx.room(self.bytes());
        if !self.patterns.finish_job(job, matches, room) {
            self.warn_of_memory();
        } else if !matches.topics.is_empty() {
            self.topics_version = None;
        }
        if !matches.is_complete {
            self.start_match_jobs(cx);
        }
    }
}
