//! A Raft node backed by the journal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ::bytes::Bytes;
use futures_util::FutureExt;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendError, SnapshotResponse, VoteRequest};
use openraft::{
    AsyncRuntime, BasicNode, ChangeMembers, Config, ServerState, SnapshotPolicy, StepDownPolicy,
};
use tokio::sync::mpsc;

use super::driver::Driver;
use super::group_commit::{self, Queued};
use super::network::{Network, Transport};
use super::rpc::{Answer, Appended, Request};
use super::runtime::{Runtime, now};
use super::transfer::Receiver;
use super::{Journal, LogStore, Machine, OpenError, Raft, Response, Signals, Types, broker_id};
use crate::batch::{MAX_QUEUED, size_in_batch};
use crate::codec::Damage;
use crate::ids::BrokerId;
use crate::quorum::{QuorumChange, QuorumStatus};
use crate::state::operation::{Operation, Proposal};

/// Entries retained below a snapshot, for slightly lagging followers.
const ENTRIES_BEHIND_SNAPSHOT: u64 = 256;

/// The maximum entries per append request.
const ENTRIES_PER_REQUEST: u64 = 64;

/// Heartbeats without any commit after which a write's outcome is reported as unknown.
const WRITE_TIMEOUT: u32 = 40;

/// An interval for timers that must not fire.
const NEVER: Duration = Duration::from_hours(24);

#[derive(Clone, Debug)]
pub(crate) struct NodeConfig {
    pub(crate) id: u64,
    /// The number of entries between snapshots.
    pub(crate) snapshot_every: u64,
    /// `None` for a sole voter.
    pub(crate) peers: Option<Peers>,
    pub(crate) signals: Arc<Signals>,
}

/// Replication settings.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    /// All voters, including this node. Used only to initialize an empty log.
    pub(crate) voters: BTreeSet<u64>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) heartbeat: Duration,
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("{0}")]
    Failed(String),
}

impl NodeError {
    fn failed(error: impl std::fmt::Display) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Why a command has no outcome.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    /// This node is not the leader. The command was not accepted.
    #[error("this node is not the leader")]
    NotLeader { leader: Option<u64> },
    /// The entry may or may not commit.
    #[error("{0}")]
    Unknown(String),
}

/// Why another node's request has no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error(transparent)]
    Damaged(#[from] Damage),
    #[error("{0}")]
    Stopped(String),
}

pub(crate) struct Node {
    raft: Raft,
    journal: Journal,
    machine: Machine,
    snapshots: Receiver,
    config: NodeConfig,
    /// Runs the timers, or the group commit of a sole voter.
    driver: Option<tokio::task::JoinHandle<()>>,
    /// The queue of that group commit.
    queue: Option<mpsc::Sender<Queued>>,
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(driver) = &self.driver {
            driver.abort();
        }
    }
}

impl Node {
    /// Starts a node on a store that was [read](super::read). On return, a sole voter is leader and has applied all
    /// committed entries; a cluster node learns its leader later.
    ///
    /// # Errors
    /// The node failed to start and no longer writes to its files.
    pub(crate) async fn start(
        store: LogStore,
        config: &NodeConfig,
        machine: &Machine,
    ) -> Result<Self, NodeError> {
        let journal = store.journal().clone();
        let started = Self::start_on(store, config, machine).await;
        if started.is_err() {
            journal.abandon().await;
        }
        started
    }

