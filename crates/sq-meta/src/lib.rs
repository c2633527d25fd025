//! Replicated cluster metadata: brokers, topics, segment chains and leader epochs.
//!
//! [`MetaState`] is a deterministic state machine that changes only by [`Operation`]s.
//!
//! ```
//! use std::collections::BTreeMap;
//! use sq_meta::{
//!     Broker, BrokerId, MetaState, NewPartition, NewSegment, NewTopic, Operation, PartitionId,
//!     ReplicaSet, SegmentId, TopicId,
//! };
//! use sq_storage::TopicName;
//!
//! let mut meta = MetaState::default();
//! let here = BrokerId(0);
//! let at = |id| NewSegment { id: SegmentId(id), replicas: ReplicaSet::of(here) };
//! let broker = Broker { id: here, incarnation: 1, host: "localhost".into(), port: 9092, rack: None };
//! meta.execute(&Operation::RegisterBroker(broker))?;
//! let topic = TopicId::from_random(42);
//! meta.execute(&Operation::CreateTopic(NewTopic {
//!     id: topic,
//!     name: TopicName::new("orders")?,
//!     configs: BTreeMap::new(),
//!     partitions: vec![NewPartition::empty(here, at(1))],
//! }))?;
//!
//! // A roll: a successor is prepared while records still go to segment 1 ...
//! let partition = PartitionId { topic, partition: 0 };
//! let (epoch, attempt) = (0, 0);
//! meta.execute(&Operation::PrepareSegment {
//!     partition, epoch, predecessor: SegmentId(1), attempt, successor: at(2),
//! })?;
//! // ... and takes over where that ended.
//! meta.execute(&Operation::SealSegment {
//!     partition, epoch, segment: SegmentId(1), end: 1000, successor: SegmentId(2),
//! })?;
//! let chain = meta.partition(partition).unwrap();
//! assert_eq!(chain.sealed[0].end, 1000);
//! assert_eq!((chain.active.segment.id, chain.active.base), (SegmentId(2), 1000));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # The log
//! [`MetaLog::submit`] returns once an operation is committed and applied. A standalone log runs no timers
//! and commits with one write and one sync. With a [`Transport`] it is replicated.
//!
//! ```
//! use std::sync::Arc;
//! use sq_meta::{BrokerId, MetaLog, MetaLogConfig, Operation, Outcome};
//! use sq_sim::OsFileSystem;
//! use sq_storage::journal::unjournaled;
//!
//! # tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
//! # let dir = tempfile::tempdir()?;
//! # let dir = dir.path().join("@raft");
//! let config = MetaLogConfig::new(BrokerId(0), &dir);
//! let log = MetaLog::start(unjournaled(Arc::new(OsFileSystem::inline())), config.clone()).await?;
//! let given = log.submit(Operation::AllocateProducerIds { count: 1000 }).await?;
//! assert_eq!(given, Outcome::ProducerIds(0..1000));
//! log.shut_down().await;
//!
//! let log = MetaLog::start(unjournaled(Arc::new(OsFileSystem::inline())), config).await?;
//! assert_eq!(log.state().next_producer_id(), 1000);
//! # log.shut_down().await;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Raft is provided by openraft, over an sq-storage log and a vote file. After a disk error the log
//! stops and the next command reopens it. Corruption fails the start and is never repaired.
//!
//! # Scope
//! This crate does not touch partition data or fence brokers. The caller locks the data directory.
//!
//! # The chain
//! A partition's segments are contiguous. End offsets are exclusive.
//!
//! ```text
//!   sealed …  sealed  active  (prepared)
//!                       │          └ PrepareSegment adds it, AbandonSegment takes it away
//!                       └ SealSegment ends it and makes the prepared one active
//! ```
//!
//! At most two segments are unsealed. The leader switches to the prepared one before the seal commits,
//! so no append waits for it.
//!
//! | operation | applies if |
//! |---|---|
//! | `PrepareSegment` | the epoch is current and has its leader; the predecessor is active and has no prepared successor (a repeat returns that) |
//! | `SealSegment` | the same; the segment is active and that successor is prepared (a repeat with the same end is fine) |
//! | `AbandonSegment` | the same; that segment is prepared |
//! | `BeginFailover` | the epoch is the expected one: the next epoch begins, without a leader. Its answer returns the active segment and its prepared successor |
//! | `ElectLeader` | the epoch is current and has no leader yet |
//!
//! Open segments are frozen between `BeginFailover` and `ElectLeader`, while [`failover::decide`] runs.
//! Operations are idempotent, except for `BeginUncheckedFailover` and `AllocateProducerIds`.
//!
//! # Invariants
//! [`MetaState::validate`] checks that chains are contiguous, epochs never decrease along a chain, and
//! the leader is a replica of its open segments. Randomized tests check that sealed ends never change
//! and that failover keeps every acknowledged record.

