//! The metadata log and its applied state.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sq_macros::boxed;
use sq_sim::FileSystem;
use sq_storage::journal::JournaledFileSystem;
use tokio::sync::{Mutex, oneshot, watch};

use crate::batch::MAX_OPERATION_BYTES;
use crate::ids::BrokerId;
use crate::quorum::{QuorumChange, QuorumStatus};
use crate::raft::{
    self, LogStore, Machine, Node, NodeConfig, NodeError, OpenError, Peers, ReceiveError, Signals,
    StoreConfig, Transport, WriteError, broker_id,
};
use crate::state::MetaState;
use crate::state::operation::{MAX_BATCH_DEPTH, Operation, Proposal, ProposalId};
use crate::state::outcome::{Outcome, Rejection};

/// Settings of a [`MetaLog`].
#[derive(Clone, Debug)]
pub struct MetaLogConfig {
    /// This broker's id.
    pub broker: BrokerId,
    /// Storage settings.
    pub store: StoreConfig,
    /// The number of entries between snapshots.
    pub snapshot_every: u64,
    /// The other voters; `None` if this broker is the only voter.
    pub peers: Option<MetaLogPeers>,
    /// An artificial delay before each proposal, for tests and benchmarks.
    pub commit_delay: Duration,
}

/// Replication settings. A node that loses its disk must rejoin as a learner under a new id.
#[derive(Clone, Debug)]
pub struct MetaLogPeers {
    /// The initial voters, identical on each of them; ignored once the log has entries. Empty for a
    /// node that will be added by [`MetaLog::reconfigure`].
    pub voters: BTreeSet<BrokerId>,
    /// The transport between nodes.
    pub transport: Arc<dyn Transport>,
    /// The heartbeat interval; the election timeout is eight times this. Must exceed a round trip.
    pub heartbeat: Duration,
}

impl MetaLogConfig {
    /// The defaults for a directory: a snapshot every 4,096 entries, no delay.
    pub fn new(broker: BrokerId, dir: impl Into<std::path::PathBuf>) -> Self {
        Self {
            broker,
            store: StoreConfig::new(dir),
            snapshot_every: 4096,
            peers: None,
            commit_delay: Duration::ZERO,
        }
    }
}

/// Why the log did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log is unreadable or corrupt.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Raft did not start.
    #[error("the metadata log did not start: {0}")]
    Failed(String),
}

impl From<NodeError> for StartError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Open(error) => Self::Open(error),
            NodeError::Failed(reason) => Self::Failed(reason),
        }
    }
}

/// The reason a command has no result.
#[derive(Debug, thiserror::Error)]
pub enum SubmitError {
    /// The command was refused and changed nothing.
    #[error(transparent)]
    Refused(#[from] Rejection),
    /// This node is not serving as leader. The command was not proposed.
    #[error("the metadata leader is {}", leader.map_or_else(|| "unknown".to_owned(), |b| b.to_string()))]
    NotLeader {
        /// The leader, if known.
        leader: Option<BrokerId>,
    },
    /// The command was proposed and may or may not commit. Retry it or check the state.
    #[error("the outcome of the command is unknown: {0}")]
    Unknown(String),
    /// The log could not be restarted. The command was not proposed.
    #[error(transparent)]
    Unavailable(#[from] StartError),
    /// The log was shut down.
    #[error("the metadata log was shut down")]
    ShutDown,
}

/// The reason a proposal has no [`Outcome`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The operation was rejected and changed nothing.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The operation did not reach the log.
    #[error("metadata is unavailable: {0}")]
    Unavailable(String),
    /// The operation may have been applied, or may be applied later.
    #[error("the outcome of the metadata change is unknown: {0}")]
    Unknown(String),
}

impl From<SubmitError> for ProposeError {
    fn from(error: SubmitError) -> Self {
        match error {
            SubmitError::Refused(refusal) => Self::Rejected(refusal),
            SubmitError::Unknown(reason) => Self::Unknown(reason),
            other => Self::Unavailable(other.to_string()),
        }
    }
}

/// The log. Cheap to clone: clones share it.
#[derive(Clone)]
pub struct MetaLog {
    inner: Arc<Inner>,
}

struct Inner {
    fs: Arc<JournaledFileSystem>,
    config: MetaLogConfig,
    machine: Machine,
    signals: Arc<Signals>,
    node: Mutex<Slot>,
}

/// The node's lifecycle state.
enum Slot {
    /// Opened, but Raft has not started.
    Read(LogStore),
    Runs(Arc<Node>),
    /// Stopped and failed to restart.
    Failed,
    ShutDown,
}

impl Slot {
    /// The running node or a permanent error; `None` if it must be started.
    fn running(&self) -> Option<Result<Arc<Node>, SubmitError>> {
        match self {
            Self::Runs(node) if !node.has_stopped() => Some(Ok(Arc::clone(node))),
            Self::ShutDown => Some(Err(SubmitError::ShutDown)),
            Self::Runs(_) | Self::Read(_) | Self::Failed => None,
        }
    }
}

impl fmt::Debug for MetaLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetaLog")
            .field("config", &self.inner.config)
            .finish_non_exhaustive()
    }
}

