//! Checks that a member may upgrade its data directory, before it writes anything there.
//!
//! Up to [`AUTOMATIC_LEVEL`], the other members may run a version before 0.1.4.
//!
//! 1. The **member** reads its metadata from a copy in memory, and shakes hands with the others.
//! 2. If an **older** broker answers, the member exits. Its previous binary still opens the directory.
//! 3. Below that level, a start raises the directory's version. So the member first waits until a
//!    quorum runs this version, or one broker runs 0.1.4, which opens every such directory.
//!
//! Rules:
//! - Wait only for handshakes. Calls need an open log, so members that start together would wait for each other.
//!   Checked by `an_old_cluster_waits_for_a_quorum_and_starts_without_an_absent_member`.
//! - An older broker that returns must not keep the others from restarting.
//!   Checked by `an_older_broker_is_refused_and_stops_no_restart`.

use std::sync::Arc;

use sq_macros::boxed;
use sq_meta::{AUTOMATIC_LEVEL, BrokerId, StoredLog};
use sq_sim::{FileSystem, InMemoryFileSystem};
use sq_storage::journal::unjournaled;

use super::meet::meet_members;
use super::{ClusterConfig, StartError, bind};
use crate::membership::admission::{Admission, Exclusion};
use crate::membership::identity::Identity;
use crate::membership::old_log::copy_tree;
use crate::membership::{PROPOSE_TIMEOUT, TICK};
use crate::peer::{Endpoint, Occupant};

/// Waits until the member in `config.data_dir`, which the caller has locked, may start. Writes nothing.
///
/// # Errors
/// [`StartError::Unchanged`] if an older broker answers, or what the start would fail with.
#[boxed]
pub async fn await_upgraded_members(
    fs: &dyn FileSystem,
    config: &ClusterConfig,
) -> Result<(), StartError> {
    let mut identity = Identity::read(fs, &config.data_dir)
        .await?
        .unwrap_or_default();
    let (Some(id), Some(log)) = (identity.id, read_log(fs, config).await?) else {
        return Ok(());
    };
    if log.state.feature_level() > AUTOMATIC_LEVEL || log.state.members().len() < 2 {
        return Ok(());
    }
    let (listener, mut local) = bind(config, &mut identity).await?;
    (local.id, local.cluster_id) = (BrokerId(id), identity.cluster_id);
    let process = (local.id, config.broker.incarnation);
    let admission = Arc::new(Admission::new(process, Some(&log.state), None));
    local.gate = Some(admission.clone());
    let endpoint = Endpoint::new(local);
    let _stop_on_drop = endpoint.stop.clone().drop_guard();
    endpoint.listen(listener);
    let waited = wait(&endpoint, &admission, config, &log).await;
    endpoint.shut_down().await;
    waited
}

/// Opening a log recovers it, which writes.
async fn read_log(
    fs: &dyn FileSystem,
    config: &ClusterConfig,
) -> Result<Option<StoredLog>, StartError> {
    let (copy, store) = (Arc::new(InMemoryFileSystem::new(0)), &config.log.store);
    match copy_tree((fs, &store.dir), (&*copy, &store.dir)).await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        copied => copied?,
    }
    let log = StoredLog::read(unjournaled(copy), store).await;
    Ok(log.map_err(sq_meta::StartError::from)?)
}

async fn wait(
    endpoint: &Endpoint,
    admission: &Admission,
    config: &ClusterConfig,
    log: &StoredLog,
) -> Result<(), StartError> {
    let (me, clock) = (endpoint.local.id, &*endpoint.local.clock);
    let mut next_warning = clock.now() + 10 * TICK;
    loop {
        let found = meet_members(endpoint, admission, &config.seeds(), &log.state).await?;
        match admission.exclusion() {
            Some(Exclusion::Older(older)) => return Err(StartError::Unchanged(older)),
            Some(exclusion) => return Err(exclusion.into()),
            None => {}
        }
        let met = admission.met.lock().clone();
        let voters = log
            .voters
            .iter()
            .filter(|id| **id != me && !met.contains_key(id));
        let absent: Vec<_> = voters.map(|id| id.0).collect();
        // The count is even only during a change of voters, when half of them can be a quorum.
        let has_quorum = 2 * absent.len() <= log.voters.len();
        let has_previous_release = (found.iter()).any(|(_, found)| {
            matches!(
                found,
                Ok(Occupant::Member {
                    is_started: None,
                    ..
                })
            )
        });
        if log.state.feature_level() == AUTOMATIC_LEVEL
            || has_quorum
            || has_previous_release
            || admission.is_served()
        {
            return Ok(());
        }
        if clock.now() >= next_warning {
            next_warning = clock.now() + PROPOSE_TIMEOUT;
            tracing::warn!(
                ?absent,
                "waiting for a majority of the voters to run this version; start the other brokers with it. Until then, \
                 the data directory is unchanged"
            );
        }
        clock.sleep(2 * TICK).await;
    }
}
