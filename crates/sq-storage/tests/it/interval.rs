//! Acknowledged first, synced within an interval: the bound holds, and a failed sync loses nothing.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::time::Duration;

use async_trait::async_trait;
use sq_sim::{
    Clock, ContentFate, Effect, Errno, Fault, FileFate, Instant, Keep, OpKind, PathPattern,
    PowerLoss, SyncFailure, VirtualClock,
};
use sq_storage::frame::FRAME_HEADER_LEN;
use sq_storage::log::{Executor, Log, LogConfig};
use sq_storage::wal::segment::SEGMENT_HEADER_LEN;
use sq_storage::{
    Batch, Error, MaintenanceMode, ReadError, Record, SyncPolicy, TailCache, TopicName, WalWriter,
};

use crate::conditions::with_reserve;
use crate::disk::Disk;
use crate::oracle::Oracle;
use crate::support::{Machine, Stop, Writer, block_on, value, values};

const INTERVAL: Duration = Duration::from_millis(50);

fn machine(seed: u64) -> Machine {
    let mut machine = Machine::new(seed).with_segment_bytes(4000);
    machine.config.sync = SyncPolicy::Every(INTERVAL);
    machine
}

/// Syncs once the interval has passed, as every user of the writer must.
async fn sync_if_due(machine: &Machine, log: &mut Writer) {
    if let Some(since) = log.unsynced_since()
        && machine.clock.now() >= since + INTERVAL
    {
        log.sync().await.unwrap();
    }
}

fn numbered(end: u64) -> Vec<Vec<u8>> {
    (0..end).map(value).collect()
}

#[test]
fn records_acked_one_sync_interval_ago_survive_any_crash() {
    // Checks that the sync interval bounds data loss.
    let mut lost = 0;
    for seed in 0..sq_sim::test_scale(100, 400) {
        block_on(async {
            let machine = machine(seed);
            let mut log = machine.open().await;
            let mut acknowledged: Vec<Instant> = Vec::new();
            for n in 0..seed % 60 {
                let pause = Duration::from_millis((n * 7 + seed) % 23);
                machine.clock.advance(pause);
                sync_if_due(&machine, &mut log).await;
                let offset = log.append(None, &value(n), &[], 0).await.unwrap();
                assert_eq!(offset, n);
                acknowledged.push(machine.clock.now());
            }
            let end = log.next_offset();
            drop(log);
            let stop = Stop::ALL[usize::try_from(seed).unwrap() % Stop::ALL.len()];
            stop.strike(&machine.fs);
            let log = machine.open().await;
            let kept = log.next_offset();
            let now = machine.clock.now();
            let old = acknowledged.iter().filter(|at| **at + INTERVAL < now);
            assert!(kept >= old.count() as u64, "seed {seed}, {stop:?}");
            assert!(kept <= end);
            assert!(kept == end || stop != Stop::Process, "seed {seed}");
            assert!(log.recovery_report().damage.is_empty());
            assert_eq!(values(&log.reader()).await, numbered(kept));
            lost += end - kept;
        });
    }
    assert!(lost > 0, "nothing was ever at risk");
}

#[test]
fn sync_policy_always_syncs_before_the_acknowledgement() {
    block_on(async {
        let machine = Machine::new(1);
        assert_eq!(machine.config.sync, SyncPolicy::Always);
        let mut log = machine.open().await;
        for n in 0..5 {
            log.append(None, &value(n), &[], 0).await.unwrap();
            assert_eq!(log.unsynced_since(), None);
        }
        machine.fs.power_loss(Keep::None);
        assert_eq!(values(&machine.open().await.reader()).await, numbered(5));
    });
}

