//! Single faults during a roll.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use sq_roll::{Epoch, RollHandle, SourceError, State};
use sq_sim::{
    Clock, Effect, Errno, Fault, FileSystem, Keep, OpKind, SyncFailure, create_dir_durably,
    poll_n_then_drop,
};
use sq_storage::log::LogWriter;
use sq_storage::{Action, Error, Reserve, SyncPolicy};

use super::world::{Disk, Open, SYNC, World, block_on, record, value, values};
use crate::support::ms;

/// Appends until a successor is ready, and returns the record count.
async fn arm(world: &World, open: &mut Open) -> u64 {
    let mut n = 0;
    while open.rolls.state() != State::Armed {
        world.append(open, n).await.unwrap();
        world.pass(ms(5)).await;
        n += 1;
    }
    n
}

#[test]
fn a_cancelled_append_does_not_count_toward_the_sealed_end() {
    // A switch decided during an append must not count it into the old segment's end: if the append is cancelled, the
    // successor would start after a nonexistent record.
    block_on(async {
        let world = World::new(7).with_slow_syncs();
        let mut open = world.open().await;
        for n in 0..5 {
            world.append(&mut open, n).await.unwrap();
        }
        let dropped = [record(99)];
        {
            let mut append = pin!(open.writer.append(&dropped));
            let polled = poll_fn(|context| Poll::Ready(append.as_mut().poll(context))).await;
            assert!(polled.is_pending());
            let (rolls, active) = (open.rolls.clone(), open.rolls.active());
            drop(tokio::spawn(async move { rolls.seal().await }));
            world.pass(ms(50)).await;
            assert_eq!(open.rolls.active(), active);
        }
        for n in 5..300 {
            world.append(&mut open, n).await.unwrap();
            world.pass(ms(5)).await;
        }
        let bases: Vec<u64> = open
            .writer
            .writer()
            .reader()
            .segments()
            .iter()
            .map(|s| s.base_offset)
            .collect();
        let ends = world
            .source
            .with(|source| source.sealed.iter().map(|s| s.end).collect::<Vec<_>>());
        assert_eq!(bases[1..=ends.len()], ends);
        assert_eq!(ends[0], 5);
        assert!(ends.len() >= 4);
        let stored = values(open.writer.writer()).await;
        assert!(
            stored
                .iter()
                .enumerate()
                .all(|(n, v)| *v == value(n as u64))
        );
    });
}

#[test]
fn unanswered_prepare_requests_are_retried_until_one_succeeds() {
    // Hung calls must not use up the in-flight limit forever.
    block_on(async {
        let world = World::new(8).with_slow_syncs();
        world.source.with(|source| source.unanswered = 20);
        let mut open = world.open().await;
        let mut n = 0;
        while world.append(&mut open, n).await.is_ok() {
            n += 1;
        }
        world.pass(22 * world.settings.patience.answer).await;
        assert_eq!(world.append(&mut open, n).await.unwrap(), SYNC);
    });
}

#[test]
fn a_slow_prepare_does_not_commit_after_its_abandonment() {
    block_on(async {
        let world = World::new(9).with_slow_syncs();
        let mut open = world.open().await;
        // A retry fails permanently while the first call is still running. That one would finish after the abandonment
        // commits but before its response.
        let answer = world.settings.patience.answer;
        world.source.with(|source| source.delay = answer + ms(750));
        for n in 0..57 {
            world.append(&mut open, n).await.unwrap();
        }
        world.pass(ms(100)).await;
        world.source.with(|source| {
            assert_eq!(source.prepared.len(), 1);
            source.delay = ms(500);
            source.failures.push(SourceError::Final("never".into()));
        });
        world.pass(ms(20_000)).await;
        world.source.with(|source| {
            assert_eq!(source.abandoned.len(), 1);
            assert_eq!(source.wrong, Vec::<String>::new());
            assert_eq!(source.open.len(), 1);
        });
        assert_eq!(open.rolls.state(), State::Armed);
    });
}

