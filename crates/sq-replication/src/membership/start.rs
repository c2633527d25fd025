//! Startup: bootstrapping a cluster, joining one, or resuming as a member.
//!
//! 1. Enroll, if the directory has no broker id, as a cluster's **founder** or as a **joiner**.
//! 2. Shake hands with the seeds and the stored members. Any of them may show that the directory is
//!    out of date, now or later, or that the broker is already running.
//! 3. Open the metadata log. A founder starts as the only voter, and the **controller** adds a
//!    joiner as a learner.
//! 4. Commit `RegisterMember` for this incarnation, and wait to be counted as alive.
//! 5. Commit a feature level of at least [`AUTOMATIC_LEVEL`], advertise the listeners, and commit progress marks.
//!
//! Invariant: once started, the broker has applied everything that was committed before its process
//! began. The replica store restores its fences from that state. A member that lost its metadata
//! log does not start, since it could vote twice.

mod enroll;
mod founder;
mod meet;
mod older;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use sq_meta::{
    AUTOMATIC_LEVEL, Broker, BrokerId, MetaLog, MetaLogConfig, MetaLogPeers, MetaState, Operation,
    OwnProtection, ProposeError, Rejection,
};
use sq_sim::task::{self, timeout};
use sq_sim::{Listener, Network};
use sq_storage::journal::JournaledFileSystem;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use self::enroll::enroll;
use self::meet::meet_members;
pub use self::older::await_upgraded_members;
use super::admission::{Admission, Exclusion};
use super::discovery::Seeds;
use super::identity::Identity;
use super::old_log::OldLog;
use super::service::{RaftTransport, Service};
use super::upgrade::{DirectoryLevel, Unversioned};
use super::{Cluster, Inner, PROPOSE_TIMEOUT, TICK, proposer};
use crate::peer::OlderBroker;
use crate::peer::{Endpoint, Local, Runtimes, Secret, UNASSIGNED};

/// Gives an election timeout of 1.2 s, so that an election fits in the session timeout.
const RAFT_HEARTBEAT: Duration = Duration::from_millis(150);

type OnWaiting<'a> = Box<dyn FnOnce(&Cluster) + Send + 'a>;

/// How a data directory becomes a member. A member can always be restarted with the same arguments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StartMode {
    /// Only resumes an existing membership.
    #[default]
    Resume,
    /// Creates a cluster with this id from the directory's metadata, which may be empty.
    Bootstrap(String),
    /// Joins through any of these peer addresses. The directory must hold no metadata. A member
    /// uses them to find brokers that have moved.
    Join(Vec<String>),
}

/// The settings for [`Cluster::start`].
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The data directory. It must exist and be locked by the caller.
    pub data_dir: PathBuf,
    /// The metadata log, whose clock and random source the cluster shares. `broker` and `peers`
    /// are overwritten.
    pub log: MetaLogConfig,
    /// The registration. `id` is used only to bootstrap, and `incarnation` must be new.
    pub broker: Broker,
    /// The advertised `host:port` of each named client listener.
    pub listeners: BTreeMap<String, String>,
    /// The network.
    pub network: Arc<dyn Network>,
    /// The network for connections to seeds, which may redirect seed addresses. Defaults to `network`.
    pub seed_network: Arc<dyn Network>,
    /// How to become a member.
    pub mode: StartMode,
    /// The peer listener's address. Port 0 reuses the previous port if it is free.
    pub listen: String,
    /// The address peers connect to. Defaults to the bound address, with the broker's host in
    /// place of a wildcard.
    pub advertise: Option<String>,
    /// Required unless the listener is on loopback.
    pub secret: Option<Secret>,
    /// The number of Raft voters to grow to: 3 or 5.
    pub voters: usize,
    /// Delays every frame this broker sends. For tests and benchmarks.
    pub link_delay: Duration,
    pub protection: OwnProtection,
    /// Addresses at which to look for the other members, in any mode. A broker that is to
    /// bootstrap joins them if they have a cluster, and otherwise leaves that to the first of them.
    pub seeds: Vec<String>,
    /// Addresses that must all answer that they have no cluster before an empty broker founds one.
    pub initial_brokers: Vec<String>,
    /// Whether a broker that is not among its seeds may bootstrap while they refuse connections.
    pub is_only_founder: bool,
    /// Receives the peer address when the broker begins to look for a cluster.
    pub enrolling: watch::Sender<Option<String>>,
    /// A revision that the stored metadata is known to have reached.
    pub required_revision: u64,
    /// The feature level of the data directory, above which the cluster does not rise.
    pub directory: Arc<dyn DirectoryLevel>,
    /// The journal's directory, if it is apart from the data. Its disk is probed too.
    pub journal_dir: Option<PathBuf>,
    /// Whether the control plane starts a runtime of its own.
    pub has_own_threads: bool,
}

