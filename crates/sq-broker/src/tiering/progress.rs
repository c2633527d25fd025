//! Chooses a partition's next job, from its log and from how the earlier jobs ended.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sq_meta::TierObject;
use sq_sim::Instant;
use sq_storage::Retention;

use super::plan::{Done, Failure, Job, Log};

const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Repair or an operator has this long to restore damaged records, before uploads pass them.
const DAMAGE_PATIENCE: Duration = Duration::from_hours(1);

/// How long an object that cannot be uploaded again is left alone.
const REPAIR_INTERVAL: Duration = Duration::from_mins(5);
/// A new leader does not know which objects were suspect, so it lists them at a random time within this.
pub(super) const FIRST_CHECK_WITHIN: Duration = Duration::from_mins(10);
/// The backups that can wait at once, and how long one counts after its last question.
const MAX_FLUSHES: usize = 16;
const FLUSH_TIMEOUT: Duration = Duration::from_mins(1);

/// Consecutive failures of one kind of job.
#[derive(Debug)]
struct Failing {
    last: Failure,
    since: Instant,
    retry_at: Instant,
}

/// How far a partition is with a backup.
pub(super) struct Flushed {
    /// The offset that the uploads must reach.
    pub(super) offset: u64,
    pub(super) is_checking: bool,
    pub(super) error: Option<String>,
    pub(super) lost: Vec<String>,
}

/// A backup that waits for a partition.
#[derive(Debug)]
struct Flush {
    request: u64,
    offset: u64,
    /// For one that verifies: the position up to which the objects were read back.
    verified: Option<u64>,
    asked_at: Instant,
}

/// What a leader remembers of a partition between checks.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Progress {
    pub(super) is_queued: bool,
    /// Whether uploads are off, and the partition has records after its objects.
    pub(super) is_falling_behind: bool,
    /// Whether a purge wants the first object rewritten without its deleted records.
    pub(super) is_purging: bool,
    /// When the oldest record that is not uploaded was noticed.
    pending_since: Option<Instant>,
    /// The offset that uploads must reach now, and when it was chosen.
    goal: Option<(u64, Instant)>,
    /// The appended bytes at the last goal. Unknown to a new leader, which uploads at once.
    appended_bytes: Option<u64>,
    flushes: VecDeque<Flush>,
    flush_count: u64,
    /// The last cut that asked, and the offset that the uploads must reach for it.
    cut: (u64, u64),
    /// When the objects are listed next, and for how many backups they were.
    listed: Option<(Instant, u64)>,
    /// When local retention last had nothing left to do, and its limits then.
    evicted: Option<(Instant, Retention)>,
    /// Whether the last job was an upload. Other work then gets a turn.
    has_uploaded: bool,
    upload: Option<Failing>,
    rewrite: Option<Failing>,
    check: Option<Failing>,
    evict: Option<Failing>,
    /// By object id.
    repairs: BTreeMap<u64, Failing>,
    /// A merge found damage below this offset.
    merge_from: u64,
}

impl Flush {
    /// The next object that the backup has to read back. Later records are not its concern.
    fn unverified<'a>(&self, log: &'a Log) -> Option<&'a TierObject> {
        let position = self.verified.filter(|at| *at < self.offset)?;
        let state = log.tier.state.as_ref().filter(|o| o.source > position);
        log.tier.from(position).first().or(state)
    }
}

impl Failing {
    fn after(before: Option<Self>, last: Failure, now: Instant) -> Self {
        let before = before.filter(|before| before.last.is_damage == last.is_damage);
        let since = before.map_or(now, |before| before.since);
        Self {
            last,
            since,
            retry_at: now + ((now - since) / 4).min(MAX_BACKOFF),
        }
    }
}

fn may_try(failing: Option<&Failing>, log: &Log) -> bool {
    failing.is_none_or(|failing| failing.retry_at <= log.now)
}

impl Progress {
    pub(super) fn next_job(&mut self, log: &Log) -> Option<Job> {
        self.flushes
            .retain(|flush| log.now < flush.asked_at + FLUSH_TIMEOUT);
        self.repairs.retain(|id, _| log.suspects.contains_key(id));
        self.is_falling_behind =
            log.is_paused && !log.tier.objects.is_empty() && log.uploaded() < log.high_watermark;
        let upload = self.upload_job(log);
        let (check, evict) = (self.check_job(log), self.evict_job(log));
        let upkeep = self.repair_job(log).or(check).or(evict);
        let first = if self.has_uploaded {
            upkeep.or(upload)
        } else {
            upload.or(upkeep)
        };
        if first.is_some() || self.goal.is_some() {
            return first;
        }
        let cut = log
            .tier
            .objects
            .first()
            .filter(|first| first.base < log.start);
        self.is_purging &= cut.is_some();
        let cut = cut
            .filter(|_| self.is_purging)
            .map(|first| first.base..first.end);
        let rewrite = cut
            .or_else(|| log.refresh())
            .or_else(|| log.merge(self.merge_from));
        // A value may leave the bucket only once that has what replaces it.
        let cleaned = log.archive.as_ref().map_or(0, |archive| archive.cleaned);
        let rewrite = rewrite.filter(|_| !log.is_paused && cleaned <= log.uploaded());
        self.rewrite.take_if(|_| rewrite.is_none());
        rewrite
            .filter(|_| may_try(self.rewrite.as_ref(), log))
            .map(Job::Rewrite)
    }

