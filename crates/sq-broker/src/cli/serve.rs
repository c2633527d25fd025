//! `sq serve`: the broker.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::Args;
use futures_util::future::BoxFuture;
use rand::SeedableRng;
use rand::rngs::{StdRng, SysRng};
use rustix::fs::{Mode, OFlags};
use sq_config::{ConfigError, HostPort, Loader, Settings};
use sq_partition::data_dir::DataDirError;
use sq_sim::rounds::Rounds;
use sq_sim::{Clock, DescriptorCache, OsFileSystem, SystemClock, task};
use sq_util::read_retry;
use sq_util::text::{self, Comments};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{oneshot, watch};

use super::cluster_flags::{self, ClusterFlags};
use super::http_flags::{self, HttpFlags};
use super::open_files::{self, DescriptorBudget};
use super::{LogLines, data_checks, log_filter, resources, security_checks};
use crate::broker::{Broker, BrokerEnv, StartError, StartReports};
use crate::cluster::sockets::explain_bind;
use crate::disk_monitor::DiskMonitor;
use crate::dynamic::DynamicSettings;
use crate::http::Inspector;
use crate::metrics::{DiskMetrics, MeteredFileSystem};
use crate::retrying_fs::ReadRetries;
use crate::server::Server;

const DISK_ERRORS: &str = "the disk returned errors during the start, and they may pass; start the broker again. If the error below stays, read \"Disk errors at a start\" in sq/docs/recovery.md";

/// The largest settings file that is read, in bytes.
const MAX_CONFIG_BYTES: usize = 1 << 20;

/// Arguments of `sq serve`. Flags override `SQ_*` variables, which override the file.
#[derive(Clone, Debug, Args)]
pub struct ServeArgs {
    /// Address to listen on [default: 127.0.0.1:9092].
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<HostPort>,
    /// Address returned to clients [default: the listen address].
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<HostPort>,
    /// Data directory [default: ./sq-data].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Maximum time from acknowledgement to sync; 0 syncs before acknowledging [default: 0].
    #[arg(long, value_name = "MS", value_parser = sq_cli::flags::sync_interval_ms)]
    sync_interval_ms: Option<u64>,
    /// Configuration file (TOML).
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Set any key of the configuration file (repeatable).
    #[arg(long, value_name = "KEY=VALUE", value_parser = sq_cli::key_value)]
    set: Vec<(String, String)>,
    /// Allow settings meant only for tests and benchmarks.
    #[arg(long)]
    unsafe_test_settings: bool,
    #[command(flatten)]
    http: HttpFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// A failed start or shutdown.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration file cannot be read.
    #[error("{path}: {error}")]
    ConfigFile {
        /// The file.
        path: PathBuf,
        /// The system's error.
        #[source]
        error: io::Error,
    },
    /// The configuration file, a variable or `--set` has an invalid setting.
    #[error("{path}: {error}")]
    Settings {
        /// The file, or the name of the variable or flag.
        path: PathBuf,
        /// The cause.
        #[source]
        error: ConfigError,
    },
    /// The settings are invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Binding the listen address failed.
    #[error("can't listen on {address}: {error}")]
    Listen {
        /// The address.
        address: HostPort,
        /// The system's error.
        #[source]
        error: io::Error,
    },
    /// The system random source failed.
    #[error("can't read system randomness: {0}")]
    Entropy(String),
    /// The append or watchdog threads failed to start.
    #[error("can't start threads: {0}")]
    Threads(#[source] io::Error),
    /// Installing signal handlers failed.
    #[error("cannot install signal handlers: {0}")]
    Signals(#[source] io::Error),
    /// The broker failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// Acknowledged records could not be synced at shutdown.
    #[error(
        "acknowledged records of {partitions} partitions could not be synced at shutdown; see the errors above"
    )]
    NotDurable {
        /// The number of partitions.
        partitions: usize,
    },
}

