//! Preparation throttling and scheduling.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use sq_roll::{Limits, Mode, Node, RollRecord, State};
use sq_sim::{Clock, Effect, Errno, Fault, Op, OpKind, PathPattern};
use sq_storage::log::{Append, Head};

use super::world::{Open, World, block_on};
use crate::support::ms;

/// Segments of some five hundred records, whose preparation zeroes eight pieces.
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

/// Appends one, and lets so much time pass.
async fn append(world: &World, open: &mut Open, interval: Duration) {
    let appended = world.wait(open.writer.append(&large_record())).await;
    assert_eq!(appended.unwrap(), 1);
    world.pass(interval).await;
}

/// Appends at this pace until a successor is asked for.
async fn fill_to_soft_mark(world: &World, open: &mut Open, interval: Duration) {
    while open.rolls.state() == State::Filling {
        pieces(world);
        append(world, open, interval).await;
    }
}

/// How many pieces were zeroed of files that nothing was written to yet.
fn pieces(world: &World) -> usize {
    let trace = world.fs.take_trace();
    let is_piece = |op: &&Op| {
        op.kind == OpKind::ZeroRange && op.path.extension().is_some_and(|e| e == "prepared")
    };
    trace.iter().filter(is_piece).count()
}

/// One successor's file is made at a time from now on.
fn one_at_a_time(world: &mut World) {
    world.node = Node::new(Arc::new(world.clock.clone()), 1);
}

/// Ends the active segment, and whether that was done in no time.
async fn seals_at_once(world: &World, open: &Open) -> bool {
    let rolls = open.rolls.clone();
    let sealing = tokio::spawn(async move { rolls.seal().await });
    world.settle().await;
    sealing.is_finished()
}

#[test]
fn a_preparation_leaves_the_disk_to_appends_for_a_moment_again_and_again() {
    // The zeros that a successor begins with were written in one go, and appends meanwhile took twice as
    // long; then with pauses of 1 ms, and every twentieth append met a piece; then with pauses of 20 ms, and one in a
    // hundred still did.
    block_on(async {
        let world = world_with_large_segments(7);
        let mut open = world.open().await;
        // What is left takes two seconds to fill.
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
fn the_pauses_of_a_preparation_take_no_more_than_a_part_of_the_time_that_it_has() {
    // They were to take a quarter of it and took a half: each was a share of what was left for the pieces that
    // were left.
    for (placing, fails) in sq_sim::test_sample(3, [(ms(0), false), (ms(40), false), (ms(0), true)])
    {
        block_on(async {
            let mut world = world_with_large_segments(7);
            // The least slack has time for another try.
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
                    // The last piece of the next preparation.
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
            // They are not taken for time that a preparation needs, or else each one would be asked for
            // earlier for the pauses of the one before, and have longer pauses for that. Those of a try that
            // failed were.
            let slack = had(rolls.last().unwrap());
            assert!(slack >= 2 * needed, "{slack:?}");
            assert!(slack <= 2 * needed + ms(45), "{slack:?}");
        });
    }
}

#[test]
fn a_preparation_hurries_for_an_append_that_waits() {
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
    // It went on until an append had to wait.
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
fn who_ends_a_segment_waits_for_no_pause() {
    // It took 0.3 s, since the segment had time.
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
fn an_append_that_waits_does_not_wait_for_the_pauses_of_another_log() {
    // That kept its turn for as long as it paused, up to 20 ms.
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
fn a_successor_that_is_not_placed_yet_holds_up_no_other_log() {
    // It kept its turn until the metadata answered.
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

/// The file of this partition's next successor takes so long.
fn slow_file(world: &World, partition: u32, time: Duration) {
    let slow = Fault::new(Effect::Delay(time..=time)).on(&[OpKind::Allocate]);
    let partition = format!("orders/{partition}/");
    world.fs.inject(slow.path(PathPattern::Contains(partition)));
}

#[test]
fn a_segment_grows_old_while_nothing_happens_to_it() {
    // Its age was that of the last event. One that waited for its turn until it was too old had pauses for the
    // time that it had had before.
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
        // It asks for its turn after 9 s.
        world.pass(ms(2_999)).await;
        assert_eq!(world.node.preparations(), (1, 1));
        world.pass(ms(1)).await;
        assert_eq!(old.rolls.state(), State::Armed);
    });
}

#[test]
fn a_segment_past_its_cap_has_the_next_turn() {
    // Turns went by when each segment would have been full at the rate of when it asked.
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
