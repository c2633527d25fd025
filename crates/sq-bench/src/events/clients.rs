//! Runs the steady clients in a process of their own, and collects their samples.
//!
//! The process gets `BOOTSTRAP PARTITIONS RATE [KEY=VALUE...]`, and exits when its input ends. For each operation it
//! prints `KIND START SECONDS`, where the start is on a clock of its own.

use std::io::{BufRead as _, BufReader};
use std::process::{ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tempfile::TempDir;

use super::clock::{Window, seconds, wait_for};
use super::plan::{Client, Plan};
use super::samples::{Kind, Sample, Samples};
use crate::broker::{create, log, read_log};
use crate::subprocess::Subprocess;

const JAVA_SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/events/SteadyClients.java");
/// A cold Kafka first creates 100 partitions for offsets and transactions.
const START_LIMIT: Duration = Duration::from_mins(2);

pub(super) struct Clients {
    process: Subprocess,
    lines: Receiver<Result<Sample>>,
    samples: Samples,
    /// The directory with their error output.
    dir: TempDir,
}

impl Clients {
    /// Returns once each client has completed an operation.
    pub(super) fn start(plan: &Plan, bootstrap: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut child = program(&plan.client)?
            .args([
                bootstrap,
                &plan.partitions.to_string(),
                &plan.rate.to_string(),
            ])
            .args(
                plan.client_settings
                    .iter()
                    .map(|s| format!("{}={}", s.key, s.value)),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(create(&log(dir.path()))?)
            .spawn()
            .map(Subprocess)?;
        let output = child.0.stdout.take().context("stdout is not piped")?;
        let (sender, lines) = channel();
        thread::Builder::new()
            .name("steady-samples".to_owned())
            .spawn(move || forward(output, &sender))?;
        let mut clients = Self {
            process: child,
            lines,
            samples: Samples {
                rate: plan.rate,
                ..Samples::default()
            },
            dir,
        };
        let has_started = wait_for(START_LIMIT, || {
            let all = &clients.collect()?.all;
            let has_sample = |kind| all.iter().any(|sample| sample.kind == kind);
            Ok(Kind::LATENCIES.into_iter().all(has_sample))
        })?;
        ensure!(
            has_started,
            "the clients did not start: {}",
            clients.errors()?
        );
        Ok(clients)
    }

    /// Waits up to `limit` for the operations that began in the window.
    pub(super) fn finish(mut self, window: &Window, limit: Duration) -> Result<Samples> {
        wait_for(limit, || Ok(self.collect()?.is_complete(window)))?;
        Ok(self.samples)
    }

    fn collect(&mut self) -> Result<&Samples> {
        if let Some(status) = self.process.0.try_wait()? {
            bail!("the clients stopped with {status}: {}", self.errors()?);
        }
        for sample in self.lines.try_iter() {
            self.samples.all.push(sample?);
        }
        self.samples.taken_at = seconds();
        Ok(&self.samples)
    }

    fn errors(&self) -> Result<String> {
        Ok(read_log(self.dir.path())?.trim().to_owned())
    }
}

fn program(client: &Client) -> Result<Command> {
    match client {
        Client::Librdkafka => {
            let mut command = Command::new(std::env::current_exe()?);
            command.arg("steady-clients");
            Ok(command)
        }
        Client::Java(launcher) => {
            let mut command = launcher.java()?;
            // The optimizing compiler would take a core from the brokers for the whole trial.
            command.args(["-XX:TieredStopAtLevel=1", JAVA_SOURCE]);
            Ok(command)
        }
    }
}

/// Moves each sample to this process's clock. One offset for all keeps the producer's schedule even.
fn forward(output: ChildStdout, sender: &Sender<Result<Sample>>) {
    let mut offset = None;
    for line in BufReader::new(output).lines().map_while(Result::ok) {
        let sample = line.parse().map(|sample: Sample| Sample {
            start: sample.start + *offset.get_or_insert(seconds() - sample.start - sample.seconds),
            ..sample
        });
        if sender.send(sample).is_err() {
            return;
        }
    }
}
