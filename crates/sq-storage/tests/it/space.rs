//! Preallocation follows the write rate and the free space, and unused space is given back.

use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use sq_sim::{Errno, Fault, Keep, OpKind, OsFileSystem, SystemClock, test_scale};
use sq_storage::journal::{Journal, JournaledFileSystem};
use sq_storage::wal::Shortage;
use sq_storage::{MaintenanceMode, Reserve, Rotation, Spares, TopicName, WalConfig, WalWriter};

use crate::journal::{Process, config};
use crate::oracle::Oracle;
use crate::rolling::{arm, others};
use crate::support::{Machine, Writer, as_time_passes, block_on, segment, values};

const KIB: u64 = 1 << 10;
const SEGMENT: u64 = 2 << 20;

type Log = WalWriter<JournaledFileSystem>;

fn machine(seed: u64) -> Machine {
    let mut machine = Machine::new(seed).with_segment_bytes(SEGMENT);
    machine.config.rotation = Rotation::External;
    machine.config.maintenance = MaintenanceMode::Handed;
    machine.config.zero_ahead_bytes = 256 * KIB;
    machine
}

/// Opens a log on a file system that reports its free space.
async fn open(machine: &Machine, partition: u32) -> Log {
    let fs = Arc::new(Journal::default().wrap(Arc::new(machine.fs.for_this_process())));
    let topic = TopicName::new("orders").unwrap();
    let clock = Arc::new(machine.clock.clone());
    Log::with_clock(fs, machine.config.clone(), topic, partition, clock)
        .await
        .unwrap()
}

async fn write(log: &mut Log, bytes: u64) {
    let value = vec![7; 16_000];
    for _ in 0..bytes / (16 * KIB) {
        log.append(None, &value, &[], 0).await.unwrap();
    }
}

async fn prepare(log: &mut Log) {
    let preparation = log.preparer().fitted_preparation(log.next_offset());
    log.arm(preparation.run().await.unwrap()).unwrap();
}

/// Returns the space that the new segment takes.
async fn roll(machine: &Machine, log: &mut Log) -> u64 {
    prepare(log).await;
    assert!(log.switch());
    log.maintenance().run().await.unwrap();
    machine
        .fs
        .allocated_bytes(segment(log.next_offset()))
        .unwrap()
}

async fn reclaim(machine: &Machine, shortage: Shortage) -> u64 {
    machine
        .config
        .reclaim(&machine.clock, shortage, u64::MAX)
        .await
        .bytes
}

/// A log with two records, whose active segment is allocated in full.
async fn preallocated(machine: &Machine, oracle: &mut Oracle) -> Writer {
    let mut log = machine.open().await;
    oracle.append(&mut log, vec![1; 100]).await.unwrap();
    arm(&mut log).await.unwrap();
    assert!(log.switch());
    oracle.append(&mut log, vec![2; 100]).await.unwrap();
    log.maintenance().run().await.unwrap();
    log
}

#[test]
fn a_successor_follows_the_write_rate() {
    block_on(async {
        let machine = machine(1);
        let mut log = open(&machine, 7).await;
        for _ in 0..4 {
            write(&mut log, 16 * KIB).await;
            assert_eq!(roll(&machine, &mut log).await, 32 * KIB);
        }
        // A log that turns busy outgrows its allocation with one write and one sync per append.
        machine.fs.take_trace();
        write(&mut log, SEGMENT).await;
        assert_eq!(machine.fs.take_trace().len(), 2 * 128);
        log.close().await.unwrap();
        let mut log = open(&machine, 7).await;
        assert_eq!(roll(&machine, &mut log).await, SEGMENT);
        write(&mut log, SEGMENT).await;
        machine.clock.advance(Duration::from_mins(20));
        assert_eq!(roll(&machine, &mut log).await, 4 * KIB);
    });
}

#[test]
fn a_successor_follows_the_free_space() {
    block_on(async {
        let machine = machine(1);
        let mut log = open(&machine, 7).await;
        write(&mut log, SEGMENT).await;
        machine.fs.set_free_space(Some(1000 * KIB));
        assert_eq!(roll(&machine, &mut log).await, 32 * KIB);
        write(&mut log, 16 * KIB).await;
        machine.fs.fail_next(OpKind::Allocate, Errno::NoSpace);
        assert_eq!(roll(&machine, &mut log).await, 4 * KIB);
    });
}

#[test]
fn a_log_that_stops_gives_back_its_active_segment_and_its_successor() {
    block_on(async {
        let machine = machine(1);
        let mut log = open(&machine, 7).await;
        write(&mut log, SEGMENT).await;
        roll(&machine, &mut log).await;
        write(&mut log, 32 * KIB).await;
        prepare(&mut log).await;
        assert_eq!(reclaim(&machine, Shortage::None).await, 0);
        machine.clock.advance(Duration::from_mins(20));
        assert_eq!(
            reclaim(&machine, Shortage::None).await,
            2 * SEGMENT - 40 * KIB
        );
        machine.fs.take_trace();
        log.maintenance().run().await.unwrap();
        reclaim(&machine, Shortage::None).await;
        assert!(machine.fs.take_trace().is_empty());
        assert!(log.switch());
        write(&mut log, 32 * KIB).await;
        machine.fs.power_loss(Keep::None);
        assert_eq!(values(&machine.open().await.reader()).await.len(), 132);
    });
}

