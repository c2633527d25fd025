//! Appends: one at a time, by many callers, in batches, in a window, large ones.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use sq_sim::OsFileSystem;
use sq_storage::log::{
    Append, AppendThreads, Direct, Executor, Log, LogConfig, LogWriter, Pending,
};

use super::Bench;
use super::hand_over::HandOver;
use super::sq::{SEGMENT_BYTES, Sq, batch, runtime};
use super::subject::{BATCH_RECORDS, DurableLog, Files, Subject, callers, repeat};
use super::turning::Turning;
use crate::floor::{Floor, FloorRound};
use crate::stats::{float, median, per_second};
use crate::table::{Row, Table, Target, Unit};
use crate::time::now;

/// Steps per round: the floor, the no-log baselines, and the jobs for each kind of file.
pub(super) const STEPS: u64 = 3 + 2 * (3 + SLICES as u64 + 7);

/// How often subjects alternate in a round, since disk speed varies from second to second.
const SLICES: u32 = 4;

/// Threads that the asynchronous handle appends on.
const THREADS: usize = 1;

/// Unacknowledged records of the one producer.
const WINDOW: usize = 256;

const LARGE_BYTES: usize = 1 << 20;

/// Unacknowledged large batches.
const LARGE_WINDOW: usize = 2;

struct Round {
    floor: FloorRound,
    floor_64k: FloorRound,
    floor_batch: FloorRound,
    /// Half a window per write: one half is written while the other is queued.
    floor_half: FloorRound,
    floor_large: FloorRound,
    /// The same three in unwritten extents.
    fresh_batch: FloorRound,
    fresh_half: FloorRound,
    fresh_large: FloorRound,
    /// 8 and 64 callers without a log.
    no_log: [f64; 2],
    written: Side,
    new: Side,
}

/// The results for one kind of file, per slice.
struct Side {
    logs: Vec<[Jobs; Subject::ALL.len()]>,
    one_async: Vec<Paired>,
    one_batch: Vec<Paired>,
    window: Vec<Paired>,
    /// Compared with the floor at half a window per write.
    window_halves: Vec<Paired>,
    large: Vec<Paired>,
    large_window: Vec<Paired>,
}

/// The jobs that every log runs, in records per second.
struct Jobs {
    one: Paired,
    /// In microseconds.
    one_p99: Paired,
    eight: Paired,
    sixty_four: Paired,
    batches: Paired,
}

/// A figure and the floor measured just before it.
#[derive(Clone, Copy)]
struct Paired {
    ours: f64,
    floor: f64,
}

pub(super) fn run(bench: &Bench, table: &mut Table) -> Result<()> {
    let mut floor = Floor::create(bench.run.dir())?;
    let threads = AppendThreads::start(THREADS)?;
    let rounds = (0..bench.rounds)
        .map(|_| round(bench, &mut floor, &threads))
        .collect::<Result<Vec<_>>>()?;
    floors(&rounds, table);
    no_log(&rounds, table);
    for files in [Files::Written, Files::New] {
        let rows = Rows {
            rounds: &rounds,
            files,
        };
        rows.one_caller(table);
        rows.many_callers(table);
        rows.batches(table);
        rows.windows(table);
    }
    Ok(())
}

