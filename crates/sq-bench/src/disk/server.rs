//! The process that serves one modelled disk to its parent.
//!
//! 1. The server mounts an [`Image`], puts a loop device on it, and formats and mounts that.
//! 2. It answers each [`Control`] on its input with an [`Answer`]. Both are lines of JSON.
//! 3. For a power cycle it unmounts everything, which drops the page cache, and mounts what the disk has kept.
//! 4. When its input ends, even because the parent was killed, it lifts the limits and faults, and unmounts the disk.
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
use super::cache::Loss;
use super::faults::Errors;
use super::image::{Counts, Image, Model};
use crate::{broker, interrupt};

/// How long an unmounted disk is still served to processes that have files open.
const GRACE: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
pub(super) enum Control {
    Limit(Option<Limits>),
    Count,
    /// Stops responding, in place of that flush from now. With 0 it stops at once.
    Hang {
        at_flush: u32,
    },
    Fail(Errors),
    /// Ends a hang and the errors.
    Heal,
    /// Hang the disk and kill its users first, or they would see writes succeed after the cut.
    PowerCycle(Loss),
}

pub(super) type Answer = Result<Counts, String>;

/// Arguments of the server.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    file_system: FileSystem,
    dir: PathBuf,
    memory_mib: Option<u32>,
    /// Keep writes in a volatile cache until they are flushed.
    #[arg(long)]
    write_cache: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    // The disk must outlive the brokers, so only the end of the input stops it.
    interrupt::catch();
    // Neither is essential. The first keeps 50 µs out of the latency, and the second spares a container's other processes.
    let _ = broker::write(Path::new("/proc/self/timerslack_ns"), "1");
    let _ = broker::write(Path::new("/proc/self/oom_score_adj"), "1000");

    let model = Model::new(args.memory_mib, args.write_cache)?;
    let mut is_new = true;
    while let Some(loss) = mount_and_serve(&model, args, is_new)? {
        model.restore_power(loss)?;
        is_new = false;
    }
    Ok(())
}

/// Returns once the kernel has released the disk, with the loss if the power was cut.
fn mount_and_serve(model: &Arc<Model>, args: &Args, is_new: bool) -> Result<Option<Loss>> {
    let image = Image::new(Arc::clone(model))?;
    let path = tempfile::NamedTempFile::with_prefix("sq-bench-disk-")?.into_temp_path();
    let session = fuser::Session::new(image, &path, &fuser::Config::default())
        .context("cannot mount a FUSE file system; a container must be privileged")?;
    let image_mount = Mount(&path);
    let (end, ended) = mpsc::channel();
    thread::Builder::new()
        .name("disk-image".to_owned())
        .spawn(move || end.send(session.run()))?;
    let mount = mount(&path, args, is_new);
    // From here on only the mounted disk holds the loop device and the image, and the kernel frees them with it.
    drop(image_mount);
    drop(path);

    let served = mount.and_then(|_mount| {
        // A power cycle is answered once the disk is back.
        let answered = if is_new { Ok(()) } else { answer(model) };
        let served = answered.and_then(|()| serve(model));
        model.limit(None);
        model.heal();
        served
    });
    if matches!(served, Ok(Some(_))) {
        // A mount namespace that was created meanwhile keeps its copy of the mount until the directory is removed.
        rustix::fs::rmdir(&args.dir)?;
        broker::create_dir(&args.dir)?;
    }
    let ended = ended.recv_timeout(GRACE);
    let loss = served?;
    ended.with_context(|| {
        format!(
            "{} is still in use; its loop device stays until its files are closed",
            args.dir.display()
        )
    })??;
    Ok(loss)
}

fn mount<'a>(image: &Path, args: &'a Args, is_new: bool) -> Result<Mount<'a>> {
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
    if is_new {
        output(
            Command::new(args.file_system.mkfs())
                .args(format.split(' '))
                .arg(&device.0),
        )?;
    }
    output(
        Command::new("mount")
            .args(["-o", options, &device.0])
            .arg(&args.dir),
    )?;
    Ok(Mount(&args.dir))
}

fn serve(model: &Model) -> Result<Option<Loss>> {
    for line in io::stdin().lines() {
        match serde_json::from_str(&line?)? {
            Control::Limit(limits) => model.limit(limits),
            Control::Count => {}
            Control::Hang { at_flush } => model.hang(at_flush),
            Control::Fail(errors) => model.inject(errors),
            Control::Heal => model.heal(),
            Control::PowerCycle(loss) => return model.cut_power().map(|()| Some(loss)),
        }
        answer(model)?;
    }
    Ok(None)
}

fn answer(model: &Model) -> Result<()> {
    let line = serde_json::to_string::<Answer>(&model.counts())?;
    Ok(writeln!(io::stdout(), "{line}")?)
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