    fn upload_job(&mut self, log: &Log) -> Option<Job> {
        let uploaded = log.uploaded();
        self.update_goal(log, uploaded);
        let Some((goal, _)) = self.goal else {
            self.upload = None;
            return None;
        };
        let skips_damage = self.upload.as_ref().is_some_and(|failing| {
            failing.last.is_damage && log.now >= failing.since + DAMAGE_PATIENCE
        });
        may_try(self.upload.as_ref(), log).then_some(if log.is_offsets {
            Job::Offsets(log.high_watermark)
        } else {
            Job::Append {
                offsets: uploaded..goal,
                skips_damage,
            }
        })
    }

    fn repair_job(&self, log: &Log) -> Option<Job> {
        log.suspects.first_key_value()?;
        let outdated = log.outdated_from();
        let is_due = |object: &&TierObject| {
            log.suspects.contains_key(&object.id) && may_try(self.repairs.get(&object.id), log)
        };
        let object = log.objects().find(is_due).filter(|o| o.base < outdated)?;
        Some(Job::Repair(object.clone(), log.high_watermark))
    }

    fn check_job(&mut self, log: &Log) -> Option<Job> {
        let Some(first) = log.objects().next() else {
            (self.listed, self.check) =
                (Some((log.now + log.list_interval, self.flush_count)), None);
            return None;
        };
        let (due, _) = *self.listed.get_or_insert_with(|| {
            let share = u32::from(first.id.to_le_bytes()[0]);
            (
                log.now + FIRST_CHECK_WITHIN.min(log.list_interval) * share / 256,
                0,
            )
        });
        let job = if !self.is_listed() || log.now >= due {
            Some(Job::List(self.flush_count))
        } else {
            let next = self
                .flushes
                .iter()
                .find_map(|flush| flush.verified.zip(flush.unverified(log)));
            next.map(|(at, object)| Job::Verify(at, object.clone()))
        };
        self.check.take_if(|_| job.is_none());
        job.filter(|_| may_try(self.check.as_ref(), log))
    }

    fn is_listed(&self) -> bool {
        self.listed.map_or(0, |(_, count)| count) == self.flush_count
    }

    fn evict_job(&mut self, log: &Log) -> Option<Job> {
        let retention = log.local_retention;
        if retention == Retention::default() || log.tier.objects.is_empty() {
            self.evict = None;
            return None;
        }
        let is_due = self.evicted.is_none_or(|(at, applied)| {
            applied != retention || log.now >= at + log.retention_interval
        });
        (is_due && may_try(self.evict.as_ref(), log)).then_some(Job::Evict(retention))
    }

    fn update_goal(&mut self, log: &Log, uploaded: u64) {
        if let Some((_, chosen_at)) = self.goal.take_if(|(goal, _)| *goal <= uploaded) {
            self.pending_since = Some(chosen_at);
        }
        if uploaded >= log.high_watermark || log.is_paused {
            (self.pending_since, self.goal) = (None, None);
            self.appended_bytes = Some(log.appended_bytes);
            return;
        }
        let is_full = self.appended_bytes.is_none_or(|before| {
            !log.is_offsets && log.appended_bytes.saturating_sub(before) >= log.object_bytes
        });
        let is_due = log.now >= *self.pending_since.get_or_insert(log.now) + log.interval
            || self.cut.1 > uploaded
            || self.flushes.iter().any(|flush| flush.offset > uploaded);
        if self.goal.is_none() && (is_full || is_due) && log.stable_offset > uploaded {
            self.goal = Some((log.stable_offset, log.now));
            self.appended_bytes = Some(log.appended_bytes);
        }
    }

