//! `kafka`: the same jobs on sq and on Apache Kafka.
//!
//! A *subject* is a broker with its settings, and a *mode* is standalone or a cluster. In each round and mode, the
//! subjects take turns at a *session*:
//!
//! 1. The subject's brokers start on empty directories, and are warmed up.
//! 2. Each job warms up its own load, has the dirty pages written back, and measures.
//! 3. The brokers are killed and their data is deleted, before the next subject starts.
//!
//! With `--disk`, each broker of a session gets a modelled disk of its own.

mod brokers;
mod chart;
mod cost;
mod cost_clients;
mod cost_raw;
mod cost_reads;
mod cost_tls;
mod disk_jobs;
mod failover;
mod faults;
mod job;
mod loads;
mod meter;
mod monitor;
mod perf;
mod report;
mod results;
mod session;
mod share;
mod subject;
mod traffic;
mod usage;

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use clap::{ValueEnum as _, value_parser};

use crate::disk::{self, Disk, Spec};
use crate::launcher::Launcher;
use crate::run::Run;
use crate::stalls::syncs::Syncs;
use crate::time::now;
use crate::writes::parse_seconds;
use crate::writes::producer::resolve;
use crate::{broker, interrupt, machine};
use job::Job;
use results::{Outcome, Results, Turn};
use session::Session;
use subject::{Kind, Mode, Subject};

/// Arguments of `kafka`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: broker::Args,
    /// Brokers to start. The first is compared with the others [default: all, or none with --bootstrap].
    #[arg(long, value_delimiter = ',')]
    subjects: Vec<Kind>,
    /// A second sq binary to compare with.
    #[arg(long, value_name = "PATH")]
    beside: Option<PathBuf>,
    /// A running broker to measure; repeat it to compare several. Topics named sq-bench-* are created and deleted.
    #[arg(long, value_name = "HOST:PORT", value_parser = resolve, conflicts_with = "disk")]
    bootstrap: Vec<SocketAddr>,
    /// Modes to run [default: both].
    #[arg(long, value_delimiter = ',')]
    modes: Vec<Mode>,
    /// Jobs to run [default: those of --disk or --cost, or else all others].
    #[arg(long, value_delimiter = ',')]
    jobs: Vec<Job>,
    /// Measure the brokers' CPU time on each common load. Compaction and deletion get no delay or rate limit.
    #[arg(long, conflicts_with_all = ["disk", "bootstrap"])]
    cost: bool,
    /// Rounds, each on new brokers [default: 3].
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Seconds per measurement, up to 3,600. The wide, tail and share-latency jobs run 4 times as long, the fixed rate 5 times, the disk-* jobs but disk-restart at least 6 times, and the slow disk 12 times [default: 1].
    #[arg(long, value_parser = parse_period)]
    seconds: Option<Duration>,
    /// Seconds of warm-up before each measurement, and up to 15 times as many after a start. sq gets at most 0.5 [default: 1].
    #[arg(long, value_name = "SECONDS", value_parser = parse_period)]
    warm_up: Option<Duration>,
    /// One short round, to check that the jobs work. The figures are not meaningful.
    #[arg(long)]
    quick: bool,
    /// Records per second in the fixed-rate and disk-failover jobs.
    #[arg(long, default_value_t = 2_000, value_parser = value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Partitions in the disk-failover job.
    #[arg(long, value_name = "COUNT", default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=100_000))]
    failover_partitions: u32,
    /// A line of configuration for both sq subjects, such as journal.enabled=false.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// A broker setting for both Kafka subjects, such as num.replica.fetchers=2.
    #[arg(long, value_name = "KEY=VALUE")]
    kafka_set: Vec<String>,
    /// The heap of each Kafka broker.
    #[arg(long, value_name = "SIZE", default_value = "1G")]
    kafka_heap: String,
    /// Where to draw the chart.
    #[arg(long, value_name = "PATH", default_value = "kafka.svg")]
    plot: PathBuf,
    #[command(flatten)]
    disks: disk::Options,
    /// Put the journal of each sq broker on a second such disk. Kafka keeps one disk.
    #[arg(long, requires = "disk")]
    journal_disk: bool,
}

