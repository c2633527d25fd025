//! The policy against a model of a disk that serves requests in order.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_sim::{Clock, Instant, VirtualClock};

use crate::scheduler::policy::{DiskPolicy, Kind, Request};
use crate::scheduler::{IoClass, Policy};

const MB: u64 = 1_000_000;
const MIB: u64 = 1 << 20;
const MS: Duration = Duration::from_millis(1);

fn request(class: IoClass, bytes: u64) -> Request {
    let kind = match class {
        IoClass::BulkAppend | IoClass::Checkpoint => Kind::Write,
        IoClass::Files => Kind::Sync,
        _ => Kind::Read,
    };
    Request { class, kind, bytes }
}

/// Each stream repeats its request as soon as that completes. The disk allows no burst.
struct Model {
    policy: DiskPolicy,
    now: Instant,
    latency: Duration,
    bandwidth: u64,
    busy_until: Instant,
    has_appends: bool,
    /// By id, with the bytes that are left.
    streams: BTreeMap<u64, (Request, u64)>,
    /// The start of each running chunk, by its end and id.
    running: BTreeMap<(Instant, u64), Instant>,
    next_id: u64,
}

#[derive(Debug, Default)]
struct Outcome {
    /// The longest time of a small append.
    longest: Duration,
    /// Each class's share of the bandwidth.
    percent: BTreeMap<IoClass, u64>,
}

impl Model {
    fn new(latency_ms: u32, mb_per_second: u64, streams: &[(IoClass, u64, usize)]) -> Self {
        let now = VirtualClock::new().now();
        let mut model = Self {
            policy: DiskPolicy::new(now),
            now,
            latency: latency_ms * MS,
            bandwidth: mb_per_second * MB,
            busy_until: now,
            has_appends: true,
            streams: BTreeMap::new(),
            running: BTreeMap::new(),
            next_id: 0,
        };
        for &(class, bytes, count) in streams {
            for _ in 0..count {
                model.submit(request(class, bytes));
            }
        }
        model
    }

    fn submit(&mut self, request: Request) {
        self.next_id += 1;
        self.streams.insert(self.next_id, (request, request.bytes));
        self.policy.submit(self.next_id, request, self.now);
    }

    fn run(&mut self, seconds: u64) -> Outcome {
        let end = self.now + Duration::from_secs(seconds);
        let mut outcome = Outcome::default();
        while self.now < end {
            if self.has_appends {
                self.policy.protect(self.now);
            }
            while let Some((id, bytes)) = self.policy.grant(self.now) {
                let (request, left) = self.streams.get_mut(&id).unwrap();
                *left -= bytes;
                *outcome.percent.entry(request.class).or_default() += bytes;
                let transfer = Duration::from_nanos(bytes * 1_000_000_000 / self.bandwidth);
                self.busy_until = self.busy_until.max(self.now) + transfer;
                self.running
                    .insert((self.busy_until + self.latency, id), self.now);
            }
            let append = self.busy_until - self.now + self.latency;
            outcome.longest = outcome.longest.max(append);
            let ((now, id), began) = self.running.pop_first().unwrap();
            self.now = now;
            self.policy.complete(id, now - began, now);
            if let (request, 0) = self.streams[&id] {
                self.policy.cancel(id);
                self.streams.remove(&id);
                self.submit(request);
            }
        }
        for bytes in outcome.percent.values_mut() {
            *bytes = *bytes * 100 / seconds / self.bandwidth;
        }
        outcome
    }

    /// Checks the latency of small appends and the share of the other work, once the window has settled.
    #[track_caller]
    fn assert_protected(&mut self) {
        self.run(3);
        let outcome = self.run(2);
        let chunk = Duration::from_nanos((64 << 10) * 1_000_000_000 / self.bandwidth);
        let disk = (self.latency, self.bandwidth);
        assert!(
            outcome.longest <= 3 * (self.latency + chunk) + MS,
            "{disk:?}: {outcome:?}"
        );
        let used: u64 = outcome.percent.values().sum();
        assert!(used >= 75, "{disk:?}: {outcome:?}");
    }
}

const REPLAY: (IoClass, u64, usize) = (IoClass::ColdRead, MIB, 8);
const BULK: (IoClass, u64, usize) = (IoClass::BulkAppend, 600_000, 16);
const DISKS: [(u32, u64); 6] = [(1, 25), (1, 125), (1, 500), (5, 25), (5, 500), (20, 125)];

