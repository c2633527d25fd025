//! What repair remembers of unsettled segments between passes, and when each is due again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sq_meta::{BrokerId, PartitionId};
use sq_sim::CollectMap;

use crate::model::disks::Disks;
use crate::model::repair::{Job, Urgency, Wait};
use crate::model::segment::SegmentKey;
use crate::model::usage::{Headroom, Shortfall};

/// Sizes are asked for again after this long, so that brokers that got different answers agree.
const SIZES_VALID_FOR: Duration = Duration::from_secs(30);
/// The same if no replica has answered, as while its broker starts.
const NO_SIZE_VALID_FOR: Duration = Duration::from_secs(5);
/// How long one damaged replica is offered to the other brokers before the next one is.
const OFFER_SECONDS: u64 = 10;

#[derive(Debug)]
pub(super) struct Failure {
    /// The pause holds only for this job. Another, as after an operator's command, begins at once.
    pub(super) job: Job,
    pub(super) retry_at: Duration,
    pub(super) lacked_room: bool,
}

#[derive(Debug, Default)]
struct Notes {
    bytes: Option<u64>,
    asked_at: Option<Duration>,
    failure: Option<Failure>,
}

/// What a partition waits for, as of its last survey.
#[derive(Debug, Default)]
pub(super) struct Waits {
    /// The smallest segment that each broker would copy if it had room.
    smallest: BTreeMap<(BrokerId, Headroom), u64>,
    retry_at: Option<Duration>,
    /// Damaged replicas that this broker has no room to copy again.
    pub(super) unreplaced: Vec<SegmentKey>,
    shortfall: Shortfall,
}

impl Waits {
    pub(super) fn for_room(&mut self, wait: &Wait, bytes: u64) {
        for target in &wait.targets {
            let smallest = self.smallest.entry((*target, wait.headroom));
            let smallest = smallest.or_insert(bytes);
            *smallest = bytes.min(*smallest);
        }
    }

    pub(super) fn until(&mut self, at: Duration) {
        self.retry_at = Some(self.retry_at.map_or(at, |other| other.min(at)));
    }

    /// Counts a segment that lacks room, unless it would only move.
    pub(super) fn count(
        &mut self,
        urgency: Urgency,
        bytes: u64,
        leaving: impl Iterator<Item = BrokerId>,
    ) {
        if urgency != Urgency::Move {
            self.shortfall.add(&Shortfall {
                segments: 1,
                last_replicas: usize::from(matches!(urgency, Urgency::Missing(..=1))),
                bytes,
                leaving: leaving.map(|broker| (broker, 1)).collect_map(),
            });
        }
    }

    fn are_over(&self, disks: &Disks, now: Duration) -> bool {
        let mut smallest = self.smallest.iter();
        self.retry_at.is_some_and(|at| at <= now)
            || smallest.any(|((to, headroom), bytes)| disks.of(*to).fits(*bytes, *headroom))
    }
}

#[derive(Debug, Default)]
struct Partition {
    segments: BTreeMap<SegmentKey, Notes>,
    waits: Waits,
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    partitions: BTreeMap<PartitionId, Partition>,
    /// The damaged replicas that the heartbeats last offered.
    offered: BTreeSet<SegmentKey>,
}

