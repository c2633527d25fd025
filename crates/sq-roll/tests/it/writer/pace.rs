//! Preparation throttling and scheduling.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use sq_roll::{Limits, Mode, Node, RollRecord, State};
use sq_sim::{Clock, Effect, Errno, Fault, Op, OpKind, PathPattern};
use sq_storage::log::{Append, LogWriter};

use super::world::{Open, World, block_on};
use crate::support::ms;

/// Segments of about 500 records, whose preparation zeroes eight chunks.
fn world_with_large_segments(seed: u64) -> World {
    let mut world = World::new(seed);
    world.config.max_segment_bytes = 2 << 20;
    world.config.zero_ahead_bytes = 2 << 20;
    world.settings.limits = Limits::bytes(2 << 20);
    world
}

fn large_record() -> [Append; 1] {
    [Append::record(None, Some(&[7; 4_000]), &[], 0).unwrap()]
}

/// Appends one record, then advances time by `interval`.
async fn append(world: &World, open: &mut Open, interval: Duration) {
    let appended = world.wait(open.writer.append(&large_record())).await;
    assert_eq!(appended.unwrap(), 1);
    world.pass(interval).await;
}

/// Appends at this interval until a successor is requested.
async fn fill_to_soft_mark(world: &World, open: &mut Open, interval: Duration) {
    while open.rolls.state() == State::Filling {
        pieces(world);
        append(world, open, interval).await;
    }
}

/// The number of chunks zeroed in prepared files.
fn pieces(world: &World) -> usize {
    let trace = world.fs.take_trace();
    let is_piece = |op: &&Op| {
        op.kind == OpKind::ZeroRange && op.path.extension().is_some_and(|e| e == "prepared")
    };
    trace.iter().filter(is_piece).count()
}

/// Limits the node to one preparation at a time.
fn one_at_a_time(world: &mut World) {
    world.node = Node::new(Arc::new(world.clock.clone()), 1);
}

/// Seals the active segment and returns whether that took no time.
async fn seals_at_once(world: &World, open: &Open) -> bool {
    let rolls = open.rolls.clone();
    let sealing = tokio::spawn(async move { rolls.seal().await });
    world.settle().await;
    sealing.is_finished()
}

#[test]
fn a_preparation_pauses_between_zero_fill_chunks() {
    // Zeroing without pauses doubles append latency. With 1 ms pauses one append in 20 meets a chunk, and with 20 ms
    // one in 100.
    block_on(async {
        let world = world_with_large_segments(7);
        let mut open = world.open().await;
        // The rest takes two seconds to fill.
        fill_to_soft_mark(&world, &mut open, ms(40)).await;
        let mut zeroed = pieces(&world);
        while open.rolls.state() != State::Armed {
            world.clock.advance(ms(39));
            world.settle().await;
            assert_eq!(pieces(&world), 0);
            world.clock.advance(ms(1));
            world.settle().await;
            zeroed += pieces(&world);
        }
        assert_eq!(zeroed, 8);
    });
}

#[test]
fn preparation_pauses_take_at_most_a_quarter_of_the_available_time() {
    // Pauses must total a quarter of the time. Dividing by only the remaining chunks would make it half.
    for (placing, fails) in sq_sim::test_sample(3, [(ms(0), false), (ms(40), false), (ms(0), true)])
    {
        block_on(async {
            let mut world = world_with_large_segments(7);
            // The minimum slack has time for a retry.
            world.settings.patience.pause = ms(5);
            world.source.with(|source| source.delay = placing);
            let needed = if fails {
                world.settings.patience.pause
            } else {
                placing
            };
            let mut open = world.open().await;
            let mut active = None;
            // A segment is full after 2 s.
            while open.rolls.records().len() < 14 {
                append(&world, &mut open, ms(4)).await;
                let now_active = Some(open.rolls.active());
                if fails && active != now_active {
                    active = now_active;
                    // The last chunk of the next preparation.
                    let failure = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::ZeroRange]);
                    world.fs.inject(failure.path_ends_with(".prepared").skip(7));
                }
            }
            let rolls = open.rolls.records();
            let took = |roll: &RollRecord| roll.prepared_in();
            let had = |roll: &RollRecord| roll.switch.at.saturating_sub(roll.request.at);
            assert!(took(&rolls[0]) > had(&rolls[0]) / 8, "{:?}", rolls[0]);
            for roll in &rolls {
                let tries = 1 + u32::from(fails);
                assert!(took(roll) <= needed + had(roll) / 4 * tries, "{roll:?}");
                assert_eq!(roll.overrun_bytes, 0, "{roll:?}");
            }
            // Pauses, even those of a failed attempt, must not count as preparation time. Otherwise each request would
            // come earlier and pause longer.
            let slack = had(rolls.last().unwrap());
            assert!(slack >= 2 * needed, "{slack:?}");
            assert!(slack <= 2 * needed + ms(45), "{slack:?}");
        });
    }
}