impl MetaLog {
    /// Opens or creates the log on the current tokio runtime.
    ///
    /// A standalone log is leader and fully applied on return. A replicated one catches up later.
    ///
    /// The directory is made accessible to its owner alone, because the log holds credentials.
    /// The caller must lock the directory and [shut down](Self::shut_down) any previous instance.
    ///
    /// # Errors
    /// [`StartError`]: nothing was changed on disk.
    #[boxed]
    pub async fn start(
        fs: Arc<JournaledFileSystem>,
        config: MetaLogConfig,
    ) -> Result<Self, StartError> {
        let log = Self::read(fs, config).await?;
        match log.inner.running().await {
            Ok(_) => Ok(log),
            Err(SubmitError::Unavailable(error)) => Err(error),
            Err(other) => Err(StartError::Failed(other.to_string())),
        }
    }

    /// Like [`start`](Self::start), but starts Raft in the background and needs no free disk space.
    ///
    /// For a sole voter, the state includes every committed command on return.
    ///
    /// # Errors
    /// [`StartError::Open`]: nothing was changed on disk.
    #[boxed]
    pub async fn open(
        fs: Arc<JournaledFileSystem>,
        config: MetaLogConfig,
    ) -> Result<Self, StartError> {
        let log = Self::read(fs, config).await?;
        let inner = Arc::clone(&log.inner);
        sq_sim::task::spawn(async move {
            if let Err(error) = inner.running().await {
                tracing::warn!(%error, "the metadata log did not start; the next change retries");
            }
        });
        Ok(log)
    }

    async fn read(fs: Arc<JournaledFileSystem>, config: MetaLogConfig) -> Result<Self, StartError> {
        // The log holds credentials. This may fail for lack of space or a parent; `start` repeats it.
        let _ = fs.restrict_dir(&config.store.dir).await;
        let machine = Machine::default();
        let store = raft::read(Arc::clone(&fs), &config.store, &machine).await?;
        if config.peers.is_none() {
            if store.has_only_a_vote().await {
                return Err(OpenError::LogLost(config.store.dir).into());
            }
            machine.apply_all(store.journal());
            // Durable entries are known to be committed only if there is no other node.
            if machine.node_count() > 1 {
                let dir = config.store.dir.display();
                return Err(StartError::Failed(format!(
                    "{dir} belongs to a cluster and cannot be opened standalone"
                )));
            }
        }
        let heartbeat = config
            .peers
            .as_ref()
            .map_or(Duration::ZERO, |peers| peers.heartbeat);
        let signals = Arc::new(Signals::new(config.broker.0.into(), heartbeat));
        Ok(Self {
            inner: Arc::new(Inner {
                fs,
                config,
                machine,
                signals,
                node: Mutex::new(Slot::Read(store)),
            }),
        })
    }

    /// Submits a command and returns its result once it is committed and applied.
    ///
    /// Reopens the log first if its storage failed. In a standalone log, concurrent commands share
    /// an entry.
    ///
    /// # Errors
    /// [`SubmitError`] says whether the command may still be applied.
    pub async fn submit(&self, command: Operation) -> Result<Outcome, SubmitError> {
        Ok(self.commit(command).await??)
    }

