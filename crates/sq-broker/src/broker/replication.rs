//! Starts a cluster member's replication service.

use std::io;
use std::sync::Arc;

use sq_config::Settings;
use sq_meta::Operation;
use sq_partition::PartitionEnv;
use sq_partition::data_dir::DataDir;
use sq_partition::data_dir::layout::SEGMENTS_DIR;
use sq_partition::local::import::import_standalone;
use sq_partition::metadata::{Metadata, OpenError};
use sq_replication::membership::{Cluster, has_replica_store, record_replica_store};
use sq_replication::peer::MAX_FRAME_BYTES;
use sq_replication::{Replicator, ReplicatorConfig};
use sq_storage::WalConfig;

/// Opens a member's replicas and starts serving its peers. Closes the metadata on failure.
pub(super) async fn start_replication(
    meta: &Metadata,
    env: &PartitionEnv,
    data_dir: &DataDir,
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

async fn open_replicator(
    cluster: Cluster,
    env: &PartitionEnv,
    data_dir: &DataDir,
    settings: &Settings,
) -> io::Result<Replicator> {
    if data_dir.needs_import().await? {
        // Clients may still know the standalone epoch of a topic that has been deleted.
        let raise = Operation::RaiseFirstEpoch(data_dir.leader_epoch().unsigned_abs());
        let raised = cluster.propose(raise).await;
        raised.map_err(io::Error::other)?;
    }
    let (fs, dir, scrub) = (&env.fs, data_dir.path(), &settings.scrub);
    let wal = WalConfig {
        data_dir: dir.join(SEGMENTS_DIR),
        // Replicas of all topics share this limit, and a refused write counts as a disk failure.
        max_frame_bytes: MAX_FRAME_BYTES,
        ..env.wal.clone()
    };
    let mut config = ReplicatorConfig::new(wal, !has_replica_store(&**fs, dir).await?);
    config.repair_delay = settings.cluster.repair_delay;
    config.repair_bytes_per_second = settings.cluster.repair_bytes_per_second;
    config.balance_bytes_per_second = settings.cluster.balance_bytes_per_second;
    config.slow_threshold = settings.cluster.slow_broker;
    config.staging_bytes = settings.journal.max_bytes / 4;
    if settings.journal.always {
        config.direct_creations_per_second = 0;
    }
    config.scrub = scrub.bytes_per_second.map(|rate| (rate, scrub.pause));
    config.unverified_mark = data_dir.unverified_mark().await?;
    if config.unverified_mark.is_none() {
        // A stop may have interrupted the mark's removal.
        data_dir.allow_older_releases().await?;
    }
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
