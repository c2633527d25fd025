//! Work that the brokers do by themselves, on old records.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::backlog::{Backlog, TOPIC};
use super::brokers::Brokers;
use super::clock::{seconds, wait_for};
use super::course::Course;
use crate::interrupt;
use crate::time::{now, sleep};

/// The work has begun once the disks have read this much. The steady clients read nothing from them.
const FIRST_READ_BYTES: u64 = 512 << 10;
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) fn upload(brokers: &Brokers<'_>, backlog: Backlog) -> Result<Course> {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a counter of bytes"
    )]
    let uploaded = || Ok(brokers.total("sq_remote_uploaded_bytes_total")? as u64);
    let start = || {
        brokers
            .admin()?
            .alter(TOPIC, "remote.storage.enable", "true")?;
        // Without a backup, sq would pace the uploads.
        brokers.command(&["backup"])
    };
    follow(brokers, most_of(backlog.bytes()), start, uploaded)
}

/// Progress is in bytes of the backlog, half of which each replica loses.
pub(super) fn compaction(brokers: &Brokers<'_>, backlog: Backlog) -> Result<Course> {
    let stored = || anyhow::Ok(backlog.stored_bytes(brokers)?.iter().sum::<u64>());
    let before = stored()?;
    let replicas = u64::try_from(backlog.replicas)?;
    let compacted = || Ok(2 * before.saturating_sub(stored()?) / replicas);
    let start = || brokers.admin()?.alter(TOPIC, "cleanup.policy", "compact");
    follow(brokers, most_of(backlog.bytes()), start, compacted)
}

/// A higher replication factor causes the copies of a repair without the failover of a lost broker.
pub(super) fn repair(brokers: &Brokers<'_>, backlog: Backlog) -> Result<Course> {
    let start = || {
        if brokers.plan.is_sq() {
            let command = ["topic", "alter", TOPIC, "--replication-factor", "3"];
            return brokers.command(&command)?.finish();
        }
        let admin = brokers.admin()?;
        let ids = admin.brokers()?;
        let plan = admin.partitions(TOPIC)?.into_iter().map(|partition| {
            let mut replicas = partition.replica_nodes;
            replicas.extend(ids.keys().find(|id| !replicas.contains(id)));
            (partition.partition_index, replicas)
        });
        admin.reassign(TOPIC, &plan.collect())
    };
    let stored = || Ok(backlog.stored_bytes(brokers)?.iter().sum());
    follow(brokers, most_of(backlog.bytes()), start, stored)
}

/// The first broker has all old records. Two thirds would even the disks out, but the balancer may stop earlier.
pub(super) fn balance(brokers: &Brokers<'_>, backlog: Backlog) -> Result<Course> {
    let start = || {
        brokers.command(&["topic", "unpin", TOPIC])?.finish()?;
        brokers.command(&["cluster", "balance", "resume"])?.finish()
    };
    let moved = || Ok(backlog.stored_bytes(brokers)?.iter().skip(1).sum());
    follow(brokers, backlog.bytes() / 2, start, moved)
}

/// The end of the work is left out, because some brokers are idle by then.
fn most_of(bytes: u64) -> u64 {
    bytes / 10 * 9
}

/// Starts the work, and keeps the result of `start` until the end.
/// The window lasts from its first read until `progress` has grown by `goal_bytes`.
fn follow<T>(
    brokers: &Brokers<'_>,
    goal_bytes: u64,
    start: impl FnOnce() -> Result<T>,
    progress: impl Fn() -> Result<u64>,
) -> Result<Course> {
    let before = progress()?;
    let counts = brokers.disk_counts()?;
    let _running = start()?;
    let deadline = now() + brokers.plan.limit;
    while brokers.disk_counts()?.since(counts).read_bytes < FIRST_READ_BYTES {
        interrupt::check()?;
        ensure!(now() < deadline, "the work read nothing from the disks");
        sleep(START_POLL_INTERVAL);
    }
    let began = seconds();
    let mut bytes = 0;
    let is_finished = wait_for(brokers.plan.limit, || {
        bytes = progress()?.saturating_sub(before);
        Ok(bytes >= goal_bytes)
    })?;
    Ok(Course::new(began..seconds(), is_finished, bytes))
}