mod batch;
pub mod codec;
pub mod failover;
mod guard;
mod ids;
mod log;
pub mod placement;
mod quorum;
mod raft;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
mod state;

#[cfg(fuzzing)]
pub use raft::check_any_bytes;

pub use batch::MAX_OPERATION_BYTES;
pub use batch::{MAX_QUEUED, Pending, next_batch};
pub use guard::StateGuard;
pub use ids::{
    BrokerId, InvalidReplicaSet, MAX_BROKER_ID, MAX_REPLICAS, PartitionId, ReplicaSet, SegmentId,
    TopicId,
};
pub use log::{MetaLog, MetaLogConfig, MetaLogPeers, ProposeError, StartError, SubmitError};
pub use quorum::{QuorumChange, QuorumStatus};
pub use raft::{JournalError, OpenError, StoreConfig, Transport, VoteFileError};
pub use raft::{StoredLog, asks_for_vote};
pub use state::access::AclVersion;
pub use state::archive::{Archive, ArchiveChange, Archived};
pub use state::change::{FEATURE_LEVEL, Guard, OwnProtection, Protection};
pub use state::claims::{Claim, Claims};
pub use state::command::{Ends, Kept, NewPartition, NewSegment, NewTopic, SealedBefore};
pub use state::cuts::{Cut, CutChange, Cuts, NextCut};
pub use state::defaults::{BOOTSTRAP_USER, PAUSES_DELETIONS, PROTECTION, amount_kept};
pub use state::deletion_times::DeletionTimes;
pub use state::feed::Changes;
pub use state::holds::{Cause, Hidden, Hold};
pub use state::levels::{AUTOMATIC_LEVEL, Feature, RELEASED_LEVEL, RELEASED_VERSION};
pub use state::lineage::{Lineage, Recovery};
pub use state::losses::Loss;
pub use state::mirror::{
    CopyFailure, CopyReport, FailureKind, Mirror, MirrorChange, MirrorConfig, MirrorPhase,
    MirroredTopic, Promotion, PromotionRequest,
};
pub use state::mirror_evidence::{
    Evidence, EvidenceChange, Finding, PartitionEvidence, TopicEvidence,
};
pub use state::mirror_switch::{Diverged, SwitchChange};
pub use state::operation::Operation;
pub use state::operation::{MAX_BATCH_DEPTH, ProposalId};
pub use state::outcome::{Outcome, Rejection};
pub use state::overrides::{EntityName, OverrideChange, Overrides, Scope, TableVersion, Values};
pub use state::owners::OWNER_KEY;
pub use state::placement::Assignment;
pub use state::reassignment::{AssignmentChange, Reassignment, ReassignmentPlan};
pub use state::returns::Returns;
pub use state::stores::Store;
pub use state::tier::{Backups, Tier, TierChange, TierObject};
pub use state::undo::{Delay, HeldTopic, Undo};
pub use state::undo_change::{Contents, Note, UndoChange};
pub use state::{
    AccessChange, AccessControl, Acl, ActiveSegment, Broker, Credential, DecoyKey, Deleted, Link,
    LinkState, Load, MAX_LISTENERS, MAX_PARTITIONS_PER_TOPIC, Member, MemberState, MetaState,
    Partition, SealedSegment, Segment, Topic, Violation,
};