#[test]
fn close_rewrites_unsynced_records_after_a_failed_sync() {
    // That needs a successor, so the driver must stop last.
    block_on(async {
        let mut world = World::new(10);
        world.config.sync = SyncPolicy::Every(ms(20));
        let mut open = world.open().await;
        for n in 0..5 {
            world.append(&mut open, n).await.unwrap();
        }
        let lost = Effect::FailSync(SyncFailure::Lost);
        world.fs.inject(Fault::new(lost).on(&[OpKind::SyncData]));
        let (writer, tasks) = open.into_parts();
        world.wait(writer.close()).await.unwrap();
        drop(tasks);
        world.fs.power_loss(Keep::None);
        let open = world.open().await;
        assert_eq!(values(open.writer.writer()).await.len(), 5);
    });
}

#[test]
fn a_deposed_leader_refuses_appends_and_removes_its_successor() {
    // A leader deposed in mid-roll must not write to the segment that it prepared.
    block_on(async {
        let world = World::new(11).with_slow_syncs();
        let mut open = world.open().await;
        let n = arm(&world, &mut open).await;
        assert_eq!(world.prepared_files().len(), 1);
        open.rolls.fence(Epoch(2));
        world.pass(ms(50)).await;
        assert_eq!(world.prepared_files().len(), 0);
        let refused = world.append(&mut open, n).await.unwrap_err();
        assert!(matches!(refused, Error::Stopped { .. }), "{refused}");
        assert_eq!(refused.action(), Action::Reopen);
        assert_eq!(open.writer.writer().next_offset(), n);
    });
}

#[test]
fn a_switch_is_sealed_even_if_its_append_is_cancelled() {
    // A switch's follow-up work waits for the append that caused it.
    block_on(async {
        let world = World::new(13).with_slow_syncs();
        let mut open = world.open().await;
        let n = world.fill(&mut open).await;
        let frames = [record(n)];
        let append = poll_n_then_drop(open.writer.append(&frames), 1);
        assert!(append.await.is_none());
        world.pass(ms(5)).await;
        let ends = world
            .source
            .with(|source| source.sealed.iter().map(|s| s.end).collect::<Vec<_>>());
        assert_eq!(ends, [n]);
    });
}

#[test]
fn a_failed_crossing_record_is_rewritten_to_the_next_successor() {
    // The next successor is requested after the seal, which itself waits for the append.
    block_on(async {
        let world = World::new(14).with_slow_syncs();
        let mut open = world.open().await;
        let n = world.fill(&mut open).await;
        let failure = Effect::Fail(Errno::Io);
        world.fs.inject(Fault::new(failure).on(&[OpKind::WriteAt]));
        world.append(&mut open, n).await.unwrap();
        world.pass(ms(5)).await;
        let ends = world
            .source
            .with(|source| source.sealed.iter().map(|s| s.end).collect::<Vec<_>>());
        assert_eq!(ends, [n, n]);
        let stored = values(open.writer.writer()).await;
        assert_eq!(stored.len() as u64, n + 1);
        assert_eq!(stored.last(), Some(&value(n)));
    });
}

#[test]
fn fencing_fails_a_waiting_append_at_once() {
    // An append whose segment failed must not wait out its timeout.
    block_on(async {
        let world = World::new(15).with_slow_syncs();
        let mut open = world.open().await;
        world.append(&mut open, 0).await.unwrap();
        world.source.with(|source| source.unanswered = usize::MAX);
        let failure = Effect::Fail(Errno::Io);
        world.fs.inject(Fault::new(failure).on(&[OpKind::WriteAt]));
        let frames = [record(1)];
        let mut append = pin!(open.writer.append(&frames));
        let waits = async {
            tokio::select! {
                biased;
                _ = &mut append => false,
                () = world.clock.sleep(ms(100)) => true,
            }
        };
        assert!(world.wait(waits).await);
        let began = world.clock.now();
        open.rolls.fence(Epoch(2));
        let refused = world.wait(append).await.unwrap_err();
        assert!(matches!(refused, Error::Stopped { .. }), "{refused}");
        assert_eq!(world.clock.now(), began);
    });
}

#[test]
fn an_append_on_a_full_disk_switches_to_a_ready_successor() {
    // The successor took the last free space, so the append fits there.
    block_on(async {
        let world = World::new(16).with_slow_syncs();
        let mut open = world.open().await;
        let begun = arm(&world, &mut open).await;
        let active = open.rolls.active();
        world.fs.set_free_space(Some(0));
        // More than the rest of a page.
        let end = begun + 5;
        for n in begun..end {
            world.append(&mut open, n).await.unwrap();
        }
        assert_ne!(open.rolls.active(), active);
        let stored = values(open.writer.writer()).await;
        assert!((0..end).map(value).eq(stored));
    });
}