impl ServeArgs {
    /// Serves until SIGTERM, SIGINT or SIGHUP, then drains requests and syncs. Errors go to `log`.
    pub async fn run(self, log: &Arc<LogLines>) -> ExitCode {
        match self.serve_boxed(log).await {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                let remedy = match error {
                    ServeError::Start(StartError::DataDir(DataDirError::Locked(_))) => {
                        "; stop that process, or give this broker its own --data-dir and, if set, journal.dir"
                    }
                    _ => "",
                };
                log.push(format!("sq: {error}{remedy}\n").as_bytes());
                ExitCode::FAILURE
            }
        }
    }

    /// An `async fn` is compiled in the crate that polls it. Boxing compiles the broker once, here, and
    /// unoptimized builds of the tests and the simulation share that copy.
    // Fuzz builds never call it, and an unused inline function is not compiled.
    #[cfg_attr(fuzzing, inline)]
    fn serve_boxed(self, log: &Arc<LogLines>) -> BoxFuture<'_, Result<(), ServeError>> {
        Box::pin(self.serve(log))
    }

    async fn serve(self, log: &Arc<LogLines>) -> Result<(), ServeError> {
        if let Some(hint) = self.unread_file_hint() {
            tracing::warn!("{hint}");
        }
        let mut settings = self.clone().load()?.settings;
        self.validate(&settings)?;
        log_filter::set_level(settings.log_level.as_ref());
        security_checks::before_start(&settings).await?;
        data_checks::before_start(&settings).await?;
        let budget = divide_descriptors(&mut settings);
        log_sizes(&settings);
        // Installed before anything is opened, so that a signal during a long recovery also stops the broker cleanly.
        let mut stop =
            stop_signal(Arc::clone(log), may_take_hangups()).map_err(ServeError::Signals)?;
        let retries = ReadRetries::new(Arc::new(SystemClock));
        let fs = Arc::new(retries.wrap(Box::new(OsFileSystem::blocking_pool())));
        // The listeners start first, and their tasks count as the broker's.
        let clock = task::supervised(Arc::new(SystemClock));
        let (mut server, advertised) = Server::bind_all(&mut settings, fs, Arc::clone(&clock))
            .await
            .map_err(|(address, error)| listen_error(&settings, address, error))?;
        let descriptors = &*Box::leak(Box::new(DescriptorCache::new(budget.files)));
        let monitor = DiskMonitor::new(&settings);
        let disk_metrics = DiskMetrics::new(Arc::new(SystemClock), Arc::clone(&monitor));
        let mut disk = OsFileSystem::blocking_pool().with_descriptor_cache(descriptors);
        if settings.direct_writes {
            disk = disk.with_direct_writes();
        }
        let disk = MeteredFileSystem::new(Box::new(disk), Arc::clone(&disk_metrics));
        let disk = Arc::new(retries.wrap(Box::new(disk)));
        let http = self.http.start(&settings, &clock, stop.clone()).await?;
        let rng = StdRng::try_from_rng(&mut SysRng)
            .map_err(|error| ServeError::Entropy(error.to_string()))?;
        let threads = task::rounds(&*clock).map_or(Ok(()), Rounds::use_threads);
        threads.map_err(ServeError::Threads)?;
        let ((report, waiting), peer_address) = (oneshot::channel(), watch::Sender::default());
        let enrolling = (!settings.security.authorization).then(|| peer_address.subscribe());
        let env = BrokerEnv {
            reports: StartReports {
                enrolling: peer_address,
                waiting: Some(report),
            },
            ..BrokerEnv::new(disk, clock, rng)
        };
        let may_wait = cluster_flags::waits_for_peers(&settings).await;
        let rejoin = self.cluster.rejoin.then(|| settings.data_dir.clone());
        let starting = Broker::start(settings, advertised.clone(), env);
        let answering = server.serve_starting(enrolling, waiting);
        let started = tokio::select! {
            biased;
            started = starting => started,
            Some(never) = Box::pin(answering) => match never {},
            _ = stop.wait_for(|stop| *stop), if may_wait => return Ok(()),
        };
        retries.end();
        if let (Err(error), Some(dir)) = (&started, &rejoin) {
            cluster_flags::set_aside_if_decommissioned(error, dir).await;
        }
        if started.is_err() && disk_metrics.has_errors() {
            tracing::error!("{DISK_ERRORS}");
        }
        let broker = started?;
        let _monitoring = monitor.start(&broker.clock).inspect_err(|error| {
            tracing::warn!(%error, "cannot start the thread that detects hung disks");
        });
        data_checks::remove_late_markers(&broker.settings.data_dir, &broker.clock);
        follow_settings(&broker.topics.dynamic, &broker.clock, descriptors, &budget);
        greet(&server, &advertised, &broker.settings);
        if let Some(replicator) = broker.replicator() {
            crate::server::serve_forwarded(&broker);
            cluster_flags::greet(replicator.cluster());
            if let Err(error) = replicator.cluster().watch_for_freezes() {
                tracing::warn!(%error, "cannot start the thread that detects freezes of this process");
            }
            stop = cluster_flags::stop_after_handover(stop, &broker, replicator.cluster().clone());
        }
        let inspector = Inspector::start(&broker);
        if let Some(http) = &http {
            http.attach(Arc::clone(&inspector), disk_metrics);
            http_flags::greet(http.url());
        }
        let (cluster, path) = (broker.cluster().cloned(), broker.settings.data_dir.clone());
        match server.run(broker, stop).await {
            0 if let Some(exclusion) = cluster.and_then(|cluster| cluster.exclusion()) => {
                let error = io::Error::other(exclusion);
                Err(StartError::from(DataDirError::Io { path, error }).into())
            }
            0 => {
                tracing::info!("stopped");
                Ok(())
            }
            partitions => Err(ServeError::NotDurable { partitions }),
        }
    }

    /// Reads the file, then the environment, then the flags.
    pub(super) fn load(self) -> Result<Loader, ServeError> {
        let mut loader = load_settings(self.config, &self.set)?;
        loader.flag("listen", self.listen, |s, v| s.listen = v);
        loader.flag("advertise", self.advertise, |s, v| {
            s.advertise = Some(v);
        });
        loader.flag("data_dir", self.data_dir, |s, v| s.data_dir = v);
        loader.flag("sync_interval_ms", self.sync_interval_ms, |s, v| {
            s.sync_every_ms(v);
        });
        loader.flag("http.listen", self.http.http, |s, v| {
            s.http.listen = Some(v);
        });
        self.cluster.apply(&mut loader);
        let resources = resources::detect(&loader.settings);
        loader.settings.derive_sizes(resources);
        Ok(loader)
    }

    /// Many tools read their file from the working directory, so users may expect it of sq.
    pub(super) fn unread_file_hint(&self) -> Option<&'static str> {
        (self.config.is_none() && Path::new("sq.toml").is_file())
            .then_some("./sq.toml is not read unless you pass --config sq.toml")
    }

    pub(super) fn validate(&self, settings: &Settings) -> Result<(), ConfigError> {
        settings.validate()?;
        if !self.unsafe_test_settings {
            settings.refuse_test_settings()?;
            settings.cluster.refuse_test_settings()?;
        }
        Ok(())
    }
}

