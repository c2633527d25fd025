//! The jobs on a partition's objects, their sizes, and which objects are worth a rewrite.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sq_config::TopicConfig;
use sq_meta::{Archive, Tier, TierObject};
use sq_partition::outdated::stale;
use sq_sim::Instant;
use sq_storage::Retention;

/// The fewest objects that are worth a merge.
const MERGE_COUNT: usize = 8;
/// An object ends after this long, so that on a slow link a restart or a failover loses little work.
pub(super) const MAX_UPLOAD_TIME: Duration = Duration::from_mins(5);

/// The size that an object aims for. S3 copies at most 5 GB in one request.
pub(super) fn object_bytes(config: &TopicConfig) -> u64 {
    config.segment_bytes.min(1 << 30)
}

/// The size of a merge that fits `MAX_UPLOAD_TIME`, after an upload of `bytes` that took `elapsed`.
/// The time of a short upload is mostly latency, so it does not lower the `limit`.
pub(super) fn merge_limit(limit: u64, bytes: u64, elapsed: Duration) -> u64 {
    let fitting = u128::from(bytes) * MAX_UPLOAD_TIME.as_millis() / elapsed.as_millis().max(1);
    let fitting = u64::try_from(fitting).unwrap_or(u64::MAX);
    if elapsed >= MAX_UPLOAD_TIME / 10 {
        fitting
    } else {
        fitting.max(limit)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Job {
    /// Uploads one object from the start of these offsets.
    Append {
        offsets: Range<u64>,
        skips_damage: bool,
    },
    /// Replaces the objects with these offsets by one.
    Rewrite(Range<u64>),
    /// Rewrites the object with these offsets, without the damaged ones that follow.
    GiveUp(Range<u64>, Vec<Range<u64>>),
    /// Uploads the group offsets, which include the state log up to here.
    Offsets(u64),
    /// Checks that the bucket lists every object, for this many backups so far.
    List(u64),
    /// Reads back the first object from this position.
    Verify(u64, TierObject),
    /// Uploads a suspect object again unless it is intact. The log ends at this offset.
    Repair(TierObject, u64),
    /// Applies this local retention.
    Evict(Retention),
}

/// How a job ended, unless it failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Done {
    Fully,
    /// The rest needs another turn.
    Partly,
}

#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) reason: String,
    pub(super) is_damage: bool,
}

/// A partition and its settings at one moment.
pub(super) struct Log {
    pub(super) now: Instant,
    pub(super) now_ms: u64,
    pub(super) interval: Duration,
    pub(super) list_interval: Duration,
    pub(super) retention_interval: Duration,
    pub(super) is_offsets: bool,
    /// Whether uploads are off. The objects then stay as they are.
    pub(super) is_paused: bool,
    pub(super) local_retention: Retention,
    /// The ids of the objects that were found missing or corrupt, with the reason.
    pub(super) suspects: BTreeMap<u64, String>,
    /// The records below this offset are deleted, and at most held for an undo.
    pub(super) hidden_end: u64,
    pub(super) object_bytes: u64,
    /// A larger merge would keep a slow link from the new records for too long.
    pub(super) merge_limit_bytes: u64,
    /// The time that an object may span.
    pub(super) object_ms: u64,
    pub(super) tier: Arc<Tier>,
    pub(super) archive: Option<Arc<Archive>>,
    pub(super) start: u64,
    pub(super) stable_offset: u64,
    pub(super) high_watermark: u64,
    pub(super) appended_bytes: u64,
}

impl Log {
    pub(super) fn uploaded(&self) -> u64 {
        if self.is_offsets {
            self.tier.state.as_ref().map_or(0, |object| object.source)
        } else {
            self.tier.end().max(self.start)
        }
    }

    pub(super) fn objects(&self) -> impl Iterator<Item = &TierObject> {
        self.tier.objects.iter().chain(&self.tier.state)
    }

    /// Where the objects begin that wait for the rewrites after compaction. A repair of one of these
    /// would let a value outlive its tombstone.
    pub(super) fn outdated_from(&self) -> u64 {
        self.refresh().map_or(u64::MAX, |offsets| offsets.start)
    }

    /// The oldest objects that compaction has outdated. In that order, no value outlives its tombstone.
    pub(super) fn refresh(&self) -> Option<Range<u64>> {
        let archive = self.archive.as_deref()?;
        let (first, rest) = stale(&self.tier, archive, 0).split_first()?;
        let mut bytes = first.bytes;
        let more = rest.iter().take_while(|object| {
            bytes = object.bytes.saturating_add(bytes);
            bytes <= self.object_bytes && object.base < archive.cleaned
        });
        Some(first.base..more.last().unwrap_or(first).end)
    }

    /// The most of the last objects that fit one, where the first is no larger than the others
    /// together. A byte's object thus doubles with each rewrite.
    pub(super) fn merge(&self, from: u64) -> Option<Range<u64>> {
        let (mut bytes, mut best) = (0_u64, None);
        let is_recent =
            |object: &&TierObject| self.now_ms.saturating_sub(object.oldest_ms) < self.object_ms;
        for (object, count) in self
            .tier
            .from(from)
            .iter()
            .rev()
            .take_while(is_recent)
            .zip(1..)
        {
            let others = bytes;
            bytes = others.saturating_add(object.bytes);
            if bytes > self.object_bytes.min(self.merge_limit_bytes) {
                break;
            }
            if count >= MERGE_COUNT && object.bytes <= others {
                best = Some(object.base..self.tier.end());
            }
        }
        best
    }
}

#[test]
fn only_a_long_upload_lowers_the_size_of_merges() {
    let after = |limit, bytes, seconds| merge_limit(limit, bytes, Duration::from_secs(seconds));
    assert_eq!(after(u64::MAX, 1000, 1), u64::MAX);
    assert_eq!(after(u64::MAX, 1000, 100), 3000);
    assert_eq!(after(3000, 1000, 1), 300_000);
}
