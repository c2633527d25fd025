//! Start-up: opens the metadata, standalone or as a cluster member, and starts replication.

use std::io;
use std::path::Path;
use std::sync::Arc;

use sq_meta::MetaLogConfig;
use sq_replication::membership::{
    Cluster, ClusterConfig, StartError, StartMode, has_replica_store, is_member,
    record_replica_store,
};
use sq_replication::peer::{MAX_FRAME_BYTES, Secret};
use sq_replication::{Replicator, ReplicatorConfig};
use sq_sim::{FileSystem, Network};
use sq_storage::WalConfig;

use super::metadata::{self, META_LOG_DIR, Metadata, OpenError, Setup, TopicRecord};
use super::seeds::SeedNetwork;
use crate::config::{ClusterSettings, Settings};
use crate::data_dir::DataDir;
use crate::data_dir::layout::SEGMENTS_DIR;
use crate::partition::PartitionEnv;
use crate::partition::local::import::import_standalone;
use crate::util::atomic_file;

/// The largest batch in a cluster. It must fit a peer message together with a read's other entries.
pub(crate) const MAX_REPLICATED_BATCH_BYTES: usize = 100 << 20;

const MIN_SECRET_BYTES: usize = 16;
const MAX_SECRET_BYTES: usize = 4096;

/// The inputs that only a cluster member needs.
pub(crate) struct Membership<'a> {
    pub(crate) settings: &'a ClusterSettings,
    pub(crate) network: Arc<dyn Network>,
    /// The directory's own cluster id, which a cluster bootstrapped from it keeps.
    pub(crate) cluster_id: String,
}

impl Membership<'_> {
    /// Like [`metadata::open`]. A member returns only once its metadata is current.
    pub(crate) async fn open<F: FileSystem>(
        self,
        data_dir: &DataDir<F>,
        setup: Setup<F>,
        wal: impl Fn(&TopicRecord) -> WalConfig,
    ) -> Result<Metadata<F>, OpenError> {
        let (fs, dir) = (Arc::clone(&setup.fs), data_dir.path());
        let failed = |error: StartError| OpenError::Io {
            path: dir.to_owned(),
            error: io::Error::other(error),
        };
        let is_member = is_member(&*fs, dir)
            .await
            .map_err(|error| failed(error.into()))?;
        if !is_member && !self.settings.requires_cluster() {
            let meta = metadata::open(data_dir, setup, wal).await?;
            if meta.state().members().len() > 0 {
                meta.close().await;
                return Err(failed(StartError::StateLost));
            }
            return Ok(meta);
        }
        let config = self.config(dir, &setup).await?;
        let (broker, segment_ids) = (setup.broker.clone(), setup.segment_ids.clone());
        match config.mode {
            _ if is_member => {}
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
        let cluster = Box::pin(Cluster::start(fs, config)).await.map_err(failed)?;
        Ok(Metadata::clustered(cluster, broker, segment_ids))
    }

    async fn config<F: FileSystem>(
        self,
        dir: &Path,
        setup: &Setup<F>,
    ) -> Result<ClusterConfig, OpenError> {
        let Self {
            settings,
            network,
            cluster_id,
        } = self;
        let mut log = MetaLogConfig::new(setup.broker.id, dir.join(META_LOG_DIR));
        log.store.segment_ids = setup.segment_ids.clone();
        log.store.clock = Arc::clone(&setup.clock);
        log.store.reserve.clone_from(&setup.reserve);
        log.commit_delay = setup.commit_delay;
        let mut config = ClusterConfig::new(dir, log, setup.broker.clone(), Arc::clone(&network));
        config.seed_network = Arc::new(SeedNetwork(network));
        if settings.bootstrap {
            config.mode = StartMode::Bootstrap(cluster_id);
        } else if !settings.join.is_empty() {
            config.mode = StartMode::Join(settings.join.iter().map(ToString::to_string).collect());
        }
        if let Some(listen) = &settings.peer_listen {
            config.listen = listen.to_string();
        }
        if let Some(path) = &settings.secret_file {
            let secret = read_secret(&*setup.fs, path).await;
            config.secret = Some(secret.map_err(|error| OpenError::Io {
                path: path.clone(),
                error,
            })?);
        }
        config.advertise = settings.peer_advertise.as_ref().map(ToString::to_string);
        config.voters = settings.voters;
        config.link_delay = settings.peer_delay;
        Ok(config)
    }
}

/// Opens a member's replicas and starts serving its peers. Closes the metadata on failure.
pub(crate) async fn start_replication<F: FileSystem>(
    meta: &Metadata<F>,
    env: &PartitionEnv<F>,
    data_dir: &DataDir<F>,
    settings: &Settings,
) -> Result<(), OpenError> {
    let Some(cluster) = meta.cluster() else {
        return Ok(());
    };
    match Box::pin(open_replicator(cluster.clone(), env, data_dir, settings)).await {
        Ok(replicator) => {
            replicator.start();
            meta.set_replicator(replicator);
            Ok(())
        }
        Err(error) => {
            meta.close().await;
            Err(OpenError::Io {
                path: data_dir.path().to_owned(),
                error,
            })
        }
    }
}

async fn open_replicator<F: FileSystem>(
    cluster: Cluster,
    env: &PartitionEnv<F>,
    data_dir: &DataDir<F>,
    settings: &Settings,
) -> io::Result<Replicator<F>> {
    let (fs, dir, scrub) = (&env.fs, data_dir.path(), &settings.config.scrub);
    let wal = WalConfig {
        data_dir: dir.join(SEGMENTS_DIR),
        // Replicas of all topics share this limit, and a refused write counts as a disk failure.
        max_frame_bytes: MAX_FRAME_BYTES,
        ..env.wal.clone()
    };
    let mut config = ReplicatorConfig::new(wal, !has_replica_store(&**fs, dir).await?);
    config.repair_delay = settings.cluster.repair_delay;
    config.repair_bytes_per_second = settings.cluster.repair_bytes_per_second;
    config.scrub = scrub.bytes_per_second.map(|rate| (rate, scrub.pause));
    let opening = Replicator::open(
        Arc::clone(fs),
        Arc::clone(&env.clock),
        cluster,
        env.node.clone(),
        config,
    );
    let replicator = opening.await.map_err(io::Error::other)?;
    import_standalone(env, data_dir, &replicator)
        .await
        .map_err(io::Error::other)?;
    record_replica_store(&**fs, dir).await?;
    Ok(replicator)
}

async fn read_secret<F: FileSystem>(fs: &F, path: &Path) -> io::Result<Secret> {
    let content = atomic_file::read_whole(fs, path, MAX_SECRET_BYTES).await?;
    let content =
        content.ok_or_else(|| io::Error::other("the cluster secret file does not exist"))?;
    match content.trim_ascii() {
        key if key.len() >= MIN_SECRET_BYTES => Ok(Secret::new(key)),
        _ => Err(io::Error::other(format!(
            "the cluster secret must have at least {MIN_SECRET_BYTES} bytes"
        ))),
    }
}