fn listen_error(settings: &Settings, address: HostPort, error: io::Error) -> ServeError {
    let option = if settings.listeners.is_empty() {
        "--listen"
    } else {
        "the setting listeners"
    };
    let error = explain_bind(error, option);
    ServeError::Listen { address, error }
}

fn log_sizes(settings: &Settings) {
    let journal = &settings.journal;
    tracing::info!(
        memory_bytes = settings.memory_bytes,
        tail_cache_bytes = settings.limits.tail_cache_bytes,
        journal_bytes = if journal.enabled {
            journal.max_bytes
        } else {
            0
        },
        journal_dir = journal.dir.as_ref().map(tracing::field::debug),
        division = settings.memory_division(),
        "memory sizes"
    );
    resources::warn_of_excess(settings);
}

fn divide_descriptors(settings: &mut Settings) -> DescriptorBudget {
    let max_connections = &mut settings.limits.max_connections;
    let configured = (!settings.derive_max_connections).then_some(*max_connections);
    let limit = open_files::raise_limit();
    let by_files = DescriptorBudget::new(limit, None).connections;
    let by_memory = settings
        .connections
        .by_memory
        .filter(|count| *count < by_files);
    let mut budget = DescriptorBudget::new(limit, configured.or(by_memory));
    settings.connections.logins = budget.set_aside_for_logins(settings.connections.by_memory);
    *max_connections = budget.connections;
    settings.connections.ceiling = Some(budget.ceiling);
    tracing::info!(budget.connections, budget.files, "file descriptor limits");
    budget
}

/// Applies the dynamic settings that belong to the process.
fn follow_settings(
    dynamic: &Arc<DynamicSettings>,
    clock: &Arc<dyn Clock>,
    descriptors: &'static DescriptorCache,
    budget: &DescriptorBudget,
) {
    let usable = budget.connections + budget.files;
    let read = |s: &Settings| (s.log_level.clone(), s.limits.max_connections);
    let dynamic = Arc::clone(dynamic);
    task::spawn(task::restarting(clock, "dynamic_settings", move || {
        dynamic.follow(read, move |(level, connections)| {
            log_filter::set_level(level.as_ref());
            descriptors.set_max_open(usable.saturating_sub(connections));
            async {}
        })
    }));
}

