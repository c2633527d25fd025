//! The old records that an event reads, copies or deletes.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rustix::fs::{Advice, Mode, OFlags, fadvise};

use super::brokers::Brokers;
use super::clock::{pause, wait_for};
use super::plan::{Event, Plan};
use crate::batch::value;
use crate::wire::Connection;
use crate::{interrupt, machine};

pub(super) const TOPIC: &str = "old";
/// As a topic's `segment.ms`.
pub(super) const WEEK_MS: &str = "604800000";
/// One for each consumer of the replay.
const PINNED_PARTITIONS: u8 = 8;
const RECORD_BYTES: usize = 16_000;
const BATCH_RECORDS: u64 = 60;
const BATCH_BYTES: u64 = BATCH_RECORDS * RECORD_BYTES as u64;
const SEGMENT_BYTES: u64 = 16 << 20;
/// Long enough for every broker to apply a topic's new setting.
const PROPAGATION: Duration = Duration::from_millis(300);
/// Smaller files hold no old records.
const EVICTED_FILE_BYTES: u64 = 512 << 10;

#[derive(Clone, Copy, Default)]
pub(super) struct Backlog {
    /// Those that have records.
    pub(super) partitions: i32,
    pub(super) replicas: i16,
    /// In each partition.
    batches: u64,
}

impl Backlog {
    /// Sized so that the event lasts for half of the period or more.
    fn size(plan: &Plan) -> Result<Option<Self>> {
        let brokers = u64::from(plan.brokers);
        let spread = 4 * i32::from(plan.brokers);
        // In sixteenths of what one disk transfers in the period.
        let (partitions, replicas, sixteenths) = match plan.event {
            Event::Replay | Event::Balance => (PINNED_PARTITIONS.into(), 1, 8),
            Event::Upload => (spread, 1, 8 * brokers),
            Event::Compaction => (spread, plan.replicas(), 2 * brokers),
            Event::Repair => (spread, 2, 10),
            Event::Join | Event::Drain | Event::Retention => (spread, plan.replicas(), 8),
            Event::Bulk | Event::Create | Event::Rolls | Event::Move | Event::Restart => {
                return Ok(None);
            }
        };
        let bytes = plan.limits()?.bytes_per_second.get() * plan.period.as_secs() * sixteenths / 16;
        Ok(Some(Self {
            partitions,
            replicas,
            batches: bytes.div_ceil(BATCH_BYTES * u64::try_from(partitions)?),
        }))
    }

    /// Writes the event's old records, and seals their segments. Each key occurs twice in a row.
    pub(super) fn write(brokers: &Brokers<'_>) -> Result<Self> {
        let Some(backlog) = Self::size(brokers.plan)? else {
            return Ok(Self::default());
        };
        let admin = brokers.admin()?;
        if brokers.plan.event == Event::Balance {
            // The balancer would find only pinned segments, and not look again for ten seconds.
            brokers
                .command(&["cluster", "balance", "pause"])?
                .finish()?;
        }
        backlog.create(brokers)?;
        let value = Bytes::from(value(RECORD_BYTES));
        for batch in 0..backlog.batches {
            interrupt::check()?;
            let offsets = batch * BATCH_RECORDS..(batch + 1) * BATCH_RECORDS;
            let keys = offsets.map(|offset| Bytes::copy_from_slice(&(offset / 2).to_be_bytes()));
            let records = keys.map(|key| (Some(key), value.clone()));
            admin.write(TOPIC, backlog.partitions, records)?;
        }
        backlog.seal(brokers)?;
        Ok(backlog)
    }

    /// Rolls every partition by age. sq may need one append to prepare a successor, and another to switch to it.
    fn seal(self, brokers: &Brokers<'_>) -> Result<()> {
        let admin = brokers.admin()?;
        admin.alter(TOPIC, "segment.ms", "1")?;
        let is_sealed = wait_for(brokers.plan.limit, || {
            pause(PROPAGATION)?;
            admin.write_one(TOPIC, self.partitions)?;
            let rolls = brokers.total("sq_rolls_total{trigger=\"age\"}")?;
            Ok(!brokers.plan.is_sq() || rolls >= self.partitions.into())
        })?;
        ensure!(is_sealed, "the segments with the old records did not roll");
        admin.alter(TOPIC, "segment.ms", WEEK_MS)
    }

    fn create(self, brokers: &Brokers<'_>) -> Result<()> {
        let admin = brokers.admin()?;
        let settings = [("segment.bytes", SEGMENT_BYTES.to_string())];
        let is_pinned = matches!(brokers.plan.event, Event::Replay | Event::Balance);
        if !(is_pinned && brokers.plan.is_cluster()) {
            let mut connection = Connection::open(admin.0)?;
            return connection.create_replicated_topic(
                TOPIC,
                self.partitions,
                self.replicas,
                &settings,
            );
        }
        // The other brokers lead as many empty partitions, so that no leader has to move.
        let ids = admin.brokers()?.into_keys();
        let owners = ids.flat_map(|id| std::iter::repeat_n(id, PINNED_PARTITIONS.into()));
        admin.create_pinned(TOPIC, owners, &settings)
    }

    /// In each partition.
    pub(super) fn records(self) -> u64 {
        self.batches * BATCH_RECORDS
    }

    /// Of one replica of all partitions.
    pub(super) fn bytes(self) -> u64 {
        self.batches * BATCH_BYTES * u64::from(self.partitions.unsigned_abs())
    }

    /// By broker.
    pub(super) fn stored_bytes(self, brokers: &Brokers<'_>) -> Result<Vec<u64>> {
        brokers.admin()?.stored_bytes(TOPIC, self.partitions)
    }
}

/// Drops the brokers' large files from the page cache.
pub(super) fn evict(brokers: &Brokers<'_>) -> Result<()> {
    let disks = brokers
        .disks
        .as_ref()
        .context("the disks are not modelled")?;
    for index in 0..brokers.count() {
        evict_below(disks.mount_point(index)?);
    }
    Ok(())
}

/// Errors are ignored, because the broker may delete a file at any time.
fn evict_below(dir: &Path) {
    for path in machine::files(dir).unwrap_or_default() {
        match path.metadata() {
            Ok(metadata) if metadata.is_dir() => evict_below(&path),
            Ok(metadata) if metadata.len() >= EVICTED_FILE_BYTES => {
                let file = rustix::fs::open(&path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
                let _ = file.and_then(|file| fadvise(file, 0, None, Advice::DontNeed));
            }
            _ => {}
        }
    }
}
