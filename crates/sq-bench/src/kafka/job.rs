//! The jobs, and the order in which a session runs them.

use anyhow::Result;
use clap::ValueEnum;
use sq_protocol::batch::Compression;

use super::results::Figure;
use super::session::Session;
use super::subject::Mode;
use super::{
    cost_clients, cost_raw, cost_reads, cost_tls, disk_jobs, failover, faults, loads, perf, share,
};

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
    /// One record at a time, from a producer to a consumer (--cost).
    Serial,
    /// Batches of 16 records (--cost).
    Plain,
    /// Batches of 50 records with LZ4 (--cost).
    Lz4,
    /// The same with Zstandard (--cost).
    Zstd,
    /// The same with Snappy (--cost).
    Snappy,
    /// The same with gzip (--cost).
    Gzip,
    /// Batches of 150 records of 100 bytes (--cost).
    Small,
    /// Records of 1 MB (--cost).
    Large,
    /// An idempotent librdkafka producer at full speed (--cost).
    Idempotent,
    /// Single records at a fixed rate, and one consumer (--cost).
    #[value(name = "fan-out-1")]
    FanOut1,
    /// The same with 5 consumers (--cost).
    #[value(name = "fan-out-5")]
    FanOut5,
    /// The same with 20 consumers (--cost).
    #[value(name = "fan-out-20")]
    FanOut20,
    /// Batches of 100 records, and 10 consumers (--cost).
    FanOutBulk,
    /// 200 librdkafka producers of single records (--cost).
    #[value(name = "producers-200")]
    Producers200,
    /// 1,000 connections with one record in flight each (--cost).
    #[value(name = "producers-1000")]
    Producers1000,
    /// 16 producers of transactions with three records (--cost).
    SmallTransactions,
    /// Offset commits of eight groups (--cost).
    Commits,
    /// Reading 200 partitions from their start (--cost).
    CatchUpWide,
    /// Offsets by time in 200 partitions (--cost).
    Lookups,
    /// librdkafka produces over TLS at full speed (--cost, standalone).
    TlsProduce,
    /// It reads such records again and again (--cost, standalone).
    TlsFetch,
    /// One pass of compaction (--cost, standalone).
    Compaction,
    /// Metadata of 10,000 partitions (--cost, standalone).
    Metadata,
    /// 10,000 idle partitions (--cost, standalone).
    Idle,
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
    /// A restart of sq after kill -9 with a full journal, after --seconds of load (--disk, standalone).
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
            Self::Serial => cost_raw::serial(session),
            Self::Plain => cost_raw::batches(session, Compression::None, 16, 1_024),
            Self::Lz4 => cost_raw::batches(session, Compression::Lz4, 50, 1_024),
            Self::Zstd => cost_raw::batches(session, Compression::Zstd, 50, 1_024),
            Self::Snappy => cost_raw::batches(session, Compression::Snappy, 50, 1_024),
            Self::Gzip => cost_raw::batches(session, Compression::Gzip, 50, 1_024),
            Self::Small => cost_raw::batches(session, Compression::None, 150, 100),
            Self::Large => cost_raw::batches(session, Compression::None, 1, 1_000_000),
            Self::Idempotent => cost_clients::idempotent(session),
            Self::FanOut1 => cost_clients::fan_out(session, 1, 2_000, 1),
            Self::FanOut5 => cost_clients::fan_out(session, 5, 1_000, 1),
            Self::FanOut20 => cost_clients::fan_out(session, 20, 300, 1),
            Self::FanOutBulk => cost_clients::fan_out(session, 10, 200, 100),
            Self::Producers200 => cost_clients::producers(session),
            Self::Producers1000 => cost_raw::producers(session),
            Self::SmallTransactions => cost_clients::transactions(session),
            Self::Commits => cost_clients::commits(session),
            Self::CatchUpWide => cost_reads::catch_up(session),
            Self::Lookups => cost_reads::lookups(session),
            Self::TlsProduce => cost_tls::produce(session),
            Self::TlsFetch => cost_tls::fetch(session),
            Self::Compaction => cost_raw::compaction(session),
            Self::Metadata => cost_raw::metadata(session),
            Self::Idle => cost_raw::idle(session),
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

    /// Whether it runs without `--jobs`.
    pub(super) fn is_default(self, has_disk: bool, is_cost: bool) -> bool {
        if is_cost {
            self.is_cost()
                || (Self::Wide1..=Self::Wide1000).contains(&self)
                || self == Self::CatchUp
        } else {
            !self.is_cost() && self.needs_disk() == has_disk
        }
    }

    pub(super) fn is_cost(self) -> bool {
        (Self::Serial..=Self::Idle).contains(&self)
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

    pub(super) fn needs_tls(self) -> bool {
        matches!(self, Self::TlsProduce | Self::TlsFetch)
    }

    pub(super) fn needs_java(self) -> bool {
        matches!(self, Self::PerfProducer | Self::PerfConsumer)
    }

    /// Whether it needs the brokers' pids or files.
    pub(super) fn needs_processes(self) -> bool {
        self.is_fault()
            || self.is_cost()
            || matches!(self, Self::Crossing | Self::Memory | Self::ShareMemory)
    }

    fn is_fault(self) -> bool {
        matches!(self, Self::KillLeader | Self::SlowDisk | Self::DiskFailover)
    }

    /// Topics stay until the session ends, and idle partitions slow down Kafka's followers. The jobs that add
    /// many therefore run late. Those include the first transaction, and the first consumer with a group id.
    fn phase(self) -> u8 {
        match self {
            Self::Single | Self::FixedRate | Self::Crossing | Self::Serial => 0,
            Self::Wide1
            | Self::CatchUp
            | Self::PerfProducer
            | Self::Disk1
            | Self::Plain
            | Self::Lz4
            | Self::Zstd
            | Self::Snappy
            | Self::Gzip
            | Self::Small
            | Self::Large
            | Self::Idempotent
            | Self::Producers200
            | Self::Producers1000
            | Self::TlsProduce
            | Self::Compaction => 1,
            Self::Wide100 | Self::Disk100 => 2,
            Self::Tail1
            | Self::Transactions
            | Self::PerfConsumer
            | Self::Share
            | Self::ShareLatency
            | Self::ShareMemory
            | Self::DiskLatency
            | Self::DiskSyncs
            | Self::DiskLagging
            | Self::FanOut1
            | Self::FanOut5
            | Self::FanOut20
            | Self::FanOutBulk
            | Self::TlsFetch
            | Self::SmallTransactions
            | Self::Commits => 3,
            Self::Wide1000
            | Self::Tail1000
            | Self::Disk1000
            | Self::CatchUpWide
            | Self::Lookups => 4,
            Self::Memory
            | Self::KillLeader
            | Self::SlowDisk
            | Self::DiskRestart
            | Self::DiskFailover => 5,
            Self::Metadata | Self::Idle => 6,
        }
    }
}

/// Those of `jobs` that apply to `mode`, in the order in which they run.
pub(super) fn in_order(jobs: &[Job], mode: Mode) -> Vec<Job> {
    let mut jobs = jobs.to_vec();
    jobs.retain(|job| match mode {
        Mode::Standalone => !job.is_fault(),
        Mode::Cluster => !(Job::TlsProduce..=Job::Idle).contains(job) && *job != Job::DiskRestart,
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