#[test]
fn a_preparation_skips_its_pauses_for_a_waiting_append() {
    for mode in [Mode::Anticipatory, Mode::Reactive] {
        block_on(async {
            let mut world = world_with_large_segments(8);
            world.settings.mode = mode;
            let mut open = world.open().await;
            let mut zeroed = 0;
            for n in 0..1_650 {
                // No time passes.
                let frames = large_record();
                let mut append = pin!(open.writer.append(&frames));
                let mut polls = 0;
                let appended = poll_fn(|context| match append.as_mut().poll(context) {
                    Poll::Pending if polls < 100 => {
                        polls += 1;
                        context.waker().wake_by_ref();
                        Poll::Pending
                    }
                    polled => Poll::Ready(polled),
                });
                let appended = appended.await;
                assert!(matches!(appended, Poll::Ready(Ok(1))), "{mode:?}, {n}");
                zeroed += pieces(&world);
            }
            assert!(open.rolls.records().len() >= 2, "{mode:?}");
            assert!(zeroed >= 16, "{mode:?}");
        });
    }
}

#[test]
fn a_pause_ends_when_the_segment_passes_its_cap() {
    // The pause must not last until an append stalls.
    block_on(async {
        let world = world_with_large_segments(9);
        let mut open = world.open().await;
        fill_to_soft_mark(&world, &mut open, ms(20)).await;
        while open.rolls.state() == State::Preparing {
            append(&world, &mut open, ms(0)).await;
        }
        assert_eq!(open.rolls.state(), State::Armed);
    });
}

#[test]
fn a_seal_request_skips_preparation_pauses() {
    // Pacing by the segment's remaining time would delay the seal by 0.3 s.
    block_on(async {
        let world = world_with_large_segments(10);
        let mut open = world.open().await;
        append(&world, &mut open, ms(20)).await;
        assert!(seals_at_once(&world, &open).await);
        fill_to_soft_mark(&world, &mut open, ms(20)).await;
        assert_eq!(open.rolls.state(), State::Preparing);
        assert!(seals_at_once(&world, &open).await, "in the middle of one");
    });
}

#[test]
fn a_waiting_append_is_not_delayed_by_another_logs_pauses() {
    // A pausing log must not hold up one that waits for its permit.
    block_on(async {
        let mut world = world_with_large_segments(11);
        one_at_a_time(&mut world);
        let mut slow = world.open_partition(0).await;
        world.settings.mode = Mode::Reactive;
        let mut other = world.open_partition(1).await;
        fill_to_soft_mark(&world, &mut slow, ms(20)).await;
        assert_eq!(slow.rolls.state(), State::Preparing);
        let began = world.clock.now();
        while other.rolls.records().is_empty() {
            append(&world, &mut other, ms(0)).await;
        }
        assert_eq!(world.clock.now(), began);
    });
}

#[test]
fn a_successor_awaiting_placement_does_not_block_other_logs() {
    // The permit must not be held until the metadata responds.
    block_on(async {
        let mut world = World::new(12);
        one_at_a_time(&mut world);
        let mut logs = Vec::new();
        for partition in 0..2 {
            let mut log = world.open_partition(partition).await;
            append(&world, &mut log, ms(1)).await;
            logs.push(log);
        }
        world.source.with(|source| source.unanswered = 1);
        assert!(!seals_at_once(&world, &logs[0]).await);
        assert!(seals_at_once(&world, &logs[1]).await);
    });
}

/// Delays the file of this partition's next successor by `time`.
fn slow_file(world: &World, partition: u32, time: Duration) {
    let slow = Fault::new(Effect::Delay(time..=time)).on(&[OpKind::Allocate]);
    let partition = format!("orders/{partition}/");
    world.fs.inject(slow.path(PathPattern::Contains(partition)));
}

#[test]
fn a_segment_that_ages_out_while_queued_is_prepared_without_pauses() {
    // Age must be current, not that of the last event. A log that passes its age limit while queued must not pause.
    block_on(async {
        let mut world = world_with_large_segments(13);
        one_at_a_time(&mut world);
        world.settings.limits = world.settings.limits.with_age(ms(10_000));
        let mut old = world.open_partition(0).await;
        let mut other = world.open_partition(1).await;
        append(&world, &mut other, ms(0)).await;
        append(&world, &mut old, ms(8_000)).await;
        append(&world, &mut old, ms(0)).await;
        slow_file(&world, 1, ms(3_000));
        assert!(!seals_at_once(&world, &other).await);
        // It requests a permit after 9 s.
        world.pass(ms(2_999)).await;
        assert_eq!(world.node.preparations(), (1, 1));
        world.pass(ms(1)).await;
        assert_eq!(old.rolls.state(), State::Armed);
    });
}

#[test]
fn a_segment_past_its_cap_is_prepared_first() {
    // Queue order must follow current deadlines, not those at request time.
    block_on(async {
        let mut world = World::new(14);
        one_at_a_time(&mut world);
        let mut logs = Vec::new();
        for partition in 0..3 {
            let mut log = world.open_partition(partition).await;
            world.append(&mut log, 0).await.unwrap();
            logs.push(log);
            slow_file(&world, partition, ms(10_000));
        }
        assert!(!seals_at_once(&world, &logs[0]).await);
        // The last is a record ahead, and asks first.
        world.append(&mut logs[2], 0).await.unwrap();
        while logs[1].rolls.state() == State::Filling {
            for log in &mut logs[1..] {
                world.append(log, 0).await.unwrap();
            }
            world.pass(ms(100)).await;
        }
        while logs[1].rolls.state() == State::Preparing {
            world.append(&mut logs[1], 0).await.unwrap();
        }
        assert_eq!(logs[1].rolls.state(), State::Overrun);
        assert_eq!(world.node.preparations(), (1, 2));
        world.pass(ms(20_000)).await;
        assert_eq!(logs[1].rolls.state(), State::Armed);
        assert_eq!(logs[2].rolls.state(), State::Preparing);
    });
}
