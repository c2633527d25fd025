//! Broker start-up and the state shared by all connections.

mod defaults;
mod journal;
mod older;
mod overrides;
mod replication;
mod security;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_partition::data_dir::{DataDir, DataDirError, restoring};
use sq_partition::metadata::{self, Metadata, OpenError};
use sq_partition::state::producers::ProducerLimits;
use sq_partition::{PartitionEnv, PartitionLimits};
use sq_remote::{Bucket, Patience};
use sq_replication::membership::{Cluster, SESSION_TIMEOUT};
use sq_roll::Node;
use sq_sim::{Clock, FileSystem, Network};
use sq_storage::journal::{Journal, JournaledFileSystem};
use sq_storage::{Reserve, SegmentIds, Spares, WalConfig};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot, watch};

use self::journal::{BrokerJournal, start_journal};
use self::replication::start_replication;
pub(crate) use self::security::Waiting;
use sq_config::{DEFAULT_LISTENER, HostPort, Settings};
use sq_protocol::batch::decoding::{Decoding, MAX_JOBS};
use sq_security::Security;
use sq_util::budget::Budget;
use sq_util::log_throttle::LogThrottle;
use sq_util::request_memory::RequestMemory;

use crate::append_admission::AppendAdmission;
use crate::background::{self, BackgroundTasks};
pub use crate::cluster::ids::BROKER_ID;
use crate::cluster::ids::kafka_text;
use crate::cluster::membership::{Membership, first_level};
use crate::cluster::producer_ids::ProducerIds;
use crate::cluster::sockets::PeerNetwork;
use crate::compaction::{self, CompactionStatus};
use crate::coordinator::forwarding::Forwarding;
use crate::coordinator::{GroupCoordinator, TransactionCoordinator};
use crate::dynamic::DynamicSettings;
use crate::lag::{Fetchers, LagMonitor};
use crate::large_reads::LargeReads;
use crate::metrics::Metrics;
use crate::mirror;
use crate::old_clients::OldClients;
use crate::quota::Quotas;
use crate::rack::RackReads;
use crate::rollout::Rollout;
use crate::share::Shares;
use crate::tiering::Tiering;
use crate::topics::{self, Topics, TopicsError};

/// Partitions that are opened at a time.
const OPENING_AT_A_TIME: usize = 16;
/// They share commits of the file system's journal.
const CHANGING_MODE_AT_A_TIME: usize = 4;

/// The broker's identity, as reported to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster id, in Kafka's format.
    pub cluster_id: String,
    /// The broker id.
    pub broker_id: i32,
    /// The address returned to clients.
    pub advertised: HostPort,
}

/// A broker without its listener.
#[derive(Debug)]
pub struct Broker {
    /// All settings, as they were at the start.
    pub settings: Settings,
    /// The broker's identity, as reported to clients.
    pub identity: Identity,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The topics.
    pub topics: Arc<Topics>,
    /// The producer id allocator.
    pub producer_ids: ProducerIds,
    /// Bytes of requests in flight.
    pub request_memory: RequestMemory,
    pub(crate) append_admission: AppendAdmission,
    /// Bytes of fetched batches in flight.
    pub fetch_memory: Budget,
    /// Bytes of the partitions that connections keep between fetches.
    pub(crate) fetch_session_memory: Budget,
    pub(crate) large_reads: Arc<LargeReads>,
    /// The pool that decompresses batches.
    pub decoding: Decoding,
    pub(crate) future_timestamps: LogThrottle,
    pub(crate) old_clients: OldClients,
    /// Throttles warnings about malformed requests.
    pub malformed_warnings: LogThrottle,
    /// Throttles warnings about other closed connections.
    pub closure_warnings: LogThrottle,
    pub(crate) listing_turns: crate::turns::ListingTurns,
    pub(crate) hidden_offsets_warning: std::sync::Once,
    pub(crate) meta: Metadata,
    /// `None` without `http.listen`.
    pub(crate) metrics: Option<Arc<Metrics>>,
    pub(crate) security: Arc<Security>,
    background: BackgroundTasks,
    pub(crate) coverage: Arc<crate::cluster::coverage::CoverageCache>,
    pub(crate) rollout: Arc<Rollout>,
    journal: BrokerJournal,
    pub(crate) coordinator: Arc<GroupCoordinator>,
    pub(crate) lag: Arc<LagMonitor>,
    pub(crate) transactions: Arc<TransactionCoordinator>,
    pub(crate) forwarding: Forwarding,
    pub(crate) compaction: Arc<CompactionStatus>,
    /// `None` without a bucket.
    pub(crate) tiering: Option<Arc<Tiering>>,
    pub(crate) mirrors: Arc<sq_mirror::Mirrors>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) racks: Arc<RackReads>,
    pub(crate) shares: Arc<Shares>,
    #[cfg(test)]
    _panics: sq_sim::task::PanicCheck,
}