#[test]
fn failed_sync_rewrites_unsynced_records_to_a_new_file() {
    for (n, failure) in [
        SyncFailure::Lost,
        SyncFailure::Reverted,
        SyncFailure::Kept,
        SyncFailure::Torn,
        SyncFailure::StillDirty,
    ]
    .into_iter()
    .enumerate()
    {
        for by_append in [true, false] {
            block_on(async {
                let machine = machine(n as u64);
                let mut log = machine.open().await;
                for n in 0..4 {
                    log.append(None, &value(n), &[], 0).await.unwrap();
                }
                log.sync().await.unwrap();
                for n in 4..8 {
                    log.append(None, &value(n), &[], 0).await.unwrap();
                }
                let fault = Fault::new(Effect::FailSync(failure)).on(&[OpKind::SyncData]);
                machine.fs.inject(fault.path_ends_with(".wal"));
                let end = if by_append {
                    // The append that triggers the sync fails; earlier ones do not.
                    machine.clock.advance(INTERVAL);
                    let error = log.append(None, &value(8), &[], 0).await.unwrap_err();
                    assert!(matches!(error, Error::Sync { .. }));
                    8
                } else {
                    log.sync().await.unwrap();
                    8
                };
                assert_eq!((log.next_offset(), log.unsynced_since()), (end, None));
                assert_eq!(log.append(None, &value(8), &[], 0).await.unwrap(), 8);
                assert_eq!(values(&log.reader()).await, numbered(9));
                log.sync().await.unwrap();
                drop(log);
                machine.fs.power_loss(Keep::None);
                let log = machine.open().await;
                assert!(log.recovery_report().damage.is_empty());
                assert_eq!(values(&log.reader()).await, numbered(9));
            });
        }
    }
}

/// How an append fails.
#[derive(Clone, Copy, Debug)]
enum Refusal {
    /// A disk error after all but its padding is written.
    By(Errno),
    /// Cancellation after this many polls.
    Dropped(usize),
}

/// Checks that a power loss never replaces an acknowledged append with a failed one.
fn what_was_refused_stays_away(seed: u64, refusal: Refusal, stop: Stop) {
    block_on(async {
        let mut machine = machine(seed);
        // Delays the truncation of the abandoned file.
        machine.config.maintenance = MaintenanceMode::Handed;
        let mut log = machine.open().await;
        let record = |n: u8| vec![n; 400];
        log.append(None, &record(0), &[], 0).await.unwrap();
        log.sync().await.unwrap();
        let refused = record(9);
        let refused = log.append(None, &refused, &[], 0);
        match refusal {
            Refusal::By(errno) => {
                let short = Effect::ShortWrite {
                    bytes: 2_000,
                    errno,
                };
                machine.fs.inject(Fault::new(short));
                refused.await.unwrap_err();
            }
            Refusal::Dropped(polls) => {
                if sq_sim::poll_n_then_drop(refused, polls).await.is_some() {
                    return;
                }
            }
        }
        assert_eq!(log.next_offset(), 1);
        for n in 1..5 {
            log.append(None, &record(n), &[], 0).await.unwrap();
        }
        drop(log);
        stop.strike(&machine.fs);
        let log = machine.open().await;
        let kept = values(&log.reader()).await;
        let expected: Vec<_> = (0..5).map(record).take(kept.len()).collect();
        assert!(kept == expected && !kept.is_empty(), "{seed}, {stop:?}");
    });
}

/// Runs that check with a failure chosen by `seed`.
pub(crate) fn refusals_stay_away(seed: u64) -> bool {
    let at = usize::try_from(seed).unwrap();
    let refusals = [
        Refusal::By(Errno::NoSpace),
        Refusal::By(Errno::Io),
        Refusal::Dropped(at / 3 % 10),
    ];
    let refusal = refusals[at % refusals.len()];
    let tried = std::panic::catch_unwind(|| {
        for stop in Stop::ALL {
            what_was_refused_stays_away(seed, refusal, stop);
        }
    });
    tried.is_ok()
}

/// A fully written record is rejected and truncated away. Two more, the first of the same length, are acknowledged
/// before the truncation or their bytes are synced. A power loss must not restore the rejected record in place of the
/// first, whether from the same file or from an abandoned one.
#[test]
fn rejected_record_never_replaces_an_acknowledged_one() {
    let dropped = (0..10).map(Refusal::Dropped);
    for refusal in [Errno::NoSpace, Errno::Io]
        .map(Refusal::By)
        .into_iter()
        .chain(dropped)
    {
        for (seed, stop) in sq_sim::test_sample(
            13,
            (0..40).flat_map(|seed| Stop::ALL.map(|stop| (seed, stop))),
        ) {
            what_was_refused_stays_away(seed, refusal, stop);
        }
    }
}