    async fn start_on(
        store: LogStore,
        config: &NodeConfig,
        machine: &Machine,
    ) -> Result<Self, NodeError> {
        store.settle().await.map_err(OpenError::from)?;
        let journal = store.journal().clone();
        let network = Network {
            transport: config.peers.as_ref().map(|p| Arc::clone(&p.transport)),
            heartbeat: config.peers.as_ref().map_or(NEVER, |p| p.heartbeat),
            signals: Arc::clone(&config.signals),
            machine: machine.clone(),
        };
        let raft = Raft::new(
            config.id,
            Arc::new(raft_config(config)),
            network.clone(),
            store,
            machine.on(&journal),
        );
        let raft = raft.await.map_err(NodeError::failed)?;
        let mut node = Self {
            snapshots: Receiver::new(raft.clone(), machine.clone(), network.heartbeat),
            raft,
            journal,
            machine: machine.clone(),
            config: config.clone(),
            driver: None,
            queue: None,
        };
        let begun = match &config.peers {
            None => node.lead(config.id).await,
            Some(peers) => node.join(peers).await,
        };
        if begun.is_err() {
            node.stop().await;
        } else if config.peers.is_some() {
            let driver = Driver {
                id: config.id,
                raft: node.raft.clone(),
                journal: node.journal.clone(),
                network,
            };
            node.driver = Some(Runtime::spawn(driver.run()));
        } else {
            let (queue, queued) = mpsc::channel(MAX_QUEUED);
            node.queue = Some(queue);
            node.driver = Some(Runtime::spawn(group_commit::run(node.raft.clone(), queued)));
            config.signals.publish(Some(config.id));
        }
        begun.map(|()| node)
    }

    /// Every voter may initialize the same log; the first one elected wins.
    async fn join(&self, peers: &Peers) -> Result<(), NodeError> {
        let initialized = self.raft.is_initialized().await;
        if initialized.map_err(NodeError::failed)? {
            let stored = self
                .raft
                .with_raft_state(|state| state.membership_state.effective().nodes().count());
            // The empty peers would form a group of their own and overwrite this log.
            if peers.voters.len() > 1 && stored.await.map_err(NodeError::failed)? == 1 {
                return Err(NodeError::failed(
                    "an existing single-voter log cannot take initial voters; add them as learners",
                ));
            }
        } else if !peers.voters.is_empty() {
            let voters = peers.voters.iter().map(|id| (*id, BasicNode::default()));
            let begun = self
                .raft
                .initialize(voters.collect::<BTreeMap<_, _>>())
                .await;
            match begun {
                Err(RaftError::Fatal(fatal)) => return Err(NodeError::failed(fatal)),
                // Another voter initialized the log first.
                Err(RaftError::APIError(InitializeError::NotAllowed(_))) | Ok(()) => {}
                Err(other) => return Err(NodeError::failed(other)),
            }
        }
        Ok(())
    }

    async fn lead(&self, id: u64) -> Result<(), NodeError> {
        if !self
            .raft
            .is_initialized()
            .await
            .map_err(NodeError::failed)?
        {
            let me = BTreeMap::from([(id, BasicNode::default())]);
            self.raft.initialize(me).await.map_err(NodeError::failed)?;
        } else if self.raft.metrics().borrow_watched().state != ServerState::Leader {
            self.raft
                .trigger()
                .elect(false)
                .await
                .map_err(NodeError::failed)?;
        }
        let wait = self.raft.wait(None);
        let leads = wait.state(ServerState::Leader, "to lead").await;
        leads.map_err(NodeError::failed)?;
        // Earlier commits are applied in the background, and the stored commit position lags.
        self.catch_up().await.map_err(NodeError::failed)
    }

    /// Commits a no-op. Once it is applied, all earlier entries are.
    async fn catch_up(&self) -> Result<(), WriteError> {
        self.write(Operation::NO_OP.into()).await.map(drop)
    }

    /// Like [`write`](Self::write), but a sole voter lets concurrent operations share an entry.
    pub(crate) async fn commit(&self, operation: Operation) -> Result<Response, WriteError> {
        let queue = self.queue.as_ref();
        let Some((queue, bytes)) = queue.and_then(|q| Some((q, size_in_batch(&operation)?))) else {
            return self.write(operation.into()).await;
        };
        let (queued, result) = Queued::of_size(operation, bytes);
        // A closed queue drops the reply.
        drop(queue.send(queued).await);
        let stopped = |_| Err("the metadata log stopped".to_owned());
        let result = result.await.unwrap_or_else(stopped);
        result.map_err(WriteError::Unknown)
    }