impl ClusterConfig {
    /// The defaults: resume, a free loopback port, no secret, three voters.
    pub fn new(
        data_dir: impl Into<PathBuf>,
        log: MetaLogConfig,
        broker: Broker,
        network: Arc<dyn Network>,
    ) -> Self {
        Self {
            data_dir: data_dir.into(),
            log,
            broker,
            listeners: BTreeMap::new(),
            seed_network: Arc::clone(&network),
            network,
            mode: StartMode::Resume,
            listen: "127.0.0.1:0".to_owned(),
            advertise: None,
            secret: None,
            voters: 3,
            link_delay: Duration::ZERO,
            protection: OwnProtection::default(),
            seeds: Vec::new(),
            initial_brokers: Vec::new(),
            is_only_founder: false,
            enrolling: watch::Sender::default(),
            required_revision: 0,
            directory: Arc::new(Unversioned),
            journal_dir: None,
            has_own_threads: false,
        }
    }

    fn seeds(&self) -> Seeds {
        let joined = match &self.mode {
            StartMode::Join(seeds) => seeds.as_slice(),
            _ => &[],
        };
        Seeds {
            addresses: self.seeds.iter().chain(joined).cloned().collect(),
            network: Arc::clone(&self.seed_network),
            may_found: matches!(self.mode, StartMode::Bootstrap(_)),
        }
    }
}

/// The reason a broker could not start as a cluster member.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The membership file could not be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The peer listener could not be bound.
    #[error("cannot listen for peers on {0}: {1}")]
    Listen(String, io::Error),
    /// The listener is not on loopback and no secret is set.
    #[error("the peer listener {0} is not on loopback, so it requires a cluster secret file")]
    SecretRequired(SocketAddr),
    /// There is no membership to resume.
    #[error("the directory is not a member of a cluster; bootstrap a cluster or join one")]
    NotMember,
    /// The directory has its own metadata.
    #[error("the directory was used by a standalone broker; only an empty one can join a cluster")]
    NotEmpty,
    /// The directory has lost part of its Raft state, so it must not vote again.
    #[error(
        "the metadata log or the membership file @member is missing; rejoin with an empty data directory"
    )]
    StateLost,
    /// No seed accepted the broker.
    #[error("cannot join the cluster through {0}: {1}")]
    Join(String, String),
    /// The metadata log did not open.
    #[error(transparent)]
    Log(#[from] sq_meta::StartError),
    /// The cluster rejected the registration.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("{0}")]
    Unprotected(String),
    #[error(transparent)]
    Excluded(#[from] Exclusion),
    #[error("{0}. Nothing was written, so the previous binary still opens this data directory")]
    Unchanged(OlderBroker),
    #[error("the metadata log has lost changes; it is at revision {0}")]
    Outdated(u64),
    #[error(
        "broker {0} is already running: {1}. This data directory is a copy of that broker's, and \
         nothing was deleted. To add a broker, join with an empty directory. To move this one, stop \
         it first, and then copy its directory"
    )]
    AlreadyRunning(BrokerId, String),
}