/// After a failed sync, the index must drop the timestamps of records that moved to the next segment. Otherwise, once
/// they are truncated, the log's maximum timestamp matches no record.
#[test]
fn segment_drops_timestamps_of_records_moved_by_a_failed_sync() {
    block_on(async {
        let machine = machine(10);
        let mut log = machine.open().await;
        log.append(None, &value(0), &[], 1).await.unwrap();
        log.sync().await.unwrap();
        log.append(None, &value(1), &[], 9).await.unwrap();
        let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
        machine.fs.inject(fault.path_ends_with(".wal"));
        log.sync().await.unwrap();
        assert_eq!(log.reader().segments().len(), 2);
        log.truncate_from(1).await.unwrap();
        for _ in 0..2 {
            let found = log.reader().find_max_timestamp().await.unwrap();
            assert_eq!(found.unwrap().base_offset, 0);
            log = machine.open().await;
        }
    });
}

/// A power loss keeps only the last frame of megabytes of unsynced records. Recovery must find it, or it becomes a
/// record again when the log grows up to it.
#[test]
fn recovery_finds_stale_frames_far_past_the_log_end() {
    block_on(async {
        let machine = machine(11).with_segment_bytes(64 << 20);
        let (mut log, mut oracle) = (machine.open().await, Oracle::default());
        // Each frame but the first fills whole pages, so no padding overwrites later bytes.
        let batch = |of: u8, pages: usize, less: usize| Batch {
            payload: vec![vec![of; pages * 4096 - FRAME_HEADER_LEN - less].into()],
            record_count: 1,
            max_timestamp_ms: 0,
            leader_epoch: 0,
        };
        let first = batch(0, 1, SEGMENT_HEADER_LEN);
        oracle.append_batches(&mut log, &[first]).await.unwrap();
        log.sync().await.unwrap();
        let mut newest = 0;
        for _ in 0..30 {
            newest = log.active_segment().unwrap().bytes;
            let lost = [batch(1, 50, 0)];
            oracle.append_batches(&mut log, &lost).await.unwrap();
        }
        oracle.settle(&log, machine.clock.now(), INTERVAL);
        assert_eq!(log.durable_offset(), 1);
        drop(log);
        let left = FileFate::new(ContentFate::NewIn(
            std::iter::once(newest..u64::MAX).collect(),
        ));
        let of_segment = PathPattern::EndsWith(".wal".into());
        let loss = PowerLoss::from(Keep::None).with_file(of_segment, left);
        machine.fs.power_loss(loss);

        let mut log = machine.open().await;
        oracle.check(&log).await;
        assert_eq!(log.next_offset(), 1);
        for _ in 0..29 {
            let next = [batch(2, 50, 0)];
            oracle.append_batches(&mut log, &next).await.unwrap();
        }
        log.sync().await.unwrap();
        drop(log);
        machine.fs.process_crash();
        oracle.check(&machine.open().await).await;
    });
}

#[test]
fn purge_syncs_the_remaining_records() {
    // Otherwise a power loss could leave the log start past its end, or reuse offsets below the start.
    for to in [4, 6] {
        block_on(async {
            let machine = machine(to);
            let mut log = machine.open().await;
            for n in 0..6 {
                log.append(None, &value(n), &[], 0).await.unwrap();
            }
            log.purge_to(to).await.unwrap();
            assert_eq!((log.durable_offset(), log.unsynced_since()), (6, None));
            drop(log);
            machine.fs.power_loss(Keep::None);
            let log = machine.open().await;
            let reader = log.reader();
            assert_eq!((reader.start_offset(), reader.end_offset()), (to, 6));
            for frame in reader.read(to, 1 << 20).await.unwrap() {
                let record = Record::decode(frame.payload).unwrap();
                assert_eq!(record.value.unwrap(), value(frame.base_offset));
            }
        });
    }
}

