//! Three months with every default setting. Disk space, files, metadata and memory must follow what is retained.
//!
//! Each step runs the [workload] and a few seconds of background work, and then the [clock] skips to the next step.
//! Heartbeats do not run during a skip, so the test misses a small leak per heartbeat. The load fills no segment.

mod brokers;
mod clock;
mod usage;
mod workload;

use std::ops::Range;
use std::time::Duration;

use sq_sim::{Clock, Keep, Stop, SystemClock, test_scale};

use brokers::Brokers;
use usage::Usage;
use workload::{BUSY_BYTES_PER_HOUR, Workload};

const DAYS: usize = 90;
/// The days of the restarts. They end early, so that a leak has two months to show.
const RESTARTS: [(usize, Option<Stop>); 3] = [
    (12, None),
    (18, Some(Stop::Process)),
    (24, Some(Stop::Power(Keep::Mixed))),
];
const MIB: usize = 1 << 20;

async fn pass(seconds: u64) {
    SystemClock.sleep(Duration::from_secs(seconds)).await;
}

async fn run(broker_count: u64, step_hours: usize) {
    let _panics = sq_sim::task::PanicCheck::begin();
    let mut brokers = Brokers::start(broker_count).await;
    pass(2).await;
    let mut history = Vec::with_capacity(DAYS * 24 / step_hours);
    for (step, hour) in (0..).zip((0..DAYS * 24).step_by(step_hours)) {
        if let Some(n) = RESTARTS.iter().position(|(day, _)| day * 24 == hour) {
            brokers
                .restart(n % brokers.disks.len(), RESTARTS[n].1)
                .await;
        }
        let mut workload = Workload {
            client: brokers.client().await,
            now_ms: brokers.clock.wall_ms().cast_signed(),
            step,
        };
        if step == 0 {
            workload.set_up().await;
        } else if hour % 48 == 0 {
            workload.replace_topic(hour / step_hours.max(48)).await;
        }
        workload.run(step_hours).await;
        if hour == 30 * 24 {
            assert_eq!(
                workload.committed("job-0").await,
                -1,
                "unused offsets expire"
            );
        }
        // Before background work can hide what a roll took.
        let usage = Usage::measure(&brokers, hour / 24);
        if hour % (6 * 24) == 0 {
            println!("{usage:?}\n{brokers}");
        }
        check_bounds(&usage, step_hours);
        history.push(usage);
        pass(2).await;
        brokers.sync_directories().await;
        brokers
            .clock
            .skip(Duration::from_hours(step_hours as u64))
            .await;
    }
    check_growth(&history);
}

fn check_bounds(usage: &Usage, step_hours: usize) {
    // A week in the active segment, a week of retention and the undo window. Each may end a step or two late.
    let retained_bytes = (15 * 24 + 5 * step_hours) * BUSY_BYTES_PER_HOUR;
    assert!(
        usage.disk_bytes < 2 * retained_bytes + 16 * MIB,
        "{usage:?}"
    );
    assert!(usage.journal_bytes < 64 * MIB, "{usage:?}");
    assert!(usage.cache_bytes < 2 * retained_bytes, "{usage:?}");
}

fn check_growth(history: &[Usage]) {
    let assert_steady = |name: &str, figure: fn(&Usage) -> usize, slack: usize| {
        let peak = |days: Range<usize>| {
            let within = history.iter().filter(|usage| days.contains(&usage.day));
            within.map(figure).max().unwrap()
        };
        let early = peak(25..50);
        let late = peak(65..DAYS);
        assert!(
            late <= early + early / 10 + slack,
            "{name} grew from {early} to {late}"
        );
    };
    // Each of the 16 partitions of the state logs may get its first segment late.
    assert_steady("the number of files", |usage| usage.files, 16 * 3);
    assert_steady("the number of handles", |usage| usage.handles, 16);
    assert_steady("the metadata", |usage| usage.metadata_bytes, 16 * 32);
    // The metadata log grows for thousands of entries before it is cut.
    assert_steady("disk use", |usage| usage.disk_bytes, 2 * MIB);
    assert_steady("memory use", |usage| usage.memory_bytes, 2 * MIB);
}

#[tokio::test(start_paused = true)]
async fn a_standalone_broker_uses_resources_in_proportion_to_its_records() {
    Box::pin(run(1, test_scale(48, 4))).await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_uses_resources_in_proportion_to_its_records() {
    Box::pin(run(3, test_scale(144, 12))).await;
}
