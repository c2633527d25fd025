//! Zero-fill stays ahead of appends, within its budget, and never overwrites data.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::ops::Range;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use async_trait::async_trait;
use sq_sim::{Clock, Effect, Errno, Fault, Keep, Op, OpKind, VirtualClock};
use sq_storage::{Maintenance, MaintenanceMode, Pace, Rotation, SyncPolicy, Zeroing};

use crate::disk::Disk;
use crate::oracle::Oracle;
use crate::support::{Machine, Writer, as_time_passes, block_on, segment, value};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

fn machine(seed: u64, maintenance: MaintenanceMode) -> Machine {
    let mut machine = Machine::new(seed).with_segment_bytes(8 * MIB);
    machine.config.maintenance = maintenance;
    machine.config.zero_ahead_bytes = 2 * MIB;
    machine
}

/// The I/O done on one file.
#[derive(Default)]
struct Asked {
    zeroed: Vec<Range<u64>>,
    written: u64,
    /// Bytes written to space that was not zeroed.
    onto_none: u64,
}

impl Asked {
    fn take(&mut self, op: &Op) {
        let range = op.offset..op.offset + op.len;
        match op.kind {
            OpKind::ZeroRange => {
                assert!(range.start >= self.written, "{op} over what was written");
                self.zeroed.push(range);
            }
            OpKind::WriteAt => {
                let found = self.zeroed.iter().map(|zeroed| {
                    let (start, end) = (zeroed.start.max(self.written), zeroed.end.min(range.end));
                    end.saturating_sub(start)
                });
                let new = range.end.saturating_sub(self.written);
                self.onto_none += new - found.sum::<u64>().min(new);
                self.written = self.written.max(range.end);
            }
            _ => {}
        }
    }

    fn ahead(&self) -> u64 {
        let ahead = self
            .zeroed
            .iter()
            .map(|r| r.end.saturating_sub(r.start.max(self.written)));
        ahead.sum()
    }
}

/// Adds the latest trace to each file's totals.
fn asked(machine: &Machine, files: &mut BTreeMap<Arc<Path>, Asked>) {
    for op in machine.fs.take_trace() {
        let path = Arc::clone(op.to.as_ref().unwrap_or(&op.path));
        match op.kind {
            OpKind::Rename => {
                let asked = files.remove(&op.path).unwrap_or_default();
                files.insert(path, asked);
            }
            OpKind::RemoveFile => drop(files.remove(&op.path)),
            _ => files.entry(path).or_default().take(&op),
        }
    }
}

fn total_ahead(files: &BTreeMap<Arc<Path>, Asked>) -> u64 {
    files.values().map(Asked::ahead).sum()
}

async fn append(log: &mut Writer, bytes: usize) {
    log.append(None, &vec![7; bytes], &[], 0).await.unwrap();
}

#[test]
fn zero_fill_stays_ahead_of_appends_and_never_overwrites_data() {
    for maintenance in [MaintenanceMode::Inline, MaintenanceMode::Handed] {
        block_on(async {
            let machine = machine(1, maintenance);
            let mut log = machine.open().await;
            let mut files = BTreeMap::new();
            for n in 0..1500 {
                append(&mut log, if n % 100 == 0 { 150_000 } else { 8_000 }).await;
                if maintenance == MaintenanceMode::Handed {
                    machine.clock.advance(Duration::from_millis(1));
                    log.maintenance().run().await.unwrap();
                }
                asked(&machine, &mut files);
            }
            let segments = log.reader().segments();
            assert!(segments.len() > 1);
            for info in &segments {
                let Asked {
                    written, onto_none, ..
                } = files[info.path.as_path()];
                // The first frames are written before the first chunk is zeroed.
                assert!(
                    onto_none <= 512 * KIB,
                    "{onto_none} of {written}, {maintenance:?}"
                );
            }
            assert_eq!(
                machine.config.zeroing.used_bytes(),
                total_ahead_of(&files, &segments)
            );
            log.close().await.unwrap();
            assert_eq!(machine.config.zeroing.used_bytes(), 0);
        });
    }
}

#[test]
fn zero_fill_never_syncs() {
    block_on(async {
        let machine = machine(1, MaintenanceMode::Handed);
        let mut log = machine.open().await;
        let mut fills = 0;
        for _ in 0..200 {
            append(&mut log, 8_000).await;
            machine.clock.advance(Duration::from_millis(1));
            machine.fs.take_trace();
            log.maintenance().run().await.unwrap();
            let mut ops = machine.fs.take_trace();
            ops.retain(|op| *op.path == *segment(0));
            fills += ops.iter().filter(|op| op.kind == OpKind::ZeroRange).count();
            let is_sync = |op: &Op| matches!(op.kind, OpKind::SyncData | OpKind::SyncAll);
            assert!(!ops.iter().any(is_sync));
        }
        assert!(fills > 1, "{fills}");
    });
}

