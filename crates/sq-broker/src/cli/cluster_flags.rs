//! The cluster flags of `sq serve`.

use std::error::Error;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use sq_config::{HostPort, Loader, Settings};
use sq_meta::{BrokerId, Rejection};
use sq_replication::membership::{Cluster, StartError, is_member};
use sq_sim::{FileSystem, OsFileSystem, SystemClock};
use sq_storage::WalConfig;
use sq_storage::journal::{JournalConfig, replay};
use tokio::sync::watch;

use crate::broker::Broker;
use crate::retrying_fs::retrying;

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Cluster")]
pub(super) struct ClusterFlags {
    /// Create a cluster with this broker, and any data it has, as the first member. With seeds, join
    /// their cluster if they have one, and create one only as the first seed.
    #[arg(long)]
    bootstrap_cluster: bool,
    /// A member's client or peer address, to join its cluster or find it after a move. May be repeated.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    join: Vec<HostPort>,
    /// If the broker finds at its start that it was decommissioned, rename the data directory to
    /// `DIR.decommissioned-ID` before exiting. The next start then joins as a new broker.
    #[arg(long, requires = "join")]
    pub(super) rejoin: bool,
    /// Address to listen on for other brokers [default: a free port on 127.0.0.1].
    #[arg(long, value_name = "HOST:PORT")]
    peer_listen: Option<HostPort>,
    /// Address that other brokers connect to [default: the peer listen address].
    #[arg(long, value_name = "HOST:PORT")]
    peer_advertise: Option<HostPort>,
    /// File with the cluster's shared secret. Required off loopback, and with authentication or ACLs.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Failure domain. Replicas are spread across racks.
    #[arg(long, value_name = "NAME")]
    rack: Option<String>,
    /// Used by `sq dev`, so that killing it leaves no brokers running.
    #[arg(long, hide = true)]
    exit_with_parent: bool,
}

impl ClusterFlags {
    pub(super) fn apply(self, loader: &mut Loader) {
        loader.settings.cluster.bootstrap = self.bootstrap_cluster;
        loader.settings.cluster.has_join_flag = !self.join.is_empty();
        let join = Some(self.join).filter(|join| !join.is_empty());
        loader.flag("cluster.join", join, |s, v| s.cluster.join = v);
        loader.flag("cluster.peer_listen", self.peer_listen, |s, v| {
            s.cluster.peer_listen = Some(v);
        });
        loader.flag("cluster.peer_advertise", self.peer_advertise, |s, v| {
            s.cluster.peer_advertise = Some(v);
        });
        loader.flag("cluster.secret_file", self.secret_file, |s, v| {
            s.cluster.secret_file = Some(v);
        });
        loader.flag("cluster.rack", self.rack, |s, v| s.cluster.rack = Some(v));
        if self.exit_with_parent {
            exit_with_parent();
        }
    }
}

#[cfg(target_os = "linux")]
fn exit_with_parent() {
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
}

#[cfg(not(target_os = "linux"))]
fn exit_with_parent() {
    use sq_sim::{Clock, SystemClock};

    let parent = rustix::process::getppid();
    sq_sim::task::spawn(async move {
        while rustix::process::getppid() == parent {
            SystemClock
                .sleep(std::time::Duration::from_millis(200))
                .await;
        }
        std::process::exit(1);
    });
}

/// Whether start-up may wait for other brokers, so that a signal must be able to interrupt it.
pub(super) async fn waits_for_peers(settings: &Settings) -> bool {
    settings.cluster.requires_cluster()
        || is_member(&retrying(OsFileSystem::inline()), &settings.data_dir)
            .await
            .unwrap_or(false)
}

/// Renames the data directory if the start failed because its broker was decommissioned.
pub(super) async fn set_aside_if_decommissioned(error: &(dyn Error + Sync + 'static), dir: &Path) {
    let Some(id) = decommissioned_id(error) else {
        return;
    };
    match set_aside(dir, id).await {
        Ok(path) => tracing::warn!(
            ?path,
            "moved the data directory aside; the next start joins as a new broker"
        ),
        Err(error) => tracing::error!(
            %error,
            "cannot rename the data directory; --rejoin needs one that is not a mount point, in a writable directory"
        ),
    }
}

fn decommissioned_id(error: &(dyn Error + 'static)) -> Option<BrokerId> {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    let cause = causes.find_map(|error| error.downcast_ref::<io::Error>())?;
    match cause.get_ref()?.downcast_ref()? {
        StartError::Rejected(Rejection::MemberRemoved(id)) => Some(*id),
        _ => None,
    }
}

async fn set_aside(dir: &Path, id: BrokerId) -> io::Result<PathBuf> {
    // This frees `journal.dir` for the new data directory.
    let journal = JournalConfig::new(&WalConfig::new(dir), Arc::new(SystemClock));
    replay(Arc::new(OsFileSystem::inline()), &journal).await?;
    // A link to the directory must keep leading to the same disk.
    let (fs, dir) = (OsFileSystem::inline(), dir.canonicalize()?);
    let mut aside = dir.clone().into_os_string();
    aside.push(format!(".decommissioned-{id}"));
    let aside = PathBuf::from(aside);
    fs.rename(&dir, &aside).await?;
    fs.create_dir_all(&dir).await?;
    fs.sync_dir(dir.parent().unwrap_or(&dir)).await?;
    Ok(aside)
}

pub(super) fn greet(cluster: &Cluster) {
    let _ = writeln!(
        io::stdout(),
        "broker {} of cluster {}; peers connect to {}",
        cluster.id(),
        cluster.cluster_id(),
        cluster.peer_address()
    );
}

/// Stops the listener after a signal or a decommission, once other brokers lead its partitions.
pub(super) fn stop_after_handover(
    mut signal: watch::Receiver<bool>,
    broker: &Arc<Broker>,
    cluster: Cluster,
) -> watch::Receiver<bool> {
    let broker = Arc::downgrade(broker);
    let (stop, stopped) = watch::channel(false);
    sq_sim::task::spawn(async move {
        tokio::select! {
            biased;
            _ = signal.wait_for(|stop| *stop) => {}
            () = cluster.removed() => if cluster.exclusion().is_none() {
                tracing::info!("this broker was decommissioned; stopping");
            },
        }
        if let Some(broker) = broker.upgrade() {
            broker.hand_over().await;
        }
        stop.send_replace(true);
    });
    stopped
}