#[test]
fn unsynced_records_stay_in_memory_until_the_disk_recovers() {
    block_on(async {
        let machine = machine(7);
        let mut log = machine.open().await;
        for n in 0..6 {
            log.append(None, &value(n), &[], 0).await.unwrap();
        }
        let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
        machine.fs.inject(fault.path_ends_with(".wal").always());
        let mut refused = 0;
        while !matches!(log.sync().await, Err(Error::ReadOnly { .. })) {
            refused += 1;
            assert!(refused < 5);
        }
        assert!(log.append(None, b"refused", &[], 0).await.is_err());
        machine.fs.clear_faults();
        log.allow_writes();
        assert_eq!(log.append(None, &value(6), &[], 0).await.unwrap(), 6);
        log.close().await.unwrap();
        machine.fs.power_loss(Keep::None);
        let log = machine.open().await;
        assert!(log.recovery_report().damage.is_empty());
        assert_eq!(values(&log.reader()).await, numbered(7));
    });
}

/// Emptying a log on a full disk must not wait for unsynced records that themselves need space.
#[test]
fn purge_frees_space_while_unsynced_records_await_it() {
    block_on(async {
        let mut machine = machine(13);
        // Room for the manifest, but for no segment.
        with_reserve(&mut machine, 2000).await;
        let mut log = machine.open().await;
        for n in 0..200 {
            log.append(None, &value(n), &[], 0).await.unwrap();
        }
        log.sync().await.unwrap();
        log.append(None, &value(200), &[], 0).await.unwrap();
        let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
        machine.fs.inject(fault.path_ends_with(".wal"));
        machine.fs.set_free_space(Some(0));
        let refused = log.purge_to(201).await.unwrap_err();
        assert!(refused.is_out_of_space(), "{refused}");
        let reader = log.reader();
        assert_eq!((reader.start_offset(), reader.end_offset()), (200, 201));
        log.removal().run().await.unwrap();
        log.purge_to(201).await.unwrap();
        assert_eq!((reader.start_offset(), reader.end_offset()), (201, 201));
        drop(log);
        machine.fs.power_loss(Keep::None);
        assert_eq!(machine.open().await.next_offset(), 201);
    });
}

/// If syncs fail and no file holds an acknowledged record, reading it must not look like the log end.
#[test]
fn reading_unwritten_acknowledged_records_returns_an_error() {
    block_on(async {
        let machine = machine(12);
        let mut log = machine.open().await;
        log.append(None, &value(0), &[], 0).await.unwrap();
        log.sync().await.unwrap();
        for n in 1..4 {
            log.append(None, &value(n), &[], 0).await.unwrap();
        }
        let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
        machine.fs.inject(fault.path_ends_with(".wal").always());
        log.sync().await.unwrap_err();
        let reader = log.reader();
        assert_eq!(reader.end_offset(), 4);
        assert_eq!(reader.read(0, 1 << 20).await.unwrap().len(), 1);
        for offset in 1..4 {
            let error = reader.read(offset, 1 << 20).await.unwrap_err();
            assert!(matches!(error, ReadError::Unwritten { .. }), "{error}");
        }
        machine.fs.clear_faults();
        log.sync().await.unwrap();
        assert_eq!(values(&reader).await, numbered(4));
    });
}

#[test]
fn a_full_disk_and_a_dropped_call_lose_nothing_that_was_acknowledged() {
    for polls in 0..40 {
        block_on(async {
            let machine = machine(8);
            let mut log = machine.open().await;
            for n in 0..3 {
                log.append(None, &value(n), &[], 0).await.unwrap();
            }
            machine.clock.advance(INTERVAL);
            let value_3 = value(3);
            let dropped = log.append(None, &value_3, &[], 0);
            let done = sq_sim::poll_n_then_drop(dropped, polls).await.is_some();
            let end = log.next_offset();
            assert_eq!(end, if done { 4 } else { 3 });
            machine.fs.set_free_space(Some(0));
            let refused = log.append(None, &value(end), &[], 0).await;
            machine.fs.set_free_space(None);
            if refused.is_err() {
                assert_eq!(log.append(None, &value(end), &[], 0).await.unwrap(), end);
            }
            log.sync().await.unwrap();
            assert_eq!(values(&log.reader()).await, numbered(end + 1));
            drop(log);
            machine.fs.power_loss(Keep::None);
            assert_eq!(
                values(&machine.open().await.reader()).await,
                numbered(end + 1)
            );
        });
    }
}

