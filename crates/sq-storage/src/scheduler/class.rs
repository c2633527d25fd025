//! The classes of I/O, and the class of the running task.
//!
//! Rules:
//! - Background I/O names its class with [`IoClass::scope`], or it counts as an append or a consumer's read. Spawned
//!   tasks do not inherit it.
//!   Checked by `io_counts_for_its_disk_and_class_and_cached_reads_for_none`.

tokio::task_local! {
    static CURRENT: IoClass;
}

/// The purpose of an I/O operation. Brokers send each other these numbers, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum IoClass {
    /// A read for a consumer that misses the caches.
    ColdRead = 0,
    /// The metadata log, the replica catalog and the probes. It never waits.
    Metadata = 1,
    /// A small append or journal commit. It never waits.
    Append = 2,
    /// A large append.
    BulkAppend = 3,
    /// A large journal commit, which may also hold small appends.
    Journal = 4,
    /// A journal checkpoint.
    Checkpoint = 5,
    /// Zeros ahead of appends.
    ZeroFill = 6,
    /// Creating and closing segments, with their indexes and manifests.
    Files = 7,
    /// Opening a log, or taking one over.
    Recovery = 8,
    /// Copying a segment that has one replica left.
    UrgentRepair = 9,
    /// Copying or verifying any other segment that may lack a replica.
    Repair = 10,
    /// Moving a replica.
    Balance = 11,
    /// Reading records for the bucket.
    Upload = 12,
    /// Reading records for an archive, and writing it.
    Compaction = 13,
    /// Verifying checksums.
    Scrub = 14,
    /// A search in the console.
    Search = 15,
    /// A mirror's reads of its copy.
    Mirror = 16,
    /// Syncing the records that were acknowledged from the write cache.
    WriteBack = 17,
}

impl IoClass {
    /// Every class, in the order of their numbers.
    pub const ALL: [Self; 18] = [
        Self::ColdRead,
        Self::Metadata,
        Self::Append,
        Self::BulkAppend,
        Self::Journal,
        Self::Checkpoint,
        Self::ZeroFill,
        Self::Files,
        Self::Recovery,
        Self::UrgentRepair,
        Self::Repair,
        Self::Balance,
        Self::Upload,
        Self::Compaction,
        Self::Scrub,
        Self::Search,
        Self::Mirror,
        Self::WriteBack,
    ];

    /// The label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::ColdRead => "cold_read",
            Self::Metadata => "metadata",
            Self::Append => "append",
            Self::BulkAppend => "bulk_append",
            Self::Journal => "journal",
            Self::Checkpoint => "checkpoint",
            Self::ZeroFill => "zero_fill",
            Self::Files => "files",
            Self::Recovery => "recovery",
            Self::UrgentRepair => "urgent_repair",
            Self::Repair => "repair",
            Self::Balance => "balance",
            Self::Upload => "upload",
            Self::Compaction => "compaction",
            Self::Scrub => "scrub",
            Self::Search => "search",
            Self::Mirror => "mirror",
            Self::WriteBack => "write_back",
        }
    }

    /// What a byte counts toward the class's share. Whatever an append may wait for is cheapest.
    pub(super) fn price(self) -> u64 {
        match self {
            Self::Metadata
            | Self::Append
            | Self::BulkAppend
            | Self::Journal
            | Self::Checkpoint
            | Self::WriteBack
            | Self::ZeroFill
            | Self::Files
            | Self::Recovery
            | Self::UrgentRepair => 1,
            Self::ColdRead | Self::Repair => 4,
            Self::Balance
            | Self::Upload
            | Self::Compaction
            | Self::Scrub
            | Self::Search
            | Self::Mirror => 8,
        }
    }

    /// Gives this class to the I/O of `work`. Tasks that it spawns do not inherit it, because they may serve appends.
    pub fn scope<W: Future>(self, work: W) -> impl Future<Output = W::Output> {
        CURRENT.scope(self, work)
    }

    pub(super) fn current() -> Option<Self> {
        CURRENT.try_with(|class| *class).ok()
    }

    /// Whether the running task will read on toward the log's end, as a consumer does.
    pub(crate) fn is_following() -> bool {
        matches!(Self::current(), None | Some(Self::ColdRead | Self::Upload))
    }

    /// The number of the class that the running task's reads have.
    pub fn current_number() -> u32 {
        Self::current().unwrap_or(Self::ColdRead) as u32
    }

    /// The class of a read for another broker, which may be newer or older.
    pub fn from_number(number: u32) -> Self {
        let class = Self::ALL.get(number as usize);
        class.copied().unwrap_or(Self::ColdRead)
    }
}
