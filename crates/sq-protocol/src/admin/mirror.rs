//! The `ClusterAdmin` commands behind `sq mirror`. Any broker takes them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::admin::command::{Command, commands};
use crate::admin::switch::{DivergedTopic, FencePlan, SwitchState};

commands! {
    pub enum MirrorCommand, pub mod mirrors_command {
        /// Leaves out the partitions.
        List => Vec<MirrorStatus>, AlterCluster, Small;
        /// The credentials, ACLs and quotas, for a mirror of this cluster: a batch of metadata operations, in Base64.
        ExportAccess => String, ClusterAction, Large;
    }
    nested {
        Named(String, MirrorAction);
    }
}

commands! {
    pub enum MirrorAction, pub mod mirror_command {
        Create(options: crate::admin::mirror::MirrorOptions) => Found, AlterCluster, Small;
        /// Returns nothing if only the rate limit changes.
        Alter(options: crate::admin::mirror::MirrorOptions) => Option<Found>, AlterCluster, Small;
        Status => MirrorStatus, AlterCluster, Small;
        Pause => (), AlterCluster, Small;
        Resume => (), AlterCluster, Small;
        Delete { delete_topics: bool } => (), AlterCluster, Small;
        /// Describes the groups that a forced promotion of these topics would move back.
        Rewinds { topics: Vec<String> } => Vec<String>, AlterCluster, Small;
        /// Starts a promotion, and returns its id. No topics means the whole mirror.
        Promote { topics: Vec<String>, verify: bool, force: bool } => u64, AlterCluster, Small;
        /// Finishes a promotion if it is ready.
        Finish(id: u64) => PromotionStep, AlterCluster, Small;
        /// Like `Finish`, despite the differences between the copy and the source.
        Accept(id: u64) => PromotionStep, AlterCluster, Small;
        /// Returns whether the promotion was finished instead.
        Cancel(id: u64) => bool, AlterCluster, Small;
        /// What is committed, or nothing if there is no such mirror. The other cluster's brokers ask too.
        DescribeSwitch => Option<SwitchState>, DescribeCluster, Large;
        /// Creates this mirror as the reverse of the source's `other`, and fences the topics that both clusters have.
        Fence { source_config: String, other: String, dry_run: bool } => FencePlan, AlterCluster, Small;
        /// Ends the writes, transactions and commits of the topics that are being fenced, and records their ends.
        Settle => (), AlterCluster, Small;
        /// Starts a promotion of all topics that does not wait for the source to be quiet, and returns its id.
        PromoteFenced => u64, AlterCluster, Small;
        /// Turns the fenced topics into copies, or renames them, if the source has promoted them.
        Rejoin => (), AlterCluster, Small;
        /// Gives back the fenced topics that the source is not promoting, and has not promoted. Returns how many stay.
        Release => usize, AlterCluster, Small;
    }
}

/// An action for the mirror of this name.
#[derive(Clone, Debug)]
pub struct Named<C>(pub String, pub C);

impl<C: Command<Set = MirrorAction>> Command for Named<C> {
    type Set = MirrorCommand;
    type Response = C::Response;

    fn into_variant(self) -> MirrorCommand {
        MirrorCommand::Named(self.0, self.1.into_variant())
    }
}

/// `None` leaves a setting as it is.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MirrorOptions {
    pub source_config: Option<String>,
    pub topics: Option<String>,
    pub exclude_topics: Option<String>,
    pub groups: Option<String>,
    pub exclude_groups: Option<String>,
    pub bytes_per_second: Option<u64>,
    #[serde(default)]
    pub follows_access: Option<bool>,
}

