//! Faults while acknowledged records are unsynced.

use std::sync::mpsc;
use std::time::Duration;

use sq_roll::{Epoch, SegmentId, State};
use sq_sim::{Clock, Effect, Errno, Fault, Keep, OpKind, PathPattern, SyncFailure};
use sq_storage::log::{Append, LogWriter};
use sq_storage::{Action, Error, SyncPolicy};

use super::world::{Open, World, block_on, value, values};
use crate::support::ms;

/// A log with a one-minute sync interval and five unsynced records.
async fn unsynced(world: &mut World) -> Open {
    world.config.sync = SyncPolicy::Every(Duration::from_mins(1));
    let mut open = world.open().await;
    for n in 0..5 {
        world.append(&mut open, n).await.unwrap();
    }
    open
}

fn lose_next_sync(world: &World) {
    let lost = Effect::FailSync(SyncFailure::Lost);
    world.fs.inject(Fault::new(lost).on(&[OpKind::SyncData]));
}

/// Matches any name of a segment that shares its base with another.
fn file_of(segment: SegmentId) -> PathPattern {
    PathPattern::Contains(format!("{:016x}", segment.0))
}

/// Appends until a successor is ready, and returns the record count.
async fn arm(world: &World, open: &mut Open) -> u64 {
    let mut n = 5;
    while open.rolls.state() != State::Armed {
        world.append(open, n).await.unwrap();
        world.pass(ms(5)).await;
        n += 1;
    }
    n
}

/// Fails if `test` spins without yielding, which a runtime timeout could not catch.
fn ends(test: impl FnOnce() + Send + 'static) {
    let (done, ended) = mpsc::channel();
    let thread = std::thread::Builder::new().name("test".to_owned());
    let run = move || {
        test();
        done.send(()).unwrap();
    };
    drop(thread.spawn(run).unwrap());
    assert_eq!(ended.recv_timeout(Duration::from_mins(1)), Ok(()));
}

#[test]
fn a_deposed_leader_stops_retrying_a_failed_sync() {
    // No successor will arrive, so a sync or close that kept retrying would block every log on its thread.
    ends(|| {
        block_on(async {
            let mut world = World::new(31);
            let mut open = unsynced(&mut world).await;
            lose_next_sync(&world);
            open.rolls.fence(Epoch(2));
            let refused = world.wait(open.writer.sync()).await.unwrap_err();
            assert!(matches!(refused, Error::Stopped { .. }), "{refused}");
            let (writer, _tasks) = open.into_parts();
            world.wait(writer.close()).await.unwrap_err();
        });
    });
}

#[test]
fn close_waits_for_a_successor_even_after_a_sync_timed_out() {
    // A close after a timed-out sync must wait again, or it loses acknowledged records just before a successor arrives.
    block_on(async {
        let mut world = World::new(38);
        let mut open = unsynced(&mut world).await;
        world.source.with(|source| source.delay = ms(3_000));
        lose_next_sync(&world);
        world.wait(open.writer.sync()).await.unwrap_err();
        let (writer, tasks) = open.into_parts();
        world.wait(writer.close()).await.unwrap();
        drop(tasks);
        world.fs.power_loss(Keep::None);
        let open = world.open().await;
        let stored = values(open.writer.writer()).await;
        assert!((0..5).map(value).eq(stored));
    });
}

#[test]
fn an_append_waits_for_a_successor_even_after_a_sync_timed_out() {
    // The time that an earlier sync waited must not count against a later append.
    block_on(async {
        let mut world = World::new(39);
        let mut open = unsynced(&mut world).await;
        world.source.with(|source| source.delay = ms(3_000));
        lose_next_sync(&world);
        world.wait(open.writer.sync()).await.unwrap_err();
        world.pass(ms(10_000)).await;
        world.wait(open.writer.sync()).await.unwrap();
        world.source.with(|source| source.delay = ms(100));
        world.pass(ms(10_000)).await;
        let failure = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::WriteAt]);
        world.fs.inject(failure.path(file_of(open.rolls.active())));
        world.append(&mut open, 5).await.unwrap();
        assert_eq!(world.fs.faults_left(), 0);
        let stored = values(open.writer.writer()).await;
        assert!((0..6).map(value).eq(stored));
    });
}

#[test]
fn a_deleted_log_does_not_retry_a_switch_after_a_failed_sync() {
    // A stopped state machine does not undo the switch, so the writer must not retry it forever.
    ends(|| {
        block_on(async {
            let mut world = World::new(32);
            let mut open = unsynced(&mut world).await;
            world.wait(open.rolls.seal()).await;
            lose_next_sync(&world);
            open.rolls.delete();
            world.wait(open.writer.sync()).await.unwrap_err();
            // The file is deleted too.
            world.pass(ms(50)).await;
            assert_eq!(world.prepared_files().len(), 0);
        });
    });
}

#[test]
fn a_crossing_append_fails_if_the_disk_is_full() {
    // The segment stays active but has no space for the rewrite. A crossing append must fail instead of spinning.
    ends(|| {
        block_on(async {
            let mut world = World::new(40);
            let mut open = unsynced(&mut world).await;
            let n = arm(&world, &mut open).await;
            let successor = world.source.with(|s| s.prepared[0].successor.segment);
            let full = Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::WriteAt]);
            world.fs.inject(full.path(file_of(successor)).always());
            lose_next_sync(&world);
            world.wait(open.writer.sync()).await.unwrap_err();
            assert_eq!(open.rolls.active(), successor);
            let large = vec![7; 80_000];
            let large = [Append::record(None, Some(&large), &[], 0).unwrap()];
            let refused = world.wait(open.writer.append(&large)).await.unwrap_err();
            assert!(refused.is_out_of_space(), "{refused}");
            world.fs.clear_faults();
            world.append(&mut open, n).await.unwrap();
            let stored = values(open.writer.writer()).await;
            assert!((0..=n).map(value).eq(stored));
        });
    });
}

