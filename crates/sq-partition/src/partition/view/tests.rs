//! A model of the three stores, which move between any two steps of a read.

use std::collections::VecDeque;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_meta::{BrokerId, ReplicaSet, SealedSegment, Segment, SegmentId, TierObject};

use super::*;
use crate::partition::outdated::digest;

const END: u64 = 12;

/// One atomic step of a job. A replaced or trimmed segment or object is unreadable at once.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Replaces the archive by one segment that ends here.
    Archive(u64),
    /// Replaces the tier by one object that ends here.
    Upload(u64),
    TrimTier(u64),
    TrimArchive(u64),
    TrimLive(u64),
}

struct World {
    rng: StdRng,
    now: PartitionView,
    steps: VecDeque<Step>,
    /// Somebody has asked to delete the offsets below this.
    deleted: u64,
}

fn segment(id: u64, offsets: Range<u64>) -> Archived {
    let segment = Segment {
        id: SegmentId(id),
        predecessor: None,
        writer_epoch: 0,
        replicas: ReplicaSet::of(BrokerId(1)),
    };
    Archived {
        sealed: SealedSegment {
            segment,
            base: offsets.start,
            end: offsets.end,
        },
        bytes: 1,
        max_timestamp_ms: -1,
        newest_ms: 0,
        deadline_ms: None,
    }
}

fn object(id: u64, offsets: Range<u64>) -> TierObject {
    TierObject {
        end: offsets.end,
        ..TierObject::empty(id, 0, offsets.start)
    }
}

impl World {
    /// The steps of compaction, an upload, local retention or `DeleteRecords`.
    fn plan(&mut self) -> Vec<Step> {
        let (to, now) = (self.rng.random_range(1..=END), &self.now);
        let evict = [Step::TrimArchive(to), Step::TrimLive(to)];
        match self.rng.random_range(0..7) {
            0 | 1 if to > now.local_start() && to >= now.archive().end() => {
                vec![Step::Archive(to), Step::TrimLive(to)]
            }
            2 | 3 if to > now.start() && to >= now.tier().end() => vec![Step::Upload(to)],
            4 | 5 if to <= now.tier().end() => evict.into(),
            6 => [&[Step::TrimTier(to)], &evict[..]].concat(),
            _ => Vec::new(),
        }
    }

    fn advance(&mut self) {
        while self.rng.random_ratio(3, 4) {
            let Some(step) = self.steps.pop_front() else {
                self.steps = self.plan().into();
                continue;
            };
            let (id, start, local_start) =
                (self.rng.random(), self.now.start(), self.now.local_start());
            let (mut archive, mut tier) = (self.now.archive().clone(), self.now.tier().clone());
            match step {
                Step::Archive(end) => {
                    archive.start = local_start;
                    archive.segments = vec![segment(id, local_start..end)];
                }
                Step::Upload(end) => {
                    (tier.start, tier.objects) = (start, vec![object(id, start..end)]);
                }
                Step::TrimTier(to) => {
                    (self.deleted, tier.start) = (self.deleted.max(to), tier.start.max(to));
                    tier.objects.retain(|object| object.end > to);
                }
                Step::TrimArchive(_) if self.now.archive.is_none() => {}
                Step::TrimArchive(to) => {
                    archive.start = archive.start.max(to);
                    archive.segments.retain(|segment| segment.sealed.end > to);
                }
                Step::TrimLive(to) => self.now.live_start = self.now.live_start.max(to),
            }
            if archive != *self.now.archive() {
                self.now.archive = Some(Arc::new(archive));
            }
            if tier != *self.now.tier() {
                self.now.tier = Some(Arc::new(tier));
            }
        }
    }

    fn view(&mut self) -> PartitionView {
        self.advance();
        let live_start = self.now.live_start;
        self.advance();
        PartitionView {
            live_start,
            ..self.now.clone()
        }
    }

    /// Whether a read finds the record at `offset`.
    fn read(&mut self, offset: u64) -> bool {
        loop {
            let view = self.view();
            self.advance();
            let is_found = match view.store(offset) {
                None => return false,
                Some((Store::Live, _)) => offset >= self.now.live_start,
                Some((Store::Archive(segment), _)) => self.now.archive().segments.contains(segment),
                Some((Store::Tier, _)) => view.tier().objects == self.now.tier().objects,
                Some((Store::Lost, _)) => panic!("offset {offset} seems lost in {view:?}"),
            };
            let now = self.view();
            if is_found || !now.has_moved_since(&view) && !now.has_other_objects_than(&view) {
                return is_found;
            }
        }
    }
}

#[test]
fn a_read_finds_its_record_whatever_moves_between_its_steps() {
    let mut found = 0;
    for seed in 0..sq_sim::test_scale(1000, 100_000) {
        let mut world = World {
            rng: StdRng::seed_from_u64(seed),
            now: PartitionView::live_only(0),
            steps: VecDeque::new(),
            deleted: 0,
        };
        for offset in (0..END).rev() {
            let was_deleted = offset < world.now.start();
            let is_found = world.read(offset);
            assert!(is_found || offset < world.deleted, "seed {seed}: {offset}");
            assert!(!(is_found && was_deleted), "seed {seed}: {offset}");
            found += usize::from(is_found);
        }
    }
    assert!(found > 2000, "{found}");
}

#[test]
fn a_copy_is_exact_until_its_own_segment_is_replaced() {
    let before = Archive {
        cleaned: 10,
        segments: vec![segment(1, 0..4), segment(2, 4..8), segment(4, 8..12)],
        ..Archive::default()
    };
    let source = digest(&before, 0..14);
    let objects = vec![TierObject {
        source,
        ..object(1, 0..14)
    }];
    let mut after = before.clone();
    after.segments[0] = segment(8, 0..4);
    let view = PartitionView {
        hidden_end: 0,
        live_start: 12,
        archive: Some(Arc::new(after)),
        tier: Some(Arc::new(Tier {
            objects,
            ..Tier::default()
        })),
    };
    let copies = |earlier| {
        [0, 5, 9, 10, 12].map(|offset| {
            let copy = view.copy(offset, earlier).unwrap();
            (copy.offsets.end, copy.is_exact)
        })
    };
    assert_eq!(
        copies(None),
        [(4, false), (8, false), (12, false), (12, true), (14, true)]
    );
    assert_eq!(
        copies(Some(&before)),
        [(4, false), (8, true), (12, true), (12, true), (14, true)]
    );
    assert!(view.copy(14, None).is_none());
}