/// A failed start. No data was deleted.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory is unusable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The disk reserve could not be allocated, for a reason other than a full disk.
    #[error("{path}: {error}")]
    Reserve {
        /// The file.
        path: PathBuf,
        /// The file system's error.
        #[source]
        error: io::Error,
    },
    /// The metadata log failed to open.
    #[error(transparent)]
    Meta(#[from] OpenError),
    /// The topics failed to start.
    #[error(transparent)]
    Topics(#[from] TopicsError),
}

/// All that a broker takes from the world around it.
pub struct BrokerEnv {
    /// The broker puts its journal and its I/O schedulers on top of it. Its calls must not block.
    pub fs: Arc<dyn FileSystem>,
    pub clock: Arc<dyn Clock>,
    /// Generates cluster, topic and segment ids.
    pub rng: StdRng,
    /// Connects the brokers of a cluster.
    pub network: Arc<dyn Network>,
    /// Takes the place of `remote.url`.
    pub bucket: Option<Arc<dyn Bucket>>,
    pub reports: StartReports,
}

/// What a listener needs to answer while the start waits for other brokers.
#[derive(Default)]
pub struct StartReports {
    /// The peer address, before the broker looks for a cluster.
    pub(crate) enrolling: watch::Sender<Option<String>>,
    /// The member, before it waits for a quorum.
    pub(crate) waiting: Option<oneshot::Sender<Waiting>>,
}

impl BrokerEnv {
    pub fn new(fs: Arc<dyn FileSystem>, clock: Arc<dyn Clock>, rng: StdRng) -> Self {
        Self {
            fs,
            clock,
            rng,
            network: Arc::new(PeerNetwork),
            bucket: None,
            reports: StartReports::default(),
        }
    }
}

impl Broker {
    /// Opens the data directory and starts the partitions. Clients connect to `advertised`.
    ///
    /// Boxed, so that the whole start is compiled once, in this crate.
    pub fn start(
        settings: Settings,
        advertised: HostPort,
        env: BrokerEnv,
    ) -> BoxFuture<'static, Result<Arc<Self>, StartError>> {
        Box::pin(Self::open(settings, advertised, env))
    }

    #[expect(clippy::too_many_lines, reason = "one step for each part, in order")]
    async fn open(
        mut settings: Settings,
        advertised: HostPort,
        env: BrokerEnv,
    ) -> Result<Arc<Self>, StartError> {
        let (network, reports, clock, mut rng) = (env.network, env.reports, env.clock, env.rng);
        let fs = Arc::new(Journal::default().wrap(env.fs));
        let bucket = match env.bucket {
            None => open_bucket(&settings, Some(Arc::clone(&fs) as _))?,
            given => given,
        };
        #[cfg(test)]
        let panics = sq_sim::task::PanicCheck::begin();
        let clock = sq_sim::task::supervised(clock);
        settings.security.sasl_mechanisms = settings.offered_mechanisms();
        settings.derive_sizes(sq_config::Resources::default());
        let secrets = Box::pin(security::secrets(&fs, &settings.security, &clock)).await?;
        let own = (&settings, &advertised);
        Box::pin(older::await_upgraded_members(
            own, &fs, &network, &clock, &mut rng,
        ))
        .await?;
        let (data_dir, wal) = open_storage(&settings, &fs, &clock, &mut rng).await?;
        let (journal, lost) = start_journal(&settings, &data_dir, &fs, &wal, &clock).await?;
        let (cluster_id, mut peer_tls) = (kafka_text(data_dir.stamp().cluster_id), None);
        let setup = metadata::Setup {
            fs: Arc::clone(&fs),
            clock: Arc::clone(&clock),
            broker: registration(&settings, &advertised, rng.random()),
            segment_ids: wal.segment_ids.clone(),
            reserve: wal.reserve.clone(),
            commit_delay: settings.meta.commit_delay,
        };
        let joining = Membership::new(
            &settings,
            &network,
            &cluster_id,
            reports.enrolling,
            &mut peer_tls,
        );
        let topic_wal = |topic: &_| topic_wal(&wal, &settings, topic);
        let report = |cluster: &_| {
            if let Some(to) = reports.waiting {
                drop(to.send(Waiting::new(cluster, &settings, secrets.clone(), &clock)));
            }
        };
        let meta = joining.open(&data_dir, setup, &topic_wal, report).await?;
        close_on_error(security::check_protection(&settings, &meta), &meta).await?;
        Box::pin(meta.adopt(&data_dir)).await?;
        meta.set_journal_lost(lost);
        Box::pin(defaults::load(&mut settings, &meta, &data_dir, &*clock)).await;
        let cluster_id = meta.cluster().map_or(cluster_id, |c| c.cluster_id().into());
        let remote = crate::tiering::complete_settings(&settings, &*fs).await;
        meta.set_bucket(bucket, &cluster_id, &remote, &clock);
        let env = partition_env(&settings, fs, &clock, wal, &meta);
        start_replication(&meta, &env, &data_dir, &settings).await?;
        time_a_commit(&meta, &env);
        let metrics = Metrics::start(&settings.http, &env.node, &clock);
        let dynamic = DynamicSettings::new(settings.clone(), meta.broker(), meta.watch());
        let topic_rng = StdRng::from_rng(&mut rng);
        let topics = Topics::start(env, meta.clone(), data_dir, dynamic, topic_rng).await;
        let topics = close_on_error(topics, &meta).await?;
        let mut background = BackgroundTasks::start(&topics, &clock, &settings);
        let tasks = &mut background;
        defaults::start(&topics, &settings, &clock, tasks);
        let security = security::start(&settings, secrets, &cluster_id, meta.watch(), &clock);
        let (decoding, transaction) = (decoding(&settings), settings.transaction.clone());
        let (id, group) = (meta.broker().0.cast_signed(), settings.group.clone());
        let (timer, seed) = (Arc::clone(&clock), rng.random());
        let groups = GroupCoordinator::start(&topics, &security, id, group, timer, &decoding, seed);
        let (coordinator, limits) = (Arc::new(groups), &settings.limits);
        coordinator.follow_topics(&topics.undo.renamed, tasks);
        let (compaction, rng) = (Arc::default(), StdRng::from_rng(&mut rng));
        let compactor = compaction::run(&topics, &clock, &settings, &decoding, &compaction, rng);
        tasks.add(compactor);
        let txns = TransactionCoordinator::start(&topics, &coordinator, transaction);
        let tiering = Tiering::start(&topics, &coordinator, &txns, &clock, &decoding, tasks);
        let both = (&coordinator, &txns);
        let mirrors = mirror::start(&topics, both, network, &clock, &cluster_id, tasks);
        let (fetch_memory, coverage) = (Budget::new(limits.fetch_memory_bytes), Arc::default());
        security.add_acceptors(peer_tls);
        let fetchers = Fetchers::new(settings.fetch_session_bytes / 2);
        Ok(Arc::new(Self {
            forwarding: Forwarding::default(),
            lag: LagMonitor::start(&topics, &coordinator, fetchers, &clock, tasks),
            shares: Shares::start(&topics, &coordinator, &clock, &decoding, &fetch_memory),
            mirrors,
            quotas: overrides::start(&topics, &clock, tasks),
            racks: RackReads::start(&topics, &clock, tasks),
            transactions: txns,
            compaction,
            tiering,
            coordinator,
            security,
            rollout: Rollout::start(&topics, &meta, &coverage, &clock, tasks),
            background,
            coverage,
            journal,
            identity: Identity {
                cluster_id,
                broker_id: id,
                advertised,
            },
            producer_ids: ProducerIds::new(meta.clone()).starting_at(clock.wall_ms()),
            append_admission: AppendAdmission::new(&clock),
            clock,
            topics,
            meta,
            metrics,
            request_memory: RequestMemory::new(limits.node_in_flight_bytes, limits.max_frame_bytes),
            fetch_memory,
            fetch_session_memory: Budget::new(settings.fetch_session_bytes),
            large_reads: Arc::new(LargeReads::new(limits.fetch_memory_bytes)),
            decoding,
            future_timestamps: LogThrottle::default(),
            old_clients: OldClients::default(),
            malformed_warnings: LogThrottle::default(),
            closure_warnings: LogThrottle::default(),
            listing_turns: crate::turns::ListingTurns::default(),
            hidden_offsets_warning: std::sync::Once::new(),
            #[cfg(test)]
            _panics: panics,
            settings,
        }))
    }

    /// The cluster that this broker belongs to; `None` if it is standalone.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.meta.cluster()
    }

    /// Reads from the settings in force, which may have changed since the start.
    pub(crate) fn setting<T>(&self, read: impl FnOnce(&Settings) -> T) -> T {
        self.topics.dynamic.get(read)
    }

    /// The replication service; `None` if the broker is standalone.
    pub fn replicator(&self) -> Option<&Arc<sq_replication::Replicator>> {
        self.meta.replicator()
    }

    /// Hands this broker's vote, partitions and coordinators to others. Keep serving clients until this returns.
    pub async fn hand_over(&self) {
        let Some(replicator) = self.replicator() else {
            return;
        };
        replicator.hand_over().await;
        // Commits are forwarded only for a few seconds, which bounds this.
        let left = || {
            self.forwarding
                .expected_until()?
                .checked_duration_since(self.clock.now())
        };
        while let Some(left) = left().filter(|left| !left.is_zero()) {
            self.clock.sleep(left).await;
        }
    }

    /// Whether the broker has been without a controller for so long that clients should leave.
    pub(crate) fn is_isolated(&self) -> bool {
        self.cluster()
            .is_some_and(|cluster| cluster.time_without_controller() > 2 * SESSION_TIMEOUT)
    }

    /// The number of damaged ranges that the scrub has found since start-up.
    pub fn damage_found(&self) -> u64 {
        self.background.damage_found()
    }

    /// The number of replicas and directories that the metadata did not list, and that wait in
    /// `@segments/@unlisted*` and `@orphans` for an operator, plus one while deletions are paused.
    /// `None` if the disk fails.
    pub async fn set_aside_count(&self) -> Option<usize> {
        let recoveries = self.meta.applied().lineage().recoveries();
        let counted = self.topics.data_dir().count_set_aside(recoveries);
        Some(counted.await.ok()? + usize::from(self.topics.are_deletions_paused()))
    }

    /// The number of open transactions that this broker coordinates, and the age in milliseconds of
    /// the oldest. One that hangs on a partition led here counts for the age too.
    pub(crate) async fn transaction_summary(&self) -> (usize, u64) {
        let (coordinated, current) = (
            self.transactions.open_since_ms().await,
            self.topics.current(),
        );
        let led = current
            .iter()
            .flat_map(|topic| topic.partitions())
            .filter(|p| !p.is_unavailable());
        let open =
            led.filter_map(|p| p.with_state(|state, _| state.transactions.oldest_open_ms())?);
        let oldest_ms = open
            .chain(coordinated.iter().copied())
            .min()
            .unwrap_or(u64::MAX);
        let age_ms = self
            .topics
            .expiry_clock()
            .earliest_ms()
            .saturating_sub(oldest_ms);
        (coordinated.len(), age_ms)
    }

    /// A broker's address on a listener (`None` is the default one), if it has that listener.
    pub(crate) fn advertised_address(
        &self,
        broker_id: i32,
        listener: Option<&str>,
    ) -> Option<HostPort> {
        let name = listener.unwrap_or(DEFAULT_LISTENER);
        // After a restart the metadata holds the old address until this broker has registered.
        if broker_id == self.identity.broker_id {
            let named = self.settings.listeners.iter().find(|l| l.name == name);
            return Some(named.map_or_else(|| self.identity.advertised.clone(), |l| l.advertised));
        }
        let (state, id) = (
            self.meta.applied(),
            sq_meta::BrokerId(broker_id.try_into().ok()?),
        );
        if let Some(member) = state.member(id).filter(|m| !m.listeners.is_empty()) {
            return member.listeners.get(name)?.parse().ok();
        }
        let broker = state.broker(id).filter(|_| name == DEFAULT_LISTENER)?;
        Some(HostPort::new(&broker.host, broker.port))
    }

    /// Closes all partitions. Returns how many have acknowledged records that could not be synced.
    pub async fn close(&self) -> usize {
        let not_durable = self.topics.close().await;
        self.meta.close().await;
        self.close_journal().await;
        not_durable
    }
}

