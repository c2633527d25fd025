//! Appends that go straight into the journal or its cache.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_sim::{Effect, Errno, Fault, Instant, Keep, OpKind, PathPattern};
use sq_storage::journal::{Bypass, BypassOwner, JournaledFileSystem};
use sq_storage::{Batch, Spares, WalWriter};

use crate::caching::{as_time_passes_slowly, pass};
use crate::journal::{Process, config};
use crate::support::{Machine, Stop, block_on, value};

#[derive(Debug, Default)]
struct Owner {
    bypass: Mutex<Option<Bypass<u64>>>,
    /// The end of the acknowledged records.
    end: Mutex<u64>,
}

impl BypassOwner for Owner {
    fn written(&self, end: u64, at: Option<Instant>) {
        let mut bypass = self.bypass.lock().unwrap();
        let bypass = bypass.as_mut().unwrap();
        bypass.note(end, at);
        while let Some(offset) = at.and_then(|at| bypass.pop_written(at)) {
            self.acknowledge(offset);
        }
    }
}

impl Owner {
    fn acknowledge(&self, offset: u64) {
        let mut end = self.end.lock().unwrap();
        assert_eq!(offset, *end);
        *end += 1;
    }

    fn is_settled(&self) -> bool {
        let bypass = self.bypass.lock().unwrap();
        bypass.as_ref().is_none_or(Bypass::is_settled)
    }
}

fn batch(offset: u64) -> Batch {
    Batch {
        payload: vec![value(offset).into()],
        record_count: 1,
        max_timestamp_ms: 0,
        leader_epoch: 0,
    }
}

struct Log {
    writer: WalWriter<JournaledFileSystem>,
    owner: Arc<Owner>,
}

impl Log {
    async fn open(process: &Process, machine: &Machine, partition: u32) -> Self {
        let writer = process.open(machine, partition).await.unwrap();
        assert_eq!(writer.recovery_report().damage, []);
        let owner = Arc::new(Owner::default());
        *owner.end.lock().unwrap() = writer.next_offset();
        Self { writer, owner }
    }

    fn end(&self) -> u64 {
        *self.owner.end.lock().unwrap()
    }

    /// Appends through the writer, and opens a bypass if it can.
    async fn append(&mut self) -> Option<()> {
        self.close().await?;
        let offset = self.writer.next_offset();
        self.writer.append_batches(&[batch(offset)]).await.ok()?;
        self.owner.acknowledge(offset);
        let used = self.writer.active_segment()?.bytes;
        let room = self.writer.config().max_segment_bytes.saturating_sub(used);
        *self.owner.bypass.lock().unwrap() = self.writer.open_bypass(room);
        Some(())
    }

    /// Returns how many of `count` appends the bypass has taken.
    fn start(&self, count: usize) -> usize {
        let mut bypass = self.owner.bypass.lock().unwrap();
        let mut start = || {
            let bypass = bypass.as_mut()?;
            let offset = bypass.next_offset();
            bypass.append(batch(offset), 0, self.owner.clone(), || offset)
        };
        (0..count).map_while(|_| start()).count()
    }

    async fn settle(&self) {
        while !self.owner.is_settled() {
            tokio::task::yield_now().await;
        }
    }

    async fn close(&mut self) -> Option<()> {
        self.settle().await;
        let Some(mut bypass) = self.owner.bypass.lock().unwrap().take() else {
            return Some(());
        };
        let (left, synced) = self.writer.close_bypass(&mut bypass).await;
        synced.ok()?;
        for offset in left {
            self.owner.acknowledge(offset);
        }
        assert_eq!(self.writer.next_offset(), self.end());
        Some(())
    }

    /// Readers see the acknowledged records, and no others.
    async fn check(&self) {
        let (reader, end) = (self.writer.reader(), self.end());
        assert_eq!(reader.end_offset(), end);
        for offset in reader.start_offset()..end {
            let frame = reader.read(offset, 1).await.unwrap().remove(0);
            assert_eq!(frame.payload, value(offset));
        }
    }
}

async fn start(machine: &Machine) -> Process {
    let process = Process::with(machine, config(machine, 1 << 20)).await;
    process.unwrap()
}

/// A log with three records and a bypass.
async fn busy(machine: &Machine) -> (Process, Log) {
    let process = start(machine).await;
    let mut log = Log::open(&process, machine, 0).await;
    for _ in 0..3 {
        log.append().await.unwrap();
    }
    (process, log)
}

async fn end_after_power_loss(machine: &Machine) -> u64 {
    machine.fs.clear_faults();
    machine.fs.power_loss(Keep::None);
    let log = Log::open(&start(machine).await, machine, 0).await;
    log.check().await;
    log.end()
}

fn of_journal(effect: Effect, kind: OpKind) -> Fault {
    let journal = PathPattern::Under("/data/@journal".into());
    Fault::new(effect).on(&[kind]).path(journal)
}

#[test]
fn frames_share_a_commit_and_are_shown_after_it() {
    block_on(async {
        let machine = Machine::new(1);
        let (process, log) = busy(&machine).await;
        let commits = process.journal.stats().commits;
        assert_eq!(log.start(20), 20);
        assert_eq!(log.writer.reader().end_offset(), 3);
        log.settle().await;
        log.check().await;
        assert_eq!(process.journal.stats().commits, commits + 1);
        assert_eq!((log.end(), end_after_power_loss(&machine).await), (23, 23));
    });
}

