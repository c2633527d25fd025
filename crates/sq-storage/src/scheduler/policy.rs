//! Decides which queued I/O goes to one disk next, and how much of it, as a pure state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use sq_sim::Instant;

use super::class::IoClass;
use super::direct::DirectReads;
use super::gate::Policy;
use super::window::{Baseline, Slot, Window};

/// The smallest chunk, and the largest append that never waits.
pub(super) const SMALL_BYTES: u64 = 64 << 10;
/// What an operation costs besides its bytes, because disks also limit operations.
const OPERATION_BYTES: u64 = 16 << 10;
/// At least this many syncs fit the window. They mostly wait for the file system's journal, which they share.
const MIN_SYNCS: u64 = 8;
const INITIAL_WINDOW_BYTES: u64 = 2 << 20;
const MAX_WINDOW_BYTES: u64 = 256 << 20;
/// Beside small appends, a window that has not been tested for [`STALE_AFTER`] starts again from here.
const RESTART_WINDOW_BYTES: u64 = 512 << 10;
const STALE_AFTER: Duration = Duration::from_secs(1);
/// How often a chunk on an idle disk is made small, to measure the baseline.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// A disk that is never idle is drained for that after this many baselines, because a full queue hides a falling latency.
const DRAIN_BASELINES: u32 = 150;
const DRAIN_INTERVAL: Range<Duration> = Duration::from_millis(500)..Duration::from_secs(3);
/// Beside small appends, a journal commit holds this many windows. The disk idles during its sync, so fewer cost throughput.
const COMMIT_WINDOWS: u8 = 2;
/// For this long after the baseline has doubled, drains are as frequent as on a fast disk. A pause of the CPU may have caused it.
const UNSETTLED_FOR: Duration = Duration::from_secs(5);
/// How long a small append keeps the disk's queue at its shortest.
const PROTECTED_FOR: Duration = Duration::from_secs(2);
/// The least queueing time that is allowed beside small appends. Less would be lost in the noise of waking threads.
const MIN_QUEUE_TIME: Duration = Duration::from_millis(1);
/// Without small appends the queue may be this much longer, which keeps the disk busy through pauses of the CPU.
/// It is still short enough for the metadata log, and for the probe that finds slow disks.
const UNPROTECTED_QUEUE_TIME: Duration = Duration::from_millis(4);
/// The bounds of the time after which an operation gives up its room.
const OVERDUE: Range<Duration> = Duration::from_millis(100)..Duration::from_secs(2);
/// Within a class, later and smaller operations pass one by at most this many times its size.
const PASSING_FACTOR: u64 = 16;
/// And by no more than this, because a leader gives up a follower whose append only later ones pass.
const MAX_PASSING_BYTES: u64 = 8 << 20;

/// What an operation does. Reads and writes have separate baselines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    /// A write that bypasses the page cache.
    Write,
    /// It takes an unknown number of round trips, so its latency says nothing about the queue.
    Sync,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) class: IoClass,
    pub(super) kind: Kind,
    /// For a sync, the buffered bytes that it writes.
    pub(super) bytes: u64,
}

/// Whether a read took no longer than a copy from the page cache may.
pub(super) fn is_cache_speed(bytes: u64, latency: Duration) -> bool {
    latency < Duration::from_micros(200 + bytes / 4_000)
}

#[derive(Debug)]
struct Operation {
    /// With the bytes that are not granted yet.
    request: Request,
    rank: u64,
    /// The running chunk and its size.
    chunk: Option<(Slot, u64)>,
}

#[derive(Debug, Default)]
struct ClassQueue {
    /// Ranks and ids.
    waiting: BTreeSet<(u64, u64)>,
    granted_bytes: u64,
    /// The priced cost of its grants. The class with the lowest goes next.
    virtual_time: u64,
}

#[derive(Debug)]
pub(super) struct DiskPolicy {
    pub(super) direct_reads: DirectReads,
    window: Window,
    read_baseline: Baseline,
    write_baseline: Baseline,
    operations: BTreeMap<u64, Operation>,
    classes: BTreeMap<IoClass, ClassQueue>,
    /// That of the last grant. A class that was idle starts here, so it saves up no credit.
    virtual_time: u64,
    protected_until: Instant,
    short_commits_until: Instant,
    limited_at: Instant,
    /// When a small chunk last ran alone.
    probed_at: Option<Instant>,
    /// That chunk is running, and others wait for it.
    is_probing: bool,
    /// Its latency was far from the baseline.
    is_baseline_in_doubt: bool,
    unsettled_until: Instant,
    /// Of the last chunk.
    last_latency: Duration,
}