fn parse_period(text: &str) -> Result<Duration> {
    let period = parse_seconds(text)?;
    ensure!(period <= Duration::from_hours(1), "must be at most 3600");
    Ok(period)
}

impl Args {
    fn rounds(&self) -> u32 {
        self.rounds.unwrap_or(if self.quick { 1 } else { 3 })
    }

    fn period(&self) -> Duration {
        let default_ms = if self.quick { 250 } else { 1_000 };
        self.seconds.unwrap_or(Duration::from_millis(default_ms))
    }

    fn warm_up(&self) -> Duration {
        let default_ms = if self.quick { 200 } else { 1_000 };
        self.warm_up.unwrap_or(Duration::from_millis(default_ms))
    }

    fn jobs(&self) -> Result<Vec<Job>> {
        let mut defaults = Job::value_variants().to_vec();
        defaults.retain(|job| job.is_default(self.disks.is_set(), self.cost));
        if let Some(job) = self.jobs.iter().find(|job| job.is_cost()) {
            ensure!(self.cost, "the job {} needs --cost", name(job));
        }
        for job in self.jobs.iter().filter(|job| job.needs_disk()) {
            ensure!(
                self.disks.is_set(),
                "the job {} needs a modelled disk; add --disk ext4",
                name(job)
            );
        }
        Ok(chosen(&self.jobs, &defaults))
    }

    /// The user's settings, and those of `--cost` that they do not replace.
    fn settings(&self, given: &[String], for_cost: &[&str]) -> Vec<String> {
        let key = |line: &str| line.split('=').next().map(|key| key.trim().to_owned());
        let is_needed = |line: &&&str| self.cost && given.iter().all(|own| key(own) != key(line));
        let needed = for_cost.iter().filter(is_needed).map(ToString::to_string);
        needed.chain(given.iter().cloned()).collect()
    }

    fn kinds(&self) -> Vec<Kind> {
        if self.subjects.is_empty() && !self.bootstrap.is_empty() {
            return Vec::new();
        }
        chosen(&self.subjects, Kind::value_variants())
    }
}

/// The named values without repeats, or else all.
fn chosen<T: Copy + PartialEq>(named: &[T], all: &[T]) -> Vec<T> {
    let mut values = Vec::new();
    for value in if named.is_empty() { all } else { named } {
        if !values.contains(value) {
            values.push(*value);
        }
    }
    values
}

struct Bench<'a> {
    args: &'a Args,
    run: Run,
    /// `None` if nothing in the run needs Java.
    launcher: Option<Launcher>,
    disk: Option<Spec>,
    /// Set if a job needs TLS.
    certificate: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    machine::allow_open_files()?;
    let (kinds, modes) = (args.kinds(), chosen(&args.modes, Mode::value_variants()));
    let (jobs, disk) = (args.jobs()?, args.disks.spec()?);
    let needs_java =
        kinds.iter().any(|kind| kind.is_kafka()) || jobs.iter().any(|job| job.needs_java());
    let launcher = needs_java.then(Launcher::fetch).transpose()?;
    let subjects = Subject::all(args, &kinds)?;
    let turns = subject::turns(args.rounds(), &modes, subjects.len());
    let run = args.broker.begin_without_sq(turns.len() as u64)?;
    let needs_tls = jobs.iter().any(|job| job.needs_tls());
    let certificate = needs_tls.then(|| cost_tls::make_certificate(run.dir()));
    let bench = Bench {
        args,
        certificate: certificate.transpose()?,
        run,
        launcher,
        disk,
    };
    interrupt::catch();
    let description = disk.map(|spec| bench.describe(spec, &modes)).transpose()?;

    let (began, mut results) = (now(), Results::new(subjects.iter().map(|s| s.name.clone())));
    for turn in turns.into_iter().take_while(|_| interrupt::check().is_ok()) {
        if let Some(subject) = subjects.get(turn.subject) {
            bench.take_turn(turn, subject, &jobs, &mut results)?;
        }
    }
    let mut footer = bench.footer(now() - began)?;
    if let Some(description) = description {
        results.compare_modes();
        footer = format!("{footer}\n\n{description}");
    }
    let table = report::markdown(&results, args.bootstrap.is_empty());
    writeln!(std::io::stdout(), "{table}\n{footer}")?;
    chart::draw(&args.plot, &results, args.bootstrap.is_empty())?;
    interrupt::check()?;
    ensure!(!results.has_failures(), "some jobs failed");
    Ok(())
}