async fn close_on_error<T, E>(result: Result<T, E>, meta: &Metadata) -> Result<T, E> {
    if result.is_err() {
        meta.close().await;
    }
    result
}

/// With the broker's `fs`, uploads to a directory on the data disk pass its scheduler.
pub(crate) fn open_bucket(
    settings: &Settings,
    fs: Option<Arc<dyn FileSystem>>,
) -> Result<Option<Arc<dyn Bucket>>, StartError> {
    let dir = settings.data_dir.clone();
    let disk = fs.map(|fs| sq_remote::DataDisk { fs, dir });
    sq_remote::open(&settings.remote, Patience::Short, disk).map_err(|error| {
        let (path, error) = ("remote.url".into(), io::Error::other(error));
        OpenError::Io { path, error }.into()
    })
}

/// Opens the data directory and builds the WAL settings that all partitions share.
async fn open_storage(
    settings: &Settings,
    fs: &Arc<JournaledFileSystem>,
    clock: &Arc<dyn Clock>,
    rng: &mut StdRng,
) -> Result<(DataDir, WalConfig), StartError> {
    let config = &settings;
    if let Err(error) = restoring::refuse(&**fs, &config.data_dir).await {
        let path = config.data_dir.clone();
        return Err(DataDirError::Io { path, error }.into());
    }
    let new_cluster_id = uuid::Builder::from_random_bytes(rng.random()).into_uuid();
    let data_dir = DataDir::open_at(
        Arc::clone(fs),
        &config.data_dir,
        BROKER_ID,
        (new_cluster_id, first_level(&settings.cluster)),
        clock.wall_ms(),
    )
    .await?;
    let wal = WalConfig {
        segment_ids: SegmentIds::seeded(rng.random()),
        tail_cache: settings.new_tail_cache(),
        reserve: reserve(&data_dir, fs, clock, config.reserve_bytes).await?,
        spares: Spares::new(config.spare_segment_bytes),
        recovery_point_bytes: config.recovery_point_bytes,
        ..WalConfig::new(data_dir.path())
    };
    Ok((data_dir, wal))
}

