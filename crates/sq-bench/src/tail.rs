//! A consumer subprocess, so that its CPU time is counted separately.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::librdkafka;
use crate::machine::Pid;
use crate::subprocess::Subprocess;

/// Arguments of the consumer.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    bootstrap: String,
    topic: String,
    end: u64,
}

/// Reads up to `end` and prints the CPU time used, in microseconds.
pub(crate) fn run(args: &Args) -> Result<()> {
    librdkafka::consume(&args.bootstrap, &args.topic, 0, args.end, &[])?;
    let cpu = Pid::this().cpu_time()?;
    writeln!(std::io::stdout(), "{}", cpu.as_micros())?;
    Ok(())
}

/// The consumer's process.
#[derive(Debug)]
pub(crate) struct Tail(Subprocess);

impl Tail {
    pub(crate) fn start(bootstrap: &str, topic: &str, end: u64) -> Result<Self> {
        let process = Command::new(std::env::current_exe()?)
            .args(["tail", bootstrap, topic, &end.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map(Subprocess)?;
        Ok(Self(process))
    }

    /// Waits for the consumer to finish and returns its CPU time.
    pub(crate) fn finish(mut self) -> Result<Duration> {
        let line = self.0.first_line()?;
        let status = self.0.0.wait()?;
        ensure!(status.success(), "the consumer failed");
        Ok(Duration::from_micros(line.parse()?))
    }
}
