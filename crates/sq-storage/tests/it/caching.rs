//! Write caching: appends wait for no sync, the write-back is bounded, and a log knows when it may be short.

use std::sync::Arc;
use std::time::Duration;

use sq_sim::{Effect, Fault, Keep, OpKind, SyncFailure};
use sq_storage::Batch;
use sq_storage::wal::{Caching, MAX_UNSYNCED_OFFSETS, WriteBack};
use tokio::runtime::Handle;

use crate::support::{Machine, Stop, Writer, block_on, value, values};

const INTERVAL: Duration = Duration::from_secs(1);
const BUDGET_BYTES: u64 = 1 << 20;

async fn open(machine: &Machine) -> (Writer, WriteBack) {
    let clock = Arc::new(machine.clock.clone());
    let write_back = WriteBack::new(clock, Handle::current(), BUDGET_BYTES);
    let caching = Caching {
        write_back: write_back.clone(),
        interval: INTERVAL,
    };
    let mut log = machine.open().await;
    log.start_caching(caching).await.unwrap();
    (log, write_back)
}

async fn append(log: &mut Writer, offsets: std::ops::Range<u64>) {
    for n in offsets {
        assert_eq!(log.append(None, &value(n), &[], 0).await.unwrap(), n);
    }
}

async fn pass(machine: &Machine, time: Duration) {
    for step in [Duration::ZERO, time] {
        machine.clock.advance(step);
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }
}

async fn after_power_loss(machine: &Machine, log: Writer) -> Writer {
    drop(log);
    machine.fs.power_loss(Keep::None);
    let log = machine.open().await;
    assert!(log.recovery_report().damage.is_empty());
    log
}

fn numbered(end: u64) -> Vec<Vec<u8>> {
    (0..end).map(value).collect()
}

fn batch(bytes: usize, record_count: u32) -> Batch {
    Batch {
        payload: vec![vec![7; bytes].into()],
        record_count,
        max_timestamp_ms: 0,
        leader_epoch: 0,
    }
}

fn fail_next_sync(machine: &Machine, failure: SyncFailure) {
    let fault = Fault::new(Effect::FailSync(failure)).on(&[OpKind::SyncData]);
    machine.fs.inject(fault.path_ends_with(".wal"));
}

#[test]
fn a_record_is_synced_after_the_interval_and_not_before() {
    block_on(async {
        let machine = Machine::new(1);
        let (mut log, write_back) = open(&machine).await;
        append(&mut log, 0..10).await;
        pass(&machine, INTERVAL / 2).await;
        log.mark().await.unwrap();
        assert_eq!(log.durable_offset(), 0);
        pass(&machine, INTERVAL / 2).await;
        assert_eq!(write_back.unsynced_bytes(), 0);
        append(&mut log, 10..15).await;
        assert_eq!(log.durable_offset(), 10);
        let log = after_power_loss(&machine, log).await;
        assert_eq!(values(&log.reader()).await, numbered(10));
    });
}

#[test]
fn many_logs_are_synced_at_a_steady_pace_and_within_their_interval() {
    // The logs that are unsynced after 1, 2 and 3 s.
    for (count, interval_s, expected) in [
        (100, 10, [0, 0, 0]),
        (600, 10, [349, 149, 0]),
        (600, 2, [349, 0, 0]),
        (600, 1, [0, 0, 0]),
        (10, 30, [10, 10, 0]),
    ] {
        block_on(async {
            let first = Machine::new(8);
            let clock = Arc::new(first.clock.clone());
            let caching = Caching {
                write_back: WriteBack::new(clock, Handle::current(), 64 << 20),
                interval: Duration::from_secs(interval_s),
            };
            let mut logs = Vec::new();
            for _ in 0..count {
                let mut machine = Machine::new(8);
                machine.clock = first.clock.clone();
                let mut log = machine.open().await;
                log.start_caching(caching.clone()).await.unwrap();
                append(&mut log, 0..2).await;
                logs.push(log);
            }
            for expected in expected {
                pass(&first, Duration::from_secs(1)).await;
                logs.iter_mut().for_each(Writer::catch_up);
                let unsynced = logs.iter().filter(|log| log.durable_offset() < 2);
                assert_eq!(unsynced.count(), expected, "{count} logs, {interval_s} s");
            }
        });
    }
}

#[test]
fn unsynced_bytes_and_offsets_are_bounded_while_time_stands_still() {
    for (bytes, records) in [(100_000, 1), (10, 100_000), (10, 1 << 30)] {
        block_on(async {
            let machine = Machine::new(2).with_segment_bytes(64 << 20);
            let (mut log, _) = open(&machine).await;
            for _ in 0..40 {
                log.append_batches(&[batch(bytes, records)]).await.unwrap();
            }
            let end = log.next_offset();
            let lost = end - after_power_loss(&machine, log).await.next_offset();
            assert!(lost <= MAX_UNSYNCED_OFFSETS / 2);
            assert!(lost / u64::from(records) * bytes as u64 <= BUDGET_BYTES);
        });
    }
}