impl Bench<'_> {
    /// Measures the model on a disk of its own.
    fn describe(&self, spec: Spec, modes: &[Mode]) -> Result<String> {
        let brokers = modes.iter().map(|mode| mode.brokers()).max().unwrap_or(1);
        let disks = brokers * (1 + u8::from(self.args.journal_disk));
        let disk = Disk::mount(spec, &self.run.dir().join("probe-disk"))?;
        let description = disk::probe::describe(&disk, spec, disks)?;
        self.run.say(&description);
        Ok(description)
    }

    /// Runs the jobs of one subject in one round and mode.
    fn take_turn(
        &self,
        turn: Turn,
        subject: &Subject,
        jobs: &[Job],
        results: &mut Results,
    ) -> Result<()> {
        let title = format!(
            "round {}, {}, {}",
            turn.round + 1,
            name(&turn.mode),
            subject.name
        );
        self.run.step(title.clone());
        let mut last = now();
        let mut record = |job: Job, outcome: Outcome| {
            // Ctrl-C also stops sq, so the figures or the error would be wrong.
            if interrupt::check().is_ok() {
                let seconds = (now() - std::mem::replace(&mut last, now())).as_secs_f64();
                let summary = report::progress(&outcome);
                self.run.say(&format!(
                    "{title}, {} ({seconds:.1} s): {summary}",
                    name(&job)
                ));
                results.push(turn, job, outcome);
            }
        };
        let mut runnable = Vec::new();
        for job in job::in_order(jobs, turn.mode) {
            match subject.obstacle(job, turn.mode) {
                Some(reason) => record(job, Outcome::Skipped(reason)),
                None => runnable.push(job),
            }
        }
        let (slow, others): (Vec<_>, Vec<_>) = runnable
            .iter()
            .partition(|job| matches!(job, Job::SlowDisk | Job::DiskSyncs));
        // What one job leaves in sq's journal would take the disk from the next. The memory job needs one session.
        let is_isolated = self.disk.is_some() && subject.is_sq();
        let has_memory = others.contains(&Job::Memory);
        let shares_session = |next| match next {
            Job::DiskFailover => false,
            Job::DiskRestart => !is_isolated,
            _ => !is_isolated || has_memory,
        };
        for jobs in others.chunk_by(|_, next| shares_session(*next)) {
            self.sessions(subject, turn.mode, jobs, None, &mut record);
        }
        if slow.is_empty() {
            return Ok(());
        }
        // The filter adds to the cost of every sync and cannot be removed, so it gets a thread and brokers of its own.
        thread::scope(|scope| {
            let filtered = scope.spawn(|| match Syncs::intercept() {
                Ok(syncs) => self.sessions(subject, turn.mode, &slow, Some(&syncs), &mut record),
                Err(error) => {
                    for job in &slow {
                        record(*job, Outcome::failed(&error));
                    }
                }
            });
            filtered
                .join()
                .map_err(|_| anyhow!("a job with delayed syncs panicked"))
        })
    }

    /// Runs the jobs in one session. After a failure, whose backlog would distort them, the rest get a new one.
    fn sessions(
        &self,
        subject: &Subject,
        mode: Mode,
        jobs: &[Job],
        syncs: Option<&Syncs>,
        record: &mut impl FnMut(Job, Outcome),
    ) {
        let mut pending = jobs
            .iter()
            .copied()
            .take_while(|_| interrupt::check().is_ok())
            .peekable();
        let mut is_restart = false;
        while pending.peek().is_some() {
            let mut session = match Session::start(self, subject, mode, syncs) {
                Ok(session) => session,
                Err(error) => return pending.for_each(|job| record(job, Outcome::failed(&error))),
            };
            for job in pending.by_ref() {
                if job == Job::Memory && is_restart {
                    record(
                        job,
                        Outcome::Skipped("the brokers were restarted after a failed job"),
                    );
                    continue;
                }
                let figures = job.run(&mut session);
                // A failed disk voids the figures, and explains an error better than the broker can.
                let counts = session.meter.disks.as_ref().map(|disks| disks.counts());
                match counts.transpose().and(figures) {
                    Ok(figures) => record(
                        job,
                        Outcome::Measured(figures, session.meter.take_compiler_cores()),
                    ),
                    Err(error) => {
                        record(job, Outcome::failed(&error));
                        break;
                    }
                }
            }
            is_restart = true;
        }
    }

    /// What a reader needs to repeat the run.
    fn footer(&self, took: Duration) -> Result<String> {
        let has_kafka = self.args.kinds().iter().any(|kind| kind.is_kafka());
        let launcher = self.launcher.as_ref().filter(|_| has_kafka);
        let kafka = launcher.map(|launcher| format!(", Kafka {}", launcher.version));
        let arguments: Vec<_> = std::env::args_os().skip(1).collect();
        Ok(format!(
            "`sq-bench {}`. Rounds: {}. Seconds: {}, after a warm-up of {}. {} cores{}, {:.0} minutes, {}.",
            arguments.join(" ".as_ref()).display(),
            self.args.rounds(),
            self.args.period().as_secs_f64(),
            self.args.warm_up().as_secs_f64(),
            thread::available_parallelism()?,
            kafka.unwrap_or_default(),
            took.as_secs_f64() / 60.0,
            self.run.finish()?
        ))
    }
}