fn round(bench: &Bench, disk: &mut Floor, threads: &AppendThreads) -> Result<Round> {
    bench.run.step("floor");
    let mut of = |bytes| disk.round(&vec![0x5a; bytes], bench.time);
    let floor_64k = of(64 << 10)?;
    let floor_batch = of(BATCH_RECORDS * bench.value.len())?;
    let floor_half = of(WINDOW / 2 * bench.value.len())?;
    let floor_large = of(LARGE_BYTES)?;
    let floor = of(bench.value.len())?;
    let fresh = |bytes| Floor::fresh(bench.run.dir())?.round(&vec![0x5a; bytes], bench.time);
    let fresh_batch = fresh(BATCH_RECORDS * bench.value.len())?;
    let fresh_half = fresh(WINDOW / 2 * bench.value.len())?;
    let fresh_large = fresh(LARGE_BYTES)?;
    bench.run.step("8 and 64 callers, no log");
    let no_log = HandOver::create(bench.run.dir())?;
    let no_log = [
        callers(&no_log, 8, &bench.value, bench.time)?,
        callers(&no_log, 64, &bench.value, bench.time)?,
    ];
    let written = side(bench, disk, Files::Written, threads)?;
    let new = side(bench, disk, Files::New, threads)?;
    bench.run.step("clean up");
    Ok(Round {
        floor,
        floor_64k,
        floor_batch,
        floor_half,
        floor_large,
        fresh_batch,
        fresh_half,
        fresh_large,
        no_log,
        written,
        new,
    })
}

fn side(bench: &Bench, disk: &mut Floor, files: Files, threads: &AppendThreads) -> Result<Side> {
    let logs = compare(bench, disk, files)?;
    let step = |what| bench.run.step(format!("sq, {what}, {}", files.name()));
    let mut slices = Slices::of(bench, disk);
    let time = slices.time;
    let record = bench.value.len();
    step("opened");
    let config = LogConfig {
        executor: Executor::Threads(threads.clone()),
        ..LogConfig::default()
    };
    let dir = bench.dir("threads")?;
    let (handed, background) = own(dir.path(), config, files)?;
    step("asynchronous");
    let one_async = slices.take(record, 1, || one_async(bench, time, &handed))?;
    step("a window of records");
    let mut window = || window(bench, time, &handed);
    let halves = slices.take(WINDOW / 2 * record, WINDOW / 2, &mut window)?;
    let window = slices.take(record, 1, window)?;
    step("a window of 1 MiB");
    let large_window = slices.take(LARGE_BYTES, 1, || large_window(time, &handed))?;
    drop((handed, background));
    step("opened again");
    let dir = bench.dir("inline")?;
    let (inline, _background) = own(dir.path(), LogConfig::default(), files)?;
    step("batches of 100 in one frame");
    let one_batch = || one_batch(bench, time, &inline);
    let one_batch = slices.take(BATCH_RECORDS * record, BATCH_RECORDS, one_batch)?;
    step("1 MiB");
    let large = slices.take(LARGE_BYTES, 1, || large(time, &inline))?;
    Ok(Side {
        logs,
        one_async,
        one_batch,
        window,
        window_halves: halves,
        large,
        large_window,
    })
}

/// Short measurements, each preceded by the floor.
struct Slices<'a> {
    time: Duration,
    disk: &'a mut Floor,
}

impl<'a> Slices<'a> {
    fn of(bench: &Bench, disk: &'a mut Floor) -> Self {
        let time = bench.time / SLICES;
        Self { time, disk }
    }

    /// Measures `job` against synced writes of `bytes`, each worth `count` units.
    fn take(
        &mut self,
        bytes: usize,
        count: usize,
        mut job: impl FnMut() -> Result<f64>,
    ) -> Result<Vec<Paired>> {
        let slice = |_| {
            let floor = self.floor(bytes)?.appends_per_second * float(count as u64);
            let ours = job()?;
            Ok(Paired { ours, floor })
        };
        (0..SLICES).map(slice).collect()
    }

    fn floor(&mut self, bytes: usize) -> Result<FloorRound> {
        self.disk.round(&vec![0x5a; bytes], self.time)
    }
}

/// Measures the logs in alternation.
fn compare(
    bench: &Bench,
    disk: &mut Floor,
    files: Files,
) -> Result<Vec<[Jobs; Subject::ALL.len()]>> {
    let open = |subject: Subject| {
        let name = subject.name();
        bench.run.step(format!("{name}, opened, {}", files.name()));
        let dir = bench.dir(name)?;
        anyhow::Ok((subject.begin(dir.path(), files)?, dir))
    };
    let [a, b, c] = Subject::ALL.map(open);
    // Each log is dropped before its directory.
    let logs = [a?, b?, c?];
    let mut slices = Slices::of(bench, disk);
    let turn = |_| {
        bench
            .run
            .step(format!("the logs in turn, {}", files.name()));
        let [a, b, c] = logs
            .each_ref()
            .map(|(log, _)| jobs(bench, &mut slices, &**log));
        Ok([a?, b?, c?])
    };
    (0..SLICES).map(turn).collect()
}