#[test]
fn a_log_that_may_be_short_says_so_after_any_crash() {
    for (seed, stop) in (0..).zip(Stop::ALL) {
        block_on(async {
            let machine = Machine::new(seed).with_segment_bytes(4000);
            let (mut log, _) = open(&machine).await;
            append(&mut log, 0..30).await;
            drop(log);
            stop.strike(&machine.fs);
            // A clean close of the recovered log settles nothing.
            machine.open().await.close().await.unwrap();
            let mut log = machine.open().await;
            let kept = log.next_offset();
            assert!(log.may_be_short() && (kept == 30 || stop != Stop::Process));
            assert_eq!(values(&log.reader()).await, numbered(kept));
            log.skip_unsynced(batch(1, 1000)).await.unwrap();
            let log = after_power_loss(&machine, log).await;
            assert!(!log.may_be_short() && log.next_offset() == kept + 1000);
        });
    }
}

#[test]
fn a_log_that_has_closed_or_stopped_caching_is_whole() {
    for closes in [false, true] {
        block_on(async {
            let machine = Machine::new(3);
            let (mut log, _) = open(&machine).await;
            append(&mut log, 0..5).await;
            if closes {
                log.close().await.unwrap();
                log = machine.open().await;
            } else {
                log.stop_caching().await.unwrap();
            }
            append(&mut log, 5..8).await;
            let log = after_power_loss(&machine, log).await;
            assert!(!log.may_be_short());
            assert_eq!(values(&log.reader()).await, numbered(8));
        });
    }
}

#[test]
fn a_synced_append_covers_the_cached_ones_before_it() {
    block_on(async {
        let machine = Machine::new(4);
        let (mut log, write_back) = open(&machine).await;
        append(&mut log, 0..5).await;
        log.suspend_caching(true);
        append(&mut log, 5..6).await;
        assert_eq!(write_back.unsynced_bytes(), 0);
        log.suspend_caching(false);
        append(&mut log, 6..9).await;
        let log = after_power_loss(&machine, log).await;
        assert_eq!(values(&log.reader()).await, numbered(6));
    });
}

#[test]
fn a_small_unsynced_batch_does_not_pin_its_request() {
    block_on(async {
        let machine = Machine::new(7);
        let (mut log, write_back) = open(&machine).await;
        // The first append creates the segment.
        append(&mut log, 0..1).await;
        let (request, mut small) = (bytes::Bytes::from(vec![7; 1 << 20]), batch(0, 1));
        small.payload = vec![request.slice(..100)];
        let before = write_back.unsynced_bytes();
        log.append_batches(&[small]).await.unwrap();
        assert!(write_back.unsynced_bytes() > before && request.is_unique());
    });
}

#[test]
fn a_failed_write_back_loses_no_record() {
    for (seed, failure) in (0..).zip(SyncFailure::ALL) {
        block_on(async {
            let machine = Machine::new(seed);
            let (mut log, write_back) = open(&machine).await;
            append(&mut log, 0..4).await;
            pass(&machine, INTERVAL).await;
            append(&mut log, 4..8).await;
            fail_next_sync(&machine, failure);
            pass(&machine, INTERVAL).await;
            let file = Arc::clone(log.cached_file().unwrap());
            assert!(file.has_failed() && file.sync().await.is_err());
            log.sync().await.unwrap();
            assert_eq!(write_back.unsynced_bytes(), 0);
            let log = after_power_loss(&machine, log).await;
            assert_eq!(values(&log.reader()).await, numbered(8));
        });
    }
}

#[test]
fn a_failed_sync_before_a_switch_rewrites_the_successor_too() {
    block_on(async {
        let machine = Machine::new(5);
        let (mut log, _) = open(&machine).await;
        append(&mut log, 0..4).await;
        let successor = log.preparation(None).run().await.unwrap();
        log.arm(successor).unwrap();
        drop(log.switch_unsynced().unwrap());
        append(&mut log, 4..8).await;
        fail_next_sync(&machine, SyncFailure::Lost);
        pass(&machine, INTERVAL).await;
        log.sync().await.unwrap();
        let log = after_power_loss(&machine, log).await;
        assert_eq!(values(&log.reader()).await, numbered(8));
    });
}

#[test]
fn a_log_that_is_never_wholly_synced_gets_recovery_points() {
    block_on(async {
        let mut machine = Machine::new(6);
        machine.config.recovery_point_bytes = 2000;
        let (mut log, _) = open(&machine).await;
        append(&mut log, 0..12).await;
        let file = Arc::clone(log.cached_file().unwrap());
        file.sync().await.unwrap();
        append(&mut log, 12..40).await;
        drop(log);
        machine.fs.process_crash();
        let log = machine.open().await;
        let points = &log.recovery_report().recovery_points;
        assert!((1..12).contains(&points[0].offset), "{points:?}");
        assert_eq!(values(&log.reader()).await, numbered(40));
    });
}
