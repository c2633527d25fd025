//! Start-up: opens the metadata, standalone or as a cluster member.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_config::{ClusterSettings, Settings};
use sq_meta::{AUTOMATIC_LEVEL, FEATURE_LEVEL, MetaLog, MetaLogConfig};
use sq_partition::data_dir::DataDir;
use sq_partition::metadata::{self, META_FILE, META_LOG_DIR, Metadata, OpenError, Setup, WalOf};
use sq_replication::membership::{
    Cluster, ClusterConfig, StartError, StartMode, await_upgraded_members, is_member,
};
use sq_replication::peer::Secret;
use sq_security::tls::{Acceptor, TlsNetwork};
use sq_sim::{FileSystem, Network};
use sq_storage::journal::JournaledFileSystem;
use sq_util::atomic_file;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;

use super::seeds::SeedNetwork;

/// The largest batch in a cluster. It must fit a peer message together with a read's other entries.
pub(crate) const MAX_REPLICATED_BATCH_BYTES: usize = 100 << 20;

const MIN_SECRET_BYTES: usize = 16;
const MAX_SECRET_BYTES: usize = 4096;

/// The inputs that only a cluster member needs.
pub(crate) struct Membership<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) network: Arc<dyn Network>,
    /// The directory's own cluster id, which a cluster bootstrapped from it keeps.
    pub(crate) cluster_id: String,
    /// Receives the peer address when a broker that is not a member begins to look for a cluster.
    pub(crate) enrolling: watch::Sender<Option<String>>,
    /// Receives the peer listener's TLS side.
    pub(crate) acceptor: &'a mut Option<Acceptor>,
}

impl<'a> Membership<'a> {
    pub(crate) fn new(
        settings: &'a Settings,
        network: &Arc<dyn Network>,
        cluster_id: &str,
        enrolling: watch::Sender<Option<String>>,
        acceptor: &'a mut Option<Acceptor>,
    ) -> Self {
        Self {
            settings,
            network: Arc::clone(network),
            cluster_id: cluster_id.to_owned(),
            enrolling,
            acceptor,
        }
    }

    /// Like [`metadata::open`]. A member returns only once its metadata is current.
    pub(crate) async fn open(
        self,
        data_dir: &DataDir,
        setup: Setup,
        wal: &WalOf<'_>,
        on_waiting: impl FnOnce(&Cluster) + Send,
    ) -> Result<Metadata, OpenError> {
        let (fs, dir) = (Arc::clone(&setup.fs), data_dir.path());
        let failed = |error: StartError| OpenError::Io {
            path: dir.to_owned(),
            error: io::Error::other(error),
        };
        let is_member = is_member(&*fs, dir)
            .await
            .map_err(|error| failed(error.into()))?;
        if !is_member && !self.settings.cluster.requires_cluster() {
            let meta = metadata::open(data_dir, setup, wal).await?;
            if meta.applied().members().len() > 0 {
                meta.close().await;
                return Err(failed(StartError::StateLost));
            }
            return Ok(meta);
        }
        let mut config = self.config(dir, &setup).await?;
        let marks = data_dir.revision_marks();
        let required = marks.required().await;
        let required = required.map_err(|error| failed(error.into()))?;
        config.required_revision = required;
        config.directory = data_dir.level();
        let (broker, segment_ids) = (setup.broker.clone(), setup.segment_ids.clone());
        let has_others = !config.seeds.is_empty() || !config.initial_brokers.is_empty();
        match config.mode {
            _ if is_member => {}
            // It must stay empty, in case the seeds have a cluster to join.
            StartMode::Bootstrap(_) if has_others && is_empty(data_dir, &fs, &config).await => {}
            StartMode::Bootstrap(_) => {
                // Migrates old formats, and refuses topics whose metadata is missing.
                let standalone = metadata::open(data_dir, setup, wal).await?;
                let registered = standalone.register().await;
                standalone.close().await;
                registered.map_err(|error| failed(io::Error::other(error).into()))?;
            }
            StartMode::Join(_) if data_dir.holds_topics() => {
                return Err(failed(StartError::NotEmpty));
            }
            _ => {}
        }
        let cluster = Box::pin(Cluster::start(fs, config, on_waiting))
            .await
            .map_err(|error| match error {
                StartError::Outdated(stored) => failed(marks.refusal(stored, required).into()),
                error => failed(error),
            })?;
        Ok(Metadata::clustered(cluster, broker, segment_ids))
    }

    /// Waits until a member may upgrade its directory. Runs before anything is written there.
    pub(crate) async fn await_upgraded_members(self, setup: &Setup) -> Result<(), OpenError> {
        let dir = &self.settings.data_dir;
        let config = self.config(dir, setup).await?;
        let waited = await_upgraded_members(&*setup.fs, &config).await;
        waited.map_err(|error| OpenError::Io {
            path: dir.clone(),
            error: io::Error::other(error),
        })
    }