/// The bytes zeroed ahead in the newest segment; the others take no more writes.
fn total_ahead_of(files: &BTreeMap<Arc<Path>, Asked>, segments: &[sq_storage::SegmentInfo]) -> u64 {
    files[segments.last().unwrap().path.as_path()].ahead()
}

#[test]
fn zero_fill_lead_grows_with_the_segment_up_to_a_limit() {
    block_on(async {
        let machine = machine(2, MaintenanceMode::Inline);
        let mut log = machine.open().await;
        let mut files = BTreeMap::new();
        let path = segment(0);
        let mut greatest = 0;
        for n in 0..900_u64 {
            append(&mut log, 8_000).await;
            asked(&machine, &mut files);
            let asked = &files[path.as_path()];
            if n == 0 {
                assert!(asked.ahead() <= 256 * KIB, "one record costs little");
            }
            assert!(asked.ahead() <= (asked.written / 4).clamp(256 * KIB, 2 * MIB));
            let end = asked.zeroed.last().map_or(0, |r| r.end);
            assert!(end <= 8 * MIB, "not beyond the segment");
            greatest = greatest.max(asked.ahead());
        }
        assert!(greatest > MIB, "{greatest}");
    });
}

#[test]
fn zero_fill_is_paced_by_the_write_rate() {
    block_on(async {
        let machine = machine(3, MaintenanceMode::Handed);
        let mut log = machine.open().await;
        let maintenance = log.maintenance();
        let mut files = BTreeMap::new();
        for _ in 0..700 {
            append(&mut log, 8_000).await;
        }
        maintenance.run().await.unwrap();
        asked(&machine, &mut files);
        let path = segment(0);
        let first = files[path.as_path()].ahead();
        assert!(first >= 256 * KIB, "as much as is needed soon, at once");
        assert!(first < 600 * KIB, "and the rest bit by bit: {first}");
        let pause = maintenance.due_in().unwrap();
        assert!(!pause.is_zero());
        maintenance.run().await.unwrap();
        asked(&machine, &mut files);
        assert_eq!(files[path.as_path()].ahead(), first, "not before its time");

        let waiting = maintenance.wait();
        let woken = async { machine.clock.advance(pause) };
        assert!(tokio::join!(waiting, woken).0);
        let mut pauses = 0;
        while let Some(pause) = maintenance.due_in() {
            machine.clock.advance(pause);
            maintenance.run().await.unwrap();
            pauses += 1;
        }
        assert!(pauses > 0);
        asked(&machine, &mut files);
        let lead = files[path.as_path()].ahead();
        assert!(lead > 1100 * KIB, "{lead}");
    });
}

/// Each chunk delays one record. With half-size chunks that is one 1 KiB record in a hundred, enough to set the p99.
#[test]
fn zero_fill_uses_full_chunks_once_the_lead_allows() {
    block_on(async {
        let machine = machine(31, MaintenanceMode::Inline);
        let mut log = machine.open().await;
        let mut files = BTreeMap::new();
        let mut records = 0;
        let mut pieces = 0;
        while log
            .active_segment()
            .is_none_or(|active| active.bytes < 6 * MIB)
        {
            append(&mut log, 1_000).await;
            asked(&machine, &mut files);
            let asked = &files[segment(0).as_path()];
            // From here on the lead is at least two chunks.
            if asked.written > 5 * MIB / 2 {
                records += 1;
                pieces = asked.zeroed.iter().filter(|r| r.start > 3 * MIB).count();
            }
        }
        assert!(pieces > 8, "{pieces}");
        assert!(pieces * 200 < records, "{pieces} pieces, {records} records");
    });
}

