//! How many live replicas and racks the sealed and archive segments of each partition have.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sq_meta::{Archive, BrokerId, MetaState, Partition, PartitionId, ReplicaSet};
use sq_replication::Racks;
use sq_replication::membership::Liveness;

/// A partition's sealed and archive segments that hold readable records.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// The number of segments, by their number of live replicas.
    counts: BTreeMap<usize, usize>,
    /// The replicas of those without any.
    unavailable: Vec<ReplicaSet>,
    /// The number of segments on each set of brokers.
    placements: BTreeMap<ReplicaSet, usize>,
}

impl Coverage {
    fn of(
        chain: &Partition,
        archive: Option<&Archive>,
        is_alive: impl Fn(BrokerId) -> bool,
    ) -> Self {
        let archived = archive.iter().flat_map(|archive| &archive.segments);
        let live_start = archive.map_or(0, Archive::end).max(chain.log_start);
        let readable = chain
            .sealed
            .iter()
            .filter(|s| s.base.max(live_start) < s.end);
        let mut coverage = Self::default();
        for sealed in archived.map(|archived| &archived.sealed).chain(readable) {
            let replicas = &sealed.segment.replicas;
            let live = replicas.iter().filter(|id| is_alive(*id)).count();
            *coverage.counts.entry(live).or_default() += 1;
            *coverage.placements.entry(replicas.clone()).or_default() += 1;
            coverage
                .unavailable
                .extend((live == 0).then(|| replicas.clone()));
        }
        coverage
    }

    /// The live replicas of the worst segment, if there is a segment.
    pub(crate) fn fewest_replicas(&self) -> Option<usize> {
        self.counts.keys().next().copied()
    }

    /// The number of these segments and the `active` one that share a rack although the cluster's
    /// `rack_count` racks would allow a wider spread.
    pub(crate) fn rack_violations(
        &self,
        active: &ReplicaSet,
        racks: &Racks,
        rack_count: usize,
    ) -> usize {
        let all = self.placements.iter().chain([(active, &1)]);
        let narrow = all
            .filter(|(replicas, _)| racks.count(replicas.iter()) < replicas.len().min(rack_count));
        narrow.map(|(_, count)| count).sum()
    }

    /// The number of segments on each set of brokers.
    pub(crate) fn placements(&self) -> impl Iterator<Item = (&ReplicaSet, usize)> {
        self.placements.iter().map(|(set, count)| (set, *count))
    }

    /// The number of segments with fewer live replicas than `factor`.
    pub(crate) fn below(&self, factor: usize) -> usize {
        self.counts.range(..factor).map(|(_, count)| count).sum()
    }
}

/// Scans a chain again only after it, its archive or the live brokers have changed.
#[derive(Debug, Default)]
pub(crate) struct CoverageCache(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    by_id: BTreeMap<PartitionId, Entry>,
    /// The size after outdated entries, such as those of deleted topics, were last removed.
    pruned_len: usize,
}

/// The metadata is copied on write, so equal pointers mean equal contents.
#[derive(Debug)]
struct Entry {
    chain: Weak<Partition>,
    archive: Option<Weak<Archive>>,
    liveness: Arc<Liveness>,
    coverage: Arc<Coverage>,
}

impl CoverageCache {
    /// Counts the cluster's segments without a live replica, and those of them whose brokers were
    /// all decommissioned. Unknown without a controller.
    pub(crate) fn count_unavailable(
        &self,
        state: &MetaState,
        liveness: &Arc<Liveness>,
    ) -> Option<(usize, usize)> {
        if !liveness.in_session {
            return None;
        }
        let (mut unavailable, mut lost) = (0, 0);
        for topic in state.topics().filter(|topic| !topic.name.is_held()) {
            for (partition, chain) in (0..).zip(&topic.partitions) {
                let id = PartitionId {
                    topic: topic.id,
                    partition,
                };
                let coverage = self.get(id, chain, state.archive(id), liveness);
                let active = Some(&chain.active.segment.replicas)
                    .filter(|active| !active.iter().any(|id| liveness.alive.contains(&id)));
                for replicas in coverage.unavailable.iter().chain(active) {
                    unavailable += 1;
                    lost += usize::from(replicas.iter().all(|id| state.is_removed(id)));
                }
            }
        }
        Some((unavailable, lost))
    }

