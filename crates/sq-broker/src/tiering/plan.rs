//! Decides when a partition uploads, and which of its objects it rewrites.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sq_config::TopicConfig;
use sq_meta::internal::{Archive, Tier, TierObject};
use sq_sim::Instant;

use crate::partition::archive::tier::stale;

/// The fewest objects that are worth a merge.
const MERGE_COUNT: usize = 8;
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Repair or an operator has this long to restore damaged records, before uploads pass them.
const DAMAGE_PATIENCE: Duration = Duration::from_hours(1);

/// An upload that has been due for this long lifts the pace.
const HURRY_AFTER: Duration = Duration::from_mins(1);
/// Above this range, pauses are too short for a timer.
const PACES: Range<u64> = 32 << 20..128 << 20;

/// The rate of a broker's uploads, or 0 for no limit. A burst would delay producers, so they run at
/// twice the rate of the `appended` bytes unless one `is_urgent`.
pub(super) fn pace((appended, elapsed): (u64, Duration), is_urgent: bool, limit: u64) -> u64 {
    let twice = u128::from(appended) * 2000 / elapsed.as_millis().max(1);
    let pace = u64::try_from(twice).unwrap_or(u64::MAX).max(PACES.start);
    if is_urgent || pace >= PACES.end || (1..pace).contains(&limit) {
        limit
    } else {
        pace
    }
}

/// The size that an object aims for. S3 copies at most 5 GB in one request.
pub(super) fn object_bytes(config: &TopicConfig) -> u64 {
    config.segment_bytes.min(1 << 30)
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
    pub(super) is_offsets: bool,
    pub(super) object_bytes: u64,
    /// The time that an object may span.
    pub(super) object_ms: u64,
    pub(super) tier: Arc<Tier>,
    pub(super) archive: Option<Arc<Archive>>,
    pub(super) start: u64,
    pub(super) stable_offset: u64,
    pub(super) high_watermark: u64,
    pub(super) appended_bytes: u64,
}

/// Consecutive failures of one kind of job.
#[derive(Debug)]
struct Failing {
    last: Failure,
    since: Instant,
    retry_at: Instant,
}

/// What a leader remembers of a partition between checks.
#[derive(Debug, Default)]
pub(super) struct Progress {
    pub(super) is_queued: bool,
    /// When the oldest record that is not uploaded was noticed.
    pending_since: Option<Instant>,
    /// The offset that uploads must reach now, and when it was chosen.
    goal: Option<(u64, Instant)>,
    /// The appended bytes at the last goal. Unknown to a new leader, which uploads at once.
    appended_bytes: Option<u64>,
    counted_bytes: Option<u64>,
    /// The last backup request, and the offset that it waits for.
    flush: Option<(u64, u64)>,
    upload: Option<Failing>,
    rewrite: Option<Failing>,
    /// A merge found damage below this offset.
    merge_from: u64,
}

impl Log {
    pub(super) fn uploaded(&self) -> u64 {
        if self.is_offsets {
            self.tier.state.as_ref().map_or(0, |object| object.source)
        } else {
            self.tier.end().max(self.start)
        }
    }

    /// The oldest objects that compaction has outdated. In that order, no value outlives its tombstone.
    fn refresh(&self) -> Option<Range<u64>> {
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
    fn merge(&self, from: u64) -> Option<Range<u64>> {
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
            if bytes > self.object_bytes {
                break;
            }
            if count >= MERGE_COUNT && object.bytes <= others {
                best = Some(object.base..self.tier.end());
            }
        }
        best
    }
}

impl Progress {
    pub(super) fn next_job(&mut self, log: &Log) -> Option<Job> {
        let uploaded = log.uploaded();
        self.update_goal(log, uploaded);
        let may_try =
            |failing: &Option<Failing>| failing.as_ref().is_none_or(|f| f.retry_at <= log.now);
        if let Some((goal, _)) = self.goal {
            let skips_damage = self.upload.as_ref().is_some_and(|failing| {
                failing.last.is_damage && log.now >= failing.since + DAMAGE_PATIENCE
            });
            return may_try(&self.upload).then_some(if log.is_offsets {
                Job::Offsets(log.high_watermark)
            } else {
                let offsets = uploaded..goal;
                Job::Append {
                    offsets,
                    skips_damage,
                }
            });
        }
        self.upload = None;
        let rewrite = log.refresh().or_else(|| log.merge(self.merge_from));
        self.rewrite.take_if(|_| rewrite.is_none());
        rewrite.filter(|_| may_try(&self.rewrite)).map(Job::Rewrite)
    }

