//! `events`: what steady clients see while the brokers do other work, or go through a planned event.
//!
//! A *trial* measures one event, on one subject and with one client library:
//!
//! 1. New brokers start on modelled disks without limits, and get the topics and old records that the event needs.
//! 2. The steady clients start and warm up. The disks get their limits.
//! 3. The clients are measured at rest, and then during the event.
//!
//! If a trial was short of CPU, the event's trials are repeated on slower disks. Work that has a rate then runs once
//! more without the clients.

mod admin;
mod background;
mod backlog;
mod brokers;
mod clients;
mod clock;
mod counters;
mod course;
mod cpu;
mod kafka_node;
mod neighbours;
mod plan;
mod planned;
mod quiet;
mod report;
mod samples;
mod sq_node;
pub(crate) mod steady;
mod trial;
mod usage;

use std::io::Write as _;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::builder::Resettable;
use clap::{ValueEnum, value_parser};

use crate::disk::{self, Spec};
use crate::launcher::Launcher;
use crate::librdkafka::Setting;
use crate::run::Run;
use crate::table::Table;
use crate::{broker, interrupt, machine, plot};
use plan::{Client, Subject};
pub(crate) use plan::{Event, Plan};
use trial::Outcome;
pub(crate) use trial::{measure, measure_with};

