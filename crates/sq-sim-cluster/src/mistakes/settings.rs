//! The brokers' settings, and the mistakes with them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use rand::RngExt;
use rand::rngs::StdRng;

use super::commands::Command;
use super::ledger::{Excused, LOG, TABLE};
use super::operator::{Operator, Shape};

/// Keys and their TOML values.
pub(super) type Settings = BTreeMap<&'static str, &'static str>;

pub(super) const MAX_ABORTED_RANGES: &str = "transaction.max_aborted_ranges";
const RETENTION: &str = "topic.retention.ms";
/// Beyond the built-in retention of a week.
const MONTH_MS: i64 = 30 * 86_400_000;

pub(super) fn choose(rng: &mut StdRng, shape: Shape) -> Settings {
    let mut either = |a, b| if rng.random() { a } else { b };
    let mut settings = Settings::from([
        ("data_dir", "'/data'"),
        ("reserve_bytes", "0"),
        ("auto_create_topics", "false"),
        ("retention_check_interval_ms", "400"),
        ("scrub.pause_ms", "5000"),
        ("transaction.log_partitions", "1"),
        ("compaction.check_interval_ms", "300"),
        ("compaction.memory_bytes", "16384"),
        ("remote.delete_delay_ms", "1200"),
        ("remote.manifest_interval_ms", "400"),
        ("remote.upload_interval_ms", either("200", "1000")),
        ("remote.cache_bytes", either("3072", "65536")),
        ("journal.enabled", either("true", "false")),
        // With one, the plain topic has an archive too.
        (MAX_ABORTED_RANGES, either("1", "65536")),
        (RETENTION, "-1"),
    ]);
    if shape != Shape::Standalone {
        settings.insert("cluster.secret_file", "'/secret'");
        settings.insert("cluster.repair_delay_ms", "2000");
    }
    settings
}

/// Brokers restart without their retention default or their bucket, or with other values.
pub(super) fn lose(operator: &mut Operator) -> Result<()> {
    operator.ledger.borrow_mut().age_ms = MONTH_MS;
    operator.begin()?;
    let mut excused = Excused::NONE;
    if operator.is_tiered() {
        operator.evict()?;
        operator.set_local_retention(Some(Duration::from_millis(1)))?;
    }
    let (hosts, mut wrong) = (operator.some_hosts(), operator.settings.clone());
    let mut bucket = operator.bucket.clone();
    for _ in 0..2 {
        match operator.rng.random_range(0..8) {
            0..=2 => drop(wrong.remove(RETENTION)),
            3 | 4 if bucket.take().is_some() => excused.log = i64::MAX,
            5 => drop(wrong.insert("topic.remote.storage.enable", "false")),
            _ => wrong.extend([
                ("journal.enabled", "false"),
                ("transaction.log_partitions", "3"),
                ("remote.cache_bytes", "1024"),
                (MAX_ABORTED_RANGES, "2"),
            ]),
        }
    }
    tracing::info!(
        has_bucket = bucket.is_some(),
        "restarting {hosts:?} with {wrong:?}"
    );
    operator.stop(hosts.clone())?;
    operator.start_with(hosts.clone(), &wrong, bucket.as_ref())?;
    operator.write()?;
    operator.settle()?;
    operator.read(excused)?;
    operator.restart(hosts)
}

/// Uploads are paused or turned off. What the bucket has must stay there.
pub(super) fn pause_uploads(operator: &mut Operator) -> Result<()> {
    operator.begin()?;
    if operator.rng.random() {
        operator.evict()?;
        operator.write()?;
    }
    operator.run(Command::Backup { take_over: false })?;
    let (key, off, on) = if operator.rng.random() {
        ("remote.log.copy.disable", "true", "false")
    } else {
        ("remote.storage.enable", "false", "true")
    };
    for topic in [LOG, TABLE] {
        operator.run(Command::Alter(topic, key, off.to_owned()))?;
    }
    if operator.rng.random() {
        operator.settle()?;
        operator.restore()?;
    } else {
        operator.write()?;
        operator.settle()?;
    }
    operator.read(Excused::NONE)?;
    [LOG, TABLE]
        .into_iter()
        .try_for_each(|topic| operator.run(Command::Alter(topic, key, on.to_owned())))
}

/// The configuration file is lost with the disks.
pub(super) fn restore_without(operator: &mut Operator) -> Result<()> {
    operator.ledger.borrow_mut().age_ms = MONTH_MS;
    operator.begin()?;
    operator.run(Command::Backup { take_over: false })?;
    operator.settings.remove(RETENTION);
    operator.restore()
}