/// Opens an sq log in an empty directory, with a guard that runs its maintenance.
fn own(dir: &Path, config: LogConfig, files: Files) -> Result<(Log<OsFileSystem>, Box<dyn Debug>)> {
    Ok(match files {
        Files::Written => {
            let turning = Turning::written_again(dir, config)?;
            (turning.log.clone(), Box::new(turning))
        }
        Files::New => {
            let sq = Sq::open_with(dir, config, SEGMENT_BYTES)?;
            (sq.log.clone(), Box::new(sq))
        }
    })
}

fn jobs(bench: &Bench, slices: &mut Slices<'_>, log: &dyn DurableLog) -> Result<Jobs> {
    let (time, record) = (slices.time, bench.value.len());
    let before = slices.floor(record)?;
    let one = repeat(time, || log.append(0, &bench.value))?;
    let eight = callers(log, 8, &bench.value, time)?;
    let sixty_four = callers(log, 64, &bench.value, time)?;
    let after = slices.floor(record)?.appends_per_second;
    let floor = f64::midpoint(before.appends_per_second, after);
    let records = vec![Bytes::from(bench.value.clone()); BATCH_RECORDS];
    let floor_batch = slices.floor(BATCH_RECORDS * record)?.appends_per_second;
    let batches = repeat(time, || log.append_all(0, &records))?;
    let all = float(BATCH_RECORDS as u64);
    let beside = |ours, floor| Paired { ours, floor };
    Ok(Jobs {
        one: beside(one.per_second, before.appends_per_second),
        one_p99: beside(one.latency.p99, before.latency.p99),
        eight: beside(eight, floor),
        sixty_four: beside(sixty_four, floor),
        batches: beside(batches.per_second * all, floor_batch * all),
    })
}

fn one_async(bench: &Bench, time: Duration, log: &Log<OsFileSystem>) -> Result<f64> {
    let runtime = runtime()?;
    let measured = repeat(time, || {
        runtime.block_on(log.append(None, &bench.value, &[], 1))?;
        Ok(())
    })?;
    Ok(measured.per_second)
}

fn one_batch(bench: &Bench, time: Duration, log: &Log<OsFileSystem>) -> Result<f64> {
    let record = Bytes::from(bench.value.clone());
    let parts = vec![record; BATCH_RECORDS];
    let measured = repeat(time, || {
        log.append_batches_blocking(vec![batch(&parts)?])?;
        Ok(())
    })?;
    Ok(measured.per_second * float(BATCH_RECORDS as u64))
}

fn window(bench: &Bench, time: Duration, log: &Log<OsFileSystem>) -> Result<f64> {
    let next = || Ok(Append::record(None, Some(&bench.value), &[], 1)?);
    runtime()?.block_on(windowed(time, log, WINDOW, next))
}

fn large(time: Duration, log: &Log<OsFileSystem>) -> Result<f64> {
    let bytes = Bytes::from(vec![0x5a; LARGE_BYTES]);
    let measured = repeat(time, || {
        log.append_batches_blocking(vec![batch(std::slice::from_ref(&bytes))?])?;
        Ok(())
    })?;
    Ok(measured.per_second)
}

fn large_window(time: Duration, log: &Log<OsFileSystem>) -> Result<f64> {
    let bytes = Bytes::from(vec![0x5a; LARGE_BYTES]);
    let next = || Ok(batch(std::slice::from_ref(&bytes))?.into());
    runtime()?.block_on(windowed(time, log, LARGE_WINDOW, next))
}