#[test]
fn keeps_the_queue_short_and_the_disk_busy_on_any_disk() {
    for (latency_ms, mb_per_second) in DISKS {
        for load in [REPLAY, BULK] {
            Model::new(latency_ms, mb_per_second, &[load]).assert_protected();
        }
    }
}

#[test]
fn without_appends_other_work_gets_the_whole_disk_but_builds_no_long_queue() {
    for (latency_ms, mb_per_second) in DISKS {
        let mut model = Model::new(latency_ms, mb_per_second, &[(IoClass::Upload, MIB, 64)]);
        model.has_appends = false;
        model.run(6);
        // It includes many drains, after which the window may overshoot.
        let outcome = model.run(9);
        assert!(outcome.percent[&IoClass::Upload] >= 97, "{outcome:?}");
        assert!(
            outcome.longest <= 3 * model.latency + 30 * MS,
            "{latency_ms} ms, {mb_per_second} MB/s: {outcome:?}"
        );
    }
}

#[test]
fn follows_a_disk_whose_speed_changes() {
    let mut model = Model::new(1, 500, &[REPLAY]);
    for (latency_ms, mb_per_second) in [
        (1, 500),
        (1, 25),
        (1, 500),
        (10, 125),
        (1, 125),
        (150, 25),
        (1, 125),
    ] {
        model.latency = latency_ms * MS;
        model.bandwidth = mb_per_second * MB;
        model.run(10);
        model.assert_protected();
    }
}

/// Regression: the queue stayed long for seconds, nearly enough for the broker to count as slow.
#[test]
fn recovers_within_two_seconds_from_a_window_or_a_first_sample_that_is_far_too_large() {
    let mut was_fast = Model::new(1, 20_000, &[(IoClass::ColdRead, MIB, 64)]);
    was_fast.has_appends = false;
    was_fast.run(1);
    let idle: Vec<_> = was_fast.streams.keys().skip(4).copied().collect();
    for id in idle {
        was_fast.policy.cancel(id);
        was_fast.streams.remove(&id);
        was_fast.running.retain(|(_, running), _| *running != id);
    }
    was_fast.bandwidth = 25 * MB;
    let mut was_busy = Model::new(1, 25, &[REPLAY]);
    was_busy.has_appends = false;
    was_busy.busy_until += 40 * MS;
    for mut model in [was_fast, was_busy] {
        model.run(2);
        let outcome = model.run(1);
        assert!(outcome.longest <= 30 * MS, "{outcome:?}");
    }
}

/// Regression: a burst of logins took the CPU as a replay began, and the queue then stayed long for three seconds.
#[test]
fn recovers_within_a_second_from_a_baseline_that_a_busy_cpu_inflated() {
    let mut model = Model::new(20, 125, &[(IoClass::ColdRead, MIB, 16)]);
    model.run(1);
    model.latency = MS;
    model.run(1);
    let outcome = model.run(1);
    assert!(outcome.longest <= 6 * MS, "{outcome:?}");
}

#[test]
fn no_class_starves_beside_bulk_appends_and_a_last_copy_gets_as_much_as_they() {
    for (class, least, most) in [
        (IoClass::Scrub, 9, 13),
        (IoClass::Upload, 9, 13),
        (IoClass::ColdRead, 17, 22),
        (IoClass::Repair, 17, 22),
        (IoClass::UrgentRepair, 44, 52),
        (IoClass::Checkpoint, 44, 52),
    ] {
        let mut model = Model::new(1, 125, &[BULK, (class, MIB, 8)]);
        model.run(1);
        let outcome = model.run(2);
        let percent = outcome.percent[&class];
        assert!((least..=most).contains(&percent), "{outcome:?}");
    }
}

#[test]
fn a_class_that_was_idle_has_saved_no_credit() {
    let mut model = Model::new(1, 125, &[BULK]);
    model.run(10);
    for _ in 0..8 {
        model.submit(request(IoClass::Upload, MIB));
    }
    assert!(model.run(1).percent[&IoClass::Upload] <= 13);
}

#[test]
fn a_small_operation_passes_large_ones_of_its_class_but_not_forever() {
    let now = VirtualClock::new().now();
    let mut policy = DiskPolicy::new(now);
    policy.submit(0, request(IoClass::ColdRead, MIB), now);
    let passed = (1..10_000).take_while(|id| {
        policy.submit(*id, request(IoClass::ColdRead, 48 << 10), now);
        let (granted, _) = policy.grant(now).unwrap();
        policy.cancel(*id);
        granted == *id
    });
    assert!((100..=128).contains(&passed.count()));
}