#[test]
fn idle_log_is_synced_within_the_interval() {
    block_on(async {
        let machine = machine(9);
        let config = LogConfig {
            executor: Executor::Runtime(tokio::runtime::Handle::current()),
            ..LogConfig::default()
        };
        let log = Log::new(machine.open().await, config);
        let keeper = log.clone();
        let keeper = tokio::spawn(async move { keeper.keep_synced().await });
        for round in 0..3_u64 {
            assert_eq!(
                log.append(None, &value(round), &[], 0).await.unwrap(),
                round
            );
            // The sync task notices, sleeps and syncs.
            for step in 0..200 {
                tokio::task::yield_now().await;
                if step == 100 {
                    machine.clock.advance(INTERVAL);
                }
            }
            let durable = machine.fs.durable_files();
            let durable = durable
                .iter()
                .filter(|p| p.extension().is_some_and(|e| e == "wal"));
            let bytes: Vec<u8> = durable
                .flat_map(|p| machine.fs.read_durable(p).unwrap())
                .collect();
            let value = value(round);
            assert!(
                bytes.windows(value.len()).any(|w| w == value),
                "round {round}"
            );
        }
        log.close().await.unwrap();
        keeper.await.unwrap();
    });
}

/// A clock that jumps an hour at a chosen reading.
#[derive(Debug)]
struct Jumps {
    clock: VirtualClock,
    looks_left: AtomicU32,
}

#[async_trait]
impl Clock for Jumps {
    fn now(&self) -> Instant {
        if self.looks_left.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.clock.advance(Duration::from_hours(1));
        }
        self.clock.now()
    }

    fn wall_ms(&self) -> u64 {
        self.clock.wall_ms()
    }

    async fn sleep(&self, duration: Duration) {
        self.clock.sleep(duration).await;
    }
}

#[test]
fn age_roll_during_an_append_loses_no_unsynced_records() {
    // If the segment reaches its age limit between two clock readings, the roll must not lose unsynced records.
    for looks in 1..80 {
        block_on(async {
            let machine = machine(u64::from(looks));
            let clock = Arc::new(Jumps {
                clock: machine.clock.clone(),
                looks_left: AtomicU32::new(looks),
            });
            let fs = Arc::new(Disk::new(&machine.fs, machine.habits));
            let topic = TopicName::new("orders").unwrap();
            let config = machine.config.clone();
            let opened = WalWriter::with_clock(fs, config, topic, 7, clock).await;
            let mut log = opened.unwrap();
            for n in 0..6 {
                log.append(None, &value(n), &[], 0).await.unwrap();
            }
            assert_eq!(values(&log.reader()).await, numbered(6), "{looks}");
            drop(log);
            machine.fs.process_crash();
            let log = machine.open().await;
            assert_eq!(values(&log.reader()).await, numbered(6), "{looks}");
        });
    }
}

#[test]
fn read_concurrent_with_a_failed_sync_finds_acknowledged_records() {
    // The segment is truncated to its durable end after a reader saw the old end. The missing records are in the next
    // segment, not damaged.
    for polls in 1..30 {
        block_on(async {
            let machine = machine(polls);
            let mut log = machine.open().await;
            log.append(None, &value(0), &[], 0).await.unwrap();
            log.sync().await.unwrap();
            for n in 1..4 {
                log.append(None, &value(n), &[], 0).await.unwrap();
            }
            let reader = log.reader();
            let mut read = std::pin::pin!(reader.read(2, 0));
            for _ in 0..polls {
                let polled = poll_fn(|context| Poll::Ready(read.as_mut().poll(context))).await;
                if polled.is_ready() {
                    return;
                }
            }
            let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
            machine.fs.inject(fault.path_ends_with(".wal"));
            log.sync().await.unwrap();
            assert_eq!(read.await.unwrap()[0].base_offset, 2, "{polls}");
        });
    }
}