impl DiskPolicy {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            direct_reads: DirectReads::default(),
            window: Window::new(INITIAL_WINDOW_BYTES, SMALL_BYTES..MAX_WINDOW_BYTES, now),
            read_baseline: Baseline::default(),
            write_baseline: Baseline::default(),
            operations: BTreeMap::new(),
            classes: BTreeMap::new(),
            virtual_time: 0,
            protected_until: now,
            short_commits_until: now,
            limited_at: now,
            probed_at: None,
            is_probing: false,
            is_baseline_in_doubt: false,
            unsettled_until: now,
            last_latency: Duration::ZERO,
        }
    }

    /// Notes a small append.
    pub(super) fn protect(&mut self, now: Instant) {
        self.protected_until = now + PROTECTED_FOR;
        if now >= self.limited_at + STALE_AFTER {
            self.window.lower_to(RESTART_WINDOW_BYTES);
        }
    }

    /// Notes a small append that waits for the journal's next commit.
    pub(super) fn protect_commits(&mut self, now: Instant) {
        self.protect(now);
        self.short_commits_until = self.protected_until;
    }

    /// The bytes of large appends that one journal commit may hold.
    pub(super) fn max_commit_bytes(&self, now: Instant) -> u64 {
        if now < self.short_commits_until {
            u64::from(COMMIT_WINDOWS) * self.window.limit()
        } else {
            u64::MAX
        }
    }

    pub(super) fn is_protected(&self, now: Instant) -> bool {
        now < self.protected_until
    }

    /// Whether the disk has room to load data ahead of a reader that takes `bytes` at a time.
    pub(super) fn may_prefetch(&self, bytes: u64) -> bool {
        bytes <= self.window.limit() / 2 && self.classes.values().all(|q| q.waiting.is_empty())
    }

    pub(super) fn window_bytes(&self) -> u64 {
        self.window.limit()
    }

    pub(super) fn queued(&self, class: IoClass) -> usize {
        let queue = self.classes.get(&class);
        queue.map_or(0, |queue| queue.waiting.len())
    }

    fn baseline(&mut self, kind: Kind) -> &mut Baseline {
        match kind {
            Kind::Read => &mut self.read_baseline,
            Kind::Write | Kind::Sync => &mut self.write_baseline,
        }
    }

    /// The latency that the window aims for.
    fn target(&self, baseline: Duration, now: Instant) -> Duration {
        let queue_time = (baseline / 2).max(MIN_QUEUE_TIME);
        if self.is_protected(now) {
            baseline + queue_time
        } else {
            baseline + queue_time + UNPROTECTED_QUEUE_TIME
        }
    }

    fn set_limited(&mut self, now: Instant) {
        self.window.set_limited();
        self.limited_at = now;
    }

    fn enqueue(&mut self, id: u64, class: IoClass, rank: u64) {
        let queue = self.classes.entry(class).or_default();
        queue.virtual_time = queue.virtual_time.max(self.virtual_time);
        queue.waiting.insert((rank, id));
    }

    fn may_begin(&mut self, kind: Kind, now: Instant) -> bool {
        let baseline = self.read_baseline.get().max(self.write_baseline.get());
        let overdue = (8 * self.target(baseline, now)).max(2 * self.last_latency);
        let overdue = overdue.clamp(OVERDUE.start, OVERDUE.end);
        let interval = if self.is_baseline_in_doubt {
            PROBE_INTERVAL
        } else if now < self.unsettled_until {
            DRAIN_INTERVAL.start
        } else {
            (DRAIN_BASELINES * baseline).clamp(DRAIN_INTERVAL.start, DRAIN_INTERVAL.end)
        };
        let is_drain_due = self.probed_at.is_some_and(|at| now >= at + interval);
        // Operations that begin together reach the disk in any order.
        self.is_probing &= !self.window.is_empty();
        if self.is_probing || is_drain_due && kind != Kind::Sync {
            self.window.expire(overdue, now);
            return self.window.is_empty();
        }
        if !self.window.has_room() {
            self.window.expire(overdue, now);
        }
        if !self.window.has_room() {
            self.set_limited(now);
        }
        self.window.has_room()
    }

    /// The size of a request's next chunk, and what that costs.
    fn chunk(&mut self, request: Request, now: Instant) -> (u64, u64) {
        let limit = self.window.limit();
        if request.kind == Kind::Sync {
            let cost = (2 * OPERATION_BYTES).min(limit / MIN_SYNCS);
            return (request.bytes, request.bytes + cost);
        }
        let mut size = if request.class == IoClass::Journal && now < self.short_commits_until {
            // Small appends wait for the whole commit, which is short.
            self.max_commit_bytes(now)
        } else {
            // A power of two divides evenly into a network disk's operations.
            (1 << (limit / 2).ilog2()).max(SMALL_BYTES)
        };
        if request.bytes > size + size / 2 || request.bytes > limit {
            self.set_limited(now);
        }
        // Without a small chunk now and then, the baseline would grow with the window.
        let is_probe_due = self.probed_at.is_none_or(|at| now >= at + PROBE_INTERVAL);
        if is_probe_due && self.window.is_empty() {
            self.probed_at = Some(now);
            self.is_probing = self.operations.len() > 1;
            size = SMALL_BYTES;
        }
        if request.bytes <= size + size / 2 {
            size = request.bytes;
        }
        (size, size + OPERATION_BYTES)
    }

    fn measure(&mut self, kind: Kind, (slot, bytes): (Slot, u64), latency: Duration, now: Instant) {
        let is_unqueued = self.window.end(slot);
        self.last_latency = latency;
        // A part of a cold range may be in the page cache.
        let is_cached = kind == Kind::Read && is_cache_speed(bytes, latency);
        let known = self.baseline(kind).get();
        if !is_cached {
            let is_probe = is_unqueued && bytes < 2 * SMALL_BYTES;
            if is_probe {
                self.is_baseline_in_doubt = !(known / 2..known * 2).contains(&latency);
            }
            self.baseline(kind).record(latency, is_probe);
        }
        let baseline = self.baseline(kind).get();
        if baseline > 2 * known {
            self.unsettled_until = now + UNSETTLED_FOR;
        }
        // A chunk that is larger than the window takes longer by itself.
        let windows = bytes
            .div_ceil(self.window.limit())
            .clamp(1, COMMIT_WINDOWS.into());
        let target = self.target(baseline, now) * windows.try_into().unwrap_or(1);
        if is_cached || latency < known / 2 {
            self.window.set_fast();
        } else {
            self.window.record(slot, latency, target);
        }
        // Quick chunks complete first. They must not end a round that late ones are about to decide.
        if latency < target && self.window.oldest_age(now) > target {
            return;
        }
        // A network disk allows a short burst, which a faster growth would take for its speed.
        let growth_percent = if self.is_protected(now) { 112 } else { 150 };
        self.window.adjust(growth_percent, now);
    }
}

