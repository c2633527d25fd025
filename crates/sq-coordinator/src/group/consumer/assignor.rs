//! Server-side partition assignors.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use crate::group::context::TopicPartition;

/// How many topics are compared to choose the partition to move. Bounds the cost of a move.
const MOVE_CANDIDATES: usize = 32;

/// Partition counts by topic id.
pub(super) type TopicSizes = BTreeMap<Uuid, i32>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Assignor {
    /// Balances partition counts and moves as few partitions as it can.
    Uniform,
    /// Splits each topic into ranges, so that topics of equal size are co-partitioned.
    Range,
}

/// A member as an assignor sees it.
pub(super) struct Subscriber<'a> {
    pub(super) topics: &'a TopicSizes,
    pub(super) previous: &'a BTreeSet<TopicPartition>,
}

impl Assignor {
    pub(super) fn named(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range]
            .into_iter()
            .find(|assignor| assignor.name() == name)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Gives each partition of `topics` to one subscriber. The result is in the members' order.
    pub(super) fn assign(
        self,
        topics: &TopicSizes,
        members: &[Subscriber<'_>],
    ) -> Vec<BTreeSet<TopicPartition>> {
        let share = |member: &Subscriber<'_>| Share::default().retaining(member, self);
        let mut shares: Vec<_> = members.iter().map(share).collect();
        let kept: BTreeSet<_> = shares.iter().flat_map(Share::partitions).collect();
        for (&topic, &count) in topics {
            let subscribers = shares.iter_mut().zip(members);
            let subscribers = subscribers.filter(|(_, member)| member.topics.contains_key(&topic));
            let subscribers = subscribers.map(|(share, _)| share).collect();
            let free = (0..count)
                .filter(|index| !kept.contains(&(topic, *index)))
                .collect();
            match self {
                Self::Uniform => fill_least_loaded(topic, free, subscribers),
                Self::Range => split_into_ranges(topic, free, subscribers),
            }
        }
        // Every move lowers the sum of squared loads, so this ends.
        while self == Self::Uniform && balance(&mut shares, members) {}
        shares
            .iter()
            .map(|share| share.partitions().collect())
            .collect()
    }
}

/// One member's partitions while an assignment is computed.
#[derive(Default)]
struct Share {
    by_topic: BTreeMap<Uuid, Vec<i32>>,
    load: usize,
}

impl Share {
    /// Adds the previous partitions that the member can keep.
    fn retaining(mut self, member: &Subscriber<'_>, assignor: Assignor) -> Self {
        for &(topic, index) in member.previous {
            if assignor == Assignor::Uniform
                && member
                    .topics
                    .get(&topic)
                    .is_some_and(|count| index < *count)
            {
                self.push(topic, index);
            }
        }
        self
    }

    fn push(&mut self, topic: Uuid, index: i32) {
        self.by_topic.entry(topic).or_default().push(index);
        self.load += 1;
    }

    fn partitions(&self) -> impl Iterator<Item = TopicPartition> {
        let topics = self.by_topic.iter();
        topics.flat_map(|(topic, indexes)| indexes.iter().map(|index| (*topic, *index)))
    }

    /// Moves one partition of `topics` to `other`, from the topic that is shared least evenly.
    fn give(&mut self, other: &mut Self, topics: &TopicSizes) -> Option<()> {
        let candidates = self
            .by_topic
            .iter_mut()
            .filter(|(topic, _)| topics.contains_key(topic));
        let (&topic, indexes) =
            candidates
                .take(MOVE_CANDIDATES)
                .max_by_key(|(topic, indexes)| {
                    indexes
                        .len()
                        .saturating_sub(other.by_topic.get(topic).map_or(0, Vec::len))
                })?;
        other.push(topic, indexes.pop()?);
        if indexes.is_empty() {
            self.by_topic.remove(&topic);
        }
        self.load -= 1;
        Some(())
    }
}

fn split_into_ranges(topic: Uuid, free: Vec<i32>, subscribers: Vec<&mut Share>) {
    let mut free = free.into_iter();
    for (remaining, share) in (1..=subscribers.len()).rev().zip(subscribers) {
        let count = free.len().div_ceil(remaining);
        free.by_ref()
            .take(count)
            .for_each(|index| share.push(topic, index));
    }
}

fn fill_least_loaded(topic: Uuid, free: Vec<i32>, subscribers: Vec<&mut Share>) {
    if free.is_empty() {
        return;
    }
    let subscribers = subscribers.into_iter().enumerate();
    let mut by_load: BTreeMap<_, _> = subscribers
        .map(|(n, share)| ((share.load, n), share))
        .collect();
    for index in free {
        if let Some(((_, n), share)) = by_load.pop_first() {
            share.push(topic, index);
            by_load.insert((share.load, n), share);
        }
    }
}

/// Moves partitions from the most to the least loaded members. Returns whether any moved.
fn balance(shares: &mut [Share], members: &[Subscriber<'_>]) -> bool {
    let mut by_load: BTreeSet<_> = shares
        .iter()
        .map(|share| share.load)
        .zip(0_usize..)
        .collect();
    let mut moved = false;
    while let Some((high, donor)) = by_load.pop_last() {
        let mut lighter = by_load.iter().take_while(|(low, _)| low + 1 < high);
        let receiver = lighter.find_map(|&(low, receiver)| {
            let [from, to] = shares.get_disjoint_mut([donor, receiver]).ok()?;
            from.give(to, members.get(receiver)?.topics)?;
            Some((low, receiver))
        });
        if let Some((low, receiver)) = receiver {
            by_load.remove(&(low, receiver));
            by_load.extend([(low + 1, receiver), (high - 1, donor)]);
            moved = true;
        }
    }
    moved
}
