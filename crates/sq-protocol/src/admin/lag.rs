//! What a coordinator has measured of a group's lag.
//!
//! It holds no conclusions, so that a topic which the user may not see can be removed before they are drawn.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GroupLag {
    pub id: String,
    pub state: String,
    pub protocol: String,
    /// The Unix time of the measurement. `None` if only offsets are known, as of another server.
    pub time_ms: Option<u64>,
    /// Member id, client id and host.
    pub members: Vec<[String; 3]>,
    /// Members without a partition in any topic.
    pub idle_members: usize,
    /// The clients that have left lately, the most frequent first.
    pub departures: Vec<Departures>,
    pub topics: BTreeMap<String, Vec<PartitionLag>>,
}

/// The members of one client id and host that have left a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departures {
    /// The last member id.
    pub member: String,
    pub client: String,
    pub host: String,
    pub count: u64,
    pub first_age_ms: u64,
    pub last_age_ms: u64,
    /// Whether the coordinator removed the last one.
    pub timed_out: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PartitionLag {
    pub partition: u32,
    pub committed: Option<u64>,
    pub commit_age_ms: Option<u64>,
    /// An index into the members.
    pub owner: Option<usize>,
    /// The log start offset and the high watermark.
    pub range: Option<(u64, u64)>,
    pub basis: Basis,
    /// The offset from which the lag counts.
    pub position: u64,
    pub lag: Option<u64>,
    /// The time since the oldest unread record was appended.
    pub age_ms: Option<u64>,
    /// The age of its timestamp, by which it expires.
    pub timestamp_age_ms: Option<u64>,
    /// How much of `retention.ms` or `retention.bytes` the unread records take.
    pub retention_percent: Option<u64>,
    pub obstacle: Option<Obstacle>,
    /// `None` until the partition has been watched for long enough under its present owner.
    pub trend: Option<Trend>,
    /// Whether a consumer without membership keeps committing here.
    pub is_self_assigned: bool,
    pub missed: Option<MissedRecords>,
}

/// What a position is taken from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Basis {
    #[default]
    Commit,
    /// The group commits nothing in this topic, so a member's last fetch counts.
    LastFetch,
    /// The partition has no commit, so its owner's first fetch counts, or else the log start.
    Start,
}

/// What keeps a consumer from records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// No leader has answered.
    Unavailable,
    /// The next record is damaged.
    Unreadable,
    Transaction {
        offset: u64,
        open_ms: u64,
    },
    Quota,
}

/// How a position has moved in about the last minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trend {
    pub appended_per_hour: u64,
    pub consumed_per_hour: u64,
    /// How often it was seen to move.
    pub advances: usize,
    /// For how long it has stood still before unread records.
    pub stalled_ms: u64,
    /// For how long it tends to stand still before it catches up: about the commit interval.
    pub usual_stall_ms: u64,
    /// Whether the owner's fetches go on.
    pub is_fetching: bool,
}

/// The offsets that were deleted before a group had read them, and those that it then skipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissedRecords {
    pub records: u64,
    /// The time since the last ones.
    pub age_ms: u64,
    /// Those that are readable or held.
    pub recoverable: u64,
    /// The first of them.
    pub first_recoverable: Option<u64>,
    /// The time until its undo window ends, if it is held.
    pub held_ms: Option<u64>,
}

/// A partition in which a group was moved back to records that it had missed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewound {
    pub topic: String,
    pub partition: u32,
    pub offset: u64,
}

/// The sums and the worst values of some partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LagTotals {
    /// `None` if that of a partition is unknown, or there is none.
    pub lag: Option<u64>,
    /// The part of the lag that counts from [`Basis::Start`].
    pub uncommitted: Option<u64>,
    pub age_ms: Option<u64>,
    pub commit_age_ms: Option<u64>,
    pub retention_percent: Option<u64>,
    pub missed: u64,
    pub missed_age_ms: Option<u64>,
}

impl LagTotals {
    pub fn of<'a>(rows: impl IntoIterator<Item = &'a PartitionLag, IntoIter: Clone>) -> Self {
        let rows = rows.into_iter();
        let sum = |part: fn(&PartitionLag) -> Option<u64>| {
            let parts = rows.clone().map(part);
            parts.reduce(|a, b| Some(a?.saturating_add(b?))).flatten()
        };
        let (lag, missed) = (
            sum(|row| row.lag),
            rows.clone().filter_map(|row| row.missed),
        );
        let age_ms = rows.clone().filter_map(|row| row.age_ms).max();
        Self {
            lag,
            uncommitted: sum(|row| Some(row.lag? * u64::from(row.basis == Basis::Start))),
            age_ms: age_ms.or(lag.filter(|lag| *lag == 0)),
            commit_age_ms: rows.clone().filter_map(|row| row.commit_age_ms).min(),
            retention_percent: rows.clone().filter_map(|row| row.retention_percent).max(),
            missed: missed.clone().fold(0, |n, m| m.records.saturating_add(n)),
            missed_age_ms: missed.map(|missed| missed.age_ms).min(),
        }
    }
}

impl GroupLag {
    /// Each partition with its topic.
    pub fn rows(&self) -> impl Iterator<Item = (&str, &PartitionLag)> + Clone {
        let topics = self.topics.iter();
        topics.flat_map(|(topic, rows)| rows.iter().map(|row| (topic.as_str(), row)))
    }

    pub fn totals(&self) -> LagTotals {
        LagTotals::of(self.topics.values().flatten())
    }

    pub fn owner(&self, row: &PartitionLag) -> Option<&[String; 3]> {
        self.members.get(row.owner?)
    }
}