    pub(crate) async fn write(&self, proposal: Proposal) -> Result<Response, WriteError> {
        let response = self.as_leader(self.raft.client_write(proposal)).await?;
        Ok(response.data)
    }

    pub(crate) async fn reconfigure(&self, change: QuorumChange) -> Result<(), WriteError> {
        let nodes = |ids: BTreeSet<BrokerId>| ids.into_iter().map(|id| u64::from(id.0));
        let change = match change {
            QuorumChange::AddLearners(ids) => {
                ChangeMembers::AddNodes(nodes(ids).map(|id| (id, BasicNode::default())).collect())
            }
            QuorumChange::RemoveLearners(ids) => ChangeMembers::RemoveNodes(nodes(ids).collect()),
            QuorumChange::SetVoters(ids) => ChangeMembers::ReplaceAllVoters(nodes(ids).collect()),
        };
        self.as_leader(self.raft.change_membership(change, true))
            .await
            .map(drop)
    }

    /// Runs a write if this node leads. Any later failure leaves the outcome unknown: openraft also
    /// answers "forward to leader" for entries that the next leader goes on to commit.
    async fn as_leader<T, E: std::fmt::Display>(
        &self,
        write: impl Future<Output = Result<T, E>>,
    ) -> Result<T, WriteError> {
        let unknown = |error: E| WriteError::Unknown(error.to_string());
        let Some(peers) = &self.config.peers else {
            return write.await.map_err(unknown);
        };
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let (id, leader) = (self.config.id, metrics.current_leader);
        let membership = metrics.membership_config.membership();
        if leader != Some(id)
            || !self
                .config
                .signals
                .leadership
                .lock()
                .accepts_writes(membership, now())
        {
            return Err(WriteError::NotLeader {
                leader: leader.filter(|leader| *leader != id),
            });
        }
        // While earlier entries commit, this one is only queued, and a retry would lengthen the queue.
        let mut write = std::pin::pin!(write);
        let (mut applied, mut idle) = (self.machine.applied().0, 0);
        while idle < WRITE_TIMEOUT {
            if let Ok(written) = tokio::time::timeout(peers.heartbeat, &mut write).await {
                return written.map_err(unknown);
            }
            let before = std::mem::replace(&mut applied, self.machine.applied().0);
            // A deposed leader may never get an answer, however much it applies.
            let leads = self.raft.server_metrics().borrow_watched().vote == metrics.vote;
            idle = if leads && applied != before {
                0
            } else {
                idle + 1
            };
        }
        let limit = peers.heartbeat * WRITE_TIMEOUT;
        Err(WriteError::Unknown(format!("no quorum within {limit:?}")))
    }

    pub(crate) fn quorum(&self) -> QuorumStatus {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let log_end = |id| Some(metrics.replication.as_ref()?.get(id)?.as_ref()?.index + 1);
        QuorumStatus {
            term: metrics.current_term,
            applied: metrics.last_applied.map_or(0, |id| id.index + 1),
            voters: configs
                .last()
                .into_iter()
                .flatten()
                .filter_map(|id| broker_id(*id))
                .collect(),
            is_changing: configs.len() > 1,
            nodes: membership
                .nodes()
                .filter_map(|(id, _)| Some((broker_id(*id)?, log_end(id))))
                .collect(),
        }
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<Types>,
        is_yielding: bool,
    ) -> Result<Answer, ReceiveError> {
        let ids = || {
            request
                .prev_log_id
                .into_iter()
                .chain(request.entries.iter().map(|entry| entry.log_id))
        };
        if ids()
            .zip(ids().skip(1))
            .any(|(a, b)| a.index.checked_add(1) != Some(b.index) || a > b)
        {
            return Err(Damage::Content("the entries are not contiguous").into());
        }
        self.snapshots.discard_before(request.vote);
        let leader = request.vote.leader_id.node_id;
        let answer = self.raft.append_entries(request).await;
        let answer = answer.map_err(|error| ReceiveError::Stopped(error.to_string()))?;
        let answer = match answer {
            Ok(_) => Appended::Success,
            Err(AppendError::Conflict { .. }) => Appended::Conflict,
            Err(AppendError::HigherVote(vote)) => Appended::HigherVote(vote),
        };
        if !matches!(answer, Appended::HigherVote(_)) {
            let signals = &self.config.signals;
            signals
                .leadership
                .lock()
                .accepted(leader, is_yielding, now());
            if is_yielding {
                signals.wake.notify_one();
            }
        }
        Ok(Answer::Append(answer))
    }

