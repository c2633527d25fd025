//! One Kafka node of a trial. The launcher starts it, and a restart repeats its command line.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{self, Signal};

use super::clock::wait_for;
use super::plan::{Event, Plan};
use crate::broker::create;
use crate::librdkafka::CLIENT_TIMEOUT;
use crate::machine::Pid;
use crate::subprocess::Subprocess;

pub(super) const HEAP: &str = "1G";

pub(super) struct KafkaNode {
    pid: Pid,
    command_line: Vec<String>,
    log: PathBuf,
    restarted: Option<Subprocess>,
}

impl KafkaNode {
    pub(super) fn adopt(pid: Pid, dir: &Path) -> Result<Self> {
        Ok(Self {
            pid,
            command_line: pid.command_line()?,
            log: dir.join(format!("restarted-{}.log", pid.0)),
            restarted: None,
        })
    }

    pub(super) fn stop(&self) -> Result<()> {
        let pid = process::Pid::from_raw(self.pid.0.try_into()?).context("no process id")?;
        process::kill_process(pid, Signal::TERM)?;
        // Its parent reaps it only at the end, and until then it has an empty command line.
        let has_exited = wait_for(CLIENT_TIMEOUT, || Ok(self.pid.command_line()?.is_empty()))?;
        ensure!(has_exited, "Kafka did not stop after SIGTERM");
        Ok(())
    }

    pub(super) fn start_again(&mut self) -> Result<()> {
        let (java, arguments) = self.command_line.split_first().context("no command line")?;
        let log = create(&self.log)?;
        let child = Command::new(java)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        self.pid = Pid(child.id());
        self.restarted = Some(Subprocess(child));
        Ok(())
    }
}

/// The settings that make Kafka start an event's work at once, and then the plan's own.
pub(super) fn settings(plan: &Plan) -> Vec<String> {
    let needed: &[&str] = match plan.event {
        Event::Compaction => &["log.cleaner.backoff.ms=200"],
        Event::Retention => &[
            "log.retention.check.interval.ms=500",
            "log.initial.task.delay.ms=0",
            "log.segment.delete.delay.ms=0",
        ],
        _ => &[],
    };
    let needed = needed.iter().map(ToString::to_string);
    needed.chain(plan.settings.iter().cloned()).collect()
}