impl Cluster {
    /// Starts the control plane. Returns once this incarnation is registered and counts as alive. Calls `on_waiting`
    /// with the stored metadata before it waits for a quorum. Dropping the future stops everything it started.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(
        fs: Arc<JournaledFileSystem>,
        config: ClusterConfig,
        on_waiting: impl FnOnce(&Self) + Send,
    ) -> Result<Self, StartError> {
        let runtimes = config.has_own_threads.then(Runtimes::separate);
        let runtimes = runtimes.transpose()?.unwrap_or_default();
        Self::start_boxed(&runtimes, fs, config, Box::new(on_waiting)).await
    }

    /// Boxed, so that it compiles once, in this crate.
    fn start_boxed<'a>(
        runtimes: &'a Runtimes,
        fs: Arc<JournaledFileSystem>,
        config: ClusterConfig,
        on_waiting: OnWaiting<'a>,
    ) -> BoxFuture<'a, Result<Self, StartError>> {
        Box::pin(runtimes.in_control(Box::pin(Self::start_on(runtimes, fs, config, on_waiting))))
    }

    async fn start_on(
        runtimes: &Runtimes,
        fs: Arc<JournaledFileSystem>,
        config: ClusterConfig,
        on_waiting: OnWaiting<'_>,
    ) -> Result<Self, StartError> {
        let identity = Identity::read(&*fs, &config.data_dir).await?;
        let mut identity = identity.unwrap_or_else(|| new_identity(&config));
        let (mut listener, mut local) = bind(&config, &mut identity).await?;
        local.id = Box::pin(enroll(
            &fs,
            &config,
            (&mut *listener, &local),
            &mut identity,
        ))
        .await?;
        local.cluster_id.clone_from(&identity.cluster_id);
        // Includes uncommitted entries: a voter may need a new peer's address to commit anything.
        let stored = MetaLog::inspect(Arc::clone(&fs), &config.log.store).await?;
        if stored.is_none() && identity.has_registered {
            return Err(StartError::StateLost);
        }
        let revision = stored.as_ref().map(|state| state.revision());
        let old_log = revision.map(|n| OldLog::new(fs.clone(), &config.log.store.dir, n));
        let process = (local.id, config.broker.incarnation);
        let admission = Arc::new(Admission::new(process, stored.as_deref(), old_log));
        local.gate = Some(admission.clone());
        let endpoint = Endpoint::on(runtimes.clone(), local);
        let stop_on_drop = endpoint.stop.clone().drop_guard();
        // Requests wait until the log is open.
        endpoint.listen(listener);
        let mut refusal = None;
        if let Some(stored) = &stored {
            refusal = Box::pin(meet_members(&endpoint, &admission, &config.seeds(), stored))
                .await
                .err();
        }
        let outdated = Some(revision.unwrap_or(0)).filter(|n| *n < config.required_revision);
        let excluded = refusal.or(admission.exclusion().map(StartError::from));
        if let Some(error) = excluded.or(outdated.map(StartError::Outdated)) {
            endpoint.shut_down().await;
            return Err(error);
        }
        let log = open_log(&fs, &config, &endpoint, &identity).await?;
        let is_new = stored.is_none();
        let cluster = Self::spawn(endpoint, admission, log, stored, &config);
        let disk = Arc::clone(&fs);
        let probes = super::stall::probe_files(&config.data_dir, config.journal_dir.as_deref());
        cluster.watch_for_pauses(disk.clone(), probes.clone());
        cluster.supervise("stall_watchdog", move |cluster| {
            cluster.watch_for_stalls(disk.clone(), probes.clone())
        });
        if runtimes.are_separate() {
            cluster.supervise("stall_watchdog", Self::watch_load);
        }
        runtimes.enter(true, || on_waiting(&cluster));
        let registering = async {
            let directory = Uuid::from_slice(&identity.directory).map_err(io::Error::other)?;
            cluster.await_missed_recovery().await;
            cluster.register(&config.broker, directory).await?;
            cluster.supervise("own_registration", Self::watch_own_registration);
            // The directory may be a copy from just before the upgrade was finalized.
            let level = cluster.applied().feature_level();
            config.directory.raise(level).await?;
            // Only now does it know all members.
            if level < AUTOMATIC_LEVEL || level == AUTOMATIC_LEVEL && is_new {
                Box::pin(cluster.check_versions(config.seeds())).await?;
            }
            let negotiated = cluster.negotiate(config.protection).await;
            negotiated.map_err(StartError::Unprotected)?;
            cluster.advertise(&config.listeners).await?;
            cluster
                .start_marking(fs.clone(), config.data_dir.clone())
                .await;
            identity.has_registered = true;
            Ok(identity.store(&*fs, &config.data_dir).await?)
        };
        let registered: Result<(), StartError> = tokio::select! {
            biased;
            exclusion = cluster.inner.admission.excluded() => Err(exclusion.into()),
            () = cluster.removed() => Err(Rejection::MemberRemoved(cluster.id()).into()),
            registered = registering => registered,
        };
        if registered.is_err() {
            cluster.shut_down().await;
        } else {
            let inner = &cluster.inner;
            inner.admission.is_started.store(true, Ordering::Release);
            cluster.supervise("exclusion", Self::stop_when_excluded);
        }
        stop_on_drop.disarm();
        registered.map(|()| cluster)
    }

    fn spawn(
        endpoint: Arc<Endpoint>,
        admission: Arc<Admission>,
        log: MetaLog,
        mut stored: Option<Arc<MetaState>>,
        config: &ClusterConfig,
    ) -> Self {
        let (proposals, queue) = mpsc::channel(proposer::MAX_QUEUED);
        admission.applied.get_or_init(|| log.watch());
        let inner = Arc::new(Inner {
            endpoint,
            admission,
            moved: Mutex::default(),
            failed_at: Mutex::default(),
            state: log.watch(),
            leader: log.watch_leader(),
            liveness: watch::Sender::default(),
            contact: Mutex::default(),
            lease_revision: 0.into(),
            committed_revision: 0.into(),
            writes: Arc::default(),
            stall: Mutex::default(),
            incidents: Mutex::default(),
            load: Mutex::default(),
            connectivity: Mutex::default(),
            detector: Mutex::default(),
            view: watch::Sender::default(),
            directory: Arc::clone(&config.directory),
            supported_levels: Mutex::default(),
            usage: Mutex::default(),
            proposals,
            commit_delay: config.log.commit_delay,
            stopping: CancellationToken::new(),
            removed: CancellationToken::new(),
            log_closed: CancellationToken::new(),
        });
        let cluster = Self { inner };
        let service = Service {
            cluster: cluster.clone(),
            log,
        };
        let endpoint = &cluster.inner.endpoint;
        endpoint
            .control_handler
            .send_replace(Some(Arc::new(service.clone())));
        endpoint.supervise("members", &service, move |service| {
            service.follow_members(stored.take())
        });
        endpoint.spawn(task::boxed(service.clone().run_controller(config.voters)));
        endpoint.supervise("heartbeats", &service, Service::run_heartbeats);
        let proposer = service
            .clone()
            .run_proposer(config.broker.incarnation, queue);
        endpoint.spawn(task::job(cluster.clock(), "proposer", proposer));
        cluster.supervise("session_expiry", Self::expire_sessions);
        cluster.supervise("connectivity", Self::watch_connectivity);
        // A new run would not know which processes have been replaced meanwhile.
        let registrations = cluster.clone().follow_registrations();
        endpoint.spawn(task::once(cluster.clock(), "registrations", registrations));
        let seeds = config.seeds();
        cluster.supervise("discovery", move |cluster| {
            cluster.search_for_members(seeds.clone())
        });
        let closer = Closer(service);
        task::spawn_named(cluster.clock(), "metadata_log", async move {
            closer.close_on_stop().await;
        });
        cluster
    }

    /// Runs a task until the cluster shuts down, and starts it again after a panic.
    pub(super) fn supervise<T: Future<Output = ()> + Send + 'static>(
        &self,
        name: &'static str,
        start: impl FnMut(Self) -> T + Send + 'static,
    ) {
        self.inner.endpoint.supervise(name, self, start);
    }

    /// Runs after registration, when the local state is current.
    async fn advertise(&self, listeners: &BTreeMap<String, String>) -> Result<(), Rejection> {
        let broker = self.id();
        while self
            .state()
            .member(broker)
            .is_some_and(|member| member.listeners != *listeners)
        {
            let listeners = listeners.clone();
            match self
                .propose(Operation::SetListeners { broker, listeners })
                .await
            {
                Ok(_) => break,
                Err(ProposeError::Rejected(rejection)) => return Err(rejection),
                Err(_) => self.clock().sleep(TICK).await,
            }
        }
        Ok(())
    }

    async fn register(&self, broker: &Broker, directory: Uuid) -> Result<(), Rejection> {
        let register = Operation::RegisterMember {
            broker: Broker {
                id: self.id(),
                ..broker.clone()
            },
            directory,
            peer_address: self.peer_address().to_owned(),
        };
        let mut liveness = self.liveness();
        loop {
            match self.propose(register.clone()).await {
                Ok(_) => {
                    let alive = async {
                        liveness
                            .wait_for(|view| view.alive.contains(&self.id()))
                            .await
                            .is_ok()
                    };
                    if timeout(self.clock(), PROPOSE_TIMEOUT, alive)
                        .await
                        .is_some()
                    {
                        return Ok(());
                    }
                }
                Err(ProposeError::Rejected(rejection)) => return Err(rejection),
                Err(_) => self.clock().sleep(TICK).await,
            }
            tracing::warn!(
                peer_address = self.peer_address(),
                "waiting to register: a majority of the voters must be running and able to reach this broker"
            );
        }
    }
}