impl Backlog {
    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.keys().copied()
    }

    pub(super) fn contains(&self, id: PartitionId) -> bool {
        self.partitions.contains_key(&id)
    }

    /// The partitions whose plan the reports or the time have changed.
    pub(super) fn due(&mut self, disks: &Disks, now: Duration) -> Vec<PartitionId> {
        let before = std::mem::replace(&mut self.offered, disks.unreplaced());
        let offers = before.symmetric_difference(&self.offered);
        let over = self.partitions.iter();
        let over = over.filter(|(_, partition)| partition.waits.are_over(disks, now));
        let over = over.map(|(id, _)| *id);
        over.chain(offers.map(|key| key.partition())).collect()
    }

    /// Sets a partition's unsettled segments, and forgets its others.
    pub(super) fn track(&mut self, id: PartitionId, keys: impl Iterator<Item = SegmentKey>) {
        let mut old = self.partitions.remove(&id).unwrap_or_default().segments;
        let notes = keys.map(|key| (key, old.remove(&key).unwrap_or_default()));
        let partition = Partition {
            segments: notes.collect_map(),
            waits: Waits::default(),
        };
        if !partition.segments.is_empty() {
            self.partitions.insert(id, partition);
        }
    }

    pub(super) fn set_waits(&mut self, id: PartitionId, waits: Waits) {
        if let Some(partition) = self.partitions.get_mut(&id) {
            partition.waits = waits;
        }
    }

    fn notes(&self, key: SegmentKey) -> Option<&Notes> {
        self.partitions.get(&key.partition())?.segments.get(&key)
    }

    fn notes_mut(&mut self, key: SegmentKey) -> Option<&mut Notes> {
        let partition = self.partitions.get_mut(&key.partition())?;
        partition.segments.get_mut(&key)
    }

    pub(super) fn bytes(&self, key: SegmentKey) -> Option<u64> {
        self.notes(key)?.bytes
    }

    pub(super) fn should_ask(&self, key: SegmentKey, now: Duration) -> bool {
        let asked_at = self.notes(key).and_then(|notes| notes.asked_at);
        let valid_for = self
            .bytes(key)
            .map_or(NO_SIZE_VALID_FOR, |_| SIZES_VALID_FOR);
        asked_at.is_none_or(|at| now >= at + valid_for)
    }

    /// Keeps the last known size if no replica has answered.
    pub(super) fn set_bytes(&mut self, key: SegmentKey, bytes: Option<u64>, now: Duration) {
        if let Some(notes) = self.notes_mut(key) {
            (notes.bytes, notes.asked_at) = (bytes.or(notes.bytes), Some(now));
        }
    }

    /// How `job` last failed, if it has.
    pub(super) fn failure(&self, key: SegmentKey, job: &Job) -> Option<&Failure> {
        let failure = self.notes(key)?.failure.as_ref();
        failure.filter(|failure| failure.job == *job)
    }

    pub(super) fn fail(&mut self, key: SegmentKey, failure: Failure) {
        if let Some(notes) = self.notes_mut(key) {
            notes.failure = Some(failure);
        }
    }

    pub(super) fn room_waits(&self) -> BTreeSet<(PartitionId, BrokerId)> {
        let all = self.partitions.iter();
        all.flat_map(|(id, partition)| partition.waits.smallest.keys().map(|(to, _)| (*id, *to)))
            .collect()
    }

    pub(super) fn shortfall(&self) -> Shortfall {
        let mut all = Shortfall::default();
        for partition in self.partitions.values() {
            all.add(&partition.waits.shortfall);
        }
        all
    }

    /// The damaged replica to offer. They take turns, since the others may have no room for one either.
    pub(super) fn offer(&self, now: Duration) -> Option<SegmentKey> {
        let all = || self.partitions.values().flat_map(|p| &p.waits.unreplaced);
        let turn = (now.as_secs() / OFFER_SECONDS).checked_rem(all().count() as u64)?;
        all().nth(usize::try_from(turn).ok()?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::usage::Usage;

    fn tracked() -> (Backlog, SegmentKey) {
        let (mut backlog, key) = (Backlog::default(), SegmentKey::default());
        backlog.track(key.partition(), [key].into_iter());
        (backlog, key)
    }

    #[test]
    fn a_partition_is_not_due_until_a_target_has_room_for_its_smallest_segment() {
        let ((mut backlog, key), mut waits) = (tracked(), Waits::default());
        let wait = Wait {
            targets: vec![BrokerId(2)],
            headroom: Headroom::Repair,
            urgency: Urgency::Missing(2),
        };
        for mib in [30, 10, 20] {
            waits.for_room(&wait, mib << 20);
        }
        backlog.set_waits(key.partition(), waits);
        let due = [[90, 15], [90, 25], [15, 26]].map(|free_mib| {
            let usage = free_mib.map(|mib: u64| Usage {
                total_bytes: 100 << 20,
                free_bytes: mib << 20,
                ..Usage::default()
            });
            let disks = Disks::new((1..).map(BrokerId).zip(usage).collect());
            backlog.due(&disks, Duration::from_hours(1)).len()
        });
        assert_eq!(due, [0, 0, 1]);
    }

    #[test]
    fn the_pause_after_a_failure_does_not_hold_up_another_job() {
        let (mut backlog, key) = tracked();
        let job = |urgency| Job {
            copy: Some(Headroom::Repair),
            step: None,
            urgency,
        };
        let failure = Failure {
            job: job(Urgency::Move),
            retry_at: Duration::from_hours(1),
            lacked_room: false,
        };
        backlog.fail(key, failure);
        backlog.track(key.partition(), [key].into_iter());
        assert!(backlog.failure(key, &job(Urgency::Move)).is_some());
        assert!(backlog.failure(key, &job(Urgency::Drain)).is_none());
    }
}