    async fn config(self, dir: &Path, setup: &Setup) -> Result<ClusterConfig, OpenError> {
        let Self {
            settings,
            mut network,
            cluster_id,
            enrolling,
            acceptor,
        } = self;
        let (listeners, protection) = (settings.listeners.advertised(), settings.protection());
        let (settings, journal) = (&settings.cluster, &settings.journal);
        if settings.tls.is_set() {
            let tls = TlsNetwork::start(
                network,
                &settings.tls,
                peer_host(settings, &setup.broker.host).await,
                setup.fs.clone(),
                setup.clock.clone(),
            );
            let tls = Box::pin(tls).await.map_err(|error| OpenError::Io {
                path: "cluster.tls".into(),
                error,
            })?;
            *acceptor = Some(tls.acceptor.clone());
            network = Arc::new(tls);
        }
        let mut log = MetaLogConfig::new(setup.broker.id, dir.join(META_LOG_DIR));
        log.store.segment_ids = setup.segment_ids.clone();
        log.store.clock = Arc::clone(&setup.clock);
        log.store.reserve.clone_from(&setup.reserve);
        log.commit_delay = setup.commit_delay;
        let mut config = ClusterConfig::new(dir, log, setup.broker.clone(), Arc::clone(&network));
        config.seed_network = Arc::new(SeedNetwork(network));
        config.seeds = settings.join.iter().map(ToString::to_string).collect();
        let initial_brokers = settings.initial_brokers.iter();
        config.initial_brokers = initial_brokers.map(ToString::to_string).collect();
        // In a file, `cluster.join` may list only the others.
        config.is_only_founder = !settings.has_join_flag;
        config.enrolling = enrolling;
        if settings.bootstrap {
            config.mode = StartMode::Bootstrap(cluster_id);
        } else if !settings.join.is_empty() {
            config.mode = StartMode::Join(config.seeds.clone());
        }
        if let Some(listen) = &settings.peer_listen {
            config.listen = listen.to_string();
        }
        let secret = read_secrets(&*setup.fs, settings).await;
        config.secret = secret.map_err(|(path, error)| OpenError::Io { path, error })?;
        if settings.previous_secret_file.is_some() {
            tracing::warn!(
                "the previous cluster secret is still accepted; remove cluster.previous_secret_file once every broker has the new one"
            );
        }
        config.advertise = settings.peer_advertise.as_ref().map(ToString::to_string);
        config.listeners = listeners;
        config.protection = protection;
        config.journal_dir = journal.dir.clone().filter(|_| journal.enabled);
        // A single-threaded runtime may be a simulation, which other threads would make nondeterministic.
        config.has_own_threads = Handle::current().runtime_flavor() != RuntimeFlavor::CurrentThread;
        config.voters = settings.voters;
        config.link_delay = settings.peer_delay;
        Ok(config)
    }
}

/// The feature level of an empty directory. One that may join a cluster rises when it enrolls.
pub(crate) fn first_level(settings: &ClusterSettings) -> u32 {
    let is_alone = settings.join.is_empty() && settings.initial_brokers.is_empty();
    if !settings.requires_cluster() || settings.bootstrap && is_alone {
        FEATURE_LEVEL
    } else {
        AUTOMATIC_LEVEL
    }
}

/// Whether the directory has no topics and no metadata, and shows no sign of having had any.
async fn is_empty(
    data_dir: &DataDir,
    fs: &Arc<JournaledFileSystem>,
    config: &ClusterConfig,
) -> bool {
    let legacy = data_dir.path().join(META_FILE);
    let has_legacy = fs.open_read_only(&legacy).await.is_ok();
    !data_dir.holds_topics()
        && !has_legacy
        && config.required_revision == 0
        && matches!(
            MetaLog::inspect(Arc::clone(fs), &config.log.store).await,
            Ok(None)
        )
}

/// The host that a member will give its peers. `None` if `peer_listen` does not resolve.
pub(crate) async fn peer_host(settings: &ClusterSettings, client_host: &str) -> Option<String> {
    let listen = match (&settings.peer_advertise, &settings.peer_listen) {
        (Some(advertised), _) => return Some(advertised.socket_host().to_owned()),
        (None, Some(listen)) => listen.socket_host(),
        (None, None) => "127.0.0.1",
    };
    let bound = tokio::net::lookup_host((listen, 0))
        .await
        .ok()?
        .next()?
        .ip();
    Some(if bound.is_unspecified() {
        client_host.to_owned()
    } else {
        bound.to_string()
    })
}

/// The cluster secret, together with the previous one. An error names its file.
pub(crate) async fn read_secrets(
    fs: &dyn FileSystem,
    settings: &ClusterSettings,
) -> Result<Option<Secret>, (PathBuf, io::Error)> {
    let Some(path) = &settings.secret_file else {
        return Ok(None);
    };
    let mut secret = read_secret(fs, path)
        .await
        .map_err(|error| (path.clone(), error))?;
    if let Some(path) = &settings.previous_secret_file {
        let previous = read_secret(fs, path).await;
        secret = secret.with_previous(&previous.map_err(|error| (path.clone(), error))?);
    }
    Ok(Some(secret))
}

async fn read_secret(fs: &dyn FileSystem, path: &Path) -> io::Result<Secret> {
    let content = atomic_file::read_whole(fs, path, MAX_SECRET_BYTES).await?;
    let content =
        content.ok_or_else(|| io::Error::other("the cluster secret file does not exist"))?;
    // Version 0.1.4 uses the bytes as saved, and a secret may be binary.
    let saved = content.trim_ascii();
    let text = sq_util::text::decode(&content, sq_util::text::Comments::None).unwrap_or_default();
    match text.trim_ascii() {
        key if key.len() >= MIN_SECRET_BYTES => Ok(Secret::new(key).with_fallback(saved)),
        _ if saved.len() >= MIN_SECRET_BYTES => Ok(Secret::new(saved)),
        _ => Err(io::Error::other(format!(
            "the cluster secret must have at least {MIN_SECRET_BYTES} bytes"
        ))),
    }
}
