//! `ClusterAdmin`: sq's own API behind `sq cluster`, `sq topic segments`, `sq topic recover` and
//! `--join`.
//!
//! Both bodies are JSON with a 4-byte length. A response is `{"Ok": …}` or `{"Err": …}`. The error is a
//! [`Failure`] from version 1 on, and a sentence in version 0.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use kafka_protocol::protocol::buf::{ByteBuf, ByteBufMut};
use kafka_protocol::protocol::{
    Decodable, Encodable, HeaderVersion, Message, Request, VersionRange,
};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::admin::backup::{Backup, BucketStatus, TakeOverCheck, Uploads};
use crate::admin::command::commands;
use crate::admin::damage::DamageCommand;
use crate::admin::failure::Failure;
use crate::admin::mirror::MirrorCommand;
use crate::admin::restore::RestoreCommand;
use crate::admin::undo::UndoCommand;

/// The API key.
pub const KEY: i16 = 29554;

commands! {
    pub enum AdminCommand, pub mod admin {
        Status => ClusterStatus, DescribeCluster, Large;
        PeerAddress => String, DescribeCluster, Small;
        Readiness => Readiness, DescribeCluster, Small;
        SafeToStop { broker: u32, ignore_permanent: bool } => StopCheck, DescribeCluster, Small;
        Segments { topic: String, partition: Option<u32> } => TopicSegments, DescribeTopic(topic), Large;
        TopicViolations => Vec<TopicViolation>, DescribeCluster, Large;
        Drain { broker: u32, cancel: bool } => (), AlterCluster, Small;
        Decommission { broker: u32, force: bool } => (), AlterCluster, Small;
        PauseBalancing { paused: bool } => (), AlterCluster, Small;
        /// Returns the feature level.
        FinalizeUpgrade => u32, AlterCluster, Small;
        /// Without `partitions`, unpins all.
        Unpin { topic: String, partitions: std::collections::BTreeSet<u32> }
            => crate::admin::pins::Unpinned, AlterCluster, Small;
        OfflinePartitions => Vec<OfflinePartition>, AlterCluster, LargeInParts;
        Recover { topic: String, partition: u32, dry_run: bool } => RecoveredPartition, AlterCluster, Small;
        /// Starts the uploads of what this broker leads.
        Upload { request: u64 } => Uploads, AlterCluster, Large;
        /// Like `Upload`, and also reads back every object.
        Verify { request: u64 } => Uploads, AlterCluster, Large;
        CheckBucket => BucketStatus, AlterCluster, Small;
        WriteManifest { take_over: bool } => Backup, AlterCluster, Small;
        CheckTakeOver => TakeOverCheck, AlterCluster, Small;
        TakeOver(grounds: crate::admin::backup::TakeOver) => Backup, AlterCluster, Small;
        /// Measures one group, or those that this broker coordinates and that read `topic`, or all of those.
        Lag { group: Option<String>, topic: Option<String> } => Vec<crate::admin::lag::GroupLag>, Nothing, LargeInParts;
        /// Moves a group back to the readable records that it has missed.
        Rewind { group: String } => Vec<crate::admin::lag::Rewound>, AlterCluster, Small;
    }
    nested {
        Undo(UndoCommand);
        Restore(RestoreCommand);
        Damage(DamageCommand);
        Mirror(MirrorCommand);
    }
}

macro_rules! nest {
    ($($variant:ident($set:ty)),*) => {
        $(impl From<$set> for AdminCommand {
            fn from(command: $set) -> Self {
                Self::$variant(command)
            }
        })*
    };
}

nest! { Undo(UndoCommand), Restore(RestoreCommand), Damage(DamageCommand), Mirror(MirrorCommand) }

