//! The control plane: joining a cluster, replicated metadata and failure detection.
//!
//! Every broker is a **member** and applies the metadata log. Some are Raft **voters**, and the rest
//! are learners. The Raft leader is the **controller**. [`Cluster`] is a broker's handle to all this.
//!
//! 1. A new broker joins through any member and gets an id. Every broker registers at each start.
//! 2. Members send heartbeats to the controller, which answers with the set of live brokers.
//! 3. The controller counts a broker as down if it is silent, refuses connections or reports a
//!    stall. It also chooses the voters.
//! 4. Members forward their metadata changes to the controller, and apply the committed log.
//!
//! A broker that hears from no controller for [`SESSION_TIMEOUT`] is out of session and leads no
//! partition. Failure detection may be wrong without losing data: fences keep appends safe.

pub(crate) mod admission;
mod busy;
mod connectivity;
mod controller;
mod detector;
mod discovery;
mod failures;
mod features;
mod identity;
pub(crate) mod incidents;
mod messages;
pub(crate) mod old_log;
mod one_way;
mod pauses;
mod proposer;
mod quorum;
mod reachable;
pub(crate) mod recovery;
mod service;
mod session;
pub(crate) mod stall;
mod start;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod timings;
pub(crate) mod upgrade;
mod usage;
mod voters;
pub(crate) mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_macros::boxed;
use sq_meta::{BrokerId, MetaState, Operation, Outcome};
use sq_sim::task::timeout;
use sq_sim::{Clock, Instant};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

pub use identity::member_id;
pub use identity::{MEMBER_FILE, has_replica_store, is_member, record_replica_store};
pub use messages::{Quorum, QuorumNode};
pub use sq_meta::ProposeError;
pub use start::{ClusterConfig, StartError, StartMode, await_upgraded_members};

use crate::peer::{Channel, Endpoint};
pub use crate::peer::{Handler, Lane, PeerError};
use messages::{Request, Response, View};

/// How long a broker stays in session without hearing from a controller that has a quorum.
pub const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

/// Shorter than the silence after which the controller replaces a leader.
pub const READ_LEASE: Duration = Duration::from_secs(2);
/// How long [`Cluster::propose`] retries.
pub const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The period of the control plane's timers and retries.
const TICK: Duration = Duration::from_millis(100);

/// The live brokers, as last reported by the controller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Liveness {
    /// Brokers that are running and reachable, including those that are stopping.
    pub alive: BTreeSet<BrokerId>,
    /// Live brokers that have announced a shutdown.
    pub stopping: BTreeSet<BrokerId>,
    /// Brokers that report that they cannot write or apply metadata, or are cut off in one direction.
    pub stalled: BTreeSet<BrokerId>,
    /// False after [`SESSION_TIMEOUT`] without a controller. The sets are stale then.
    pub in_session: bool,
}

/// A broker's handle to its cluster. Cheap to clone. Runs until [`shut_down`](Self::shut_down).
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<Inner>,
}

struct Inner {
    endpoint: Arc<Endpoint>,
    admission: Arc<admission::Admission>,
    /// The members whose peer address has changed while this process ran.
    moved: Mutex<BTreeSet<BrokerId>>,
    /// When each member last went down without announcing it.
    failed_at: Mutex<BTreeMap<BrokerId, Instant>>,
    state: watch::Receiver<Arc<MetaState>>,
    leader: watch::Receiver<Option<BrokerId>>,
    liveness: watch::Sender<Arc<Liveness>>,
    /// The controller that last answered a heartbeat, and when.
    contact: Mutex<Option<(BrokerId, Instant)>>,
    /// The metadata revision to reach before a lapsed lease counts again.
    lease_revision: AtomicU64,
    /// The highest metadata revision that a controller has reported.
    committed_revision: AtomicU64,
    writes: Arc<stall::Writes>,
    stall: Mutex<stall::Signs>,
    incidents: Mutex<incidents::Incidents>,
    load: Mutex<busy::Load>,
    /// Both are `Some` only while this broker is the controller.
    detector: Mutex<Option<detector::Detector>>,
    view: watch::Sender<Option<View>>,
    directory: Arc<dyn upgrade::DirectoryLevel>,
    /// What the other members answered while the cluster was below this directory's feature level.
    supported_levels: Mutex<BTreeMap<BrokerId, u32>>,
    connectivity: Mutex<connectivity::Checks>,
    usage: Mutex<usage::Reports>,
    proposals: mpsc::Sender<proposer::Pending>,
    commit_delay: Duration,
    stopping: CancellationToken,
    removed: CancellationToken,
    log_closed: CancellationToken,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("id", &self.id())
            .finish_non_exhaustive()
    }
}

impl Cluster {
    /// This broker's id.
    pub fn id(&self) -> BrokerId {
        self.inner.endpoint.local.id
    }

    /// The cluster id.
    pub fn cluster_id(&self) -> &str {
        &self.inner.endpoint.local.cluster_id
    }

    /// The advertised address of this broker's peer listener.
    pub fn peer_address(&self) -> &str {
        &self.inner.endpoint.local.address
    }

    /// The locally applied metadata. Holding it makes the next change copy what it modifies.
    pub fn state(&self) -> Arc<MetaState> {
        Arc::clone(&self.inner.state.borrow())
    }

    /// The same, in a guard that Clippy keeps from being held across an `await`.
    pub fn applied(&self) -> sq_meta::StateGuard {
        self.state().into()
    }

    /// Subscribes to metadata changes.
    pub fn watch(&self) -> watch::Receiver<Arc<MetaState>> {
        let mut state = self.inner.state.clone();
        state.mark_unchanged();
        state
    }

    /// The controller, as far as this broker knows.
    pub fn controller(&self) -> Option<BrokerId> {
        *self.inner.leader.borrow()
    }