/// If the lead kept its size after a burst of large writes, small ones would meet chunk after chunk, at four times the
/// disk's p99.
#[test]
fn small_writes_after_a_burst_trigger_no_more_zero_fill() {
    block_on(async {
        let mut machine = machine(33, MaintenanceMode::Inline).with_segment_bytes(64 * MIB);
        machine.config.zero_ahead_bytes = 16 * MIB;
        let mut log = machine.open().await;
        for _ in 0..1600 {
            append(&mut log, 24_000).await;
        }
        let mut files = BTreeMap::new();
        asked(&machine, &mut files);
        let path = segment(0);
        let ahead = files[path.as_path()].ahead();
        assert!(ahead > 8 * MIB, "large ones have theirs: {ahead}");
        // These show that writes are small now.
        for _ in 0..200 {
            append(&mut log, 1_000).await;
        }
        asked(&machine, &mut files);
        let pieces = files[path.as_path()].zeroed.len();
        for _ in 0..4000 {
            append(&mut log, 1_000).await;
        }
        asked(&machine, &mut files);
        let more = files[path.as_path()].zeroed.len() - pieces;
        assert_eq!(more, 0, "there is more than they need");
    });
}

/// Zeroing ahead of large writes can halve throughput (1 MiB batches) or halve latency (100 KiB). The choice must
/// compare total time, including the syncs that a chunk delays.
#[test]
fn large_writes_use_zero_fill_only_if_it_lowers_total_time() {
    block_on(async {
        // A write takes 10 ms on zeroed space and 20 ms otherwise; a chunk covers five writes.
        for (piece_takes, pays) in
            sq_sim::test_sample(2, [(5, true), (35, true), (65, false), (500, false)])
        {
            let machine = machine(4, MaintenanceMode::Inline);
            let mut log = machine.open().await;
            let mut files: BTreeMap<Arc<Path>, Asked> = BTreeMap::new();
            let mut zeroed_for = async |count: usize, len: usize| {
                let mut zeroed = 0;
                for _ in 0..count {
                    machine.fs.clear_faults();
                    let active = log
                        .active_segment()
                        .map(|active| segment(active.base_offset));
                    let file = active.and_then(|path| files.get(path.as_path()));
                    let finds_zeros = file.is_some_and(|file| file.ahead() >= len as u64);
                    for (kind, millis) in [
                        (OpKind::WriteAt, if finds_zeros { 10 } else { 20 }),
                        (OpKind::ZeroRange, piece_takes),
                    ] {
                        let delay = Fault::delay(Duration::from_millis(millis));
                        machine.fs.inject(delay.on(&[kind]));
                    }
                    as_time_passes(&machine.clock, append(&mut log, len)).await;
                    let of_all = |files: &BTreeMap<_, Asked>| -> u64 {
                        let ranges = files.values().flat_map(|asked| &asked.zeroed);
                        ranges.map(|range| range.end - range.start).sum()
                    };
                    let before = of_all(&files);
                    asked(&machine, &mut files);
                    zeroed += of_all(&files).saturating_sub(before);
                }
                zeroed
            };
            let large = 200_000;
            assert!(zeroed_for(90, large).await > 12 * MIB, "{piece_takes}");
            // An equal period without zeroing, to measure its cost.
            let _ = zeroed_for(95, large).await;
            let after = zeroed_for(100, large).await;
            assert_eq!(after > 15 * MIB, pays, "{piece_takes}: {after}");
            assert!(pays || after == 0, "{piece_takes}: {after}");
            assert!(zeroed_for(2_000, 2_000).await > 2 * MIB, "{piece_takes}");
        }
    });
}

#[test]
fn interval_sync_is_not_mistaken_for_a_slow_write() {
    // One write in forty pays for the sync of all. Taking it as typical would write everything twice, so zeroing is
    // tried for 16 MiB and then stopped.
    block_on(async {
        let mut machine = machine(5, MaintenanceMode::Inline).with_segment_bytes(64 * MIB);
        machine.config.sync = SyncPolicy::Every(Duration::from_millis(40));
        let mut log = machine.open().await;
        for (kind, millis) in [
            (OpKind::WriteAt, 1),
            (OpKind::SyncData, 10),
            (OpKind::ZeroRange, 12),
        ] {
            machine
                .fs
                .inject(Fault::delay(Duration::from_millis(millis)).on(&[kind]));
        }
        let mut files = BTreeMap::new();
        let mut zeroed = Vec::new();
        for _ in 0..200 {
            as_time_passes(&machine.clock, append(&mut log, 200_000)).await;
            asked(&machine, &mut files);
            zeroed.push(files[segment(0).as_path()].zeroed.len());
        }
        assert_eq!(zeroed[100], zeroed[199]);
    });
}