#[test]
fn an_operation_that_hangs_gives_up_its_room() {
    let now = VirtualClock::new().now();
    let mut policy = DiskPolicy::new(now);
    policy.submit(0, request(IoClass::Files, 8 * MIB), now);
    assert_eq!(policy.grant(now), Some((0, 8 * MIB)));
    policy.submit(1, request(IoClass::BulkAppend, 1000), now);
    assert_eq!(policy.grant(now + 99 * MS), None);
    assert_eq!(policy.grant(now + 100 * MS), Some((1, 1000)));
}

/// Regression: chunks from the page cache passed for the disk's latency, which halved a replay's rate.
#[test]
fn reads_from_the_page_cache_do_not_shrink_the_window() {
    let mut now = VirtualClock::new().now();
    let mut policy = DiskPolicy::new(now);
    policy.protect(now);
    let before = policy.window_bytes();
    for id in 0..100 {
        policy.submit(id, request(IoClass::ColdRead, 64 << 10), now);
        policy.grant(now).unwrap();
        let latency = if id % 4 == 0 { 3 * MS } else { MS / 20 };
        now += latency;
        policy.complete(id, latency, now);
        policy.cancel(id);
    }
    assert_eq!(policy.window_bytes(), before);
}

/// Regression: each cached chunk ended a round and grew the window, until the broker counted as slow.
#[test]
fn reads_from_the_page_cache_do_not_grow_the_window_past_late_ones() {
    let mut now = VirtualClock::new().now();
    let mut policy = DiskPolicy::new(now);
    let before = policy.window_bytes();
    policy.submit(0, request(IoClass::ColdRead, 64 << 10), now);
    policy.grant(now).unwrap();
    for id in 1..9 {
        now += 11 * MS;
        policy.submit(id, request(IoClass::ColdRead, 16 * MIB), now);
        policy.grant(now).unwrap();
        policy.complete(id, MS / 20, now);
        policy.cancel(id);
    }
    assert_eq!(policy.window_bytes(), before);
}

#[test]
fn commits_are_short_only_while_small_appends_wait_for_them() {
    let now = VirtualClock::new().now();
    let mut policy = DiskPolicy::new(now);
    policy.protect(now);
    assert_eq!(policy.max_commit_bytes(now), u64::MAX);
    policy.submit(0, request(IoClass::Journal, MIB), now);
    assert!(!policy.is_protected(now));
    policy.protect_commits(now);
    policy.submit(1, request(IoClass::Journal, MIB), now);
    assert!(policy.is_protected(now));
    assert_eq!(policy.max_commit_bytes(now), 2 * policy.window_bytes());
    assert_eq!(policy.max_commit_bytes(now + 2_000 * MS), u64::MAX);
}

#[test]
fn every_operation_gets_exactly_its_bytes_whatever_else_is_cancelled() {
    for seed in 0..sq_sim::test_scale(10, 500) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut now = VirtualClock::new().now();
        let mut policy = DiskPolicy::new(now);
        let mut left = BTreeMap::new();
        let mut running = Vec::new();
        for id in 0.. {
            if id < 200 {
                let class = IoClass::ALL[rng.random_range(0..IoClass::ALL.len())];
                let bytes = rng.random_range(0..4 * MIB) >> rng.random_range(0..24);
                policy.submit(id, request(class, bytes), now);
                left.insert(id, bytes);
                let cancelled = rng.random_range(0..2_000);
                policy.cancel(cancelled);
                left.remove(&cancelled);
                running.retain(|id| *id != cancelled);
            } else if left.is_empty() {
                break;
            }
            while let Some((id, bytes)) = policy.grant(now) {
                *left.get_mut(&id).unwrap() -= bytes;
                running.push(id);
            }
            assert_eq!(running.is_empty(), left.is_empty(), "seed {seed}");
            if !running.is_empty() {
                let done = running.swap_remove(rng.random_range(0..running.len()));
                let latency = Duration::from_micros(1 << rng.random_range(0..17));
                now += latency / 8;
                policy.complete(done, latency, now);
                if left[&done] == 0 {
                    policy.cancel(done);
                    left.remove(&done);
                }
            }
        }
        assert!(IoClass::ALL.iter().all(|class| policy.queued(*class) == 0));
    }
}

#[test]
fn a_class_has_the_number_of_its_place() {
    for (number, class) in (0..).zip(IoClass::ALL) {
        assert_eq!(class as u32, number);
        assert_eq!(IoClass::from_number(number), class);
    }
    assert_eq!(IoClass::from_number(u32::MAX), IoClass::ColdRead);
}