    /// Whether this broker leads Raft and is in contact with a quorum.
    pub fn is_controller(&self) -> bool {
        self.controller() == Some(self.id())
    }

    /// Whether this broker's metadata is recent enough to serve reads as a leader.
    pub(crate) fn has_read_lease(&self) -> bool {
        self.time_without_controller() < READ_LEASE
            && self.inner.state.borrow().revision()
                >= self.inner.lease_revision.load(Ordering::Acquire)
    }

    /// The time since a controller last answered a heartbeat.
    pub fn time_without_controller(&self) -> Duration {
        self.inner
            .contact
            .lock()
            .map_or(Duration::MAX, |(_, at)| self.clock().now() - at)
    }

    /// Whether a newer member has joined at this one's address. One that moved there does not count.
    pub fn is_replaced(&self, id: BrokerId) -> bool {
        let (state, moved) = (self.state(), self.inner.moved.lock());
        let address = state.member(id).map(|member| &member.peer_address);
        state.members().any(|other| {
            other.id > id
                && Some(&other.peer_address) == address
                && !state.is_removed(other.id)
                && !moved.contains(&other.id)
        })
    }

    /// Subscribes to liveness changes. Also notified when a new controller takes over.
    pub fn liveness(&self) -> watch::Receiver<Arc<Liveness>> {
        self.inner.liveness.subscribe()
    }

    /// Commits an operation through the controller. Outcomes and rejections are returned only
    /// after the local state has applied the operation. Concurrent proposals share a Raft entry.
    ///
    /// # Errors
    /// [`ProposeError::Rejected`], or [`ProposeError::Unknown`] once none of this broker's
    /// proposals has committed for [`PROPOSE_TIMEOUT`].
    #[boxed]
    pub async fn propose(&self, operation: Operation) -> Result<Outcome, ProposeError> {
        let (pending, outcome) = proposer::Pending::new(operation)?;
        if !self.inner.commit_delay.is_zero() {
            self.clock().sleep(self.inner.commit_delay).await;
        }
        let stopped = || PeerError::ShutDown.to_string();
        let committing = async {
            let queued = self.inner.proposals.send(pending).await;
            queued.map_err(|_| ProposeError::Unavailable(stopped()))?;
            Ok(outcome
                .await
                .map_err(|_| ProposeError::Unknown(stopped()))??)
        };
        // Boxed, because the wait is several kilobytes, which every caller's future would hold.
        let committed = Box::pin(self.while_queue_moves(committing)).await;
        committed.unwrap_or_else(|| {
            Err(ProposeError::Unknown(format!(
                "not committed within {PROPOSE_TIMEOUT:?}; check that a majority of the voters is running"
            )))
        })
    }

    /// Commits a no-op, after which the local state includes everything committed before the call.
    pub(crate) async fn catch_up(&self) -> Result<(), ProposeError> {
        let no_op = Operation::NO_OP;
        self.propose(no_op).await.map(drop)
    }

    /// Sends the concatenation of `request` to a broker's [`Handler`]. The request is enqueued
    /// before this returns, in order per peer and lane, and is sent even if the future is dropped.
    ///
    /// # Errors
    /// [`PeerError`]. A slow handler causes none; the caller applies its own timeout.
    pub fn call(
        &self,
        to: BrokerId,
        lane: Lane,
        request: Vec<Bytes>,
    ) -> impl Future<Output = Result<Bytes, PeerError>> + Send + 'static + use<> {
        self.inner.endpoint.call(to, Channel::Data(lane), request)
    }

    /// Sets the handler for [`call`](Self::call). Until then, requests from peers wait and calls
    /// to this broker itself fail. The handler is dropped at shutdown.
    pub fn set_handler(&self, handler: Arc<dyn Handler>) {
        self.inner.endpoint.data_handler.send_replace(Some(handler));
    }

    pub(crate) fn endpoint(&self) -> &Arc<Endpoint> {
        &self.inner.endpoint
    }

    /// Asks the controller for the state of the Raft quorum. `None` if there is no controller.
    #[boxed]
    pub async fn quorum(&self) -> Option<Quorum> {
        let asking = self.ask(self.controller()?, Request::DescribeQuorum(()));
        match timeout(self.clock(), SESSION_TIMEOUT, asking).await? {
            Ok(Response::Quorum(quorum)) => Some(quorum),
            _ => None,
        }
    }

    /// Adds this broker to [`Liveness::stopping`] and hands Raft leadership to another voter.
    pub fn announce_stopping(&self) {
        self.inner.stopping.cancel();
    }

    /// Whether this broker has [announced](Self::announce_stopping) its stop.
    pub fn is_stopping(&self) -> bool {
        self.inner.stopping.is_cancelled()
    }

    /// Completes once this broker has been decommissioned and has left the Raft group, or a peer has
    /// shown that its data directory is out of date.
    pub async fn removed(&self) {
        self.inner.removed.cancelled().await;
    }

    /// Closes the peer listener, all connections and the metadata log.
    #[boxed]
    pub async fn shut_down(&self) {
        self.inner.endpoint.shut_down().await;
        self.end_session();
        self.inner.log_closed.cancelled().await;
    }

    fn clock(&self) -> &dyn Clock {
        &*self.inner.endpoint.local.clock
    }

    async fn ask(&self, to: BrokerId, request: Request) -> Result<Response, PeerError> {
        messages::ask(&self.inner.endpoint, to, request).await
    }

    /// Completes once the controller is no longer `known`.
    async fn controller_changed(&self, known: Option<BrokerId>) {
        let mut leader = self.inner.leader.clone();
        let _ = leader.wait_for(|leader| *leader != known).await;
    }
}