/// Reads the file, then the environment, then `--set`.
pub(super) fn load_settings(
    config: Option<PathBuf>,
    set: &[(String, String)],
) -> Result<Loader, ServeError> {
    let mut loader = Loader::default();
    let invalid = |path: PathBuf| |error| ServeError::Settings { path, error };
    if let Some(path) = config {
        let text = read_text(&path).map_err(|error| ServeError::ConfigFile {
            path: path.clone(),
            error,
        })?;
        loader.file(&text).map_err(invalid(path))?;
    }
    for (name, value) in std::env::vars_os() {
        let applied = loader.variable(&name.to_string_lossy(), value);
        applied.map_err(invalid(name.into()))?;
    }
    for (key, value) in set {
        loader.set(key, value).map_err(invalid("--set".into()))?;
    }
    Ok(loader)
}

#[expect(
    clippy::disallowed_methods,
    reason = "the file may be a pipe, which `FileSystem` reads as empty"
)]
fn read_text(path: &Path) -> io::Result<String> {
    if path.to_string_lossy().contains('=') && !path.exists() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "no such file; to set one key, use --set KEY=VALUE",
        ));
    }
    let mut bytes = Vec::new();
    let mut file =
        read_retry::blocking(|| std::fs::File::open(path))?.take(MAX_CONFIG_BYTES as u64 + 1);
    read_retry::blocking(|| file.read_to_end(&mut bytes))?;
    if bytes.len() > MAX_CONFIG_BYTES {
        let message = format!("larger than {MAX_CONFIG_BYTES} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    text::decode(&bytes, Comments::Toml)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Lists the process's signal dispositions on Linux.
const PROCESS_STATUS: &str = "/proc/self/status";

/// Whether to handle SIGHUP. False if it is ignored, as under `nohup`, or its disposition is unknown.
pub(super) fn may_take_hangups() -> bool {
    // Bypasses `FileSystem`, which relies on the file size; procfs reports 0.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let Ok(file) = rustix::fs::open(PROCESS_STATUS, flags, Mode::empty()) else {
        return false;
    };
    let mut status = vec![0; 16 << 10];
    let len = rustix::io::read(file, &mut status).unwrap_or(0);
    status.truncate(len);
    let status = String::from_utf8_lossy(&status);
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    // The lowest bit is that of signal 1, SIGHUP.
    ignored.is_some_and(|mask| mask & 1 == 0)
}

/// Turns true at the first SIGTERM, SIGINT or, if `takes_hangups`, SIGHUP. A second signal exits immediately.
pub(super) fn stop_signal(
    log: Arc<LogLines>,
    takes_hangups: bool,
) -> io::Result<watch::Receiver<bool>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let hangup = takes_hangups.then(|| signal(SignalKind::hangup()));
    let mut hangup = hangup.transpose()?;
    let (stop, stopped) = watch::channel(false);
    sq_sim::task::spawn(async move {
        for is_second in [false, true] {
            tokio::select! {
                biased;
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
                () = hung_up(&mut hangup) => {}
            }
            if is_second {
                tracing::warn!("second signal received; exiting immediately");
                log.finish();
                std::process::exit(1);
            }
            tracing::info!("stopping");
            stop.send_replace(true);
        }
    });
    Ok(stopped)
}

async fn hung_up(hangup: &mut Option<Signal>) {
    match hangup {
        Some(hangup) => drop(hangup.recv().await),
        None => std::future::pending().await,
    }
}

fn greet(server: &Server, advertised: &HostPort, settings: &Settings) {
    let mut lines = vec![
        format!(
            "sq listens on {} and tells clients {advertised}",
            server.address()
        ),
        format!("data is in {}", settings.data_dir.display()),
    ];
    lines.extend(
        settings
            .remote
            .url
            .iter()
            .map(|url| format!("the bucket is {url}")),
    );
    lines.extend(settings.listeners.iter().map(|l| {
        format!(
            "listener {}: {} on {}, advertised as {}",
            l.name, l.protocol, l.listen, l.advertised
        )
    }));
    if settings.listeners.is_empty() {
        lines.push(format!("try it: echo hello | kcat -P -b {advertised} -t demo; kcat -C -e -b {advertised} -t demo"));
    }
    let text = lines.join("\n") + "\n";
    // Standard output may be closed.
    let _ = io::stdout()
        .write_all(text.as_bytes())
        .and_then(|()| io::stdout().flush());
}

#[test]
fn limits_match_the_manual() {
    sq_util::testing::assert_limit("Configuration file, bytes", MAX_CONFIG_BYTES);
}