/// What a mirror's filters select at the source.
#[derive(Debug, Serialize, Deserialize)]
pub struct Found {
    pub source_cluster_id: String,
    pub topics: usize,
    pub partitions: u64,
    pub groups: usize,
    pub skipped_settings: BTreeSet<String>,
    /// About the filters.
    #[serde(default)]
    pub warnings: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PromotionStep {
    Done,
    /// With what it waits for.
    Waiting(Vec<String>),
    Failed(String),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MirrorStatus {
    pub name: String,
    /// `copying`, `paused`, `failed`, `fenced`, `promoting`, `promoted` or `source-grew`.
    pub state: String,
    /// Whether it was promoted as a whole.
    pub is_promoted: bool,
    pub source_cluster_id: String,
    pub options: MirrorOptions,
    pub totals: Totals,
    pub topics: Vec<TopicStatus>,
    /// The topics that the filters select but that are not copied or not kept up to date, and why.
    pub skipped_topics: BTreeMap<String, String>,
    /// The topic and group settings of the source that sq does not accept.
    pub skipped_settings: BTreeSet<String>,
    pub groups: GroupsStatus,
    /// What keeps brokers from following the source's topics and groups. They keep trying.
    pub errors: Vec<String>,
    /// A line for each pattern that matches nothing at the source.
    #[serde(default)]
    pub unmatched_filters: Vec<String>,
    /// Always true. Without it, the `sq` command of 0.1.4 warns that a promotion compares no groups.
    #[serde(default)]
    pub reconciles: bool,
    /// The last known Unix time at which the source had nothing that the copy lacks.
    #[serde(default)]
    pub complete_at_ms: Option<u64>,
    /// The differences that the last promotion accepted.
    #[serde(default)]
    pub accepted_differences: Vec<String>,
    /// What else the last promotion found or changed.
    #[serde(default)]
    pub promotion_notes: Vec<String>,
    /// The topics that a switch has renamed, for as long as they exist.
    #[serde(default)]
    pub diverged: Vec<DivergedTopic>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GroupsStatus {
    /// The groups whose offsets follow the source's.
    pub copied: BTreeSet<String>,
    /// The groups that consume here, and so keep their own offsets.
    pub moved: BTreeSet<String>,
    /// Those of both kinds that have members at the source.
    pub active_at_source: BTreeSet<String>,
    /// The groups that were followed, and whose offsets at the source cannot be read now.
    #[serde(default)]
    pub unknown: BTreeSet<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TopicStatus {
    pub topic: String,
    /// As for a mirror, or `adopting` or `source-deleted`.
    pub state: String,
    pub totals: Totals,
    /// The first error of a partition.
    pub error: Option<String>,
    pub partitions: Vec<PartitionStatus>,
}

/// The offsets are unknown without a leader, and the source's until it has answered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionStatus {
    pub partition: u32,
    pub start_offset: Option<u64>,
    /// After a promotion, the end of the copied records.
    pub end_offset: Option<u64>,
    /// The first offset of the copy's oldest open transaction.
    #[serde(default)]
    pub open_from: Option<u64>,
    /// As it was last seen.
    pub source_end_offset: Option<u64>,
    /// Unknown unless the source is being asked.
    pub lag_records: Option<u64>,
    /// How long ago the source last had nothing that the copy lacks now.
    pub lag_ms: Option<u64>,
    pub records_per_second: u64,
    /// The offsets that the source deleted before they were copied.
    pub missed_records: u64,
    /// What a promotion would have to wait for.
    pub waiting_for: Option<String>,
    /// Whether the copy has stopped until the operator resumes it.
    pub is_failed: bool,
    pub error: Option<String>,
}

/// The sums of some partitions. A figure is unknown if that of any partition is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    pub partitions: u64,
    pub failed_partitions: u64,
    pub lag_records: Option<u64>,
    /// The longest.
    pub lag_ms: Option<u64>,
    pub copied_percent: Option<u64>,
    /// The time that the lag takes at the present rate, without new records.
    pub remaining_ms: Option<u64>,
    pub missed_records: u64,
}

impl Totals {
    pub fn of<'a>(all: impl Iterator<Item = &'a PartitionStatus> + Clone) -> Self {
        let sum = |value: fn(&PartitionStatus) -> Option<u64>| {
            let mut values = all.clone().map(value);
            values.try_fold(0_u64, |sum, value| Some(sum.saturating_add(value?)))
        };
        let lag_records = sum(|p| p.lag_records);
        let held = sum(|p| Some(p.end_offset?.saturating_sub(p.start_offset?)));
        let percent = |(held, lag): (u64, u64)| {
            let (held, all) = (u128::from(held), u128::from(held) + u128::from(lag));
            u64::try_from((100 * held).checked_div(all).unwrap_or(100)).ok()
        };
        let remaining_ms = |(lag, rate): (u64, u64)| match lag {
            0 => Some(0),
            _ => lag.saturating_mul(1000).checked_div(rate),
        };
        let rate = sum(|p| Some(p.records_per_second));
        Self {
            partitions: sum(|_| Some(1)).unwrap_or(0),
            failed_partitions: sum(|p| Some(p.is_failed.into())).unwrap_or(0),
            lag_records,
            copied_percent: held.zip(lag_records).and_then(percent),
            remaining_ms: lag_records.zip(rate).and_then(remaining_ms),
            missed_records: sum(|p| Some(p.missed_records)).unwrap_or(0),
            lag_ms: { all }.try_fold(0, |most: u64, p| Some(most.max(p.lag_ms?))),
        }
    }
}

#[test]
fn totals_give_progress_and_are_unknown_if_a_partition_is() {
    let partition = |end, lag| PartitionStatus {
        start_offset: Some(100),
        end_offset: Some(end),
        lag_records: Some(lag),
        lag_ms: Some(lag),
        records_per_second: 50,
        ..PartitionStatus::default()
    };
    let mut all = vec![partition(200, 0), partition(300, 900)];
    let totals = Totals::of(all.iter());
    assert_eq!((totals.lag_records, totals.lag_ms), (Some(900), Some(900)));
    assert_eq!(totals.copied_percent, Some(25));
    assert_eq!(totals.remaining_ms, Some(9_000));
    all.push(PartitionStatus::default());
    let unknown = Totals {
        partitions: 3,
        ..Totals::default()
    };
    assert_eq!(Totals::of(all.iter()), unknown);
}