#[test]
fn a_full_disk_causes_no_roll_while_the_reserve_is_released() {
    block_on(async {
        let mut world = World::new(17);
        let fs: Arc<dyn FileSystem> = Arc::new(world.fs.for_this_process());
        create_dir_durably(&*fs, "/data".as_ref()).await.unwrap();
        let clock = Arc::new(world.clock.clone());
        let reserve = Reserve::take(fs, clock, "/data/reserve", 10_000).await;
        world.config.reserve = Some(reserve.unwrap());
        let mut open = world.open().await;
        let mut n = arm(&world, &mut open).await;
        let active = open.rolls.active();
        world.fs.set_free_space(Some(0));
        let refused = loop {
            match world.append(&mut open, n).await {
                Ok(_) => n += 1,
                Err(error) => break error,
            }
        };
        assert!(refused.is_out_of_space(), "{refused}");
        assert_eq!(open.rolls.active(), active);
        world.fs.set_free_space(None);
        world.pass(ms(1_000)).await;
        world.append(&mut open, n).await.unwrap();
        assert_eq!(open.rolls.active(), active);
    });
}

#[test]
fn a_truncated_log_must_be_reopened() {
    // The state machine still has the old end, so the next append must fail instead of looping.
    block_on(async {
        let world = World::new(18);
        let mut open = world.open().await;
        for n in 0..5 {
            world.append(&mut open, n).await.unwrap();
        }
        let truncated = open.writer.writer_mut().truncate_from(3);
        world.wait(truncated).await.unwrap();
        let refused = world.append(&mut open, 3).await.unwrap_err();
        assert_eq!(refused.action(), Action::Reopen, "{refused}");
        let (writer, tasks) = open.into_parts();
        world.wait(writer.close()).await.unwrap();
        drop(tasks);
        let mut open = world.open().await;
        world.append(&mut open, 3).await.unwrap();
        let stored = values(open.writer.writer()).await;
        assert!((0..4).map(value).eq(stored));
    });
}

/// Whether a seal request completes.
async fn ends_a_segment(world: &World, rolls: &RollHandle<Disk>) -> bool {
    let answered = async {
        tokio::select! {
            biased;
            () = rolls.seal() => true,
            () = world.clock.sleep(ms(10_000)) => false,
        }
    };
    world.wait(answered).await
}

#[test]
fn seal_and_fence_take_effect_after_a_cancelled_append() {
    // Events must not be deferred until the next append, or a seal request hangs and a deposed leader keeps its file.
    block_on(async {
        let world = World::new(35).with_slow_syncs();
        let mut open = world.open().await;
        for n in 0..5 {
            world.append(&mut open, n).await.unwrap();
        }
        let frames = [record(5)];
        let append = poll_n_then_drop(open.writer.append(&frames), 1);
        assert!(append.await.is_none());
        assert!(ends_a_segment(&world, &open.rolls).await);
        let mut n = 5;
        while open.rolls.state() != State::Armed {
            world.append(&mut open, n).await.unwrap();
            world.pass(ms(5)).await;
            n += 1;
        }
        let append = poll_n_then_drop(open.writer.append(&frames), 1);
        assert!(append.await.is_none());
        assert_eq!(world.prepared_files().len(), 1);
        open.rolls.fence(Epoch(2));
        world.pass(ms(50)).await;
        assert_eq!(world.prepared_files().len(), 0);
        let stored = values(open.writer.writer()).await;
        assert!((0..n).map(value).eq(stored));
    });
}

#[test]
fn a_seal_request_does_not_hang_without_a_driver() {
    // Appends fail without a driver, and a seal request must not hang either.
    block_on(async {
        let world = World::new(36);
        let mut open = world.open().await;
        world.append(&mut open, 0).await.unwrap();
        let rolls = open.rolls.clone();
        let (_writer, tasks) = open.into_parts();
        drop(tasks);
        assert!(ends_a_segment(&world, &rolls).await);
    });
}