#[test]
fn frames_that_the_journal_does_not_take_survive_its_replay() {
    for is_journal_left in [false, true] {
        block_on(async {
            let machine = Machine::new(1);
            let (_process, mut log) = busy(&machine).await;
            let fail = |kind| of_journal(Effect::Fail(Errno::Io), kind).always();
            machine.fs.inject(fail(OpKind::WriteAt));
            if is_journal_left {
                // It has the padding of the third record.
                machine.fs.inject(fail(OpKind::RemoveFile));
            }
            assert_eq!(log.start(5), 5);
            log.settle().await;
            assert_eq!((log.start(1), log.end()), (0, 3));
            log.check().await;
            assert_eq!(log.close().await.is_none(), is_journal_left);
            assert_eq!(log.end(), if is_journal_left { 3 } else { 8 });
            assert!(end_after_power_loss(&machine).await >= log.end());
        });
    }
}

#[test]
fn a_checkpoint_keeps_the_frames_in_flight() {
    const STEP: Duration = Duration::from_millis(1);
    let mut counts = Vec::new();
    for steps in 0..30 {
        block_on(async {
            let machine = Machine::new(steps);
            let (process, mut log) = busy(&machine).await;
            let delay = Fault::new(Effect::Delay(STEP..=STEP));
            machine.fs.inject(delay.always());
            let appending = async {
                for _ in 0..steps {
                    pass(&machine, Duration::ZERO).await;
                    machine.clock.advance(STEP);
                }
                // The checkpoint has been woken, so it runs before the commit.
                let count = log.start(2);
                machine.fs.clear_faults();
                pass(&machine, STEP).await;
                count
            };
            let (done, count) = tokio::join!(biased; process.journal.checkpoint(), appending);
            done.unwrap();
            counts.push(count);
            log.close().await.unwrap();
            log.check().await;
            process.journal.checkpoint().await.unwrap();
            assert_eq!(end_after_power_loss(&machine).await, 3 + count as u64);
        });
    }
    // The last ones come after the lease has ended.
    assert!(
        counts.starts_with(&[2; 3]) && counts.ends_with(&[0]),
        "{counts:?}"
    );
}

/// One random operation. Returns how many appends took the bypass, and `None` after an error.
async fn step(machine: &Machine, log: &mut Log, rng: &mut StdRng) -> Option<usize> {
    match rng.random_range(0..40) {
        0 => machine.clock.advance(Duration::from_secs(30)),
        1 => {
            log.close().await?;
            log.writer.mark().await.ok()?;
        }
        2 => {
            log.close().await?;
            let start = log.end().saturating_sub(8);
            log.writer.advance_start(start).await.ok()?;
            log.writer.removal().run().await.ok()?;
        }
        3 if rng.random_ratio(1, 3) => {
            let under = ["/data/@journal", "/data/@cache"][rng.random_range(0..2)];
            let effects = [Effect::Fail(Errno::Io), Effect::FailAfterwards(Errno::Io)];
            let fault = Fault::new(effects[rng.random_range(0..2)].clone());
            let fault = fault.on(&[OpKind::WriteAt]);
            (machine.fs).inject(fault.path(PathPattern::Under(under.into())));
        }
        4..16 => tokio::task::yield_now().await,
        _ => match log.start(rng.random_range(1..12)) {
            0 => log.append().await?,
            count => return Some(count),
        },
    }
    Some(0)
}

#[test]
fn acknowledged_frames_survive_faults_and_any_crash() {
    let mut bypassed = [0; 2];
    for seed in 0..sq_sim::test_scale(100, 5000) {
        block_on(async {
            let mut machine = Machine::new(seed).with_segment_bytes(12_000);
            machine.config.spares = Spares::new(1 << 20);
            let (mut rng, is_cached) = (StdRng::seed_from_u64(seed), seed % 2 == 1);
            let process = Process::with(&machine, config(&machine, 64 << 10)).await;
            let (process, mut logs) = (process.unwrap(), Vec::new());
            process.fs.allow_cache();
            for partition in 0..2 {
                let mut log = Log::open(&process, &machine, partition).await;
                log.append().await.unwrap();
                if is_cached {
                    log.close().await.unwrap();
                    let interval = Duration::from_secs(1);
                    log.writer.start_caching(interval).await.unwrap();
                }
                logs.push(log);
            }
            machine.fs.crash_after(rng.random_range(1..600));
            for _ in 0..200 {
                let log = &mut logs[rng.random_range(0..2)];
                match as_time_passes_slowly(&machine, step(&machine, log, &mut rng)).await {
                    Some(count) => bypassed[usize::from(is_cached)] += count,
                    None => break,
                }
            }
            let ends = logs.iter().map(Log::end).collect::<Vec<_>>();
            machine.fs.clear_faults();
            Stop::ALL[rng.random_range(0..Stop::ALL.len())].strike(&machine.fs);
            let process = start(&machine).await;
            for (partition, end) in (0..).zip(ends) {
                let dir = format!("/data/t/{partition}");
                process.fs.clear_cached_mark(dir.as_ref()).await.unwrap();
                let log = Log::open(&process, &machine, partition).await;
                let is_excused = is_cached && log.writer.may_be_short();
                assert!(log.end() >= end || is_excused, "seed {seed}");
                log.check().await;
            }
        });
    }
    assert!(bypassed.iter().all(|count| *count > 2_000), "{bypassed:?}");
}
