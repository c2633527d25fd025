//! The process that serves one modelled disk to its parent.
//!
//! 1. The server mounts an [`Image`], puts a loop device on it, and formats and mounts that.
//! 2. It answers each [`Control`] on its input with an [`Answer`]. Both are lines of JSON.
//! 3. When its input ends, even because the parent was killed, it lifts the limits and unmounts the disk.
//!
//! The server never uses the disk itself: a process that waits for its own FUSE file system cannot be killed.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use super::FileSystem;
use super::admission::Limits;
use super::image::{Counts, Image, Model};
use crate::{broker, interrupt};

/// How long an unmounted disk is still served to processes that have files open.
const GRACE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Control {
    Limit(Option<Limits>),
    Count,
}

pub(super) type Answer = Result<Counts, String>;

/// Arguments of the server.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    file_system: FileSystem,
    dir: PathBuf,
    memory_mib: Option<u32>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    // The disk must outlive the brokers, so only the end of the input stops it.
    interrupt::catch();
    // Neither is essential. The first keeps 50 µs out of the latency, and the second spares a container's other processes.
    let _ = broker::write(Path::new("/proc/self/timerslack_ns"), "1");
    let _ = broker::write(Path::new("/proc/self/oom_score_adj"), "1000");

    let image = Image::new(args.memory_mib)?;
    let model = Arc::clone(&image.model);
    let path = tempfile::NamedTempFile::with_prefix("sq-bench-disk-")?.into_temp_path();
    let session = fuser::Session::new(image, &path, &fuser::Config::default())
        .context("cannot mount a FUSE file system; a container must be privileged")?;
    let image_mount = Mount(&path);
    let (end, ended) = mpsc::channel();
    thread::Builder::new()
        .name("disk-image".to_owned())
        .spawn(move || end.send(session.run()))?;
    let mount = format_and_mount(&path, args);
    // From here on only the mounted disk holds the loop device and the image, and the kernel frees them with it.
    drop(image_mount);
    drop(path);

    let served = mount.and_then(|_mount| {
        let served = serve(&model);
        model.limit(None);
        served
    });
    let ended = ended.recv_timeout(GRACE);
    served?;
    Ok(ended.with_context(|| {
        format!(
            "{} is still in use; its loop device stays until its files are closed",
            args.dir.display()
        )
    })??)
}

fn format_and_mount<'a>(image: &Path, args: &'a Args) -> Result<Mount<'a>> {
    let attach = ["--find", "--show", "--direct-io=on"];
    let device = LoopDevice(output(Command::new("losetup").args(attach).arg(image))?);
    // The image starts as zeros, and initializing it in the background would count as the broker's writes.
    let (format, options) = match args.file_system {
        FileSystem::Ext4 => (
            "-q -O has_journal -E nodiscard,lazy_itable_init=1,lazy_journal_init=1",
            "noatime,noinit_itable",
        ),
        FileSystem::Xfs => ("-q -K", "noatime"),
    };
    output(
        Command::new(args.file_system.mkfs())
            .args(format.split(' '))
            .arg(&device.0),
    )?;
    output(
        Command::new("mount")
            .args(["-o", options, &device.0])
            .arg(&args.dir),
    )?;
    Ok(Mount(&args.dir))
}

fn serve(model: &Model) -> Result<()> {
    for line in io::stdin().lines() {
        if let Control::Limit(limits) = serde_json::from_str(&line?)? {
            model.limit(limits);
        }
        writeln!(
            io::stdout(),
            "{}",
            serde_json::to_string::<Answer>(&model.counts())?
        )?;
    }
    Ok(())
}

/// Unmounted when dropped.
pub(super) struct Mount<'a>(pub(super) &'a Path);

impl Drop for Mount<'_> {
    fn drop(&mut self) {
        undo(Command::new("umount").arg("--lazy").arg(self.0));
    }
}

/// Detached when dropped, which the kernel defers while it is mounted.
struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        undo(Command::new("losetup").args(["--detach", &self.0]));
    }
}

fn undo(command: &mut Command) {
    if let Err(error) = output(command) {
        let _ = writeln!(io::stderr(), "cannot clean up a modelled disk: {error:#}");
    }
}

fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{command:?} failed: {}",
        stderr.trim()
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
