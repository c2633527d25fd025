//! The [openraft] adapter. No other module depends on openraft.
//!
//! | openraft asks for | where it is |
//! |---|---|
//! | the log, its purged and committed positions, the snapshot | one [`Journal`]: records in a log of sq-storage |
//! | the vote | a [`VoteFile`] |
//! | the state machine | a [`Machine`]: the [`MetaState`](crate::MetaState) in memory |
//!
//! The journal is append-only. Truncations and purges are records too, which makes them atomic and
//! ordered. Obsolete files are deleted afterwards.
//!
//! Writes are synced before they are acknowledged, with two exceptions: the commit position is written
//! with the next record, and a purge is deferred until its snapshot is durable.

mod bytes;
mod driver;
mod group_commit;
mod journal;
mod leadership;
mod log_store;
mod machine;
mod network;
mod node;
mod offline;
mod record;
mod rpc;
mod runtime;
#[cfg(test)]
mod tests;
mod transfer;
mod view;
mod vote_file;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use openraft::type_config::alias;
use sq_sim::{Clock, SystemClock};
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{Reserve, SegmentIds};

pub use journal::JournalError;
pub use network::Transport;
pub use offline::StoredLog;
pub use vote_file::VoteFileError;

pub(crate) use leadership::Signals;
pub(crate) use log_store::LogStore;
pub(crate) use machine::Machine;
pub(crate) use node::{Node, NodeConfig, NodeError, Peers, ReceiveError, WriteError};

use journal::Journal;
use vote_file::VoteFile;

use crate::ids::BrokerId;
use crate::state::operation::Proposal;
use crate::state::outcome::{Outcome, Rejection};

openraft::declare_raft_types!(
    /// openraft's type configuration.
    pub(crate) Types:
        D = Proposal,
        R = Response,
        NodeId = u64,
        Node = openraft::BasicNode,
        AsyncRuntime = runtime::Runtime,
);

/// The result of a log entry; `None` for Raft's own entries and for forwarded proposals.
pub(crate) type Response = Option<Result<Outcome, Rejection>>;

type Raft = openraft::Raft<Types, machine::Store>;
type LeaderId = alias::LeaderIdOf<Types>;
type LogId = alias::LogIdOf<Types>;
type Vote = alias::VoteOf<Types>;
type Entry = alias::EntryOf<Types>;
type Membership = openraft::Membership<u64, openraft::BasicNode>;
type StoredMembership = alias::StoredMembershipOf<Types>;
type SnapshotMeta = alias::SnapshotMetaOf<Types>;
type Snapshot = alias::SnapshotOf<Types, ::bytes::Bytes>;

/// Storage settings of a Raft node.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// A dedicated directory, created if missing.
    pub dir: PathBuf,
    /// The size of a journal file, which is the unit of deletion.
    pub segment_bytes: u64,
    /// The journal's segment id generator.
    pub segment_ids: SegmentIds,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// Space to release when the disk is full, so that topics can still be deleted.
    pub reserve: Option<Reserve>,
}

impl StoreConfig {
    /// The defaults for a directory: files of 1 MiB, random ids, the system's clock, no reserve.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            segment_bytes: 1 << 20,
            segment_ids: SegmentIds::from_system(),
            clock: Arc::new(SystemClock),
            reserve: None,
        }
    }
}

/// The reason a log could not be opened. Only crash recovery may have changed its files.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The journal can't be read.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The vote can't be read.
    #[error(transparent)]
    Vote(#[from] VoteFileError),
    /// There is a vote but no log. A sole voter writes its first entry before it votes.
    #[error("{0} holds a vote and an empty log: the log was lost")]
    LogLost(PathBuf),
    /// The vote is older than the log. Starting could cast two votes in one term.
    #[error("{dir}: the vote is of term {vote}, the log of term {log}: the vote was lost")]
    VoteLost {
        /// The node's directory.
        dir: PathBuf,
        /// The vote's term.
        vote: u64,
        /// The log's last term.
        log: u64,
    },
}

/// Reads a node's log and state, without needing free space or an existing directory. The log accepts writes only after
/// it is [settled](LogStore::settle), which needs both.
///
/// # Errors
/// [`OpenError`].
pub(crate) async fn read(
    fs: Arc<JournaledFileSystem>,
    config: &StoreConfig,
    machine: &Machine,
) -> Result<LogStore, OpenError> {
    let vote = VoteFile::read(Arc::clone(&fs), &config.dir).await?;
    let journal = Journal::open(fs, config).await?;
    let voted = vote.vote().map_or(0, |v| v.leader_id.term);
    let logged = journal.last_term();
    if voted < logged {
        return Err(OpenError::VoteLost {
            dir: config.dir.clone(),
            vote: voted,
            log: logged,
        });
    }
    machine.restore(&journal)?;
    Ok(LogStore::new(journal, vote))
}

pub(crate) fn broker_id(node: u64) -> Option<BrokerId> {
    u32::try_from(node).ok().map(BrokerId)
}

/// Reports a storage error, which stops the node.
fn fatal(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    tracing::error!(%error, "metadata log storage failed; the log will be reopened");
    io::Error::other(error)
}

/// Whether a message between nodes asks for a vote or a pre-vote.
pub fn asks_for_vote(request: &::bytes::Bytes) -> bool {
    use rpc::Request::{PreVote, Vote};
    matches!(rpc::Request::decode(request), Ok(PreVote(_) | Vote(_)))
}

/// Decodes bytes as every disk and network format, and checks that accepted input round-trips.
///
/// # Panics
/// If accepted input does not round-trip.
#[cfg(fuzzing)]
pub fn check_any_bytes(bytes: &::bytes::Bytes) {
    // A snapshot's id is not kept.
    if let Ok(record) = record::Record::decode(bytes) {
        assert_eq!(record::Record::decode(&record.encode()), Ok(record));
    }
    if let Ok(once) = rpc::Request::decode(bytes).map(|request| request.encode()) {
        let twice = rpc::Request::decode(&once).map(|request| request.encode());
        assert_eq!(twice, Ok(once));
    }
    if let Ok(answer) = rpc::Answer::decode(bytes) {
        assert_eq!(answer.encode(), bytes);
    }
}
