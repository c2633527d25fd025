//! The modelled disks of a session. Their limits are lifted except during measurements.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::fs::{Mode, OFlags};

use super::{Counts, Disk, Limits, Spec};
use crate::broker::create_dir;
use crate::interrupt;
use crate::time::sleep;

pub(crate) struct Disks {
    /// One for each broker, in the order in which they start.
    data: Vec<Disk>,
    /// The same for sq's journals, or empty.
    journals: Vec<Disk>,
    pub(crate) limits: Limits,
}

/// Lifts the limits when dropped.
#[must_use]
pub(crate) struct Limited<'a>(&'a Disks);

impl Drop for Limited<'_> {
    fn drop(&mut self) {
        self.0.lift();
    }
}

impl Disks {
    pub(crate) fn mount(spec: Spec, dir: &Path, brokers: u8, has_journals: bool) -> Result<Self> {
        let mount = |name: &str, count: u8| -> Result<Vec<Disk>> {
            (0..count)
                .map(|index| Disk::mount(spec, &dir.join(format!("{name}-{index}"))))
                .collect()
        };
        Ok(Self {
            data: mount("data-disk", brokers)?,
            journals: mount("journal-disk", if has_journals { brokers } else { 0 })?,
            limits: spec.limits,
        })
    }

    pub(crate) fn mount_point(&self, broker: usize) -> Result<&Path> {
        Ok(self
            .data
            .get(broker)
            .context("the broker has no disk")?
            .dir())
    }

    /// Makes `data_dir` a link to the broker's disk.
    pub(crate) fn place_data(&self, broker: usize, data_dir: &Path) -> Result<()> {
        // Kafka refuses a directory that holds `lost+found`.
        let target = self.mount_point(broker)?.join("data");
        create_dir(&target)?;
        Ok(symlink(target, data_dir)?)
    }

    /// Puts the broker's journal on its second disk, if it has one. Returns the settings that it needs for that.
    pub(crate) fn place_journal(
        &self,
        broker: usize,
        sq: &Path,
        data_dir: &Path,
    ) -> Result<String> {
        let Some(disk) = self.journals.get(broker) else {
            return Ok(String::new());
        };
        let target = disk.dir().join("journal");
        create_dir(&target)?;
        let shown = Command::new(sq).args(["config", "show"]).output()?;
        ensure!(
            shown.status.success(),
            "`{} config show` failed",
            sq.display()
        );
        if String::from_utf8_lossy(&shown.stdout).contains("journal.dir") {
            // A JSON string is also a TOML string.
            return Ok(format!("journal.dir = {}", serde_json::to_string(&target)?));
        }
        // Releases up to 0.1.2 lack the setting.
        symlink(target, data_dir.join("@journal"))?;
        Ok(String::new())
    }

    pub(crate) fn has_journals(&self) -> bool {
        !self.journals.is_empty()
    }

    fn all(&self) -> impl Iterator<Item = &Disk> {
        self.data.iter().chain(&self.journals)
    }

    /// Writes back the dirty pages at full speed, and then sets the limits.
    pub(crate) fn limited(&self) -> Result<Limited<'_>> {
        self.write_back()?;
        let limited = Limited(self);
        self.limit(self.limits)?;
        Ok(limited)
    }

    pub(crate) fn limit(&self, limits: Limits) -> Result<()> {
        self.all().try_for_each(|disk| disk.limit(Some(limits)))
    }

    pub(crate) fn lift(&self) {
        for disk in self.all() {
            // A disk that has failed says so again when it is counted.
            let _ = disk.limit(None);
        }
    }

    /// Writes back the dirty pages of all disks at once.
    pub(crate) fn write_back(&self) -> Result<()> {
        thread::scope(|scope| {
            let syncs: Vec<_> = self
                .all()
                .map(|disk| scope.spawn(|| write_back(disk.dir())))
                .collect();
            while !syncs.iter().all(thread::ScopedJoinHandle::is_finished) {
                if interrupt::check().is_err() {
                    self.lift();
                }
                sleep(Duration::from_millis(2));
            }
            syncs.into_iter().try_for_each(|sync| {
                sync.join()
                    .map_err(|_| anyhow!("the write-back panicked"))?
            })
        })
    }

    /// The sum over all disks. It fails if any has failed.
    pub(crate) fn counts(&self) -> Result<Counts> {
        sum(self.all())
    }

    pub(crate) fn first_broker_counts(&self) -> Result<Counts> {
        sum(self.data.first().into_iter().chain(self.journals.first()))
    }
}

/// Writes back the dirty pages of the file system that holds `dir`.
pub(crate) fn write_back(dir: &Path) -> Result<()> {
    let dir = rustix::fs::open(dir, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    Ok(rustix::fs::syncfs(dir)?)
}

fn sum<'a>(mut disks: impl Iterator<Item = &'a Disk>) -> Result<Counts> {
    disks.try_fold(Counts::default(), |sum, disk| Ok(sum.plus(disk.counts()?)))
}