    pub(super) fn finish(&mut self, log: &Log, job: &Job, outcome: Result<Done, Failure>) {
        self.has_uploaded = matches!(job, Job::Append { .. } | Job::Offsets(_));
        let is_damage = outcome.as_ref().is_err_and(|failure| failure.is_damage);
        let is_done = matches!(outcome, Ok(Done::Fully));
        let failing = match job {
            Job::Append { .. } | Job::Offsets(_) => &mut self.upload,
            Job::Rewrite(offsets) | Job::GiveUp(offsets, _) => {
                if is_damage {
                    self.merge_from = offsets.end;
                }
                &mut self.rewrite
            }
            Job::List(count) => {
                self.listed = is_done
                    .then_some((log.now + log.list_interval, *count))
                    .or(self.listed);
                &mut self.check
            }
            Job::Verify(from, object) => {
                let after = if log.is_offsets {
                    object.source
                } else {
                    object.end
                };
                let positions = self.flushes.iter_mut().filter_map(|f| f.verified.as_mut());
                for position in positions.filter(|at| is_done && **at == *from) {
                    *position = after;
                }
                &mut self.check
            }
            Job::Evict(retention) => {
                self.evicted = is_done.then_some((log.now, *retention));
                &mut self.evict
            }
            Job::Repair(object, _) => {
                let before = self.repairs.remove(&object.id);
                if let Err(failure) = outcome {
                    let mut failing = Failing::after(before, failure, log.now);
                    if is_damage {
                        failing.retry_at = log.now + REPAIR_INTERVAL.min(log.list_interval);
                    }
                    self.repairs.insert(object.id, failing);
                } else if let Some(waiting) = &mut self.evict {
                    waiting.retry_at = log.now;
                }
                return;
            }
        };
        let before = failing.take();
        *failing = outcome
            .err()
            .map(|last| Failing::after(before, last, log.now));
    }

    /// Makes everything acknowledged due, once for each `cut`. Returns whether that is uploaded.
    pub(super) fn reach_cut(&mut self, log: &Log, cut: u64) -> bool {
        if self.cut.0 != cut {
            self.cut = (cut, log.high_watermark);
        }
        log.is_paused || log.uploaded() >= self.cut.1.min(log.high_watermark)
    }

    /// Makes everything acknowledged due, and has the objects checked, once for each `request`.
    pub(super) fn flush(&mut self, log: &Log, request: u64, verifies: bool) -> Flushed {
        let known = self.flushes.iter().position(|f| f.request == request);
        let known = known.and_then(|at| self.flushes.remove(at));
        let mut flush = known.unwrap_or_else(|| {
            self.flush_count += 1;
            self.repairs.clear();
            for failing in self.upload.iter_mut().chain(&mut self.check) {
                failing.retry_at = log.now;
            }
            Flush {
                request,
                offset: if log.is_paused {
                    log.uploaded()
                } else {
                    log.high_watermark
                },
                verified: None,
                asked_at: log.now,
            }
        });
        (flush.asked_at, flush.verified) = (log.now, flush.verified.or(verifies.then_some(0)));
        let (offset, is_verifying) = (flush.offset, flush.unverified(log).is_some());
        self.flushes.push_front(flush);
        self.flushes.truncate(MAX_FLUSHES);
        let is_checking = !self.is_listed() && log.objects().next().is_some() || is_verifying;
        let (lost, is_repairing) = self.lost_objects(log);
        let failing = self
            .upload
            .iter()
            .chain(&self.check)
            .chain(self.repairs.values());
        let reasons = failing.map(|failing| &failing.last.reason);
        Flushed {
            offset,
            is_checking: is_checking || is_repairing,
            error: reasons.chain(log.suspects.values()).next().cloned(),
            lost,
        }
    }

    /// Describes the suspect objects that cannot be uploaded again, and says whether there are others.
    fn lost_objects(&self, log: &Log) -> (Vec<String>, bool) {
        const MAX_NAMED: usize = 10;
        let (mut lost, mut is_repairing) = (Vec::new(), false);
        let paused_from = if log.is_paused {
            log.outdated_from()
        } else {
            u64::MAX
        };
        for object in log.objects().take_while(|_| !log.suspects.is_empty()) {
            let failure = self.repairs.get(&object.id).map(|failing| &failing.last);
            match (log.suspects.get(&object.id), failure) {
                (None, _) => {}
                // The damage ends the hold, and the object goes with it.
                (_, Some(failure))
                    if failure.is_damage && (1..=log.hidden_end).contains(&object.end) =>
                {
                    is_repairing = true;
                }
                (_, Some(failure)) if failure.is_damage => lost.push(failure.reason.clone()),
                (Some(reason), _) if object.base >= paused_from => {
                    lost.push(format!(
                        "{reason}; resume the topic's uploads to replace it"
                    ));
                }
                _ => is_repairing = true,
            }
            lost.truncate(MAX_NAMED);
        }
        (lost, is_repairing)
    }

    pub(super) fn is_failing(&self) -> bool {
        let kinds = [&self.upload, &self.rewrite, &self.check, &self.evict];
        kinds.iter().any(|failing| failing.is_some()) || !self.repairs.is_empty()
    }

    pub(super) fn lag(&self, now: Instant) -> Duration {
        self.pending_since
            .map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }
}

#[test]
fn small_uploads_end_as_few_objects_and_are_rewritten_few_times() {
    use std::sync::Arc;

    use sq_sim::Clock;
    let mut log = Log {
        now: sq_sim::VirtualClock::new().now(),
        now_ms: 0,
        interval: Duration::ZERO,
        list_interval: Duration::from_hours(1),
        retention_interval: Duration::ZERO,
        is_offsets: false,
        is_paused: false,
        local_retention: Retention::default(),
        suspects: BTreeMap::new(),
        hidden_end: 0,
        object_bytes: 1000,
        merge_limit_bytes: u64::MAX,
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