fn partition_env(
    settings: &Settings,
    fs: Arc<JournaledFileSystem>,
    clock: &Arc<dyn Clock>,
    wal: WalConfig,
    meta: &Metadata,
) -> Arc<PartitionEnv> {
    let config = &settings;
    Arc::new(PartitionEnv {
        fs,
        clock: Arc::clone(clock),
        limits: partition_limits(settings),
        wal,
        metadata: Some(meta.clone()),
        roll: config.roll.clone(),
        node: Node::new(Arc::clone(clock), config.roll.preparations),
        opening: Semaphore::new(OPENING_AT_A_TIME),
        changing_mode: Semaphore::new(CHANGING_MODE_AT_A_TIME),
        full: LogThrottle::default(),
        leadership_changes: 0.into(),
        runtime: Handle::current(),
    })
}

fn decoding(settings: &Settings) -> Decoding {
    if settings.inline_decoding {
        Decoding::inline()
    } else {
        // With a single job, one slow lookup would stop all validation.
        Decoding::default().with_own_limit(settings.concurrent_jobs(MAX_JOBS).max(2))
    }
}

fn topic_wal(wal: &WalConfig, config: &Settings, topic: &metadata::TopicRecord) -> WalConfig {
    let overrides = topics::overrides_of(topic).unwrap_or_default();
    topics::wal_config(wal, &overrides.over(&config.topic))
}

