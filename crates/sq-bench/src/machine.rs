//! System load, and CPU time and memory of a process.

use std::path::{Path, PathBuf};
use std::process;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// `USER_HZ`, the unit of `/proc/PID/stat`: 100 on Linux.
const TICKS_PER_SECOND: f64 = 100.0;

const KIB_PER_MIB: f64 = 1024.0;

/// A process id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pid(pub(crate) u32);

impl Pid {
    pub(crate) fn this() -> Self {
        Self(process::id())
    }

    /// The process's user and system CPU time.
    pub(crate) fn cpu_time(self) -> Result<Duration> {
        let stat = read(&format!("/proc/{}/stat", self.0))?;
        cpu_time(&stat).with_context(|| format!("process {} has no times", self.0))
    }

    /// The part of that time that a JVM's just-in-time compilers used; zero for another program.
    pub(crate) fn compiler_cpu_time(self) -> Result<Duration> {
        let threads = files(Path::new(&format!("/proc/{}/task", self.0)))?;
        // A thread may have exited since the listing.
        let stats = threads
            .iter()
            .filter_map(|thread| read(&format!("{}/stat", thread.display())).ok());
        let compilers = stats.filter(|stat| stat.contains(" CompilerThre)"));
        Ok(compilers.filter_map(|stat| cpu_time(&stat)).sum())
    }

    /// The program and its arguments; empty once the process has exited.
    #[cfg(target_os = "linux")]
    pub(crate) fn command_line(self) -> Result<Vec<String>> {
        let text = read(&format!("/proc/{}/cmdline", self.0))?;
        Ok(text.split_terminator('\0').map(str::to_owned).collect())
    }

    /// The process's current and peak memory.
    pub(crate) fn memory(self) -> Result<Memory> {
        let status = read(&format!("/proc/{}/status", self.0))?;
        let mib = |key| {
            status_kib(&status, key)
                .map(|kib| kib / KIB_PER_MIB)
                .with_context(|| format!("process {} has no {key}", self.0))
        };
        Ok(Memory {
            now_mib: mib("VmRSS:")?,
            peak_mib: mib("VmHWM:")?,
        })
    }
}

/// Memory of a process, in MiB.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Memory {
    pub(crate) now_mib: f64,
    pub(crate) peak_mib: f64,
}

/// Raises the open file limit to its hard limit, as the broker does.
pub(crate) fn allow_open_files() -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    setrlimit(Resource::Nofile, Rlimit { current, maximum })?;
    Ok(())
}

/// The memory that the machine can still provide without swapping.
#[cfg(target_os = "linux")]
pub(crate) fn available_mib() -> Result<f64> {
    let kib = status_kib(&read("/proc/meminfo")?, "MemAvailable:");
    Ok(kib.context("/proc/meminfo has no MemAvailable")? / KIB_PER_MIB)
}

/// The time of all cores since the machine started.
#[cfg(target_os = "linux")]
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticks {
    /// It includes the time that a hypervisor gave to others.
    busy: f64,
    all: f64,
}

#[cfg(target_os = "linux")]
impl Ticks {
    fn parse(stat: &str) -> Option<Self> {
        // The later fields count guests, whose time is also in the first two.
        let fields = stat.split_whitespace().skip(1).take(8);
        let ticks: Vec<f64> = fields
            .map(|field| field.parse().ok())
            .collect::<Option<_>>()?;
        let all = ticks.iter().sum();
        let idle: f64 = ticks.get(3..5)?.iter().sum();
        Some(Self {
            busy: all - idle,
            all,
        })
    }

    pub(crate) fn busy_share_since(self, earlier: Self) -> f64 {
        (self.busy - earlier.busy) / (self.all - earlier.all)
    }
}

#[cfg(target_os = "linux")]
pub(crate) fn ticks() -> Result<Ticks> {
    Ticks::parse(&read("/proc/stat")?).context("/proc/stat has no times")
}

/// The mean number of runnable tasks over the last minute.
pub(crate) fn load() -> Result<String> {
    let text = read("/proc/loadavg")?;
    Ok(text.split(' ').next().unwrap_or_default().to_owned())
}

fn cpu_time(stat: &str) -> Option<Duration> {
    // The parenthesized name may contain anything. `utime` and `stime` are the 12th and 13th fields after it.
    let (_, behind_the_name) = stat.rsplit_once(')')?;
    let mut fields = behind_the_name.split_whitespace().skip(11);
    let user: u32 = fields.next()?.parse().ok()?;
    let system: u32 = fields.next()?.parse().ok()?;
    let ticks = f64::from(user) + f64::from(system);
    Some(Duration::from_secs_f64(ticks / TICKS_PER_SECOND))
}

fn status_kib(status: &str, key: &str) -> Option<f64> {
    let line = status.lines().find(|line| line.starts_with(key))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

#[expect(clippy::disallowed_methods, reason = "reads /proc")]
fn read(path: &str) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| path.to_owned())
}

#[expect(clippy::disallowed_methods, reason = "reads /proc")]
fn names(path: &str) -> Result<Vec<String>> {
    let entries = std::fs::read_dir(path).with_context(|| path.to_owned())?;
    Ok(entries
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect())
}

/// The files of a directory.
pub(crate) fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let names = names(&dir.to_string_lossy())?;
    Ok(names.into_iter().map(|name| dir.join(name)).collect())
}

#[cfg(test)]
mod tests {
    use super::{Pid, cpu_time, status_kib};
    use std::time::Duration;

    #[test]
    fn cpu_time_is_parsed_despite_parentheses_in_the_process_name() {
        let stat = "42 (a) b (c) S 1 42 42 0 -1 4194304 1 2 3 4 150 50 0 0 20 0 9 0 77 1 2";
        assert_eq!(cpu_time(stat), Some(Duration::from_secs(2)));
        assert_eq!(cpu_time("42 (short) S 1"), None);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn waiting_for_a_disk_is_idle_and_stolen_time_is_busy() {
        let earlier = super::Ticks::parse("cpu  0 0 0 100 0 0 0 0 0 0").unwrap();
        let later = super::Ticks::parse("cpu  10 0 10 130 45 0 0 5 7 0\ncpu0 1").unwrap();
        assert!((later.busy_share_since(earlier) - 0.25).abs() < 1e-9);
    }

    #[test]
    fn memory_is_found_by_its_key() {
        let status = "Name:\tsq\nVmHWM:\t    2048 kB\nVmRSS:\t    1024 kB\n";
        assert_eq!(status_kib(status, "VmRSS:"), Some(1024.0));
        assert_eq!(status_kib(status, "VmSwap:"), None);
    }

    #[test]
    fn own_memory_and_cpu_time_are_readable() {
        let memory = Pid::this().memory().unwrap();
        assert!(memory.now_mib > 0.0 && memory.peak_mib >= memory.now_mib);
        Pid::this().cpu_time().unwrap();
    }
}