/// Keeps a window of appends in flight and returns appends per second.
pub(super) async fn windowed<H: LogWriter<OsFileSystem>>(
    time: Duration,
    log: &Log<OsFileSystem, Direct, H>,
    size: usize,
    next: impl Fn() -> Result<Append>,
) -> Result<f64> {
    let begun = now();
    let mut under_way: VecDeque<Pending<OsFileSystem, Direct, H>> = VecDeque::with_capacity(size);
    let mut count = 0;
    while count == 0 || now().duration_since(begun) < time {
        if under_way.len() >= size
            && let Some(oldest) = under_way.pop_front()
        {
            oldest.await?;
        }
        under_way.push_back(log.submit(next()?).await?);
        count += 1;
    }
    for pending in under_way {
        pending.await?;
    }
    Ok(per_second(count, now().duration_since(begun)))
}

fn floors(rounds: &[Round], table: &mut Table) {
    let row = |name: &str, get: fn(&Round) -> FloorRound| {
        let round = FloorRound::median(&rounds.iter().map(get).collect::<Vec<_>>());
        let latency = round.latency;
        Row::new(format!("disk floor: {name}"))
            .figure(round.appends_per_second, Unit::PerSecond)
            .note(format!(
                "p50 {:.0} us, p99 {:.0}, p99.9 {:.0}, max {:.0}",
                latency.p50, latency.p99, latency.p999, latency.max
            ))
    };
    table.push(row("pwrite and fdatasync, zeroed file, 1 KiB", |r| r.floor));
    table.push(row("64 KiB", |r| r.floor_64k));
    table.push(row("100 KiB", |r| r.floor_batch));
    table.push(row("128 KiB", |r| r.floor_half));
    table.push(row("1 MiB", |r| r.floor_large));
    table.push(row("100 KiB, in unwritten extents", |r| r.fresh_batch));
    table.push(row("128 KiB, in unwritten extents", |r| r.fresh_half));
    table.push(row("1 MiB, in unwritten extents", |r| r.fresh_large));
}

fn no_log(rounds: &[Round], table: &mut Table) {
    for (at, callers) in [8, 64].into_iter().enumerate() {
        let beside = |round: &Round| Paired {
            ours: round.no_log.get(at).copied().unwrap_or(f64::NAN),
            floor: round.floor.appends_per_second,
        };
        let job = format!("{callers} callers, bare group commit");
        let (row, ratio) = row(job, rounds.iter().map(beside), Unit::PerSecond);
        table.push(row.ratio(ratio));
    }
}

/// A row of medians, and the median of the ratios.
fn row(job: String, rounds: impl Iterator<Item = Paired> + Clone, unit: Unit) -> (Row, f64) {
    let row = Row::new(job)
        .beside(median(rounds.clone().map(|b| b.floor)), unit)
        .figure(median(rounds.clone().map(|b| b.ours)), unit);
    (row, median(rounds.map(|b| b.ours / b.floor)))
}

/// The rows for one kind of file.
struct Rows<'a> {
    rounds: &'a [Round],
    files: Files,
}