/// Closes the metadata log when the endpoint stops.
struct Closer(Service);

impl Closer {
    async fn close_on_stop(&self) {
        self.0.cluster.inner.endpoint.stop.cancelled().await;
        self.0.log.shut_down().await;
    }
}

impl Drop for Closer {
    // Also runs when the runtime is dropped. Handlers hold the endpoint and would leak it.
    fn drop(&mut self) {
        let inner = &self.0.cluster.inner;
        inner.endpoint.control_handler.send_replace(None);
        inner.endpoint.data_handler.send_replace(None);
        inner.endpoint.batch_handler.lock().take();
        inner.log_closed.cancel();
    }
}

fn new_identity(config: &ClusterConfig) -> Identity {
    let random = || u128::from(config.log.store.segment_ids.draw());
    let uuid = uuid::Builder::from_random_bytes((random() << 64 | random()).to_be_bytes());
    Identity {
        directory: uuid.into_uuid().as_bytes().to_vec(),
        ..Identity::default()
    }
}

async fn bind(
    config: &ClusterConfig,
    identity: &mut Identity,
) -> Result<(Box<dyn Listener>, Local), StartError> {
    let failed = |error| StartError::Listen(config.listen.clone(), error);
    // If every broker came back on a new port, none could find the others without seeds.
    let previous = match config.listen.strip_suffix(":0") {
        Some(host) => config
            .network
            .listen(&format!("{host}:{}", identity.port))
            .await
            .ok(),
        None => None,
    };
    let listener = match previous {
        Some(listener) => listener,
        None => config
            .network
            .listen(&config.listen)
            .await
            .map_err(failed)?,
    };
    let bound = listener.local_addr().map_err(failed)?;
    if !bound.ip().is_loopback() && config.secret.is_none() {
        return Err(StartError::SecretRequired(bound));
    }
    identity.port = bound.port().into();
    let address = match (&config.advertise, &config.broker.host) {
        (Some(address), _) => address.clone(),
        _ if !bound.ip().is_unspecified() => bound.to_string(),
        (_, host) => host_and_port(host, bound.port()),
    };
    let local = Local {
        id: UNASSIGNED,
        cluster_id: String::new(),
        address,
        secret: config.secret.clone(),
        gate: None,
        link_delay: config.link_delay,
        network: Arc::clone(&config.network),
        clock: Arc::clone(&config.log.store.clock),
        random: config.log.store.segment_ids.clone(),
    };
    Ok((listener, local))
}

fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

async fn open_log(
    fs: &Arc<JournaledFileSystem>,
    config: &ClusterConfig,
    endpoint: &Arc<Endpoint>,
    identity: &Identity,
) -> Result<MetaLog, StartError> {
    let id = endpoint.local.id;
    let peers = MetaLogPeers {
        voters: identity.is_founder.then_some(id).into_iter().collect(),
        transport: Arc::new(RaftTransport(Arc::clone(endpoint))),
        heartbeat: RAFT_HEARTBEAT,
    };
    let log = MetaLogConfig {
        broker: id,
        peers: Some(peers),
        ..config.log.clone()
    };
    Ok(MetaLog::start(Arc::clone(fs), log).await?)
}