/// Counts how often a task is woken.
#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn maintenance_is_woken_by_new_work_not_by_every_append() {
    // Waking the maintenance thread on every append would take a core from the next append.
    block_on(async {
        let machine = machine(30, MaintenanceMode::Handed);
        let mut log = machine.open().await;
        let maintenance = log.maintenance();
        append(&mut log, 8_000).await;
        maintenance.run().await.unwrap();
        let counted = Arc::new(Wakes::default());
        let waker = Waker::from(Arc::clone(&counted));
        let mut context = Context::from_waker(&waker);
        let mut appends = 0;
        for _ in 0..30 {
            let mut waiting = pin!(maintenance.wait());
            let mut polled = waiting.as_mut().poll(&mut context);
            while polled.is_pending() {
                let before = counted.0.load(Ordering::Relaxed);
                let mut left = 10_000;
                // There are no spurious wake-ups and no missed ones.
                while counted.0.load(Ordering::Relaxed) == before {
                    append(&mut log, 100).await;
                    machine.clock.advance(Duration::from_millis(1));
                    appends += 1;
                    left -= 1;
                    assert!(left > 0, "nobody was woken");
                }
                polled = waiting.as_mut().poll(&mut context);
            }
            maintenance.run().await.unwrap();
        }
        let woken = counted.0.load(Ordering::Relaxed);
        assert!(
            appends > 20 * woken,
            "woken {woken} times by {appends} appends"
        );
    });
}

#[test]
fn write_waits_for_an_overlapping_zero_fill_chunk() {
    block_on(async {
        let machine = machine(4, MaintenanceMode::Handed);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        oracle.append(&mut log, vec![0; 16_000]).await.unwrap();
        machine
            .fs
            .inject(Fault::delay(Duration::from_secs(1)).on(&[OpKind::ZeroRange]));
        let maintenance = log.maintenance();
        let zeroing = tokio::spawn(async move { maintenance.run().await });
        let clock = machine.clock.clone();
        let pass_time = async {
            for _ in 0..50 {
                tokio::task::yield_now().await;
            }
            clock.advance(Duration::from_secs(1));
        };
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
        // A small one does not reach it.
        oracle.append(&mut log, value(1)).await.unwrap();
        let write = async {
            oracle.append(&mut log, vec![5; 200_000]).await.unwrap();
            machine.clock.elapsed()
        };
        assert_eq!(tokio::join!(write, pass_time).0, Duration::from_secs(1));
        zeroing.await.unwrap().unwrap();
        assert_eq!(log.reader().segments().len(), 1);
        oracle.verify(&log.reader()).await;
    });
}

/// Polls maintenance `polls` times, woken or not, and drops it. Returns whether it finished.
async fn let_run(maintenance: Maintenance<Disk>, polls: usize) -> bool {
    let mut run = pin!(maintenance.run());
    for _ in 0..polls {
        if poll_fn(|cx| Poll::Ready(run.as_mut().poll(cx).is_ready())).await {
            return true;
        }
        tokio::task::yield_now().await;
    }
    false
}

#[test]
fn cancelled_zero_fill_chunk_never_overwrites_data() {
    // Cancels at every await, on a disk where cancelled I/O still runs.
    let mut ended_early = 0;
    for polls in sq_sim::test_sample(3, 0..80) {
        let segments = block_on(async {
            let mut machine = machine(5, MaintenanceMode::Handed);
            machine.habits.detached = true;
            machine.habits.zero_lag = 120;
            let mut log = machine.open().await;
            let mut oracle = Oracle::default();
            oracle.append(&mut log, vec![0; 16_000]).await.unwrap();
            let finished = let_run(log.maintenance(), polls).await;
            for n in 0..30 {
                let large = vec![n; 30_000];
                oracle.append(&mut log, large).await.unwrap();
            }
            for _ in 0..200 {
                tokio::task::yield_now().await;
            }
            oracle.verify(&log.reader()).await;
            let segments = log.reader().segments().len();
            log.maintenance().run().await.unwrap();
            drop(log);
            machine.fs.power_loss(Keep::All);
            let log = machine.open().await;
            assert_eq!(log.recovery_report().damage, []);
            oracle.check(&log).await;
            assert!(!finished, "a piece takes longer");
            segments
        });
        ended_early += usize::from(segments > 1);
    }
    assert!(
        ended_early > 5,
        "{ended_early} of 80 with a piece under way"
    );
}

