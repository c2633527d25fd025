//! What one trial measures.

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum;

use crate::disk::{Limits, Spec};
use crate::launcher::Launcher;
use crate::librdkafka::Setting;

/// The topics of the steady clients.
pub(super) const STEADY_TOPIC: &str = "steady";
pub(super) const TRANSACTION_TOPIC: &str = "transactions";
pub(super) const TRANSACTION_PARTITIONS: i32 = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Event {
    /// Eight consumers read old records from one broker's disk.
    Replay,
    /// A producer offers twice the disk's bandwidth to another topic.
    Bulk,
    /// Every broker uploads old records to a bucket.
    Upload,
    /// Every broker compacts old records, half of which are overwritten.
    Compaction,
    /// Old records with two replicas get a third.
    Repair,
    /// Old records move from one broker to the others.
    Balance,
    /// A topic with as many partitions is created, and each gets a record.
    Create,
    /// All partitions reach segment.ms together.
    Rolls,
    /// A third of the leaders move to another replica.
    Move,
    /// The brokers restart in turn, until the leaders are even again.
    Restart,
    /// A fourth broker takes its share of the leaders and segments.
    Join,
    /// The fourth of four brokers is drained.
    Drain,
    /// Retention deletes old records.
    Retention,
}

impl Event {
    /// Whether it is other work with a rate of its own, and not a planned event.
    pub(super) fn is_work(self) -> bool {
        matches!(
            self,
            Self::Replay
                | Self::Bulk
                | Self::Upload
                | Self::Compaction
                | Self::Repair
                | Self::Balance
        )
    }

    fn needs_cluster(self) -> bool {
        matches!(
            self,
            Self::Repair | Self::Balance | Self::Move | Self::Restart | Self::Join | Self::Drain
        )
    }
}

#[derive(Clone)]
pub(crate) enum Subject {
    Sq(PathBuf),
    Kafka,
}

#[derive(Clone)]
pub(crate) enum Client {
    Librdkafka,
    Java(Launcher),
}

#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Plan {
    pub(crate) event: Event,
    pub(crate) subject: Subject,
    /// Lines of the subject's configuration.
    pub(crate) settings: Vec<String>,
    pub(crate) brokers: u8,
    pub(crate) peer_delay_ms: u32,
    /// `None` leaves the data in the scratch directory, which suits only events without old records.
    pub(crate) disk: Option<Spec>,
    pub(crate) has_journal_disk: bool,
    pub(crate) has_bucket_on_disk: bool,
    pub(crate) caches_bulk: bool,
    pub(crate) caches_steady: bool,
    pub(crate) slowdown: NonZeroU32,
    pub(crate) client: Client,
    pub(crate) client_settings: Vec<Setting>,
    pub(crate) partitions: i32,
    /// The steady producer's records per second.
    pub(crate) rate: u32,
    pub(crate) warm_up: Duration,
    pub(crate) rest: Duration,
    /// How long the replay runs. The other work is sized from it.
    pub(crate) period: Duration,
    /// How long an event, or a step of one, may take before it counts as unfinished.
    pub(crate) limit: Duration,
}

impl Plan {
    /// One sq broker without a modelled disk, and librdkafka's defaults.
    pub(crate) fn new(event: Event, sq: &Path) -> Self {
        Self {
            event,
            subject: Subject::Sq(sq.to_owned()),
            settings: Vec::new(),
            brokers: 1,
            peer_delay_ms: 0,
            disk: None,
            has_journal_disk: false,
            has_bucket_on_disk: false,
            caches_bulk: false,
            caches_steady: false,
            slowdown: NonZeroU32::MIN,
            client: Client::Librdkafka,
            client_settings: Vec::new(),
            partitions: 1,
            rate: 100,
            warm_up: Duration::ZERO,
            rest: Duration::from_secs(1),
            period: Duration::from_secs(6),
            limit: Duration::from_secs(30),
        }
    }

    pub(super) fn is_sq(&self) -> bool {
        matches!(self.subject, Subject::Sq(_))
    }

    pub(super) fn is_cluster(&self) -> bool {
        self.brokers > 1
    }

    pub(super) fn replicas(&self) -> i16 {
        self.brokers.min(3).into()
    }

    /// The time in which the steady producer writes to every partition once.
    pub(super) fn lap(&self) -> Duration {
        Duration::from_secs(self.partitions.unsigned_abs().into()) / self.rate
    }

    /// The limits of each disk, after the slowdown.
    pub(super) fn limits(&self) -> Result<Limits> {
        let spec = self.disk.context("the event needs modelled disks")?;
        Ok(slowed(spec.limits, self.slowdown))
    }

    /// Why the subject cannot run the event.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        match self.event {
            event if event.needs_cluster() && !self.is_cluster() => Some("it needs a cluster"),
            _ if self.is_sq() => None,
            Event::Upload => Some("Kafka comes without a plugin for remote storage"),
            Event::Balance | Event::Join | Event::Drain => {
                Some("Kafka moves no replicas by itself")
            }
            _ if self.peer_delay_ms > 0 && self.is_cluster() => {
                Some("Kafka has no setting that delays its links")
            }
            _ => None,
        }
    }
}

fn slowed(limits: Limits, factor: NonZeroU32) -> Limits {
    let iops = limits.iops.get() / factor;
    let bytes_per_second = limits.bytes_per_second.get() / u64::from(factor.get());
    Limits {
        latency: limits.latency * factor.get(),
        iops: iops.try_into().unwrap_or(NonZeroU32::MIN),
        bytes_per_second: bytes_per_second
            .try_into()
            .unwrap_or(limits.bytes_per_second),
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Event, Limits, Path, Plan, Subject, slowed};

    #[test]
    fn a_slowdown_scales_the_latency_and_both_limits() {
        let limits = Limits {
            latency: Duration::from_millis(1),
            iops: 3_000.try_into().unwrap(),
            bytes_per_second: 125_000_000.try_into().unwrap(),
        };
        let slow = slowed(limits, 4.try_into().unwrap());
        assert_eq!(slow.latency, Duration::from_millis(4));
        assert_eq!(slow.iops.get(), 750);
        assert_eq!(slow.bytes_per_second.get(), 31_250_000);
    }

    #[test]
    fn obstacles_depend_on_the_subject_and_the_number_of_brokers() {
        let can_run = |event, subject, brokers, peer_delay_ms| {
            let plan = Plan {
                subject,
                brokers,
                peer_delay_ms,
                ..Plan::new(event, Path::new("sq"))
            };
            plan.obstacle().is_none()
        };
        let sq = || Subject::Sq("sq".into());
        assert!(can_run(Event::Upload, sq(), 1, 0));
        assert!(can_run(Event::Repair, sq(), 3, 5));
        assert!(!can_run(Event::Repair, sq(), 1, 0));
        assert!(can_run(Event::Repair, Subject::Kafka, 3, 0));
        assert!(!can_run(Event::Repair, Subject::Kafka, 3, 5));
        assert!(!can_run(Event::Upload, Subject::Kafka, 3, 0));
    }
}
