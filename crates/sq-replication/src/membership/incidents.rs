//! Counts this broker's reactions to failures, for its metrics.

use std::collections::BTreeMap;

use sq_meta::BrokerId;

use super::Cluster;

/// Counts since the start of the process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Incidents {
    /// Failovers of partitions that this broker proposed as the controller.
    pub failovers: u64,
    /// Leaderships that it gave up because no append committed.
    pub resignations: u64,
    /// Handovers that it began, and that became failovers.
    pub handover_fallbacks: u64,
    /// Partitions that it brought back although every replica may have lost acknowledged records.
    pub possible_losses: u64,
    /// Sessions that ended for lack of a controller.
    pub session_expirations: u64,
    /// How often it stalled.
    pub stalls: u64,
    /// How often it began to avoid each broker after a failed replica write.
    pub replica_failures: BTreeMap<BrokerId, u64>,
    /// How often it saw each broker go down.
    pub departures: BTreeMap<BrokerId, u64>,
}

impl Cluster {
    /// This broker's reactions to failures.
    pub fn incidents(&self) -> Incidents {
        self.inner.incidents.lock().clone()
    }

    pub(crate) fn count_incident(&self, count: impl FnOnce(&mut Incidents)) {
        count(&mut self.inner.incidents.lock());
    }
}