#[test]
fn zero_fill_stops_after_three_failures() {
    block_on(async {
        let machine = machine(6, MaintenanceMode::Handed);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        let failing = Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::ZeroRange]);
        machine.fs.inject(failing.always());
        for n in 0..60 {
            oracle.append(&mut log, vec![n; 8_000]).await.unwrap();
            machine.clock.advance(Duration::from_millis(50));
            log.maintenance().run().await.unwrap();
        }
        let trace = machine.fs.take_trace();
        let tries = trace
            .iter()
            .filter(|op| op.kind == OpKind::ZeroRange)
            .count();
        assert_eq!(tries, 3);
        assert_eq!(machine.config.zeroing.used_bytes(), 0);
        assert!(!log.maintenance().is_pending());
    });
}

#[test]
fn out_of_space_write_releases_the_zero_fill_budget_and_recovers() {
    block_on(async {
        let machine = machine(7, MaintenanceMode::Inline);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        for n in 0..40 {
            oracle.append(&mut log, vec![n; 8_000]).await.unwrap();
        }
        assert!(machine.config.zeroing.used_bytes() > 0);
        let short = Fault::new(Effect::ShortWrite {
            bytes: 100,
            errno: Errno::NoSpace,
        });
        machine.fs.inject(short.on(&[OpKind::WriteAt]));
        oracle.append(&mut log, vec![1; 8_000]).await.unwrap_err();
        assert_eq!(machine.config.zeroing.used_bytes(), 0);
        for n in 0..40 {
            oracle.append(&mut log, vec![n; 8_000]).await.unwrap();
        }
        assert_eq!(log.reader().segments().len(), 1);
        oracle.verify(&log.reader()).await;
        machine.fs.process_crash();
        oracle.check(&machine.open().await).await;
    });
}

#[test]
fn many_partitions_share_the_budget_without_starving_a_busy_one() {
    block_on(async {
        let mut machine = machine(8, MaintenanceMode::Handed).with_segment_bytes(4 * MIB);
        let limit = 4 * MIB;
        machine.config.zeroing = Zeroing::new(limit);
        let mut files = BTreeMap::new();
        let mut logs = Vec::new();
        let mut spare = Vec::new();
        for partition in 0..sq_sim::test_scale(1_000, 10_000) {
            let mut log = machine.open_as("orders", partition).await.unwrap();
            append(&mut log, 100).await;
            log.maintenance().run().await.unwrap();
            if (partition + 1) % sq_sim::test_scale(100, 1_000) == 0 {
                spare.push(log.preparation(None).run().await.unwrap());
                asked(&machine, &mut files);
                let ahead = total_ahead(&files);
                assert!(ahead <= limit, "{ahead} bytes with {partition} partitions");
                assert!(machine.config.zeroing.used_bytes() <= limit);
            }
            logs.push(log);
        }
        // The prepared successors use the budget that the small logs left.
        assert!(total_ahead(&files) > limit - 64 * KIB);
        spare.clear();
        assert!(machine.config.zeroing.used_bytes() <= limit / 2);

        let log = logs.last_mut().unwrap();
        let maintenance = log.maintenance();
        for _ in 0..300 {
            append(log, 16_000).await;
            machine.clock.advance(Duration::from_millis(1));
            maintenance.run().await.unwrap();
            assert!(machine.config.zeroing.used_bytes() <= limit);
        }
        asked(&machine, &mut files);
        let hurried = &log.reader().segments()[0];
        let Asked {
            written, onto_none, ..
        } = files[hurried.path.as_path()];
        assert!(written > 3 * MIB);
        assert!(onto_none < MIB + 512 * KIB, "{onto_none} of {written}");
        drop(logs);
        assert_eq!(machine.config.zeroing.used_bytes(), 0);
    });
}

/// Pauses 1 ms per chunk.
#[derive(Debug)]
struct Pause(VirtualClock);

#[async_trait]
impl Pace for Pause {
    async fn pause(&self, pieces: u64) {
        self.0.sleep(Duration::from_millis(pieces)).await;
    }
}

/// Zeroing 4 MiB at once doubles the p99 of concurrent appends.
#[test]
fn paced_preparation_pauses_between_chunks() {
    block_on(async {
        let machine = machine(9, MaintenanceMode::Handed).with_segment_bytes(4 * MIB);
        let mut log = machine.open().await;
        append(&mut log, 10).await;
        for (is_paced, pieces) in [(true, 8), (false, 1)] {
            let mut preparation = log.preparation(None);
            if is_paced {
                preparation = preparation.paced_by(Arc::new(Pause(machine.clock.clone())));
            }
            machine.fs.take_trace();
            let began = machine.clock.now();
            let prepared = as_time_passes(&machine.clock, preparation.run())
                .await
                .unwrap();
            let took = machine.clock.now().duration_since(began);
            let trace = machine.fs.take_trace();
            let zeroed = trace.iter().filter(|op| op.kind == OpKind::ZeroRange);
            let zeroed: Vec<_> = zeroed.map(|op| (op.offset, op.len)).collect();
            let len = 2 * MIB / pieces;
            let expected: Vec<_> = (0..pieces).map(|n| (n * len, len)).collect();
            assert_eq!(zeroed, expected);
            assert_eq!(took, Duration::from_millis((pieces - 1) * pieces));
            prepared.discard().await.unwrap();
        }
    });
}

