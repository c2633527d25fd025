//! Runs the broker as a subprocess.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kafka_protocol::messages::ApiVersionsRequest;
use rustix::process::{self, Signal};

use crate::machine::Pid;
use crate::run::Run;
use crate::subprocess::Subprocess;
use crate::time::now;
use crate::wire::Connection;

pub(crate) const ANY_PORT: &str = "127.0.0.1:0";

/// Broker binary and scratch directory.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// The broker to run [default: this tree's, built with the dist profile if sq-bench was, or else for release].
    #[arg(long, value_name = "PATH")]
    sq: Option<PathBuf>,
    /// Scratch directory [default: the target directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Args {
    /// Returns the broker binary and a run of `steps` steps.
    pub(crate) fn begin(&self, steps: u64) -> Result<(PathBuf, Run)> {
        Ok((self.sq()?, self.begin_without_sq(steps)?))
    }

    /// The flags that repeat these arguments.
    pub(crate) fn words(&self) -> impl Iterator<Item = std::ffi::OsString> {
        let given = [("--sq", &self.sq), ("--dir", &self.dir)].into_iter();
        given
            .filter_map(|(flag, path)| Some([flag.into(), path.as_ref()?.into()]))
            .flatten()
    }

    pub(crate) fn sq(&self) -> Result<PathBuf> {
        find_sq(self.sq.clone())
    }

    pub(crate) fn begin_without_sq(&self, steps: u64) -> Result<Run> {
        Run::new(self.dir.clone(), steps)
    }
}

/// A running broker; killed when dropped.
#[derive(Debug)]
pub(crate) struct Broker {
    process: Subprocess,
    address: SocketAddr,
    /// The time from process start to the first response.
    pub(crate) start_up: Duration,
}

impl Broker {
    /// Starts `sq` on a data directory, and waits until it answers `ApiVersions`.
    pub(crate) fn start(sq: &Path, data_dir: &Path) -> Result<Self> {
        let mut command = Command::new(sq);
        command.arg("serve").env("SQ_LOG", "warn");
        command.args(["--listen", ANY_PORT]);
        Self::start_as(command, data_dir)
    }

    /// Starts one with settings in a directory of its own, logging rolls and journal checkpoints for
    /// [`read_log`].
    pub(crate) fn start_with(sq: &Path, dir: &Path, settings: &str) -> Result<Self> {
        Self::start_on(sq, dir, settings, ANY_PORT, &[])
    }

    /// Like [`Self::start_with`], with a listen address and extra flags.
    pub(crate) fn start_on(
        sq: &Path,
        dir: &Path,
        settings: &str,
        listen: &str,
        flags: &[&str],
    ) -> Result<Self> {
        Self::start_in(sq, dir, settings, &[&["--listen", listen], flags].concat())
    }