/// Reserves space for deletion and shutdown on a full disk.
async fn reserve(
    data_dir: &DataDir,
    fs: &Arc<JournaledFileSystem>,
    clock: &Arc<dyn Clock>,
    bytes: u64,
) -> Result<Option<Reserve>, StartError> {
    if bytes == 0 {
        return Ok(None);
    }
    let path = data_dir.reserve_path();
    let (fs, clock) = (Arc::clone(fs), Arc::clone(clock));
    match Reserve::take(fs, clock, &path, bytes).await {
        Ok(reserve) => Ok(Some(reserve)),
        Err(error) => Err(StartError::Reserve { path, error }),
    }
}

/// Measures the metadata commit latency, so that the first rolls can use it.
fn time_a_commit(meta: &Metadata, env: &PartitionEnv) {
    let (meta, clock, node) = (meta.clone(), Arc::clone(&env.clock), env.node.clone());
    sq_sim::task::spawn(async move {
        // The first commit also waits for the log to start, so it is not timed.
        if meta.register().await.is_err() {
            return;
        }
        let asked_at = clock.now();
        if meta.settle().await.is_ok() {
            node.committed_in(clock.now() - asked_at);
        }
    });
}

fn registration(settings: &Settings, advertised: &HostPort, incarnation: u64) -> sq_meta::Broker {
    sq_meta::Broker {
        id: sq_meta::BrokerId(BROKER_ID.cast_unsigned()),
        incarnation,
        host: advertised.host.clone(),
        port: advertised.port,
        rack: settings.cluster.rack.clone(),
    }
}

