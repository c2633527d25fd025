//! Isolation between logs with different rates and stalled metadata calls.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_roll::{Limits, Node};
use sq_sim::{Clock, Fault, Instant, OpKind, VirtualClock};
use sq_storage::log::{Append, LogWriter};

use super::world::{Open, SYNC, Source, World, block_on};
use crate::support::ms;

const SEGMENT_BYTES: u64 = 2 << 20;
const RECORD: [u8; 16_000] = [7; 16_000];
const LOGS: u32 = 12;

/// The results of a log's appends.
#[derive(Debug, Default)]
struct Outcome {
    rolls: usize,
    appends: usize,
    /// Those that took longer than a write and a sync.
    waited: usize,
    refused: usize,
}

async fn write(mut open: Open, clock: VirtualClock, interval: Duration, until: Instant) -> Outcome {
    let mut outcome = Outcome::default();
    while clock.now() < until {
        let record = [Append::record(None, Some(&RECORD), &[], 0).unwrap()];
        let began = clock.now();
        let appended = open.writer.append(&record).await;
        let took = clock.now() - began;
        outcome.refused += usize::from(appended.is_err());
        // The first append creates the first segment.
        outcome.waited += usize::from(outcome.appends > 0 && took > SYNC);
        outcome.appends += 1;
        clock.sleep(interval).await;
    }
    outcome.rolls = open.rolls.records().len();
    outcome
}

/// Returns the results of the logs whose metadata responds, and of the others.
async fn run(seed: u64) -> (Vec<Outcome>, Vec<Outcome>) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut world = World::new(seed).with_slow_syncs();
    world.node = Node::new(Arc::new(world.clock.clone()), 2);
    world.config.max_segment_bytes = SEGMENT_BYTES;
    world.config.zero_ahead_bytes = SEGMENT_BYTES;
    world.settings.limits = Limits::bytes(SEGMENT_BYTES);
    // 2.4 ms for each successor.
    let piece = Fault::delay(Duration::from_micros(300)).on(&[OpKind::ZeroRange]);
    world.fs.inject(piece.path_ends_with(".prepared"));
    let until = world.clock.now() + ms(sq_sim::test_scale(1_200, 4_000));
    let mut logs = Vec::new();
    for partition in 0..LOGS {
        let is_answered = partition % 3 > 0;
        world.source = Arc::new(Source::new(&world.clock));
        world.source.with(|source| {
            source.delay = Duration::from_micros(random.random_range(0..5_000));
            source.unanswered = if is_answered { 0 } else { usize::MAX };
        });
        // A segment fills in 0.25 to 2 seconds.
        let interval = ms(2).mul_f64(8_f64.powf(random.random()));
        world.pass(ms(random.random_range(0..20))).await;
        let open = world.open_partition(partition).await;
        let log = tokio::spawn(write(open, world.clock.clone(), interval, until));
        logs.push((is_answered, log));
    }
    let (mut answered, mut others) = (Vec::new(), Vec::new());
    for (is_answered, log) in logs {
        let outcome = world.wait(log).await.unwrap();
        if is_answered {
            answered.push(outcome);
        } else {
            others.push(outcome);
        }
    }
    (answered, others)
}

#[test]
fn appends_do_not_wait_for_other_logs_on_the_node() {
    // A log must not hold a contended preparation permit while it pauses or waits for metadata.
    for seed in 0..sq_sim::test_scale(1, 2) {
        let (answered, others) = block_on(run(seed));
        for log in &answered {
            assert_eq!((log.waited, log.refused), (0, 0), "seed {seed}: {log:?}");
        }
        let rolls: usize = answered.iter().map(|log| log.rolls).sum();
        assert!(rolls > sq_sim::test_scale(5, 30), "seed {seed}: {rolls}");
        // These have no successor: one append waits, and later ones fail at once.
        for log in &others {
            assert!(log.rolls == 0 && log.waited <= 1, "seed {seed}: {log:?}");
        }
    }
}
