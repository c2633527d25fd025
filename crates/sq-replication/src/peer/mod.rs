//! RPC between brokers: one authenticated, multiplexed connection per peer and lane.
//!
//! Calls on one lane reach the peer's handler in order, and responses return in any order. Lanes
//! share nothing, so heartbeats and Raft never queue behind data.

mod batch;
mod client;
mod frame;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod gate;
mod handshake;
mod lobby;
mod occupant;
mod processes;
mod refusal;
mod runtimes;
mod server;
#[cfg(test)]
pub(crate) mod tests;
mod ticket;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::{Mutex, RwLock};
use sq_meta::BrokerId;
use sq_sim::task::{self, Boxed};
use sq_sim::{Clock, Instant, Network, Resolver};
use sq_storage::SegmentIds;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) use frame::BUSY_CALLS;
pub(crate) use gate::{Claim, Gate};
pub(crate) use lobby::{Intent, Lobby, Newcomer};
pub use occupant::OlderBroker;
pub(crate) use occupant::{Found, Occupant};
use processes::Process;
pub(crate) use processes::Processes;
pub(crate) use runtimes::Runtimes;
pub(crate) use ticket::{Answer, BatchHandler, Recipient, Ticket};

/// The maximum size of a request or response.
pub const MAX_FRAME_BYTES: usize = 128 << 20;

/// The maximum size of all unanswered requests to one peer on one lane.
pub const MAX_QUEUED_BYTES: usize = 256 << 20;

/// Stands for a broker whose id is not known: one that is joining, or a seed.
pub(crate) const UNASSIGNED: BrokerId = BrokerId(u32::MAX);

/// A class of data-plane traffic with its own connection and queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Small, latency-sensitive requests.
    Control,
    /// Replicated appends.
    Append,
    /// Reads and segment copies.
    Bulk,
}

/// A data-plane lane or one of the control plane's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Channel {
    Heartbeat,
    Raft,
    Data(Lane),
}

impl Channel {
    fn is_data(self) -> bool {
        matches!(self, Self::Data(_))
    }
}

/// Serves requests from other brokers.
pub trait Handler: Send + Sync + 'static {
    /// Called in arrival order for each peer and lane. The returned futures run concurrently and
    /// to completion, even if the caller disconnects.
    fn handle(
        &self,
        from: BrokerId,
        request: Bytes,
    ) -> Pin<Box<dyn Future<Output = Vec<Bytes>> + Send>>;
}

/// The reason a call has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// Nothing listens at the broker's address, or a different broker does. Nothing was sent.
    #[error("connection refused: {0}")]
    Refused(String),
    /// No connection could be established. Nothing was sent.
    #[error("peer is unreachable: {0}")]
    Unreachable(String),
    /// The protocol version or the shared secret does not match. Nothing was sent.
    #[error("peer handshake failed: {0}")]
    Handshake(String),
    /// The connection broke. The request may have been handled.
    #[error("peer connection lost: {0}")]
    Disconnected(String),
    /// The lane already holds [`MAX_QUEUED_BYTES`]. Nothing was sent.
    #[error("the queue to the peer is full")]
    Busy,
    /// The request or its response exceeds [`MAX_FRAME_BYTES`].
    #[error("message exceeds the peer frame limit of {MAX_FRAME_BYTES} bytes")]
    TooLarge,
    /// This broker has shut down.
    #[error("the broker is shutting down")]
    ShutDown,
}

/// The key that all brokers of a cluster share. Never sent or printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    key: Vec<u8>,
    /// Also accepted, and tried in this order if a peer refuses `key`.
    fallbacks: Vec<Vec<u8>>,
}

impl Secret {
    /// Wraps a key.
    pub fn new(key: impl Into<Vec<u8>>) -> Self {
        Self {
            key: key.into(),
            fallbacks: Vec::new(),
        }
    }

    /// Adds the key that an older broker reads from the same file. Either key is accepted.
    #[must_use]
    pub fn with_fallback(mut self, key: &[u8]) -> Self {
        if key != self.key && self.fallbacks.iter().all(|known| known != key) {
            self.fallbacks.push(key.to_vec());
        }
        self
    }

