//! The handshakes with which a member begins, before it runs Raft. It asks who listens at its seeds
//! and at the stored address of every member, its own included.
//!
//! - The **members** that are up make their claims. A sole voter would otherwise elect itself at
//!   once, even from an old copy.
//! - A **twin**, another process with this broker's id, shows that the directory is a copy of a
//!   running broker's. So does a member that stays connected to a twin.

use std::collections::BTreeSet;
use std::time::Duration;

use sq_meta::MetaState;

use super::StartError;
use crate::membership::TICK;
use crate::membership::admission::Admission;
use crate::membership::discovery::{SEARCH_AFTER, Seeds};
use crate::peer::{Endpoint, Found, Occupant};

/// Twice the time in which a member closes the connections of a process that has gone silent.
const TWIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the last answers. They may also have given `admission` an exclusion.
pub(super) async fn meet_members(
    endpoint: &Endpoint,
    admission: &Admission,
    seeds: &Seeds,
    stored: &MetaState,
) -> Result<Found, StartError> {
    let (local, mut addresses) = (&endpoint.local, BTreeSet::new());
    for member in stored.members() {
        endpoint.set_address(member.id, &member.peer_address);
        if !stored.is_removed(member.id) {
            addresses.insert(member.peer_address.clone());
        }
    }
    local.resolve(&(&addresses | &seeds.addresses)).await;
    let started = local.clock.now();
    let mut has_waited = false;
    loop {
        let found = seeds.identify(endpoint, &addresses, SEARCH_AFTER).await;
        let address_of = |is_wanted: fn(&Occupant) -> bool| {
            let mut all = found.iter();
            let (address, _) = all.find(|(_, found)| found.as_ref().is_ok_and(is_wanted))?;
            Some(address.escape_debug().to_string())
        };
        if let Some(twin) = address_of(|found| *found == Occupant::Twin) {
            return Err(StartError::AlreadyRunning(
                local.id,
                format!("it answers at {twin}"),
            ));
        }
        seeds.check_clusters(admission, stored.members().len(), &found);
        let witness = address_of(|found| matches!(found, Occupant::Member { has_twin: true, .. }));
        let Some(witness) = witness.filter(|_| admission.exclusion().is_none()) else {
            return Ok(found);
        };
        if local.clock.now() - started >= TWIN_TIMEOUT {
            let evidence = format!("the member at {witness} is connected to it");
            return Err(StartError::AlreadyRunning(local.id, evidence));
        }
        if !std::mem::replace(&mut has_waited, true) {
            tracing::info!(
                witness,
                "waiting for the connections of this broker's previous process to close"
            );
        }
        local.clock.sleep(2 * TICK).await;
    }
}
