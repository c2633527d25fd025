//! The objects that must stay because the bucket does not let an expired manifest go.
//!
//! A retention policy keeps a long run of manifests, and then lets them go in order. Garbage can wait for that. A hold
//! may keep a manifest for good, so that one is read, and only its own objects stay.

use anyhow::Result;
use sq_meta::{MetaState, PartitionId};
use sq_remote::{Error, GarbageList, ObjectKey};

use crate::tiering::Tiering;

/// So many manifests count as held at once. Each further one waits until one more of the later ones is gone.
const READ_AT_ONCE: u64 = 100;

#[derive(Default)]
pub(super) struct Pins {
    manifests: Vec<u64>,
    objects: GarbageList,
}

impl Pins {
    pub(super) fn contains(&self, key: ObjectKey) -> bool {
        self.objects.contains(key)
    }
}

/// Divides the stored manifests, up to the oldest that has not expired, into the held ones and the rest. A gap
/// in the numbers shows that those before it are held, unless it is so small that a failed write explains it. A few are held
/// without a gap too, because an idle cluster makes none.
pub(super) fn split_held(stored: &[u64]) -> (&[u64], &[u64]) {
    let gaps = (1..).zip(stored.iter().zip(stored.iter().skip(1)));
    let ends = gaps.filter(|(count, (last, next))| {
        let gap = *next - *last - 1;
        (gap > 0 || Some(*next) == stored.last())
            && *count as u64 <= gap.saturating_add(READ_AT_ONCE)
    });
    stored.split_at(ends.last().map_or(0, |(count, _)| count))
}

fn objects(state: &MetaState) -> impl Iterator<Item = ObjectKey> {
    let partitions = state.topics().flat_map(|topic| {
        (0..)
            .zip(&topic.partitions)
            .map(|(partition, _)| PartitionId {
                topic: topic.id,
                partition,
            })
    });
    let tiers = partitions.filter_map(|id| Some((id, state.tier(id)?)));
    tiers.flat_map(|(id, tier)| {
        let objects = tier.objects.iter().chain(&tier.state);
        objects.map(move |object| ObjectKey::of(id, object))
    })
}

impl Tiering {
    /// Makes `pins` the objects of the `held` manifests. Each is read once while its hold lasts.
    pub(super) async fn pin(&self, pins: &mut Pins, held: &[u64]) -> Result<()> {
        if !held.starts_with(&pins.manifests) {
            *pins = Pins::default();
        }
        for &number in held.iter().skip(pins.manifests.len()) {
            match self.points().read(number).await {
                // Nothing can be restored from it.
                Err(Error::Damaged { .. } | Error::Missing(_)) => {}
                read => pins.objects.extend(objects(&read?.state)),
            }
            pins.manifests.push(number);
        }
        Ok(())
    }
}

#[test]
fn manifests_count_as_held_once_later_ones_are_gone() {
    let held = |runs: &[(u64, u64)]| {
        let stored: Vec<_> = runs
            .iter()
            .flat_map(|(first, last)| *first..=*last)
            .collect();
        split_held(&stored).0.len()
    };
    assert_eq!(held(&[]), 0);
    assert_eq!(held(&[(5, 6)]), 1);
    assert_eq!(held(&[(5, 40_000)]), 0);
    assert_eq!(held(&[(5, 20_000), (20_002, 40_000)]), 0);
    assert_eq!(held(&[(1, 1), (3, 4), (9000, 40_000)]), 3);
    assert_eq!(held(&[(1, 500), (600, 600)]), 0);
    assert_eq!(held(&[(1, 500), (1000, 1000)]), 500);
}
