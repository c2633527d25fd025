//! Keeps a member's data directory unchanged while its cluster may run a version before 0.1.4.

use std::io;
use std::sync::Arc;

use rand::RngExt;
use rand::rngs::StdRng;
use sq_config::{HostPort, Settings};
use sq_meta::AUTOMATIC_LEVEL;
use sq_partition::data_dir::DataDirError;
use sq_partition::data_dir::offline::OfflineDir;
use sq_partition::metadata::Setup;
use sq_replication::membership::is_member;
use sq_sim::{Clock, Network};
use sq_storage::SegmentIds;
use sq_storage::journal::JournaledFileSystem;
use tokio::sync::watch;

use super::{StartError, registration};
use crate::cluster::membership::Membership;

pub(super) async fn await_upgraded_members(
    (settings, advertised): (&Settings, &HostPort),
    fs: &Arc<JournaledFileSystem>,
    network: &Arc<dyn Network>,
    clock: &Arc<dyn Clock>,
    rng: &mut StdRng,
) -> Result<(), StartError> {
    let path = &settings.data_dir;
    if !is_member(&**fs, path).await.unwrap_or(true) {
        return Ok(());
    }
    let dir = match OfflineDir::lock(Arc::clone(fs), path).await {
        // The start says what to do about a missing stamp.
        Err(DataDirError::Io { error, .. }) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(());
        }
        locked => locked?,
    };
    if dir.level() > AUTOMATIC_LEVEL {
        return Ok(());
    }
    let setup = Setup {
        fs: Arc::clone(fs),
        clock: Arc::clone(clock),
        broker: registration(settings, advertised, rng.random()),
        segment_ids: SegmentIds::seeded(rng.random()),
        reserve: None,
        commit_delay: settings.meta.commit_delay,
    };
    let mut acceptor = None;
    let member = Membership::new(
        settings,
        network,
        "",
        watch::Sender::default(),
        &mut acceptor,
    );
    Ok(member.await_upgraded_members(&setup).await?)
}