    pub(crate) fn get(
        &self,
        id: PartitionId,
        chain: &Arc<Partition>,
        archive: Option<&Arc<Archive>>,
        liveness: &Arc<Liveness>,
    ) -> Arc<Coverage> {
        if let Some(entry) = self.0.lock().by_id.get(&id)
            && entry.chain.as_ptr() == Arc::as_ptr(chain)
            && entry.archive.as_ref().map(Weak::as_ptr) == archive.map(Arc::as_ptr)
            && (Arc::ptr_eq(&entry.liveness, liveness) || entry.liveness.alive == liveness.alive)
        {
            return Arc::clone(&entry.coverage);
        }
        let coverage = Arc::new(Coverage::of(chain, archive.map(Arc::as_ref), |id| {
            liveness.alive.contains(&id)
        }));
        let entry = Entry {
            chain: Arc::downgrade(chain),
            archive: archive.map(Arc::downgrade),
            liveness: Arc::clone(liveness),
            coverage: Arc::clone(&coverage),
        };
        let Entries { by_id, pruned_len } = &mut *self.0.lock();
        by_id.insert(id, entry);
        if by_id.len() > 2 * *pruned_len {
            by_id.retain(|_, entry| entry.chain.strong_count() > 0);
            *pruned_len = by_id.len();
        }
        coverage
    }
}

#[cfg(test)]
mod tests {
    use sq_meta::{ActiveSegment, Archived, SealedSegment, Segment, SegmentId, TopicId};

    use super::*;

    fn liveness(alive: &[u32]) -> Arc<Liveness> {
        let liveness = Liveness {
            alive: alive.iter().copied().map(BrokerId).collect(),
            ..Liveness::default()
        };
        Arc::new(liveness)
    }

    #[test]
    fn a_chain_is_scanned_once_for_each_change() {
        let segment = |broker| Segment {
            id: SegmentId(1),
            replicas: ReplicaSet::new([BrokerId(broker), BrokerId(broker + 1)].as_slice()).unwrap(),
            predecessor: None,
            writer_epoch: 0,
        };
        let sealed = |(broker, base, end)| SealedSegment {
            segment: segment(broker),
            base,
            end,
        };
        let mut chain = Arc::new(Partition {
            epoch: 0,
            elected: true,
            leader: BrokerId(1),
            log_start: 0,
            sealed: [(3, 0, 5), (2, 5, 9), (3, 9, 9)].map(sealed).into(),
            active: ActiveSegment {
                segment: segment(1),
                base: 9,
            },
            prepared: None,
            attempt: 0,
        });
        let id = PartitionId {
            topic: TopicId::from_random(1),
            partition: 0,
        };
        let (cache, two) = (CoverageCache::default(), liveness(&[1, 2]));
        let first = cache.get(id, &chain, None, &two);
        assert_eq!(first.below(2), 2);
        assert_eq!(first.unavailable, [segment(3).replicas]);
        assert!(Arc::ptr_eq(&first, &cache.get(id, &chain, None, &two)));
        Arc::make_mut(&mut chain).log_start = 5;
        assert_eq!(cache.get(id, &chain, None, &two).fewest_replicas(), Some(1));

        let mut archive = Arc::new(Archive::default());
        assert_eq!(cache.get(id, &chain, Some(&archive), &two).below(1), 0);
        Arc::make_mut(&mut archive).segments.push(Archived {
            sealed: sealed((4, 0, 5)),
            bytes: 0,
            max_timestamp_ms: 0,
            newest_ms: 0,
            deadline_ms: None,
        });
        let archived = cache.get(id, &chain, Some(&archive), &two);
        assert_eq!(archived.unavailable, [segment(4).replicas]);
        assert_eq!(cache.get(id, &chain, None, &liveness(&[2, 3])).below(2), 0);
    }
}