impl<'a> Rows<'a> {
    fn sides(&self) -> impl Iterator<Item = &'a Side> + Clone {
        let files = self.files;
        self.rounds.iter().map(move |round| match files {
            Files::Written => &round.written,
            Files::New => &round.new,
        })
    }

    fn name(&self, job: &str) -> String {
        format!("{job}, {}", self.files.name())
    }

    /// Adds a row per log. sq's targets are its ratios to the floor and to the best other log.
    fn compare(
        &self,
        table: &mut Table,
        job: &str,
        get: fn(&Jobs) -> Paired,
        to_floor: f64,
        to_best: Option<f64>,
    ) {
        let slices = self.sides().flat_map(|side| &side.logs);
        for (at, subject) in Subject::ALL.into_iter().enumerate() {
            let job = format!("{}, {}", self.name(job), subject.name());
            let ours = slices.clone().filter_map(|logs| logs.get(at)).map(get);
            let (row, ratio) = row(job, ours, Unit::PerSecond);
            table.push(if subject == Subject::Sq {
                row.judge(ratio, Unit::Times, Target::AtLeast(to_floor))
            } else {
                row.ratio(ratio)
            });
        }
        if let Some(target) = to_best {
            // In the same slice, in files of the same kind.
            let ratio = |[okaywal, raft_engine, sq]: &[Jobs; Subject::ALL.len()]| {
                get(sq).ours / get(okaywal).ours.max(get(raft_engine).ours)
            };
            let ratio = median(slices.map(ratio));
            let row = Row::new("... vs best other log");
            table.push(row.judge(ratio, Unit::Times, Target::AtLeast(target)));
        }
    }

    fn judge(&self, table: &mut Table, job: &str, get: fn(&Side) -> &[Paired], target: f64) {
        let slices = self.sides().flat_map(get).copied();
        let (row, ratio) = row(self.name(job), slices, Unit::PerSecond);
        table.push(row.judge(ratio, Unit::Times, Target::AtLeast(target)));
    }

    fn one_caller(&self, table: &mut Table) {
        self.compare(table, "1 caller", |jobs| jobs.one, 0.95, None);
        let slices = self.sides().flat_map(|side| &side.logs);
        let p99 = slices.map(|[.., sq]| sq.one_p99);
        let job = self.name("1 caller") + ", sq, p99";
        let (row, ratio) = row(job, p99, Unit::Microseconds);
        table.push(row.judge(ratio, Unit::Times, Target::AtMost(1.15)));
        let job = "1 caller, asynchronous handle";
        self.judge(table, job, |side| &side.one_async, 0.8);
    }

    fn many_callers(&self, table: &mut Table) {
        self.compare(table, "8 callers", |jobs| jobs.eight, 5.0, Some(1.5));
        let job = "64 callers";
        self.compare(table, job, |jobs| jobs.sixty_four, 18.0, Some(1.4));
    }

    fn batches(&self, table: &mut Table) {
        let job = "batches of 100 records";
        self.compare(table, job, |jobs| jobs.batches, 0.95, Some(1.35));
        let job = "one frame of 100 parts";
        self.judge(table, job, |side| &side.one_batch, 0.95);
        let records = float(BATCH_RECORDS as u64);
        let floor = |round: &Round| round.fresh_batch.appends_per_second * records;
        self.beside_fresh(table, |side| &side.one_batch, floor);
    }

    fn windows(&self, table: &mut Table) {
        let job = format!("one producer, window {WINDOW}");
        self.judge(table, &job, |side| &side.window, 90.0);
        let halves = self.sides().flat_map(|side| &side.window_halves).copied();
        let job = "... vs half a window at a time".to_owned();
        let (row, ratio) = row(job, halves, Unit::PerSecond);
        table.push(row.ratio(ratio));
        let half = float(WINDOW as u64 / 2);
        let floor = |round: &Round| round.fresh_half.appends_per_second * half;
        self.beside_fresh(table, |side| &side.window, floor);
        let job = "batches of 1 MiB, one at a time";
        self.judge(table, job, |side| &side.large, 0.9);
        let floor = |round: &Round| round.fresh_large.appends_per_second;
        self.beside_fresh(table, |side| &side.large, floor);
        let job = format!("batches of 1 MiB, {LARGE_WINDOW} in flight");
        self.judge(table, &job, |side| &side.large_window, 0.9);
    }

    /// For new files, adds the ratio to the floor in unwritten extents.
    fn beside_fresh(
        &self,
        table: &mut Table,
        get: fn(&Side) -> &[Paired],
        floor: impl Fn(&Round) -> f64,
    ) {
        if self.files == Files::New {
            let rounds = self.sides().zip(self.rounds);
            let ratios = rounds.map(|(side, round)| {
                median(get(side).iter().map(|slice| slice.ours)) / floor(round)
            });
            let row = Row::new("... vs the floor in unwritten extents");
            table.push(row.ratio(median(ratios)));
        }
    }
}