/// Maintenance runs while unsynced records are being rewritten from a failed file. If the manifest ended the segment
/// before them, a process crash would lose records that the page cache still has.
#[test]
fn process_crash_after_maintenance_during_a_rewrite_loses_nothing() {
    let mut interrupted = 0;
    for fails in [false, true] {
        for polls in 1..40 {
            block_on(async {
                let mut machine = machine(polls as u64);
                machine.config.maintenance = MaintenanceMode::Handed;
                let mut log = machine.open().await;
                log.append(None, &value(0), &[], 0).await.unwrap();
                log.sync().await.unwrap();
                log.append(None, &value(1), &[], 0).await.unwrap();
                if fails {
                    machine
                        .fs
                        .inject(Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::SyncData]));
                } else {
                    let given_up = log.append(None, b"given up", &[], 0);
                    assert!(sq_sim::poll_n_then_drop(given_up, 1).await.is_none());
                }
                let maintenance = log.maintenance();
                let done = sq_sim::poll_n_then_drop(log.sync(), polls).await;
                interrupted += u32::from(done.is_none());
                maintenance.run().await.unwrap();
                machine.fs.clear_faults();
                Stop::Process.strike(&machine.fs);
                drop(log);
                let log = machine.open().await;
                let read = values(&log.reader()).await;
                assert_eq!(read.get(..2), Some(&numbered(2)[..]), "{fails} {polls}");
            });
        }
    }
    assert!(interrupted > 4);
}

/// A timestamp lookup must find records that no file holds.
#[test]
fn timestamp_lookup_finds_records_held_only_in_memory() {
    block_on(async {
        let mut machine = machine(1);
        machine.config.tail_cache = TailCache::new(1 << 20);
        let mut log = machine.open().await;
        log.append(None, b"old", &[], 100).await.unwrap();
        log.sync().await.unwrap();
        log.append(None, b"new", &[], 200).await.unwrap();
        let lost = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
        machine.fs.inject(lost.always());
        for _ in 0..2 {
            log.sync().await.unwrap_err();
            let reader = log.reader();
            let found = reader.find_by_timestamp(150).await.unwrap().unwrap();
            let greatest = reader.find_max_timestamp().await.unwrap().unwrap();
            assert_eq!((found.base_offset, greatest.base_offset), (1, 1));
        }
    });
}

#[test]
fn unsynced_bytes_are_bounded_for_any_sync_interval() {
    // Recovery scans only this far past the last valid frame for remnants of lost writes.
    block_on(async {
        let mut machine = Machine::new(41).with_segment_bytes(64 << 20);
        machine.config.sync = SyncPolicy::Every(Duration::from_hours(1));
        let mut log = machine.open().await;
        let mut most = 0;
        for n in 0..200 {
            log.append(None, &vec![1; 100_000], &[], n).await.unwrap();
            most = most.max(log.next_offset() - log.durable_offset());
        }
        assert!((40..=83).contains(&most), "{most} records of 100 KB");
    });
}

#[test]
fn successor_is_set_aside_if_the_first_segment_is_lost() {
    block_on(async {
        let mut machine = machine(42);
        machine.config.maintenance = MaintenanceMode::Handed;
        let mut log = machine.open().await;
        for id in [1, 2] {
            let prepared = log.preparation(Some(id)).run().await.unwrap();
            log.arm(prepared).unwrap();
            assert!(log.switch() || log.switch_unsynced().is_some());
            log.append(None, &value(id), &[], 0).await.unwrap();
        }
        drop(log);
        let whole = ContentFate::NewIn(std::iter::once(0..u64::MAX).collect());
        let successor = PathPattern::EndsWith("2.prepared".into());
        let loss = PowerLoss::from(Keep::None).with_file(successor, FileFate::new(whole));
        machine.fs.power_loss(loss);
        let log = machine.open().await;
        let report = log.recovery_report();
        assert_eq!((report.damage.len(), report.set_aside.len()), (0, 1));
        assert_eq!((log.reader().start_offset(), log.next_offset()), (0, 0));
    });
}