    /// Like [`Self::start_with`], with a second listener for TLS. One file has its key and certificate.
    pub(crate) fn start_with_tls(
        sq: &Path,
        dir: &Path,
        settings: &str,
        (tls, certificate): (SocketAddr, &Path),
    ) -> Result<Self> {
        let listeners = format!(r#"listeners = ["PLAINTEXT://{ANY_PORT}", "SSL://{tls}"]"#);
        let certificate = serde_json::to_string(certificate)?;
        let settings = format!("{listeners}\ntls.cert_file = {certificate}\n{settings}");
        Self::start_in(sq, dir, &settings, &[])
    }

    fn start_in(sq: &Path, dir: &Path, settings: &str, flags: &[&str]) -> Result<Self> {
        create_dir(dir)?;
        let config = dir.join("sq.toml");
        write(&config, settings)?;
        let mut command = Command::new(sq);
        command.env("SQ_LOG", "warn,sq_roll=info,sq_storage::journal=debug");
        command.stderr(create(&log(dir))?);
        command.args(["serve", "--unsafe-test-settings", "--config"]);
        command.arg(config).args(flags);
        Self::start_as(command, &dir.join("data"))
            .with_context(|| format!("broker log: {}", read_log(dir).unwrap_or_default()))
    }

    fn start_as(mut command: Command, data_dir: &Path) -> Result<Self> {
        let begun = now();
        let mut process = command
            .arg("--data-dir")
            .arg(data_dir)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map(Subprocess)
            .with_context(|| format!("{} can't be started", command.get_program().display()))?;
        let address = greeting(&mut process)?;
        let versions = Connection::open(address)?.call(&ApiVersionsRequest::default(), 0)?;
        let start_up = now().duration_since(begun);
        ensure!(versions.error_code == 0, "no versions: {versions:?}");
        Ok(Self {
            process,
            address,
            start_up,
        })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid(self.process.0.id())
    }

    /// Sends SIGTERM and waits for a clean exit.
    pub(crate) fn stop(mut self) -> Result<()> {
        process::kill_process(process::Pid::from_child(&self.process.0), Signal::TERM)?;
        let status = self.process.0.wait()?;
        ensure!(status.success(), "the broker stopped with {status}");
        Ok(())
    }

    /// Kills the broker with SIGKILL.
    pub(crate) fn kill(mut self) -> Result<()> {
        self.process.0.kill()?;
        self.process.0.wait()?;
        Ok(())
    }
}

pub(crate) fn free_address() -> Result<SocketAddr> {
    Ok(TcpListener::bind(ANY_PORT)?.local_addr()?)
}

/// The log output of the broker that was started with settings in `dir`.
#[expect(clippy::disallowed_methods, reason = "a scratch file of a benchmark")]
pub(crate) fn read_log(dir: &Path) -> Result<String> {
    fs::read_to_string(log(dir)).with_context(|| dir.display().to_string())
}

pub(crate) fn log(dir: &Path) -> PathBuf {
    dir.join("log")
}

#[expect(
    clippy::disallowed_methods,
    reason = "a scratch directory of a benchmark"
)]
pub(crate) fn create_dir(path: &Path) -> Result<()> {
    fs::create_dir_all(path).with_context(|| path.display().to_string())
}

#[expect(clippy::disallowed_methods, reason = "a scratch file of a benchmark")]
pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| path.display().to_string())
}

#[expect(clippy::disallowed_methods, reason = "a scratch file of a benchmark")]
pub(crate) fn create(path: &Path) -> Result<File> {
    File::create(path).with_context(|| path.display().to_string())
}

/// Parses the listen address from the start-up line.
fn greeting(process: &mut Subprocess) -> Result<SocketAddr> {
    let line = process.first_line()?;
    let address = line
        .strip_prefix("sq listens on ")
        .and_then(|rest| rest.split(' ').next())
        .with_context(|| format!("sq did not start: {line:?}"))?;
    Ok(address.parse()?)
}

/// The given `sq` binary, or else this tree's optimized build.
fn find_sq(named: Option<PathBuf>) -> Result<PathBuf> {
    if let Some(path) = named {
        return Ok(path);
    }
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../Cargo.toml");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let exe = std::env::current_exe()?;
    let is_dist = exe.parent().is_some_and(|dir| dir.ends_with("dist"));
    let profile = if is_dist { "dist" } else { "release" };
    let built = Command::new(cargo)
        .args(["build", "--quiet", "--profile", profile, "-p", "sq-broker"])
        .arg("--manifest-path")
        .arg(manifest)
        .status()
        .context("cargo can't be started; name the broker with --sq")?;
    ensure!(built.success(), "sq can't be built; name one with --sq");
    let path = target_dir()?.join(profile).join("sq");
    Ok(path)
}

/// This program's target directory. It is on a real disk, so it also holds scratch data.
pub(crate) fn target_dir() -> Result<PathBuf> {
    let exe = std::env::current_exe()?;
    let dir = exe.ancestors().nth(2).context("no target directory")?;
    Ok(dir.to_owned())
}