    async fn vote(&self, mut request: VoteRequest<Types>) -> Result<Answer, RaftError<Types>> {
        // The candidate has won its pre-vote, so the lease must not hold it back.
        let own_vote = self.raft.with_raft_state(|state| *state.vote_ref()).await?;
        request.leadership_transfer_from = Some(own_vote);
        let candidate = request.vote.leader_id.node_id;
        let answer = self.raft.vote(request).await?;
        if answer.vote_granted {
            let mut leadership = self.config.signals.leadership.lock();
            leadership.accepted(candidate, false, now());
        }
        Ok(Answer::Vote(answer))
    }

    /// Handles a request from another node.
    pub(crate) async fn receive(&self, request: &Bytes) -> Result<Bytes, ReceiveError> {
        let stopped = |e: &dyn std::fmt::Display| ReceiveError::Stopped(e.to_string());
        let answer = match Request::decode(request)? {
            Request::Append(request) => self.append(request, false).await?,
            Request::YieldingAppend(request) => self.append(request, true).await?,
            Request::PreVote(last_log_id) => {
                let log = last_log_id.cmp(&self.journal.last_log_id());
                Answer::PreVote(
                    self.config
                        .signals
                        .leadership
                        .lock()
                        .grants_pre_vote(log, now()),
                )
            }
            Request::Vote(request) => self.vote(request).await.map_err(|e| stopped(&e))?,
            Request::Snapshot(vote, meta, bytes) => {
                let vote = self.snapshots.install(vote, meta, bytes).await?;
                Answer::Snapshot(SnapshotResponse::new(vote))
            }
            Request::Piece(piece) => self.snapshots.receive(piece).await?,
        };
        Ok(answer.encode())
    }

    /// The last known leader.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.raft.metrics().borrow_watched().current_leader
    }

    /// Whether the node stopped after a storage failure or a panic. A panic only closes the metrics channel,
    /// or ends the driver.
    pub(crate) fn has_stopped(&self) -> bool {
        let mut metrics = self.raft.metrics();
        let has_failed = metrics.borrow_and_update().running_state.is_err();
        let changed = tokio::task::unconstrained(metrics.changed()).now_or_never();
        has_failed
            || matches!(changed, Some(Err(_)))
            || self
                .driver
                .as_ref()
                .is_some_and(tokio::task::JoinHandle::is_finished)
    }

    /// Stops the node. Nothing writes to its files after this returns.
    pub(crate) async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the metadata log did not stop cleanly");
        }
        self.config.signals.publish(None);
        if let Err(error) = self.journal.retire().await {
            tracing::warn!(%error, "the metadata journal was not closed cleanly");
        }
    }
}

/// Turns off openraft's timing: [`Driver`] sends heartbeats and campaigns, [`Network`] applies
/// deadlines, and pre-vote replaces the leader lease (`election_timeout_max`). No read relies on
/// the lease.
fn raft_config(config: &NodeConfig) -> Config {
    let never_ms = NEVER.as_secs() * 1000;
    Config {
        cluster_name: "sq".to_owned(),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_every),
        max_in_snapshot_log_to_keep: ENTRIES_BEHIND_SNAPSHOT,
        max_payload_entries: ENTRIES_PER_REQUEST,
        enable_tick: false,
        enable_elect: false,
        // A restarted leader would campaign without a pre-vote, and depose its successor.
        enable_leader_restore: Some(false),
        removed_leader_step_down: StepDownPolicy::Never,
        heartbeat_interval: never_ms,
        election_timeout_min: never_ms + 1,
        election_timeout_max: never_ms + 2,
        ..Config::default()
    }
}
