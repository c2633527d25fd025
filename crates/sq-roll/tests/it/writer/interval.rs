//! Rolls with a sync interval: the old segment is synced in the background.

use std::time::Duration;

use sq_sim::{Clock, Effect, Fault, Keep, OpKind, Stop, SyncFailure};
use sq_storage::SyncPolicy;
use sq_storage::log::LogWriter;

use super::exact::{shape, with_operations};
use super::world::{Open, World, block_on, record, value, values};
use crate::support::ms;

const INTERVAL: Duration = Duration::from_secs(10);
const FIRST_SEGMENT: &str = "/data/orders/0/00000000000000000000.wal";

fn world(seed: u64) -> World {
    let mut world = World::new(seed);
    world.config.sync = SyncPolicy::Every(INTERVAL);
    world
}

/// Opens a log whose next append crosses a roll, and returns that append's offset.
async fn full(world: &World) -> (Open, u64) {
    let mut open = world.open().await;
    let end = world.fill(&mut open).await;
    assert_eq!(open.writer.writer().durable_offset(), 0);
    (open, end)
}

fn on_old_sync(world: &World, fault: Fault) {
    let fault = fault.on(&[OpKind::SyncData]);
    world.fs.inject(fault.path_ends_with(FIRST_SEGMENT));
}

/// Reopens the log, checks that it is an undamaged prefix, and returns its length.
async fn recover(world: &World) -> u64 {
    world.settle().await;
    world.fs.clear_faults();
    world.fs.crash_after(u64::MAX);
    let log = world.open_writer(0).await.unwrap();
    assert_eq!(log.recovery_report().damage, []);
    assert!((0..log.next_offset()).map(value).eq(values(&log).await));
    log.next_offset()
}

#[test]
fn appends_do_not_wait_for_the_old_segments_sync() {
    block_on(async {
        let world = world(1);
        let syncs = [OpKind::SyncData, OpKind::SyncAll, OpKind::SyncDir];
        world.fs.inject(Fault::delay(ms(12)).on(&syncs).always());
        let mut open = world.open().await;
        world.append(&mut open, 0).await.unwrap();
        let mut overlapped = 0;
        for n in 1..400 {
            world.pass(ms(5)).await;
            let (began, record) = (world.clock.now(), [record(n)]);
            let append = with_operations(&world, open.writer.append(&record));
            let (appended, trace) = world.wait(append).await;
            assert_eq!(appended.unwrap(), 1);
            assert_eq!(shape(&trace), [OpKind::WriteAt], "append {n}");
            assert_eq!(world.clock.now(), began, "append {n}");
            overlapped += usize::from(open.writer.writer().has_unsynced_predecessor());
        }
        let rolls = open.rolls.records().len();
        assert!(
            rolls >= 5 && overlapped >= 3 * rolls,
            "{rolls} {overlapped}"
        );
    });
}

#[test]
fn the_seal_waits_for_the_old_segments_sync() {
    block_on(async {
        let world = world(2);
        let (mut open, end) = full(&world).await;
        on_old_sync(&world, Fault::delay(ms(100)));
        let files = world.fs.files();
        world.append(&mut open, end).await.unwrap();
        world.pass(ms(99)).await;
        assert_eq!(world.fs.files(), files);
        assert!(world.source.with(|source| source.sealed.is_empty()));
        assert_eq!(open.writer.writer_mut().take_closed().len(), 0);
        world.pass(ms(2)).await;
        assert_eq!(world.source.with(|source| source.sealed[0].end), end);
        world.fs.power_loss(Keep::None);
        drop(open);
        assert_eq!(recover(&world).await, end);
    });
}

#[test]
fn an_overdue_sync_of_the_old_segment_blocks_appends() {
    block_on(async {
        let world = world(3);
        let (mut open, end) = full(&world).await;
        on_old_sync(&world, Fault::delay(ms(9_995)));
        world.append(&mut open, end).await.unwrap();
        world.pass(ms(9_990)).await;
        assert_eq!(world.append(&mut open, end + 1).await.unwrap(), ms(5));
        assert_eq!(open.writer.writer().durable_offset(), end);
    });
}

#[test]
fn a_crash_at_every_step_of_a_roll_leaves_a_prefix() {
    let cases = (0..45).flat_map(|step| Stop::ALL.map(|stop| (step, stop)));
    for (step, stop) in sq_sim::test_sample(13, cases) {
        block_on(async {
            let world = world(step);
            let (mut open, mut next) = full(&world).await;
            on_old_sync(&world, Fault::delay(ms(5)));
            world.fs.crash_after(step);
            while !world.fs.is_crashed() && world.append(&mut open, next).await.is_ok() {
                next += 1;
                world.pass(ms(1)).await;
            }
            let durable = open.writer.writer().durable_offset();
            stop.strike(&world.fs);
            drop(open);
            let kept = recover(&world).await;
            let least = if stop == Stop::Process { next } else { durable };
            assert!(kept >= least, "step {step}, {stop:?}");
            let sealed = world.source.with(|source| source.sealed.clone());
            assert!(sealed.iter().all(|seal| seal.end <= kept));
        });
    }
}

#[test]
fn damage_to_the_synced_old_segment_is_reported() {
    block_on(async {
        let world = world(4);
        let (mut open, end) = full(&world).await;
        world.append(&mut open, end).await.unwrap();
        world.pass(ms(1)).await;
        // Keeps the seal out of the manifest, so that only the next frame proves the sync.
        world
            .fs
            .inject(Fault::delay(INTERVAL).on(&[OpKind::Rename]));
        world.append(&mut open, end + 1).await.unwrap();
        world.fs.process_crash();
        drop(open);
        world.fs.clear_faults();
        world.fs.flip_bit(FIRST_SEGMENT, 500, 0).unwrap();
        let log = world.open_writer(0).await.unwrap();
        assert_eq!(log.recovery_report().damage[0].offsets, 0..1);
        assert_eq!(log.next_offset(), end + 2);
    });
}

#[test]
fn a_failed_sync_of_the_old_segment_undoes_the_switch() {
    let cases = SyncFailure::ALL.into_iter();
    for (failure, appends) in cases.flat_map(|failure| [(failure, 1), (failure, 3)]) {
        block_on(async {
            let world = world(5);
            let (mut open, end) = full(&world).await;
            on_old_sync(&world, Fault::new(Effect::FailSync(failure)));
            for n in end..end + appends {
                world.append(&mut open, n).await.unwrap();
                world.pass(ms(1)).await;
            }
            world.wait(open.writer.sync()).await.unwrap();
            world.pass(ms(1)).await;
            world.source.with(|source| {
                assert_eq!(source.abandoned, [source.prepared[0].successor]);
                assert_eq!((source.sealed[0].end, source.wrong.len()), (0, 0));
            });
            world.fs.power_loss(Keep::None);
            drop(open);
            assert_eq!(recover(&world).await, end + appends);
        });
    }
}
