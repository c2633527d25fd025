//! A model of a network disk, with a latency and limits on operations and bytes, under a real file system.

mod admission;
mod cache;
mod contents;
mod faults;
mod image;
pub(crate) mod probe;
pub(crate) mod server;
pub(crate) mod set;

use std::io::{BufRead as _, BufReader, Write as _};
use std::num::NonZeroU64;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{ValueEnum, value_parser};
use parking_lot::Mutex;

use crate::time::sleep;
use crate::{broker, interrupt, machine};
pub(crate) use admission::Limits;
pub(crate) use image::Counts;
use server::{Answer, Control, Mount};

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum FileSystem {
    /// ext4 with its journal.
    Ext4,
    /// XFS.
    Xfs,
}

impl FileSystem {
    fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    fn mkfs(self) -> String {
        format!("mkfs.{}", self.name())
    }

    fn package(self) -> &'static str {
        match self {
            Self::Ext4 => "e2fsprogs",
            Self::Xfs => "xfsprogs",
        }
    }
}

/// The flags that describe a modelled disk.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Modelled disks")]
pub(crate) struct Options {
    /// Use modelled disks with this file system. They need root, and keep their data in memory.
    #[arg(long, value_name = "FILE_SYSTEM")]
    disk: Option<FileSystem>,
    /// The latency of each operation, up to 1,000.
    #[arg(long = "disk-latency-ms", value_name = "MS", requires = "disk", default_value = "1", value_parser = parse_latency)]
    latency: Duration,
    /// Reads and writes per second, each of at most 256 KiB.
    #[arg(long = "disk-iops", requires = "disk", default_value_t = 3_000, value_parser = value_parser!(u32).range(10..=1_000_000))]
    iops: u32,
    /// The bandwidth that reads and writes share.
    #[arg(long = "disk-mb-per-second", value_name = "MB", requires = "disk", default_value_t = 125, value_parser = value_parser!(u64).range(1..=100_000))]
    mb_per_second: u64,
    /// The memory at which a disk fails. It always fails once the machine has less than 1 GiB available.
    #[arg(long = "disk-memory-mib", value_name = "MIB", requires = "disk", value_parser = value_parser!(u32).range(256..))]
    memory_mib: Option<u32>,
}

fn parse_latency(text: &str) -> Result<Duration> {
    let ms: f64 = text.parse()?;
    ensure!((0.0..=1_000.0).contains(&ms), "must be between 0 and 1000");
    Ok(Duration::try_from_secs_f64(ms / 1e3)?)
}

impl Options {
    pub(crate) fn is_set(&self) -> bool {
        self.disk.is_some()
    }

    /// `None` without `--disk`. It fails if this machine cannot mount such a disk.
    pub(crate) fn spec(&self) -> Result<Option<Spec>> {
        let Some(file_system) = self.disk else {
            return Ok(None);
        };
        check_machine(file_system)?;
        Ok(Some(Spec {
            file_system,
            limits: Limits {
                latency: self.latency,
                iops: self.iops.try_into()?,
                bytes_per_second: NonZeroU64::try_from(self.mb_per_second * 1_000_000)?,
            },
            memory_mib: self.memory_mib,
        }))
    }
}

fn check_machine(file_system: FileSystem) -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "--disk needs root, to attach loop devices and mount them; run sq-bench with sudo"
    );
    for (device, module) in [("/dev/fuse", "fuse"), ("/dev/loop-control", "loop")] {
        ensure!(
            Path::new(device).exists(),
            "--disk needs {device}; run `modprobe {module}`, or make the container privileged"
        );
    }
    let mkfs = file_system.mkfs();
    let tools = ["losetup", "mount", "umount"].map(|tool| (tool, "util-linux"));
    for (tool, package) in tools
        .into_iter()
        .chain([(mkfs.as_str(), file_system.package())])
    {
        let found = Command::new(tool).arg("-V").output();
        ensure!(
            found.is_ok(),
            "--disk needs `{tool}` on PATH; install {package}"
        );
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Spec {
    file_system: FileSystem,
    pub(crate) limits: Limits,
    memory_mib: Option<u32>,
}

/// A mounted disk. Dropping it unmounts it and discards its data.
pub(crate) struct Disk {
    server: Mutex<Child>,
    dir: PathBuf,
}

impl Disk {
    /// Mounts an empty disk, with its limits lifted.
    pub(crate) fn mount(spec: Spec, dir: &Path) -> Result<Self> {
        let dir = std::path::absolute(dir)?;
        broker::create_dir(&dir)?;
        ensure!(
            machine::files(&dir)?.is_empty(),
            "a disk would hide the files in {}; name an empty directory",
            dir.display()
        );
        let server = Command::new(std::env::current_exe()?)
            .args(["disk-server", spec.file_system.name()])
            .arg(&dir)
            .args(spec.memory_mib.map(|mib| mib.to_string()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Ctrl-C must not reach the tools that it runs.
            .process_group(0)
            .spawn()?;
        let disk = Self {
            server: Mutex::new(server),
            dir,
        };
        disk.counts()?;
        Ok(disk)
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Sets the limits, or lifts them.
    pub(crate) fn limit(&self, limits: Option<Limits>) -> Result<()> {
        self.call(&Control::Limit(limits)).map(drop)
    }

    /// It fails if any write has failed.
    pub(crate) fn counts(&self) -> Result<Counts> {
        self.call(&Control::Count)
    }

    fn call(&self, control: &Control) -> Result<Counts> {
        let exchange = |server: &mut Child| -> Option<Answer> {
            let mut line = String::new();
            writeln!(
                server.stdin.as_mut()?,
                "{}",
                serde_json::to_string(control).ok()?
            )
            .ok()?;
            BufReader::new(server.stdout.as_mut()?)
                .read_line(&mut line)
                .ok()?;
            serde_json::from_str(&line).ok()
        };
        exchange(&mut self.server.lock())
            .with_context(|| {
                format!(
                    "the process of the modelled disk at {} has exited",
                    self.dir.display()
                )
            })?
            .map_err(anyhow::Error::msg)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Waiting closes the input first. Only a server that was killed leaves its disk mounted.
        let status = self.server.get_mut().wait();
        if status.is_ok_and(|status| status.signal().is_some()) {
            drop(Mount(&self.dir));
        }
    }
}

/// Arguments of `disk`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("disk", |arg| arg.required(true)))]
pub(crate) struct Args {
    /// An empty directory to mount it on.
    dir: PathBuf,
    #[command(flatten)]
    options: Options,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let spec = args.options.spec()?.context("--disk is missing")?;
    interrupt::catch();
    let disk = Disk::mount(spec, &args.dir)?;
    let description = probe::describe(&disk, spec, 1)?;
    disk.limit(Some(spec.limits))?;
    let dir = disk.dir().display();
    writeln!(
        std::io::stdout(),
        "{description}\nIt is mounted at {dir}. Ctrl-C unmounts it and discards its data."
    )?;
    while interrupt::check().is_ok() {
        disk.counts()?;
        sleep(Duration::from_millis(200));
    }
    Ok(())
}