    /// Adds the secret that other brokers may still have. Either secret is accepted.
    #[must_use]
    pub fn with_previous(self, previous: &Self) -> Self {
        let keys = std::iter::once(&previous.key).chain(&previous.fallbacks);
        keys.fold(self, |secret, key| secret.with_fallback(key))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// This broker's identity and environment.
#[derive(Clone, Debug)]
pub(crate) struct Local {
    pub(crate) id: BrokerId,
    pub(crate) cluster_id: String,
    pub(crate) address: String,
    pub(crate) secret: Option<Secret>,
    /// `None` until the broker has an id.
    pub(crate) gate: Option<Arc<dyn Gate>>,
    pub(crate) link_delay: Duration,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) random: SegmentIds,
}

impl Local {
    /// The handshake's key, which is empty without a secret, and the keys to try if that one fails.
    fn keys(&self) -> (&[u8], &[Vec<u8>]) {
        match &self.secret {
            Some(secret) => (&secret.key, &secret.fallbacks),
            None => (&[], &[]),
        }
    }

    /// Waits for the first lookups of these addresses, which can take longer than a handshake may.
    /// Connecting reports a failure.
    pub(crate) async fn resolve(&self, addresses: &BTreeSet<String>) {
        let Some(resolver) = self.network.resolver() else {
            return;
        };
        let mut lookups = Vec::new();
        for address in addresses {
            lookups.push(resolver.prepare(address, Resolver::FIRST_LOOKUP_TIMEOUT));
        }
        join_all(lookups).await;
    }

    /// Admits a connection with the process that made the claim. Hold the result while it is open.
    fn connect(&self, peer: BrokerId, claim: Option<Claim>) -> Result<Arc<Process>, String> {
        let incarnation = claim.and_then(|claim| claim.incarnation);
        match &self.gate {
            Some(gate) if peer != UNASSIGNED => gate.processes().connect(peer, incarnation),
            _ => Ok(Arc::default()),
        }
    }
}

type HandlerSlot = watch::Sender<Option<Arc<dyn Handler>>>;

/// One broker's connections, in both directions.
pub(crate) struct Endpoint {
    pub(crate) local: Local,
    pub(crate) control_handler: HandlerSlot,
    pub(crate) data_handler: HandlerSlot,
    /// Set before `data_handler`.
    pub(crate) batch_handler: Mutex<Option<Arc<dyn BatchHandler>>>,
    addresses: Mutex<BTreeMap<BrokerId, String>>,
    links: RwLock<BTreeMap<(BrokerId, Channel), client::Link>>,
    broken_links: Mutex<BTreeMap<BrokerId, Instant>>,
    pub(crate) stop: CancellationToken,
    pub(crate) runtimes: Runtimes,
    tasks: TaskTracker,
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.local.fmt(f)
    }
}

impl Endpoint {
    pub(crate) fn new(local: Local) -> Arc<Self> {
        Self::on(Runtimes::default(), local)
    }

    pub(crate) fn on(runtimes: Runtimes, local: Local) -> Arc<Self> {
        Arc::new(Self {
            runtimes,
            local,
            control_handler: HandlerSlot::default(),
            data_handler: HandlerSlot::default(),
            batch_handler: Mutex::default(),
            addresses: Mutex::default(),
            links: RwLock::default(),
            broken_links: Mutex::default(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        })
    }

    /// Sets the address for new connections to a broker.
    pub(crate) fn set_address(&self, id: BrokerId, address: &str) {
        self.addresses.lock().insert(id, address.to_owned());
    }

    /// The address of every broker that has one, whether or not it is still there.
    pub(crate) fn addresses(&self) -> BTreeMap<BrokerId, String> {
        self.addresses.lock().clone()
    }

    /// When a connection to each broker last broke, unless one has been opened since.
    pub(crate) fn broken_links(&self) -> BTreeMap<BrokerId, Instant> {
        self.broken_links.lock().clone()
    }

    /// Runs a task of the control plane until it ends or the endpoint shuts down.
    pub(crate) fn spawn(&self, task: Boxed<'static>) {
        self.spawn_in(false, task);
    }

    fn spawn_in(&self, is_data: bool, task: Boxed<'static>) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        self.runtimes.enter(is_data, || {
            if is_data {
                self.tasks
                    .spawn(sq_sim::task::start(&*self.local.clock, task));
            } else {
                self.tasks.spawn(task);
            }
        });
    }

    /// Like [`spawn`](Self::spawn), and starts the task again after a panic.
    pub(crate) fn supervise<S: Clone + Send + 'static, T: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        state: &S,
        mut start: impl FnMut(S) -> T + Send + 'static,
    ) {
        let state = state.clone();
        self.spawn(task::restarting(&self.local.clock, name, move || {
            start(state.clone())
        }));
    }

    /// Closes the listener and all connections.
    pub(crate) async fn shut_down(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn handler(&self, is_data: bool) -> &HandlerSlot {
        if is_data {
            &self.data_handler
        } else {
            &self.control_handler
        }
    }
}