    /// Like [`submit`](Self::submit), for an operation that may be too large.
    ///
    /// # Errors
    /// [`ProposeError`] says whether the operation may still be applied.
    #[boxed]
    pub async fn propose(&self, operation: Operation) -> Result<Outcome, ProposeError> {
        check_size(&operation)?;
        // Boxed, because the commit is several kilobytes, which every caller's future would hold.
        Ok(Box::pin(self.commit(operation)).await??)
    }

    async fn commit(
        &self,
        operation: Operation,
    ) -> Result<Result<Outcome, Rejection>, SubmitError> {
        let delay = self.inner.config.commit_delay;
        if !delay.is_zero() {
            self.inner.config.store.clock.sleep(delay).await;
        }
        let node = self.inner.running().await?;
        let response = node.commit(operation).await.map_err(write_error)?;
        response.ok_or_else(|| SubmitError::Unknown("the entry was skipped".to_owned()))
    }

    /// Commits a proposal forwarded to this leader, without `commit_delay`. The proposer gets the
    /// result from [`outcome_of`](Self::outcome_of) on its own log.
    ///
    /// # Errors
    /// [`ProposeError`]. Sending the proposal again with the same id is always safe.
    #[boxed]
    pub async fn append(&self, id: ProposalId, operation: Operation) -> Result<(), ProposeError> {
        check_size(&operation)?;
        let node = self.inner.running().await?;
        node.write(Proposal {
            id: Some(id),
            operation,
        })
        .await
        .map_err(write_error)?;
        Ok(())
    }

    /// Subscribes to the result of a proposal, before it is forwarded. No result arrives if the entry
    /// reaches this node inside a snapshot; [`MetaState::has_applied`] detects that.
    pub fn outcome_of(&self, id: ProposalId) -> oneshot::Receiver<Result<Outcome, Rejection>> {
        self.inner.machine.outcome_of(id)
    }

    /// Commits a change to the Raft group.
    ///
    /// # Errors
    /// This node is not the leader, or the change did not complete.
    #[boxed]
    pub async fn reconfigure(&self, change: QuorumChange) -> Result<(), SubmitError> {
        let node = self.inner.running().await?;
        node.reconfigure(change).await.map_err(write_error)
    }

    /// Describes the Raft group. Reopens the log first if its storage failed.
    ///
    /// # Errors
    /// The log is not running.
    #[boxed]
    pub async fn quorum(&self) -> Result<QuorumStatus, SubmitError> {
        Ok(self.inner.running().await?.quorum())
    }

    /// Subscribes to the known leader. A leader that has lost its quorum reports `None`.
    pub fn watch_leader(&self) -> watch::Receiver<Option<BrokerId>> {
        self.inner.signals.leader.subscribe()
    }

    /// Reports that the leader's process is gone, so that an election starts without a timeout.
    pub fn report_down(&self, leader: BrokerId) {
        self.inner.signals.report_down(leader.0.into());
    }

    /// While set, this node hands leadership to another voter and campaigns only as a last resort.
    pub fn set_resigning(&self, resigning: bool) {
        self.inner.signals.set_resigning(resigning);
    }

    /// Reads a log that is not open and applies every entry, committed or not. `None` if it is empty.
    ///
    /// # Errors
    /// [`StartError::Open`].
    #[boxed]
    pub async fn inspect(
        fs: Arc<JournaledFileSystem>,
        store: &StoreConfig,
    ) -> Result<Option<Arc<MetaState>>, StartError> {
        let machine = Machine::default();
        let store = raft::read(fs, store, &machine).await?;
        machine.apply_all(store.journal());
        store.journal().abandon().await;
        Ok((!store.is_empty()).then(|| Arc::clone(&machine.watch().borrow())))
    }

    /// Handles a request that another node sent through its [`Transport`].
    ///
    /// # Errors
    /// The request is malformed or the log is not running. The sender retries.
    #[boxed]
    pub async fn receive(&self, request: &Bytes) -> io::Result<Bytes> {
        let node = self.inner.running().await.map_err(io::Error::other)?;
        node.receive(request).await.map_err(|error| match error {
            ReceiveError::Damaged(damage) => {
                io::Error::new(io::ErrorKind::InvalidData, damage.to_string())
            }
            ReceiveError::Stopped(reason) => io::Error::other(reason),
        })
    }