    fn update_goal(&mut self, log: &Log, uploaded: u64) {
        if let Some((_, chosen_at)) = self.goal.take_if(|(goal, _)| *goal <= uploaded) {
            self.pending_since = Some(chosen_at);
        }
        if uploaded >= log.high_watermark {
            (self.pending_since, self.goal) = (None, None);
            self.appended_bytes = Some(log.appended_bytes);
            return;
        }
        let is_full = self.appended_bytes.is_none_or(|before| {
            !log.is_offsets && log.appended_bytes.saturating_sub(before) >= log.object_bytes
        });
        let is_due = log.now >= *self.pending_since.get_or_insert(log.now) + log.interval
            || self.flush.is_some_and(|(_, offset)| offset > uploaded);
        if self.goal.is_none() && (is_full || is_due) && log.stable_offset > uploaded {
            self.goal = Some((log.stable_offset, log.now));
            self.appended_bytes = Some(log.appended_bytes);
        }
    }

    pub(super) fn finish(&mut self, log: &Log, job: &Job, outcome: Result<(), Failure>) {
        let failing = match job {
            Job::Rewrite(offsets) => {
                if outcome.as_ref().is_err_and(|failure| failure.is_damage) {
                    self.merge_from = offsets.end;
                }
                &mut self.rewrite
            }
            _ => &mut self.upload,
        };
        let before = failing.take();
        *failing = outcome.err().map(|last| {
            let before = before.filter(|before| before.last.is_damage == last.is_damage);
            let since = before.map_or(log.now, |before| before.since);
            let retry_at = log.now + ((log.now - since) / 4).min(MAX_BACKOFF);
            Failing {
                last,
                since,
                retry_at,
            }
        });
    }

    /// Makes everything acknowledged due, once for each `request`. Returns the offset to wait for.
    pub(super) fn flush(&mut self, log: &Log, request: u64) -> u64 {
        if self.flush.is_none_or(|(last, _)| last != request) {
            self.flush = None;
            self.upload
                .iter_mut()
                .for_each(|failing| failing.retry_at = log.now);
        }
        self.flush.get_or_insert((request, log.high_watermark)).1
    }

    /// The bytes appended since the last call.
    pub(super) fn take_appended(&mut self, log: &Log) -> u64 {
        let before = self.counted_bytes.replace(log.appended_bytes);
        before.map_or(0, |before| log.appended_bytes.saturating_sub(before))
    }

    /// Whether a backup waits for this partition, or its upload is late.
    pub(super) fn is_urgent(&self, log: &Log) -> bool {
        self.flush
            .is_some_and(|(_, offset)| offset > log.uploaded())
            || self
                .goal
                .is_some_and(|(_, at)| log.now >= at + HURRY_AFTER.min(log.interval))
    }

    pub(super) fn upload_error(&self) -> Option<String> {
        Some(self.upload.as_ref()?.last.reason.clone())
    }

    pub(super) fn is_failing(&self) -> bool {
        self.upload.is_some() || self.rewrite.is_some()
    }

    pub(super) fn lag(&self, now: Instant) -> Duration {
        self.pending_since
            .map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }
}

#[test]
fn small_uploads_end_as_few_objects_and_are_rewritten_few_times() {
    use sq_sim::Clock;
    let mut log = Log {
        now: sq_sim::VirtualClock::new().now(),
        now_ms: 0,
        interval: Duration::ZERO,
        is_offsets: false,
        object_bytes: 1000,
        object_ms: 1,
        tier: Arc::default(),
        archive: None,
        start: 0,
        stable_offset: 0,
        high_watermark: 0,
        appended_bytes: 0,
    };
    let (mut progress, mut written) = (Progress::default(), 0);
    for end in 1..=10_000 {
        (log.stable_offset, log.high_watermark) = (end, end);
        while let Some(Job::Append { offsets, .. } | Job::Rewrite(offsets)) =
            progress.next_job(&log)
        {
            let objects = &mut Arc::make_mut(&mut log.tier).objects;
            objects.retain(|object| object.base < offsets.start);
            let (end, bytes) = (offsets.end, offsets.end - offsets.start);
            objects.push(TierObject {
                end,
                bytes,
                ..TierObject::empty(0, 0, offsets.start)
            });
            written += bytes;
        }
    }
    assert_eq!(log.tier.end(), 10_000);
    assert!(log.tier.objects.len() < 40, "{}", log.tier.objects.len());
    assert!(written < 80_000, "{written}");
}

#[test]
fn uploads_follow_the_write_rate_within_the_limit_unless_they_are_urgent() {
    let mib = |written: u64, is_urgent, limit: u64| {
        pace(
            (written << 21, Duration::from_secs(2)),
            is_urgent,
            limit << 20,
        ) >> 20
    };
    assert_eq!(
        [0, 20, 63, 64].map(|written| mib(written, false, 0)),
        [32, 40, 126, 0]
    );
    assert_eq!([0, 10, 50].map(|limit| mib(20, false, limit)), [40, 10, 40]);
    assert_eq!([0, 10, 50].map(|limit| mib(20, true, limit)), [0, 10, 50]);
}
