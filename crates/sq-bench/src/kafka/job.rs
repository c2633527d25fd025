//! The jobs, and the order in which a session runs them.

use anyhow::Result;
use clap::ValueEnum;

use super::results::Figure;
use super::session::Session;
use super::subject::Mode;
use super::{disk_jobs, failover, faults, loads, perf, share};

/// In the order of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Job {
    /// Latency with one record in flight, beside the disk floor.
    Single,
    /// Latency at --rate, from the scheduled send time.
    FixedRate,
    /// Latency of the record that crosses a roll.
    Crossing,
    /// Requests of 1,000 records to one partition.
    #[value(name = "wide-1")]
    Wide1,
    /// The same over 100 partitions.
    #[value(name = "wide-100")]
    Wide100,
    /// The same over 1,000 partitions.
    #[value(name = "wide-1000")]
    Wide1000,
    /// Latency to a consumer that tails one partition.
    #[value(name = "tail-1")]
    Tail1,
    /// The same with 1,000 partitions.
    #[value(name = "tail-1000")]
    Tail1000,
    /// Reading a partition from its start.
    CatchUp,
    /// Latency of a one-record transaction, and throughput with a commit every 100 ms.
    Transactions,
    /// Accepted records per second in a share group of 1, 8 and 64 consumers on one partition.
    Share,
    /// Latency from a producer to a share group.
    ShareLatency,
    /// Memory before and after a share group accepts a million records for each of --seconds.
    ShareMemory,
    /// Kafka's producer performance tool.
    PerfProducer,
    /// Kafka's consumer performance tool.
    PerfConsumer,
    /// Memory after the start, and its peak during the other jobs.
    Memory,
    /// The write pause when a leader is killed (cluster).
    KillLeader,
    /// Latency while the syncs of one broker are delayed (cluster).
    SlowDisk,
    /// The share of the disk's bandwidth that 1 MB batches to one partition reach (--disk).
    #[value(name = "disk-1")]
    Disk1,
    /// The same with 16 KiB batches over 100 partitions (--disk).
    #[value(name = "disk-100")]
    Disk100,
    /// The same over 1,000 partitions (--disk).
    #[value(name = "disk-1000")]
    Disk1000,
    /// Latency at 1,000 records/s over 100 partitions (--disk).
    DiskLatency,
    /// The number of syncs that a record waits for (--disk).
    DiskSyncs,
    /// Disk reads for a consumer that is three seconds behind (--disk).
    DiskLagging,
    /// A restart of sq after kill -9 with a full journal (--disk, standalone).
    DiskRestart,
    /// The write pause when a broker is killed while --failover-partitions are busy (--disk, cluster).
    DiskFailover,
}

impl Job {
    pub(super) fn run(self, session: &mut Session<'_>) -> Result<Vec<Figure>> {
        match self {
            Self::Single => loads::single(session),
            Self::FixedRate => loads::fixed_rate(session),
            Self::Crossing => loads::crossing(session),
            Self::Wide1 => loads::wide(session, 1),
            Self::Wide100 => loads::wide(session, 100),
            Self::Wide1000 => loads::wide(session, 1_000),
            Self::Tail1 => loads::tail(session, 1),
            Self::Tail1000 => loads::tail(session, 1_000),
            Self::CatchUp => loads::catch_up(session),
            Self::Transactions => loads::transactions(session),
            Self::Share => share::throughput(session),
            Self::ShareLatency => share::latency(session),
            Self::ShareMemory => share::memory(session),
            Self::PerfProducer => perf::producer(session),
            Self::PerfConsumer => perf::consumer(session),
            Self::Memory => session.meter.totals(),
            Self::KillLeader => faults::kill_leader(session),
            Self::SlowDisk => faults::slow_disk(session),
            Self::Disk1 => disk_jobs::bandwidth(session, 1),
            Self::Disk100 => disk_jobs::bandwidth(session, 100),
            Self::Disk1000 => disk_jobs::bandwidth(session, 1_000),
            Self::DiskLatency => disk_jobs::latency(session),
            Self::DiskSyncs => disk_jobs::syncs(session),
            Self::DiskLagging => disk_jobs::lagging(session),
            Self::DiskRestart => disk_jobs::restart(session),
            Self::DiskFailover => failover::pause(session),
        }
    }

    pub(super) fn needs_disk(self) -> bool {
        matches!(
            self,
            Self::Disk1
                | Self::Disk100
                | Self::Disk1000
                | Self::DiskLatency
                | Self::DiskSyncs
                | Self::DiskLagging
                | Self::DiskRestart
                | Self::DiskFailover
        )
    }

    /// Whether it runs [`disk_jobs::saturate`] on modelled disks.
    pub(super) fn saturates(self) -> bool {
        matches!(
            self,
            Self::Disk1
                | Self::Disk100
                | Self::Disk1000
                | Self::Wide1
                | Self::Wide100
                | Self::Wide1000
        )
    }

    pub(super) fn needs_java(self) -> bool {
        matches!(self, Self::PerfProducer | Self::PerfConsumer)
    }

    /// Whether it needs the brokers' pids or files.
    pub(super) fn needs_processes(self) -> bool {
        self.is_fault() || matches!(self, Self::Crossing | Self::Memory | Self::ShareMemory)
    }

    fn is_fault(self) -> bool {
        matches!(self, Self::KillLeader | Self::SlowDisk | Self::DiskFailover)
    }

    /// Topics stay until the session ends, and idle partitions slow down Kafka's followers. The jobs that add
    /// many therefore run late. Those include the first transaction, and the first consumer with a group id.
    fn phase(self) -> u8 {
        match self {
            Self::Single | Self::FixedRate | Self::Crossing => 0,
            Self::Wide1 | Self::CatchUp | Self::PerfProducer | Self::Disk1 => 1,
            Self::Wide100 | Self::Disk100 => 2,
            Self::Tail1
            | Self::Transactions
            | Self::PerfConsumer
            | Self::Share
            | Self::ShareLatency
            | Self::ShareMemory
            | Self::DiskLatency
            | Self::DiskSyncs
            | Self::DiskLagging => 3,
            Self::Wide1000 | Self::Tail1000 | Self::Disk1000 => 4,
            Self::Memory
            | Self::KillLeader
            | Self::SlowDisk
            | Self::DiskRestart
            | Self::DiskFailover => 5,
        }
    }
}

/// Those of `jobs` that apply to `mode`, in the order in which they run.
pub(super) fn in_order(jobs: &[Job], mode: Mode) -> Vec<Job> {
    let mut jobs = jobs.to_vec();
    jobs.retain(|job| match mode {
        Mode::Standalone => !job.is_fault(),
        Mode::Cluster => *job != Job::DiskRestart,
    });
    jobs.sort_by_key(|job| (job.phase(), *job));
    jobs
}

#[cfg(test)]
mod tests {
    use super::{Job, Mode, in_order};

    #[test]
    fn many_partitions_and_faults_come_last_and_faults_need_a_cluster() {
        let named = [
            Job::KillLeader,
            Job::Memory,
            Job::Wide1000,
            Job::CatchUp,
            Job::Tail1,
        ];
        let expected = [
            Job::CatchUp,
            Job::Tail1,
            Job::Wide1000,
            Job::Memory,
            Job::KillLeader,
        ];
        assert_eq!(in_order(&named, Mode::Cluster), expected);
        assert_eq!(in_order(&named, Mode::Standalone), expected[..4]);
    }
}