impl Policy for DiskPolicy {
    type Request = Request;

    fn submit(&mut self, id: u64, request: Request, _: Instant) {
        // A bulk load causes some small commits too, and must not slow itself down for their sake.
        if request.class == IoClass::Journal {
            self.protected_until = self.short_commits_until;
        }
        let granted_bytes = self.classes.entry(request.class).or_default().granted_bytes;
        let rank = granted_bytes + (request.bytes * PASSING_FACTOR).min(MAX_PASSING_BYTES);
        let operation = Operation {
            request,
            rank,
            chunk: None,
        };
        self.operations.insert(id, operation);
        self.enqueue(id, request.class, rank);
    }

    fn grant(&mut self, now: Instant) -> Option<(u64, u64)> {
        let waiting = self.classes.iter().filter_map(|(class, queue)| {
            let first = queue.waiting.first()?;
            Some((queue.virtual_time, class.price(), *class, *first))
        });
        let (_, price, class, (rank, id)) = waiting.min()?;
        let request = self.operations.get(&id)?.request;
        if !self.may_begin(request.kind, now) {
            return None;
        }
        let (bytes, cost) = self.chunk(request, now);
        let operation = self.operations.get_mut(&id)?;
        operation.request.bytes -= bytes;
        operation.chunk = Some((self.window.begin(cost, now), bytes));
        let queue = self.classes.get_mut(&class)?;
        queue.waiting.remove(&(rank, id));
        queue.granted_bytes += cost;
        self.virtual_time = queue.virtual_time;
        queue.virtual_time += cost * price;
        Some((id, bytes))
    }

    fn complete(&mut self, id: u64, latency: Duration, now: Instant) {
        let Some(operation) = self.operations.get_mut(&id) else {
            return;
        };
        let Some((slot, bytes)) = operation.chunk.take() else {
            return;
        };
        let Operation { request, rank, .. } = *operation;
        if request.kind == Kind::Sync {
            self.window.end(slot);
        } else {
            self.measure(request.kind, (slot, bytes), latency, now);
        }
        if request.bytes > 0 {
            self.enqueue(id, request.class, rank);
        }
    }

    fn cancel(&mut self, id: u64) {
        let Some(operation) = self.operations.remove(&id) else {
            return;
        };
        if let Some((slot, _)) = operation.chunk {
            self.window.end(slot);
        } else if let Some(queue) = self.classes.get_mut(&operation.request.class) {
            queue.waiting.remove(&(operation.rank, id));
        }
    }
}