/// A value's name on the command line.
fn name(value: &impl clap::ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map_or_default(|value| value.get_name().to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::{Args, Job, Result};

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: Args,
    }

    fn jobs(flags: &str) -> Result<Vec<Job>> {
        Cli::try_parse_from(["kafka"].into_iter().chain(flags.split_whitespace()))?
            .args
            .jobs()
    }

    #[test]
    fn the_default_jobs_depend_on_the_disk() {
        let (local, modelled) = (jobs("").unwrap(), jobs("--disk xfs").unwrap());
        assert!(local.contains(&Job::SlowDisk) && !local.contains(&Job::Disk1));
        assert!(modelled.contains(&Job::Disk1) && !modelled.contains(&Job::Single));
        let cost = jobs("--cost").unwrap();
        assert!(cost.contains(&Job::Lz4) && cost.contains(&Job::Wide100));
        assert!(!cost.contains(&Job::Single) && !local.contains(&Job::Lz4));
        assert_eq!(jobs("--disk ext4 --jobs single").unwrap(), [Job::Single]);
    }

    #[test]
    fn bad_disk_flags_are_refused() {
        for (flags, expected) in [
            ("--jobs disk-100", "add --disk"),
            ("--jobs lz4", "needs --cost"),
            ("--cost --disk ext4", "cannot be used with"),
            ("--journal-disk", "--disk <"),
            ("--disk-iops 500", "--disk <"),
            ("--disk zfs", "invalid value"),
            ("--disk ext4 --disk-iops 0", "invalid value"),
            ("--disk ext4 --disk-mb-per-second 0", "invalid value"),
            ("--disk ext4 --disk-latency-ms=-1", "between 0 and 1000"),
            ("--disk ext4 --disk-latency-ms NaN", "between 0 and 1000"),
            ("--disk ext4 --bootstrap 127.0.0.1:0", "cannot be used with"),
        ] {
            let error = jobs(flags).unwrap_err().to_string();
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }
}