#[test]
fn no_append_is_refused_while_another_log_has_unused_space() {
    for (is_released, has_file) in [(false, true), (true, true), (false, false), (true, false)] {
        block_on(async {
            let mut machine = machine(1);
            machine.config.spares = Spares::default();
            let fs = Arc::new(machine.fs.clone());
            let clock = Arc::new(machine.clock.clone());
            let reserve = Reserve::take(fs, clock, "/reserve", 64 * KIB)
                .await
                .unwrap();
            machine.config.reserve = Some(reserve.clone());
            let mut first = open(&machine, 7).await;
            write(&mut first, SEGMENT).await;
            roll(&machine, &mut first).await;
            write(&mut first, 16 * KIB).await;
            first.purge_to(128).await.unwrap();
            as_time_passes(&machine.clock, first.removal().run())
                .await
                .unwrap();
            assert_eq!(others(&machine).len(), 1, "a spare");
            let mut second = open(&machine, 8).await;
            if has_file {
                second.begin(1).await.unwrap();
            }
            if is_released {
                reserve.give_back().await;
            }
            machine.fs.set_free_space(Some(0));
            if !has_file {
                second.begin(1).await.unwrap();
            }
            write(&mut second, 64 * KIB).await;
            assert!(machine.fs.free_space() > Some(2 * SEGMENT - 256 * KIB));
            assert!(!reserve.is_given_back());
        });
    }
}

#[test]
fn appends_that_race_with_truncations_survive_a_power_loss() {
    for seed in 0..test_scale(8, 400) {
        block_on(async {
            let mut machine = machine(seed).with_segment_bytes(512 * KIB);
            let start = async |machine: &mut Machine| {
                if seed % 2 == 0 {
                    let process = Process::with(machine, config(machine, 1 << 20)).await;
                    machine.journal = Some(Arc::new(process.unwrap()));
                }
            };
            start(&mut machine).await;
            let mut oracle = Oracle::default();
            let mut log = preallocated(&machine, &mut oracle).await;
            let delay = sq_sim::Effect::Delay(Duration::ZERO..=Duration::from_millis(9));
            machine.fs.inject(Fault::new(delay).always());
            let slow = Fault::delay(Duration::from_millis(seed % 5 * 20));
            machine.fs.inject(slow.on(&[OpKind::SetLen]).always());
            for round in 0..3 {
                as_time_passes(&machine.clock, arm(&mut log)).await.unwrap();
                let appending = async {
                    for n in 0..12 {
                        oracle.append(&mut log, vec![n; 3000]).await.unwrap();
                        assert!(n != 4 * round || log.switch());
                    }
                    log.maintenance().run().await.unwrap();
                };
                let both = async { tokio::join!(reclaim(&machine, Shortage::Full), appending) };
                assert!(Box::pin(as_time_passes(&machine.clock, both)).await.0 > 0);
            }
            machine.fs.clear_faults();
            machine.fs.power_loss(Keep::Mixed);
            start(&mut machine).await;
            oracle.check(&machine.open().await).await;
        });
    }
}

#[test]
fn a_file_with_a_cancelled_truncation_is_not_written_again() {
    block_on(async {
        let machine = machine(1);
        let mut oracle = Oracle::default();
        let mut log = preallocated(&machine, &mut oracle).await;
        machine
            .fs
            .inject(Fault::delay(Duration::from_hours(1)).on(&[OpKind::SetLen]));
        let mut pass = Box::pin(reclaim(&machine, Shortage::Full));
        while machine.fs.allocated_bytes(segment(1)).unwrap() == SEGMENT {
            let mut context = Context::from_waker(Waker::noop());
            assert!(pass.as_mut().poll(&mut context).is_pending());
        }
        drop(pass);
        assert!(oracle.append(&mut log, vec![3; 20_000]).await.is_err());
        oracle.append(&mut log, vec![4; 20_000]).await.unwrap();
        assert_eq!(machine.segments().len(), 3);
        oracle.check(&log).await;
    });
}

#[cfg(target_os = "linux")]
#[expect(
    clippy::disallowed_methods,
    reason = "changes real files behind the log"
)]
#[test]
fn a_reopened_log_gives_back_space_but_keeps_a_torn_write_and_a_backup() {
    use std::os::unix::fs::FileExt;

    type Change = fn(&Path);
    const LEN: u64 = 200 << 20;
    let tear = |path: &Path| {
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(b"torn", 100_000).unwrap();
    };
    let link = |path: &Path| std::fs::hard_link(path, path.with_file_name("backup")).unwrap();
    let cases: [(Change, _); 3] = [
        (|_| {}, 4096..16_384),
        (tear, 100_004..LEN / 2),
        (link, LEN..LEN + 1),
    ];
    for (change, expected) in cases {
        block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let config = WalConfig::new(dir.path());
            let open = || {
                let topic = TopicName::new("t").unwrap();
                WalWriter::new(Arc::new(OsFileSystem::inline()), config.clone(), topic, 0)
            };
            open()
                .await
                .unwrap()
                .append(None, b"first", &[], 0)
                .await
                .unwrap();
            let path = dir.path().join("t/0/00000000000000000000.wal");
            let file = std::fs::File::options().write(true).open(&path).unwrap();
            file.set_len(LEN).unwrap();
            change(&path);
            let mut log = open().await.unwrap();
            config.reclaim(&SystemClock, Shortage::None, u64::MAX).await;
            let len = file.metadata().unwrap().len();
            assert!(expected.contains(&len), "{len}");
            assert_eq!(log.append(None, b"second", &[], 0).await.unwrap(), 1);
            drop(log);
            assert_eq!(open().await.unwrap().next_offset(), 2);
        });
    }
}