#[test]
fn a_seal_requested_during_a_switch_completes() {
    // A seal request arrives while records are rewritten to the successor after a failed sync. Later appends must still
    // find a segment.
    block_on(async {
        let mut world = World::new(34);
        let mut open = unsynced(&mut world).await;
        let n = arm(&world, &mut open).await;
        lose_next_sync(&world);
        let slow = Fault::new(Effect::Delay(ms(1_000)..=ms(1_000))).on(&[OpKind::WriteAt]);
        world.fs.inject(slow.path_ends_with(".prepared"));
        let (rolls, clock) = (open.rolls.clone(), world.clock.clone());
        let sealing = tokio::spawn(async move {
            clock.sleep(ms(100)).await;
            rolls.seal().await;
        });
        world.wait(open.writer.sync()).await.unwrap();
        world.append(&mut open, n).await.unwrap();
        world.wait(sealing).await.unwrap();
        assert_eq!(world.fs.faults_left(), 0);
        world.append(&mut open, n + 1).await.unwrap();
        let stored = values(open.writer.writer()).await;
        assert!((0..=n + 1).map(value).eq(stored));
    });
}

#[test]
fn a_read_only_log_keeps_one_successor_until_writes_resume() {
    // Unsynced records cannot be written, so syncs and appends must not use up one successor after another.
    block_on(async {
        let mut world = World::new(33).with_slow_syncs();
        world.config.max_poisoned_in_a_row = 1;
        let mut open = unsynced(&mut world).await;
        lose_next_sync(&world);
        for _ in 0..3 {
            let began = world.clock.now();
            let refused = world.wait(open.writer.sync()).await.unwrap_err();
            assert!(matches!(refused, Error::ReadOnly { .. }), "{refused}");
            assert_eq!(refused.action(), Action::Reopen);
            let refused = world.append(&mut open, 5).await.unwrap_err();
            assert!(matches!(refused, Error::ReadOnly { .. }), "{refused}");
            assert!(world.clock.now() - began < ms(1));
            world.pass(ms(50)).await;
        }
        assert_eq!(world.source.with(|source| source.prepared.len()), 1);
        open.writer.writer_mut().allow_writes();
        world.append(&mut open, 5).await.unwrap();
        world.wait(open.writer.sync()).await.unwrap();
        world.pass(ms(50)).await;
        world.source.with(|source| {
            assert_eq!(source.prepared.len(), 1);
            assert_eq!(source.abandoned, []);
            assert_eq!(source.sealed.len(), 1);
        });
        let stored = values(open.writer.writer()).await;
        assert!((0..6).map(value).eq(stored));
    });
}

#[test]
fn sealing_a_read_only_log_prepares_no_extra_successor() {
    // The log cannot switch to its successor, so seal requests must not prepare more.
    block_on(async {
        let mut world = World::new(41);
        world.config.max_poisoned_in_a_row = 1;
        let mut open = unsynced(&mut world).await;
        lose_next_sync(&world);
        let refused = world.wait(open.writer.sync()).await.unwrap_err();
        assert!(matches!(refused, Error::ReadOnly { .. }), "{refused}");
        for _ in 0..3 {
            world.pass(ms(50)).await;
            world.wait(open.rolls.seal()).await;
        }
        assert_eq!(world.source.with(|source| source.prepared.len()), 1);
        open.writer.writer_mut().allow_writes();
        world.append(&mut open, 5).await.unwrap();
        let stored = values(open.writer.writer()).await;
        assert!((0..6).map(value).eq(stored));
    });
}

#[test]
fn a_failed_sync_marker_moves_unsynced_records_to_the_successor() {
    // Ending the segment after the lost records would undo the switch and make the next append wait for a new
    // successor.
    block_on(async {
        let mut world = World::new(34);
        let mut open = unsynced(&mut world).await;
        let n = arm(&world, &mut open).await;
        lose_next_sync(&world);
        let marked = open.writer.writer_mut().mark();
        world.wait(marked).await.unwrap_err();
        world.append(&mut open, n).await.unwrap();
        world.pass(ms(5)).await;
        world.source.with(|source| {
            assert_eq!(source.abandoned, []);
            assert_eq!(source.prepared[0].successor.segment, open.rolls.active());
        });
        let stored = values(open.writer.writer()).await;
        assert!((0..=n).map(value).eq(stored));
    });
}

#[test]
fn a_segment_failing_after_a_sync_marker_is_sealed_at_the_synced_end() {
    // The state machine must learn of the marker's sync, or it seals the segment before the records that the sync
    // covered.
    block_on(async {
        let mut world = World::new(37);
        let mut open = unsynced(&mut world).await;
        let n = arm(&world, &mut open).await;
        let marked = open.writer.writer_mut().mark();
        world.wait(marked).await.unwrap();
        let failure = Effect::Fail(Errno::Io);
        world.fs.inject(Fault::new(failure).on(&[OpKind::WriteAt]));
        world.append(&mut open, n).await.unwrap();
        world.pass(ms(5)).await;
        let ends = world
            .source
            .with(|source| source.sealed.iter().map(|s| s.end).collect::<Vec<_>>());
        assert_eq!(ends, [n]);
    });
}