fn partition_limits(settings: &Settings) -> PartitionLimits {
    let config = &settings;
    PartitionLimits {
        mark_after: config.idle_mark,
        producers: ProducerLimits {
            expiry: config.producer_id_expiry,
            max_producers: background::producers::max_per_partition(
                settings.producer_ceiling_bytes(),
            ),
        },
        ..PartitionLimits::default()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    use sq_sim::{Fault, FileSystem, InMemoryFileSystem, Keep, OpKind, PathPattern, VirtualClock};
    use sq_storage::journal::is_in_use;

    use crate::testing::{DIR, TestBroker, block_on, broker, disk, pass, try_start_with};

    /// Starts a broker with its metadata log stalled, and also returns what was synced during start-up.
    async fn start(fs: &InMemoryFileSystem, clock: &VirtualClock) -> (TestBroker, Vec<String>) {
        let never = Fault::delay(Duration::from_hours(1)).on(&[OpKind::ListDir]);
        fs.inject(never.path(PathPattern::Exactly("/data/@raft".into())));
        fs.take_trace();
        let started = try_start_with(fs, 1, Arc::new(clock.clone()), |_| {}).await;
        let is_sync = |kind| matches!(kind, OpKind::SyncDir | OpKind::SyncData | OpKind::SyncAll);
        let syncs = fs.take_trace().into_iter().filter(|op| is_sync(op.kind));
        let paths = syncs.map(|op| op.path.display().to_string()).collect();
        fs.clear_faults();
        (started.unwrap(), paths)
    }

    #[test]
    fn a_start_after_a_crash_creates_the_journal_before_any_append() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let crashed = broker(&fs, &clock, |_| {}).await;
            let _direct = crate::testing::without_forced_journal();
            drop(crashed);
            fs.power_loss(Keep::None);
            // The second start follows a clean stop.
            for is_expected in [true, false] {
                let broker = broker(&fs, &clock, |_| {}).await;
                pass(&clock, Duration::from_secs(1)).await;
                assert_eq!(is_in_use(&fs, DIR.as_ref()).await.unwrap(), is_expected);
                broker.close().await;
            }
        });
    }

    #[test]
    fn startup_syncs_only_the_files_needed_to_serve() {
        let _direct = crate::testing::without_forced_journal();
        // Reserving disk space and starting the metadata log are deferred.
        block_on(async {
            let clock = VirtualClock::new();
            let fs = InMemoryFileSystem::with_clock(1, Arc::new(clock.clone()));
            fs.create_dir_all(Path::new(DIR)).await.unwrap();
            let (broker, first) = start(&fs, &clock).await;
            assert_eq!(first, ["/", "/data/@stamp@tmp", "/data"]);
            clock.advance(Duration::from_hours(1));
            broker.close().await;
            drop(broker);
            let (_broker, again) = start(&fs, &clock).await;
            let journal = "/data/@raft/log/0/00000000000000000000.wal";
            let read = ["/data/@stamp", "/data", journal, "/data/@raft/log/0"];
            assert_eq!(again, [&["/"][..], &read].concat());
        });
    }
}