#[test]
fn partial_last_page_does_not_make_maintenance_spin() {
    // A 290,000-byte segment ends 816 bytes before a page boundary. Budget is granted in whole pages, so treating those
    // bytes as due would make maintenance spin until the segment is full.
    for bytes in [290_000, 4 * MIB + 1, 4 * MIB, 100, 70 * KIB + 4_095] {
        block_on(async {
            let mut machine = machine(1, MaintenanceMode::Handed).with_segment_bytes(bytes);
            machine.config.rotation = Rotation::External;
            let mut log = machine.open().await;
            let maintenance = log.maintenance();
            append(&mut log, 10).await;
            let prepared = log.preparation(None).run().await.unwrap();
            log.arm(prepared).unwrap();
            assert!(log.switch());
            let mut left = bytes;
            while left > 0 {
                append(&mut log, 3_000).await;
                left = left.saturating_sub(3_000);
                machine.clock.advance(Duration::from_millis(10));
                maintenance.run().await.unwrap();
                assert_ne!(
                    maintenance.due_in(),
                    Some(Duration::ZERO),
                    "{left} of {bytes}"
                );
            }
            log.close().await.unwrap();
        });
    }
}

#[test]
fn no_zero_fill_runs_after_close() {
    // A chunk in flight at close, even a failed close, must not zero acknowledged records after a reopen.
    for fails in [false, true] {
        block_on(async {
            let mut machine = machine(5, MaintenanceMode::Handed);
            machine.habits.zero_lag = 2000;
            let (mut log, mut oracle) = (machine.open().await, Oracle::default());
            oracle.append(&mut log, vec![0; 16_000]).await.unwrap();
            let chores = log.maintenance();
            let run = tokio::spawn(async move { chores.run().await });
            for _ in 0..50 {
                tokio::task::yield_now().await;
            }
            if fails {
                let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::WriteAt]);
                machine.fs.inject(fault.path_ends_with(".wal"));
            }
            assert_eq!(log.close().await.is_err(), fails);
            let mut log = machine.open().await;
            for n in 0..30 {
                oracle.append(&mut log, vec![n; 30_000]).await.unwrap();
            }
            run.await.unwrap().unwrap();
            oracle.verify(&log.reader()).await;
        });
    }
}

#[test]
fn a_nearly_empty_segment_is_not_zero_filled() {
    block_on(async {
        let mut machine = Machine::new(1).with_segment_bytes(1 << 30);
        machine.config.zero_ahead_bytes = 16 << 20;
        let mut log = machine.open().await;
        for expected in [false, true] {
            for _ in 0..10 {
                log.append(None, &[1; 1000], &[], 0).await.unwrap();
            }
            let trace = machine.fs.take_trace();
            assert_eq!(
                trace.iter().any(|op| op.kind == OpKind::ZeroRange),
                expected
            );
        }
    });
}

#[test]
fn new_logs_share_one_trial() {
    for len in sq_sim::test_sample(2, [32 * KIB, 128 * KIB]) {
        block_on(async {
            // Writes take no time, so zeros save none.
            let (machine, mut logs) = (machine(1, MaintenanceMode::Inline), Vec::new());
            for partition in 0..32 {
                logs.push(machine.open_as("t", partition).await.unwrap());
            }
            let zeroed = || -> u64 {
                let trace = machine.fs.take_trace().into_iter();
                trace
                    .filter(|op| op.kind == OpKind::ZeroRange)
                    .map(|op| op.len)
                    .sum()
            };
            for (written, expected) in [(24 * MIB, 8 * MIB..23 * MIB), (8 * MIB, 0..1)] {
                for n in 0..written / len {
                    append(&mut logs[n as usize % 32], len as usize).await;
                }
                let zeroed = zeroed();
                assert!(expected.contains(&zeroed), "{len}: {zeroed}");
            }
            logs[0].preparation(None).run().await.unwrap();
            assert_eq!(zeroed(), 0);
        });
    }
}
