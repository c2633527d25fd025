//! The data directories and ports that `sq dev` gives its brokers.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use sq_meta::{BrokerId, StoreConfig, StoredLog};
use sq_partition::data_dir::DataDirError;
use sq_partition::data_dir::offline::OfflineDir;
use sq_partition::metadata::META_LOG_DIR;
use sq_replication::membership::member_id;
use sq_sim::OsFileSystem;
use sq_storage::journal::unjournaled;
use tokio::net::TcpListener;

/// The highest number of a directory. Decommissioned brokers keep theirs.
const MAX_NODE: u16 = 1024;
/// The distance between the ranges of ports that are tried for a suggestion.
const PORT_STEP: usize = 100;

pub(super) fn dir(parent: &Path, node: u16) -> PathBuf {
    parent.join(format!("broker-{node}"))
}

/// The numbers of the `count` directories to run, and whether each holds a member already.
pub(super) async fn choose_nodes(parent: &Path, count: u16) -> Result<BTreeMap<u16, bool>> {
    let (mut members, mut logs) = (BTreeMap::new(), Vec::new());
    for node in 1..=MAX_NODE {
        let path = dir(parent, node);
        if let Some(id) = member_id(&OsFileSystem::inline(), &path).await? {
            members.insert(node, id);
            logs.extend(Box::pin(read_log(&path)).await?);
        }
    }
    let newest = logs.into_iter().max_by_key(|log| (log.term, log.index));
    let mut nodes = BTreeMap::new();
    for (node, id) in &members {
        if newest.as_ref().is_some_and(|log| has_left(log, *id)) {
            tracing::info!("broker-{node} was decommissioned, so it is not started");
        } else {
            nodes.insert(*node, true);
        }
    }
    let (found, count) = (nodes.len(), usize::from(count));
    ensure!(
        found <= count,
        "{} holds a cluster of {found} brokers; pass --nodes {found}, or use another --data-dir",
        parent.display()
    );
    let unused = (1..=MAX_NODE).filter(|node| !members.contains_key(node));
    nodes.extend(unused.take(count - found).map(|node| (node, false)));
    Ok(nodes)
}

/// `None` for a damaged directory, which its broker then reports.
async fn read_log(path: &Path) -> Result<Option<StoredLog>> {
    let fs = unjournaled(Arc::new(OsFileSystem::inline()));
    let _lock = match OfflineDir::lock(Arc::clone(&fs), path).await {
        Ok(lock) => lock,
        Err(error @ DataDirError::Locked(_)) => {
            bail!("{error}; stop the `sq dev` or broker that runs there, or use another --data-dir")
        }
        Err(_) => return Ok(None),
    };
    let store = StoreConfig::new(path.join(META_LOG_DIR));
    Ok(StoredLog::read(fs, &store).await.ok().flatten())
}

/// A decommissioned voter still has to start if the others have no majority without it.
fn has_left(log: &StoredLog, id: BrokerId) -> bool {
    let staying = log.voters.iter().filter(|id| !log.state.is_removed(**id));
    let is_needed = log.voters.contains(&id) && staying.count() * 2 <= log.voters.len();
    log.state.is_removed(id) && !is_needed
}

/// Fails if one of `count` ports from `first` is in use. `advice` words the choice of a free range.
pub(super) async fn check_ports(
    host: &str,
    first: u16,
    count: u16,
    advice: impl Fn(u16) -> String,
) -> Result<()> {
    let Some(used) = first_in_use(host, first, count).await else {
        return Ok(());
    };
    let problem = format!("port {used} is in use, perhaps by `sq serve` or another `sq dev`");
    for other in (first..=u16::MAX - count).step_by(PORT_STEP).skip(1) {
        if first_in_use(host, other, count).await.is_none() {
            bail!("{problem}; stop that program, or pass {}", advice(other));
        }
    }
    bail!("{problem}; stop that program, or choose lower ports")
}

async fn first_in_use(host: &str, first: u16, count: u16) -> Option<u16> {
    if first == 0 {
        return None;
    }
    for port in (first..=u16::MAX).take(count.into()) {
        let bound = TcpListener::bind((host, port)).await;
        if bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
            return Some(port);
        }
    }
    None
}
