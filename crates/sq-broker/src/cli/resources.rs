//! Finds the memory and the disk space that a broker may use.

use std::path::{Path, PathBuf};

use sq_config::{Resources, Settings};
use sq_storage::journal::JOURNAL_DIR;

/// Without a limit, the rest of the machine is left to the page cache and other programs.
const MACHINE_DIVISOR: u64 = 3;

/// The number of brokers that share the memory. `sq dev` sets it.
pub(super) const BROKERS_VARIABLE: &str = "_SQ_DEV_BROKERS";

type Read<'a> = &'a dyn Fn(&Path) -> Option<String>;

pub(super) fn detect(settings: &Settings) -> Resources {
    let dir = settings.journal.dir.clone();
    let dir = dir.unwrap_or_else(|| settings.data_dir.join(JOURNAL_DIR));
    let brokers = std::env::var(BROKERS_VARIABLE)
        .ok()
        .and_then(|count| count.parse().ok());
    Resources {
        memory_bytes: usable_memory(&read_file)
            .map(|bytes| bytes / brokers.unwrap_or(1_u64).max(1)),
        is_estimate: container_limit(&read_file).is_none(),
        disk_space: disk_space(&dir),
    }
}

/// Warns if the settings allow more memory than the broker has.
pub(super) fn warn_of_excess(settings: &Settings) {
    if let Some(warning) = settings.memory_warning() {
        tracing::warn!("{warning}");
    }
    if let Some(limit_bytes) = container_limit(&read_file)
        && settings.memory_bytes > Some(limit_bytes)
    {
        tracing::warn!(
            limit_bytes,
            "limits.memory_bytes exceeds the container's memory limit; lower or remove it"
        );
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "`FileSystem` reads the kernel's files as empty"
)]
fn read_file(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// The directory may not exist yet.
fn disk_space(dir: &Path) -> Option<(u64, u64)> {
    let dir = std::path::absolute(dir).ok()?;
    let volume = dir
        .ancestors()
        .find_map(|dir| rustix::fs::statvfs(dir).ok())?;
    let bytes = |blocks| volume.f_frsize.saturating_mul(blocks);
    (volume.f_blocks > 0).then(|| (bytes(volume.f_blocks), bytes(volume.f_bavail)))
}

fn usable_memory(read: Read<'_>) -> Option<u64> {
    container_limit(read).or_else(|| Some(machine_memory(read)? / MACHINE_DIVISOR))
}

fn machine_memory(read: Read<'_>) -> Option<u64> {
    Some(number(&read("/proc/meminfo".as_ref())?, "MemTotal:")?.saturating_mul(1024))
}

fn container_limit(read: Read<'_>) -> Option<u64> {
    // Cgroup v1 shows a missing limit as a number near 2^63.
    cgroup_limit(read).filter(|limit| *limit <= machine_memory(read).unwrap_or(1 << 60))
}

/// The lowest limit of the process's cgroup and those above it.
fn cgroup_limit(read: Read<'_>) -> Option<u64> {
    const LIMITS: [(&str, &str); 4] = [
        ("memory.max", ""),
        ("memory.high", ""),
        ("memory.limit_in_bytes", ""),
        ("memory.stat", "hierarchical_memory_limit "),
    ];
    let groups = read("/proc/self/cgroup".as_ref()).unwrap_or_default();
    let mut limits = Vec::new();
    for (controller, root) in [("", "/sys/fs/cgroup"), ("memory", "/sys/fs/cgroup/memory")] {
        let group = groups.lines().find_map(|line| {
            let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
            controllers
                .split(',')
                .any(|name| name == controller)
                .then_some(group)
        });
        let own = cgroup_dir(read, root.as_ref(), group.unwrap_or_default());
        for dir in own.ancestors().take_while(|dir| dir.starts_with(root)) {
            limits.extend(
                LIMITS
                    .iter()
                    .filter_map(|(file, label)| number(&read(&dir.join(file))?, label)),
            );
        }
    }
    limits.into_iter().min()
}

/// A container without a cgroup namespace sees its full path, but mounts only its own part of the tree.
fn cgroup_dir(read: Read<'_>, root: &Path, group: &str) -> PathBuf {
    let group = group.trim_start_matches('/');
    let suffixes = std::iter::successors(Some(group), |rest| Some(rest.split_once('/')?.1));
    suffixes
        .map(|suffix| root.join(suffix))
        .find(|dir| read(&dir.join("cgroup.procs")).is_some())
        .unwrap_or_else(|| root.join(group))
}

/// The number on the first line that starts with `label`.
fn number(text: &str, label: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_cgroup_limit_or_a_third_of_the_machine_is_usable() {
        for (groups, files, expected) in [
            ("", "", 1024),
            ("0::/", "memory.max=max", 1024),
            ("0::/", "memory.max=9000", 1024),
            ("0::/", "memory.max=2000\n", 2000),
            ("0::/", "memory.max=2000;memory.high=900", 900),
            (
                "0::/a/b:c",
                "a/b:c/memory.max=800;a/memory.max=700;x/memory.max=1",
                700,
            ),
            (
                "4:memory:/a",
                "memory/a/memory.limit_in_bytes=9223372036854771712",
                1024,
            ),
            (
                "5:pids:/x\n4:cpu,memory:/a\n0::/",
                "memory/a/memory.limit_in_bytes=600",
                600,
            ),
            (
                "4:memory:/docker/id",
                "memory/memory.limit_in_bytes=500",
                500,
            ),
            (
                "4:memory:/docker/id/a",
                "memory/a/cgroup.procs=1;memory/a/memory.limit_in_bytes=400",
                400,
            ),
            (
                "4:memory:/",
                "memory/memory.stat=rss 1\nhierarchical_memory_limit 300",
                300,
            ),
        ] {
            let read = |path: &Path| match path.to_str()? {
                "/proc/meminfo" => Some("MemTotal:   3 kB\n".to_owned()),
                "/proc/self/cgroup" => Some(groups.to_owned()),
                path => {
                    let prefix = format!("{}=", path.strip_prefix("/sys/fs/cgroup/")?);
                    files
                        .split(';')
                        .find_map(|file| Some(file.strip_prefix(&prefix)?.to_owned()))
                }
            };
            assert_eq!(usable_memory(&read), Some(expected), "{files}");
        }
        assert_eq!(usable_memory(&|_| None), None);
    }
}