#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    pub cluster_id: String,
    pub standalone: bool,
    /// The broker that answered.
    pub reported_by: u32,
    pub controller: Option<u32>,
    pub term: Option<u64>,
    #[serde(default)]
    pub feature_level: u32,
    /// Present while the reporting broker supports a level that has yet to be finalized.
    pub upgrade: Option<OpenUpgrade>,
    /// Segments without a live replica. Unknown without a controller.
    pub unavailable_segments: Option<usize>,
    /// Those whose brokers were all decommissioned.
    pub lost_segments: Option<usize>,
    /// Partitions of the transaction state log without a live leader. Unknown like those above.
    pub offline_transaction_partitions: Option<usize>,
    /// Segments that lack a replica because no disk has room for the copy. Unknown like those above.
    pub segments_waiting_for_room: Option<usize>,
    /// The size of one copy of each.
    pub bytes_waiting_for_room: Option<u64>,
    pub brokers: Vec<BrokerStatus>,
    /// `None` for a standalone broker.
    pub balancing_paused: Option<bool>,
    #[serde(default)]
    pub moves: Vec<SegmentMove>,
    #[serde(default)]
    pub pinned: Vec<crate::admin::pins::PinnedTopic>,
    /// The newest of the losses of the last seven days.
    #[serde(default)]
    pub possible_losses: Vec<PossibleLoss>,
    /// How many there are in all.
    #[serde(default)]
    pub possible_loss_count: usize,
}

/// Offsets that a partition has skipped, because their records may be lost.
#[derive(Debug, Serialize, Deserialize)]
pub struct PossibleLoss {
    pub topic: String,
    pub partition: u32,
    pub offsets: Range<u64>,
    pub time_ms: u64,
}

impl ClusterStatus {
    /// Removes the names of the topics that a user may not describe.
    pub fn hide_topics(&mut self, is_visible: impl Fn(&str) -> bool) {
        self.pinned.retain(|pinned| is_visible(&pinned.topic));
        self.possible_losses.retain(|loss| is_visible(&loss.topic));
        for copy in &mut self.moves {
            if !copy.topic.as_deref().is_some_and(&is_visible) {
                (copy.topic, copy.partition) = (None, None);
            }
        }
    }
}

/// A rule of the topic policy that an existing topic breaks.
#[derive(Debug, Serialize, Deserialize)]
pub struct TopicViolation {
    pub topic: String,
    /// The setting that has the rule.
    pub rule: String,
    pub reason: String,
}

/// An upgrade that has not been finalized.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenUpgrade {
    /// The release that can take the brokers back, and its feature level.
    pub previous_version: Option<String>,
    pub previous_level: u32,
    pub new_level: u32,
    /// What finalizing enables.
    pub enables: Vec<String>,
    /// Whether the bucket is in a service that the previous release cannot use. Only version 0.1.4 sets it.
    #[serde(default)]
    pub has_unsupported_bucket: bool,
}

/// What `/readyz` reports until the broker is told to stop.
#[derive(Debug, Serialize, Deserialize)]
pub struct Readiness {
    pub ready: bool,
    /// Empty if it is ready.
    pub reason: String,
}

/// Whether the cluster keeps serving everything without a broker.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopCheck {
    pub broker: u32,
    pub safe: bool,
    /// If it is safe, these are the permanent risks that the caller asked to ignore.
    pub reasons: Vec<StopRisk>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopRisk {
    /// `quorum`, `min-insync`, `last-replica`, `under-replicated`, `unreplicated`, `damaged`,
    /// `connection`, `stopping`, `standalone` or `unknown`.
    pub kind: String,
    pub message: String,
    /// Whether it follows from the cluster's size or a topic's settings, so that no wait ends it.
    pub permanent: bool,
}

impl fmt::Display for StopCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let not = if self.safe { "" } else { "not " };
        write!(f, "broker {} is {not}safe to stop", self.broker)?;
        self.reasons.iter().try_for_each(|risk| {
            let label = if risk.permanent { "permanent: " } else { "" };
            write!(f, "\n- {label}{}", risk.message)
        })
    }
}