    /// The last known leader.
    pub async fn leader(&self) -> Option<BrokerId> {
        match &*self.inner.node.lock().await {
            Slot::Runs(node) => node.leader().and_then(broker_id),
            Slot::Read(_) | Slot::Failed | Slot::ShutDown => None,
        }
    }

    /// The current applied state.
    ///
    /// While it is held, the next command copies what it changes.
    pub fn state(&self) -> Arc<MetaState> {
        Arc::clone(&self.watch().borrow())
    }

    /// Subscribes to state changes. A change is visible before its submitter gets the result.
    pub fn watch(&self) -> watch::Receiver<Arc<MetaState>> {
        self.inner.machine.watch()
    }

    /// The index of the last applied entry.
    #[cfg(test)]
    pub(crate) fn applied_index(&self) -> Option<u64> {
        self.inner.machine.applied_index()
    }

    pub async fn is_shut_down(&self) -> bool {
        matches!(*self.inner.node.lock().await, Slot::ShutDown)
    }

    /// Closes the log cleanly. Skipping this loses nothing, but the next start runs recovery.
    #[boxed]
    pub async fn shut_down(&self) {
        let slot = std::mem::replace(&mut *self.inner.node.lock().await, Slot::ShutDown);
        match slot {
            Slot::Runs(node) => node.stop().await,
            Slot::Read(store) => store.journal().abandon().await,
            Slot::Failed | Slot::ShutDown => {}
        }
    }
}

impl Inner {
    /// Returns the node, restarting it if it has stopped.
    async fn running(self: &Arc<Self>) -> Result<Arc<Node>, SubmitError> {
        if let Some(running) = self.node.lock().await.running() {
            return running;
        }
        // Spawned so that cancellation cannot leave a half-started node writing.
        let inner = Arc::clone(self);
        let starting = async move { inner.start().await };
        let started =
            sq_sim::task::spawn_named(&*self.config.store.clock, "metadata_log", starting).await;
        started.unwrap_or_else(|e| Err(StartError::Failed(e.to_string()).into()))
    }

    async fn start(&self) -> Result<Arc<Node>, SubmitError> {
        let mut slot = self.node.lock().await;
        if let Some(running) = slot.running() {
            return running;
        }
        let (store, is_first) = match std::mem::replace(&mut *slot, Slot::Failed) {
            Slot::Read(store) => (store, true),
            before => {
                if let Slot::Runs(node) = before {
                    // The files belong to one node at a time.
                    node.stop().await;
                }
                let fs = Arc::clone(&self.fs);
                let store = raft::read(fs, &self.config.store, &self.machine).await;
                (store.map_err(StartError::from)?, false)
            }
        };
        let node = Node::start(store, &self.node_config(), &self.machine).await;
        let node = Arc::new(node.map_err(StartError::from)?);
        if let Err(error) = self.fs.restrict_dir(&self.config.store.dir).await {
            tracing::warn!(%error, "cannot make the stored credentials private");
        }
        *slot = Slot::Runs(Arc::clone(&node));
        if !is_first {
            tracing::info!("the metadata log was reopened");
        }
        Ok(node)
    }

    fn node_config(&self) -> NodeConfig {
        let config = &self.config;
        NodeConfig {
            id: config.broker.0.into(),
            signals: Arc::clone(&self.signals),
            snapshot_every: config.snapshot_every,
            peers: config.peers.as_ref().map(|peers| Peers {
                voters: peers.voters.iter().map(|b| b.0.into()).collect(),
                transport: Arc::clone(&peers.transport),
                heartbeat: peers.heartbeat,
            }),
        }
    }
}

fn check_size(operation: &Operation) -> Result<(), Rejection> {
    let fits = operation.fits_depth(MAX_BATCH_DEPTH)
        && crate::codec::operation::encode(operation).len() <= MAX_OPERATION_BYTES;
    fits.then_some(()).ok_or(Rejection::TooLarge)
}

fn write_error(error: WriteError) -> SubmitError {
    match error {
        WriteError::NotLeader { leader } => SubmitError::NotLeader {
            leader: leader.and_then(broker_id),
        },
        WriteError::Unknown(reason) => SubmitError::Unknown(reason),
    }
}
