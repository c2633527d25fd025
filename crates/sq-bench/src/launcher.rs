//! Fetches and starts Kafka through `reference.py`, the launcher of the differential tests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;

use crate::broker::{create, log, read_log};
use crate::machine::Pid;
use crate::subprocess::Subprocess;

const SCRIPT: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../sq-broker/tests/clients/reference.py"
);

/// The output of `reference.py --fetch`.
#[derive(Clone, Deserialize)]
pub(crate) struct Launcher {
    pub(crate) version: String,
    /// The command line of a tool, up to its main class.
    tools: Vec<String>,
}

/// The output of `reference.py --supervised`.
#[derive(Deserialize)]
struct Ready {
    bootstrap: String,
    pids: BTreeMap<i32, u32>,
    tls: Option<SocketAddr>,
}

/// The launcher's process. It kills Kafka when its input ends, which also happens if this process is killed.
pub(crate) struct Supervisor {
    process: Subprocess,
    /// The first node's TLS listener, if it was given a certificate.
    pub(crate) tls: Option<SocketAddr>,
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        // Waiting closes the input first. An error means that the process is gone.
        let _ = self.process.0.wait();
    }
}

impl Launcher {
    /// Checks the prerequisites, and downloads Kafka unless an earlier run did.
    pub(crate) fn fetch() -> Result<Self> {
        ensure!(
            Path::new(SCRIPT).is_file(),
            "{SCRIPT} is missing; run sq-bench on the machine that has its source tree"
        );
        let version_check = "import sys; sys.exit(sys.version_info < (3, 14))";
        require("Python 3.14 or later", "python3", &["-c", version_check])?;
        require("Java 25 or later", "java", &["--version"])?;
        let output = Command::new("python3").args([SCRIPT, "--fetch"]).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "cannot fetch Kafka: {}",
            stderr.trim()
        );
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Runs one of the main classes behind Kafka's scripts.
    pub(crate) fn tool(&self, class: &str) -> Result<Command> {
        let mut command = self.java()?;
        command.arg(format!("org.apache.kafka.tools.{class}"));
        Ok(command)
    }

    /// A JVM with Kafka's clients and tools on its class path.
    pub(crate) fn java(&self) -> Result<Command> {
        let (java, options) = self
            .tools
            .split_first()
            .context("no command line for the tools")?;
        let mut command = Command::new(java);
        command
            .args(options)
            .arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=error");
        Ok(command)
    }
}

fn require(what: &str, program: &str, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program).args(arguments).output();
    ensure!(
        output.is_ok_and(|output| output.status.success()),
        "Kafka and its tools need {what} on PATH as `{program}`; install it, or leave them out with --subjects, and --jobs or --clients"
    );
    Ok(())
}

/// Starts Kafka in `dir`. Returns its supervisor, its bootstrap servers, and the pid of each node.
pub(crate) fn start(
    dir: &Path,
    nodes: u8,
    heap: &str,
    settings: &[String],
    certificate: Option<&Path>,
) -> Result<(Supervisor, String, BTreeMap<i32, Pid>)> {
    let mut command = Command::new("python3");
    command.args([
        SCRIPT,
        "--supervised",
        "--nodes",
        &nodes.to_string(),
        "--heap",
        heap,
    ]);
    command.arg("--directory").arg(dir);
    if let Some(certificate) = certificate {
        command.arg("--tls").arg(certificate);
    }
    // As in the server.properties that Kafka ships. No figure includes this wait.
    command.arg("--set=group.initial.rebalance.delay.ms=0");
    // A compiler thread that exits would have its CPU time counted as Kafka's.
    command.env("JDK_JAVA_OPTIONS", "-XX:-UseDynamicNumberOfCompilerThreads");
    command.args(settings.iter().map(|setting| format!("--set={setting}")));
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(create(&log(dir))?);
    // Ctrl-C must not reach the launcher in the middle of its clean-up.
    let process = Subprocess(command.process_group(0).spawn()?);
    let mut supervisor = Supervisor { process, tls: None };
    let Ok(ready) = serde_json::from_str::<Ready>(&supervisor.process.first_line()?) else {
        drop(supervisor);
        bail!("Kafka did not start: {}", read_log(dir)?.trim());
    };
    supervisor.tls = ready.tls;
    let pids = ready.pids.into_iter().map(|(id, pid)| (id, Pid(pid)));
    Ok((supervisor, ready.bootstrap, pids.collect()))
}