/// A replica that a broker is copying.
#[derive(Debug, Serialize, Deserialize)]
pub struct SegmentMove {
    /// This and the partition are unknown if ACLs hide the topic.
    pub topic: Option<String>,
    pub partition: Option<u32>,
    pub segment: String,
    pub copied_bytes: u64,
    /// The broker whose replica the copy replaces, if any.
    pub from: Option<u32>,
    pub to: u32,
    /// `repair`, `drain`, `rack`, `assignment` or `balance`.
    pub reason: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct BrokerStatus {
    pub id: u32,
    pub address: Option<String>,
    pub peer_address: Option<String>,
    pub rack: Option<String>,
    /// `joining`, `active`, `draining` or `stopping`.
    pub state: String,
    /// Whether it reports that it cannot write or apply metadata.
    #[serde(default)]
    pub stalled: bool,
    /// Whether leaders avoid it, because its disk or link is much slower than the others'.
    #[serde(default)]
    pub slow: bool,
    /// The evidence, while it is slow or returning.
    pub slowness: Option<SlowStatus>,
    /// Its links that replication avoids.
    #[serde(default)]
    pub slow_links: Vec<SlowLink>,
    /// How much longer its room must last before it gains leaderships, after it was nearly full.
    pub room_wait_seconds: Option<u32>,
    /// Whether its disk is nearly full.
    #[serde(default)]
    pub nearly_full: bool,
    /// Unknown without a controller, like `metadata_lag`.
    pub alive: Option<bool>,
    /// Without a controller, it is what the reporting broker last knew.
    pub voter: Option<bool>,
    /// Whether a voter answers the reporting broker. Given only without a controller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reachable: Option<bool>,
    pub metadata_lag: Option<u64>,
    pub leaders: u64,
    pub segments: u64,
    /// Those that cannot leave it, while it is draining or lost, because no other disk has room.
    pub segments_waiting_for_room: Option<usize>,
    /// The highest feature level that it is known to support.
    pub feature_level: Option<u32>,
    /// This and the next two are unknown if it does not answer.
    pub version: Option<String>,
    /// The feature level that a release needs to open its data directory.
    pub directory_level: Option<u32>,
    /// Whether the previous release may refuse that directory, whatever its level.
    pub refuses_older_releases: Option<bool>,
    /// This and the rest are as it last reported them.
    pub disk_total_bytes: Option<u64>,
    pub disk_free_bytes: Option<u64>,
    /// The size of its replicas.
    pub stored_bytes: Option<u64>,
    /// The rate of appends to its replicas.
    pub write_bytes_per_second: Option<u64>,
}

/// The timings are those of the last second in which the broker was late.
#[derive(Debug, Serialize, Deserialize)]
pub struct SlowStatus {
    /// `slow`, `left-out` if segments do without it even when no broker can stand in, or
    /// `returning` if it gets segments again but no leaderships.
    pub stage: String,
    /// The time of a synced write.
    pub disk_us: u64,
    /// The round trip to its peers, without the distance between racks.
    pub link_us: u64,
    /// The sum of those two on the other brokers.
    pub others_us: u64,
    /// The time since it became slow.
    pub age_seconds: u32,
    /// How much longer its timings must be good before the next stage.
    pub seconds_left: u32,
    /// Present if it is slow because it keeps pausing.
    pub pauses: Option<PauseStatus>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PauseStatus {
    /// `process` or `disk`.
    pub source: String,
    /// The pauses within a minute.
    pub count: u32,
    pub typical_us: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SlowLink {
    pub peer: u32,
    pub round_trip_us: u64,
    /// The shortest round trip by way of a third broker.
    pub detour_us: u64,
    /// How much longer its timings must be good before it is used again.
    pub seconds_left: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TopicSegments {
    pub topic: String,
    pub partitions: Vec<PartitionSegments>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PartitionSegments {
    pub partition: u32,
    pub leader: Option<u32>,
    pub epoch: u32,
    pub log_start_offset: u64,
    pub segments: Vec<SegmentStatus>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SegmentStatus {
    pub id: String,
    /// `tiered` for an object in the bucket, or else `archived`, `sealed`, `active` or `prepared`.
    pub state: String,
    pub base_offset: Option<u64>,
    /// Exclusive.
    pub end_offset: Option<u64>,
    pub epoch: u32,
    pub replicas: Vec<u32>,
    /// The bucket has its records below this offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uploaded_offset: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct OfflinePartition {
    pub topic: String,
    pub partition: u32,
    /// `lost` if it needs a recovery, `waiting` for brokers, `electing` a leader, or `unknown`.
    /// On a standalone broker it is `lost`, `opening`, or `failed` for another reason.
    pub state: String,
    /// The brokers on which a replica may still return.
    pub waiting_for: Vec<u32>,
    /// Why a standalone broker cannot open it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RecoveredPartition {
    pub topic: String,
    pub partition: u32,
    pub dry_run: bool,
    pub leader_epoch: u32,
    /// The offsets that the recovery gives up. The last range includes unused ones.
    pub lost: Vec<Range<u64>>,
    /// The offset of the next record.
    pub next_offset: u64,
    /// Sealed offsets whose replicas were all decommissioned. The recovery leaves them as they are.
    pub lost_sealed: Vec<Range<u64>>,
    /// `group` or `transaction`, for the state log of that coordinator.
    pub state_log: Option<String>,
    /// What a standalone broker misses. It may not know all of the `lost` offsets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A JSON body that follows a header of version `HEADER`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JsonBody<const HEADER: i16>(pub(crate) Bytes);

/// A `ClusterAdmin` request.
pub type ClusterAdminRequest = JsonBody<1>;
/// A `ClusterAdmin` response.
pub type ClusterAdminResponse = JsonBody<0>;

impl<const HEADER: i16> JsonBody<HEADER> {
    pub fn json(&self) -> &[u8] {
        &self.0
    }

    pub fn of(value: &impl Serialize) -> Self {
        // Serializing plain structs cannot fail.
        Self(serde_json::to_vec(value).unwrap_or_default().into())
    }
}

/// Brokers up to 0.1.4 answer version 0 with a sentence.
#[derive(Deserialize)]
#[serde(untagged)]
enum WireError {
    Typed(Failure),
    Sentence(String),
}

impl ClusterAdminResponse {
    pub fn failed(failure: &Failure) -> Self {
        Self::of(&Err::<(), _>(failure))
    }

    pub fn failure(&self) -> Option<Failure> {
        match serde_json::from_slice::<Result<IgnoredAny, WireError>>(&self.0).ok()? {
            Ok(_) => None,
            Err(WireError::Typed(failure)) => Some(failure),
            Err(WireError::Sentence(sentence)) => Some(Failure::other(sentence)),
        }
    }

    /// The error is a [`Failure`], unless the response is malformed.
    pub fn result<T: DeserializeOwned>(&self) -> anyhow::Result<T> {
        if let Some(failure) = self.failure() {
            return Err(failure.into());
        }
        let result: Result<T, IgnoredAny> = serde_json::from_slice(&self.0)?;
        result.map_err(|_| anyhow::anyhow!("the broker's error is malformed"))
    }
}

impl<const HEADER: i16> Encodable for JsonBody<HEADER> {
    fn encode<B: ByteBufMut>(&self, buf: &mut B, _: i16) -> anyhow::Result<()> {
        buf.put_i32(self.0.len().try_into()?);
        buf.put_slice(&self.0);
        Ok(())
    }

    fn compute_size(&self, _: i16) -> anyhow::Result<usize> {
        Ok(4 + self.0.len())
    }
}

impl<const HEADER: i16> Decodable for JsonBody<HEADER> {
    fn decode<B: ByteBuf>(buf: &mut B, _: i16) -> anyhow::Result<Self> {
        let len = usize::try_from(buf.try_get_i32()?)?;
        Ok(Self(buf.try_get_bytes(len)?))
    }
}

impl<const HEADER: i16> Message for JsonBody<HEADER> {
    const VERSIONS: VersionRange = VersionRange { min: 0, max: 1 };
    const DEPRECATED_VERSIONS: Option<VersionRange> = None;
}

impl<const HEADER: i16> HeaderVersion for JsonBody<HEADER> {
    fn header_version(_: i16) -> i16 {
        HEADER
    }
}

impl Request for ClusterAdminRequest {
    const KEY: i16 = KEY;
    type Response = ClusterAdminResponse;
}

#[test]
fn an_error_keeps_its_kind_in_any_wording() {
    use crate::admin::failure::Kind;

    for failure in [
        Failure::other("the broker does not lead the partition"),
        Failure::new(Kind::CopyDiffers, "no").suggest("see", "sq mirror status m"),
        Failure::new(Kind::NotLeader, ""),
    ] {
        let error = ClusterAdminResponse::failed(&failure).result::<()>();
        assert_eq!(Failure::of(&error.unwrap_err()), failure);
    }
    for json in [
        r#"{"Err":{"kind":"new","message":"no","more":1}}"#,
        r#"{"Err":"no"}"#,
    ] {
        assert_eq!(JsonBody(json.into()).failure(), Some(Failure::other("no")));
    }
}