/// Arguments of `events`.
#[derive(Debug, clap::Args)]
#[command(
    mut_args(|arg| arg.requires(Resettable::Reset)),
    mut_arg("disk", |arg| arg.default_value("ext4"))
)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Args {
    #[command(flatten)]
    broker: broker::Args,
    /// Events to measure [default: all].
    #[arg(long, value_delimiter = ',')]
    events: Vec<Event>,
    /// Brokers to start.
    #[arg(long, value_delimiter = ',', default_value = "sq,kafka")]
    subjects: Vec<Kind>,
    /// A second sq binary to compare with.
    #[arg(long, value_name = "PATH")]
    beside: Option<PathBuf>,
    /// Modes to run.
    #[arg(long, value_delimiter = ',', default_value = "cluster")]
    modes: Vec<Mode>,
    /// Libraries of the steady clients.
    #[arg(long, value_delimiter = ',', default_value = "librdkafka")]
    clients: Vec<Library>,
    /// Partitions of the steady producer.
    #[arg(long, default_value_t = 120, value_parser = value_parser!(i32).range(1..=100_000))]
    partitions: i32,
    /// Its records per second, over all partitions.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// The fewest seconds of warm-up for the clients [default: 3, or 15 with Kafka or Java].
    #[arg(long, value_name = "SECONDS", value_parser = value_parser!(u64).range(..=3_600))]
    warm_up: Option<u64>,
    /// Seconds at rest before each event.
    #[arg(long, value_name = "SECONDS", default_value_t = 4, value_parser = value_parser!(u64).range(1..=3_600))]
    rest_seconds: u64,
    /// Seconds of the replay. The amount of data in the other events grows with it.
    #[arg(long, default_value_t = 6, value_parser = value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Seconds after which an event, or a step of one, counts as unfinished.
    #[arg(long, value_name = "SECONDS", default_value_t = 120, value_parser = value_parser!(u64).range(1..=3_600))]
    limit_seconds: u64,
    /// Slow the disks by this factor, whatever the CPU does [default: 1, and up to 8 while a trial is short of CPU].
    #[arg(long, value_name = "FACTOR", value_parser = value_parser!(u32).range(1..=100))]
    slowdown: Option<u32>,
    /// Do not run the other work alone, which leaves its rate without a baseline.
    #[arg(long)]
    skip_alone: bool,
    /// The delay each way between sq's brokers.
    #[arg(long, value_name = "MS", default_value_t = 0, value_parser = value_parser!(u32).range(..=200))]
    peer_delay_ms: u32,
    /// A line of configuration for the subject sq, such as `journal.max_bytes=67108864`.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// A broker setting for Kafka, such as log.flush.interval.messages=1.
    #[arg(long, value_name = "KEY=VALUE")]
    kafka_set: Vec<String>,
    /// A setting for the steady clients, such as linger.ms=0.
    #[arg(long, value_name = "KEY=VALUE")]
    client_set: Vec<Setting>,
    /// Put the bucket of `upload` on the first broker's disk.
    #[arg(long)]
    bucket_on_disk: bool,
    /// Set write.caching=true on sq's bulk topic.
    #[arg(long)]
    cache_bulk: bool,
    /// Set write.caching=true on the topic of sq's steady producer.
    #[arg(long)]
    cache_steady: bool,
    /// Where to draw EVENT-MODE.svg.
    #[arg(long, value_name = "DIR", default_value = ".")]
    plots: PathBuf,
    #[command(flatten)]
    disks: disk::Options,
    /// Put the journal of each sq broker on a second such disk. Kafka keeps one disk.
    #[arg(long)]
    journal_disk: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    Sq,
    /// Apache Kafka with its defaults. Needs python3, Java and Maven.
    Kafka,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// One broker.
    Standalone,
    /// Three brokers and replication factor 3.
    Cluster,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Library {
    Librdkafka,
    /// Kafka's own. Needs python3, a JDK and Maven.
    Java,
}

struct Bench<'a> {
    args: &'a Args,
    /// Each with its name and settings.
    subjects: Vec<(String, Subject, &'a [String])>,
    clients: Vec<(String, Client)>,
    disk: Option<Spec>,
    run: Run,
    failures: Vec<String>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    machine::allow_open_files()?;
    let events = if args.events.is_empty() {
        Event::value_variants()
    } else {
        &args.events
    };
    let mut bench = Bench {
        args,
        disk: args.disks.spec()?,
        subjects: args.subjects()?,
        clients: args.clients()?,
        run: args
            .broker
            .begin_without_sq((events.len() * args.modes.len()) as u64)?,
        failures: Vec::new(),
    };
    broker::create_dir(&args.plots)?;
    interrupt::catch();
    for &mode in &args.modes {
        for &event in events {
            bench.compare(event, mode)?;
        }
    }
    writeln!(std::io::stdout(), "{}", bench.run.finish()?)?;
    ensure!(bench.failures.is_empty(), "{}", bench.failures.join("\n"));
    Ok(())
}

impl Args {
    fn subjects(&self) -> Result<Vec<(String, Subject, &[String])>> {
        let sq = |binary: &Path| {
            ensure!(
                binary.is_file(),
                "{} is not a file; give the path of an sq binary",
                binary.display()
            );
            // Without a directory, the name would be looked up in PATH.
            Ok(Subject::Sq(std::path::absolute(binary)?))
        };
        let mut subjects = Vec::new();
        if self.subjects.contains(&Kind::Sq) {
            subjects.push((
                "sq".to_owned(),
                sq(&self.broker.sq()?)?,
                self.set.as_slice(),
            ));
        }
        if let Some(path) = &self.beside {
            let name = path.file_name().unwrap_or_default().display();
            subjects.push((format!("beside ({name})"), sq(path)?, &[]));
        }
        if self.subjects.contains(&Kind::Kafka) {
            let name = format!("Kafka {}", Launcher::fetch()?.version);
            subjects.push((name, Subject::Kafka, &self.kafka_set));
        }
        Ok(subjects)
    }

    fn clients(&self) -> Result<Vec<(String, Client)>> {
        let clients = self.clients.iter().map(|library| {
            let client = match library {
                Library::Librdkafka => Client::Librdkafka,
                Library::Java => Client::Java(Launcher::fetch()?),
            };
            Ok((name(library), client))
        });
        clients.collect()
    }
}

impl Bench<'_> {
    /// A title and a plan for each subject and client.
    fn plans(&self, event: Event, mode: Mode, slowdown: NonZeroU32) -> Vec<(String, Plan)> {
        let args = self.args;
        let mut plans = Vec::new();
        for (subject_name, subject, settings) in &self.subjects {
            for (client_name, client) in &self.clients {
                let has_jvm =
                    matches!(subject, Subject::Kafka) || matches!(client, Client::Java(_));
                let warm_up = if has_jvm { 15 } else { 3 };
                let plan = Plan {
                    event,
                    subject: subject.clone(),
                    settings: settings.to_vec(),
                    brokers: if mode == Mode::Cluster { 3 } else { 1 },
                    peer_delay_ms: args.peer_delay_ms,
                    disk: self.disk,
                    has_journal_disk: args.journal_disk,
                    has_bucket_on_disk: args.bucket_on_disk,
                    caches_bulk: args.cache_bulk,
                    caches_steady: args.cache_steady,
                    slowdown,
                    client: client.clone(),
                    client_settings: args.client_set.clone(),
                    partitions: args.partitions,
                    rate: args.rate,
                    warm_up: Duration::from_secs(args.warm_up.unwrap_or(warm_up)),
                    rest: Duration::from_secs(args.rest_seconds),
                    period: Duration::from_secs(args.seconds),
                    limit: Duration::from_secs(args.limit_seconds),
                };
                let title = format!(
                    "{}, {}, {subject_name}, {client_name}",
                    name(&event),
                    name(&mode)
                );
                plans.push((title, plan));
            }
        }
        plans
    }

    /// Prints a table for each trial, and draws those of the last attempt. All trials of an attempt have the same disks.
    fn compare(&mut self, event: Event, mode: Mode) -> Result<()> {
        let file = format!("{}-{}.svg", name(&event), name(&mode));
        self.run.step(name(&event));
        let mut slowdown = NonZeroU32::try_from(self.args.slowdown.unwrap_or(1))?;
        loop {
            let trials = self.attempt(event, mode, slowdown)?;
            let wanted = trials.iter().filter_map(|(_, _, outcome)| {
                cpu::next_slowdown(slowdown, outcome.rest.usage.cpu, outcome.event.usage.cpu)
            });
            let next = wanted.max().filter(|_| self.args.slowdown.is_none());
            let mut panels = Vec::new();
            for (title, plan, outcome) in &trials {
                self.print(title, plan, outcome, next.is_none())?;
                panels.push(outcome.panel(&format!("{title}, slowdown {slowdown}")));
            }
            match next {
                Some(next) => slowdown = next,
                None if panels.is_empty() => return Ok(()),
                None => return plot::draw(&self.args.plots.join(file), &panels),
            }
        }
    }

    fn attempt(
        &mut self,
        event: Event,
        mode: Mode,
        slowdown: NonZeroU32,
    ) -> Result<Vec<(String, Plan, Outcome)>> {
        let mut trials = Vec::new();
        for (title, plan) in self.plans(event, mode, slowdown) {
            if let Some(reason) = plan.obstacle() {
                self.run.say(&format!("{title}: skipped, because {reason}"));
            } else if let Some(outcome) = self.keep(&title, measure(&plan, self.run.dir()))? {
                trials.push((title, plan, outcome));
            }
        }
        Ok(trials)
    }

    /// One failed trial must not discard the results of the others.
    fn keep<T>(&mut self, title: &str, result: Result<T>) -> Result<Option<T>> {
        // Ctrl-C also stops sq, so the figures or the error would be wrong.
        interrupt::check()?;
        let failure = result
            .as_ref()
            .err()
            .map(|error| format!("{title}: {error:#}"));
        self.failures.extend(failure);
        Ok(result.ok())
    }

    fn print(&mut self, title: &str, plan: &Plan, outcome: &Outcome, is_last: bool) -> Result<()> {
        let limits = plan.limits()?;
        let mut table = Table::new(format!(
            "{title}: disks of {:?}, {} IOPS and {} MB/s (slowdown {})",
            limits.latency,
            limits.iops,
            limits.bandwidth() / 1e6,
            plan.slowdown
        ));
        for row in outcome.rows(plan) {
            table.push(row);
        }
        if plan.event.is_work() {
            let mut alone = None;
            if is_last && !self.args.skip_alone {
                let result = trial::measure_alone(plan, self.run.dir());
                alone = self.keep(&format!("{title}, alone"), result)?;
            }
            table.push(report::work_row(&outcome.course, alone.as_ref()));
        }
        Ok(writeln!(std::io::stdout(), "{table}")?)
    }
}

/// A value's name on the command line.
fn name(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map_or_default(|value| value.get_name().to_owned())
}
